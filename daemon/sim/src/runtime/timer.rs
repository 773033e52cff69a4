//! Futures that wait for the simulated clock.

use super::instant::SimInstant;
use super::scheduler::{self, TimerKey};
use std::pin::Pin;
use std::task::{Context, Poll};

/// Completes when the clock of its machine reaches the deadline.
#[derive(Debug)]
pub(crate) struct Sleep {
    deadline: SimInstant,
    machine: Option<u64>,
    /// The timer has the true time, so a pause of the machine moves it.
    timer: TimerKey,
}

impl Sleep {
    pub(super) fn until(deadline: SimInstant) -> Sleep {
        scheduler::with(|scheduler| Sleep {
            deadline,
            machine: scheduler.current_machine,
            timer: TimerKey { deadline, id: scheduler.next_id() },
        })
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        scheduler::with(|scheduler| {
            let time_left = self.deadline - scheduler.read_clock(self.machine);
            if time_left.is_zero() {
                return Poll::Ready(());
            }
            scheduler.timers.remove(&self.timer);
            self.timer.deadline = scheduler.now + time_left;
            scheduler.timers.insert(self.timer, context.waker().clone());
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        scheduler::with(|scheduler| scheduler.timers.remove(&self.timer));
    }
}

/// The error of a future that did not complete in time.
#[derive(Debug, thiserror::Error)]
#[error("the deadline has passed")]
pub(crate) struct Elapsed;

/// A future with a deadline.
pub(crate) struct Timeout<F> {
    future: Pin<Box<F>>,
    deadline: Sleep,
}

impl<F> Timeout<F> {
    pub(super) fn new(future: F, deadline: Sleep) -> Timeout<F> {
        Timeout { future: Box::pin(future), deadline }
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        Pin::new(&mut self.deadline).poll(context).map(|()| Err(Elapsed))
    }
}
