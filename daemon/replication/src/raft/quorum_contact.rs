//! Decides whether a leader is in contact with its majority, and whether it sends heartbeats. The simulator runs the same code.
//!
//! An acknowledgement counts for the lease from the time of its request, and openraft has one heartbeat in flight for each member. So the
//! newest acknowledgement is up to two round trips old, and between distant members the lease has short gaps although nothing fails.
//! Requests wait for the end of a gap. Contact outlasts the lease by a grace period that follows the distance, so that a gap ends neither
//! the heartbeats nor the duties of the leader. No read and no renewal of a session relies on contact.
//!
//! A leader without contact falls silent. Otherwise the members that still hear it would refuse to vote for another one.

use openraft::Instant;
use std::time::Duration;

/// A new leader sends heartbeats for this many leases without an acknowledgement, because it has to connect first.
const CONNECT_GRACE_LEASES: u32 = 3;
/// A leader without contact is silent for this many leases, which is enough for an election. Then it tries again for as long.
const HEARTBEAT_PAUSE_LEASES: u32 = 2;

/// The contact of a leader with its majority. `I` is the clock.
#[derive(Debug)]
pub struct QuorumContact<I = openraft_rt_tokio::TokioInstant> {
    lease: Duration,
    term: Option<TermContact<I>>,
}

#[derive(Debug)]
struct TermContact<I> {
    number: u64,
    /// The time of the newest request that a majority has acknowledged.
    acked_request_at: Option<I>,
    contact_until: I,
}

impl<I: Instant> QuorumContact<I> {
    pub fn new(lease: Duration) -> QuorumContact<I> {
        QuorumContact { lease, term: None }
    }

    /// Records the newest request that a majority has acknowledged in the term `number`; `acked` is the time at which it was sent. Returns
    /// by how much the contact outlasts the lease.
    pub fn record_quorum_ack(&mut self, number: u64, acked: Option<I>, now: I) -> Duration {
        self.term.take_if(|term| term.number != number);
        let connect_deadline = now + self.lease * CONNECT_GRACE_LEASES;
        let new_term = TermContact { number, acked_request_at: None, contact_until: connect_deadline };
        let term = self.term.get_or_insert(new_term);
        let Some(acked) = acked else { return Duration::ZERO };
        debug_assert!(acked <= now, "an acknowledgement counts from the time of its request, which has passed");
        let delay = now.saturating_duration_since(acked);
        let is_new = term.acked_request_at != Some(acked);
        term.acked_request_at = Some(acked);
        // A leader whose acknowledgements are always too late for a lease can do nothing, and has to give way.
        if is_new && delay < self.lease {
            term.contact_until = now + delay + self.lease;
        }
        let lease_end = acked + self.lease;
        term.contact_until.saturating_duration_since(lease_end)
    }

    /// Whether the leader of the last observed term sends heartbeats at this time.
    pub fn sends_heartbeats(&self, now: I) -> bool {
        let Some(term) = &self.term else { return true };
        if now < term.contact_until {
            return true;
        }
        // Without contact, silent periods alternate with attempts, and the first period is silent.
        let without_contact = now.saturating_duration_since(term.contact_until);
        let period_number = without_contact.as_nanos() / (self.lease * HEARTBEAT_PAUSE_LEASES).as_nanos();
        period_number % 2 == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft_rt_tokio::TokioInstant;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_grace_period_is_twice_the_round_trip_time_and_heartbeats_pause_when_it_ends() {
        let start = TokioInstant::now();
        let at = |ms: u32| start + MS * ms;
        for (round_trip, grace) in [(1, 2), (150, 300)] {
            let mut contact = QuorumContact::new(MS * 350);
            assert_eq!(contact.record_quorum_ack(1, Some(at(0)), at(round_trip)), MS * grace);
            assert_eq!(contact.record_quorum_ack(1, Some(at(0)), at(300)), MS * grace, "the same acknowledgement");
            let end = 350 + grace;
            let sends = [end - 1, end, end + 699, end + 700].map(|ms| contact.sends_heartbeats(at(ms)));
            assert_eq!(sends, [true, false, false, true]);
        }
    }

    #[test]
    fn an_acknowledgement_too_late_for_a_lease_does_not_count_as_quorum_contact() {
        let start = TokioInstant::now();
        let at = |ms: u32| start + MS * ms;
        let mut contact = QuorumContact::new(MS * 350);
        contact.record_quorum_ack(1, Some(at(0)), at(0));
        assert_eq!(contact.record_quorum_ack(1, Some(at(100)), at(450)), Duration::ZERO);
        assert!(!contact.sends_heartbeats(at(450)));
        contact.record_quorum_ack(2, None, at(500));
        assert!(contact.sends_heartbeats(at(1_500)), "a new leader has time to connect");
    }
}
