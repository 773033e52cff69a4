//! Decides when a leader hands over: it cannot serve, and another voter can do better.
//!
//! A needless hand-over interrupts every client. So each rule relies on what the other voters report, and never on their silence.
//!
//! A leader hands over if it is a learner, if its disk is full, if it is stalled while a majority is clearly faster, or
//! if a majority of the voters cannot send requests to it. In the last case the voters first probe each other, so that
//! the leader stays if they all have the same firewall or MTU. A hand-over discards the entries that no other voter
//! has, so a fault that concerns only large writes seems to end with it. A server that has handed over twice within ten
//! minutes therefore stays a problem.

use super::super::handlers;
use super::super::messages::{MemberReport, PeerRefusal, Request};
use super::super::reachability::probe_via;
use super::super::replica::{CallFailed, LEADER_PATH_FAILURE_TIME, MemberProgress, Peer, Replica, STALL_THRESHOLD};
use super::Membership;
use super::transfer::{Successor, TransferError, run_transfer};
use super::voter_disks::{DiskCondition, MemberDisk, faster_successor, probe_silent_via_successor, ranked_successors};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use konsul_api::number::majority;
use konsul_api::problems::PEER_PORT_FAULT;
use std::collections::BTreeMap;

/// A voter that has recently handed over this often does not succeed an unreachable leader. So leadership stops moving if all servers have
/// a fault that the probes do not show.
const RECENT_HANDOVERS_MAX: usize = 2;

/// The reason why a leader gives way to another voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderFault {
    /// It was elected while its demotion was not committed yet. A leader without a vote never gets a lease.
    NoVote,
    DiskFull,
    DiskStalled,
    NoProgress,
    /// A majority of the voters cannot reach it, although its own messages reach them.
    Unreachable,
}

impl Membership {
    /// Transfers leadership if this leader has a fault, and another voter would do better. `None` means that there is no such fault, or no
    /// such voter.
    pub async fn step_down_if_faulty(&self) -> Option<(LeaderFault, Result<Peer, TransferError>)> {
        let replica = &*self.replica;
        let from = replica.peer(replica.identity.node_id)?;
        if !replica.claims_leadership() {
            return None;
        }
        let (fault, successor) = find_fault_and_successor(replica, &from).await?;
        if matches!(fault, LeaderFault::NoProgress | LeaderFault::Unreachable) {
            replica.progress_meter().record_handover(replica.clock.now());
        }
        let moved = run_transfer(replica, from, Successor::Preferred(successor)).await;
        Some((fault, moved.map(|(_, to, _)| to)))
    }
}

/// Returns whether a majority of the voters answers this leader, but fails to reach it when it asks them to try. Then the silence of
/// other hosts proves nothing.
pub(in crate::raft) async fn is_leader_unreachable(replica: &Replica) -> bool {
    let needed = majority(replica.voter_count());
    let voters = replica.other_voters();
    let mut attempts: FuturesUnordered<_> =
        voters.iter().map(|voter| reaches(replica, voter, replica.identity.node_id)).collect();
    let mut failure_count = 0;
    // Ends as soon as the result is certain: enough voters have failed, or too few attempts remain for that.
    while failure_count < needed && failure_count + attempts.len() >= needed {
        // A voter that does not answer yields `None`, which is not a failure to reach the leader.
        if attempts.next().await.flatten() == Some(false) {
            failure_count += 1;
        }
    }
    failure_count >= needed
}

/// Returns the first fault of this leader that another voter would remedy, and that voter. The order is: no vote, a full disk, a stalled
/// disk or no progress, and being unreachable.
async fn find_fault_and_successor(replica: &Replica, from: &Peer) -> Option<(LeaderFault, Peer)> {
    let is_learner = handlers::leads_as_learner(&replica.raft);
    // A leader without a majority falls silent, and the others hold an election.
    if !is_learner && !replica.leadership.has_quorum() {
        return None;
    }
    let is_full = replica.space.is_short_of_space();
    let has_local_fault =
        is_learner || is_full || replica.overdue_write_wait().is_some() || replica.progress().is_stalled();
    if has_local_fault {
        let successors = ranked_successors(replica, from).await;
        let best = successors.first()?;
        if is_learner {
            return Some((LeaderFault::NoVote, best.peer.clone()));
        }
        if is_full && best.condition < DiskCondition::Full {
            return Some((LeaderFault::DiskFull, best.peer.clone()));
        }
        if let Some(found) = outpacing_successor(replica, successors).await {
            return Some(found);
        }
    }
    let successor = reachable_successor(replica).await?;
    Some((LeaderFault::Unreachable, successor))
}

