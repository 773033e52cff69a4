//! Tracks which node leads, and whether this one may answer as the leader. It uses a few atomics, so that a read needs no request to the
//! raft core.
//!
//! `state == Leader` proves nothing, because an isolated leader stays in that state. A leader may answer if a quorum acknowledged it less
//! than a lease ago, since no other node can be elected before the lease ends. Five events void that guarantee, and each has its rule here:
//! - the machine was suspended: an earlier acknowledgement is at least as old as the suspension was long (see `clock`);
//! - a transfer lets another node be elected at once: once a transfer was started, there is no lease for the rest of the term;
//! - a new leader has not yet applied what the old one acknowledged: there is no lease before openraft confirmed a read index;
//! - a voter has a shorter `raft.timing`, and votes for another node earlier: the shortest lease of any voter counts;
//! - a restarted voter has forgotten its promise to a leader: openraft lets it neither vote nor campaign for one lease.

use super::super::quorum_contact::QuorumContact;
use crate::clock::{Clock, SuspendDetector};
use crate::raft_types::{LeaderId, TypeConfig};
use konsul_api::sync::lock;
use openraft::{Instant as _, RaftMetrics, ServerState};
use openraft_rt_tokio::TokioInstant;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// The event never happened.
const TIME_NEVER: u64 = 0;
/// The only voter is its own quorum, so it is always acknowledged.
const ALWAYS_ACKED: u64 = u64::MAX;

/// This node's knowledge of the leadership. One task writes it (see `tracker`), and every request reads it.
#[derive(Debug)]
pub(in crate::raft) struct Leadership {
    clock: Clock,
    /// openraft's clock stops while the machine is suspended, and the other members may elect a leader meanwhile.
    suspend_detector: Mutex<SuspendDetector>,
    lease: Duration,
    quorum_acks: QuorumAcks,
    /// The term for which openraft confirmed that this node has applied everything that was acknowledged before.
    confirmed_term: AtomicU64,
    /// The last term in which a transfer was started.
    last_transfer_term: AtomicU64,
    term: AtomicU64,
    leader: AtomicU64,
    /// The newest leader that has sent this node a message.
    last_heard_leader: Mutex<Option<HeardLeader>>,
    /// The time at which this node last heard from a leader, or last led with the acknowledgement of a quorum.
    leader_heard_at_ns: AtomicU64,
    /// The time since which the leader has relied on entries that this node lacks; NEVER if its last message showed that it does not.
    log_conflict_since_ns: AtomicU64,
    /// Counts changes of leader, term and role.
    changes: watch::Sender<u64>,
}

#[derive(Debug, Clone, Copy)]
struct HeardLeader {
    id: LeaderId,
    /// The time at which its last message arrived, whether or not this node could process it.
    arrived_at_ns: u64,
}

/// The acknowledgements of this leader.
#[derive(Debug)]
struct QuorumAcks {
    /// The time at which a quorum last acknowledged this leader, in nanoseconds of the process clock; NEVER if it does not lead.
    acked_at_ns: AtomicU64,
    contact: Mutex<QuorumContact>,
    /// The time by which the contact with the quorum outlasts the lease, in nanoseconds.
    contact_grace_ns: AtomicU64,
    /// For how long an acknowledgement permits reads, in nanoseconds.
    read_lease_ns: AtomicU64,
}

/// No node has this id: ids begin at 1.
const NO_NODE: u64 = 0;
/// The first pause between attempts, when no event indicates that another attempt makes sense.
pub(in crate::raft) const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(5);

impl Leadership {
    pub(in crate::raft) fn new(clock: Clock, lease: Duration) -> Leadership {
        Leadership {
            clock,
            suspend_detector: Mutex::new(SuspendDetector::start()),
            lease,
            quorum_acks: QuorumAcks {
                acked_at_ns: AtomicU64::new(TIME_NEVER),
                contact: Mutex::new(QuorumContact::new(lease)),
                contact_grace_ns: AtomicU64::new(0),
                read_lease_ns: AtomicU64::new(0),
            },
            confirmed_term: AtomicU64::new(0),
            last_transfer_term: AtomicU64::new(0),
            term: AtomicU64::new(0),
            leader: AtomicU64::new(NO_NODE),
            last_heard_leader: Mutex::new(None),
            leader_heard_at_ns: AtomicU64::new(TIME_NEVER),
            log_conflict_since_ns: AtomicU64::new(TIME_NEVER),
            changes: watch::Sender::new(0),
        }
    }

