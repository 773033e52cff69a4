//! Notices a leader whose log contradicts the entries that this node has committed.
//!
//! Raft rules that out, so openraft does not compare committed entries. It happens if a majority of the disks was restored to an older state,
//! and has elected a leader before the newest disk returned. The side with a majority continues: this node refuses such a leader, and
//! counts as a restored disk as soon as that leader commits without it.
//!
//! If the same server wins the same term at the same index before and after the restore, the entries look alike, and
//! only the next comparison of the states finds the difference.

use super::Replica;
use crate::raft_types::{LeaderId, LogId};
use konsul_api::sync::lock;
use konsul_state::Index;

fn last_committed(replica: &Replica) -> Option<LogId> {
    replica.storage.log.committed().max(replica.participation.log_agreement.applied_at_start)
}

/// Returns an error if the log of this node is known to contradict that of the member. After a later leader has committed, the member can
/// no longer win with that log.
pub(in crate::raft) fn check_not_diverged(replica: &Replica, node_id: u64) -> Result<(), String> {
    let diverged = *lock(&replica.participation.log_agreement.diverged_leader);
    let is_current = |leader: LeaderId| last_committed(replica).is_some_and(|own| own.leader_id <= leader);
    if diverged.is_some_and(|leader| leader.node_id == node_id && is_current(leader)) {
        return Err(format!("the log of node {node_id} lacks entries that this node has committed"));
    }
    Ok(())
}

/// Compares entries of a leader with the committed entries of this node, and remembers a leader that contradicts them. Returns an error for
/// such a leader, also in later calls. `commit`: the last entry that the leader has committed, if its message names it.
pub(in crate::raft) async fn check_leader_log(
    replica: &Replica,
    leader: LeaderId,
    entries: impl Iterator<Item = LogId>,
    commit: Option<LogId>,
) -> Result<(), String> {
    let Some(own) = last_committed(replica) else { return Ok(()) };

    let has_contradiction = contradicts_committed(replica, own, entries.chain(commit));
    // Only a leader that is not deposed is remembered. A deposed one may lack committed entries, and openraft refuses it.
    if has_contradiction
        && replica.raft.with_raft_state(move |core| core.vote_ref().leader_id <= leader).await == Ok(true)
    {
        *lock(&replica.participation.log_agreement.diverged_leader) = Some(leader);
    }
    let checked = check_not_diverged(replica, leader.node_id);
    // Once the diverged leader commits an entry of its own, a majority has continued without this node's entries.
    if checked.is_err() && commit.is_some_and(|commit| commit.leader_id == leader) {
        replica.pool.disk_states().record_discarded_entries(own.index);
    }
    checked
}

/// Returns whether one of these entries of a leader contradicts `own`, the last committed entry of this node.
fn contradicts_committed(replica: &Replica, own: LogId, entries: impl Iterator<Item = LogId>) -> bool {
    // A restored majority may repeat a term, which only a comparison with the stored entry shows. That may read the disk. So only the first
    // entry of each leader is looked up, and only while the log from before this node's start is unconfirmed.
    let is_unconfirmed = !replica.participation.log_agreement.is_comparable(Index::new(own.index));
    let mut previous_leader = None;
    for entry in entries {
        let is_first_of_leader = previous_leader != Some(entry.leader_id);
        previous_leader = Some(entry.leader_id);
        let needs_lookup = is_first_of_leader && is_unconfirmed && entry.index <= own.index;
        if !can_share_a_log(own, entry) || (needs_lookup && has_other_entry(replica, entry)) {
            return true;
        }
    }
    false
}

/// Returns whether the log of this node still has an entry with this index, and that is another one.
fn has_other_entry(replica: &Replica, entry: LogId) -> bool {
    let own = replica.storage.log.entries(entry.index, entry.index + 1, 1);
    own.is_ok_and(|own| own.into_iter().flatten().any(|own| own.log_id != entry))
}

/// Returns whether one log can have both entries. In a log, the leaders of the entries never go back.
fn can_share_a_log(one: LogId, other: LogId) -> bool {
    one.leader_id == other.leader_id || one.leader_id.cmp(&other.leader_id) == one.index.cmp(&other.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    #[test]
    fn two_entries_contradict_each_other_if_the_later_leader_does_not_have_the_later_index() {
        let fits = |term, index| can_share_a_log(entry(3, 40), entry(term, index));
        assert!(fits(2, 39) && fits(3, 1) && fits(3, 40) && fits(3, 90) && fits(4, 41));
        assert!(!fits(4, 39) && !fits(4, 40) && !fits(2, 40) && !fits(2, 41));
    }
}
