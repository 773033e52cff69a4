//! Transfers leadership. From the moment a transfer begins, the lease proves nothing in this term.
//!
//! The disk of the leader determines whether the cluster accepts writes. So a voter whose disk is full or stalled is chosen last, and does
//! not receive leadership on request while another voter has a better disk.

use super::super::handlers;
use super::super::messages::{PeerRefusal, PeerResult, Request, TransferStarted};
use super::super::replica::{CallFailed, Peer, Replica, STALL_THRESHOLD};
use super::Membership;
use super::voter_disks::{
    DiskCondition, faster_successor, fetch_voter_disks, probe_silent_via_successor, ranked_successors, voter_count,
};
use konsul_api::number::majority;
use konsul_api::time::millis;
use std::time::Duration;
use tokio::time::Instant;

/// The reason why leadership was not transferred.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("no leader to transfer from; wait for an election or check `konsulctl cluster status`")]
    NoLeader,
    #[error("there is no member {to:?}; the members are {members}")]
    NoSuchMember { to: String, members: String },
    #[error("{to:?} is a learner and cannot become the leader")]
    TargetIsLearner { to: String },
    #[error("{to:?} is already the leader")]
    AlreadyLeads { to: String },
    #[error("there is no other voter")]
    NoOtherVoter,
    #[error("the disk of {to:?} is full, so it would refuse writes; {others} has free space")]
    TargetDiskFull { to: String, others: String },
    #[error("the disk of {to:?} is stalled, so writes would wait; that of {others} works")]
    TargetDiskStalled { to: String, others: String },
    #[error("{to:?} does not answer or does not keep up, so writes would wait; {others} works")]
    TargetUnhealthy { to: String, others: String },
    #[error(
        "leadership was not transferred within {waited_ms} ms; {to:?} may be slow or unreachable, and `konsulctl \
         cluster leader` shows which node leads now"
    )]
    TimedOut { to: String, waited_ms: u64 },
}

/// The number of flushes that a transfer may take: those of the last entries, and those of the election.
const FLUSHES_PER_TRANSFER: u32 = 8;
/// The steps of a transfer that may need a new connection: its announcement, the vote, and the first heartbeat.
const CONNECTS_PER_TRANSFER: u32 = 3;

/// The reason why a leader gives way to another voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderFault {
    DiskFull,
    DiskStalled,
    NoProgress,
}

/// The voter that is asked to lead next.
enum Successor {
    /// The transfer fails if another one is elected.
    Required(Peer),
    /// Any other new leader is as good.
    Preferred(Peer),
}

impl Membership {
    /// Transfers leadership to the given member (id or name), or to the best follower. This works on every node.
    pub async fn transfer_leadership(&self, to: Option<&str>) -> Result<(Peer, Peer, Duration), TransferError> {
        let from = self.replica.leader().ok_or(TransferError::NoLeader)?;
        let target = match to {
            Some(to) => {
                Successor::Required(check_target_health(&self.replica, find_voter(&self.replica, to, &from)?).await?)
            }
            None => {
                let best = ranked_successors(&self.replica, &from).await.into_iter().next();
                Successor::Preferred(best.ok_or(TransferError::NoOtherVoter)?.peer)
            }
        };
        run_transfer(&self.replica, from, target).await
    }

    /// Transfers leadership away from a leader that is about to lose its vote, even to a voter whose disk is full.
    pub async fn step_down_to(&self, to: u64) -> Result<(), TransferError> {
        let from = self.replica.leader().ok_or(TransferError::NoLeader)?;
        let target = find_voter(&self.replica, &to.to_string(), &from)?;
        run_transfer(&self.replica, from, Successor::Required(target)).await.map(drop)
    }

    /// Transfers leadership if this leader has a fault, and another voter would do better. `None` means that there is no such fault, or no
    /// such voter.
    pub async fn step_down_if_faulty(&self) -> Option<(LeaderFault, Result<Peer, TransferError>)> {
        let from = self.replica.leader().filter(|_| self.replica.claims_leadership())?;
        let by_disk = successor_on_disk_fault(&self.replica, &from).await;
        let (fault, successor) = by_disk.or_else(|| outpacing_successor(&self.replica))?;
        if fault == LeaderFault::NoProgress {
            self.replica.progress_meter().record_handover(self.replica.clock.now());
        }
        let moved = run_transfer(&self.replica, from, Successor::Preferred(successor)).await;
        Some((fault, moved.map(|(_, to, _)| to)))
    }

