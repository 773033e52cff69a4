//! Removes old archives of one history from a destination. Others may share it, and have their own rules.

use super::{
    history::History,
    listing::{self, StoredArchive, StoredSegment},
    location::BackupLocation,
    retention::RetentionPolicy,
};
use crate::{file, output::Output};
use futures_util::future::try_join_all;
use serde::Serialize;

const CONCURRENT_REMOVALS: usize = 16;

/// The decision about an archive.
#[derive(Debug, Serialize)]
pub(crate) struct PruneDecision {
    pub(crate) kept: bool,
    #[serde(flatten)]
    pub(crate) archive: StoredArchive,
}

/// Removes files that may be gone already. They go roughly in their order, so an interruption leaves the later ones.
pub(crate) async fn remove<'n>(
    destination: &BackupLocation,
    names: impl IntoIterator<Item = &'n str>,
    output: Output,
) -> anyhow::Result<()> {
    let names: Vec<&str> = names.into_iter().collect();
    match destination {
        BackupLocation::Path(dir) => {
            for name in names {
                file::remove_if_exists(&dir.join(name))?;
                // On a slow share, this would otherwise delay the next segment.
                tokio::task::yield_now().await;
            }
        }
        BackupLocation::Bucket(address) => {
            for some in names.chunks(CONCURRENT_REMOVALS) {
                let bucket = super::bucket::Bucket::open(address, output).await?;
                try_join_all(some.iter().map(|name| bucket.remove(name))).await?;
            }
        }
    }
    Ok(())
}

/// The files to remove: the archives that no rule keeps, and the log before the oldest remaining one. Each epoch is judged separately.
pub(crate) struct RetentionPlan {
    pub(crate) decisions: Vec<PruneDecision>,
    segments: Vec<StoredSegment>,
}

impl RetentionPlan {
    /// Keeps an archive if the policy keeps it, if a stretch of log in the kept weeks begins with it, or if it has one of the
    /// `kept_indexes`.
    pub(crate) fn new(
        (mut archives, mut segments): (Vec<StoredArchive>, Vec<StoredSegment>),
        keep: RetentionPolicy,
        kept_indexes: &[u64],
    ) -> Self {
        // Archives of a wrong size are neither counted nor removed. The weekly test reports them.
        archives.retain(|archive| !archive.has_wrong_size());
        let mut decisions = Vec::new();
        for of_epoch in archives.chunk_by(|a, b| a.epoch == b.epoch) {
            let days: Vec<_> = of_epoch.iter().map(|archive| archive.day).collect();
            let kept_weeks_start = keep.start_of_kept_weeks(&days);
            let bases = bases_of_log(of_epoch, &segments);
            for (archive, is_kept_by_policy) in of_epoch.iter().zip(keep.keep_mask(&days)) {
                let is_base = bases.contains(&archive) && kept_weeks_start.is_some_and(|start| archive.day >= start);
                let kept = is_kept_by_policy || is_base || kept_indexes.contains(&archive.index);
                decisions.push(PruneDecision { kept, archive: archive.clone() });
            }
        }
        // The plan lists the segments to remove: those up to the oldest kept archive of their epoch.
        segments
            .retain(|segment| oldest_kept_index(&decisions, segment.epoch).is_some_and(|index| segment.last <= index));
        Self { decisions, segments }
    }

    pub(crate) fn removed_archives(&self) -> impl Iterator<Item = &StoredArchive> {
        self.decisions.iter().filter(|decision| !decision.kept).map(|decision| &decision.archive)
    }

    pub(crate) async fn apply(&self, destination: &BackupLocation, output: Output) -> anyhow::Result<()> {
        remove(destination, self.removed_archives().map(|archive| archive.name.as_str()), output).await?;
        remove(destination, self.segments.iter().map(|segment| segment.name.as_str()), output).await
    }
}

fn oldest_kept_index(decisions: &[PruneDecision], epoch: u32) -> Option<u64> {
    let kept = decisions.iter().filter(|decision| decision.kept && decision.archive.epoch == epoch);
    kept.map(|decision| decision.archive.index).min()
}

