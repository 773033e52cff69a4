//! Monitors the free space. Writes stop before the disk or the state is full, and a ballast file is deleted in an emergency, so that the
//! log can still be purged.
//!
//! Every node has to apply an entry that is in the log. On a full disk the entry waits for space, and a full map stops the node. So the leader
//! decides before an entry is in the log. Writes that add data are rejected while there is still space for what must continue: votes,
//! purging, a snapshot, and deletions.
//!
//! A file system without free inodes is full, however many bytes are free, because segments of the log and snapshots are new files.
//!
//! Free pages inside the files count as free space: purging the log returns nothing to the disk, but afterwards the log needs no space from
//! it.

use super::env::FileSpaceUsage;
use crate::metrics::StorageMetrics;
use crate::telemetry::events;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_state::{StagedSize, fields};
use rand::Rng;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

/// The limits at which writes stop and resume.
#[derive(Debug, Clone)]
pub struct SpaceConfig {
    pub data_dir: PathBuf,
    /// The node accepts no writes that add data when less space than this is free.
    pub reserve_bytes: u64,
    /// Size of the ballast file, which is deleted when even the reserve is nearly used up; 0 = none.
    pub ballast_bytes: u64,
}

/// The used and free space in the files of the log and the state.
#[derive(Debug, Clone, Copy, Default)]
pub struct StorageUsage {
    pub log: FileSpaceUsage,
    pub state: FileSpaceUsage,
    /// The maximum size of the state; 0 if it is not known yet.
    pub state_bytes_max: u64,
    /// Whether a write of the log waits for space on the disk.
    pub log_waits_for_space: bool,
    /// Whether a write of the state does.
    pub state_waits_for_space: bool,
}

/// What a restore is about to write on a node.
#[derive(Debug, Clone, Copy)]
pub struct RestoreDemand {
    /// The size of its log entries.
    pub log_bytes: u64,
    pub staged: StagedSize,
    /// Whether the node leads meanwhile. Only the leader refuses writes, so only it has to keep its reserve.
    pub is_leader: bool,
}

fields!(RestoreDemand { log_bytes, staged, is_leader });

/// The free space of this node, which is measured every half second, and more often under load.
#[derive(Debug)]
pub struct SpaceMonitor {
    config: SpaceConfig,
    level: AtomicU8,
    /// The state of the files at the last measurement.
    last_usage: Mutex<StorageUsage>,
    /// The reason for the newest level other than `Enough`.
    level_reason: Mutex<String>,
    /// Bytes of writes that were accepted since the last measurement.
    bytes_since_measurement: AtomicU64,
    /// Whether the ballast could not be created, because the file system is full or does not support it. The next start tries again.
    has_ballast_failed: AtomicBool,
    /// Whether the last two measurements found no space for entries from the leader, so that deleting the ballast did not help either.
    is_exhausted: AtomicBool,
    /// Whether a write is refused although its file system has space.
    is_unwritable: AtomicBool,
    metrics: StorageMetrics,
}

/// The kinds of writes that are still possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SpaceLevel {
    Enough,
    /// The state has reached its limit: only writes that free space are accepted.
    StateFull,
    /// The disk is nearly full: only writes that free space are accepted.
    DiskLow,
    /// The disk has no space even for entries from the leader. Sending no response is better than a failed flush.
    DiskFull,
}

impl SpaceLevel {
    const ALL: [SpaceLevel; 4] = [SpaceLevel::Enough, SpaceLevel::StateFull, SpaceLevel::DiskLow, SpaceLevel::DiskFull];

    fn to_byte(self) -> u8 {
        match self {
            SpaceLevel::Enough => 0,
            SpaceLevel::StateFull => 1,
            SpaceLevel::DiskLow => 2,
            SpaceLevel::DiskFull => 3,
        }
    }
}

/// The free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FreeSpace {
    bytes: u64,
    /// The number of files that can still be created.
    inodes: u64,
}

/// The number of free inodes below which the node accepts no writes that add data, because log segments, snapshots and temporary files are
/// separate files.
const INODES_LOW: u64 = 64;
/// The number of free inodes below which a snapshot may fail. Without a snapshot, the log cannot be purged.
const INODES_CRITICAL: u64 = 8;

/// The space is measured again after writes of an eighth of the reserve, but at least of this many bytes.
const REMEASURE_BYTES_MIN: u64 = 1 << 20;
/// The number of times that an entry is written: to the log, then to the state.
const COPIES_PER_ENTRY: u64 = 2;

impl StorageUsage {
    fn is_waiting(&self) -> bool {
        self.log_waits_for_space || self.state_waits_for_space
    }
}