    /// Announces that the leader, the term or the role has changed.
    pub(in crate::raft) fn notify_changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Follows changes of the leader, the term and the role. The sender lives as long as this value.
    pub(in crate::raft) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Waits until this node follows another leader than `old`, or leads itself.
    pub(in crate::raft) async fn until_leader_changes(&self, old: u64) {
        let mut changes = self.changes();
        while self.claimed_leader().is_none_or(|leader| leader == old) {
            // The sender lives as long as this value.
            drop(changes.changed().await);
        }
    }

    /// Waits until the leadership changes, or until the backoff has passed, which doubles each time.
    pub(in crate::raft) async fn back_off(&self, backoff: &mut Duration) {
        let mut changes = self.changes();
        tokio::select! {
            _ = changes.changed() => *backoff = RETRY_BACKOFF_MIN,
            () = tokio::time::sleep(*backoff) => *backoff = (*backoff * 2).min(Duration::from_millis(100)),
        }
    }

    /// Whether this node leads and is in contact with a quorum. That permits no read.
    pub(in crate::raft) fn has_quorum(&self) -> bool {
        self.age(&self.quorum_acks.acked_at_ns).is_some_and(|age| age < self.lease + self.contact_grace())
    }

    /// Returns the time that a leader allows for the distance to its quorum, as its heartbeats measure it.
    pub(in crate::raft) fn contact_grace(&self) -> Duration {
        Duration::from_nanos(self.quorum_acks.contact_grace_ns.load(Ordering::Acquire))
    }

    /// Whether this node sends heartbeats now, provided that it leads.
    pub(in crate::raft) fn sends_heartbeats(&self) -> bool {
        lock(&self.quorum_acks.contact).sends_heartbeats(TokioInstant::now())
    }

    /// Whether this node may answer a read now, based on the lease alone.
    pub(in crate::raft) fn has_lease(&self) -> bool {
        let age = self.age(&self.quorum_acks.acked_at_ns);
        let fresh = age.is_some_and(|age| nanos(age) < self.quorum_acks.read_lease_ns.load(Ordering::Acquire));
        debug_assert!(!fresh || age < Some(self.lease), "a leader stops answering before another one can be elected");
        let term = self.term.load(Ordering::Acquire);
        fresh
            && self.confirmed_term.load(Ordering::Acquire) == term
            && self.last_transfer_term.load(Ordering::SeqCst) != term
    }

    /// Returns the leader that this node accepts, which may be itself. Outdated knowledge does not count.
    pub(in crate::raft) fn leader(&self, myself: u64) -> Option<u64> {
        match self.leader.load(Ordering::Acquire) {
            NO_NODE => None,
            id if id == myself => self.has_quorum().then_some(id),
            id => self.heard_leader_recently().then_some(id),
        }
    }

    /// Returns the node that openraft names as the leader, acknowledged or not. It is the node to send requests to.
    pub(in crate::raft) fn claimed_leader(&self) -> Option<u64> {
        Some(self.leader.load(Ordering::Acquire)).filter(|id| *id != NO_NODE)
    }

    /// Returns the time since this node last heard from a leader, or last led with the acknowledgement of a quorum.
    pub(in crate::raft) fn since_leader_heard(&self) -> Option<Duration> {
        self.age(&self.leader_heard_at_ns)
    }

    fn heard_leader_recently(&self) -> bool {
        self.since_leader_heard().is_some_and(|age| age < self.lease * 2)
    }

    /// Records that a message of a leader arrived.
    pub(in crate::raft) fn record_leader_message(&self) {
        self.leader_heard_at_ns.store(self.clock.now().as_nanos(), Ordering::Release);
    }

    /// Records the sender of entries or a heartbeat. The raft core reports a new leader only after it has flushed its vote. While the disk
    /// is stalled, requests are sent to this leader nevertheless, which checks for itself whether it may answer.
    pub(in crate::raft) fn record_heard_leader(&self, leader: LeaderId) {
        let mut announced = lock(&self.last_heard_leader);
        if announced.is_none_or(|heard| leader >= heard.id) {
            *announced = Some(HeardLeader { id: leader, arrived_at_ns: self.clock.now().as_nanos() });
        }
    }

