//! `konsulctl snapshot prune`.

use super::{options::RetentionArgs, show};
use crate::{
    backup::{
        destination::{
            location::BackupLocation,
            prune::{PruneDecision, apply_retention},
        },
        job_assignment,
    },
    context::Context,
    exit::{Exit, usage_error},
    output,
};
use konsul_api::archive::BackupOperation;

/// `konsulctl snapshot prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct PruneArgs {
    /// Backup destination
    #[arg(value_name = "WHERE")]
    destination: BackupLocation,
    #[command(flatten)]
    keep: RetentionArgs,
    /// For a timer on every node: in a bucket, which all nodes share, only the node that saves archives removes them
    #[arg(long)]
    scheduled: bool,
    /// Print the archives that would be removed, and remove none
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(prune: &PruneArgs, context: &Context) -> anyhow::Result<Exit> {
    if prune.keep.options().keeps_nothing() {
        return Err(usage_error(
            "specify what to keep with --keep-last, --keep-daily, --keep-weekly or --keep-monthly",
        ));
    }
    if prune.scheduled
        && prune.destination.is_shared_by_nodes()
        && let Some(why) = job_assignment::skip_reason(BackupOperation::Saved, &prune.destination, context).await?
    {
        return show::print_skip_reason(&why, context);
    }
    let fates = apply_retention(&prune.destination, prune.keep.options(), prune.dry_run, context.output).await?;
    context.output.print_result(&fates, || describe(&fates, prune.dry_run))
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
