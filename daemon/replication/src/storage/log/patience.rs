//! Gives an election the time that it needs on slow disks.
//!
//! An election takes four flushes in a row: the candidate and then the voters flush the vote, and both flush it again when it has won. If
//! that takes longer than the election timeout, each election is interrupted by the next one. So a node that has flushed a vote is patient
//! for some multiples of the time that this took: it neither asks for pre-votes nor answers them. On a fast disk, that is over long before
//! the election timeout.
//!
//! Patience only withholds messages, as the network may do at any time, so it cannot affect safety.

use crate::raft_types::VOTE_TIMEOUT;
use konsul_api::sync::lock;
use openraft::Instant;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The number of flushes for which a node is patient. Each step of an election takes two at most, and flushes vary.
const FLUSHES: u32 = 4;

/// Tracks whether this node waits for the outcome of an election. Clones share the state. `I` is the clock.
#[derive(Debug, Clone)]
pub struct Patience<I = openraft_rt_tokio::TokioInstant>(Arc<Mutex<Election<I>>>);

#[derive(Debug)]
enum Election<I> {
    None,
    /// This node flushes a vote.
    Flushing,
    /// This node waits for a leader of this term or a later one.
    Awaited {
        term: u64,
        until: I,
    },
}

impl<I> Default for Patience<I> {
    fn default() -> Self {
        Patience(Arc::new(Mutex::new(Election::None)))
    }
}

impl<I: Instant> Patience<I> {
    /// Runs the flush of a vote of this term, and begins to wait.
    pub async fn flush_vote<T>(&self, term: u64, flush: impl Future<Output = T>) -> T {
        *lock(&self.0) = Election::Flushing;
        let began = I::now();
        let flushed = flush.await;
        *lock(&self.0) = Election::awaited(term, began.elapsed());
        flushed
    }

    /// Begins to wait for an election that a leader has announced. `flush`: how long a flush takes at present.
    pub fn expect(&self, term: u64, flush: Duration) {
        let mut election = lock(&self.0);
        if !election.is_under_way() {
            *election = Election::awaited(term, flush);
        }
    }

    /// Ends the wait, because the leader of this term has committed an entry. If that leader fails, the next election begins at once.
    pub fn established(&self, leader_term: u64) {
        let mut election = lock(&self.0);
        if matches!(*election, Election::Awaited { term, .. } if term <= leader_term) {
            *election = Election::None;
        }
    }

    /// Returns an error while a pre-vote could interrupt an election.
    pub fn allow_pre_vote(&self) -> Result<(), &'static str> {
        if lock(&self.0).is_under_way() { Err("an election is under way") } else { Ok(()) }
    }
}

impl<I: Instant> Election<I> {
    fn awaited(term: u64, flush: Duration) -> Election<I> {
        Election::Awaited { term, until: I::now() + flush.saturating_mul(FLUSHES).min(VOTE_TIMEOUT) }
    }

    fn is_under_way(&self) -> bool {
        match self {
            Election::None => false,
            Election::Flushing => true,
            Election::Awaited { until, .. } => I::now() < *until,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_is_patient_while_it_flushes_a_vote_and_until_the_next_leader_is_established() {
        let patience: Patience = Patience::default();
        assert!(patience.allow_pre_vote().is_ok());
        assert!(patience.flush_vote(5, async { patience.allow_pre_vote() }).await.is_err());
        patience.established(5);
        assert!(patience.allow_pre_vote().is_ok());
        patience.expect(6, Duration::ZERO);
        assert!(patience.allow_pre_vote().is_ok(), "a fast disk needs no patience");
        patience.expect(6, VOTE_TIMEOUT);
        patience.established(5);
        assert!(patience.allow_pre_vote().is_err(), "that is the leader that hands over");
        patience.established(6);
        assert!(patience.allow_pre_vote().is_ok());
    }
}
