//! Judges a series of samples of one pulse: the thread is alive, slow or stalled.
//!
//! Flushing a disk may take many seconds, and a restart would not make it faster. A thread that waits for a disk is therefore slow,
//! not stalled. A thread is stalled if it has work, does not wait for a disk and does not run. Only a restart helps then.

use super::pulse::Sample;
use std::time::{Duration, Instant};

/// A wait for a disk is reported after this time.
pub(super) const SLOW_THRESHOLD: Duration = Duration::from_secs(2);
/// After this time, a disk will never answer, and a running computation will never end.
const HANG_THRESHOLD: Duration = Duration::from_secs(300);

/// The state of a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Alive,
    /// The thread waits for a disk.
    Slow {
        since: Duration,
    },
    /// The thread has work, but makes no progress.
    Stalled {
        since: Duration,
    },
}

/// Judges one pulse over time.
#[derive(Debug)]
pub(super) struct ProgressMonitor {
    /// How long a thread with work may make no progress.
    stall_timeout: Duration,
    done: u64,
    progress: Instant,
    switches: Option<u64>,
    inactive_since: Option<Instant>,
}

impl ProgressMonitor {
    pub(super) fn new(stall_timeout: Duration, now: Instant) -> ProgressMonitor {
        ProgressMonitor { stall_timeout, done: 0, progress: now, switches: None, inactive_since: None }
    }

    /// Judges a new sample. `disk_waits` returns whether any thread of this process waits for a disk. It is called only for a pulse
    /// that does not belong to a single thread.
    pub(super) fn check(&mut self, seen: &Sample, now: Instant, disk_waits: impl FnOnce() -> bool) -> Verdict {
        let moved = self.has_run(seen);
        if seen.done >= seen.requested || seen.done != self.done {
            (self.done, self.progress, self.inactive_since) = (seen.done, now, None);
            return Verdict::Alive;
        }
        let since = now.duration_since(self.progress);
        let waits_for_disk = match seen.thread {
            Some(thread) if matches!(thread.state, 't' | 'T') => false,
            Some(thread) => thread.state == 'D' || seen.in_io,
            None => since >= SLOW_THRESHOLD && disk_waits(),
        };
        if waits_for_disk || moved {
            self.inactive_since = None;
        } else {
            self.inactive_since.get_or_insert(now);
        }
        let stands_still = self.inactive_since.is_some_and(|still| now.duration_since(still) >= self.stall_timeout);
        match since {
            since if stands_still || since >= HANG_THRESHOLD => Verdict::Stalled { since },
            since if waits_for_disk && since >= SLOW_THRESHOLD => Verdict::Slow { since },
            _ => Verdict::Alive,
        }
    }

    /// Returns whether the thread has run since the last sample, or is running now.
    fn has_run(&mut self, seen: &Sample) -> bool {
        let Some(thread) = seen.thread else { return false };
        let before = self.switches.replace(thread.switches);
        before != Some(thread.switches) || thread.state == 'R'
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::systemd::pulse::Thread;

    /// Takes one sample each second of a pulse with one pending task. Returns the last verdict.
    fn after(seconds: u64, seen: impl Fn(u64) -> Sample, disk_waits: bool) -> Verdict {
        let began = Instant::now();
        let mut judge = ProgressMonitor::new(Duration::from_secs(5), began);
        let looks = (0..=seconds).map(|s| judge.check(&seen(s), began + Duration::from_secs(s), || disk_waits));
        looks.last().unwrap()
    }

    fn sample(state: char, switches: u64, in_io: bool) -> Sample {
        Sample { requested: 1, done: 0, in_io, thread: Some(Thread { state, switches }) }
    }

    #[test]
    fn a_slow_disk_is_reported_and_the_process_is_not_killed() {
        for seen in [sample('D', 7, true), sample('D', 7, false), sample('S', 7, true)] {
            assert_eq!(after(1, |_| seen, false), Verdict::Alive, "{seen:?}");
            assert_eq!(after(200, |_| seen, false), Verdict::Slow { since: Duration::from_secs(200) }, "{seen:?}");
            assert!(matches!(after(300, |_| seen, false), Verdict::Stalled { .. }), "{seen:?}");
        }
    }

    #[test]
    fn a_thread_that_stands_still_with_work_is_stalled() {
        for (seen, why) in [
            (sample('S', 7, false), "waits for something that is no disk"),
            (sample('t', 7, false), "is stopped"),
            (sample('t', 7, true), "is stopped beside a disk"),
        ] {
            assert_eq!(after(5, |_| seen, false), Verdict::Alive, "{why}");
            assert!(matches!(after(7, |_| seen, false), Verdict::Stalled { .. }), "{why}");
        }
    }

    #[test]
    fn a_running_thread_gets_more_time_before_it_is_stalled() {
        assert_eq!(after(60, |second| sample('S', second, false), false), Verdict::Alive);
        assert_eq!(after(60, |_| sample('R', 7, false), false), Verdict::Alive);
        assert!(matches!(after(300, |_| sample('R', 7, false), false), Verdict::Stalled { .. }));
    }

    #[test]
    fn an_idle_or_progressing_thread_is_alive() {
        let idle = Sample { requested: 3, done: 3, in_io: false, thread: Some(Thread { state: 'S', switches: 7 }) };
        assert_eq!(after(600, |_| idle, false), Verdict::Alive);
        let steady = |second| Sample { requested: second + 2, done: second, ..sample('S', 7, false) };
        assert_eq!(after(600, steady, false), Verdict::Alive);
    }

    #[test]
    fn a_pulse_of_several_threads_is_not_stalled_while_any_waits_for_the_disk() {
        let seen = Sample { requested: 1, done: 0, in_io: false, thread: None };
        assert!(matches!(after(9, |_| seen, false), Verdict::Stalled { .. }));
        assert!(matches!(after(100, |_| seen, true), Verdict::Slow { .. }));
    }
}
