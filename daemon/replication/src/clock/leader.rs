//! The time by which a leader judges the silence of others. It stands still while they could not have reached the leader.
//!
//! The clock stops by itself unless the leader keeps it running. So one rule covers a lost majority and a paused process, and no reader has
//! to notice either of them first.

use super::{Clock, Timestamp};
use konsul_api::sync::lock;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long the clock runs after the last sign of contact. No more than this counts of an interruption.
const RUN_TIME: Duration = Duration::from_millis(500);

/// A clock that never runs faster than the [`Clock`] of the process. Clones show the same time.
#[derive(Debug, Clone)]
pub struct LeaderClock {
    clock: Clock,
    run: Arc<Mutex<Run>>,
}

#[derive(Debug, Clone, Copy)]
struct Run {
    stops_at: Timestamp,
    /// The total time for which the clock stood still before this run.
    stopped_time: Duration,
}

impl LeaderClock {
    pub fn start(clock: Clock) -> LeaderClock {
        let run = Run { stops_at: clock.now().plus(RUN_TIME), stopped_time: Duration::ZERO };
        LeaderClock { clock, run: Arc::new(Mutex::new(run)) }
    }

    /// Records that the leader is in contact with its majority now.
    pub fn keep_running(&self) {
        lock(&self.run).extend(self.clock.now());
    }

    pub fn is_running(&self) -> bool {
        self.clock.now() < lock(&self.run).stops_at
    }

    pub fn now(&self) -> Timestamp {
        lock(&self.run).time_at(self.clock.now())
    }
}

impl Run {
    fn extend(&mut self, now: Timestamp) {
        self.stopped_time += now.since(self.stops_at);
        self.stops_at = now.plus(RUN_TIME);
    }

    fn time_at(self, now: Timestamp) -> Timestamp {
        Timestamp::from_start(now.min(self.stops_at).since_clock_start().saturating_sub(self.stopped_time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_runs_through_short_lapses_and_stands_still_during_long_ones() {
        let at = |ms| Timestamp::from_start(Duration::from_millis(ms));
        let mut run = Run { stops_at: at(500), stopped_time: Duration::ZERO };
        for (contact_ms, expected_ms) in [(100, 100), (600, 600), (60_000, 1_100), (60_100, 1_200), (62_000, 1_700)] {
            assert_eq!(run.time_at(at(contact_ms)), at(expected_ms), "before the contact is noticed");
            run.extend(at(contact_ms));
            assert_eq!(run.time_at(at(contact_ms)), at(expected_ms));
        }
    }
}