impl FreeSpace {
    /// Whether writes that add data must stop, if `inside` bytes of the files on this file system are free. Writes resume only with a quarter
    /// more than the limit at which they stop, so that the level does not oscillate.
    fn is_low(&self, inside: u64, reserve: u64, before: SpaceLevel) -> bool {
        let with_margin = |limit: u64| if before < SpaceLevel::DiskLow { limit } else { limit + limit / 4 };
        self.bytes.saturating_add(inside) < with_margin(reserve) || self.inodes < with_margin(INODES_LOW)
    }
}

impl RestoreDemand {
    fn staged_bytes(&self) -> u64 {
        self.staged.tree_bytes + self.staged.overflow_bytes
    }

    /// Returns how many bytes the disk lacks for this restore. A restore writes the keys to the log, and stages them in the state.
    /// Free space in the log does not count, because the log prepares new segments as fast as it fills them.
    fn missing_bytes(&self, disk: FreeSpace, files: &StorageUsage, reserve: u64) -> u64 {
        let reserve = if self.is_leader { reserve } else { 0 };
        let for_staging = self.staged_bytes().saturating_sub(files.state.free_bytes);
        (self.log_bytes + for_staging + reserve).saturating_sub(disk.bytes)
    }
}

/// Returns the advice for a directory that lacks this many bytes, unless that is zero.
fn advice_to_free(missing_bytes: u64, dir: &Path) -> Option<String> {
    (missing_bytes > 0).then(|| format!("free more than {} MiB in {}", missing_bytes.div_ceil(1 << 20), dir.display()))
}

/// Returns the most severe level that applies. `before` is the previous level: writes resume only with more free space than that at which
/// they stopped.
fn assess_space(disk: FreeSpace, files: &StorageUsage, reserve: u64, before: SpaceLevel) -> SpaceLevel {
    let StorageUsage { log, state, state_bytes_max, .. } = *files;
    let is_log_stuck = disk.inodes < INODES_CRITICAL || disk.bytes.saturating_add(log.free_bytes) < reserve / 8;
    let is_state_stuck = disk.bytes.saturating_add(state.free_bytes) < reserve / 16;
    if files.is_waiting() || is_log_stuck || is_state_stuck {
        return SpaceLevel::DiskFull;
    }
    // Three quarters of the reserve may be free pages in the log's file; a snapshot needs the last quarter on the disk.
    if disk.is_low(log.free_bytes.min(reserve - reserve / 4), reserve, before) {
        return SpaceLevel::DiskLow;
    }
    let headroom = if before == SpaceLevel::StateFull { state_bytes_max / 16 } else { state_bytes_max / 32 };
    if state_bytes_max > 0 && state.used_bytes + headroom >= state_bytes_max {
        return SpaceLevel::StateFull;
    }
    SpaceLevel::Enough
}

impl SpaceMonitor {
    /// Measures the space once, and creates the ballast if there is space for it.
    pub fn open(config: SpaceConfig, metrics: StorageMetrics) -> io::Result<SpaceMonitor> {
        let space = SpaceMonitor {
            config,
            level: AtomicU8::new(SpaceLevel::Enough.to_byte()),
            last_usage: Mutex::default(),
            level_reason: Mutex::default(),
            bytes_since_measurement: AtomicU64::new(0),
            has_ballast_failed: AtomicBool::new(false),
            is_exhausted: AtomicBool::new(false),
            is_unwritable: AtomicBool::new(false),
            metrics,
        };
        space.measure(StorageUsage::default())?;
        Ok(space)
    }

    fn level(&self) -> SpaceLevel {
        let number = self.level.load(Ordering::Relaxed);
        SpaceLevel::ALL.into_iter().find(|level| level.to_byte() == number).expect("only numbers of levels are stored")
    }

    /// Returns the reason why this node accepts only writes that free space, if that is so.
    pub fn read_only_reason(&self) -> Option<String> {
        (self.level() != SpaceLevel::Enough).then(|| lock(&self.level_reason).clone())
    }

    /// Returns the same reason, but only if it is the disk or the log, because another node may have more space there.
    pub fn disk_full_reason(&self) -> Option<String> {
        if self.is_short_of_space() { self.read_only_reason() } else { None }
    }

    fn describe_shortage(&self, level: SpaceLevel, disk: FreeSpace, files: &StorageUsage) -> String {
        match level {
            SpaceLevel::Enough => String::new(),
            SpaceLevel::StateFull => format!(
                "the state is full: it has nearly reached `storage.map_size`, {} MiB; delete keys, or raise the limit on every node",
                files.state_bytes_max >> 20
            ),
            SpaceLevel::DiskLow | SpaceLevel::DiskFull => {
                let dir = self.config.data_dir.display();
                if files.is_waiting() {
                    return format!(
                        "disk full or read-only: nothing can be written in {dir}; free some space. Writes resume by themselves"
                    );
                }
                if disk.inodes < INODES_LOW + INODES_LOW / 4 {
                    return format!(
                        "disk full: the file system of {dir} has no free inodes (`df --inodes {dir}`); remove files there. Writes resume by \
                         themselves"
                    );
                }
                format!(
                    "disk full: less than {} MiB free in {dir}; free some space. Writes resume by themselves",
                    self.config.reserve_bytes >> 20
                )
            }
        }
    }

