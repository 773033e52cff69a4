//! `konsulctl snapshot rollback`: replaces the state of a running cluster by a backup, after a backup of the current state.

use super::{
    Identity, Konsuld, Location, Recipients, backup_location,
    restore::{self, How, Restore},
    save::{self, Save},
    scheduled_node::Outcome,
};
use crate::{
    cmd::{compare, precondition},
    context::Context,
    exit::{Exit, Stopped, unmet},
};
use anyhow::anyhow;

/// `konsulctl snapshot rollback`.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct Rollback {
    /// A file written by `snapshot save`, or its address in a bucket [default: the newest archive of the cluster in --from]
    archive: Option<Location>,
    /// Id of the cluster to replace, as `konsulctl cluster status` prints it, to confirm that it is the right one
    #[arg(long, visible_alias = "yes-i-am", value_name = "ID", required_unless_present = "dry_run")]
    cluster: Option<String>,
    /// Place of the archives: a directory or `s3://bucket/prefix`
    #[arg(long, value_name = "WHERE", default_value_t = Location::usual())]
    from: Location,
    #[command(flatten)]
    identity: Identity,
    #[command(flatten)]
    recipients: Recipients,
    /// Restore it even if the archive belongs to another cluster
    #[arg(long)]
    allow_cluster_change: bool,
    /// Do not save the current state first
    #[arg(long)]
    no_backup: bool,
    /// The free space that a directory needs for the backup of the current state
    #[arg(long, value_name = "MIB", default_value_t = 64)]
    room: u64,
    /// Verify the archive, print what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    konsuld: Konsuld,
}

pub(super) async fn run(rollback: Rollback, context: &Context) -> anyhow::Result<Exit> {
    let cluster_id = rollback.check(context).await?;
    let archive = rollback.archive(&cluster_id, context).await?;
    let Rollback { dry_run, allow_cluster_change, .. } = rollback;
    let how = How { yes: !dry_run, dry_run, allow_cluster_change };
    if dry_run {
        return restore::run(Restore::of_archive(archive, rollback.identity, how), context).await;
    }
    let backup = if rollback.no_backup { "without a backup of it" } else { "after a backup of it" };
    context.output.note(&format!("Replacing the state of cluster {cluster_id} by {archive}, {backup}"));
    if !rollback.no_backup {
        rollback.save(context).await?;
    }
    let readable = archive.fetch(context).await?.decrypted(&rollback.identity)?;
    let restored = restore::replace(&readable, how, context).await;
    if restored.is_err() && rollback.archive.is_none() && !rollback.no_backup {
        let text = format!(
            "to try again, specify the archive {archive}, because the newest one is now the backup of the current state"
        );
        context.output.error(&text);
    }
    let restored = restored?;
    context.output.step("restore", &restored, || restored.in_words(readable.name()))?;
    compare_nodes(context).await
}

impl Rollback {
    /// Checks all preconditions, and returns the id of the cluster if it is the named one.
    async fn check(&self, context: &Context) -> anyhow::Result<String> {
        match (&self.archive, &self.from) {
            (Some(Location::Path(file)), _) => precondition::readable(file, "use another archive")?,
            (None, Location::Path(dir)) => precondition::room(dir, 0, "--from")?,
            (Some(Location::Bucket(_)), _) | (None, Location::Bucket(_)) => {}
        }
        self.identity.check("use another file with --identity")?;
        let cluster_id = precondition::cluster(context).await?.cluster_id;
        match &self.cluster {
            Some(named) if *named != cluster_id => Err(unmet(format!(
                "this is cluster {cluster_id}, not {named}: nothing was changed; specify another server with --server, \
                 or the correct cluster"
            ))),
            Some(_) | None => Ok(cluster_id),
        }
    }

    async fn archive(&self, cluster_id: &str, context: &Context) -> anyhow::Result<Location> {
        if let Some(archive) = &self.archive {
            return Ok(archive.clone());
        }
        let archives = backup_location::archives(&self.from, context.output).await?;
        let newest = archives.into_iter().find(|archive| archive.cluster_id == cluster_id);
        let missing = || unmet(format!("{} contains no archive of cluster {cluster_id}; specify one", self.from));
        newest.ok_or_else(missing)?.place()
    }

    async fn save(&self, context: &Context) -> anyhow::Result<()> {
        if let Some(dir) = self.from.path() {
            precondition::room(dir, self.room, "--from")?;
        }
        let save = Save::to_shelf(self.from.clone(), self.recipients.clone(), false, self.konsuld.clone());
        let saved = save::archive(&save, context).await.and_then(Outcome::done).map_err(|error| {
            anyhow!(
                "the current state could not be saved, so nothing was replaced; to continue without a backup, use \
                 --no-backup: {error:#}"
            )
        })?;
        context.output.step("save", &saved, || saved.in_words())
    }
}

/// Compares the states of all nodes after the archive was restored.
async fn compare_nodes(context: &Context) -> anyhow::Result<Exit> {
    const DIFFER: &str = "the archive was restored, but the nodes do not hold the same state; see \
                          runbooks/corrupted-storage.md";
    let partial = |why: String| Stopped::because(Exit::Partial, why);
    let answer = compare::ask(context).await.map_err(|error| partial(format!("{DIFFER}: {error:#}")))?;
    context.output.step("compare", &answer, || compare::in_words(&answer))?;
    if compare::is_sound(&answer) { Ok(Exit::Done) } else { Err(partial(DIFFER.to_owned())) }
}
