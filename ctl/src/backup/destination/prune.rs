//! Removes old archives from a destination.

use super::{
    listing::{self, StoredArchive},
    location::BackupLocation,
    retention::RetentionPolicy,
};
use crate::{file, output::Output};
use konsul_api::epoch::recovery_count;
use serde::Serialize;
use std::collections::BTreeMap;

/// The decision about an archive.
#[derive(Debug, Serialize)]
pub(crate) struct PruneDecision {
    pub(crate) kept: bool,
    #[serde(flatten)]
    pub(crate) archive: StoredArchive,
}

pub(crate) async fn remove(destination: &BackupLocation, name: &str, output: Output) -> anyhow::Result<()> {
    match destination {
        // Another run may have removed the file already.
        BackupLocation::Path(dir) => file::remove_if_exists(&dir.join(name)),
        BackupLocation::Bucket(address) => super::bucket::Bucket::open(address, output).await?.remove(name).await,
    }
}

/// Removes log segments that no remaining archive needs, because the cluster's oldest archive contains all of their entries.
async fn remove_old_segments(
    destination: &BackupLocation,
    decisions: &[PruneDecision],
    output: Output,
) -> anyhow::Result<()> {
    for segment in listing::segments(destination, output).await? {
        let kept =
            decisions.iter().filter(|decision| decision.kept && decision.archive.cluster_id == segment.cluster_id);
        let is_needed =
            |decision: &PruneDecision| (segment.epoch, segment.last) > (decision.archive.epoch, decision.archive.index);
        if !kept.clone().any(is_needed) && kept.count() > 0 {
            remove(destination, &segment.name, output).await?;
        }
    }
    Ok(())
}

/// Removes the archives that no rule keeps. A dry run only reports them.
pub(crate) async fn apply_retention(
    destination: &BackupLocation,
    keep: RetentionPolicy,
    dry_run: bool,
    output: Output,
) -> anyhow::Result<Vec<PruneDecision>> {
    let mut decisions = Vec::new();
    for of_one in group_by_history(listing::archives(destination, output).await?) {
        let days: Vec<_> = of_one.iter().map(|archive| archive.day).collect();
        let kept = keep.keep_mask(&days);
        decisions.extend(of_one.into_iter().zip(kept).map(|(archive, kept)| PruneDecision { kept, archive }));
    }
    if !dry_run {
        for decision in decisions.iter().filter(|decision| !decision.kept) {
            remove(destination, &decision.archive.name, output).await?;
        }
        remove_old_segments(destination, &decisions, output).await?;
    }
    Ok(decisions)
}

/// Groups sorted archives by cluster. The other side of a split cluster is a separate group, so that neither side removes the archives of the
/// side that an operator may choose.
fn group_by_history(archives: Vec<StoredArchive>) -> Vec<Vec<StoredArchive>> {
    let mut newest_epochs = BTreeMap::new();
    let mut groups: BTreeMap<(String, Option<u32>), Vec<StoredArchive>> = BTreeMap::new();
    for archive in archives {
        let (cluster, epoch) = (archive.cluster_id.clone(), archive.epoch);
        let newest = *newest_epochs.entry((cluster.clone(), recovery_count(epoch))).or_insert(epoch);
        groups.entry((cluster, (epoch != newest).then_some(epoch))).or_default().push(archive);
    }
    groups.into_values().collect()
}