/// Returns the first archive of each stretch of log without a gap. A stretch begins when a server joins or has been away for long, and the
/// days before its first weekly archive cannot be restored without this one.
fn bases_of_log<'a>(newest_first: &'a [StoredArchive], segments: &[StoredSegment]) -> Vec<&'a StoredArchive> {
    let mut bases = Vec::new();
    let mut covered_until = 0;
    for archive in newest_first.iter().rev() {
        // Follow the log from this archive up to its first gap.
        let mut end = archive.index;
        for segment in segments {
            if segment.epoch == archive.epoch && segment.first <= end + 1 {
                end = end.max(segment.last);
            }
        }
        let begins_new_stretch = end > archive.index && end > covered_until;
        if begins_new_stretch {
            bases.push(archive);
            covered_until = end;
        }
    }
    bases
}

/// Removes all archives and the whole log of a history. A dry run only reports the archives.
pub(crate) async fn remove_history(
    destination: &BackupLocation,
    history: &History,
    dry_run: bool,
    output: Output,
) -> anyhow::Result<Vec<PruneDecision>> {
    let (archives, segments) = listing::of_history(destination, history, output).await?;
    if !dry_run {
        remove(destination, segments.iter().map(|segment| segment.name.as_str()), output).await?;
        // The archives go last, so that an interrupted run can be repeated.
        remove(destination, archives.iter().map(|archive| archive.name.as_str()), output).await?;
    }
    Ok(archives.into_iter().map(|archive| PruneDecision { kept: false, archive }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_archives_of_one_epoch_displace_no_file_of_another_one() {
        let destination = BackupLocation::Path("b".into());
        let files = [(0, 10), (0, 20), (1_000_007, 900), (1_000_007, 910)].into_iter().flat_map(|(epoch, index)| {
            let log = format!("c/e{epoch}/log/{}-{}-20261220T140000Z-1b.kls", index + 1, index + 10);
            [(format!("c/e{epoch}/base/{index}-20261220T140000Z-1b.kbs"), 1), (log, 1)]
        });
        let keep = RetentionPolicy { keep_last: 1, keep_daily: 0, keep_weekly: 0, keep_monthly: 0 };
        let plan = RetentionPlan::new(listing::parse_and_sort(&destination, files.collect()), keep, &[]);
        assert_eq!(plan.removed_archives().map(|it| it.index).collect::<Vec<_>>(), [900, 10]);
        assert_eq!(plan.segments.iter().map(|it| it.last).collect::<Vec<_>>(), [20, 910]);
    }

    #[test]
    fn the_first_archive_of_each_stretch_of_log_stays_as_long_as_the_weekly_ones() {
        let destination = BackupLocation::Path("b".into());
        // This host has archived the log from Tuesday the 1st to the 2nd, on the 4th and 5th, and from the 9th on.
        let files = [1, 2, 4, 5].into_iter().chain(9..=27).flat_map(|day: u64| {
            let log = format!("c/e0/log/{}-{}-202612{day:02}T140000Z-1b.kls", day * 10 + 1, day * 10 + 10);
            [(format!("c/e0/base/{}-202612{day:02}T034000Z-1b.kbs", day * 10), 1), (log, 1)]
        });
        let files = listing::parse_and_sort(&destination, files.collect());
        for (keep_weekly, expected) in [(4, &[27, 20, 13, 9, 5, 4, 1][..]), (3, &[27, 20, 13, 9]), (0, &[27])] {
            let keep = RetentionPolicy { keep_last: 1, keep_daily: 0, keep_weekly, keep_monthly: 0 };
            let decisions = RetentionPlan::new(files.clone(), keep, &[]).decisions;
            let kept: Vec<u64> = decisions.iter().filter(|it| it.kept).map(|it| it.archive.index / 10).collect();
            assert_eq!(kept, expected);
        }
    }
}
