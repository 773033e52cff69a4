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
pub struct Pulse {
    name: &'static str,
    /// The thread id in the kernel; 0: the pulse does not belong to a single thread.
    thread: AtomicI32,
    requested: AtomicU64,
    done: AtomicU64,
    writes: Mutex<Writes>,
    retired: AtomicBool,
}

/// The durations of a thread's writes.
#[derive(Debug, Default)]
struct Writes {
    /// The beginning of the write in progress.
    began: Option<Instant>,
    /// The slowest write within [`SLOW_WRITE_WINDOW`].
    slowest: Option<Write>,
    /// The slowest write within [`CURRENT_SPEED_WINDOW`].
    slowest_now: Option<Write>,
    /// Without the last write, a disk that is always slow would seem fast whenever its slowest write is forgotten.
    last: Option<Write>,
}

/// The duration of a write, and its end.
type Write = (Duration, Instant);

impl Writes {
    fn end(&mut self, now: Instant) {
        self.last = Some((self.waited(now), now));
        self.slowest = self.slowest_within(self.slowest, SLOW_WRITE_WINDOW, now);
        self.slowest_now = self.slowest_within(self.slowest_now, CURRENT_SPEED_WINDOW, now);
        self.began = None;
    }

    fn waited(&self, now: Instant) -> Duration {
        self.began.map_or(Duration::ZERO, |began| now.duration_since(began))
    }

    fn slowest(&self, now: Instant) -> Duration {
        self.slowest_within(self.slowest, SLOW_WRITE_WINDOW, now)
            .map_or(Duration::ZERO, |(took, _)| took)
            .max(self.waited(now))
    }

    fn slowest_now(&self, now: Instant) -> Duration {
        self.slowest_within(self.slowest_now, CURRENT_SPEED_WINDOW, now)
            .map_or(Duration::ZERO, |(took, _)| took)
            .max(self.waited(now))
    }

    /// Returns the slower one of `kept` and the last write, among those that have ended within `period`.
    fn slowest_within(&self, kept: Option<Write>, period: Duration, now: Instant) -> Option<Write> {
        [kept, self.last].into_iter().flatten().filter(|(_, ended)| now.duration_since(*ended) < period).max()
    }
}

/// A pulse, with a function that gives its thread a request without an effect.
pub struct WatchedThread {
    pub pulse: Arc<Pulse>,
    /// Called when there is no pending request. It must not block.
    pub poke: Box<dyn Fn() + Send + Sync>,
}

/// The values of a pulse at one point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) requested: u64,
    pub(super) done: u64,
    /// Whether the thread has announced that it waits for a disk.
    pub(super) in_io: bool,
    pub(super) thread: Option<Thread>,
}

/// A thread as the kernel reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Thread {
    /// `R`: running, `S`: sleeping, `D`: waiting for a disk, `T` and `t`: stopped.
    pub(super) state: char,
    /// The number of context switches away from a processor.
    pub(super) switches: u64,
}

impl Pulse {
    pub fn new(name: &'static str) -> Arc<Pulse> {
        Arc::new(Pulse {
            name,
            thread: AtomicI32::new(0),
            requested: AtomicU64::new(0),
            done: AtomicU64::new(0),
            writes: Mutex::default(),
            retired: AtomicBool::new(false),
        })
    }

    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Declares the calling thread as the owner of this pulse.
    pub fn bind_thread(&self) {
        self.thread.store(gettid().as_raw_nonzero().get(), Ordering::Relaxed);
    }

