//! Judges the speed of this node's disks by the writes of the log and of the state.

use super::super::messages::DiskSpeed;
use crate::raft_types::FLUSH_TIME_MAX;
use crate::storage::Storage;
use crate::systemd::Pulse;
use std::sync::Arc;
use std::time::Duration;

/// A disk is stalled when a write has waited for this long. Shared storage takes up to two seconds for a flush while it is busy.
pub(in crate::raft) const STALL_THRESHOLD: Duration = Duration::from_millis(2_500);
/// A write is overdue when it has waited for this many leases. After that time, the other voters would have replaced a silent leader.
const LEASES_OVERDUE: u32 = 2;

/// The threads that every write of the cluster waits for.
pub(in crate::raft) struct Disk {
    log: Arc<Pulse>,
    state: Arc<Pulse>,
}

/// A write that waits for a stalled disk.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("disk stalled: a write of {what} has waited for {} s", waited.as_secs())]
pub(in crate::raft) struct Stall {
    what: &'static str,
    waited: Duration,
}

impl Disk {
    pub(in crate::raft) fn of(storage: &Storage) -> Disk {
        Disk { log: storage.log.watched().pulse, state: storage.state.watched().pulse }
    }

    /// Returns the write that waits for a stalled disk, if there is one.
    pub(in crate::raft) fn stall(&self) -> Option<Stall> {
        self.stall_longer_than(STALL_THRESHOLD)
    }

    /// Returns for how long an overdue write has waited, if there is one. That is no fault by itself, because all disks may be as slow.
    pub(in crate::raft) fn overdue(&self, lease: Duration) -> Option<Duration> {
        self.stall_longer_than(STALL_THRESHOLD.min(lease * LEASES_OVERDUE)).map(|stall| stall.waited)
    }

    fn stall_longer_than(&self, waited_min: Duration) -> Option<Stall> {
        [("the raft log", &self.log), ("the state", &self.state)].into_iter().find_map(|(what, pulse)| {
            let waited = pulse.waited();
            (waited >= waited_min && !pulse.is_running()).then_some(Stall { what, waited })
        })
    }

    /// Returns how long a flush of the log takes at present, at most.
    pub(in crate::raft) fn flush_time(&self) -> Duration {
        self.log.slowest().min(FLUSH_TIME_MAX)
    }

    /// Returns how long the last completed write of the log or of the state took.
    pub(in crate::raft) fn last_write(&self) -> Duration {
        self.log.last_write().max(self.state.last_write())
    }

    /// Returns how long the next flush of the log will probably take. A slow period that is over does not count.
    pub(in crate::raft) fn next_flush_time(&self) -> Duration {
        self.log.last_write().max(self.log.waited()).min(FLUSH_TIME_MAX)
    }

    /// Whether the log is flushed in time for this node to count as working.
    pub(in crate::raft) fn is_working(&self) -> bool {
        self.log.waited() < FLUSH_TIME_MAX
    }

    /// Returns the report for other members.
    pub(in crate::raft) fn speed(&self) -> DiskSpeed {
        let stall = self.stall().map(|stall| stall.to_string());
        let slowest_now = self.log.slowest_now().max(self.state.slowest_now());
        DiskSpeed { slowest: self.log.slowest().max(self.state.slowest()), slowest_now, stall }
    }
}
