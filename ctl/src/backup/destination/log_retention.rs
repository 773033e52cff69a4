//! Limits the size of the archived log of one history: old segments are bundled or removed, and the disk of a node is never filled. The log
//! after the newest archive always stays, because it is the only copy of the newest writes.

use super::{
    history::History,
    listing::{self, StoredArchive, StoredSegment},
    location::BackupLocation,
    pending_archive::PendingArchive,
    prune,
};
use crate::{
    backup::archive::{bundle::BundleWriter, daemon::KonsuldRunner},
    backup_conf::{BackupConf, ENV_ARCHIVE_KEEP},
    context::Context,
    format::duration::now_ms,
    output::Output,
};
use anyhow::{Context as _, anyhow};
use rustix::fs::statvfs;
use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::LazyLock,
};

const MIB: u64 = 1 << 20;
const DAY_MS: u64 = 24 * 3600 * 1000;
/// The free space that backups leave to a node on the same disk: twice the default of `storage.free_reserve`.
const NODE_RESERVE_BYTES: u64 = 512 * MIB;
/// The free space that backups leave on other disks, for directories, bundles and the overhead of encryption.
const WORKING_RESERVE_BYTES: u64 = 32 * MIB;
/// Number of the newest segments that are never bundled: those of an hour, if entries are written all the time.
const NEWEST_UNBUNDLED_COUNT: usize = 600;
/// Minimum number of segments in a bundle.
const BUNDLE_SEGMENTS_MIN: usize = 100;
const BUNDLE_SEGMENTS_MAX: usize = 1_000;
const BUNDLE_BYTES_MAX: u64 = 16 * MIB;
/// The part (1/n) of the permitted size that is written between two removals of old segments.
const PRUNES_PER_SIZE_LIMIT: u64 = 16;
/// The time between two segments counts for at most this part (1/n) of `--keep-days`. A longer one may be a jump of a clock.
const TIME_GAP_CAP_DIVISOR: u64 = 4;

/// How much of the log stays in a directory. In a bucket, all of it stays that an archive needs.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogRetention {
    pub(crate) keep_days: Option<u64>,
    pub(crate) keep_mib: Option<u64>,
}

/// What happens to old log if the disk of a node is nearly full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogEvictionPolicy {
    /// The log is limited, so the oldest part of it frees space for newer log and archives.
    RemoveIfDiskFull,
    /// An operator keeps the whole log. Only an operator decides what to delete.
    NeverRemove,
}

impl LogEvictionPolicy {
    /// Returns the rule that follows from the options of the services, for `snapshot save`, which has no bounds of its own.
    pub(crate) fn from_backup_conf() -> Self {
        Self::from_options(BackupConf::read().value(ENV_ARCHIVE_KEEP).unwrap_or_default())
    }

    fn from_options(options: &str) -> Self {
        let is_bound = |word: &str| word.starts_with("--keep-days") || word.starts_with("--keep-mib");
        if options.split_whitespace().any(is_bound) { Self::RemoveIfDiskFull } else { Self::NeverRemove }
    }
}

impl LogRetention {
    /// Returns whether the log may be shortened if the disk is nearly full. Without bounds, all of it is kept.
    pub(crate) fn eviction_policy(self) -> LogEvictionPolicy {
        if self.keep_days.is_some() || self.keep_mib.is_some() {
            LogEvictionPolicy::RemoveIfDiskFull
        } else {
            LogEvictionPolicy::NeverRemove
        }
    }

    /// Returns how much new log may be written before old segments are removed again: a small part of the permitted size, so that the log
    /// hardly exceeds it. In a bucket, no size is set.
    pub(crate) fn bytes_between_prunes(self, destination: &BackupLocation) -> u64 {
        match self.keep_mib {
            Some(mib) if !destination.is_shared_by_nodes() => mib.saturating_mul(MIB) / PRUNES_PER_SIZE_LIMIT,
            Some(_) | None => u64::MAX,
        }
    }

