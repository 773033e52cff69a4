//! Threads for reads and encoding that would take too long on the threads that serve requests.
//!
//! Work is split into short steps. Jobs that have used little time go first, in the order of their steps, so a list of a thousand keys does
//! not wait behind lists of a million. Of the other jobs, the oldest goes first: it ends soon and releases its view of the state, instead
//! of all jobs getting slower together.

use konsul_api::sync::lock;
use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A job that has used more time than this is long.
const LONG_JOB_THRESHOLD: Duration = Duration::from_millis(5);
/// After this many steps of short jobs in a row, a long job gets a step.
const SHORT_STEPS_IN_A_ROW_MAX: u32 = 8;
/// The priority of these threads, which is lower than that of the threads that serve requests and replicate writes.
const THREAD_NICE_VALUE: i32 = 5;
/// Work on a body up to this size takes less time than a wait for these threads.
const SMALL_BODY_BYTES_MAX: usize = 64 << 10;

type JobStep = Box<dyn FnOnce() + Send>;

/// The threads. They end when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Workers(Arc<PoolHandle>);

struct PoolHandle {
    shared_queue: Arc<SharedQueue>,
    next_job_number: AtomicU64,
}

struct SharedQueue {
    queue: Mutex<StepQueue>,
    changed: Condvar,
}

#[derive(Default)]
struct StepQueue {
    short_job_steps: VecDeque<JobStep>,
    /// Sorted by the ticket of the job, then by the order in which its steps were added.
    long_job_steps: BTreeMap<(u64, u64), JobStep>,
    step_sequence: u64,
    short_steps_in_a_row: u32,
    is_closed: bool,
}

/// A job that consists of steps, and its place in the queue.
#[derive(Debug, Clone)]
pub(crate) struct QueuedJob {
    arrival_number: u64,
    pub(crate) time_used: Duration,
}

impl QueuedJob {
    /// Returns whether the job has used so much time that others go first.
    pub(crate) fn is_long(&self) -> bool {
        self.time_used >= LONG_JOB_THRESHOLD
    }
}

impl StepQueue {
    fn pop_step(&mut self) -> Option<JobStep> {
        let is_turn_of_short = self.short_steps_in_a_row < SHORT_STEPS_IN_A_ROW_MAX || self.long_job_steps.is_empty();
        if is_turn_of_short && let Some(step) = self.short_job_steps.pop_front() {
            self.short_steps_in_a_row += 1;
            return Some(step);
        }
        self.short_steps_in_a_row = 0;
        self.long_job_steps.pop_first().map(|(_, step)| step)
    }
}

impl SharedQueue {
    fn run_worker_loop(&self) {
        let mut queue = lock(&self.queue);
        loop {
            if let Some(step) = queue.pop_step() {
                drop(queue);
                step();
                queue = lock(&self.queue);
            } else if queue.is_closed {
                return;
            } else {
                queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
            }
        }
    }
}

impl Drop for PoolHandle {
    fn drop(&mut self) {
        lock(&self.shared_queue.queue).is_closed = true;
        self.shared_queue.changed.notify_all();
    }
}

impl Workers {
    /// Starts half as many threads as there are processors.
    pub(crate) fn start() -> Workers {
        let threads = (std::thread::available_parallelism().map_or(1, NonZeroUsize::get) / 2).max(1);
        let shared_queue = Arc::new(SharedQueue { queue: Mutex::default(), changed: Condvar::new() });
        for _ in 0..threads {
            let shared_queue = Arc::clone(&shared_queue);
            let work = move || {
                if let Err(error) = rustix::process::nice(THREAD_NICE_VALUE) {
                    tracing::debug!(%error, "large responses have the same priority as other work");
                }
                shared_queue.run_worker_loop();
            };
            let started = std::thread::Builder::new().name("large".to_owned()).spawn(work);
            started.expect("a process that starts may have a few threads more");
        }
        Workers(Arc::new(PoolHandle { shared_queue, next_job_number: AtomicU64::new(0) }))
    }

    /// Begins a job.
    pub(crate) fn begin_job(&self) -> QueuedJob {
        QueuedJob { arrival_number: self.0.next_job_number.fetch_add(1, Ordering::Relaxed), time_used: Duration::ZERO }
    }

    /// Runs work on a body of this size: a small one at once, a large one as a job with one step. Returns `None` if the node is stopping.
    pub(crate) async fn run_unless_small<T: Send + 'static>(
        &self,
        body_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        if body_bytes <= SMALL_BODY_BYTES_MAX { Some(work()) } else { self.run_step(&mut self.begin_job(), work).await }
    }

    /// Runs one step of the job, which should take at most a millisecond. Returns `None` if the node is stopping.
    pub(crate) async fn run_step<T: Send + 'static>(
        &self,
        job: &mut QueuedJob,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let queued_step: JobStep = Box::new(move || {
            // The request that needed the result has ended.
            if sender.is_closed() {
                return;
            }
            let began = Instant::now();
            let result = step();
            drop(sender.send((result, began.elapsed())));
        });
        {
            let mut queue = lock(&self.0.shared_queue.queue);
            if job.is_long() {
                queue.step_sequence += 1;
                let step_number = queue.step_sequence;
                queue.long_job_steps.insert((job.arrival_number, step_number), queued_step);
            } else {
                queue.short_job_steps.push_back(queued_step);
            }
        }
        self.0.shared_queue.changed.notify_one();
        let (result, took) = receiver.await.ok()?;
        job.time_used += took;
        Some(result)
    }
}