    /// Whether the disk is short of space or the log is full. Then only necessary data is kept.
    pub fn is_short_of_space(&self) -> bool {
        self.level() >= SpaceLevel::DiskLow
    }

    /// Whether there is space for old values, which the history of keys would keep.
    pub fn has_space_for_key_history(&self) -> bool {
        self.level() == SpaceLevel::Enough
    }

    /// Decides as the leader whether a write of this length may enter the log. Returns the reason if not. `grows` returns whether the write
    /// adds data.
    pub fn admit_write(&self, bytes: usize, grows: impl FnOnce() -> bool) -> Result<(), String> {
        self.record_write(bytes);
        let is_admitted = match self.level() {
            SpaceLevel::Enough => true,
            SpaceLevel::StateFull | SpaceLevel::DiskLow => !grows(),
            SpaceLevel::DiskFull => false,
        };
        if is_admitted { Ok(()) } else { Err(self.read_only_reason().unwrap_or_default()) }
    }

    /// Returns what an operator has to do before a restore can begin. `abandoned_bytes`: what an earlier restore has left staged, which
    /// counts as free.
    pub fn shortage_for_restore(&self, demand: &RestoreDemand, abandoned_bytes: u64) -> Option<String> {
        let SpaceConfig { data_dir, reserve_bytes, .. } = &self.config;
        // The regular measurement reports a failure.
        let disk = free_space_of(data_dir).ok()?;
        let mut files = *lock(&self.last_usage);
        files.state.free_bytes += abandoned_bytes;
        let missing = demand.missing_bytes(disk, &files, *reserve_bytes);
        // The state must also stay within its size limit once the keys are staged.
        files.state.used_bytes = files.state.used_bytes.saturating_sub(abandoned_bytes) + demand.staged_bytes();
        let is_state_full = assess_space(disk, &files, 0, SpaceLevel::Enough) == SpaceLevel::StateFull;
        let raise_limit = (demand.is_leader && is_state_full)
            .then(|| format!("raise `storage.map_size` well above {} MiB", files.state.used_bytes.div_ceil(1 << 20)));
        let advice = [advice_to_free(missing, data_dir), raise_limit];
        advice.into_iter().flatten().reduce(|all, next| format!("{all} and {next}"))
    }

    /// Whether the disk has no space even for entries from the leader. Sending no response is better than a failed flush.
    pub fn is_disk_full(&self) -> bool {
        self.level() >= SpaceLevel::DiskFull
    }

    /// Returns the reason why this node will store no entries from the leader until an operator frees space.
    pub fn exhausted_reason(&self) -> Option<String> {
        if self.is_exhausted.load(Ordering::Relaxed) { self.disk_full_reason() } else { None }
    }

    /// Whether the file system refuses writes although it has space, as one does that is read-only.
    pub fn is_unwritable(&self) -> bool {
        self.is_unwritable.load(Ordering::Relaxed)
    }

    /// Counts an accepted write. Measures the space again after many accepted bytes, because a fast disk can fill up within half a second.
    fn record_write(&self, bytes: usize) {
        let bytes = to_u64(bytes).saturating_mul(COPIES_PER_ENTRY);
        let admitted_bytes = self.bytes_since_measurement.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if admitted_bytes < (self.config.reserve_bytes / 8).max(REMEASURE_BYTES_MIN) {
            return;
        }
        let mut files = *lock(&self.last_usage);
        for file in [&mut files.log, &mut files.state] {
            file.free_bytes = file.free_bytes.saturating_sub(admitted_bytes);
            file.used_bytes += admitted_bytes / COPIES_PER_ENTRY;
        }
        if let Err(error) = self.measure(files) {
            tracing::error!(%error, "cannot determine the free space");
        }
    }

