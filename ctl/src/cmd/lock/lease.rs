//! The times that keep two holders apart.
//!
//! A holder relies on its lock for `trust` after it has sent its last successful renewal, and then needs `stop_time` to stop its work. The
//! servers keep others from its key for two TTLs after that renewal, however the lock ends, so one inequality suffices:
//!
//! ```text
//! 2 × TTL of the session  ≥  trust + stop_time + KILL_MARGIN
//! ```

use rustix::time::{ClockId, clock_gettime};
use std::{ops::Add, time::Duration};

/// Time for SIGKILL to take effect.
const KILL_MARGIN: Duration = Duration::from_secs(1);
/// Servers cap a lock delay at this time.
pub(super) const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);
/// The shortest TTL that every server accepts.
pub(super) const TTL_MIN: Duration = Duration::from_secs(10);
/// Interval between two renewals of a session that holds a lock. An outage that is shorter than `trust` minus this time stops nothing.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The timers of the runtime stand still during a suspend, so a sleep reads the clock again after this time.
const CLOCK_READ_INTERVAL: Duration = Duration::from_millis(500);

/// How long a holder may work without contact, and how long it then needs to stop.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lease {
    pub(super) trust: Duration,
    pub(super) stop_time: Duration,
}

impl Lease {
    /// Returns the time after a renewal by which its holder has stopped.
    pub(super) fn stops_within(self) -> Duration {
        self.trust + self.stop_time + KILL_MARGIN
    }

    /// Returns the lock delay that covers the stop before cluster version 8.
    pub(super) fn lock_delay(self) -> Duration {
        self.stops_within().min(LOCK_DELAY_MAX)
    }

    pub(super) fn session_ttl(self) -> Duration {
        (self.stops_within() / 2).max(TTL_MIN)
    }

    /// Returns the TTL of a session with a lock delay. It only has to outlast `trust`, and any further time would delay a takeover.
    pub(super) fn session_ttl_with_lock_delay(self) -> Duration {
        (self.trust / 2 + RENEWAL_INTERVAL).max(TTL_MIN)
    }
}

/// A point in time since the boot. Unlike `Instant`, it includes suspends, and another process can read it from a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Uptime(Duration);

impl Uptime {
    pub(super) fn now() -> Uptime {
        Uptime(clock_gettime(ClockId::Boottime).try_into().expect("the time since the boot is not negative"))
    }

    pub(super) fn parse(milliseconds: &str) -> Option<Uptime> {
        Some(Uptime(Duration::from_millis(milliseconds.parse().ok()?)))
    }

    pub(super) fn to_text(self) -> String {
        self.0.as_millis().to_string()
    }

    /// Returns the time until then, or zero.
    pub(super) fn remaining(self) -> Duration {
        self.0.saturating_sub(Uptime::now().0)
    }

    pub(super) async fn sleep_until(self) {
        while !self.remaining().is_zero() {
            tokio::time::sleep(self.remaining().min(CLOCK_READ_INTERVAL)).await;
        }
    }
}

impl Add<Duration> for Uptime {
    type Output = Uptime;

    fn add(self, duration: Duration) -> Uptime {
        Uptime(self.0.saturating_add(duration))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::command, super::holder, *};

    #[test]
    fn with_the_defaults_a_power_cut_costs_24_s() {
        for lease in [command::LEASE, holder::LEASE] {
            assert_eq!(2 * lease.session_ttl(), Duration::from_secs(24), "{lease:?}");
        }
    }

    #[test]
    fn a_session_outlasts_the_work_of_its_holder() {
        for seconds in [10, 11, 19, 45, 600, 24 * 3600] {
            let lease = Lease { trust: Duration::from_secs(seconds), ..holder::LEASE };
            assert!(2 * lease.session_ttl() > lease.trust + lease.stop_time, "{lease:?}");
            assert!(2 * lease.session_ttl_with_lock_delay() > lease.trust + RENEWAL_INTERVAL, "{lease:?}");
        }
    }
}
