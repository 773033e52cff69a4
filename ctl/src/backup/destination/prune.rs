//! Removes old archives of one cluster from a destination. Other clusters may share it, and have their own rules.

use super::{
    listing::{self, StoredArchive, StoredSegment},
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

/// The files of one cluster to remove: the archives that no rule keeps, and the log before the oldest remaining one.
pub(crate) struct RetentionPlan {
    pub(crate) decisions: Vec<PruneDecision>,
    segments: Vec<StoredSegment>,
}

impl RetentionPlan {
    /// Archives with one of the `kept_indexes` stay in any case.
    pub(crate) fn new(
        (mut archives, mut segments): (Vec<StoredArchive>, Vec<StoredSegment>),
        keep: RetentionPolicy,
        kept_indexes: &[u64],
    ) -> Self {
        // The weekly test reports them.
        archives.retain(|archive| !archive.has_wrong_size());
        let mut decisions = Vec::new();
        for of_one in group_by_history(archives) {
            let days: Vec<_> = of_one.iter().map(|archive| archive.day).collect();
            for (archive, kept) in of_one.into_iter().zip(keep.keep_mask(&days)) {
                decisions.push(PruneDecision { kept: kept || kept_indexes.contains(&archive.index), archive });
            }
        }
        let kept = decisions.iter().filter(|decision| decision.kept);
        let oldest = kept.map(|decision| (decision.archive.epoch, decision.archive.index)).min();
        segments.retain(|segment| Some((segment.epoch, segment.last)) <= oldest);
        Self { decisions, segments }
    }

    pub(crate) fn removed_archives(&self) -> impl Iterator<Item = &StoredArchive> {
        self.decisions.iter().filter(|decision| !decision.kept).map(|decision| &decision.archive)
    }

    pub(crate) async fn apply(&self, destination: &BackupLocation, output: Output) -> anyhow::Result<()> {
        for name in self.removed_archives().map(|it| &it.name).chain(self.segments.iter().map(|it| &it.name)) {
            remove(destination, name, output).await?;
        }
        Ok(())
    }
}

/// Removes all archives and the whole log of a cluster. A dry run only reports the archives.
pub(crate) async fn remove_cluster(
    destination: &BackupLocation,
    cluster_id: &str,
    dry_run: bool,
    output: Output,
) -> anyhow::Result<Vec<PruneDecision>> {
    let (archives, segments) = listing::of_cluster(destination, cluster_id, output).await?;
    if !dry_run {
        // The archives go last, so that an interrupted run can be repeated.
        for name in segments.iter().map(|it| &it.name).chain(archives.iter().map(|it| &it.name)) {
            remove(destination, name, output).await?;
        }
    }
    Ok(archives.into_iter().map(|archive| PruneDecision { kept: false, archive }).collect())
}

/// Groups the sorted archives of a cluster. The other side of a split cluster is a separate group, so that neither side removes the
/// archives of the side that an operator may choose.
fn group_by_history(archives: Vec<StoredArchive>) -> Vec<Vec<StoredArchive>> {
    let mut newest_epochs = BTreeMap::new();
    let mut groups: BTreeMap<Option<u32>, Vec<StoredArchive>> = BTreeMap::new();
    for archive in archives {
        let newest = *newest_epochs.entry(recovery_count(archive.epoch)).or_insert(archive.epoch);
        groups.entry((archive.epoch != newest).then_some(archive.epoch)).or_default().push(archive);
    }
    groups.into_values().collect()
}
