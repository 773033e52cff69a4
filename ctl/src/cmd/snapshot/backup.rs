//! `konsulctl snapshot backup`: saves an archive, verifies it by a trial restore, and removes old archives.

use super::{
    options::{DecryptionKeyArgs, RecipientsArgs, RetentionArgs},
    prune::prune_own_history,
    settings,
};
use crate::{
    backup::{
        archive::{age::Recipients, daemon::KonsuldRunner},
        destination::{
            history::History,
            location::{BackupLocation, DEFAULT_DIRECTORY},
            prune::PruneDecision,
            retention::RetentionPolicy,
        },
        recognition, report,
        save::{self, SaveOccasion, SaveOptions, SavedArchive},
        verify::{self, VerifyOptions},
    },
    backup_conf::{BackupConf, SettingsUser},
    cluster::host_settings::SettingsClient,
    cmd::konsuld::KonsuldArgs,
    context::Context,
    exit::{Exit, ExitError, precondition_error, usage_error},
    precondition,
};
use anyhow::{Context as _, anyhow};
use konsul_api::archive::BackupOperation;
use serde_json::json;
use std::{io::ErrorKind, path::Path};

/// `konsulctl snapshot backup`.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct BackupArgs {
    /// Backup destination: a directory or `s3://bucket/prefix` [default: the setting backup.to, or /var/lib/konsul-backup]
    #[arg(long, value_name = "WHERE")]
    to: Option<BackupLocation>,
    #[command(flatten)]
    recipients: RecipientsArgs,
    #[command(flatten)]
    decryption_key: DecryptionKeyArgs,
    #[command(flatten)]
    keep: RetentionArgs,
    /// Keep all archives
    #[arg(long, conflicts_with_all = ["keep_last", "keep_daily", "keep_weekly", "keep_monthly"])]
    keep_all: bool,
    /// Minimum free space in a destination directory
    #[arg(long, value_name = "MIB", default_value_t = 64, hide = true)]
    room: u64,
    /// Continue in a destination that lacks the earlier backups, because it was replaced or emptied on purpose
    #[arg(long)]
    allow_missing_backups: bool,
    /// Check everything, print what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

pub(super) async fn run(backup: BackupArgs, context: &Context) -> anyhow::Result<Exit> {
    let history = backup.check_preconditions(context).await?;
    if backup.dry_run {
        backup.show_plan(&history, context).await?;
        return Ok(Exit::Done);
    }
    let saved = backup.save(context).await?;
    if saved.encrypted && backup.decryption_key.options().is_given() {
        backup.verify(&saved, context).await?;
    }
    if let Some(keep) = backup.retention() {
        let is_dry_run = false;
        let pruned = prune_own_history(&backup.destination(), &history, keep, is_dry_run, context).await;
        let decisions =
            pruned.map_err(|error| anyhow!("the backup was saved, but older ones were not removed: {error:#}"))?;
        show_pruned(&decisions, is_dry_run, context)?;
    }
    Ok(Exit::Done)
}

/// Saves and tests a backup with settings that have just been changed. Returns a sentence about the result.
pub(crate) async fn save_first_backup(context: &Context) -> anyhow::Result<String> {
    let by_servers = "The servers now save a backup there; `konsulctl snapshot status` shows it.".to_owned();
    let Some(client) = SettingsClient::of(context) else { return Ok(by_servers) };
    let Ok(response) = client.fetch().await else { return Ok(by_servers) };
    BackupConf::adopt(response.settings, SettingsUser::Service);
    let destination = BackupLocation::default_destination();
    let save = SaveOptions::for_destination(destination.clone(), Recipients::default(), true, KonsuldRunner::default());
    let saved = save::save_archive(&save, settings::check, context).await.map_err(|error| {
        ExitError::with_code(
            Exit::PartlyDone,
            format!("the settings were changed, but the first backup has failed: {error:#}"),
        )
    })?;
    let encrypted = if saved.require_done()?.encrypted { ", encrypted" } else { "" };
    Ok(format!("A backup was saved{encrypted} and tested: {destination}"))
}

impl BackupArgs {
    fn destination(&self) -> BackupLocation {
        self.to.clone().unwrap_or_else(BackupLocation::default_destination)
    }

    /// Returns the retention rules, or `None` to keep everything.
    fn retention(&self) -> Option<RetentionPolicy> {
        if self.keep_all {
            return None;
        }
        let given = self.keep.options();
        if !given.keeps_nothing() {
            return Some(given);
        }
        // The service removes old archives in its destination, by rules that may keep more than the standard ones.
        if self.is_pruned_by_service() { None } else { Some(RetentionPolicy::standard()) }
    }

