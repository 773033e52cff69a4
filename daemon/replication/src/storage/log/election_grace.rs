//! Gives an election the time that it needs on slow disks, and between distant members.
//!
//! An election takes four flushes in a row: the candidate and then the voters flush the vote, and both flush it again when it has won. If
//! that takes longer than the election timeout, each election is interrupted by the next one. So a node that has flushed a vote waits
//! for some multiples of the time that this took: it neither asks for pre-votes nor answers them. On a fast disk, that is over long before
//! the election timeout. The same holds for the round trips that the winner needs to connect to the voters.
//!
//! openraft lets a leader campaign again when its transfer has taken one election timeout. It has the longest log, so it would win against
//! a slow successor, and also when it hands over because its entries do not reach the others. So it leaves them time for an election.
//!
//! The grace period only withholds messages, as the network may do at any time, so it cannot affect safety.

use crate::raft_types::VOTE_TIMEOUT;
use konsul_api::sync::lock;
use openraft::Instant;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The number of flushes for which a node waits. Each step of an election takes two at most, and flushes vary.
const GRACE_FLUSHES: u32 = 4;
/// The number of round trips for which it waits in addition: TCP, TLS, the greeting, the first heartbeat, and a reserve.
const GRACE_ROUND_TRIPS: u32 = 6;
/// The number of leases for which a leader that hands over waits in addition. A voter that has seen a longer log campaigns after three.
const HANDOVER_GRACE_LEASES: u32 = 6;
/// A connection that took longer was delayed by something other than distance, such as the lookup of a name.
const ROUND_TRIP_TIME_MAX: Duration = Duration::from_millis(300);
/// The most that [`ElectionGrace::network_time_per_step`] returns.
pub(crate) const NETWORK_TIME_MAX: Duration = ROUND_TRIP_TIME_MAX.saturating_mul(GRACE_ROUND_TRIPS);

/// Tracks whether this node waits for the outcome of an election. Clones share the state. `I` is the clock.
#[derive(Debug, Clone)]
pub struct ElectionGrace<I = openraft_rt_tokio::TokioInstant> {
    election: Arc<Mutex<ElectionPhase<I>>>,
    /// The times that the last TCP connections to each member took, by node id. The shortest one counts, because a busy host delays some.
    round_trips_by_node: Arc<Mutex<BTreeMap<u64, [Duration; 4]>>>,
}

#[derive(Debug)]
enum ElectionPhase<I> {
    None,
    /// This node flushes a vote.
    FlushingVote,
    /// This node waits for a leader of this term or a later one.
    AwaitingLeader {
        term: u64,
        until: I,
    },
    /// This node hands over to a leader of this term or a later one. It answers pre-votes, but asks for none.
    HandingOver {
        term: u64,
        until: I,
    },
}

impl<I> Default for ElectionGrace<I> {
    fn default() -> Self {
        ElectionGrace { election: Arc::new(Mutex::new(ElectionPhase::None)), round_trips_by_node: Arc::default() }
    }
}

impl<I: Instant> ElectionGrace<I> {
    /// Records the time of a round trip to a member.
    pub fn record_round_trip(&self, node_id: u64, took: Duration) {
        let mut round_trips = lock(&self.round_trips_by_node);
        let last = round_trips.entry(node_id).or_insert([ROUND_TRIP_TIME_MAX; _]);
        last.rotate_right(1);
        last[0] = took.min(ROUND_TRIP_TIME_MAX);
    }

    /// Returns the time that one step of an election may spend on the network.
    pub fn network_time_per_step(&self) -> Duration {
        lock(&self.round_trips_by_node).values().filter_map(|last| last.iter().min()).max().copied().unwrap_or_default()
            * GRACE_ROUND_TRIPS
    }

    fn grace_period(&self, flush: Duration) -> Duration {
        flush.saturating_mul(GRACE_FLUSHES).min(VOTE_TIMEOUT) + self.network_time_per_step()
    }

    fn awaiting_leader_phase(&self, term: u64, flush: Duration) -> ElectionPhase<I> {
        ElectionPhase::AwaitingLeader { term, until: I::now() + self.grace_period(flush) }
    }

