//! Saves the state that a restore is about to replace, so that the restore can be undone.

use super::{options::RecipientsArgs, settings};
use crate::{
    backup::{
        archive::daemon::KonsuldRunner,
        destination::{listing, location::BackupLocation},
        job_assignment::JobOutcome,
        save::{self, SaveOccasion, SaveOptions, SavedArchive},
    },
    backup_conf::BackupConf,
    context::Context,
    exit::precondition_error,
    file, precondition,
};
use anyhow::Context as _;
use chrono::Utc;
use rustix::fs::{Access, access};
use std::{fs::DirBuilder, os::unix::fs::DirBuilderExt as _, path::PathBuf};

/// A directory with less free space gets no archive, because it may be on the disk of a node.
const FREE_MIB_MIN: u64 = 64;

/// Where the current state is saved.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct BackupBeforeRestoreArgs {
    /// Save the current state in this directory or `s3://bucket/prefix` [default: the backup destination of this host, or
    /// ~/.local/state/konsul if it has none that you may write to]
    #[arg(long, value_name = "WHERE")]
    backup_to: Option<BackupLocation>,
    /// Do not save the current state first
    #[arg(long, conflicts_with_all = ["backup_to", "recipients", "files", "no_encryption"])]
    pub(super) no_backup: bool,
    #[command(flatten)]
    recipients: RecipientsArgs,
}

impl BackupBeforeRestoreArgs {
    pub(super) async fn save(&self, konsuld: KonsuldRunner, context: &Context) -> anyhow::Result<SavedArchive> {
        let saved = async {
            let options = self.save_options(konsuld)?;
            save::save_archive(&options, settings::check, context).await.and_then(JobOutcome::require_done)
        };
        Box::pin(saved).await.map_err(|error| {
            precondition_error(format!(
                "the current state could not be saved, so nothing was changed: {error:#}. To restore without this \
                 backup, use --no-backup"
            ))
        })
    }

    fn save_options(&self, konsuld: KonsuldRunner) -> anyhow::Result<SaveOptions> {
        let Some(destination) = self.backup_to.clone().or_else(writable_destination_of_host) else {
            let recipients = self.recipients.options().or_from_backup_conf()?;
            let file = new_file_of_user(!recipients.is_empty())?;
            return Ok(SaveOptions { file: Some(file), recipients, konsuld, ..SaveOptions::default() });
        };
        if let Some(dir) = destination.path() {
            precondition::require_free_space(dir, FREE_MIB_MIN, "--backup-to")?;
        }
        let must_report_to_cluster = false;
        let options =
            SaveOptions::for_destination(destination, self.recipients.options(), must_report_to_cluster, konsuld);
        Ok(SaveOptions { occasion: SaveOccasion::BeforeRollback, ..options })
    }
}

fn writable_destination_of_host() -> Option<BackupLocation> {
    let destination = BackupLocation::scheduled_destination(&BackupConf::read())?;
    let is_writable = destination.path().is_none_or(|dir| access(dir, Access::WRITE_OK).is_ok());
    is_writable.then_some(destination)
}

/// Returns a new name in a directory that only this user can read.
fn new_file_of_user(is_encrypted: bool) -> anyhow::Result<PathBuf> {
    let dir = file::state_home().context("HOME is not set, so name a directory with --backup-to")?.join("konsul");
    DirBuilder::new().recursive(true).mode(0o700).create(&dir).with_context(|| format!("create {}", dir.display()))?;
    precondition::require_free_space(&dir, FREE_MIB_MIN, "--backup-to")?;
    let suffix = if is_encrypted { ".age" } else { "" };
    let name = format!("{}.kbs{suffix}", Utc::now().format("%Y%m%dT%H%M%S%.3fZ"));
    Ok(dir.join(listing::mark_before_rollback(&name)))
}
