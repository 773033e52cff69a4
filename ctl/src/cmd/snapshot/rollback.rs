//! `konsulctl snapshot rollback`: replaces the state of a running cluster by a backup, after a backup of the current state.

use super::{
    exact_command::ExactCommand,
    options::{DecryptionKeyArgs, PointInTimeArgs, RecipientsArgs},
    restore, settings,
};
use crate::{
    backup::{
        archive::age::ArchiveFile,
        destination::{
            cluster_backups::{ClusterBackups, RestoreTarget},
            listing,
            location::BackupLocation,
        },
        job_assignment::JobOutcome,
        point_in_time::{LiveClusterInfo, PointInTime, RestoreSource, RestoredState, suggest_older_archive},
        predecessor::PredecessorCluster,
        recognition, report,
        restore::{RestoreOptions, replace_state},
        save::{self, SaveOccasion, SaveOptions},
    },
    cluster::silent_agents,
    cmd::{compare, konsuld::KonsuldArgs},
    context::Context,
    exit::{Exit, ExitError, precondition_error, usage_error},
    format::duration::now_ms,
    host::interrupt::fail_on_ctrl_c,
    precondition,
};
use anyhow::anyhow;

/// `konsulctl snapshot rollback`.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct RollbackArgs {
    /// An archive, or a backup destination, whose newest state is restored, or that of --at [default: the newest archive in --from]
    #[arg(value_name = "FILE|WHERE")]
    archive: Option<BackupLocation>,
    #[command(flatten)]
    point_in_time: PointInTimeArgs,
    #[command(flatten)]
    confirmation: ConfirmationArgs,
    /// The backup destination that gets the current state: a directory or `s3://bucket/prefix`
    #[arg(long, value_name = "WHERE", default_value_t = BackupLocation::default_destination())]
    from: BackupLocation,
    #[command(flatten)]
    decryption_key: DecryptionKeyArgs,
    #[command(flatten)]
    recipients: RecipientsArgs,
    /// Restore it even if the archive belongs to another cluster
    #[arg(long)]
    allow_cluster_change: bool,
    /// Restore its access control even if the datacenter has another name. Policies for the former name stop applying
    #[arg(long)]
    allow_datacenter_change: bool,
    /// Do not save the current state first
    #[arg(long)]
    no_backup: bool,
    /// The free space that a directory needs for the backup of the current state
    #[arg(long, value_name = "MIB", default_value_t = 64, hide = true)]
    room: u64,
    /// Verify the archive, print what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    konsuld: KonsuldArgs,
}

/// The two ways to confirm a rollback.
#[derive(Debug, clap::Args)]
struct ConfirmationArgs {
    /// Confirm that all keys are replaced
    #[arg(long, required_unless_present_any = ["dry_run", "cluster"])]
    yes: bool,
    /// Confirm it, but only for the cluster with this id
    #[arg(long, alias = "yes-i-am", value_name = "ID", hide = true)]
    cluster: Option<String>,
}

/// Verifies the wanted state, saves the current one, replaces it, and compares the nodes. A dry run ends after the verification.
pub(super) async fn run(rollback: RollbackArgs, context: &Context) -> anyhow::Result<Exit> {
    let cluster_id = rollback.check_preconditions(context).await?;
    let archive = rollback.choose_archive(&cluster_id, context).await?;
    let RollbackArgs { dry_run, allow_cluster_change, allow_datacenter_change, .. } = rollback;
    let how = RestoreOptions { yes: !dry_run, dry_run, allow_cluster_change, allow_datacenter_change };
    let is_newest_archive = rollback.archive.is_none();
    // The verification comes before the backup, which would become the newest archive and make the corrected command ambiguous.
    let state = Box::pin(rollback.build_state(how, context)).await?;
    let fetched;
    let readable = match &state {
        Some(state) => &state.archive,
        None => {
            fetched = Box::pin(rollback.verified_archive(&archive, &cluster_id, how, context)).await?;
            &fetched
        }
    };
    let exact = state.as_ref().map(ExactCommand::for_state);
    if dry_run {
        match exact {
            Some(exact) => suggest_confirmed(exact, context),
            // The newest archive may be another one by then.
            None if is_newest_archive => {
                suggest_confirmed(ExactCommand::of_process().with(&archive.to_string()), context)
            }
            None => {}
        }
        return Ok(Exit::Done);
    }

    let backup = if rollback.no_backup { "without a backup of it" } else { "after a backup of it" };
    context.output.note(&format!("Replacing the state of cluster {cluster_id} by {archive}, {backup}"));
    if !rollback.no_backup {
        rollback.save_current_state(context).await?;
    }
    let restored = replace_state(readable, how, context).await;
    if let Some(exact) = &exact {
        exact.suggest_if_failed(&restored, context);
    }
    if restored.is_err() && is_newest_archive && !rollback.no_backup {
        let text = format!(
            "to try again, specify the archive {archive}, because the newest one is now the backup of the current state"
        );
        context.output.error(&text);
    }
    let restored = restored?;
    context.output.print_step_result("restore", &restored, || restored.describe(readable.name()))?;
    // Since the restore, Ctrl-C no longer ends the process by itself.
    fail_on_ctrl_c(Box::pin(async {
        report_silent_agents(context).await?;
        compare_nodes(context).await
    }))
    .await
}

