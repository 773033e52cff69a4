//! A point in simulated time.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

/// A point in simulated time. The clocks of all nodes agree, until one is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SimInstant(pub(super) Duration);

impl SimInstant {
    /// The beginning of a run. openraft subtracts timeouts from the current time, so it is not zero.
    pub(super) const START: SimInstant = SimInstant(Duration::from_secs(86_400));
}

impl Add<Duration> for SimInstant {
    type Output = SimInstant;

    fn add(self, duration: Duration) -> SimInstant {
        SimInstant(self.0 + duration)
    }
}

impl Sub<Duration> for SimInstant {
    type Output = SimInstant;

    fn sub(self, duration: Duration) -> SimInstant {
        SimInstant(self.0 - duration)
    }
}

/// Saturates at zero, like the instant of the standard library.
impl Sub for SimInstant {
    type Output = Duration;

    fn sub(self, earlier: SimInstant) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        self.0 += duration;
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        self.0 -= duration;
    }
}
