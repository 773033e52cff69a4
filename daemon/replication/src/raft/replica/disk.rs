//! Judges the speed of this node's disks by the writes of the log and of the state.

use super::super::messages::DiskSpeed;
use crate::raft_types::FLUSH_TIME_MAX;
use crate::storage::Storage;
use crate::systemd::ProgressCounters;
use std::sync::Arc;
use std::time::Duration;

/// A disk is stalled when a write has waited for this long. Shared storage takes up to two seconds for a flush while it is busy.
pub(in crate::raft) const STALL_THRESHOLD: Duration = Duration::from_millis(2_500);
/// A write is overdue when it has waited for this many leases. After that time, the other voters would have replaced a silent leader.
const WRITE_OVERDUE_LEASES: u32 = 2;

/// The threads that every write of the cluster waits for.
pub(in crate::raft) struct DiskSpeedMeter {
    log_writer: Arc<ProgressCounters>,
    apply_thread: Arc<ProgressCounters>,
}

/// A write that waits for a stalled disk.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("disk stalled: a write of {write_target} has waited for {} s", waited.as_secs())]
pub(in crate::raft) struct StalledWrite {
    write_target: &'static str,
    waited: Duration,
}

impl DiskSpeedMeter {
    pub(in crate::raft) fn from_storage(storage: &Storage) -> DiskSpeedMeter {
        DiskSpeedMeter {
            log_writer: storage.log.watched_thread().progress,
            apply_thread: storage.state.watched_thread().progress,
        }
    }

    /// Returns the write that waits for a stalled disk, if there is one.
    pub(in crate::raft) fn stalled_write(&self) -> Option<StalledWrite> {
        self.stall_longer_than(STALL_THRESHOLD)
    }

    /// Returns for how long an overdue write has waited, if there is one. That is no fault by itself, because all disks may be as slow.
    pub(in crate::raft) fn overdue_write_wait(&self, lease: Duration) -> Option<Duration> {
        self.stall_longer_than(STALL_THRESHOLD.min(lease * WRITE_OVERDUE_LEASES)).map(|stall| stall.waited)
    }

    fn stall_longer_than(&self, waited_min: Duration) -> Option<StalledWrite> {
        for (write_target, progress) in [("the raft log", &self.log_writer), ("the state", &self.apply_thread)] {
            let waited = progress.current_write_time();
            if waited >= waited_min && !progress.is_thread_runnable() {
                return Some(StalledWrite { write_target, waited });
            }
        }
        None
    }

    /// Returns how long a flush of the log takes at present, at most.
    pub(in crate::raft) fn slowest_recent_flush(&self) -> Duration {
        self.log_writer.slowest_recent_write().min(FLUSH_TIME_MAX)
    }

    /// Returns how long the last completed write of the log or of the state took.
    pub(in crate::raft) fn last_write_time(&self) -> Duration {
        self.log_writer.last_write_time().max(self.apply_thread.last_write_time())
    }

    /// Returns how long the next flush of the log will probably take. A slow period that is over does not count.
    pub(in crate::raft) fn expected_flush_time(&self) -> Duration {
        self.log_writer.last_write_time().max(self.log_writer.current_write_time()).min(FLUSH_TIME_MAX)
    }

    /// Whether the log is flushed in time for this node to count as working.
    pub(in crate::raft) fn is_flush_within_limit(&self) -> bool {
        self.log_writer.current_write_time() < FLUSH_TIME_MAX
    }

    /// Returns the report for other members.
    pub(in crate::raft) fn speed(&self) -> DiskSpeed {
        let stall_description = self.stalled_write().map(|stall_description| stall_description.to_string());
        let slowest_write_last_2s =
            self.log_writer.slowest_write_last_2s().max(self.apply_thread.slowest_write_last_2s());
        DiskSpeed {
            slowest_recent_write: self.log_writer.slowest_recent_write().max(self.apply_thread.slowest_recent_write()),
            slowest_write_last_2s,
            stall_description,
        }
    }
}
