//! An async runtime for openraft with one thread, a simulated clock and seeded random numbers, so that a seed repeats a run.
//!
//! The channels and locks are tokio's, which work without its runtime. Its paused clock would not do: it rounds timers to milliseconds, and
//! a watch channel wakes its receivers in a random order.

mod instant;
mod machine;
mod scheduler;
mod timer;

pub(crate) use instant::SimInstant;
pub(crate) use machine::{on_machine, pause_machine, resume_machine, time_on_machine};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use openraft::AsyncRuntime;
use openraft::async_runtime::{Instant as _, Oneshot as _, OneshotSender as _};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot, TokioWatch};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use timer::{Elapsed, Sleep, Timeout};

/// The runtime of a simulation. Each call of `block_on` begins with the same time and random numbers, and drops the tasks that remain.
#[derive(Debug)]
pub(crate) struct SimRuntime {
    seed: u64,
}

/// A task has no result because it panicked. openraft then reports that its core has failed.
#[derive(Debug, thiserror::Error)]
#[error("the task panicked")]
pub(crate) struct TaskPanicked;

impl SimRuntime {
    pub(crate) fn with_seed(seed: u64) -> SimRuntime {
        SimRuntime { seed }
    }

    /// Returns whether a task of the running simulation has panicked, as a failed assertion does.
    pub(crate) fn has_task_panicked() -> bool {
        scheduler::with(|scheduler| scheduler.has_task_panicked)
    }
}

impl AsyncRuntime for SimRuntime {
    type JoinError = TaskPanicked;
    type JoinHandle<T: Send + 'static> = BoxFuture<'static, Result<T, TaskPanicked>>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = Elapsed;
    type Timeout<T, F: Future<Output = T> + Send> = Timeout<F>;
    type ThreadLocalRng = StdRng;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: Send + 'static> = TokioMutex<T>;

    fn new(_threads: usize) -> SimRuntime {
        SimRuntime::with_seed(0)
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        scheduler::run(self.seed, future)
    }

    fn spawn<F>(future: F) -> Self::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let (sender, receiver) = TokioOneshot::channel();
        let task = AssertUnwindSafe(future).catch_unwind().map(|result| {
            if result.is_err() {
                scheduler::with(|scheduler| scheduler.has_task_panicked = true);
            }
            // A panic drops the sender. The result of a detached task has no receiver.
            drop(result.map(|output| sender.send(output)));
        });
        scheduler::with(|scheduler| match scheduler.current_machine {
            Some(id) => scheduler.spawn(on_machine(id, task).boxed()),
            None => scheduler.spawn(task.boxed()),
        });
        receiver.map(|output| output.map_err(|_closed| TaskPanicked)).boxed()
    }

    fn is_panic(_: &TaskPanicked) -> bool {
        true
    }

    fn sleep(duration: Duration) -> Sleep {
        Sleep::until(SimInstant::now() + duration)
    }

    fn sleep_until(deadline: SimInstant) -> Sleep {
        Sleep::until(deadline)
    }

    fn timeout<T, F: Future<Output = T> + Send>(duration: Duration, future: F) -> Timeout<F> {
        Timeout::new(future, Self::sleep(duration))
    }

    fn timeout_at<T, F: Future<Output = T> + Send>(deadline: SimInstant, future: F) -> Timeout<F> {
        Timeout::new(future, Sleep::until(deadline))
    }

    fn thread_rng() -> StdRng {
        scheduler::with(|scheduler| StdRng::from_rng(&mut scheduler.rng))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft_rt::testing::Suite;

    #[test]
    fn the_runtime_passes_the_conformance_suite_of_openraft() {
        Suite::<SimRuntime>::test_all_on(&mut SimRuntime::with_seed(1));
    }

    #[test]
    fn the_clock_jumps_to_the_exact_time_of_the_next_timer() {
        let duration = Duration::new(3_600, 1);
        let elapsed = SimRuntime::with_seed(1).block_on(async {
            let began = SimInstant::now();
            SimRuntime::sleep(duration).await;
            began.elapsed()
        });
        assert_eq!(elapsed, duration);
    }

    #[test]
    fn a_pause_stops_the_tasks_and_the_clock_of_one_machine() {
        let seconds = Duration::from_secs;
        let timed_sleep = move || async move {
            let began = SimInstant::now();
            SimRuntime::sleep(seconds(2)).await;
            began.elapsed()
        };
        SimRuntime::with_seed(1).block_on(async {
            let began = SimInstant::now();
            let sleeping = SimRuntime::spawn(on_machine(1, async move { SimRuntime::spawn(timed_sleep()).await }));
            SimRuntime::sleep(seconds(1)).await;
            pause_machine(1);
            assert_eq!(on_machine(2, timed_sleep()).await, seconds(2));
            resume_machine(1);
            assert_eq!(sleeping.await.unwrap().unwrap(), seconds(2));
            assert_eq!(began.elapsed(), seconds(4));
        });
    }

    #[test]
    fn a_panic_ends_only_its_task() {
        let joined = SimRuntime::with_seed(1).block_on(async { SimRuntime::spawn(async { panic!("planted") }).await });
        assert!(joined.is_err());
    }
}
