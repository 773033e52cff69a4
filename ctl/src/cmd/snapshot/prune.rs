//! Removes old archives from a shelf.

use super::{
    backup_location::{self, Shelved},
    location::Location,
    retention::Keep,
    scheduled_node,
};
use crate::{
    context::Context,
    exit::{Exit, usage},
    file,
    output::{self, Output},
};
use konsul_api::{archive::BackupKind, epoch::recoveries};
use serde::Serialize;
use std::collections::BTreeMap;

/// `konsulctl snapshot prune`.
#[derive(Debug, clap::Args)]
pub(crate) struct Prune {
    /// Backup destination
    #[arg(value_name = "WHERE")]
    place: Location,
    #[command(flatten)]
    keep: Keep,
    /// For a timer on every node: in a bucket, which all nodes share, only the node that saves archives removes them
    #[arg(long)]
    scheduled: bool,
    /// Print the archives that would be removed, and remove none
    #[arg(long)]
    dry_run: bool,
}

/// The decision about an archive.
#[derive(Debug, Serialize)]
pub(super) struct Fate {
    kept: bool,
    #[serde(flatten)]
    archive: Shelved,
}

pub(super) async fn remove(place: &Location, name: &str, output: Output) -> anyhow::Result<()> {
    match place {
        // Another run may have removed the file already.
        Location::Path(dir) => file::remove(&dir.join(name)),
        Location::Bucket(address) => super::bucket::Bucket::open(address, output).await?.remove(name).await,
    }
}

/// Removes log segments that no remaining archive needs, because the cluster's oldest archive contains all of their entries.
async fn thin_out_log(place: &Location, fates: &[Fate], output: Output) -> anyhow::Result<()> {
    for segment in backup_location::segments(place, output).await? {
        let kept = fates.iter().filter(|fate| fate.kept && fate.archive.cluster_id == segment.cluster_id);
        let is_needed = |fate: &Fate| (segment.epoch, segment.last) > (fate.archive.epoch, fate.archive.index);
        if !kept.clone().any(is_needed) && kept.count() > 0 {
            remove(place, &segment.name, output).await?;
        }
    }
    Ok(())
}

pub(super) async fn run(prune: &Prune, context: &Context) -> anyhow::Result<Exit> {
    if prune.keep.is_nothing() {
        return Err(usage("specify what to keep with --keep-last, --keep-daily, --keep-weekly or --keep-monthly"));
    }
    if prune.scheduled
        && prune.place.is_shared()
        && let Some(why) = scheduled_node::other_host(BackupKind::Saved, &prune.place, context).await?
    {
        return scheduled_node::skipped(&why, context);
    }
    let fates = thin_out(&prune.place, prune.keep, prune.dry_run, context.output).await?;
    context.output.result(&fates, || in_words(&fates, prune.dry_run))
}

/// Removes the archives that no rule keeps. A dry run only reports them.
pub(super) async fn thin_out(place: &Location, keep: Keep, dry_run: bool, output: Output) -> anyhow::Result<Vec<Fate>> {
    let mut fates = Vec::new();
    for of_one in histories(backup_location::archives(place, output).await?) {
        let days: Vec<_> = of_one.iter().map(|archive| archive.day).collect();
        let kept = keep.plan(&days);
        fates.extend(of_one.into_iter().zip(kept).map(|(archive, kept)| Fate { kept, archive }));
    }
    if !dry_run {
        for fate in fates.iter().filter(|fate| !fate.kept) {
            remove(place, &fate.archive.name, output).await?;
        }
        thin_out_log(place, &fates, output).await?;
    }
    Ok(fates)
}

/// Groups sorted archives by cluster. The other side of a split cluster is a separate group, so that neither side removes the archives of the
/// side that an operator may choose.
fn histories(archives: Vec<Shelved>) -> Vec<Vec<Shelved>> {
    let mut newest_epochs = BTreeMap::new();
    let mut groups: BTreeMap<(String, Option<u32>), Vec<Shelved>> = BTreeMap::new();
    for archive in archives {
        let (cluster, epoch) = (archive.cluster_id.clone(), archive.epoch);
        let newest = *newest_epochs.entry((cluster.clone(), recoveries(epoch))).or_insert(epoch);
        groups.entry((cluster, (epoch != newest).then_some(epoch))).or_default().push(archive);
    }
    groups.into_values().collect()
}

pub(super) fn in_words(fates: &[Fate], dry_run: bool) -> String {
    let word = |kept| match (kept, dry_run) {
        (true, _) => "keep",
        (false, true) => "would remove",
        (false, false) => "removed",
    };
    let rows =
        fates.iter().map(|fate| [output::row(&[&word(fate.kept)]), backup_location::row(&fate.archive)].concat());
    output::table(&["", "Created", "Index", "Epoch", "Bytes", "File"], rows)
}