    /// Returns the segments to remove: always from the beginning of the log, so that it gets no gap. The newest one is always kept, because
    /// the next one continues it. `archives` and `segments` are those of one history.
    fn segments_to_remove<'s>(
        &self,
        archives: &[StoredArchive],
        segments: &'s [StoredSegment],
        now_ms: u64,
    ) -> Vec<&'s StoredSegment> {
        let bytes_max = self.keep_mib.map_or(u64::MAX, |mib| mib.saturating_mul(MIB));
        let bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        let mut excess_bytes = bytes.saturating_sub(bytes_max);
        let times_ms: Vec<u64> = segments.iter().map(|segment| segment.until_ms).collect();
        let expired_count =
            self.expired_mask(&times_ms, now_ms).into_iter().take_while(|is_expired| *is_expired).count();
        let all_but_newest = &segments[..segments.len().saturating_sub(1)];
        let mut removable = Vec::new();
        for (position, segment) in all_but_newest.iter().enumerate() {
            let exceeds_limits = position < expired_count || excess_bytes > 0;
            if !exceeds_limits {
                break;
            }
            if archives.iter().any(|archive| supersedes(archive, segment) && !archive.has_wrong_size()) {
                excess_bytes = excess_bytes.saturating_sub(segment.bytes);
                removable.push(segment);
            }
        }
        removable
    }

    /// Returns for each segment whether it is too old. `times_ms` has their times in the order in which they were written.
    ///
    /// Any of these times may be wrong, and so may `now_ms`. So a segment must be too old by two measures: the difference to `now_ms`, and
    /// the sum of the steps from each segment to the next. Each step is limited in both directions: one jump of a clock adds little, and
    /// the jump back takes that away again.
    fn expired_mask(&self, times_ms: &[u64], now_ms: u64) -> Vec<bool> {
        let mut expired = vec![false; times_ms.len()];
        let Some(keep_ms) = self.keep_days.map(|days| days.saturating_mul(DAY_MS)) else { return expired };
        let step_ms_max = i128::from(keep_ms / TIME_GAP_CAP_DIVISOR);
        let mut step_sum_ms = 0;
        let mut next_ms = now_ms;
        for (is_expired, time_ms) in expired.iter_mut().zip(times_ms).rev() {
            let step_ms = i128::from(next_ms) - i128::from(*time_ms);
            step_sum_ms += step_ms.clamp(-step_ms_max, step_ms_max);
            next_ms = *time_ms;
            let age_ms = now_ms.saturating_sub(*time_ms);
            *is_expired = step_sum_ms >= i128::from(keep_ms) && age_ms > keep_ms;
        }
        expired
    }
}

/// Returns whether a restore of the newest state can do without the segment, because it has this archive.
fn supersedes(archive: &StoredArchive, segment: &StoredSegment) -> bool {
    archive.epoch == segment.epoch && archive.index >= segment.last
}

/// Returns groups of old segments, each of which becomes one bundle.
fn bundle_groups(segments: &[StoredSegment]) -> Vec<&[StoredSegment]> {
    let old = &segments[..segments.len().saturating_sub(NEWEST_UNBUNDLED_COUNT)];
    let mut groups = Vec::new();
    for run in old.chunk_by(can_share_bundle) {
        let mut start = 0;
        let mut bytes = 0;
        for (position, segment) in run.iter().enumerate() {
            bytes += segment.bytes;
            let group = &run[start..=position];
            let is_full = group.len() == BUNDLE_SEGMENTS_MAX || bytes >= BUNDLE_BYTES_MAX;
            if is_full || position + 1 == run.len() {
                groups.push(group);
                start = position + 1;
                bytes = 0;
            }
        }
    }
    groups.retain(|group| group.len() >= BUNDLE_SEGMENTS_MIN);
    groups
}

fn are_of_same_history(a: &StoredSegment, b: &StoredSegment) -> bool {
    a.cluster_id == b.cluster_id && a.epoch == b.epoch
}

/// Returns whether both are single segments, without a gap between them.
fn can_share_bundle(previous: &StoredSegment, next: &StoredSegment) -> bool {
    are_of_same_history(previous, next) && next.first <= previous.last + 1 && !previous.is_bundle() && !next.is_bundle()
}

/// Returns single segments that a bundle already contains. They remain if a run was interrupted before it removed them.
fn already_bundled(segments: &[StoredSegment]) -> impl Iterator<Item = &StoredSegment> {
    segments
        .iter()
        .filter(move |single| !single.is_bundle() && segments.iter().any(|other| is_bundle_with(other, single)))
}

fn is_bundle_with(bundle: &StoredSegment, single: &StoredSegment) -> bool {
    bundle.is_bundle()
        && are_of_same_history(bundle, single)
        && bundle.first <= single.first
        && single.last <= bundle.last
}

