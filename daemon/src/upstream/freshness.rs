//! Decides how old a response of a server is, and which of two responses to one request is the newer one.

use konsul_state::Index;
use std::time::{Duration, Instant};

/// A server with a leader catches up within this time. If its state is still lower then, the cluster was recovered from an older state.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(10);

/// The origin of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// The index of a state that has this response; `None`: the server does not report it, or has it from another datacenter.
    pub state_index: Option<Index>,
    /// Whether the server had a leader.
    pub has_leader: bool,
    /// How long the server had not heard a leader when it answered.
    pub leader_contact_age: Duration,
    pub received_at: Instant,
}

impl Freshness {
    /// Returns for how long the leader may have had another response.
    pub fn age(&self, now: Instant) -> Duration {
        self.leader_contact_age.saturating_add(now.saturating_duration_since(self.received_at))
    }

    /// Returns the freshness of a response whose changes a server reports. It was still current when that server last showed that it has a
    /// leader. `silence`: the time since then.
    pub fn renewed_by_leader_contact(self, now: Instant, silence: Option<Duration>) -> Freshness {
        match silence.and_then(|silence| now.checked_sub(silence)) {
            Some(heard) if heard > self.received_at => {
                Freshness { has_leader: true, leader_contact_age: Duration::ZERO, received_at: heard, ..self }
            }
            Some(_) | None => self,
        }
    }

    /// Returns whether this response comes from an earlier state than one that was received before it.
    pub fn is_behind(&self, known: &Freshness) -> bool {
        let Some((own_index, known_index)) = self.state_index.zip(known.state_index) else {
            return !self.has_leader && self.age(self.received_at) > known.age(self.received_at);
        };
        let is_recovered =
            self.has_leader && self.received_at.saturating_duration_since(known.received_at) > CATCH_UP_TIME_MAX;
        own_index < known_index && !is_recovered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn the_age_of_a_response_includes_the_lag_of_its_server_behind_the_leader() {
        let received_at = Instant::now();
        let response = Freshness { state_index: None, has_leader: false, leader_contact_age: 15 * SECOND, received_at };
        let now = received_at + 4 * SECOND;
        assert_eq!(response.age(now), 19 * SECOND);
        for (silence, expected) in [(None, 19), (Some(12), 19), (Some(3), 3)] {
            assert_eq!(
                response.renewed_by_leader_contact(now, silence.map(Duration::from_secs)).age(now),
                expected * SECOND
            );
        }
    }

    #[test]
    fn a_response_without_an_index_and_a_leader_is_outdated_if_it_is_older() {
        let received_at = Instant::now();
        let known = Freshness { state_index: None, has_leader: true, leader_contact_age: 5 * SECOND, received_at };
        for (has_leader, age_s, expected) in [(false, 6, true), (false, 4, false), (true, 6, false)] {
            let response = Freshness { has_leader, leader_contact_age: age_s * SECOND, ..known };
            assert_eq!(response.is_behind(&known), expected, "{response:?}");
        }
    }

    #[test]
    fn a_response_with_a_lower_index_is_outdated_unless_it_is_much_later_and_has_a_leader() {
        let known = Freshness {
            state_index: Some(Index::new(7)),
            has_leader: true,
            leader_contact_age: Duration::ZERO,
            received_at: Instant::now(),
        };
        for (state, has_leader, later_s, expected) in [
            (Some(6), true, 1, true),
            (Some(6), false, 3_600, true),
            (Some(6), true, 11, false),
            (Some(7), false, 1, false),
            (None, false, 1, false),
        ] {
            let received_at = known.received_at + later_s * SECOND;
            let response = Freshness { state_index: state.map(Index::new), has_leader, received_at, ..known };
            assert_eq!(response.is_behind(&known), expected, "{response:?}");
        }
    }
}
