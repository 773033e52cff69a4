//! Polls the tasks of a simulation in a fixed order. The clock advances only when no task can run.

use super::instant::SimInstant;
use futures_util::future::BoxFuture;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

thread_local! {
    static SCHEDULER: RefCell<Option<Scheduler>> = const { RefCell::new(None) };
}

/// The id of the future that [`run`] waits for.
const MAIN_TASK_ID: u64 = 0;

/// Identifies a timer. Timers with the same deadline fire in the order of their creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TimerKey {
    pub(super) deadline: SimInstant,
    pub(super) id: u64,
}

/// The state of the simulation on this thread.
pub(super) struct Scheduler {
    /// The true time.
    pub(super) now: SimInstant,
    pub(super) machines: BTreeMap<u64, Machine>,
    /// The machine of the future that is being polled.
    pub(super) current_machine: Option<u64>,
    pub(super) rng: StdRng,
    pub(super) timers: BTreeMap<TimerKey, Waker>,
    pub(super) has_task_panicked: bool,
    last_id: u64,
    /// All spawned tasks, except for the one that is being polled.
    tasks: BTreeMap<u64, Task>,
    run_queue: VecDeque<u64>,
    woken: WokenTasks,
}

/// The clock of a machine, and whether it runs.
#[derive(Default)]
pub(super) struct Machine {
    /// The total time of its past pauses, by which its clock is behind.
    pub(super) clock_lag: Duration,
    pub(super) pause: Option<Pause>,
}

pub(super) struct Pause {
    pub(super) began_at: SimInstant,
    /// The tasks that have tried to run meanwhile.
    pub(super) waiting: Vec<Waker>,
}

impl Machine {
    fn read_clock(&self, true_time: SimInstant) -> SimInstant {
        self.pause.as_ref().map_or(true_time, |pause| pause.began_at) - self.clock_lag
    }
}

struct Task {
    future: BoxFuture<'static, ()>,
    waker: Waker,
}

/// The tasks that were woken since the last poll began. They enter the run queue by their ids, so the order of the wake-ups has no effect.
#[derive(Clone, Default)]
struct WokenTasks(Arc<Mutex<BTreeSet<u64>>>);

impl WokenTasks {
    fn lock(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.0.lock().expect("nothing panics while it holds the lock")
    }

    /// Wakes a new task, and returns its waker.
    fn add(&self, id: u64) -> Waker {
        self.lock().insert(id);
        Waker::from(Arc::new(TaskWaker { id, woken: self.clone() }))
    }
}

struct TaskWaker {
    id: u64,
    woken: WokenTasks,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().insert(self.id);
    }
}

impl Scheduler {
    /// Returns a new id for a task or a timer.
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the time on a machine; `None`: the true time.
    pub(super) fn read_clock(&self, machine: Option<u64>) -> SimInstant {
        machine.and_then(|id| self.machines.get(&id)).map_or(self.now, |machine| machine.read_clock(self.now))
    }

    pub(super) fn spawn(&mut self, future: BoxFuture<'static, ()>) {
        let id = self.next_id();
        self.tasks.insert(id, Task { future, waker: self.woken.add(id) });
    }

    /// Returns the id of the task to poll next. If none is ready, the clock advances to the next timer.
    fn next_task_id(&mut self) -> u64 {
        loop {
            self.run_queue.extend(std::mem::take(&mut *self.woken.lock()));
            if let Some(id) = self.run_queue.pop_front() {
                return id;
            }
            let (key, waker) = self.timers.pop_first().expect("a deadlock: all tasks wait, and none has a timer");
            self.now = key.deadline;
            waker.wake();
        }
    }
}

/// Gives access to the simulation on this thread. `access` must neither poll nor drop a future, which may need the scheduler, too.
pub(super) fn with<T>(access: impl FnOnce(&mut Scheduler) -> T) -> T {
    SCHEDULER.with_borrow_mut(|scheduler| access(scheduler.as_mut().expect("a simulation runs on this thread")))
}

/// Runs a future and the tasks that it spawns, until the future completes.
pub(super) fn run<T>(seed: u64, main: impl Future<Output = T>) -> T {
    let _simulation = Simulation::begin(seed);
    let mut main = pin!(main);
    let main_waker = with(|scheduler| scheduler.woken.add(MAIN_TASK_ID));
    loop {
        let id = with(Scheduler::next_task_id);
        if id != MAIN_TASK_ID {
            poll_task(id);
        } else if let Poll::Ready(output) = main.as_mut().poll(&mut Context::from_waker(&main_waker)) {
            return output;
        }
    }
}

fn poll_task(id: u64) {
    // A task can be woken after it has ended.
    let Some(mut task) = with(|scheduler| scheduler.tasks.remove(&id)) else { return };
    if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_pending() {
        with(|scheduler| scheduler.tasks.insert(id, task));
    }
}

/// Owns the scheduler of this thread.
struct Simulation;

impl Simulation {
    fn begin(seed: u64) -> Simulation {
        let scheduler = Scheduler {
            now: SimInstant::START,
            machines: BTreeMap::new(),
            current_machine: None,
            rng: StdRng::seed_from_u64(seed),
            timers: BTreeMap::new(),
            has_task_panicked: false,
            last_id: MAIN_TASK_ID,
            tasks: BTreeMap::new(),
            run_queue: VecDeque::new(),
            woken: WokenTasks::default(),
        };
        assert!(SCHEDULER.replace(Some(scheduler)).is_none(), "simulations cannot be nested");
        Simulation
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        // The tasks go first, because their timers remove themselves from the scheduler.
        while let Some(task) = with(|scheduler| scheduler.tasks.pop_first()) {
            drop(task);
        }
        SCHEDULER.set(None);
    }
}

impl openraft::Instant for SimInstant {
    fn now() -> SimInstant {
        with(|scheduler| scheduler.read_clock(scheduler.current_machine))
    }

    fn checked_add(&self, duration: Duration) -> Option<SimInstant> {
        self.0.checked_add(duration).map(SimInstant)
    }

    fn checked_sub(&self, duration: Duration) -> Option<SimInstant> {
        self.0.checked_sub(duration).map(SimInstant)
    }
}