/// Removes and bundles old segments of one history.
pub(crate) async fn prune_and_bundle(
    destination: &BackupLocation,
    history: &History,
    bounds: LogRetention,
    context: &Context,
) -> anyhow::Result<()> {
    let output = context.output;
    let (archives, segments) = listing::of_history(destination, history, output).await?;
    let beyond_limits = if destination.is_shared_by_nodes() {
        Vec::new()
    } else {
        bounds.segments_to_remove(&archives, &segments, now_ms())
    };
    let removed = beyond_limits.into_iter().chain(already_bundled(&segments));
    prune::remove(destination, removed.map(|segment| segment.name.as_str()), output).await?;
    let (_, segments) = listing::of_history(destination, history, output).await?;
    for group in bundle_groups(&segments) {
        write_bundle(destination, group, context).await?;
    }
    Ok(())
}

/// Replaces these segments by one bundle. They are removed only after the bundle is stored.
async fn write_bundle(
    destination: &BackupLocation,
    segments: &[StoredSegment],
    context: &Context,
) -> anyhow::Result<()> {
    let name = match (segments.first(), segments.last()) {
        (Some(first), Some(last)) => first.bundle_name(last),
        _ => None,
    };
    let name = name.context("segments have other names")?;
    let draft = PendingArchive::for_destination(destination, name, context.output).await?;
    let mut bundle = BundleWriter::new(draft.clone_write_handle()?);
    let names: Vec<&str> = segments.iter().map(|segment| segment.name.as_str()).collect();
    destination.fetch_each(&names, context, |number, file| bundle.add(names[number], &file)).await?;
    bundle.finish()?;
    draft.finish().await?;
    prune::remove(destination, names, context.output).await
}

/// The directory in which the node of this host writes.
static DATA_DIR: LazyLock<Option<PathBuf>> = LazyLock::new(|| KonsuldRunner::default().data_dir());

/// The space on the disk of a directory, which need not exist yet.
struct DiskSpace {
    free_bytes: u64,
    /// The part of it that backups do not use.
    reserve_bytes: u64,
}

impl DiskSpace {
    /// Measures the free space and chooses the reserve. `bytes`: the size of the next file. The larger reserve, that for the node, applies
    /// unless the file would use part of it and the node is known to write only to another disk.
    fn of(dir: &Path, bytes: u64) -> anyhow::Result<Self> {
        let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or_else(|| Path::new("."));
        let volume =
            Volume::of(existing).with_context(|| format!("ask for the free space of {}", existing.display()))?;
        let free_bytes = volume.free_bytes;
        // Finding the node's directory runs `konsuld`, so it is left out while the larger reserve fits.
        if free_bytes >= bytes.saturating_add(NODE_RESERVE_BYTES) {
            return Ok(Self { free_bytes, reserve_bytes: NODE_RESERVE_BYTES });
        }
        let is_apart_from_node = DATA_DIR.as_ref().is_some_and(|data_dir| volume.is_apart_from(data_dir));
        let reserve_bytes = if is_apart_from_node { WORKING_RESERVE_BYTES } else { NODE_RESERVE_BYTES };
        Ok(Self { free_bytes, reserve_bytes })
    }

    fn missing_bytes(&self, bytes: u64) -> u64 {
        bytes.saturating_add(self.reserve_bytes).saturating_sub(self.free_bytes)
    }
}

/// The file system of an existing directory.
struct Volume {
    device: u64,
    free_bytes: u64,
}

impl Volume {
    fn of(dir: &Path) -> std::io::Result<Self> {
        let disk = statvfs(dir)?;
        Ok(Self { device: fs::metadata(dir)?.dev(), free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize) })
    }

    /// Returns whether the directory certainly uses other space. Volumes of one pool are different devices with the same
    /// free space.
    fn is_apart_from(&self, dir: &Path) -> bool {
        Self::of(dir).is_ok_and(|other| other.device != self.device && other.free_bytes != self.free_bytes)
    }
}

/// Returns whether backups are refused in this directory, because only the reserve is left.
pub(crate) fn is_nearly_full(dir: &Path) -> bool {
    DiskSpace::of(dir, 0).is_ok_and(|space| space.missing_bytes(0) > 0)
}

/// Returns the oldest segments that free this many bytes, or none if all that may go would not be enough.
fn segments_to_evict<'s>(
    archives: &[StoredArchive],
    segments: &'s [StoredSegment],
    bytes: u64,
) -> Vec<&'s StoredSegment> {
    // A limit of 0 MiB selects every segment that retention may remove.
    let keep_nothing = LogRetention { keep_days: None, keep_mib: Some(0) };
    let mut evicted = Vec::new();
    let mut freed_bytes = 0;
    for segment in keep_nothing.segments_to_remove(archives, segments, 0) {
        evicted.push(segment);
        freed_bytes += segment.bytes;
        if freed_bytes >= bytes {
            return evicted;
        }
    }
    Vec::new()
}