    /// Measures the free space, deletes or recreates the ballast file, and publishes the new level. Call this every half second.
    pub fn measure(&self, files: StorageUsage) -> io::Result<()> {
        let disk = free_space_of(&self.config.data_dir)?;
        let reserve = self.config.reserve_bytes;
        let before = self.level();
        let level = assess_space(disk, &files, reserve, before);
        let is_waiting = files.is_waiting();
        if is_waiting || disk.bytes < reserve / 8 || disk.inodes < INODES_CRITICAL {
            self.release_ballast()?;
        } else if level < SpaceLevel::DiskLow && disk.bytes > reserve + reserve / 4 + self.config.ballast_bytes {
            self.ensure_ballast();
        }
        *lock(&self.last_usage) = files;
        if level != SpaceLevel::Enough {
            *lock(&self.level_reason) = self.describe_shortage(level, disk, &files);
        }
        self.bytes_since_measurement.store(0, Ordering::Relaxed);
        self.level.store(level.to_byte(), Ordering::Relaxed);
        self.is_exhausted.store(before >= SpaceLevel::DiskFull && level >= SpaceLevel::DiskFull, Ordering::Relaxed);
        self.metrics.free_bytes.set(disk.bytes);
        self.metrics.read_only.set(u64::from(level != SpaceLevel::Enough));
        // A write that waits although its disk has space is refused for another reason, such as a quota or a read-only mount.
        self.is_unwritable.store(is_waiting && !disk.is_low(0, reserve, SpaceLevel::Enough), Ordering::Relaxed);
        self.log_level_change(before, level, disk);
        Ok(())
    }

    fn log_level_change(&self, before: SpaceLevel, now: SpaceLevel, free: FreeSpace) {
        let FreeSpace { bytes: free_bytes, inodes: free_inodes } = free;
        let why = lock(&self.level_reason).clone();
        match (before >= SpaceLevel::DiskLow, now >= SpaceLevel::DiskLow) {
            (false, true) => {
                let message_id = events::DISK_FULL;
                tracing::error!(message_id, free_bytes, free_inodes, "read-only: {why}")
            }
            (true, false) => {
                let message_id = events::DISK_FREED;
                tracing::info!(message_id, free_bytes, "the disk has free space again: writes are accepted");
            }
            (true, true) | (false, false) => {}
        }
        match (before, now) {
            (SpaceLevel::StateFull, SpaceLevel::Enough) => {
                tracing::info!("the state has free space again: writes are accepted")
            }
            (_, SpaceLevel::StateFull) if before != now => tracing::error!("{why}"),
            _ => {}
        }
    }

    fn ballast_path(&self) -> PathBuf {
        self.config.data_dir.join("ballast")
    }

    fn release_ballast(&self) -> io::Result<()> {
        match std::fs::remove_file(self.ballast_path()) {
            Ok(()) => {
                tracing::warn!("deleted the ballast file, so that the log can still be purged");
                Ok(())
            }
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::ReadOnlyFilesystem) => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Creates the ballast. A failure is only logged, because the ballast matters only when the disk is full.
    fn ensure_ballast(&self) {
        let path = self.ballast_path();
        let bytes = self.config.ballast_bytes;
        if bytes == 0 || self.has_ballast_failed.load(Ordering::Relaxed) || has_len(&path, bytes) {
            return;
        }
        if let Err(error) = create_ballast(&path, bytes) {
            tracing::warn!(%error, "cannot create the ballast file, which frees space when the disk is full");
            self.has_ballast_failed.store(true, Ordering::Relaxed);
            drop(std::fs::remove_file(path));
        }
    }
}

fn free_space_of(dir: &Path) -> io::Result<FreeSpace> {
    let stat = rustix::fs::statvfs(dir)?;
    // Some file systems do not report their size, and some have no fixed number of inodes.
    let bytes = |blocks: u64| if stat.f_blocks == 0 { u64::MAX } else { blocks * stat.f_frsize };
    let inodes = if stat.f_files == 0 { u64::MAX } else { stat.f_favail };
    Ok(FreeSpace { bytes: bytes(stat.f_bavail), inodes })
}

fn create_ballast(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
    // The file is allocated and not written, because it only has to occupy the space.
    match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes) {
        Ok(()) => Ok(()),
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS | rustix::io::Errno::INVAL) => {
            fill_ballast(file, bytes)
        }
        Err(error) => Err(error.into()),
    }
}

/// Writes the ballast on file systems that allocate only written data. It is random, because some of them do not store zeros.
fn fill_ballast(mut file: File, bytes: u64) -> io::Result<()> {
    let mut chunk = vec![0; 1 << 20];
    rand::rng().fill_bytes(&mut chunk);
    let mut left = bytes;
    while left > 0 {
        let part = usize::try_from(left).map_or(chunk.len(), |left| left.min(chunk.len()));
        // Each chunk is different, because equal chunks may be stored only once.
        chunk[..8].copy_from_slice(&left.to_le_bytes());
        file.write_all(&chunk[..part])?;
        left -= to_u64(part);
    }
    file.sync_data()
}

fn has_len(path: &Path, len: u64) -> bool {
    path.metadata().is_ok_and(|m| m.len() == len)
}

#[cfg(test)]
mod tests;
