//! Archives of one cluster in a destination, and the log that continues them, identified by the names of the files.

use super::listing::{self, StoredArchive, StoredSegment};
use konsul_api::{
    epoch::{are_conflicting, recovery_count},
    time::rfc3339,
};
use std::collections::BTreeSet;

/// The clocks of successive leaders may have differed by this much, so segments up to this much later are read in any case.
const CLOCK_SKEW_MS: u64 = 2 * 3600 * 1000;

/// A side of a split cluster counts as given up if its newest file is this much older than an archive of the other side.
const ABANDONED_EPOCH_AGE_MS: u64 = 24 * 3600 * 1000;

/// The requested point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RestoreTarget {
    /// The newest state that the destination contains.
    Latest,
    /// The state after this log entry.
    Index(u64),
    /// A time in milliseconds since 1970.
    Time(u64),
}

/// Archives and log segments of one cluster.
#[derive(Debug)]
pub(crate) struct ClusterBackups {
    /// Sorted from newest to oldest.
    archives: Vec<StoredArchive>,
    /// In the order of the log.
    segments: Vec<StoredSegment>,
    /// The time of this host. Files with a later time are from a host whose clock was ahead.
    now_ms: u64,
}

/// The segments that continue an archive up to the point in time.
#[derive(Debug)]
pub(crate) struct SegmentChain<'k> {
    pub(crate) segments: Vec<&'k StoredSegment>,
    /// The last entry that follows without a gap.
    last_contiguous_index: u64,
}

/// A period without gaps, of which every point in time can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RestorableSpan {
    pub(crate) from_ms: u64,
    pub(crate) until_ms: u64,
    /// The log index of the archive with which the period begins.
    pub(crate) first_index: u64,
    /// The last log entry of the period.
    pub(crate) last_index: u64,
}

/// Returns the ids of the clusters that have archives.
pub(crate) fn cluster_ids(archives: &[StoredArchive]) -> Vec<&str> {
    let mut clusters: Vec<&str> = archives.iter().map(|archive| archive.cluster_id.as_str()).collect();
    clusters.sort_unstable();
    clusters.dedup();
    clusters
}

impl ClusterBackups {
    /// Selects the files of one cluster from those of a destination.
    pub(crate) fn for_cluster(
        (mut archives, mut segments): (Vec<StoredArchive>, Vec<StoredSegment>),
        cluster: &str,
        now_ms: u64,
    ) -> Self {
        archives.retain(|archive| archive.cluster_id == cluster);
        segments.retain(|segment| segment.cluster_id == cluster);
        Self { archives, segments, now_ms }
    }

    /// Whether the archives are of more than one epoch.
    pub(crate) fn has_several_epochs(&self) -> bool {
        self.archives.windows(2).any(|pair| pair[0].epoch != pair[1].epoch)
    }

    /// Keeps only the files of this epoch. Returns whether it has an archive.
    pub(crate) fn retain_epoch(&mut self, epoch: u32) -> bool {
        self.archives.retain(|archive| archive.epoch == epoch);
        self.segments.retain(|segment| segment.epoch == epoch);
        !self.archives.is_empty()
    }

    /// Drops the epochs that began after that of a running cluster: they belong to a copy of it, such as a drill. Returns whether an archive
    /// remains.
    pub(crate) fn retain_history_of(&mut self, running_epoch: u32) -> bool {
        let is_kept = |epoch| recovery_count(epoch) <= recovery_count(running_epoch);
        self.archives.retain(|archive| is_kept(archive.epoch));
        self.segments.retain(|segment| is_kept(segment.epoch));
        !self.archives.is_empty()
    }