/// Prints the command that carries out a dry run.
fn suggest_confirmed(dry_run: ExactCommand, context: &Context) {
    dry_run.without("--dry-run").without("--yes").with("--yes").suggest("To restore exactly this state", context);
}

impl RollbackArgs {
    /// Checks the options, the files and the cluster, and returns the id of the cluster. Fails if `--cluster` names another one.
    async fn check_preconditions(&self, context: &Context) -> anyhow::Result<String> {
        if self.archive.is_none() && self.point_in_time.options() != PointInTime::default() {
            return Err(usage_error(format!("name the backup destination, for example {}", self.from)));
        }
        match (&self.archive, &self.from) {
            (Some(BackupLocation::Path(file)), _) => precondition::require_readable(file, "use another archive")?,
            (None, BackupLocation::Path(dir)) => precondition::require_free_space(dir, 0, "--from")?,
            (Some(BackupLocation::Bucket(_)), _) | (None, BackupLocation::Bucket(_)) => {}
        }
        self.decryption_key.options().check_readable("use another file with --identity")?;
        let cluster_id = precondition::require_working_cluster(context).await?.cluster_id;
        match &self.confirmation.cluster {
            Some(named) if *named != cluster_id => Err(precondition_error(format!(
                "this is cluster {cluster_id}, not {named}: nothing was changed; specify another server with --server, \
                 or the correct cluster"
            ))),
            Some(_) | None => Ok(cluster_id),
        }
    }

    /// Returns the wanted state of a named destination, after the cluster has accepted it in a dry run. Returns `None` for an archive.
    async fn build_state(&self, how: RestoreOptions, context: &Context) -> anyhow::Result<Option<RestoredState>> {
        let point_in_time = self.point_in_time.options();
        let Some(destination) = &self.archive else { return Ok(None) };
        if !point_in_time.is_given() && !destination.is_directory(context).await? {
            return Ok(None);
        }
        let decryption_key = self.decryption_key.options();
        let konsuld = self.konsuld.runner();
        let options_for_hints = &how.options_for_hints();
        let source = RestoreSource {
            is_cross_cluster: how.allow_cluster_change,
            options_for_hints,
            ..RestoreSource::for_own_cluster(destination, &decryption_key, &konsuld)
        };
        let state = point_in_time.build_state(source, context).await?;
        context.output.note(&state.describe());
        if let Some(earlier) = &state.predecessor {
            earlier.require_user_keys(&state.archive, options_for_hints, &konsuld, context)?;
        }
        let verified = restore::verify_and_preview(&state.archive, how, context).await;
        ExactCommand::for_state(&state).suggest_if_failed(&verified, context);
        verified?;
        Ok(Some(state))
    }

    /// Returns the archive after the cluster has accepted it in a dry run. An archive that the user has not named is also checked against
    /// the backups of a predecessor cluster, and if it fails the verification, the error suggests an older one.
    async fn verified_archive(
        &self,
        archive: &BackupLocation,
        cluster_id: &str,
        how: RestoreOptions,
        context: &Context,
    ) -> anyhow::Result<ArchiveFile> {
        let verified = self.fetch_and_verify(archive, how, context).await;
        if self.archive.is_some() {
            return verified;
        }
        let (archives, segments) = listing::archives_and_segments(&self.from, context.output).await?;
        let options_for_hints = &how.options_for_hints();
        match verified {
            Ok(readable) => {
                if let Some(earlier) = PredecessorCluster::find(cluster_id, &archives, &self.from) {
                    earlier.require_user_keys(&readable, options_for_hints, &self.konsuld.runner(), context)?;
                }
                Ok(readable)
            }
            Err(error) => {
                let identity = self.decryption_key.options();
                let konsuld = self.konsuld.runner();
                let source = RestoreSource {
                    options_for_hints,
                    ..RestoreSource::for_own_cluster(&self.from, &identity, &konsuld)
                };
                let backups = ClusterBackups::for_cluster((archives, segments), cluster_id, now_ms());
                Err(suggest_older_archive(error, &backups, source, context).await)
            }
        }
    }

    async fn fetch_and_verify(
        &self,
        archive: &BackupLocation,
        how: RestoreOptions,
        context: &Context,
    ) -> anyhow::Result<ArchiveFile> {
        let readable = archive.fetch(context).await?.decrypted(&self.decryption_key.options())?;
        restore::verify_and_preview(&readable, how, context).await?;
        Ok(readable)
    }

