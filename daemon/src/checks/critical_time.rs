//! Decides when a check has been critical for longer than `DeregisterCriticalServiceAfter` allows.
//!
//! The time starts with the first failure, and again at each registration. It also starts again after an outage of the servers, which may
//! have caused the failure, or kept the application from reporting. A new process starts it again, too, so it never includes a reboot.

use std::time::Duration;
use tokio::time::Instant;

/// The minimum of `DeregisterCriticalServiceAfter`, as in Consul.
const CRITICAL_TIME_MIN: Duration = Duration::from_secs(60);
/// A longer time without a leader is an outage. An election is shorter, and must not keep dead instances.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(10);

/// The time for which one check has failed without interruption.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CriticalTimer {
    /// `None`: the check does not fail.
    since: Option<Instant>,
}

impl CriticalTimer {
    /// Records a result of the check.
    pub(super) fn record(&mut self, has_failed: bool, now: Instant) {
        if !has_failed {
            self.since = None;
        } else if self.since.is_none() {
            self.since = Some(now);
        }
    }

    /// Starts the time again, because the check was registered.
    pub(super) fn restart(&mut self, now: Instant) {
        if self.since.is_some() {
            self.since = Some(now);
        }
    }

    /// Returns whether the check had failed for `limit` when this host last saw a leader. A limit of zero is never reached.
    pub(super) fn has_reached(self, limit: Duration, period: LeaderPeriod) -> bool {
        let Some(since) = self.since else { return false };
        let failed_for = period.last_seen.saturating_duration_since(since.max(period.began));
        !limit.is_zero() && failed_for >= limit.max(CRITICAL_TIME_MIN)
    }
}

/// The time since the last outage, in which this host was able to report.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeaderPeriod {
    began: Instant,
    last_seen: Instant,
}

impl LeaderPeriod {
    pub(super) fn beginning(now: Instant) -> LeaderPeriod {
        LeaderPeriod { began: now, last_seen: now }
    }

    /// Records that this host has a leader. A process that was frozen has a gap, like one without a leader.
    pub(super) fn record_leader(&mut self, now: Instant) {
        if now.saturating_duration_since(self.last_seen) > OUTAGE_THRESHOLD {
            self.began = now;
        }
        self.last_seen = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Event::{Fails, LeaderBack, LeaderLost, Passes, Registered};

    #[derive(Debug, Clone, Copy)]
    enum Event {
        Fails,
        Passes,
        Registered,
        LeaderLost,
        LeaderBack,
    }

    /// Returns the second in which the limit is reached, if that happens within ten minutes.
    fn second_of_removal(limit_s: u64, events: &[(u64, Event)]) -> Option<u64> {
        let start = Instant::now();
        let mut timer = CriticalTimer::default();
        let mut period = LeaderPeriod::beginning(start);
        let mut has_leader = true;
        (0..600).find(|second| {
            let now = start + Duration::from_secs(*second);
            for (_, event) in events.iter().filter(|(at, _)| at == second) {
                match event {
                    Fails => timer.record(true, now),
                    Passes => timer.record(false, now),
                    Registered => timer.restart(now),
                    LeaderLost => has_leader = false,
                    LeaderBack => has_leader = true,
                }
            }
            if has_leader {
                period.record_leader(now);
            }
            timer.has_reached(Duration::from_secs(limit_s), period)
        })
    }

    #[test]
    fn only_an_uninterrupted_failure_since_the_last_registration_and_outage_reaches_the_limit() {
        type Events = &'static [(u64, Event)];
        let table: [(&str, u64, Events, Option<u64>); 13] = [
            ("dead", 90, &[(5, Fails)], Some(95)),
            ("fails repeatedly", 60, &[(5, Fails), (30, Fails), (60, Fails)], Some(65)),
            ("below the minimum", 1, &[(5, Fails)], Some(65)),
            ("no limit", 0, &[(5, Fails)], None),
            ("no result", 60, &[(5, Registered)], None),
            ("recovers", 60, &[(0, Fails), (59, Passes)], None),
            ("flaps", 60, &[(0, Fails), (50, Passes), (50, Fails)], Some(110)),
            ("registers and stays dead", 60, &[(0, Fails), (55, Registered)], Some(115)),
            ("registers and starts slowly", 60, &[(0, Fails), (55, Registered), (110, Passes)], None),
            ("election", 60, &[(0, Fails), (30, LeaderLost), (38, LeaderBack)], Some(60)),
            ("election at the limit", 60, &[(0, Fails), (58, LeaderLost), (64, LeaderBack)], Some(64)),
            ("outage", 60, &[(0, Fails), (55, LeaderLost), (200, LeaderBack)], Some(260)),
            ("recovers after an outage", 60, &[(0, LeaderLost), (1, Fails), (200, LeaderBack), (250, Passes)], None),
        ];
        for (name, limit_s, events, expected) in table {
            assert_eq!(second_of_removal(limit_s, events), expected, "{name}");
        }
    }
}
