//! Judges a series of samples of one thread's progress: the thread is alive, slow or stalled.
//!
//! Flushing a disk may take many seconds, and a restart would not make it faster. A thread that waits for a disk is therefore slow,
//! not stalled. A thread is stalled if it has work, does not wait for a disk and does not run. Only a restart helps then.

use super::thread_progress::ThreadProgress;
use std::time::{Duration, Instant};

/// A wait for a disk is reported after this time.
pub(super) const SLOW_THRESHOLD: Duration = Duration::from_secs(2);
/// After this time, a disk will never answer, and a running computation will never end.
const HANG_THRESHOLD: Duration = Duration::from_secs(300);

/// The state of a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThreadHealth {
    Alive,
    /// The thread waits for a disk.
    WaitingForDisk {
        duration: Duration,
    },
    /// The thread has work, but makes no progress.
    Stalled {
        duration: Duration,
    },
}

/// Judges one thread's progress over time.
#[derive(Debug)]
pub(super) struct ProgressMonitor {
    /// How long a thread with work may make no progress.
    stall_timeout: Duration,
    completed_requests: u64,
    last_progress_at: Instant,
    context_switches: Option<u64>,
    inactive_since: Option<Instant>,
}

impl ProgressMonitor {
    pub(super) fn new(stall_timeout: Duration, now: Instant) -> ProgressMonitor {
        ProgressMonitor {
            stall_timeout,
            completed_requests: 0,
            last_progress_at: now,
            context_switches: None,
            inactive_since: None,
        }
    }

    /// Judges a new sample. A thread with pending work is stalled if it has neither run nor waited for a disk for `stall_timeout`, or has
    /// completed nothing for [`HANG_THRESHOLD`]. `disk_waits` returns whether any thread of this process waits for a disk. It is called
    /// only if the sample has no kernel status.
    pub(super) fn check(
        &mut self,
        seen: &ThreadProgress,
        now: Instant,
        disk_waits: impl FnOnce() -> bool,
    ) -> ThreadHealth {
        let has_run = self.ran_since_last_check(seen);
        let is_idle = seen.completed_requests >= seen.received_requests;
        let has_progressed = seen.completed_requests != self.completed_requests;
        if is_idle || has_progressed {
            self.completed_requests = seen.completed_requests;
            self.last_progress_at = now;
            self.inactive_since = None;
            return ThreadHealth::Alive;
        }
        let duration = now.duration_since(self.last_progress_at);
        // The states of the kernel: `t` and `T` mean stopped, and `D` means an uninterruptible wait.
        let waits_for_disk = match seen.kernel_status {
            Some(thread) if matches!(thread.state, 't' | 'T') => false,
            Some(thread) => thread.state == 'D' || seen.waits_for_disk,
            None => duration >= SLOW_THRESHOLD && disk_waits(),
        };
        if waits_for_disk || has_run {
            self.inactive_since = None;
        } else {
            self.inactive_since.get_or_insert(now);
        }
        let stands_still = self.inactive_since.is_some_and(|still| now.duration_since(still) >= self.stall_timeout);
        match duration {
            duration if stands_still || duration >= HANG_THRESHOLD => ThreadHealth::Stalled { duration },
            duration if waits_for_disk && duration >= SLOW_THRESHOLD => ThreadHealth::WaitingForDisk { duration },
            _ => ThreadHealth::Alive,
        }
    }

    /// Returns whether the thread has run since the last sample, or is running now.
    fn ran_since_last_check(&mut self, seen: &ThreadProgress) -> bool {
        let Some(thread) = seen.kernel_status else { return false };
        let before = self.context_switches.replace(thread.context_switches);
        before != Some(thread.context_switches) || thread.state == 'R'
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::systemd::thread_progress::KernelThreadStatus;

    /// Takes one sample each second of a thread with one pending task. Returns the last verdict.
    fn health_after(seconds: u64, seen: impl Fn(u64) -> ThreadProgress, disk_waits: bool) -> ThreadHealth {
        let began = Instant::now();
        let mut judge = ProgressMonitor::new(Duration::from_secs(5), began);
        let looks = (0..=seconds).map(|s| judge.check(&seen(s), began + Duration::from_secs(s), || disk_waits));
        looks.last().unwrap()
    }

    fn sample(state: char, context_switches: u64, waits_for_disk: bool) -> ThreadProgress {
        ThreadProgress {
            received_requests: 1,
            completed_requests: 0,
            waits_for_disk,
            kernel_status: Some(KernelThreadStatus { state, context_switches }),
        }
    }

    #[test]
    fn a_slow_disk_is_reported_and_the_process_is_not_killed() {
        for seen in [sample('D', 7, true), sample('D', 7, false), sample('S', 7, true)] {
            assert_eq!(health_after(1, |_| seen, false), ThreadHealth::Alive, "{seen:?}");
            assert_eq!(
                health_after(200, |_| seen, false),
                ThreadHealth::WaitingForDisk { duration: Duration::from_secs(200) },
                "{seen:?}"
            );
            assert!(matches!(health_after(300, |_| seen, false), ThreadHealth::Stalled { .. }), "{seen:?}");
        }
    }

    #[test]
    fn a_thread_with_pending_work_and_no_progress_is_stalled() {
        for (seen, why) in [
            (sample('S', 7, false), "waits for something that is no disk"),
            (sample('t', 7, false), "is stopped"),
            (sample('t', 7, true), "is stopped beside a disk"),
        ] {
            assert_eq!(health_after(5, |_| seen, false), ThreadHealth::Alive, "{why}");
            assert!(matches!(health_after(7, |_| seen, false), ThreadHealth::Stalled { .. }), "{why}");
        }
    }

    #[test]
    fn a_running_thread_gets_more_time_before_it_is_stalled() {
        assert_eq!(health_after(60, |second| sample('S', second, false), false), ThreadHealth::Alive);
        assert_eq!(health_after(60, |_| sample('R', 7, false), false), ThreadHealth::Alive);
        assert!(matches!(health_after(300, |_| sample('R', 7, false), false), ThreadHealth::Stalled { .. }));
    }

    #[test]
    fn an_idle_or_progressing_thread_is_alive() {
        let idle = ThreadProgress {
            received_requests: 3,
            completed_requests: 3,
            waits_for_disk: false,
            kernel_status: Some(KernelThreadStatus { state: 'S', context_switches: 7 }),
        };
        assert_eq!(health_after(600, |_| idle, false), ThreadHealth::Alive);
        let steady = |second| ThreadProgress {
            received_requests: second + 2,
            completed_requests: second,
            ..sample('S', 7, false)
        };
        assert_eq!(health_after(600, steady, false), ThreadHealth::Alive);
    }

    #[test]
    fn shared_counters_are_not_stalled_while_any_thread_waits_for_the_disk() {
        let seen =
            ThreadProgress { received_requests: 1, completed_requests: 0, waits_for_disk: false, kernel_status: None };
        assert!(matches!(health_after(9, |_| seen, false), ThreadHealth::Stalled { .. }));
        assert!(matches!(health_after(100, |_| seen, true), ThreadHealth::WaitingForDisk { .. }));
    }
}
