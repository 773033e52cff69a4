//! Runs a command below a guard (`guard_process`), and sends the guard each new deadline of the lock.

use super::{
    descendants::Descendants,
    protocol::{self, CommandOutcome, FORWARDED_SIGNALS, GUARD_NAME, Order, Receiver, Start},
};
use crate::{
    cmd::lock::{
        lease::Uptime,
        session::{HeldLock, Session},
        waiting::{environment, hold_until_lost},
    },
    context::Context,
    host::child::Child,
};
use anyhow::Context as _;
use rustix::process::{Signal, getpgrp};
use std::{
    ffi::OsString,
    fs::File,
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt as _},
    },
    process::Command,
    time::Duration,
};
use tokio::signal::unix::{Signal as Signals, SignalKind, signal};

/// How long after the deadline this process takes the guard for frozen, and kills the command itself.
const GUARD_MARGIN: Duration = Duration::from_millis(500);

/// Runs the command to its end, keeps the lock meanwhile, and forwards signals.
pub(in crate::cmd::lock) async fn run_guarded(
    command: &[OsString],
    session: &Session<'_>,
    held: &HeldLock,
    context: &Context,
) -> CommandOutcome {
    let mut guard = match Guard::start(command, environment(session, held)) {
        Ok(guard) => guard,
        Err(error) => return CommandOutcome::NotStarted(format!("{error:#}")),
    };
    // If the guard is gone or frozen, the loop below notices that.
    let order = |order: Order| drop(protocol::send(&guard.socket, &order));
    let set_deadline = |deadline: Uptime| order(Order::Deadline(deadline.to_text()));
    let mut deadline_passed = Box::pin(async {
        let loss = hold_until_lost(session, held, "the command", set_deadline, context).await;
        set_deadline(loss.kill_at);
        (loss.kill_at + GUARD_MARGIN).sleep_until().await;
    });
    let outcome_after_kill = loop {
        tokio::select! {
            // The first deadline has to precede any signal.
            biased;
            () = &mut deadline_passed => break CommandOutcome::Stopped,
            outcome = guard.outcomes.next() => match outcome {
                Some(outcome) => return outcome,
                None => break CommandOutcome::Unguarded,
            },
            signal = next_signal(&mut guard.signals) => {
                let is_from_terminal = guard.is_at_terminal && matches!(signal, Signal::INT | Signal::QUIT);
                if !is_from_terminal {
                    order(Order::Signal(signal.as_raw()));
                }
            }
        }
    };
    drop(guard.process);
    if guard.descendants.kill().await { outcome_after_kill } else { CommandOutcome::PartlyStopped }
}

struct Guard {
    process: Child,
    socket: UnixStream,
    outcomes: Receiver,
    /// The processes that the guard leaves behind if it is killed.
    descendants: Descendants,
    signals: Vec<(Signals, Signal)>,
    /// At a terminal, the command stays in the process group of this process, because it could not read from the terminal otherwise.
    is_at_terminal: bool,
}

impl Guard {
    fn start(command: &[OsString], environment: [(&str, String); 3]) -> anyhow::Result<Guard> {
        let mut signals = Vec::new();
        for forwarded in FORWARDED_SIGNALS {
            signals.push((signal(SignalKind::from_raw(forwarded.as_raw())).context("wait for signals")?, forwarded));
        }
        let descendants = Descendants::adopt()?;
        let (socket, of_guard) = UnixStream::pair().context("create a socket")?;
        // This path also works after an upgrade has replaced the binary. In its own group, the guard survives a signal to this group.
        let process = Child::start(
            Command::new("/proc/self/exe")
                .arg0(GUARD_NAME)
                .envs(environment)
                .stdin(OwnedFd::from(of_guard))
                .process_group(0),
        )?;
        let is_at_terminal = File::open("/dev/tty").is_ok();
        let start = Start { command: command.to_vec(), group: is_at_terminal.then(|| getpgrp().as_raw_pid()) };
        let outcomes = protocol::send_input(&socket)
            .and_then(|()| protocol::send(&socket, &start))
            .and_then(|()| Receiver::new(&socket))
            .with_context(|| format!("start {GUARD_NAME}"))?;
        Ok(Guard { process, socket, outcomes, descendants, signals, is_at_terminal })
    }
}

/// Returns the next signal that this process has to forward to the command.
async fn next_signal(signals: &mut [(Signals, Signal)]) -> Signal {
    let arrivals = signals.iter_mut().map(|(listener, signal)| {
        Box::pin(async move {
            listener.recv().await;
            *signal
        })
    });
    let (first, _position, _others) = futures_util::future::select_all(arrivals).await;
    first
}
