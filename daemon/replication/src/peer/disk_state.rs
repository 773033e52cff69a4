//! The state of a node's disk: its vote, and the end of its log. It serves to detect a disk that was restored from an older copy.
//!
//! A disk never goes back by itself. The vote only rises, and entries that a node acknowledged to a leader stay in its log until
//! it accepts a newer leader, which raises the vote first. A state that another node saw earlier is therefore never greater
//! than the current state, in the order of [`DiskState`]: by the vote, then by the log. If it is greater, the disk was rolled back
//! to an older state, and the node lost entries or votes that other nodes count on.
//!
//! A log that a newer leader truncated is not a loss, because the vote is higher then. A slow node is not a loss either: only
//! entries that it acknowledged are compared, not those that it was sent.

use crate::raft_types::{LeaderId, LogId};
use crate::storage::codec;
use konsul_state::{DecodeError, Reader, Writer};
use std::fmt;

/// A vote, and the last entry of the log that other nodes rely on under this vote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DiskState {
    /// The candidate or leader that the node accepted last.
    pub vote: Option<LeaderId>,
    /// For this node: the last entry of its log. For other nodes: the last entry that they acknowledged to that leader.
    pub last_log_id: Option<LogId>,
}

impl DiskState {
    /// Returns the state after a vote: no node relies on an entry of the log yet.
    pub(super) fn after_vote(vote: LeaderId) -> DiskState {
        DiskState { vote: Some(vote), last_log_id: None }
    }

    pub fn encode(&self, out: &mut Writer) {
        out.bool(self.vote.is_some());
        if let Some(vote) = self.vote {
            out.u64(vote.term);
            out.u64(vote.node_id);
        }
        codec::put_log_id_opt(out, self.last_log_id.as_ref());
    }

    pub fn decode(from: &mut Reader<'_>) -> Result<DiskState, DecodeError> {
        let vote = match from.bool("vote present")? {
            true => Some(LeaderId { term: from.u64("term")?, node_id: from.u64("node id")? }),
            false => None,
        };
        Ok(DiskState { vote, last_log_id: codec::read_log_id_opt(from)? })
    }
}

/// Writes the term and the end of the log, for messages to operators.
impl fmt::Display for DiskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term {}", self.vote.map_or(0, |vote| vote.term))?;
        self.last_log_id.map_or(Ok(()), |last| write!(f, ", log index {}", last.index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::CommittedLeaderId;

    fn disk_state((term, node_id): (u64, u64), last_log_id: Option<(u64, u64)>) -> DiskState {
        let last_log_id = last_log_id.map(|(term, index)| LogId::new(CommittedLeaderId { term, node_id: 1 }, index));
        DiskState { vote: Some(LeaderId { term, node_id }), last_log_id }
    }

    #[test]
    fn only_a_rolled_back_disk_state_orders_before_the_state_that_peers_saw() {
        let seen = disk_state((5, 1), Some((5, 100)));
        let table = [
            ("the same", disk_state((5, 1), Some((5, 100))), false),
            ("it went on", disk_state((5, 1), Some((5, 130))), false),
            ("entries are missing", disk_state((5, 1), Some((5, 99))), true),
            ("the log is gone", disk_state((5, 1), None), true),
            ("it lost its last vote", disk_state((4, 3), Some((4, 400))), true),
            ("a newer leader cut its log back", disk_state((6, 2), Some((5, 60))), false),
            ("it voted again and lacks nothing", disk_state((6, 2), Some((5, 100))), false),
            ("the term is the same, the vote an earlier one", disk_state((5, 0), Some((5, 100))), true),
        ];
        for (what, now, put_back) in table {
            assert_eq!(now < seen, put_back, "{what}: {now}, seen was {seen}");
        }
        assert!(DiskState::default() < DiskState::after_vote(LeaderId { term: 1, node_id: 1 }), "a vote that is gone");
        assert_eq!(seen.to_string(), "term 5, log index 100");
    }
}
