//! `konsulctl snapshot backup`: saves an archive, verifies it by a trial restore, and removes old archives.

use super::{
    options::{IdentityArgs, KeepArgs, RecipientsArgs},
    settings,
};
use crate::{
    backup::{
        destination::{
            location::{DEFAULT_PLACE, Location},
            prune::{self, Fate},
            retention::Keep,
        },
        save::{self, Save, Saved},
        verify::{self, Verify},
    },
    backup_conf::{BackupConf, FILE},
    cmd::konsuld::KonsuldArgs,
    context::Context,
    exit::{Exit, unmet, usage},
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
    keep: KeepArgs,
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
    let cluster_id = backup.check(context).await?;
    if backup.dry_run {
        backup.show_plan(&cluster_id, context).await?;
        return Ok(Exit::Done);
    }
    let saved = backup.save(context).await?;
    if saved.encrypted && backup.identity.options().is_given() {
        backup.verify(&saved, context).await?;
    }
    if let Some(keep) = backup.rules() {
        let fates = prune::thin_out(&backup.to(), keep, false, context.output).await;
        let fates =
            fates.map_err(|error| anyhow!("the backup was saved, but older ones were not removed: {error:#}"))?;
        show(&fates, false, context)?;
    }
    Ok(Exit::Done)
}

impl Backup {
    fn to(&self) -> Location {
        self.to.clone().unwrap_or_else(Location::usual)
    }

    /// Returns the retention rules, or `None` to keep everything.
    fn rules(&self) -> Option<Keep> {
        match (self.keep_all, self.keep.options().is_nothing()) {
            (true, _) => None,
            // The service removes old archives there, by rules that may keep more than these.
            (false, true) if self.to().path() == Some(Path::new(DEFAULT_PLACE)) => None,
            (false, true) if Location::configured(&BackupConf::of_file()).as_ref() == Some(&self.to()) => None,
            (false, true) => Some(Keep::usual()),
            (false, false) => Some(self.keep.options()),
        }
    }

    /// Returns the id of the cluster, if a backup can be made now.
    async fn check(&self, context: &Context) -> anyhow::Result<String> {
        let encrypted = !self.recipients.options().or_configured()?.is_nobody();
        if self.identity.options().is_given() && !encrypted {
            return Err(usage("--identity is only for encrypted archives: add --recipient"));
        }
        if !encrypted && self.to.is_none() && BackupConf::read().is_hidden() {
            let user = precondition::user();
            return Err(unmet(format!(
                "{user} may not read {FILE}, which sets the destination and the encryption; run this with sudo, or \
                 name a destination with --to"
            )));
        }
        // The settings may have an invalid address.
        self.to().to_string().parse::<Location>().map_err(usage)?;
        if let Some(dir) = self.to().path() {
            precondition::room(dir, self.room, "--to")?;
        }
        self.identity.options().check("omit --identity")?;
        if encrypted {
            precondition::program("age", "age", "encrypts archives")?;
        }
        Ok(precondition::cluster(context).await?.cluster_id)
    }

    async fn show_plan(&self, cluster_id: &str, context: &Context) -> anyhow::Result<()> {
        let encrypted = !self.recipients.options().or_configured()?.is_nobody();
        let plan =
            json!({ "cluster_id": cluster_id, "to": self.to().to_string(), "verify": true, "encrypted": encrypted });
        context.output.step("plan", &plan, || {
            let encrypt = if encrypted { ", encrypt it" } else { "" };
            format!(
                "would save cluster {cluster_id} to {}, restore it as a test{encrypt}, and report it to the cluster",
                self.to()
            )
        })?;
        match self.rules() {
            Some(keep) => show(&prune::thin_out(&self.to(), keep, true, context.output).await?, true, context),
            None => Ok(()),
        }
    }

    async fn save(&self, context: &Context) -> anyhow::Result<Saved> {
        let save = Save::to_shelf(self.to(), self.recipients.options(), true, self.konsuld.options());
        let saved = save::archive(&save, settings::check, context).await?.done()?;
        context.output.step("save", &saved, || saved.in_words())?;
        Ok(saved)
    }

    /// Verifies an encrypted archive by reading it back from its destination.
    async fn verify(&self, saved: &Saved, context: &Context) -> anyhow::Result<()> {
        let file: Location = saved.file.parse().map_err(anyhow::Error::msg)?;
        let (identity, konsuld) = (self.identity.options(), self.konsuld.options());
        let verify = Verify { file: Some(file), report: true, identity, konsuld, ..Verify::default() };
        let bad = || format!("{} was saved, but it cannot be restored: do not rely on it", saved.file);
        let verified = verify::archive(&verify, context).await.with_context(bad)?;
        context.output.step("verify", &verified, || super::verify::in_words(&verified))
    }
}

fn show(fates: &[Fate], dry_run: bool, context: &Context) -> anyhow::Result<()> {
    context.output.step("prune", &fates, || super::prune::in_words(fates, dry_run))
}
