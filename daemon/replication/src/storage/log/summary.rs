//! The facts that are read from a log when it is opened.

use super::sizes::LogSizes;
use crate::raft_types::{LogId, StoredMembership, Vote};
use crate::storage::identity::Identity;

/// The position and the content of a log when it is opened.
#[derive(Debug, Clone, Default)]
pub(in crate::storage) struct LogSummary {
    pub(in crate::storage) vote: Option<Vote>,
    pub(in crate::storage) committed: Option<LogId>,
    pub(in crate::storage) last_purged: Option<LogId>,
    pub(in crate::storage) last: Option<LogId>,
    /// The newest membership among the entries.
    pub(in crate::storage) membership: Option<StoredMembership>,
    pub(super) sizes: LogSizes,
    /// The identity of the node.
    pub(in crate::storage) identity: Option<Identity>,
    /// The number of entries that were read.
    pub(super) entry_count: u64,
}

impl LogSummary {
    /// Returns the end of the log: its last entry, or the last purged one if there is no entry.
    pub(super) fn last_or_purged_id(&self) -> Option<LogId> {
        self.last.max(self.last_purged)
    }

    /// Returns the index of the first entry that was not purged.
    pub(super) fn first_index(&self) -> u64 {
        self.last_purged.map_or(0, |id| id.index + 1)
    }

    /// Whether the node of this log never became a member of a cluster.
    pub(super) fn is_unused(&self) -> bool {
        self.identity.is_none() && self.vote.is_none() && self.last_or_purged_id().is_none()
    }
}

/// Returns the part of `committed` that a log ending with `end` can prove. A leader may commit entries that a majority of the others holds
/// before its own disk does. But openraft does not start with a log that ends before the commit index.
///
/// Entries of one leader have the same order everywhere, so an earlier entry of the same leader is committed as well. For an entry of
/// another leader this is unknown. Then the result is `None`, and the next leader sends the commit index.
pub(super) fn committed_in_log(committed: Option<LogId>, end: Option<LogId>) -> Option<LogId> {
    let committed = committed?;
    let end = end?;
    if committed.index <= end.index {
        return Some(committed);
    }
    (committed.committed_leader_id() == end.committed_leader_id()).then_some(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::CommittedLeaderId;

    #[test]
    fn the_committed_index_never_exceeds_the_log() {
        let id = |term, index| Some(LogId::new(CommittedLeaderId { term, node_id: 1 }, index));
        let table = [
            (None, id(1, 5), None),
            (id(1, 3), None, None),
            (id(1, 3), id(1, 5), id(1, 3)),
            (id(1, 5), id(2, 5), id(1, 5)),
            (id(2, 9), id(2, 5), id(2, 5)),
            (id(2, 9), id(1, 5), None),
        ];
        for (committed, end, expected) in table {
            assert_eq!(committed_in_log(committed, end), expected, "{committed:?} in a log up to {end:?}");
        }
    }
}
