//! Lets another thread observe the progress of a thread: how many requests it got, how many it completed, and whether it waits for
//! a disk.

use konsul_api::sync::lock;
use rustix::thread::gettid;
use std::fs;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// How long a slow write is remembered. A disk that was slow a moment ago does not count as fast.
const SLOW_WRITE_WINDOW: Duration = Duration::from_secs(30);
/// How long a slow write counts for the present speed of a disk.
const CURRENT_SPEED_WINDOW: Duration = Duration::from_secs(2);

/// Counters that the callers of a thread and the thread itself update. They are cheap: a few atomics, and a lock that is rarely shared.
#[derive(Debug)]
pub struct ProgressCounters {
    name: &'static str,
    /// The thread id in the kernel; 0: the counters do not belong to a single thread.
    thread_id: AtomicI32,
    received_requests: AtomicU64,
    completed_requests: AtomicU64,
    write_times: Mutex<WriteTimes>,
    has_exited: AtomicBool,
}

/// The durations of a thread's writes.
#[derive(Debug, Default)]
struct WriteTimes {
    /// The beginning of the write in progress.
    current_began_at: Option<Instant>,
    /// The slowest write within [`SLOW_WRITE_WINDOW`].
    slowest_recent: Option<TimedWrite>,
    /// The slowest write within [`CURRENT_SPEED_WINDOW`].
    slowest_last_2s: Option<TimedWrite>,
    /// Without the last write, a disk that is always slow would seem fast whenever its slowest write is forgotten.
    last: Option<TimedWrite>,
}

/// The duration of a write, and its end.
type TimedWrite = (Duration, Instant);

impl WriteTimes {
    fn finish_write(&mut self, now: Instant) {
        self.last = Some((self.current_write_time(now), now));
        self.slowest_recent = self.slowest_within(self.slowest_recent, SLOW_WRITE_WINDOW, now);
        self.slowest_last_2s = self.slowest_within(self.slowest_last_2s, CURRENT_SPEED_WINDOW, now);
        self.current_began_at = None;
    }

    fn current_write_time(&self, now: Instant) -> Duration {
        self.current_began_at.map_or(Duration::ZERO, |began| now.duration_since(began))
    }

    fn slowest_recent(&self, now: Instant) -> Duration {
        self.slowest_within(self.slowest_recent, SLOW_WRITE_WINDOW, now)
            .map_or(Duration::ZERO, |(took, _)| took)
            .max(self.current_write_time(now))
    }

    fn slowest_last_2s(&self, now: Instant) -> Duration {
        self.slowest_within(self.slowest_last_2s, CURRENT_SPEED_WINDOW, now)
            .map_or(Duration::ZERO, |(took, _)| took)
            .max(self.current_write_time(now))
    }

    /// Returns the slower one of `kept` and the last write, among those that have ended within `period`.
    fn slowest_within(&self, kept: Option<TimedWrite>, period: Duration, now: Instant) -> Option<TimedWrite> {
        [kept, self.last].into_iter().flatten().filter(|(_, ended)| now.duration_since(*ended) < period).max()
    }
}

/// Progress counters, with a function that gives their thread a request without an effect.
pub struct WatchedThread {
    pub progress: Arc<ProgressCounters>,
    /// Called when there is no pending request. It must not block.
    pub send_probe: Box<dyn Fn() + Send + Sync>,
}

/// The values of the progress counters at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ThreadProgress {
    pub(super) received_requests: u64,
    pub(super) completed_requests: u64,
    /// Whether the thread has announced that it waits for a disk.
    pub(super) waits_for_disk: bool,
    pub(super) kernel_status: Option<KernelThreadStatus>,
}

/// A thread as the kernel reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KernelThreadStatus {
    /// `R`: running, `S`: sleeping, `D`: waiting for a disk, `T` and `t`: stopped.
    pub(super) state: char,
    /// The number of context switches away from a processor.
    pub(super) context_switches: u64,
}

impl ProgressCounters {
    pub fn new(name: &'static str) -> Arc<ProgressCounters> {
        Arc::new(ProgressCounters {
            name,
            thread_id: AtomicI32::new(0),
            received_requests: AtomicU64::new(0),
            completed_requests: AtomicU64::new(0),
            write_times: Mutex::default(),
            has_exited: AtomicBool::new(false),
        })
    }

    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Declares the calling thread as the owner of these counters.
    pub fn bind_thread(&self) {
        self.thread_id.store(gettid().as_raw_nonzero().get(), Ordering::Relaxed);
    }

