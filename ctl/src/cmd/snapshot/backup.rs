//! `konsulctl snapshot backup`: saves an archive, verifies it by a trial restore, and removes old archives.

use super::{
    options::{IdentityArgs, RecipientsArgs, RetentionArgs},
    settings,
};
use crate::{
    backup::{
        destination::{
            location::{DEFAULT_DIRECTORY, Location},
            prune::{self, PruneDecision},
            retention::RetentionPolicy,
        },
        save::{self, SaveOptions, SavedArchive},
        verify::{self, VerifyOptions},
    },
    backup_conf::{BackupConf, CONF_PATH},
    cmd::konsuld::KonsuldArgs,
    context::Context,
    exit::{Exit, precondition_error, usage_error},
    precondition,
};
use anyhow::{Context as _, anyhow};
use serde_json::json;
use std::path::Path;

/// `konsulctl snapshot backup`.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct Backup {
    /// Backup destination: a directory or `s3://bucket/prefix` [default: as in /etc/konsul/backup.conf, or /var/lib/konsul-backup]
    #[arg(long, value_name = "WHERE")]
    to: Option<Location>,
    #[command(flatten)]
    recipients: RecipientsArgs,
    #[command(flatten)]
    identity: IdentityArgs,
    #[command(flatten)]
    keep: RetentionArgs,
    /// Keep all archives
    #[arg(long, conflicts_with_all = ["keep_last", "keep_daily", "keep_weekly", "keep_monthly"])]
    keep_all: bool,
    /// The free space that a directory needs before anything is saved
    #[arg(long, value_name = "MIB", default_value_t = 64)]
    room: u64,
    /// Check everything, print what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

pub(super) async fn run(backup: Backup, context: &Context) -> anyhow::Result<Exit> {
    let cluster_id = backup.check_preconditions(context).await?;
    if backup.dry_run {
        backup.show_plan(&cluster_id, context).await?;
        return Ok(Exit::Done);
    }
    let saved = backup.save(context).await?;
    if saved.encrypted && backup.identity.options().is_given() {
        backup.verify(&saved, context).await?;
    }
    if let Some(keep) = backup.retention() {
        let fates = prune::apply_retention(&backup.destination(), keep, false, context.output).await;
        let fates =
            fates.map_err(|error| anyhow!("the backup was saved, but older ones were not removed: {error:#}"))?;
        show_pruned(&fates, false, context)?;
    }
    Ok(Exit::Done)
}

impl Backup {
    fn destination(&self) -> Location {
        self.to.clone().unwrap_or_else(Location::default_destination)
    }

    /// Returns the retention rules, or `None` to keep everything.
    fn retention(&self) -> Option<RetentionPolicy> {
        match (self.keep_all, self.keep.options().keeps_nothing()) {
            (true, _) => None,
            // The service removes old archives there, by rules that may keep more than these.
            (false, true) if self.destination().path() == Some(Path::new(DEFAULT_DIRECTORY)) => None,
            (false, true)
                if Location::from_conf(&BackupConf::read_file_only()).as_ref() == Some(&self.destination()) =>
            {
                None
            }
            (false, true) => Some(RetentionPolicy::standard()),
            (false, false) => Some(self.keep.options()),
        }
    }

    /// Returns the id of the cluster, if a backup can be made now.
    async fn check_preconditions(&self, context: &Context) -> anyhow::Result<String> {
        let encrypted = !self.recipients.options().or_configured()?.is_empty();
        if self.identity.options().is_given() && !encrypted {
            return Err(usage_error("--identity is only for encrypted archives: add --recipient"));
        }
        if !encrypted && self.to.is_none() && BackupConf::read().is_unreadable() {
            let user = precondition::current_user_name();
            return Err(precondition_error(format!(
                "{user} may not read {CONF_PATH}, which sets the destination and the encryption; run this with sudo, or \
                 name a destination with --to"
            )));
        }
        // The settings may have an invalid address.
        self.destination().to_string().parse::<Location>().map_err(usage_error)?;
        if let Some(dir) = self.destination().path() {
            precondition::require_free_space(dir, self.room, "--to")?;
        }
        self.identity.options().check_readable("omit --identity")?;
        if encrypted {
            precondition::require_program("age", "age", "encrypts archives")?;
        }
        Ok(precondition::require_working_cluster(context).await?.cluster_id)
    }

    async fn show_plan(&self, cluster_id: &str, context: &Context) -> anyhow::Result<()> {
        let encrypted = !self.recipients.options().or_configured()?.is_empty();
        let plan = json!({ "cluster_id": cluster_id, "to": self.destination().to_string(), "verify": true, "encrypted": encrypted });
        context.output.print_step("plan", &plan, || {
            let encrypt = if encrypted { ", encrypt it" } else { "" };
            format!(
                "would save cluster {cluster_id} to {}, restore it as a test{encrypt}, and report it to the cluster",
                self.destination()
            )
        })?;
        match self.retention() {
            Some(keep) => show_pruned(
                &prune::apply_retention(&self.destination(), keep, true, context.output).await?,
                true,
                context,
            ),
            None => Ok(()),
        }
    }

    async fn save(&self, context: &Context) -> anyhow::Result<SavedArchive> {
        let save =
            SaveOptions::for_destination(self.destination(), self.recipients.options(), true, self.konsuld.options());
        let saved = save::save_archive(&save, settings::check, context).await?.require_done()?;
        context.output.print_step("save", &saved, || saved.describe())?;
        Ok(saved)
    }

    /// Verifies an encrypted archive by reading it back from its destination.
    async fn verify(&self, saved: &SavedArchive, context: &Context) -> anyhow::Result<()> {
        let file: Location = saved.file.parse().map_err(anyhow::Error::msg)?;
        let (identity, konsuld) = (self.identity.options(), self.konsuld.options());
        let verify =
            VerifyOptions { file: Some(file), reports_to_cluster: true, identity, konsuld, ..VerifyOptions::default() };
        let bad = || format!("{} was saved, but it cannot be restored: do not rely on it", saved.file);
        let verified = verify::verify_archive(&verify, context).await.with_context(bad)?;
        context.output.print_step("verify", &verified, || super::verify::describe(&verified))
    }
}

fn show_pruned(fates: &[PruneDecision], dry_run: bool, context: &Context) -> anyhow::Result<()> {
    context.output.print_step("prune", &fates, || super::prune::describe(fates, dry_run))
}