/// Returns the fault and the successor if a majority of the voters is clearly faster than this leader. Voters are compared by their disks
/// if a write of the leader is overdue, and by their progress if the leader is stalled. An overdue write shows the fault earlier.
///
/// If the successor lacks the entries that wait, the transfer only ends the heartbeats, and the voters hold an election.
async fn outpacing_successor(replica: &Replica, mut successors: Vec<MemberDisk>) -> Option<(LeaderFault, Peer)> {
    if replica.overdue_write_wait().is_some_and(|waited| waited >= STALL_THRESHOLD) {
        probe_silent_via_successor(replica, &mut successors).await;
    }
    let write_wait = replica.overdue_write_wait();
    let own = replica.progress();
    let mut outpacing = replica.progress_meter().member_reports(replica.clock.now());
    outpacing.retain(|_, report| own.is_stalled() && report.is_faster(own.oldest_entry_wait));
    let successor = faster_successor(&successors, replica.voter_count(), write_wait, |id| outpacing.contains_key(&id))?;
    let fault = if write_wait.is_some() { LeaderFault::DiskStalled } else { LeaderFault::NoProgress };
    Some((fault, successor.peer.clone()))
}

/// Returns the successor of a leader that a majority of the voters cannot reach. These voters have to reach the successor, and it has to
/// reach them. The leader does not count, because it will not receive the entries of its successor either.
async fn reachable_successor(replica: &Replica) -> Option<Peer> {
    // An earlier complaint is about the previous leader.
    if replica.progress_meter().time_as_leader(replica.clock.now()) < LEADER_PATH_FAILURE_TIME {
        return None;
    }
    let needed = majority(replica.voter_count());
    let reports = replica.progress_meter().member_reports(replica.clock.now());
    let voter_ids: Vec<u64> = replica.other_voters().iter().map(|voter| voter.id).collect();
    let is_port_closed = replica.participation.local_faults.cause_of(PEER_PORT_FAULT).is_some();
    let cut_off = cut_off_voters(voter_ids, &reports, is_port_closed);
    if cut_off.len() < needed {
        return None;
    }
    for id in &cut_off {
        if reports[id].progress.recent_handovers < RECENT_HANDOVERS_MAX
            && handlers::is_connected_to_majority(*id, &cut_off, needed, |from, to| connects(replica, from, to)).await
        {
            return replica.peer(*id);
        }
    }
    None
}

/// Returns the voters that cannot reach this leader and could serve without it, the best successor first.
///
/// A port that is closed only to new connections cuts off all of them, but not before a member has lost its connection. Until then this
/// leader serves every client, and its own clients would fail under a successor.
fn cut_off_voters(mut ids: Vec<u64>, reports: &BTreeMap<u64, MemberProgress>, is_port_closed: bool) -> Vec<u64> {
    let are_all_cut_off = is_port_closed && reports.values().any(|report| report.misses_leader);
    // The successor needs a majority that stores its entries.
    ids.retain(|id| {
        reports.get(id).is_some_and(|report| (are_all_cut_off || report.misses_leader) && !report.progress.is_stalled())
    });
    ids.sort_by_key(|id| (!reports[id].has_space, reports[id].progress.recent_handovers));
    ids
}

/// Returns whether one member can open a connection to another one.
async fn connects(replica: &Replica, from: u64, to: u64) -> bool {
    let Some(from) = replica.peer(from) else { return false };
    probe_via(replica, &from, to).await.unwrap_or(false)
}

/// Asks a member to send a request to another one over its shared connection. Returns whether that has succeeded, or `None` if the member does not answer.
async fn reaches(replica: &Replica, from: &Peer, to: u64) -> Option<bool> {
    let limit = replica.settings.lease * 2 + replica.storage.log.election_grace().network_time_per_step();
    match replica.call::<MemberReport>(from, &Request::RelayMemberReport { id: to }, limit).await {
        Ok(_) => Some(true),
        Err(CallFailed::Refused(PeerRefusal::UnreadableRequest(_))) => Some(false),
        Err(CallFailed::Refused(PeerRefusal::NotLeader) | CallFailed::Transport(_) | CallFailed::Decode(_)) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::messages::Progress;
    use super::super::super::replica::UNREPORTED_PROGRESS;
    use super::*;
    use crate::clock::Timestamp;
    use std::time::Duration;

    #[test]
    fn a_voter_is_cut_off_if_it_keeps_up_and_misses_the_leader_or_another_member_misses_its_closed_port() {
        let served = MemberProgress {
            progress: UNREPORTED_PROGRESS,
            has_space: true,
            misses_leader: false,

            longest_wait: Duration::ZERO,
            received_at: Timestamp::default(),
        };
        let missing = MemberProgress { misses_leader: true, ..served };
        let progress = Progress { oldest_entry_wait: STALL_THRESHOLD, ..UNREPORTED_PROGRESS };
        let stalled = MemberProgress { progress, ..missing };
        let full = MemberProgress { has_space: false, ..missing };
        for (what, reports, is_port_closed, expected) in [
            ("both miss the leader", vec![missing, missing], false, vec![2, 3]),
            ("one misses it", vec![served, missing], false, vec![3]),
            ("one is stalled", vec![stalled, missing], false, vec![3]),
            ("one has a full disk", vec![full, missing], false, vec![3, 2]),
            ("the established connections work", vec![served, served], true, vec![]),
            ("one has lost its connection", vec![served, missing], true, vec![2, 3]),
            ("a learner has lost its connection", vec![served, served, missing], true, vec![2, 3]),
            ("one is silent", vec![missing], true, vec![2]),
        ] {
            let reports = (2..).zip(reports).collect();
            assert_eq!(cut_off_voters(vec![2, 3], &reports, is_port_closed), expected, "{what}");
        }
    }
}
