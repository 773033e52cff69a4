//! `konsulctl snapshot prune`.

use super::{options::RetentionArgs, show};
use crate::{
    backup::{
        destination::{
            cluster_backups::cluster_ids,
            history::History,
            listing,
            location::BackupLocation,
            prune::{self, PruneDecision, RetentionPlan},
            retention::RetentionPolicy,
        },
        job_assignment,
        recognition::DestinationRecords,
        restorable_period,
    },
    context::Context,
    exit::{Exit, precondition_error, usage_error},
    output,
    terminal::prompt,
};
use konsul_api::cluster::ClusterStatus;

/// `konsulctl snapshot prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Backup destination
    #[arg(value_name = "WHERE")]
    destination: BackupLocation,
    #[command(flatten)]
    keep: RetentionArgs,
    /// Id of the cluster, if the destination contains archives of several [default: this node's cluster]
    #[arg(long, value_name = "ID", conflicts_with = "scheduled")]
    of_cluster: Option<String>,
    /// With --remove-all: only this epoch of the cluster, such as that of a drill or that before a recovery
    #[arg(long, value_name = "EPOCH", requires = "remove_all")]
    of_epoch: Option<u32>,
    /// Remove all archives and the whole log of a former cluster
    #[arg(long, requires = "of_cluster", conflicts_with_all = ["keep_last", "keep_daily", "keep_weekly", "keep_monthly"])]
    remove_all: bool,
    /// With --remove-all: do not ask for confirmation
    #[arg(long, requires = "remove_all")]
    yes: bool,
    /// For a timer on every node: in a bucket, which all nodes share, only the node that saves archives removes them
    #[arg(long, hide = true)]
    scheduled: bool,
    /// Print the archives that would be removed, and remove none
    #[arg(long)]
    dry_run: bool,
}

impl PruneArgs {
    /// Returns the cluster whose files are pruned. `own` is that of the answering node, if one answers. A scheduled run always takes `own`.
    /// Any other run takes `--of-cluster`, else the only cluster with archives, else `own`, and fails if that cluster has no archive. It
    /// returns `None` if there is neither an archive nor `--of-cluster`.
    async fn choose_cluster(&self, own: Option<&str>, context: &Context) -> anyhow::Result<Option<String>> {
        if self.scheduled {
            return Ok(own.map(str::to_owned));
        }
        let archives = listing::archives(&self.destination, context.output).await?;
        let clusters = cluster_ids(&archives);
        let chosen = match (self.of_cluster.as_deref(), clusters.as_slice()) {
            (None, []) => return Ok(None),
            (None, [only]) => Some(*only),
            (named, _) => named.or(own).filter(|id| clusters.contains(id)),
        };
        let Some(chosen) = chosen else {
            let destination = &self.destination;
            let ids = clusters.join(", ");
            return Err(precondition_error(format!(
                "choose one of the clusters in {destination} with --of-cluster: {ids}"
            )));
        };
        Ok(Some(chosen.to_owned()))
    }

    /// Shows what a history has in the destination, and asks before all of it is removed. `own` is the history of the answering node, which
    /// must be another one.
    async fn confirm_removal(&self, removed: &History, own: Option<&History>, context: &Context) -> anyhow::Result<()> {
        let id = &removed.cluster_id;
        let is_other_history = match own {
            Some(own) => own.cluster_id != *id || removed.epoch.is_some_and(|epoch| !own.contains(id, epoch)),
            None => false,
        };
        if !is_other_history {
            let other = if removed.epoch.is_some() { "another cluster or epoch" } else { "another cluster" };
            let text = format!("only a node of {other} can remove the backups of {id}; nothing was removed");
            return Err(precondition_error(text));
        }
        let (archives, segments) = listing::of_history(&self.destination, removed, context.output).await?;
        if archives.is_empty() && segments.is_empty() {
            let text =
                format!("{} has no files of this epoch; `konsulctl snapshot list` shows the epochs", self.destination);
            return Err(precondition_error(text));
        }
        if let Some(own) = own
            && own.cluster_id == *id
        {
            let (own_archives, _segments) =
                Box::pin(listing::of_history(&self.destination, own, context.output)).await?;
            if own_archives.is_empty() {
                let text = "the current epoch has no archive there yet; run `konsulctl snapshot backup` first";
                return Err(precondition_error(text));
            }
        }
        context.output.note(&show::history_table(&archives, &segments));
        let what = if removed.epoch.is_some() { "epoch" } else { "cluster" };
        let question = &format!(
            "Remove all archives and the whole log of this {what}? It may still run, or wait for its restore."
        );
        let refusal = &format!(
            "this removes all archives and the whole log of that {what}; use --yes if it no longer needs them"
        );
        let is_confirmed = self.yes || self.dry_run || prompt::ask_confirmation(question, refusal, context.output)?;
        anyhow::ensure!(is_confirmed, "not confirmed; nothing was removed");
        Ok(())
    }
}