    /// Counts a new request.
    pub fn count_request(&self) {
        self.requested.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts completed requests.
    pub fn done(&self, count: u64) {
        self.done.fetch_add(count, Ordering::Relaxed);
    }

    /// Reports that the thread repeats an attempt that a full disk refused. It does not hang, however long the disk stays full.
    pub fn record_retry(&self) {
        self.count_request();
        self.done(1);
    }

    /// Runs `work`, and announces that the thread waits for a disk meanwhile.
    pub fn io<T>(&self, work: impl FnOnce() -> T) -> T {
        lock(&self.writes).began = Some(Instant::now());
        let result = work();
        lock(&self.writes).end(Instant::now());
        result
    }

    /// Returns how long the write in progress has taken so far; zero if there is none.
    pub fn waited(&self) -> Duration {
        lock(&self.writes).waited(Instant::now())
    }

    /// Returns the duration of the slowest recent write, including the one in progress.
    pub fn slowest(&self) -> Duration {
        lock(&self.writes).slowest(Instant::now())
    }

    /// Returns the duration of the slowest write in the last two seconds, so that a disk that has recovered counts as fast.
    pub fn slowest_now(&self) -> Duration {
        lock(&self.writes).slowest_now(Instant::now())
    }

    /// Returns the duration of the last completed write; zero if there was none recently.
    pub fn last_write(&self) -> Duration {
        lock(&self.writes)
            .slowest_within(None, SLOW_WRITE_WINDOW, Instant::now())
            .map_or(Duration::ZERO, |(took, _)| took)
    }

    /// Returns whether the thread runs or waits for a processor. Then a long write is not the fault of the disk.
    pub fn is_running(&self) -> bool {
        self.sample().thread.is_some_and(|thread| thread.state == 'R')
    }

    /// Declares that the thread has ended normally, so that no more progress is expected.
    pub fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.done.load(Ordering::Relaxed) >= self.requested.load(Ordering::Relaxed)
    }

    pub(super) fn sample(&self) -> Sample {
        // In this order: a request that arrives in between is not counted until the next sample.
        let requested = self.requested.load(Ordering::Relaxed);
        let done = self.done.load(Ordering::Relaxed);
        let thread = match self.thread.load(Ordering::Relaxed) {
            0 => None,
            id => fs::read_to_string(format!("/proc/self/task/{id}/status")).ok().and_then(|text| Thread::parse(&text)),
        };
        Sample { requested, done, in_io: lock(&self.writes).began.is_some(), thread }
    }
}

impl Thread {
    fn parse(status: &str) -> Option<Thread> {
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let switches = |name| field(name)?.parse::<u64>().ok();
        Some(Thread {
            state: field("State:")?.chars().next()?,
            switches: switches("voluntary_ctxt_switches:")? + switches("nonvoluntary_ctxt_switches:")?,
        })
    }

    /// Returns whether any thread of this process waits for a disk.
    pub(super) fn any_waits_for_disk() -> bool {
        let Ok(tasks) = fs::read_dir("/proc/self/task") else { return false };
        let waits = |task: fs::DirEntry| {
            let status = fs::read_to_string(task.path().join("status")).ok()?;
            Thread::parse(&status).map(|thread| thread.state == 'D')
        };
        tasks.flatten().any(|task| waits(task) == Some(true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_the_thread_comes_from_the_kernel() {
        let pulse = Pulse::new("test");
        assert_eq!(pulse.sample().thread, None);
        pulse.bind_thread();
        pulse.count_request();
        let sample = pulse.sample();
        assert_eq!((sample.requested, sample.done, sample.in_io), (1, 0, false));
        assert_eq!(sample.thread.unwrap().state, 'R');
        assert!(pulse.io(|| pulse.sample().in_io) && !pulse.sample().in_io);
        pulse.done(1);
        assert!(pulse.is_idle());
    }

    #[test]
    fn a_slow_write_counts_while_it_lasts_and_for_a_while_afterwards() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let mut writes = Writes { began: Some(at(0)), ..Writes::default() };
        assert_eq!((writes.waited(at(3)).as_secs(), writes.slowest(at(3)).as_secs()), (3, 3));
        writes.end(at(4));
        writes.began = Some(at(5));
        writes.end(at(6));
        assert_eq!([7, 8].map(|s| writes.slowest_now(at(s)).as_secs()), [1, 0]);
        assert_eq!((writes.waited(at(33)).as_secs(), writes.slowest(at(33)).as_secs()), (0, 4));
        assert_eq!(writes.slowest(at(34)).as_secs(), 1, "the last write still counts");
        assert_eq!(writes.slowest(at(36)), Duration::ZERO);
    }

    #[test]
    fn voluntary_and_involuntary_context_switches_are_counted() {
        let text = "Name:\ta\nState:\tD (disk sleep)\nvoluntary_ctxt_switches:\t7\nnonvoluntary_ctxt_switches:\t3\n";
        assert_eq!(Thread::parse(text), Some(Thread { state: 'D', switches: 10 }));
        assert_eq!(Thread::parse("State:\tR\n"), None);
    }
}
