//! Judges the speed of this node's disks by the writes of the log and of the state.

use super::super::messages::DiskSpeed;
use crate::raft_types::FLUSH_MAX;
use crate::storage::Storage;
use crate::systemd::Pulse;
use std::sync::Arc;
use std::time::Duration;

/// A disk is stalled when a write has waited for this long. Shared storage takes up to two seconds for a flush while it is busy.
const STALLED: Duration = Duration::from_millis(2_500);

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
    pub(in crate::raft) waited: Duration,
}

impl Disk {
    pub(in crate::raft) fn of(storage: &Storage) -> Disk {
        Disk { log: storage.log.watched().pulse, state: storage.state.watched().pulse }
    }

    /// Returns the write that waits for a stalled disk, if there is one.
    pub(in crate::raft) fn stall(&self) -> Option<Stall> {
        [("the raft log", &self.log), ("the state", &self.state)].into_iter().find_map(|(what, pulse)| {
            let waited = pulse.waited();
            (waited >= STALLED && !pulse.is_running()).then_some(Stall { what, waited })
        })
    }

    /// Returns how long a flush of the log takes at present, at most.
    pub(in crate::raft) fn flush_time(&self) -> Duration {
        self.log.slowest().min(FLUSH_MAX)
    }

    /// Whether the log is flushed in time for this node to count as working.
    pub(in crate::raft) fn is_working(&self) -> bool {
        self.log.waited() < FLUSH_MAX
    }

    /// Returns the report for other members.
    pub(in crate::raft) fn speed(&self) -> DiskSpeed {
        let stall = self.stall().map(|stall| stall.to_string());
        DiskSpeed { slowest: self.log.slowest().max(self.state.slowest()), stall }
    }
}
