//! The guard: a second process, which is the parent of the command and stops it before its lock ends.
//!
//! It needs nothing but the last deadline for that. So the command also ends in time if `konsulctl lock` is killed or frozen.

use super::{
    descendants::{Descendants, POLL_INTERVAL},
    protocol::{self, CommandOutcome, FORWARDED_SIGNALS, GRACE_PERIOD, GUARD_NAME, Order, Receiver, Start},
};
use crate::{
    cmd::lock::lease::Uptime,
    exit::{Exit, child_exit_code},
    host::process::signal_as_user_of,
    output::Output,
};
use anyhow::Context as _;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, wait};
use std::{
    env,
    ffi::CString,
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{
            net::UnixStream,
            process::{CommandExt as _, ExitStatusExt as _},
        },
    },
    process::{Command, ExitStatus},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};

/// Runs the guard if this program was started as that.
pub(crate) fn run_guard_if_requested() -> Option<Exit> {
    if env::args_os().next()? != GUARD_NAME {
        return None;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Some(match runtime.context("start the runtime").and_then(|runtime| runtime.block_on(serve())) {
        Ok(()) => Exit::Done,
        Err(error) => {
            Output::new(false).error(&format!("{GUARD_NAME}: {error:#}"));
            Exit::Failed
        }
    })
}

async fn serve() -> anyhow::Result<()> {
    for ignored in FORWARDED_SIGNALS {
        // A handler stays installed without its listener. Unlike an ignored signal, the command does not inherit it.
        drop(signal(SignalKind::from_raw(ignored.as_raw())).context("wait for signals")?);
    }
    rustix::thread::set_name(&CString::new(GUARD_NAME)?).context("set the name of the process")?;
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let input = protocol::receive_input(&socket).context("this process is only for `konsulctl lock`")?;
    let outcome = match Guard::start(Receiver::new(&socket)?, input).await {
        Ok(Some(guard)) => guard.run().await,
        Ok(None) => CommandOutcome::Stopped,
        Err(error) => CommandOutcome::NotStarted(format!("{error:#}")),
    };
    // This fails if `konsulctl lock` was killed.
    let _ = protocol::send(&socket, &outcome);
    Ok(())
}

/// Why the guard stops all processes of the command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// The lock ends at the deadline.
    LockLost,
    /// The command has ended, but not by itself. The lock is still held, and its other processes have until this time, if there is one.
    Leftovers(Option<Uptime>),
}

struct Guard {
    /// `None`: `konsulctl lock` has ended.
    orders: Option<Receiver>,
    child_ends: tokio::signal::unix::Signal,
    descendants: Descendants,
    command: Pid,
    /// The command's process group, if it has its own.
    group: Option<Pid>,
    status: Option<ExitStatus>,
    deadline: Uptime,
    has_forwarded_sigterm: bool,
    stop: Option<Stop>,
}

impl Guard {
    /// Starts the command; `None`: the lock was lost before that.
    async fn start(mut orders: Receiver, input: OwnedFd) -> anyhow::Result<Option<Guard>> {
        let Some(Start { command, group }) = orders.next().await else { return Ok(None) };
        let Some(Order::Deadline(deadline)) = orders.next().await else { return Ok(None) };
        let deadline = Uptime::parse(&deadline).context("read the deadline")?;
        if deadline.remaining() <= GRACE_PERIOD {
            return Ok(None);
        }
        let descendants = Descendants::adopt()?;
        let child_ends = signal(SignalKind::child()).context("wait for signals")?;
        let (program, arguments) = command.split_first().context("there is no command")?;
        let child = Command::new(program).args(arguments).stdin(input).process_group(group.unwrap_or(0)).spawn();
        let command = Pid::from_child(&child.with_context(|| format!("run {}", program.to_string_lossy()))?);
        Ok(Some(Guard {
            orders: Some(orders),
            child_ends,
            descendants,
            command,
            group: group.is_none().then_some(command),
            status: None,
            deadline,
            has_forwarded_sigterm: false,
            stop: None,
        }))
    }

