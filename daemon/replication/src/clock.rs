//! Time as a value: monotonic timestamps since the start of the process, and the wall clock.
//!
//! Functions that decide by time take a [`Timestamp`], so that tests control the time. Only the owners of loops read the [`Clock`].

pub mod leader;
pub mod rate;
pub mod slots;
pub mod ticks;

use konsul_api::time::millis;
use rustix::time::{ClockId, clock_gettime};
use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A time in this process: nanoseconds since the start of its clock. It never goes back, and has no meaning in other processes. The
/// time while the machine is suspended counts, because it also passes for other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timestamp(u64);

/// A time for people and other hosts: milliseconds since 1970 (UTC). It may jump, also backwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct WallMs(u64);

/// The source of timestamps. It is created once, in `main`, and its copies have the same origin.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// The time from the boot of the machine to the start of this clock.
    uptime_at_start: Duration,
}

/// Determines whether ages that other clocks measured are reliable. Most clocks stop while the machine is suspended.
#[derive(Debug, Clone, Copy)]
pub struct SuspendDetector {
    /// How long the machine had been suspended at the last check.
    total_suspended_time: Duration,
    /// The time, without suspensions, at which a check noticed a new suspension.
    detected_at: Option<Duration>,
}

/// Reading two clocks takes a moment. No machine is suspended for less than this.
const SUSPEND_THRESHOLD: Duration = Duration::from_millis(10);

fn read_system_clock(clock: ClockId) -> Duration {
    let now = clock_gettime(clock);
    // Neither value is ever negative.
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}

impl SuspendDetector {
    pub fn start() -> SuspendDetector {
        let awake = read_system_clock(ClockId::Monotonic);
        SuspendDetector {
            total_suspended_time: read_system_clock(ClockId::Boottime).saturating_sub(awake),
            detected_at: None,
        }
    }

    /// Returns whether the machine was not suspended during this time before now.
    pub fn was_awake_for(&mut self, age: Duration) -> bool {
        let awake = read_system_clock(ClockId::Monotonic);
        self.was_awake_given_clocks(age, awake, read_system_clock(ClockId::Boottime))
    }

    fn was_awake_given_clocks(&mut self, age: Duration, awake: Duration, booted: Duration) -> bool {
        let suspended = booted.saturating_sub(awake);
        if suspended > self.total_suspended_time + SUSPEND_THRESHOLD {
            self.total_suspended_time = suspended;
            self.detected_at = Some(awake);
        }
        self.detected_at.is_none_or(|noticed| awake.saturating_sub(age) > noticed)
    }
}

impl Clock {
    /// Creates a clock that starts at zero.
    pub fn start() -> Clock {
        Clock { uptime_at_start: read_system_clock(ClockId::Boottime) }
    }

    /// Returns the time since the start.
    pub fn now(&self) -> Timestamp {
        Timestamp::from_start(read_system_clock(ClockId::Boottime).saturating_sub(self.uptime_at_start))
    }

    /// Returns the wall-clock time. A clock before 1970 reads 0. That is as wrong, and no decision depends on it.
    pub fn wall(&self) -> WallMs {
        WallMs(millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()))
    }
}

impl Timestamp {
    /// Returns the timestamp this long after the start.
    pub fn from_start(elapsed: Duration) -> Timestamp {
        // 2^64 ns are 584 years.
        Timestamp(u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Returns the time since the start.
    pub fn since_clock_start(self) -> Duration {
        Duration::from_nanos(self.0)
    }

    /// Returns the nanoseconds since the start, for storage in an atomic.
    pub fn as_nanos(self) -> u64 {
        self.0
    }

    /// The inverse of [`Timestamp::as_nanos`].
    pub fn from_nanos(nanos: u64) -> Timestamp {
        Timestamp(nanos)
    }

    /// Returns the milliseconds since the start.
    pub fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }

    /// Returns the time since `earlier`, or zero if that is not earlier: two threads may read the clock in either order.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns a later timestamp.
    #[must_use]
    pub fn plus(self, later: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(Timestamp::from_start(later).0))
    }
}

impl WallMs {
    /// Returns the milliseconds since 1970.
    pub fn as_millis(self) -> u64 {
        self.0
    }

    /// The inverse of [`WallMs::as_millis`].
    pub fn from_millis(millis: u64) -> WallMs {
        WallMs(millis)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} after start", self.since_clock_start())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_is_monotonic() {
        let clock = Clock::start();
        let first = clock.now();
        let second = clock.now();
        assert!(second >= first, "{second} < {first}");
        assert_eq!(Timestamp::default().since(second), Duration::ZERO, "the future is not a negative past");
    }

    #[test]
    fn an_age_that_spans_a_suspension_is_not_trusted() {
        let at = Duration::from_secs;
        let mut clock = SuspendDetector { total_suspended_time: at(1), detected_at: None };
        assert!(clock.was_awake_given_clocks(at(5), at(100), at(101)));
        // An hour passed, but the clock that measured the age was stopped.
        assert!(!clock.was_awake_given_clocks(at(1), at(101), at(3702)));
        assert!(!clock.was_awake_given_clocks(at(3), at(103), at(3704)));
        assert!(clock.was_awake_given_clocks(at(1), at(103), at(3704)));
    }

    #[test]
    fn copies_of_a_clock_agree_on_the_origin() {
        let clock = Clock::start();
        let copy = clock;
        assert_eq!(clock.uptime_at_start, copy.uptime_at_start);
    }

    #[test]
    fn arithmetic_saturates_instead_of_wrapping() {
        let last = Timestamp::from_nanos(u64::MAX);
        assert_eq!(last.plus(Duration::from_secs(1)), last);
        assert_eq!(Timestamp::from_start(Duration::MAX), last);
        assert_eq!(Timestamp::from_nanos(5_000_000).plus(Duration::from_millis(3)).as_millis(), 8);
    }

    #[test]
    fn the_wall_clock_is_in_this_century() {
        let year_2020 = WallMs::from_millis(1_577_836_800_000);
        let year_2120 = WallMs::from_millis(4_733_510_400_000);
        let now = Clock::start().wall();
        assert!(now > year_2020 && now < year_2120, "{} ms", now.as_millis());
    }
}
