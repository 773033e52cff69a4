//! Decides when a leader hands over: it cannot serve, and another voter can do better.
//!
//! A needless hand-over interrupts every client. So each rule relies on what the other voters report, and never on their silence.

use super::super::handlers;
use super::super::messages::{MemberReport, PeerRefusal, Request};
use super::super::replica::{CallFailed, LEADER_PATH_FAILURE_TIME, MemberProgress, Peer, Replica, STALL_THRESHOLD};
use super::Membership;
use super::transfer::{Successor, TransferError, run_transfer};
use super::voter_disks::{DiskCondition, faster_successor, probe_silent_via_successor, ranked_successors, voter_count};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use konsul_api::number::majority;

/// A voter that has recently handed over this often does not succeed an unreachable leader. So leadership stops moving if all servers have
/// a fault that only large requests show.
const RECENT_HANDOVERS_MAX: usize = 2;

/// The reason why a leader gives way to another voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderFault {
    /// It was elected while its demotion was not committed yet. A leader without a vote never gets a lease.
    NoVote,
    DiskFull,
    DiskStalled,
    NoProgress,
    /// The requests of a majority of the voters do not reach it, although its own messages reach them.
    Unreachable,
}

impl Membership {
    /// Transfers leadership if this leader has a fault, and another voter would do better. `None` means that there is no such fault, or no
    /// such voter.
    pub async fn step_down_if_faulty(&self) -> Option<(LeaderFault, Result<Peer, TransferError>)> {
        let replica = &*self.replica;
        let from = replica.peer(replica.identity.node_id).filter(|_| replica.claims_leadership())?;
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
    let needed = majority(voter_count(replica));
    let reports = replica.progress_meter().member_reports(replica.clock.now());
    let mut voters = other_voters(replica);
    voters.retain(|voter| reports.get(&voter.id).is_none_or(|report| report.can_relay));
    let mut attempts: FuturesUnordered<_> =
        voters.iter().map(|voter| reaches(replica, voter, replica.identity.node_id)).collect();
    let mut failure_count = 0;
    while failure_count < needed && failure_count + attempts.len() >= needed {
        failure_count += usize::from(attempts.next().await == Some(Some(false)));
    }
    failure_count >= needed
}

async fn find_fault_and_successor(replica: &Replica, from: &Peer) -> Option<(LeaderFault, Peer)> {
    if handlers::leads_as_learner(&replica.raft) {
        let best = ranked_successors(replica, from).await.into_iter().next()?;
        return Some((LeaderFault::NoVote, best.peer));
    }
    // A leader without a majority falls silent, and the others hold an election.
    if !replica.leadership.has_quorum() {
        return None;
    }
    match successor_on_disk_fault(replica, from).await.or_else(|| outpacing_successor(replica)) {
        Some(found) => Some(found),
        None => Some((LeaderFault::Unreachable, reachable_successor(replica).await?)),
    }
}

/// Returns the successor of a leader that is stalled while a majority of the voters is clearly faster. If the successor lacks the entries
/// that wait, the transfer only ends the heartbeats, and the voters hold an election.
fn outpacing_successor(replica: &Replica) -> Option<(LeaderFault, Peer)> {
    let own = Some(replica.progress()).filter(|own| own.is_stalled())?;
    let reports = replica.progress_meter().member_reports(replica.clock.now());
    let mut faster = replica.status().members;
    faster.retain(|member| {
        member.is_voter && reports.get(&member.peer.id).is_some_and(|it| it.is_faster(own.oldest_entry_wait))
    });
    if faster.len() < majority(voter_count(replica)) {
        return None;
    }
    let successor =
        faster.into_iter().min_by_key(|member| (!reports[&member.peer.id].has_space, member.lag_entries))?;
    let fault = if replica.overdue_write_wait().is_some() { LeaderFault::DiskStalled } else { LeaderFault::NoProgress };
    Some((fault, successor.peer))
}

/// Returns the successor of a leader whose disk is full, or has an overdue write. The first refuses writes, so that no entry waits, and the
/// second does not have to wait until it is stalled.
async fn successor_on_disk_fault(replica: &Replica, from: &Peer) -> Option<(LeaderFault, Peer)> {
    if replica.space.is_short_of_space() {
        let best = ranked_successors(replica, from)
            .await
            .into_iter()
            .next()
            .filter(|successor| successor.condition < DiskCondition::Full)?;
        return Some((LeaderFault::DiskFull, best.peer));
    }
    let overdue = replica.overdue_write_wait()?;
    let mut heirs = ranked_successors(replica, from).await;
    if overdue >= STALL_THRESHOLD {
        probe_silent_via_successor(replica, &mut heirs).await;
    }
    let successor = faster_successor(&heirs, voter_count(replica), replica.overdue_write_wait()?)?;
    Some((LeaderFault::DiskStalled, successor.peer.clone()))
}

/// Returns the successor of a leader that a majority of the voters cannot reach. These voters have to reach the successor, and it has to
/// reach them. The leader does not count, because it will not receive the entries of its successor either.
async fn reachable_successor(replica: &Replica) -> Option<Peer> {
    // An earlier complaint is about the previous leader.
    if replica.progress_meter().time_as_leader(replica.clock.now()) < LEADER_PATH_FAILURE_TIME {
        return None;
    }
    let needed = majority(voter_count(replica));
    let reports = replica.progress_meter().member_reports(replica.clock.now());
    let complaint = |voter: Peer| reports.get(&voter.id).filter(|it| it.misses_leader).map(|report| (voter, *report));
    let mut cut_off: Vec<(Peer, MemberProgress)> = other_voters(replica).into_iter().filter_map(complaint).collect();
    // The successor needs a majority that stores its entries. Otherwise the clients of this leader would lose their service, too.
    cut_off.retain(|(_, report)| !report.progress.is_stalled());
    if cut_off.len() < needed {
        return None;
    }
    cut_off.sort_by_key(|(_, report)| (!report.has_space, report.progress.recent_handovers));
    for (candidate, report) in &cut_off {
        if report.progress.recent_handovers >= RECENT_HANDOVERS_MAX {
            continue;
        }
        let others = cut_off.iter().filter(|(other, _)| other.id != candidate.id);
        let links = join_all(others.map(|(other, _)| reach_each_other(replica, candidate, other))).await;
        if 1 + links.into_iter().filter(|works| *works).count() >= needed {
            return Some(candidate.clone());
        }
    }
    None
}

fn other_voters(replica: &Replica) -> Vec<Peer> {
    let voters = replica.status().members.into_iter().filter(|member| member.is_voter);
    voters.map(|voter| voter.peer).filter(|voter| voter.id != replica.identity.node_id).collect()
}

async fn reach_each_other(replica: &Replica, one: &Peer, other: &Peer) -> bool {
    tokio::join!(reaches(replica, one, other.id), reaches(replica, other, one.id)) == (Some(true), Some(true))
}

/// Asks a member to send a request to another one. Returns whether that has succeeded, or `None` if the member does not answer.
async fn reaches(replica: &Replica, from: &Peer, to: u64) -> Option<bool> {
    let limit = replica.settings.lease * 2 + replica.storage.log.election_grace().network_time_per_step();
    match replica.call::<MemberReport>(from, &Request::RelayMemberReport { id: to }, limit).await {
        Ok(_) => Some(true),
        Err(CallFailed::Refused(PeerRefusal::UnreadableRequest(_))) => Some(false),
        Err(CallFailed::Refused(PeerRefusal::NotLeader) | CallFailed::Transport(_) | CallFailed::Decode(_)) => None,
    }
}