    /// Runs the flush of a vote of this term, and begins to wait.
    pub async fn flush_vote<T>(&self, term: u64, flush: impl Future<Output = T>) -> T {
        *lock(&self.election) = ElectionPhase::FlushingVote;
        let began = I::now();
        let flushed = flush.await;
        *lock(&self.election) = self.awaiting_leader_phase(term, began.elapsed());
        flushed
    }

    /// Begins to wait for an election that a leader has announced. `flush`: how long a flush takes at present.
    pub fn expect_election(&self, term: u64, flush: Duration) {
        let mut election = lock(&self.election);
        if !election.is_under_way() {
            *election = self.awaiting_leader_phase(term, flush);
        }
    }

    /// Begins to wait for the election that follows a transfer of this node's leadership.
    pub fn hand_over(&self, term: u64, flush: Duration, lease: Duration) {
        let until = I::now() + self.grace_period(flush) + lease * HANDOVER_GRACE_LEASES;
        *lock(&self.election) = ElectionPhase::HandingOver { term, until };
    }

    /// Ends the wait, because the leader of this term has committed an entry. If that leader fails, the next election begins at once.
    pub fn record_leader_established(&self, leader_term: u64) {
        let mut election = lock(&self.election);
        if let ElectionPhase::AwaitingLeader { term, .. } | ElectionPhase::HandingOver { term, .. } = *election
            && term <= leader_term
        {
            *election = ElectionPhase::None;
        }
    }

    /// Returns an error while a pre-vote could interrupt an election.
    pub fn check_pre_vote_allowed(&self) -> Result<(), &'static str> {
        if lock(&self.election).is_under_way() { Err("an election is under way") } else { Ok(()) }
    }

    /// Returns an error while this node must not ask for pre-votes.
    pub fn check_campaign_allowed(&self) -> Result<(), &'static str> {
        self.check_pre_vote_allowed()?;
        let is_handing_over =
            matches!(*lock(&self.election), ElectionPhase::HandingOver { until, .. } if I::now() < until);
        if is_handing_over { Err("this node has handed over its leadership") } else { Ok(()) }
    }
}

impl<I: Instant> ElectionPhase<I> {
    fn is_under_way(&self) -> bool {
        match self {
            ElectionPhase::None | ElectionPhase::HandingOver { .. } => false,
            ElectionPhase::FlushingVote => true,
            ElectionPhase::AwaitingLeader { until, .. } => I::now() < *until,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pre_votes_are_withheld_from_a_vote_flush_until_the_next_leader_is_established() {
        let election_grace: ElectionGrace = ElectionGrace::default();
        assert!(election_grace.check_pre_vote_allowed().is_ok());
        assert!(election_grace.flush_vote(5, async { election_grace.check_pre_vote_allowed() }).await.is_err());
        election_grace.record_leader_established(5);
        assert!(election_grace.check_pre_vote_allowed().is_ok());
        election_grace.expect_election(6, Duration::ZERO);
        assert!(election_grace.check_pre_vote_allowed().is_ok(), "a fast disk needs no patience");
        election_grace.expect_election(6, VOTE_TIMEOUT);
        election_grace.record_leader_established(5);
        assert!(election_grace.check_pre_vote_allowed().is_err(), "that is the leader that hands over");
        election_grace.record_leader_established(6);
        assert!(election_grace.check_pre_vote_allowed().is_ok());
    }

    #[tokio::test]
    async fn a_leader_that_hands_over_answers_pre_votes_but_asks_for_none() {
        let election_grace: ElectionGrace = ElectionGrace::default();
        election_grace.hand_over(6, Duration::ZERO, VOTE_TIMEOUT);
        assert!(election_grace.check_pre_vote_allowed().is_ok());
        assert!(election_grace.check_campaign_allowed().is_err());
        election_grace.record_leader_established(6);
        assert!(election_grace.check_campaign_allowed().is_ok());
        election_grace.hand_over(7, Duration::ZERO, Duration::ZERO);
        assert!(election_grace.check_campaign_allowed().is_ok(), "no other voter has won in time");
    }
}
