//! The cluster clock, which this node continues from the entries that it has applied.
//!
//! A leader assigns times to each command. Its cluster clock is never behind an entry that it has applied. It advances with the monotonic
//! time of the host, whatever the date there is.

use crate::clock::{Clock, Timestamp};
use konsul_api::sync::lock;
use konsul_state::{CommandTimes, StateError, View, prepend_times};
use std::sync::Mutex;
use std::time::Duration;

/// The cluster clock of one node.
#[derive(Debug)]
pub struct ClusterClock {
    clock: Clock,
    last_applied: Mutex<LastApplied>,
}

#[derive(Debug, Clone, Copy, Default)]
struct LastApplied {
    time: ClusterTime,
    /// The date of the newest applied entry, in milliseconds since 1970; 0: it has none.
    wall_ms: u64,
    cluster_version: u32,
}

/// Continues the cluster clock from the newest entry by the time that has passed on this host.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClusterTime {
    /// The cluster clock at `observed_at`.
    cluster_ms: u64,
    observed_at: Timestamp,
}

impl ClusterClock {
    /// Starts the clock at zero. [`ClusterClock::load_from_view`] then sets it from the state.
    pub(super) fn start() -> ClusterClock {
        ClusterClock { clock: Clock::start(), last_applied: Mutex::default() }
    }

    /// Takes the times and the cluster version from a view of the state.
    pub(super) fn load_from_view(&self, view: &View) -> Result<(), StateError> {
        let version = view.cluster_version()?;
        let times = view.last_command_times()?;
        self.last_applied().cluster_version = version;
        self.advance_to(times);
        Ok(())
    }

    /// Returns the cluster version as of the last applied entry. Reads only a cached value.
    pub fn cluster_version(&self) -> u32 {
        self.last_applied().cluster_version
    }

    /// Advances the clock to the times of an applied entry.
    pub(super) fn advance_to(&self, times: CommandTimes) {
        let now = self.clock.now();
        let mut last = self.last_applied();
        last.time.advance_to(times.cluster_ms, now);
        last.wall_ms = times.wall_ms;
    }

    /// Returns the age of the newest applied entry by the date of this host; `None`: the entry has no date.
    pub fn newest_entry_age(&self) -> Option<Duration> {
        let wall_ms = self.last_applied().wall_ms;
        (wall_ms > 0).then(|| Duration::from_millis(self.clock.wall().as_millis().saturating_sub(wall_ms)))
    }

    /// Returns the current times.
    pub fn now(&self) -> CommandTimes {
        let cluster_ms = self.last_applied().time.cluster_ms_at(self.clock.now());
        CommandTimes { wall_ms: self.clock.wall().as_millis(), cluster_ms }
    }

    /// Returns the log entry for a command that is accepted now.
    pub fn stamped_entry(&self, command: &[u8]) -> Vec<u8> {
        prepend_times(self.now(), command)
    }

    fn last_applied(&self) -> std::sync::MutexGuard<'_, LastApplied> {
        lock(&self.last_applied)
    }
}

impl ClusterTime {
    /// Returns the cluster clock at `now`.
    pub fn cluster_ms_at(self, now: Timestamp) -> u64 {
        self.cluster_ms.saturating_add(now.as_millis().saturating_sub(self.observed_at.as_millis()))
    }

    /// Advances the clock to that of an applied entry.
    pub fn advance_to(&mut self, cluster_ms: u64, now: Timestamp) {
        // This node may have been ahead: the clock never goes back.
        if cluster_ms > self.cluster_ms_at(now) {
            *self = ClusterTime { cluster_ms, observed_at: now };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_continues_from_the_newest_entry_and_never_goes_back() {
        let clock = ClusterClock::start();
        clock.advance_to(CommandTimes { wall_ms: 1, cluster_ms: 50_000 });
        assert!((50_000..60_000).contains(&clock.now().cluster_ms));
        clock.advance_to(CommandTimes { wall_ms: 2, cluster_ms: 7 });
        assert!(clock.now().cluster_ms >= 50_000);
    }
}