    fn is_pruned_by_service(&self) -> bool {
        let destination = self.destination();
        destination.path() == Some(Path::new(DEFAULT_DIRECTORY))
            || BackupLocation::from_conf(&BackupConf::read_configured()) == Some(destination)
    }

    /// Returns the history of the cluster, if a backup can be made now.
    async fn check_preconditions(&self, context: &Context) -> anyhow::Result<History> {
        let encrypted = !self.recipients.options().or_from_backup_conf()?.is_empty();
        if self.decryption_key.options().is_given() && !encrypted {
            return Err(usage_error("--identity is only for encrypted archives: add --recipient"));
        }
        if !encrypted && self.to.is_none() && BackupConf::read().is_unreadable() {
            let user = precondition::current_user_name();
            return Err(precondition_error(format!(
                "{user} may not read the settings with the destination and the encryption; run this with sudo, or \
                 name a destination with --to"
            )));
        }
        // The settings may have an invalid address.
        self.destination().to_string().parse::<BackupLocation>().map_err(usage_error)?;
        if let Some(dir) = self.destination().path()
            && let Err(error) = precondition::require_free_space(dir, self.room, "--to")
        {
            if !self.dry_run && self.is_configured_directory_missing(dir) {
                report::send_failure(BackupOperation::Saved, Some(&error), context).await;
            }
            return Err(error);
        }
        self.decryption_key.options().check_readable("omit --identity")?;
        if encrypted {
            precondition::require_program("age", "age", "encrypts archives")?;
        }
        Ok(History::of_node(&precondition::require_working_cluster(context).await?))
    }

    /// Returns whether this backup goes to the destination of the scheduled backups, and `dir` is missing or not a directory. A denied
    /// permission does not count, because it concerns only this user.
    fn is_configured_directory_missing(&self, dir: &Path) -> bool {
        let configured = BackupLocation::scheduled_destination(&BackupConf::read());
        let is_configured_destination = configured.is_some_and(|configured| configured.is_same(&self.destination()));
        if !is_configured_destination {
            return false;
        }
        match dir.metadata() {
            Ok(metadata) => !metadata.is_dir(),
            Err(error) => error.kind() != ErrorKind::PermissionDenied,
        }
    }

    async fn show_plan(&self, history: &History, context: &Context) -> anyhow::Result<()> {
        let cluster_id = &history.cluster_id;
        let encrypted = !self.recipients.options().or_from_backup_conf()?.is_empty();
        let plan = json!({ "cluster_id": cluster_id, "to": self.destination().to_string(), "verify": true, "encrypted": encrypted });
        context.output.print_step_result("plan", &plan, || {
            let encrypt = if encrypted { ", encrypt it" } else { "" };
            format!(
                "would save cluster {cluster_id} to {}, restore it as a test{encrypt}, and report it to the cluster",
                self.destination()
            )
        })?;
        if !self.allow_missing_backups
            && let Some(problem) = recognition::find_missing_backup(&self.destination(), false, context).await?
        {
            return Err(ExitError::with_code(
                Exit::PartlyDone,
                format!("the backup would not count, because {problem}"),
            ));
        }
        let Some(keep) = self.retention() else { return Ok(()) };
        let is_dry_run = true;
        let decisions = prune_own_history(&self.destination(), history, keep, is_dry_run, context).await?;
        show_pruned(&decisions, is_dry_run, context)
    }

    async fn save(&self, context: &Context) -> anyhow::Result<SavedArchive> {
        let mut save =
            SaveOptions::for_destination(self.destination(), self.recipients.options(), true, self.konsuld.runner());
        save.occasion = if self.allow_missing_backups { SaveOccasion::NewBeginning } else { SaveOccasion::Command };
        let saved = save::save_archive(&save, settings::check, context).await?.require_done()?;
        context.output.print_step_result("save", &saved, || saved.describe())?;
        Ok(saved)
    }

    /// Verifies an encrypted archive by reading it back from its destination.
    async fn verify(&self, saved: &SavedArchive, context: &Context) -> anyhow::Result<()> {
        let file: BackupLocation = saved.file.parse().map_err(anyhow::Error::msg)?;
        let decryption_key = self.decryption_key.options();
        let konsuld = self.konsuld.runner();
        let verify = VerifyOptions {
            file: Some(file),
            reports_to_cluster: true,
            decryption_key,
            konsuld,
            ..VerifyOptions::default()
        };
        let bad = || format!("{} was saved, but it cannot be restored: do not rely on it", saved.file);
        let verified = verify::verify_archive(&verify, context).await.with_context(bad)?;
        context.output.print_step_result("verify", &verified, || super::verify::describe(&verified))
    }
}

fn show_pruned(fates: &[PruneDecision], dry_run: bool, context: &Context) -> anyhow::Result<()> {
    context.output.print_step_result("prune", &fates, || super::prune::describe(fates, dry_run))
}