/// Checks that this many bytes can be written, and that a node on the same disk can continue after that. Removes the oldest log segments of
/// the history if that is necessary, permitted and enough.
pub(crate) async fn ensure_space(
    destination: &BackupLocation,
    history: &History,
    bytes: u64,
    old_log: LogEvictionPolicy,
    output: Output,
) -> anyhow::Result<()> {
    let Some(dir) = destination.path() else { return Ok(()) };
    let space = DiskSpace::of(dir, bytes)?;
    if space.missing_bytes(bytes) == 0 {
        return Ok(());
    }
    if old_log == LogEvictionPolicy::RemoveIfDiskFull && dir.exists() {
        let (archives, segments) = listing::of_history(destination, history, output).await?;
        let evicted = segments_to_evict(&archives, &segments, space.missing_bytes(bytes));
        prune::remove(destination, evicted.iter().map(|segment| segment.name.as_str()), output).await?;
        if let Some(last) = evicted.last() {
            output.warn(&format!(
                "the disk of {destination} is nearly full, so the log up to entry {} was removed",
                last.last
            ));
            if DiskSpace::of(dir, bytes)?.missing_bytes(bytes) == 0 {
                return Ok(());
            }
        }
    }
    Err(disk_full_error(destination, space.reserve_bytes, old_log))
}