    /// Returns the named archive, or else the newest one. If that may not be the intended one, the user has to name it.
    async fn choose_archive(&self, cluster_id: &str, context: &Context) -> anyhow::Result<BackupLocation> {
        if let Some(archive) = &self.archive {
            return Ok(archive.clone());
        }
        let from = &self.from;
        recognition::warn_unless_recognized(from, context).await;
        let files = listing::archives_and_segments(from, context.output).await?;
        let mut backups = ClusterBackups::for_cluster(files, cluster_id, now_ms());
        if let Some(live) = Box::pin(LiveClusterInfo::fetch(context)).await
            && let Some(epoch) = live.epoch
        {
            backups.retain_history_of(epoch);
        }
        if let Err(doubt) = backups.retain_history_for(RestoreTarget::Latest) {
            return Err(precondition_error(format!("{doubt}; specify an archive of `konsulctl snapshot list {from}`")));
        }
        let Some(newest) = backups.base_archives(RestoreTarget::Latest).next() else {
            return Err(precondition_error(format!("{from} contains no archive of cluster {cluster_id}; specify one")));
        };
        if newest.is_before_rollback() {
            let earlier = backups.base_archives(RestoreTarget::Latest).find(|archive| !archive.is_before_rollback());
            let earlier = earlier.map(|archive| format!(", or {} for the backup before it", archive.file));
            return Err(precondition_error(format!(
                "the newest archive is the state before an earlier rollback; nothing was changed. Specify {} to undo \
                 that rollback{}",
                newest.file,
                earlier.unwrap_or_default()
            )));
        }
        if let Some(newer) = report::cluster_status(context).await?.on_shelf
            && newer.index > newest.index
            && !from.holds_only_extra_copies()
        {
            return Err(precondition_error(format!(
                "the newest backup, of {} with index {}, is not in {from}; nothing was changed. Run this on the host \
                 that saved it, which led at that time, or specify the older archive {}",
                newer.time, newer.index, newest.file
            )));
        }
        newest.location()
    }

    async fn save_current_state(&self, context: &Context) -> anyhow::Result<()> {
        if let Some(dir) = self.from.path() {
            precondition::require_free_space(dir, self.room, "--from")?;
        }
        let must_report_to_cluster = false;
        let mut save = SaveOptions::for_destination(
            self.from.clone(),
            self.recipients.options(),
            must_report_to_cluster,
            self.konsuld.runner(),
        );
        save.occasion = SaveOccasion::BeforeRollback;
        let saved = save::save_archive(&save, settings::check, context)
            .await
            .and_then(JobOutcome::require_done)
            .map_err(|error| {
                anyhow!(
                    "the current state could not be saved, so nothing was replaced; to continue without a backup, use \
                 --no-backup: {error:#}"
                )
            })?;
        context.output.print_step_result("save", &saved, || saved.describe())
    }
}

/// Names the agents that reach no server, because their clients may still get cached responses with replaced values.
async fn report_silent_agents(context: &Context) -> anyhow::Result<()> {
    let silent = match silent_agents::fetch_names(context).await {
        Ok(silent) => silent,
        Err(error) => {
            context.output.error(&format!("it is unknown whether all agents reach a server: {error}"));
            return Ok(());
        }
    };
    if silent.is_empty() {
        return Ok(());
    }
    context.output.print_step_result("agents", &silent, || {
        format!("Silent agents, which may serve earlier values until they reach a server: {}", silent.join(", "))
    })
}

/// Compares the states of all nodes after the archive was restored.
async fn compare_nodes(context: &Context) -> anyhow::Result<Exit> {
    const STATES_DIFFER_MESSAGE: &str = "the archive was restored, but the nodes do not hold the same state; see \
                          runbooks/corrupted-storage.md";
    let partial = |why: String| ExitError::with_code(Exit::PartlyDone, why);
    let response = compare::compare_states(context)
        .await
        .map_err(|error| partial(format!("{STATES_DIFFER_MESSAGE}: {error:#}")))?;
    context.output.print_step_result("compare", &response, || compare::describe(&response))?;
    if compare::all_states_match(&response) {
        return Ok(Exit::Done);
    }
    if !response.same || response.members.iter().any(|member| member.fenced) {
        return Err(partial(STATES_DIFFER_MESSAGE.to_owned()));
    }
    let silent = response.members.iter().filter(|member| member.digest.is_none());
    let silent: Vec<&str> = silent.map(|member| member.name.as_str()).collect();
    Err(partial(format!(
        "the archive was restored, but not confirmed by {}. A server receives the state when it returns; then run \
         `konsulctl cluster compare`",
        silent.join(", ")
    )))
}
