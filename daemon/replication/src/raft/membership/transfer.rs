//! Transfers leadership. From the moment a transfer begins, the lease proves nothing in this term.
//!
//! The disk of the leader determines whether the cluster accepts writes. So a voter whose disk is full or stalled is chosen last, and does
//! not receive leadership on request while another voter has a better disk.

use super::super::handlers;
use super::super::messages::{EncodedAutopilotReport, PeerRefusal, PeerResult, Request, TransferStarted};
use super::super::replica::{CallFailed, Peer, Replica};
use super::Membership;
use super::voter_disks::{DiskCondition, fetch_voter_disks, ranked_successors};
use konsul_api::node_name::find_by_name;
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
/// Time limit for asking a successor whether it leads, if this node has not heard from it.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);

/// The voter that is asked to lead next.
pub(super) enum Successor {
    /// The transfer fails if another one is elected.
    Required(Peer),
    /// Any other new leader is as good.
    Preferred(Peer),
}

impl Membership {
    /// Transfers leadership to the given member (id or name), or to the best follower. This works on every node. Returns the old leader,
    /// the new leader, and the time that the transfer took.
    pub async fn transfer_leadership(&self, to: Option<&str>) -> Result<(Peer, Peer, Duration), TransferError> {
        let from = self.replica.leader().ok_or(TransferError::NoLeader)?;
        let target = match to {
            Some(to) => {
                let voter = find_voter(&self.replica, to, &from)?;
                Successor::Required(check_target_health(&self.replica, voter).await?)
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

/// Asks the leader `from` to hand over, and waits until a successor leads. Returns the old leader, the new leader, and the time that the
/// transfer took.
pub(super) async fn run_transfer(
    replica: &Replica,
    from: Peer,
    to: Successor,
) -> Result<(Peer, Peer, Duration), TransferError> {
    let started = Instant::now();
    let (Successor::Required(target) | Successor::Preferred(target)) = &to;
    let network_wait = replica.settings.lease * 4
        + replica.storage.log.election_grace().network_time_per_step() * CONNECTS_PER_TRANSFER;
    let timed_out = || TransferError::TimedOut { to: target.info.name.clone(), waited_ms: millis(started.elapsed()) };
    let begun = if replica.claims_leadership() {
        begin_transfer(replica, target.id).await.map_err(CallFailed::Refused)
    } else {
        replica.call(&from, &Request::TransferLeadership { successor_id: target.id }, network_wait).await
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
        let leader = match replica.leader() {
            None if replica.overdue_write_wait().is_some() => replica.claimed_leader(),
            acknowledged => acknowledged,
        };
        if let Some(leader) = leader.filter(is_successor) {
            return Ok((from, leader, started.elapsed()));
        }
        let wait_max = network_wait + replica.disk_meter().slowest_recent_flush() * FLUSHES_PER_TRANSFER;
        let time_left = wait_max.saturating_sub(started.elapsed());
        if time_left.is_zero() {
            let is_elected = is_unheard_leader(replica, target).await;
            return if is_elected { Ok((from, target.clone(), started.elapsed())) } else { Err(timed_out()) };
        }
        // The leader is checked again after a change or a short pause.
        let pause = time_left.min(Duration::from_millis(5));
        drop(tokio::time::timeout(pause, changes.changed()).await);
    }
}

/// Asks the successor whether it leads, because a node that accepts no connections does not hear it. Only a leader has a report of autopilot.
async fn is_unheard_leader(replica: &Replica, successor: &Peer) -> bool {
    successor.id != replica.identity.node_id
        && replica.call::<EncodedAutopilotReport>(successor, &Request::AutopilotReport, CONFIRM_TIMEOUT).await.is_ok()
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
    let members = replica.status().members;
    let to = to.to_owned();
    let by_id = || members.iter().find(|member| member.peer.id.to_string() == to);
    let found = find_by_name(&members, &to, |member| &member.peer.info.name).or_else(by_id);
    let Some(member) = found else {
        let names: Vec<&str> = members.iter().map(|m| m.peer.info.name.as_str()).collect();
        return Err(TransferError::NoSuchMember { to, members: names.join(", ") });
    };
    if !member.is_voter {
        return Err(TransferError::TargetIsLearner { to });
    }
    if member.peer.id == from.id {
        return Err(TransferError::AlreadyLeads { to });
    }
    Ok(member.peer.clone())
}

/// Refuses a target that has a fault while another voter is healthy. In all other cases, returns the target unchanged.
async fn check_target_health(replica: &Replica, target: Peer) -> Result<Peer, TransferError> {
    let make_refusal = match fetch_voter_disks(replica, |id| id == target.id).await.first().map(|voter| voter.condition)
    {
        Some(DiskCondition::Full) => |to, others| TransferError::TargetDiskFull { to, others },
        Some(DiskCondition::Stalled) => |to, others| TransferError::TargetDiskStalled { to, others },
        Some(DiskCondition::MemberLagging | DiskCondition::MemberSilent) => {
            |to, others| TransferError::TargetUnhealthy { to, others }
        }
        Some(DiskCondition::Healthy) | None => return Ok(target),
    };
    // The other voters are asked only now, because an unreachable one delays the transfer.
    let other_voters = ranked_successors(replica, &target).await;
    match other_voters.into_iter().find(|voter| voter.condition == DiskCondition::Healthy) {
        Some(healthy) => Err(make_refusal(target.info.name, healthy.peer.info.name)),
        None => Ok(target),
    }
}