    /// Returns whether messages of this leader arrive at present.
    pub(in crate::raft) fn hears(&self, leader: u64) -> bool {
        let Some(heard) = *lock(&self.last_heard_leader) else { return false };
        let silence_ns = self.clock.now().as_nanos().saturating_sub(heard.arrived_at_ns);
        heard.id.node_id == leader && silence_ns < nanos(self.lease * 2)
    }

    /// Records whether a message of the leader conflicts with what this node acknowledged. Returns for how long this has been so.
    pub(in crate::raft) fn record_log_conflict(&self, is_conflict: bool) -> Option<Duration> {
        if !is_conflict {
            self.log_conflict_since_ns.store(TIME_NEVER, Ordering::Release);
            return None;
        }
        let now = self.clock.now().as_nanos();
        // Two concurrent messages may both be the first one. Either time is acceptable.
        let _ = self.log_conflict_since_ns.compare_exchange(TIME_NEVER, now, Ordering::AcqRel, Ordering::Acquire);
        self.age(&self.log_conflict_since_ns)
    }

    /// Voids the lease until the next term.
    pub(in crate::raft) fn void_lease_for_transfer(&self) {
        self.last_transfer_term.fetch_max(self.term.load(Ordering::Acquire), Ordering::SeqCst);
    }

    /// Records that this node has applied everything that was acknowledged before this term.
    pub(in crate::raft) fn confirm_term(&self, term: u64) {
        // A node that loses leadership and wins it again at once may confirm the earlier term last.
        self.confirmed_term.fetch_max(term, Ordering::AcqRel);
    }

    pub(in crate::raft) fn is_term_confirmed(&self, term: u64) -> bool {
        self.confirmed_term.load(Ordering::Acquire) == term
    }

    /// Updates the read lease, the term, the known leader and, on a leader, the last acknowledgement by a quorum from the metrics of
    /// openraft. `voter_lease`: the shortest lease that another voter has reported.
    pub(in crate::raft) fn update(&self, metrics: &RaftMetrics<TypeConfig>, voter_lease: Option<Duration>) {
        let lease = voter_lease.map_or(self.lease, |voter_lease| voter_lease.min(self.lease));
        // An eighth of the lease is reserved for clocks that run at different rates.
        self.quorum_acks.read_lease_ns.store(nanos(lease - lease / 8), Ordering::Release);
        let leads = metrics.state == ServerState::Leader;
        if !leads {
            // The acknowledgement is cleared first, because a reader that sees the new term must not see the old acknowledgement.
            self.quorum_acks.acked_at_ns.store(TIME_NEVER, Ordering::Release);
        }
        debug_assert!(metrics.current_term >= self.term.load(Ordering::Acquire), "the term never decreases");
        self.term.store(metrics.current_term, Ordering::Release);
        // A leader that this node has heard in a later term takes precedence over the one in the metrics.
        let newer =
            lock(&self.last_heard_leader).map(|heard| heard.id).filter(|leader| leader.term > metrics.current_term);
        let leader = newer.map(|leader| leader.node_id).or(metrics.current_leader).unwrap_or(NO_NODE);
        let previous_leader = self.leader.swap(leader, Ordering::AcqRel);
        if previous_leader != leader && newer.is_some() {
            self.notify_changed();
        }
        if leads {
            // The time is read first: if the machine is suspended between these lines, the acknowledgement is as old as this time.
            let now = self.clock.now().as_nanos();
            let age = metrics.last_quorum_acked.map(|at| at.elapsed()).filter(|age| self.was_awake_for(*age));
            let acked = match OwnVoterRole::from_metrics(metrics) {
                OwnVoterRole::OnlyVoter => ALWAYS_ACKED,
                OwnVoterRole::OneOfSeveral => age.map_or(TIME_NEVER, |age| now.saturating_sub(nanos(age))),
                // This node is about to hand over: openraft sees to that if it was removed, and `handover` if it was demoted.
                OwnVoterRole::NonVoter => TIME_NEVER,
            };
            self.observe_quorum_acks(metrics);
            self.quorum_acks.acked_at_ns.store(acked, Ordering::Release);
            self.record_quorum_contact(acked, now);
        }
        debug_assert!(
            leads || !self.has_quorum(),
            "a node believes that it leads only with the acknowledgement of a majority"
        );
    }