    /// Transfers leadership if this node leads and another voter can take over.
    pub async fn transfer_if_leader(&self) {
        if !self.replica.claims_leadership() || self.replica.is_only_voter() {
            return;
        }
        match self.transfer_leadership(None).await {
            Ok((_, to, took)) => {
                tracing::info!(to = to.id, took_ms = millis(took), "leadership was transferred");
            }
            Err(error) => tracing::warn!(%error, "leadership could not be transferred; an election will follow"),
        }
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

async fn run_transfer(replica: &Replica, from: Peer, to: Successor) -> Result<(Peer, Peer, Duration), TransferError> {
    let started = Instant::now();
    let (Successor::Required(target) | Successor::Preferred(target)) = &to;
    let wait = replica.settings.lease * 4
        + replica.storage.log.election_grace().network_time_per_step() * CONNECTS_PER_TRANSFER;
    let timed_out = || TransferError::TimedOut { to: target.info.name.clone(), waited_ms: millis(started.elapsed()) };
    let begun = if replica.claims_leadership() {
        begin_transfer(replica, target.id).await.map_err(CallFailed::Refused)
    } else {
        replica.call(&from, &Request::TransferLeadership { successor_id: target.id }, wait).await
    };
    match begun {
        Ok(TransferStarted) => {}
        Err(CallFailed::Transport(_) | CallFailed::Refused(_)) => return Err(TransferError::NoLeader),
        Err(CallFailed::Decode(_)) => return Err(timed_out()),
    }
    let mut changes = replica.leadership.changes();
    let is_successor = |leader: &Peer| match &to {
        Successor::Required(target) => leader.id == target.id,
        Successor::Preferred(_) => leader.id != from.id,
    };
    loop {
        // A node with a stalled disk learns of the new leader, but cannot acknowledge it.
        let leader = replica.leader().or_else(|| replica.overdue_write_wait().and_then(|_| replica.claimed_leader()));
        if let Some(leader) = leader.filter(is_successor) {
            return Ok((from, leader, started.elapsed()));
        }
        let left = (wait + replica.disk_meter().slowest_recent_flush() * FLUSHES_PER_TRANSFER)
            .saturating_sub(started.elapsed());
        if left.is_zero() {
            return Err(timed_out());
        }
        // The leader is checked again after a change or a short pause.
        let pause = left.min(Duration::from_millis(5));
        drop(tokio::time::timeout(pause, changes.changed()).await);
    }
}

/// Begins the transfer as the leader. From here on the lease proves nothing in this term, whether or not the transfer succeeds.
pub(in crate::raft) async fn begin_transfer(replica: &Replica, to: u64) -> PeerResult<TransferStarted> {
    if !replica.claims_leadership() {
        return Err(PeerRefusal::NotLeader);
    }
    replica.leadership.void_lease_for_transfer();
    let flush = replica.disk_meter().expected_flush_time();
    let begun = handlers::begin_leader_transfer(&replica.raft, replica.storage.log.election_grace(), to, flush).await;
    begun.map(|()| TransferStarted).map_err(|_stopped| PeerRefusal::NotLeader)
}

/// Finds the voter with this name or id.
fn find_voter(replica: &Replica, to: &str, from: &Peer) -> Result<Peer, TransferError> {
    let (members, to) = (replica.status().members, to.to_owned());
    let found = members.iter().find(|m| m.peer.info.name == to || m.peer.id.to_string() == to);
    let Some(member) = found else {
        let names: Vec<&str> = members.iter().map(|m| m.peer.info.name.as_str()).collect();
        return Err(TransferError::NoSuchMember { to, members: names.join(", ") });
    };
    match member {
        m if !m.is_voter => Err(TransferError::TargetIsLearner { to }),
        m if m.peer.id == from.id => Err(TransferError::AlreadyLeads { to }),
        m => Ok(m.peer.clone()),
    }
}

/// Returns the same voter, unless it has a fault and another voter has none.
async fn check_target_health(replica: &Replica, target: Peer) -> Result<Peer, TransferError> {
    // The others are asked only if necessary, because one that is away delays the transfer.
    let refusal = match fetch_voter_disks(replica, |id| id == target.id).await.first().map(|voter| voter.condition) {
        Some(DiskCondition::Full) => |to, others| TransferError::TargetDiskFull { to, others },
        Some(DiskCondition::Stalled) => |to, others| TransferError::TargetDiskStalled { to, others },
        Some(DiskCondition::MemberLagging | DiskCondition::MemberSilent) => {
            |to, others| TransferError::TargetUnhealthy { to, others }
        }
        Some(DiskCondition::Healthy | DiskCondition::Unknown) | None => return Ok(target),
    };
    match ranked_successors(replica, &target).await.into_iter().find(|voter| voter.condition == DiskCondition::Healthy)
    {
        Some(other) => Err(refusal(target.info.name, other.peer.info.name)),
        None => Ok(target),
    }
}