    /// Counts a new request.
    pub fn count_request(&self) {
        self.received_requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts completed requests.
    pub fn count_completed(&self, count: u64) {
        self.completed_requests.fetch_add(count, Ordering::Relaxed);
    }

    /// Reports that the thread repeats an attempt that a full disk refused. It does not hang, however long the disk stays full.
    pub fn record_retry(&self) {
        self.count_request();
        self.count_completed(1);
    }

    /// Runs `work`, and announces that the thread waits for a disk meanwhile.
    pub fn track_disk_io<T>(&self, work: impl FnOnce() -> T) -> T {
        lock(&self.write_times).current_began_at = Some(Instant::now());
        let result = work();
        lock(&self.write_times).finish_write(Instant::now());
        result
    }

    /// Returns how long the write in progress has taken so far; zero if there is none.
    pub fn current_write_time(&self) -> Duration {
        lock(&self.write_times).current_write_time(Instant::now())
    }

    /// Returns the duration of the slowest recent write, including the one in progress.
    pub fn slowest_recent_write(&self) -> Duration {
        lock(&self.write_times).slowest_recent(Instant::now())
    }

    /// Returns the duration of the slowest write in the last two seconds, so that a disk that has recovered counts as fast.
    pub fn slowest_write_last_2s(&self) -> Duration {
        lock(&self.write_times).slowest_last_2s(Instant::now())
    }

    /// Returns the duration of the last completed write; zero if there was none recently.
    pub fn last_write_time(&self) -> Duration {
        lock(&self.write_times)
            .slowest_within(None, SLOW_WRITE_WINDOW, Instant::now())
            .map_or(Duration::ZERO, |(took, _)| took)
    }

    /// Returns whether the thread runs or waits for a processor. Then a long write is not the fault of the disk.
    pub fn is_thread_runnable(&self) -> bool {
        self.sample().kernel_status.is_some_and(|thread| thread.state == 'R')
    }

    /// Declares that the thread has ended normally, so that no more progress is expected.
    pub fn mark_exited(&self) {
        self.has_exited.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_exited(&self) -> bool {
        self.has_exited.load(Ordering::Relaxed)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.completed_requests.load(Ordering::Relaxed) >= self.received_requests.load(Ordering::Relaxed)
    }

    pub(super) fn sample(&self) -> ThreadProgress {
        // In this order: a request that arrives in between is not counted until the next sample.
        let received_requests = self.received_requests.load(Ordering::Relaxed);
        let completed_requests = self.completed_requests.load(Ordering::Relaxed);
        let kernel_status = match self.thread_id.load(Ordering::Relaxed) {
            0 => None,
            id => fs::read_to_string(format!("/proc/self/task/{id}/status"))
                .ok()
                .and_then(|text| KernelThreadStatus::parse(&text)),
        };
        ThreadProgress {
            received_requests,
            completed_requests,
            waits_for_disk: lock(&self.write_times).current_began_at.is_some(),
            kernel_status,
        }
    }
}

impl KernelThreadStatus {
    fn parse(status: &str) -> Option<KernelThreadStatus> {
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let switches = |name| field(name)?.parse::<u64>().ok();
        Some(KernelThreadStatus {
            state: field("State:")?.chars().next()?,
            context_switches: switches("voluntary_ctxt_switches:")? + switches("nonvoluntary_ctxt_switches:")?,
        })
    }

    /// Returns whether any thread of this process waits for a disk.
    pub(super) fn any_waits_for_disk() -> bool {
        let Ok(tasks) = fs::read_dir("/proc/self/task") else { return false };
        let waits = |task: fs::DirEntry| {
            let status = fs::read_to_string(task.path().join("status")).ok()?;
            KernelThreadStatus::parse(&status).map(|thread| thread.state == 'D')
        };
        tasks.flatten().any(|task| waits(task) == Some(true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_the_thread_comes_from_the_kernel() {
        let progress = ProgressCounters::new("test");
        assert_eq!(progress.sample().kernel_status, None);
        progress.bind_thread();
        progress.count_request();
        let sample = progress.sample();
        assert_eq!((sample.received_requests, sample.completed_requests, sample.waits_for_disk), (1, 0, false));
        assert_eq!(sample.kernel_status.unwrap().state, 'R');
        assert!(progress.track_disk_io(|| progress.sample().waits_for_disk) && !progress.sample().waits_for_disk);
        progress.count_completed(1);
        assert!(progress.is_idle());
    }

    #[test]
    fn a_slow_write_is_reported_as_the_slowest_while_it_runs_and_for_30_seconds_afterwards() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let mut writes = WriteTimes { current_began_at: Some(at(0)), ..WriteTimes::default() };
        assert_eq!((writes.current_write_time(at(3)).as_secs(), writes.slowest_recent(at(3)).as_secs()), (3, 3));
        writes.finish_write(at(4));
        writes.current_began_at = Some(at(5));
        writes.finish_write(at(6));
        assert_eq!([7, 8].map(|s| writes.slowest_last_2s(at(s)).as_secs()), [1, 0]);
        assert_eq!((writes.current_write_time(at(33)).as_secs(), writes.slowest_recent(at(33)).as_secs()), (0, 4));
        assert_eq!(writes.slowest_recent(at(34)).as_secs(), 1, "the last write still counts");
        assert_eq!(writes.slowest_recent(at(36)), Duration::ZERO);
    }

    #[test]
    fn voluntary_and_involuntary_context_switches_are_counted() {
        let text = "Name:\ta\nState:\tD (disk sleep)\nvoluntary_ctxt_switches:\t7\nnonvoluntary_ctxt_switches:\t3\n";
        assert_eq!(KernelThreadStatus::parse(text), Some(KernelThreadStatus { state: 'D', context_switches: 10 }));
        assert_eq!(KernelThreadStatus::parse("State:\tR\n"), None);
    }
}