    fn observe_quorum_acks(&self, metrics: &RaftMetrics<TypeConfig>) {
        let now = TokioInstant::now();
        let acked = if OwnVoterRole::from_metrics(metrics) == OwnVoterRole::OnlyVoter {
            Some(now)
        } else {
            metrics.last_quorum_acked.map(|at| *at)
        };
        let grace = lock(&self.quorum_acks.contact).record_quorum_ack(metrics.current_term, acked, now);
        self.quorum_acks.contact_grace_ns.store(nanos(grace), Ordering::Release);
    }

    /// Counts the last acknowledgement of a quorum as contact with the leader, which is this node. So a leader that is cut off reports since
    /// when it is.
    fn record_quorum_contact(&self, acked: u64, now: u64) {
        let last = match acked {
            TIME_NEVER => return,
            ALWAYS_ACKED => now,
            acked => acked,
        };
        self.leader_heard_at_ns.fetch_max(last, Ordering::AcqRel);
    }

    fn was_awake_for(&self, age: Duration) -> bool {
        lock(&self.suspend_detector).was_awake_for(age)
    }

    fn age(&self, at: &AtomicU64) -> Option<Duration> {
        match at.load(Ordering::Acquire) {
            TIME_NEVER => None,
            ALWAYS_ACKED => Some(Duration::ZERO),
            at => Some(Duration::from_nanos(self.clock.now().as_nanos().saturating_sub(at))),
        }
    }
}

/// The weight of this node's vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::raft) enum OwnVoterRole {
    OnlyVoter,
    OneOfSeveral,
    NonVoter,
}

impl OwnVoterRole {
    pub(in crate::raft) fn from_metrics(metrics: &RaftMetrics<TypeConfig>) -> OwnVoterRole {
        let membership = metrics.membership_config.membership();
        match (membership.voter_ids().any(|id| id == metrics.id), membership.voter_ids().count()) {
            (true, 1) => OwnVoterRole::OnlyVoter,
            (true, _) => OwnVoterRole::OneOfSeveral,
            (false, _) => OwnVoterRole::NonVoter,
        }
    }
}

fn nanos(d: Duration) -> u64 {
    u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn a_log_conflict_is_timed_from_the_first_mismatch_after_a_successful_append() {
        let leadership = Leadership::new(Clock::start(), Duration::from_millis(250));
        assert_eq!(leadership.record_log_conflict(false), None);
        let first = leadership.record_log_conflict(true);
        while leadership.record_log_conflict(true) <= first {}
        let fits = Instant::now();
        assert_eq!(leadership.record_log_conflict(false), None);
        assert!(leadership.record_log_conflict(true).unwrap() <= fits.elapsed(), "it counts from zero again");
    }

    #[test]
    fn a_leader_without_a_quorum_reports_since_when_it_has_none() {
        let clock = Clock::start();
        let leadership = Leadership::new(clock, Duration::from_millis(250));
        assert_eq!(leadership.since_leader_heard(), None);
        let now = clock.now().as_nanos() + nanos(Duration::from_secs(10));
        leadership.record_quorum_contact(TIME_NEVER, now);
        assert_eq!(leadership.since_leader_heard(), None);
        leadership.record_quorum_contact(1, now);
        let first = leadership.since_leader_heard().unwrap();
        while leadership.since_leader_heard().unwrap() <= first {}
        leadership.record_quorum_contact(ALWAYS_ACKED, now);
        assert_eq!(leadership.since_leader_heard(), Some(Duration::ZERO), "the only voter leads all the time");
    }

    #[test]
    fn a_late_confirmation_of_an_earlier_term_does_not_replace_the_current_one() {
        let leadership = Leadership::new(Clock::start(), Duration::from_millis(250));
        leadership.confirm_term(6);
        leadership.confirm_term(5);
        assert!(leadership.is_term_confirmed(6));
        leadership.confirm_term(7);
        assert!(leadership.is_term_confirmed(7));
    }
}