    /// Keeps only the history of the newest archive from which `wanted` can be reached. Fails if another epoch competes with it: one that
    /// was still in use, and either conflicts with it or ran at the same time. The error describes these epochs.
    pub(crate) fn retain_history_for(&mut self, wanted: RestoreTarget) -> Result<(), String> {
        let Some(base) = self.base_archives(wanted).next() else { return Ok(()) };
        let times = listing::newest_ms_by_epoch(&self.archives, &self.segments);
        let until_ms = |epoch: u32| times.get(&(base.cluster_id.clone(), epoch)).copied().unwrap_or_default();
        let of_base_epoch = self.archives.iter().filter(|archive| archive.epoch == base.epoch);
        let base_epoch_began_ms = of_base_epoch.map(StoredArchive::created_ms).min().unwrap_or_default();
        let is_chosen_by_time = matches!(wanted, RestoreTarget::Time(_) | RestoreTarget::Latest);
        let mut competing_epochs = BTreeSet::new();
        for epoch in self.base_archives(wanted).map(|archive| archive.epoch) {
            let is_recent = until_ms(epoch).saturating_add(ABANDONED_EPOCH_AGE_MS) > base.created_ms();
            // The base is that of a drill, the lost majority has continued after the recovery, or a clock was wrong.
            let overlaps_in_time = epoch != base.epoch && until_ms(epoch) > base_epoch_began_ms;
            let is_ambiguous = is_chosen_by_time && overlaps_in_time;
            if is_recent && (are_conflicting(epoch, base.epoch) || is_ambiguous) {
                competing_epochs.insert(epoch);
            }
        }
        let base_epoch = base.epoch;
        if competing_epochs.is_empty() {
            self.archives.retain(|archive| !are_conflicting(archive.epoch, base_epoch));
            return Ok(());
        }
        let described = |epoch: u32| format!("epoch {epoch} (until {})", rfc3339(until_ms(epoch)));
        let all: Vec<String> = std::iter::once(base_epoch).chain(competing_epochs).map(described).collect();
        Err(format!("the cluster has continued separately in {}", all.join(" and ")))
    }

    /// Returns the archives from which the point in time can be reached, the newest first. Their names contain the time of the host that
    /// made them, in whole seconds.
    pub(crate) fn base_archives(&self, wanted: RestoreTarget) -> impl Iterator<Item = &StoredArchive> {
        self.archives.iter().filter(move |archive| match wanted {
            RestoreTarget::Latest => true,
            RestoreTarget::Index(index) => archive.index <= index,
            RestoreTarget::Time(ms) => archive.created_ms() <= ms && !self.has_entries_after(archive, ms),
        })
    }

    /// Returns whether the archive contains entries of a file that is later than `ms`. Then the host that made the archive had a clock that
    /// was behind, and the archive is later as well.
    fn has_entries_after(&self, archive: &StoredArchive, ms: u64) -> bool {
        let is_later = |time_ms: u64| time_ms > ms && time_ms <= self.now_ms;
        let is_before = |epoch: u32, index: u64| epoch == archive.epoch && index <= archive.index;
        self.archives.iter().any(|other| is_before(other.epoch, other.index) && is_later(other.created_ms()))
            || self.segments.iter().any(|segment| is_before(segment.epoch, segment.last) && is_later(segment.until_ms))
    }

    /// Returns the first archive after the point in time.
    pub(crate) fn first_archive_after(&self, wanted: RestoreTarget) -> Option<&StoredArchive> {
        self.archives.iter().rev().find(|archive| match wanted {
            RestoreTarget::Latest => false,
            RestoreTarget::Index(index) => archive.index > index,
            RestoreTarget::Time(ms) => archive.created_ms() > ms || self.has_entries_after(archive, ms),
        })
    }