fn disk_full_error(destination: &BackupLocation, reserve_bytes: u64, old_log: LogEvictionPolicy) -> anyhow::Error {
    // The free space is not in the text: it changes all the time, and `follow` prints a repeated error only once.
    let problem = format!(
        "the disk of {destination} is nearly full, and backups leave {} MiB {}: nothing was saved",
        reserve_bytes / MIB,
        if reserve_bytes == NODE_RESERVE_BYTES { "to the node" } else { "free" }
    );
    let remedy = match old_log {
        LogEvictionPolicy::RemoveIfDiskFull => {
            "free space there, or name another destination in the setting backup.to. `konsulctl snapshot list` shows backups from \
             before a recovery, which are never removed automatically"
        }
        LogEvictionPolicy::NeverRemove => {
            "the log there has no bounds, so none of it is removed. Free space, or restore the default bounds: sudo konsulctl \
             settings unset backup.log_keep"
        }
    };
    anyhow!("{problem}; {remedy}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates segments of one entry and 1000 bytes each, one second apart.
    fn segments(count: u64, bundle: Option<(u64, u64)>) -> Vec<StoredSegment> {
        let destination: BackupLocation = "backups".parse().expect("a place");
        let time = |s: u64| format!("20261220T{:02}{:02}{:02}Z", s / 3600, s / 60 % 60, s % 60);
        let name = |first: u64, last: u64, end: &str| {
            format!("8d2c9f0e/e0/log/{first:020}-{last:020}-{}-{last}{end}", time(last))
        };
        let mut names: Vec<(String, u64)> = (1..=count).map(|n| (name(n, n, ".kls"), 1000)).collect();
        names.extend(bundle.map(|(first, last)| (name(first, last, ".kls.tgz"), 1000)));
        listing::parse_and_sort(&destination, names).1
    }

    /// Creates an archive of the cluster of [`segments`].
    fn archive(epoch: u32, index: u64) -> Vec<StoredArchive> {
        let name = format!("8d2c9f0e/e{epoch}/base/{index:020}-20261220T140000Z-1b.kbs");
        listing::parse_and_sort(&BackupLocation::Path("backups".into()), vec![(name, 1)]).0
    }

    #[test]
    fn old_segments_are_bundled_once_and_new_ones_are_not() {
        let lengths =
            |segments: &[StoredSegment]| bundle_groups(segments).iter().map(|some| some.len()).collect::<Vec<_>>();
        assert_eq!(lengths(&segments(650, None)), Vec::<usize>::new());
        assert_eq!(lengths(&segments(2_700, None)), [1_000, 1_000, 100]);
        let interrupted = segments(900, Some((1, 200)));
        assert_eq!(already_bundled(&interrupted).count(), 200);
        let all = segments(200, None);
        let name = all[0].bundle_name(&all[199]).expect("a name");
        assert!(segments(0, Some((1, 200)))[0].name == name, "{name}");
    }

    #[test]
    fn the_log_is_bounded_in_size_and_age_and_the_newest_segment_stays() {
        let segments = segments(5_000, None);
        let now_ms = segments[4_999].until_ms;
        let beyond = |keep_days, keep_mib| {
            LogRetention { keep_days, keep_mib }.segments_to_remove(&archive(0, 5_000), &segments, now_ms).len()
        };
        assert_eq!(beyond(None, None), 0);
        assert_eq!(beyond(None, Some(0)), 4_999);
        // Without 3,952 of the 5,000 segments, 1,048,000 bytes remain, which is less than one MiB.
        assert_eq!(beyond(None, Some(1)), 3_952);
        assert_eq!(beyond(Some(1), None), 0);

        let destination: BackupLocation = "backups".parse().expect("a place");
        let new_bytes_max =
            |keep_mib| LogRetention { keep_days: Some(30), keep_mib }.bytes_between_prunes(&destination);
        assert_eq!([None, Some(0), Some(4)].map(new_bytes_max), [u64::MAX, 0, MIB / 4]);
    }

    /// Returns how many segments with these times, in days, are older than 30 days.
    fn expired_count(days: impl IntoIterator<Item = u64>, today: u64) -> usize {
        let times_ms: Vec<u64> = days.into_iter().map(|day| day * DAY_MS).collect();
        let mut segments = segments(times_ms.len().try_into().expect("a number"), None);
        segments.iter_mut().zip(times_ms).for_each(|(segment, time_ms)| segment.until_ms = time_ms);
        LogRetention { keep_days: Some(30), keep_mib: None }
            .segments_to_remove(&archive(0, 5_000), &segments, today * DAY_MS)
            .len()
    }

    #[test]
    fn retention_with_a_wrong_clock_neither_removes_recent_segments_nor_leaves_a_gap() {
        assert_eq!(expired_count([500, 500, 500], 540), 0, "the clock of this host is ahead");
        assert_eq!(expired_count([500, 500, 540], 540), 0, "so is that of the leader");
        assert_eq!(expired_count([500, 540].repeat(10), 540), 0, "it jumps back and forth");
        assert_eq!(expired_count([500, 135, 500], 500), 0, "it was behind");
        assert_eq!(expired_count([135, 135, 500], 500), 0, "it was behind at first");
        assert_eq!(expired_count(470..=500, 900), 8, "a jump costs at most a quarter");
    }

    #[test]
    fn old_log_is_removed_also_after_a_clock_was_wrong() {
        assert_eq!(expired_count(400..=500, 500), 70);
        assert_eq!(expired_count((400..=500).step_by(5), 500), 14);
        assert_eq!(expired_count((400..=500).map(|day| if day == 490 { 900 } else { day }), 500), 69);
    }

    #[test]
    fn no_limit_removes_the_log_after_the_newest_archive() {
        let segments = segments(40, None);
        let limits = LogRetention { keep_days: Some(0), keep_mib: Some(0) };
        let removed = |archives: &[StoredArchive]| limits.segments_to_remove(archives, &segments, u64::MAX).len();
        assert_eq!([removed(&[]), removed(&archive(0, 25)), removed(&archive(1, 1))], [0, 25, 0]);
    }

    #[test]
    fn a_full_disk_removes_only_as_much_log_as_necessary_and_none_if_that_is_not_enough() {
        let segments = segments(40, None);
        let evicted = |bytes| segments_to_evict(&archive(0, 25), &segments, bytes).len();
        assert_eq!([1, 2_001, 25_000, 25_001].map(evicted), [1, 3, 25, 0]);
    }

    #[tokio::test]
    async fn the_error_about_a_full_disk_names_the_limits_if_none_are_set() {
        let dir = tempfile::tempdir().expect("directory");
        let destination = BackupLocation::Path(dir.path().to_owned());
        let unlimited = LogRetention::default().eviction_policy();
        assert_eq!(unlimited, LogEvictionPolicy::from_options("--every 2s"));
        // No disk has space for this many bytes.
        let refused = ensure_space(&destination, &History::new("c", 0), u64::MAX, unlimited, Output::new(false)).await;
        let error = refused.expect_err("no space").to_string();
        assert!(error.contains("Free space") && error.contains("backup.log_keep"), "{error}");

        let bounds = LogRetention { keep_days: Some(30), keep_mib: None };
        assert_eq!(bounds.eviction_policy(), LogEvictionPolicy::from_options("--keep-mib=4096"));
    }
}
