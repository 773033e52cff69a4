//! Tracks whether the leaders of this node have the entries that it has committed; see `divergence`.

use crate::raft_types::{LeaderId, LogId};
use konsul_state::Index;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// How the committed entries of this node relate to the logs of its leaders.
pub(in crate::raft) struct LogAgreement {
    /// The last entry that this node had applied when it started.
    pub(super) applied_at_start: Option<LogId>,
    /// Whether a leader has shown that it has this entry, too.
    is_start_confirmed: AtomicBool,
    /// The last leader whose log has contradicted that of this node.
    pub(super) diverged_leader: Mutex<Option<LeaderId>>,
}

impl LogAgreement {
    pub(in crate::raft) fn new(applied_at_start: Option<LogId>) -> LogAgreement {
        LogAgreement { applied_at_start, is_start_confirmed: AtomicBool::new(false), diverged_leader: Mutex::default() }
    }

    /// Records that this node has accepted the log of a leader up to this entry.
    pub(in crate::raft) fn record_accepted(&self, last: Option<LogId>) {
        if last >= self.applied_at_start {
            self.is_start_confirmed.store(true, Ordering::Release);
        }
    }

    /// Returns whether this node has the leader's entries once it has applied this index. A later index can only come from the leader.
    pub(in crate::raft) fn is_comparable(&self, index: Index) -> bool {
        self.applied_at_start.is_none_or(|applied| index.get() > applied.index)
            || self.is_start_confirmed.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_from_before_the_start_serve_no_read_until_a_leader_has_confirmed_the_last_one() {
        let entry = |term, index| LogId::new(LeaderId { term, node_id: 1 }, index);
        let agreement = LogAgreement::new(Some(entry(3, 40)));
        let comparable = || [25, 40, 41].map(|index| agreement.is_comparable(Index::new(index)));
        agreement.record_accepted(Some(entry(3, 39)));
        assert_eq!(comparable(), [false, false, true]);
        agreement.record_accepted(Some(entry(3, 40)));
        assert_eq!(comparable(), [true; 3]);
    }
}