    async fn run(mut self) -> CommandOutcome {
        loop {
            self.reap();
            if self.stop != Some(Stop::LockLost) && self.deadline.remaining() <= GRACE_PERIOD {
                self.stop = Some(Stop::LockLost);
                self.signal(Signal::TERM);
            }
            if let Some(status) = self.status {
                let is_stopping = self.stop.is_some() || self.begin_to_stop_leftovers(status);
                let is_working = if is_stopping {
                    self.descendants.terminate(self.group)
                } else {
                    self.descendants.has_background_job()
                };
                if !is_working {
                    return self.outcome();
                }
            }
            let kill_at = match self.stop {
                Some(Stop::Leftovers(Some(limit))) => limit,
                Some(Stop::Leftovers(None) | Stop::LockLost) | None => self.deadline,
            };
            if kill_at.remaining().is_zero() {
                return if self.descendants.kill().await { self.outcome() } else { CommandOutcome::PartlyStopped };
            }
            self.wait_for_event().await;
        }
    }

    /// Collects the children that have ended, including adopted ones.
    fn reap(&mut self) {
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
            if child == self.command && self.status.is_none() {
                self.status = Some(ExitStatus::from_raw(status.as_raw()));
            }
        }
    }

    /// Returns whether the other processes of a command that has ended are stopped. If it has ended by itself, they may finish.
    fn begin_to_stop_leftovers(&mut self, status: ExitStatus) -> bool {
        let is_signalled = status.signal().is_some();
        let limit = match (self.has_forwarded_sigterm, is_signalled) {
            (false, false) => return false,
            // A start script ends at once, while its application still saves its state.
            (true, true) => None,
            // A helper that ignores SIGTERM must not keep the lock from other hosts.
            (true, false) | (false, true) => Some(Uptime::now() + GRACE_PERIOD),
        };
        if !self.has_forwarded_sigterm {
            self.signal(Signal::TERM);
        }
        self.stop = Some(Stop::Leftovers(limit));
        true
    }

    fn outcome(&self) -> CommandOutcome {
        match self.status {
            Some(status) if self.stop != Some(Stop::LockLost) => CommandOutcome::Exited(child_exit_code(status)),
            Some(_) | None => CommandOutcome::Stopped,
        }
    }

    async fn wait_for_event(&mut self) {
        let is_stopping = self.stop.is_some();
        let stop_at = Uptime::now() + self.deadline.remaining().saturating_sub(GRACE_PERIOD);
        tokio::select! {
            Some(order) = async { Some(self.orders.as_mut()?.next().await) } => self.follow(order),
            _ = self.child_ends.recv() => {}
            () = stop_at.sleep_until(), if !is_stopping => {}
            () = sleep(POLL_INTERVAL), if is_stopping || self.status.is_some() => {}
        }
    }

    fn follow(&mut self, order: Option<Order>) {
        match order {
            Some(Order::Deadline(text)) => {
                let deadline = Uptime::parse(&text).unwrap_or(self.deadline);
                // A stop that has begun is not postponed.
                self.deadline = if self.stop == Some(Stop::LockLost) { deadline.min(self.deadline) } else { deadline };
            }
            Some(Order::Signal(number)) => {
                if let Some(signal) = Signal::from_named_raw(number) {
                    self.has_forwarded_sigterm |= signal == Signal::TERM;
                    self.signal(signal);
                }
            }
            None => {
                self.orders = None;
                self.deadline = self.deadline.min(Uptime::now() + GRACE_PERIOD);
            }
        }
    }

    /// Signals the command, with its process group if it has its own.
    fn signal(&self, signal: Signal) {
        // The kill at the deadline reports a process that this one may not signal.
        let _ = signal_as_user_of(self.command, || match self.group {
            Some(group) => kill_process_group(group, signal),
            None if self.status.is_none() => kill_process(self.command, signal),
            None => Ok(()),
        });
    }
}
