//! `konsulctl snapshot prune`.

use super::{options::KeepArgs, show};
use crate::{
    backup::{
        destination::{
            location::Location,
            prune::{Fate, thin_out},
        },
        scheduled_node,
    },
    context::Context,
    exit::{Exit, usage},
    output,
};
use konsul_api::archive::BackupKind;

/// `konsulctl snapshot prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct Prune {
    /// Backup destination
    #[arg(value_name = "WHERE")]
    place: Location,
    #[command(flatten)]
    keep: KeepArgs,
    /// For a timer on every node: in a bucket, which all nodes share, only the node that saves archives removes them
    #[arg(long)]
    scheduled: bool,
    /// Print the archives that would be removed, and remove none
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(prune: &Prune, context: &Context) -> anyhow::Result<Exit> {
    if prune.keep.options().is_nothing() {
        return Err(usage("specify what to keep with --keep-last, --keep-daily, --keep-weekly or --keep-monthly"));
    }
    if prune.scheduled
        && prune.place.is_shared()
        && let Some(why) = scheduled_node::other_host(BackupKind::Saved, &prune.place, context).await?
    {
        return show::skipped(&why, context);
    }
    let fates = thin_out(&prune.place, prune.keep.options(), prune.dry_run, context.output).await?;
    context.output.result(&fates, || in_words(&fates, prune.dry_run))
}

pub(crate) fn in_words(fates: &[Fate], dry_run: bool) -> String {
    let word = |kept| match (kept, dry_run) {
        (true, _) => "keep",
        (false, true) => "would remove",
        (false, false) => "removed",
    };
    let rows = fates.iter().map(|fate| [output::row(&[&word(fate.kept)]), show::row(&fate.archive)].concat());
    output::table(&["", "Created", "Index", "Epoch", "Bytes", "File"], rows)
}