    /// Returns the log that continues this archive, as far as the point in time needs it.
    pub(crate) fn log_after<'k>(&'k self, base: &StoredArchive, wanted: RestoreTarget) -> SegmentChain<'k> {
        let mut log = SegmentChain { segments: Vec::new(), last_contiguous_index: base.index };
        // A clock may have been ahead for hours, so that segments with earlier times follow. The log has to reach the last of those.
        let last_early_position = match wanted {
            RestoreTarget::Time(ms) => {
                let early_times = base.created_ms()..=ms.saturating_add(CLOCK_SKEW_MS);
                self.segments
                    .iter()
                    .rposition(|segment| segment.epoch == base.epoch && early_times.contains(&segment.until_ms))
            }
            RestoreTarget::Latest | RestoreTarget::Index(_) => None,
        };
        for (position, segment) in self.segments.iter().enumerate() {
            if segment.epoch != base.epoch || segment.last <= base.index {
                continue;
            }
            let is_contiguous = segment.first <= log.last_contiguous_index + 1;
            // A gap ends the log. If everything is requested, the later segments are included, so that the gap becomes an error.
            if !is_contiguous && wanted != RestoreTarget::Latest {
                break;
            }
            log.segments.push(segment);
            if is_contiguous {
                log.last_contiguous_index = log.last_contiguous_index.max(segment.last);
            }
            let is_last = match wanted {
                RestoreTarget::Latest => false,
                RestoreTarget::Index(index) => segment.last >= index,
                // The entries after the point in time show whether a clock went back.
                RestoreTarget::Time(ms) => {
                    segment.until_ms > ms.saturating_add(CLOCK_SKEW_MS)
                        && last_early_position.is_none_or(|early| position > early)
                }
            };
            if is_last {
                break;
            }
        }
        log
    }

    /// Returns the period of which every point in time up to the newest one can be restored, or `None` if no log continues the newest
    /// archive.
    pub(crate) fn restorable_span(&self) -> Option<RestorableSpan> {
        let newest = self.archives.first()?;
        let end = self.log_after(newest, RestoreTarget::Latest).last_contiguous_index;
        let until_first_gap = RestoreTarget::Index(u64::MAX);
        let reaches_end = |archive: &&StoredArchive| {
            archive.epoch == newest.epoch && self.log_after(archive, until_first_gap).last_contiguous_index >= end
        };
        let oldest = self.archives.iter().take_while(reaches_end).last()?;
        let segments = self.log_after(oldest, until_first_gap).segments;
        if segments.is_empty() {
            return None;
        }
        // A segment with only the first entry of a new leader has no time.
        let last_time_ms = segments.iter().map(|segment| segment.until_ms).rfind(|time_ms| *time_ms != 0);
        let until_ms = last_time_ms.unwrap_or(0).max(oldest.created_ms());
        // The name of the archive contains only whole seconds.
        Some(RestorableSpan {
            from_ms: oldest.created_ms() + 1000,
            until_ms,
            first_index: oldest.index,
            last_index: end,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{super::location::BackupLocation, *};

    const CLUSTER_ID: &str = "8d2c9f0e-0000-4000-8000-000000000000";

    /// Creates archives (epoch, index, time) and segments (epoch, first, last, time). Times are seconds after 14:00.
    fn cluster_backups(archives: &[(u32, u64, u64)], segments: &[(u32, u64, u64, u64)]) -> ClusterBackups {
        let place: BackupLocation = "backups".parse().expect("a place");
        let archive = |(epoch, index, s): &(u32, u64, u64)| {
            format!("{CLUSTER_ID}/e{epoch}/base/{index:020}-20261220T1400{s:02}Z-1b2c3d4e.kbs")
        };
        let segment = |(epoch, first, last, s): &(u32, u64, u64, u64)| {
            format!("{CLUSTER_ID}/e{epoch}/log/{first:020}-{last:020}-20261220T1400{s:02}Z-{last}.kls")
        };
        let names = archives.iter().map(archive).chain(segments.iter().map(segment));
        ClusterBackups::for_cluster(
            listing::parse_and_sort(&place, names.map(|name| (name, 1)).collect()),
            CLUSTER_ID,
            unix_ms_at(60),
        )
    }

    /// Converts seconds after 14:00 to milliseconds since 1970.
    fn unix_ms_at(s: u64) -> u64 {
        1_797_775_200_000 + s * 1000
    }

    #[test]
    fn a_restore_target_selects_the_preceding_archive_and_the_contiguous_log_after_it() {
        let backups = cluster_backups(
            &[(0, 10, 0), (0, 30, 30), (1, 1_000, 50)],
            &[(0, 11, 15, 5), (0, 14, 20, 10), (0, 25, 40, 35), (1, 1_001, 1_010, 55)],
        );
        let found = |s| {
            let wanted = RestoreTarget::Time(unix_ms_at(s));
            let base = backups.base_archives(wanted).next()?;
            let log = backups.log_after(base, wanted);
            Some((base.index, log.segments.len(), log.last_contiguous_index))
        };
        assert_eq!(found(7), Some((10, 2, 20)));
        // The log has a gap there.
        assert_eq!(found(12), Some((10, 2, 20)));
        assert_eq!(found(32), Some((30, 1, 40)));
        // The epoch ends before the recovery.
        assert_eq!(found(45), Some((30, 1, 40)));
        assert_eq!(found(52), Some((1_000, 1, 1_010)));
        assert_eq!(
            backups.first_archive_after(RestoreTarget::Time(unix_ms_at(12))).map(|archive| archive.index),
            Some(30)
        );
        assert_eq!(backups.first_archive_after(RestoreTarget::Time(unix_ms_at(60))), None);
        let ends = backups.log_after(
            backups.base_archives(RestoreTarget::Index(20)).next().expect("an archive"),
            RestoreTarget::Index(20),
        );
        assert_eq!((ends.last_contiguous_index, ends.segments.len()), (20, 2));
    }

    #[test]
    fn a_point_in_time_with_two_histories_is_refused_until_an_epoch_is_chosen() {
        const FIRST_EPOCH: u32 = 1_000_001;
        const OTHER_EPOCH: u32 = 1_000_002;
        let split = || {
            let archives = [(0, 10, 0), (FIRST_EPOCH, 1_000, 20), (OTHER_EPOCH, 1_000, 30)];
            cluster_backups(
                &archives,
                &[(0, 11, 15, 5), (FIRST_EPOCH, 1_001, 1_010, 50), (OTHER_EPOCH, 1_001, 1_020, 40)],
            )
        };
        let epoch = |mut backups: ClusterBackups, wanted| {
            backups
                .retain_history_for(wanted)
                .map(|()| backups.base_archives(wanted).next().map(|archive| archive.epoch))
        };
        for wanted in [RestoreTarget::Latest, RestoreTarget::Index(1_005), RestoreTarget::Time(unix_ms_at(35))] {
            let why = epoch(split(), wanted).expect_err("two histories");
            assert!(why.contains("epoch 1000001 (until 2026-12-20T14:00:50") && why.contains("epoch 1000002"), "{why}");
            let mut chosen = split();
            assert!(chosen.retain_epoch(OTHER_EPOCH));
            assert_eq!(epoch(chosen, wanted), Ok(Some(OTHER_EPOCH)));
        }
        assert_eq!(epoch(split(), RestoreTarget::Time(unix_ms_at(10))), Ok(Some(0)));
        assert_eq!(epoch(split(), RestoreTarget::Time(unix_ms_at(25))), Ok(Some(FIRST_EPOCH)));
        // The lost majority has returned, and has archived its log.
        let returned = || cluster_backups(&[(0, 10, 0), (FIRST_EPOCH, 1_000, 20)], &[(0, 11, 15, 40)]);
        assert!(epoch(returned(), RestoreTarget::Time(unix_ms_at(30))).is_err());
        assert!(epoch(returned(), RestoreTarget::Latest).is_err());
        let ended = cluster_backups(&[(0, 10, 0), (FIRST_EPOCH, 1_000, 50)], &[(0, 11, 15, 40)]);
        assert_eq!(epoch(ended, RestoreTarget::Latest), Ok(Some(FIRST_EPOCH)));
        // A drill has saved another archive after the loss of the original.
        let archives = [(0, 10, 0), (FIRST_EPOCH, 1_000, 20), (FIRST_EPOCH, 1_010, 50)];
        assert!(epoch(cluster_backups(&archives, &[(0, 11, 15, 40)]), RestoreTarget::Latest).is_err());
    }

    #[test]
    fn an_abandoned_epoch_is_ignored_after_a_day_even_if_its_number_is_higher() {
        let name =
            |epoch: u32, day: u32| format!("{CLUSTER_ID}/e{epoch}/base/{:020}-202612{day}T140000Z-1b2c3d4e.kbs", 10);
        let place: BackupLocation = "backups".parse().expect("a place");
        let files = [name(1_000_002, 18), name(1_000_001, 20)].map(|name| (name, 1));
        let mut backups =
            ClusterBackups::for_cluster(listing::parse_and_sort(&place, files.into()), CLUSTER_ID, unix_ms_at(60));
        assert_eq!(backups.retain_history_for(RestoreTarget::Latest), Ok(()));
        assert_eq!(
            backups.base_archives(RestoreTarget::Latest).map(|archive| archive.epoch).collect::<Vec<_>>(),
            [1_000_001]
        );
    }

    #[test]
    fn an_archive_counts_as_newer_than_files_with_lower_indexes_despite_a_wrong_clock() {
        // The host that made the second archive has a clock that is 30 s behind.
        let behind = cluster_backups(&[(0, 10, 0), (0, 30, 5)], &[(0, 11, 20, 20), (0, 21, 29, 4), (0, 30, 40, 50)]);
        let base = |backups: &ClusterBackups, s| {
            backups.base_archives(RestoreTarget::Time(unix_ms_at(s))).next().map(|archive| archive.index)
        };
        assert_eq!((base(&behind, 10), base(&behind, 20)), (Some(10), Some(30)));
        assert_eq!(
            behind.first_archive_after(RestoreTarget::Time(unix_ms_at(10))).map(|archive| archive.index),
            Some(30)
        );
        // A time in the future is wrong, and says nothing about the archives after it.
        let ahead = cluster_backups(&[(0, 10, 0), (0, 30, 5)], &[(0, 11, 20, 61)]);
        assert_eq!(base(&ahead, 10), Some(30));
    }

    #[test]
    fn the_log_is_read_until_no_later_segment_has_an_earlier_time() {
        let name = |first: u64, last: u64, time: &str| {
            format!("{CLUSTER_ID}/e0/log/{first:020}-{last:020}-20261220T{time}Z-{last}.kls")
        };
        let place: BackupLocation = "backups".parse().expect("a place");
        let archive = format!("{CLUSTER_ID}/e0/base/{:020}-20261220T140000Z-1b2c3d4e.kbs", 10);
        // The clock is five hours ahead for one segment, and more than a year behind for another.
        let old = name(41, 50, "150000").replace("20261220", "20250101");
        let files = [archive, name(11, 20, "190000"), name(21, 30, "140010"), name(31, 40, "180000"), old];
        let all = listing::parse_and_sort(&place, files.map(|name| (name, 1)).into());
        let backups = ClusterBackups::for_cluster(all, CLUSTER_ID, unix_ms_at(8 * 3600));
        let wanted = RestoreTarget::Time(unix_ms_at(20));
        let log = backups.log_after(backups.base_archives(wanted).next().expect("an archive"), wanted);
        assert_eq!((log.segments.len(), log.last_contiguous_index), (3, 40));
    }

    #[test]
    fn the_restorable_span_begins_at_the_oldest_archive_with_no_later_gap_in_the_log() {
        let span = |archives: &[_], segments: &[_]| {
            let span = cluster_backups(archives, segments).restorable_span()?;
            Some((span.from_ms - unix_ms_at(0), span.until_ms - unix_ms_at(0)))
        };
        let archives = [(0, 10, 0), (0, 20, 20), (0, 30, 30)];
        assert_eq!(span(&archives, &[(0, 11, 25, 25), (0, 26, 40, 40)]), Some((1_000, 40_000)));
        assert_eq!(span(&archives, &[(0, 12, 25, 25), (0, 26, 40, 40)]), Some((21_000, 40_000)));
        assert_eq!(span(&archives, &[(0, 11, 25, 25)]), None);
        assert_eq!(span(&[], &[]), None);
    }
}
