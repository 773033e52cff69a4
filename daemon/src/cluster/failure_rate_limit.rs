//! Limits failed attempts of unknown clients: each origin has a few, and must then wait for a while.

use konsul_replication::clock::Timestamp;
use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

/// Number of failed attempts that an origin may make at once.
const FAILURE_BURST_MAX: u32 = 10;
/// Time after which one failed attempt is forgotten.
const DECAY_INTERVAL: Duration = Duration::from_secs(6);
/// Number of origins that are remembered. Beyond it, those with the fewest failures are forgotten.
const ORIGINS_MAX: usize = 4096;

/// Failed attempts by origin: an address, or an address with further details.
#[derive(Debug)]
pub struct FailureRateLimiter<O> {
    failed: HashMap<O, FailureCount>,
}

impl<O> Default for FailureRateLimiter<O> {
    fn default() -> FailureRateLimiter<O> {
        FailureRateLimiter { failed: HashMap::new() }
    }
}

#[derive(Debug, Clone, Copy)]
struct FailureCount {
    count: u32,
    last_decay_at: Timestamp,
}

impl FailureCount {
    /// Returns the count without the failures that are forgotten by now.
    fn decayed(self, now: Timestamp) -> FailureCount {
        let forgotten = now.since(self.last_decay_at).as_nanos() / DECAY_INTERVAL.as_nanos();
        let forgotten = u32::try_from(forgotten).unwrap_or(u32::MAX);
        match self.count.checked_sub(forgotten) {
            None | Some(0) => FailureCount { count: 0, last_decay_at: now },
            Some(count) => FailureCount { count, last_decay_at: self.last_decay_at.plus(DECAY_INTERVAL * forgotten) },
        }
    }
}

impl<O: Eq + Hash> FailureRateLimiter<O> {
    /// Returns whether this origin may try again.
    pub fn may_try(&self, from: &O, now: Timestamp) -> bool {
        self.failed.get(from).is_none_or(|failed| failed.decayed(now).count < FAILURE_BURST_MAX)
    }

    /// Records a failed attempt. Returns true only for the failure with which the origin reaches its limit, and must begin to wait.
    pub fn record_failure(&mut self, from: O, now: Timestamp) -> bool {
        if self.failed.len() >= ORIGINS_MAX && !self.failed.contains_key(&from) {
            self.evict(now);
        }
        let before = match self.failed.get(&from) {
            Some(failed) => failed.decayed(now),
            None => FailureCount { count: 0, last_decay_at: now },
        };
        let count = before.count.saturating_add(1).min(FAILURE_BURST_MAX);
        self.failed.insert(from, FailureCount { count, ..before });
        count == FAILURE_BURST_MAX && before.count < FAILURE_BURST_MAX
    }

    /// Forgets the origins with the fewest failures, until there is space for another one.
    fn evict(&mut self, now: Timestamp) {
        for threshold in 0..=FAILURE_BURST_MAX {
            self.failed.retain(|_, failed| failed.decayed(now).count > threshold);
            if self.failed.len() < ORIGINS_MAX {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn only_an_address_with_many_failures_is_throttled() {
        let (bad, good) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut attempts = FailureRateLimiter::default();
        let tried = (0..1000).filter(|_| {
            let may = attempts.may_try(&bad, at(0));
            attempts.record_failure(bad, at(0));
            may
        });
        assert_eq!(tried.count(), 10);
        assert!(
            attempts.may_try(&good, at(0)) && !attempts.record_failure(bad, at(0)),
            "it has to wait from the tenth failure on"
        );
        assert!(!attempts.may_try(&bad, at(5)) && attempts.may_try(&bad, at(6)));
        attempts.record_failure(bad, at(6));
        assert!(!attempts.may_try(&bad, at(11)) && attempts.may_try(&bad, at(12)));
        assert!(attempts.may_try(&bad, at(3600)));
    }

    #[test]
    fn the_number_of_remembered_addresses_is_bounded() {
        let mut attempts = FailureRateLimiter::default();
        let guesser = IpAddr::from([10, 0, 0, 1]);
        for _ in 0..20 {
            attempts.record_failure(guesser, at(0));
        }
        for n in 0..10_000u32 {
            attempts.record_failure(IpAddr::from((0x0b00_0000 + n).to_be_bytes()), at(0));
        }
        assert!(attempts.failed.len() <= ORIGINS_MAX);
        assert!(!attempts.may_try(&guesser, at(0)), "who guesses most is forgotten last");
    }
}
