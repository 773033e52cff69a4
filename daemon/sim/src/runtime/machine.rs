//! Machines that can be paused together with their clocks, as a hypervisor pauses a virtual machine.
//!
//! A future runs on a machine if it is wrapped by [`on_machine`], or was spawned by such a future. All others use the true time.

use super::instant::SimInstant;
use super::scheduler::{self, Pause};
use std::task::{Poll, Waker};

/// Runs a future with the clock of this machine, and only while the machine is not paused.
pub(crate) fn on_machine<F: Future>(id: u64, future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    std::future::poll_fn(move |context| {
        let is_paused = scheduler::with(|scheduler| {
            let pause = scheduler.machines.entry(id).or_default().pause.as_mut();
            pause.map(|pause| pause.waiting.push(context.waker().clone())).is_some()
        });
        if is_paused {
            return Poll::Pending;
        }
        let outer = scheduler::with(|scheduler| scheduler.current_machine.replace(id));
        let polled = future.as_mut().poll(context);
        scheduler::with(|scheduler| scheduler.current_machine = outer);
        polled
    })
}

/// Returns the time that the clock of this machine shows.
pub(crate) fn time_on_machine(id: u64) -> SimInstant {
    scheduler::with(|scheduler| scheduler.read_clock(Some(id)))
}

pub(crate) fn pause_machine(id: u64) {
    scheduler::with(|scheduler| {
        scheduler.machines.entry(id).or_default().pause = Some(Pause { began_at: scheduler.now, waiting: Vec::new() });
    });
}

pub(crate) fn resume_machine(id: u64) {
    scheduler::with(|scheduler| {
        let machine = scheduler.machines.entry(id).or_default();
        if let Some(Pause { began_at, waiting }) = machine.pause.take() {
            machine.clock_lag += scheduler.now - began_at;
            waiting.into_iter().for_each(Waker::wake);
        }
    });
}