/// Applies the retention policy to the files of one cluster, or with `--remove-all` removes all of them.
pub(super) async fn run(args: &PruneArgs, context: &Context) -> anyhow::Result<Exit> {
    let PruneArgs { destination, remove_all, scheduled, dry_run, .. } = args;
    let keep = args.keep.options();
    if keep.keeps_nothing() && !remove_all {
        return Err(usage_error(
            "specify what to keep with --keep-last, --keep-daily, --keep-weekly or --keep-monthly",
        ));
    }
    if *scheduled
        && destination.is_shared_by_nodes()
        && let Some(why) = job_assignment::skip_reason(destination, context).await?
    {
        return show::print_skip_reason(&why, context);
    }
    let own = match context.client.get::<ClusterStatus>("/v1/cluster/status").await {
        Ok(status) if status.cluster_id.is_empty() => None,
        Ok(status) => Some(History::of_node(&status)),
        Err(error) if *scheduled => return Err(error.into()),
        // An operator may prune on a machine without a node.
        Err(_) => None,
    };
    let chosen = args.choose_cluster(own.as_ref().map(|own| own.cluster_id.as_str()), context).await?;
    let decisions = match (chosen, &own) {
        (None, _) => Vec::new(),
        (Some(cluster_id), _) if *remove_all => {
            let removed = History { cluster_id, epoch: args.of_epoch };
            args.confirm_removal(&removed, own.as_ref(), context).await?;
            prune::remove_history(destination, &removed, *dry_run, context.output).await?
        }
        (Some(id), Some(own)) if own.cluster_id == id => {
            prune_own_history(destination, own, keep, *dry_run, context).await?
        }
        (Some(id), _) => apply_retention(destination, &History::all_epochs(&id), keep, None, *dry_run, context).await?,
    };
    context.output.print_result(&decisions, || describe(&decisions, *dry_run))
}

/// Applies the rules to the history of the answering node, and keeps the archives by which its jobs recognize the destination.
pub(super) async fn prune_own_history(
    destination: &BackupLocation,
    history: &History,
    keep: RetentionPolicy,
    dry_run: bool,
    context: &Context,
) -> anyhow::Result<Vec<PruneDecision>> {
    let records = Box::pin(DestinationRecords::fetch(destination, false, context)).await?;
    let decisions = apply_retention(destination, history, keep, records.as_ref(), dry_run, context).await?;
    if records.is_some() && !dry_run {
        restorable_period::report_if_shortened(destination, history, context).await;
    }
    Ok(decisions)
}

async fn apply_retention(
    destination: &BackupLocation,
    history: &History,
    keep: RetentionPolicy,
    records: Option<&DestinationRecords>,
    dry_run: bool,
    context: &Context,
) -> anyhow::Result<Vec<PruneDecision>> {
    let kept_indexes = records.map(DestinationRecords::proving_indexes).unwrap_or_default();
    let files = listing::of_history(destination, history, context.output).await?;
    let plan = RetentionPlan::new(files, keep, &kept_indexes);
    if !dry_run {
        let removed: Vec<u64> = plan.removed_archives().map(|archive| archive.index).collect();
        if let Some(records) = records
            && let Err(error) = Box::pin(records.report_removal(&removed, context)).await
        {
            context.output.warn(&format!("Note: the next backup may report the removed archives as lost: {error:#}"));
        }
        plan.apply(destination, context.output).await?;
    }
    Ok(plan.decisions)
}

pub(crate) fn describe(fates: &[PruneDecision], dry_run: bool) -> String {
    let word = |kept| match (kept, dry_run) {
        (true, _) => "keep",
        (false, true) => "would remove",
        (false, false) => "removed",
    };
    let rows = fates.iter().map(|fate| [output::row(&[&word(fate.kept)]), show::archive_row(&fate.archive)].concat());
    output::table(&["", "Created", "Index", "Epoch", "Bytes", "File"], rows)
}
