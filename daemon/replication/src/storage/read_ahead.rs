//! Switches the read-ahead of the kernel off while the state is too large for the memory.
//!
//! For a page that is not in memory, the kernel also reads its neighbours, often megabytes. That quickly loads a state that fits. In a larger
//! one, the neighbours displace the pages that are needed, and requests take about 20 times as long.

use super::env;
use crate::memory_limit;
use crate::telemetry::chain;
use konsul_state::{Store, View};
use std::error::Error;
use std::fs;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

/// The state fits if the memory is this many times as large. The process, the log and the snapshots need the rest.
const MEMORY_TO_STATE_RATIO_MIN: u64 = 2;

/// The read-ahead in the map of one environment.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    is_off: AtomicBool,
}

impl ReadAhead {
    /// Adapts to the current sizes of the state and the memory.
    pub(super) fn adapt(&self, store: &Store) {
        let Some(memory_bytes) = memory_limit::effective_bytes() else { return };
        if let Err(error) = self.adapt_to(store, memory_bytes) {
            tracing::warn!(error = chain(&*error), "cannot adapt the read-ahead to the size of the state");
        }
    }

    /// Switches read-ahead off while the state is large in relation to the memory, and on again when it fits. Logs each change.
    fn adapt_to(&self, store: &Store, memory_bytes: u64) -> Result<(), Box<dyn Error>> {
        let view = store.view()?;
        let state_bytes = env::file_use(store.env(), view.pages_in_use()?).used_bytes;
        let is_large = state_bytes > memory_bytes / MEMORY_TO_STATE_RATIO_MIN;
        if self.is_off.load(Ordering::Relaxed) == is_large {
            return Ok(());
        }
        env::set_read_ahead(mapped_range_of(&view)?, !is_large)?;
        self.is_off.store(is_large, Ordering::Relaxed);
        if is_large {
            tracing::warn!(
                state_bytes,
                memory_bytes,
                "the state takes over half of the memory, so requests may wait for the disk; add memory or delete keys"
            );
        } else {
            tracing::info!(state_bytes, memory_bytes, "the state fits into the memory again");
        }
        Ok(())
    }
}

/// Limits what a scan of all records may read from the disk with read-ahead. Records mostly lie in the order of the scan, and read-ahead
/// then saves most requests to the disk. If they are scattered over a state that does not fit, it reads the file again and again.
pub(super) struct ReadAheadBudget {
    /// The value of [`thread_disk_read_bytes`] at which the budget has run out; `None`: it has.
    disk_bytes_max: Option<u64>,
    unchecked_bytes: u64,
}

impl ReadAheadBudget {
    /// The bytes of records between two checks of the counter of the kernel.
    const BYTES_BETWEEN_CHECKS: u64 = 256 << 10;
    /// How many times the scan may read the file.
    const PASSES_MAX: u64 = 3;

    pub(super) fn new(file_bytes: u64) -> ReadAheadBudget {
        let disk_bytes_max = thread_disk_read_bytes().unwrap_or_default() + Self::PASSES_MAX * file_bytes;
        ReadAheadBudget { disk_bytes_max: Some(disk_bytes_max), unchecked_bytes: 0 }
    }

    /// Counts a record, and checks the budget at intervals. Returns `true` only once: when the budget runs out, or when the kernel turns
    /// out not to count disk reads.
    pub(super) fn count_and_check_exhausted(&mut self, record_bytes: u64) -> bool {
        self.unchecked_bytes += record_bytes;
        if self.unchecked_bytes < Self::BYTES_BETWEEN_CHECKS {
            return false;
        }
        self.unchecked_bytes = 0;
        let Some(bytes_max) = self.disk_bytes_max else { return false };
        let is_exhausted = thread_disk_read_bytes().is_none_or(|read| read >= bytes_max);
        if is_exhausted {
            self.disk_bytes_max = None;
        }
        is_exhausted
    }
}

/// Returns the bytes that this thread has read from disks.
fn thread_disk_read_bytes() -> Option<u64> {
    let counters = fs::read_to_string("/proc/thread-self/io").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse().ok()
}

/// Returns the addresses at which the file is mapped. LMDB does not expose them, but its values point into the map.
fn mapped_range_of(view: &View) -> Result<Range<usize>, Box<dyn Error>> {
    let (log_id, _) = view.raft_position()?.ok_or("the state is empty")?;
    let maps = fs::read("/proc/self/maps")?;
    let found = String::from_utf8_lossy(&maps)
        .lines()
        .filter_map(parse_address_range)
        .find(|map| map.contains(&log_id.as_ptr().addr()));
    Ok(found.ok_or("/proc/self/maps does not list the state")?)
}

/// Returns the addresses at the beginning of a line of /proc/self/maps.
fn parse_address_range(line: &str) -> Option<Range<usize>> {
    let (start, end) = line.split_once(' ')?.0.split_once('-')?;
    Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::EnvOptions;
    use konsul_state::Index;

    #[test]
    fn a_scan_reads_ahead_until_its_budget_runs_out() {
        let mut spent = ReadAheadBudget::new(0);
        let records = [1, ReadAheadBudget::BYTES_BETWEEN_CHECKS, ReadAheadBudget::BYTES_BETWEEN_CHECKS];
        assert_eq!(records.map(|bytes| spent.count_and_check_exhausted(bytes)), [false, true, false]);
        assert_eq!(
            ReadAheadBudget::new(1 << 40).count_and_check_exhausted(ReadAheadBudget::BYTES_BETWEEN_CHECKS),
            thread_disk_read_bytes().is_none()
        );
    }

    #[test]
    fn kernel_read_ahead_is_on_only_while_the_state_fits_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let options = EnvOptions { map_bytes_max: 1 << 26, readers_max: 4, syncs_each_commit: false };
        let store = Store::open(env::open(dir.path(), &options).unwrap()).unwrap();
        let mut batch = store.batch().unwrap();
        batch.set_raft_position(Index::new(1), b"log id", None).unwrap();
        batch.commit().unwrap();
        let is_random = || {
            let maps = fs::read_to_string("/proc/self/smaps").unwrap();
            let (_, of_state) = maps.split_once(dir.path().join("data.mdb").to_str().unwrap()).unwrap();
            of_state.lines().find(|line| line.starts_with("VmFlags:")).unwrap().contains(" rr")
        };
        let enough = 2 * store.view().unwrap().pages_in_use().unwrap() * env::page_bytes(store.env());
        let read_ahead = ReadAhead::default();
        for (memory_bytes, expected) in [(enough, false), (enough - 1, true), (1, true), (enough, false)] {
            read_ahead.adapt_to(&store, memory_bytes).unwrap();
            assert_eq!(is_random(), expected, "{memory_bytes}");
        }
    }
}
