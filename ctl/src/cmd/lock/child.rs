//! The command that runs while the lock is held.

use super::{lease::Lease, orphans::Orphans};
use crate::{
    exit::child_exit_code,
    host::{child::Child, own_unit, process::signal_as_user_of},
};
use anyhow::{Context as _, bail};
use rustix::{
    io::Errno,
    process::{Pid, Signal, kill_process, kill_process_group},
};
use std::{
    ffi::OsString,
    fs::File,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    process::{Command, ExitStatus},
    time::Duration,
};
use tokio::{
    signal::unix::{Signal as Signals, SignalKind, signal},
    time::{Instant, sleep_until, timeout},
};

/// Time between SIGTERM and SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(8);
/// The lease of a command without `--ttl`.
pub(super) const LEASE: Lease = Lease { trust: Duration::from_secs(15), stop_time: GRACE_PERIOD };

/// The signals with which a unit makes its main process reload its settings or reopen its logs. They would end its other processes.
const RELOAD_SIGNALS: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];
/// The signals that end the command. systemd sends SIGABRT when the watchdog expires.
const STOP_SIGNALS: [Signal; 4] = [Signal::TERM, Signal::INT, Signal::QUIT, Signal::ABORT];

/// The way in which a command has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommandOutcome {
    Exited(u8),
    /// The lock was lost, and the command was stopped.
    Stopped,
    /// The lock was lost, but some processes of the command belong to another user and still run, as below `sudo`.
    PartlyStopped,
}

/// Lets the main process of a unit survive a reload while it waits for the lock. The command reads its settings when it starts.
pub(super) fn ignore_reloads_in_unit() -> anyhow::Result<()> {
    if own_unit::is_main_process() {
        // A handler stays installed without its listener. Unlike an ignored signal, the command does not inherit it.
        listen(RELOAD_SIGNALS)?;
    }
    Ok(())
}

fn listen(signals: impl IntoIterator<Item = Signal>) -> anyhow::Result<Vec<(Signals, Signal)>> {
    let mut listeners = Vec::new();
    for forwarded in signals {
        let listener = signal(SignalKind::from_raw(forwarded.as_raw())).context("wait for signals")?;
        listeners.push((listener, forwarded));
    }
    Ok(listeners)
}

/// The process of the command, as the target of signals.
#[derive(Clone, Copy)]
struct SignalTarget {
    pid: Pid,
    /// Whether the command has a process group of its own.
    has_group: bool,
    /// Whether its parent, this process, is the main process of a unit.
    is_in_unit: bool,
}

impl SignalTarget {
    /// Sends a signal, and returns whether this process had the permission.
    fn send(self, signal: Signal) -> bool {
        let is_reload = self.is_in_unit && RELOAD_SIGNALS.contains(&signal);
        let kill = if self.has_group && !is_reload { kill_process_group } else { kill_process };
        let sent = signal_as_user_of(self.pid, || kill(self.pid, signal));
        debug_assert!(matches!(sent, Ok(()) | Err(Errno::SRCH | Errno::PERM)), "{sent:?}");
        sent != Err(Errno::PERM)
    }

    /// Forwards a signal that this process has received, unless the terminal has sent it to the command, too.
    fn forward(self, signal: Signal) {
        let is_from_terminal = !self.has_group && matches!(signal, Signal::INT | Signal::QUIT);
        if !is_from_terminal {
            self.send(signal);
        }
    }
}

fn start(
    command: &[OsString],
    environment: impl IntoIterator<Item = (&'static str, String)>,
) -> anyhow::Result<(Child, SignalTarget)> {
    // At a terminal, the command has no process group of its own, because it could not read from the terminal then.
    let has_group = File::open("/dev/tty").is_err();
    let mut prepared = Command::new(&command[0]);
    prepared.args(&command[1..]).envs(environment);
    if has_group {
        prepared.process_group(0);
    }
    let is_in_unit = own_unit::is_main_process();
    if is_in_unit {
        // An application serves the watchdog only if this variable names it or is absent.
        prepared.env_remove("WATCHDOG_PID");
    }
    let child = Child::start(&mut prepared)?;
    let target = SignalTarget { pid: child.pid(), has_group, is_in_unit };
    Ok((child, target))
}

/// Runs the command to its end, and forwards signals to it. When `lost` completes, the command gets SIGTERM, and after the grace period
/// SIGKILL.
pub(super) async fn run(
    command: &[OsString],
    environment: impl IntoIterator<Item = (&'static str, String)>,
    lost: impl Future<Output = ()>,
) -> anyhow::Result<CommandOutcome> {
    let mut listeners = listen(RELOAD_SIGNALS.into_iter().chain(STOP_SIGNALS))?;
    let (mut child, target) = start(command, environment)?;
    tokio::pin!(lost);
    // Set when the lock is lost.
    let mut kill_at: Option<Instant> = None;
    let mut is_killed = false;
    // The processes that the command leaves behind. They are adopted when a stop begins.
    let mut orphans = None;
    let status = loop {
        let is_lock_lost = kill_at.is_some();
        let awaited_orphans = if is_killed { None } else { orphans.as_mut() };
        tokio::select! {
            status = wait_for_end(&mut child, awaited_orphans, is_lock_lost) => break status?,
            signal = next_signal(&mut listeners) => {
                if target.has_group && target.is_in_unit && signal == Signal::TERM {
                    orphans.get_or_insert_with(|| Orphans::adopt(target.pid));
                }
                target.forward(signal);
            }
            () = &mut lost, if !is_lock_lost => {
                if target.has_group {
                    orphans.get_or_insert_with(|| Orphans::adopt(target.pid));
                }
                target.send(Signal::TERM);
                kill_at = Some(Instant::now() + GRACE_PERIOD);
            }
            () = sleep_until(kill_at.unwrap_or_else(Instant::now)), if is_lock_lost && !is_killed => {
                let was_permitted = target.send(Signal::KILL);
                // The end of its main process makes systemd stop the rest of a unit.
                if !was_permitted && target.is_in_unit {
                    bail!("the lock is lost, but this process may not stop the command; give the unit CAP_KILL");
                }
                is_killed = true;
            }
        }
    };
    let is_lock_lost = kill_at.is_some();
    if !is_lock_lost {
        return Ok(CommandOutcome::Exited(child_exit_code(status)));
    }
    let is_rest_gone = match orphans {
        Some(orphans) => orphans.kill().await,
        None => true,
    };
    Ok(if is_rest_gone { CommandOutcome::Stopped } else { CommandOutcome::PartlyStopped })
}

/// Waits for the command. With `orphans`, it then stops the processes that the command leaves behind, and waits for them. That wait has a
/// time limit only if the command has ended with an exit code, not by a signal, and the lock is still held. Cancel safe.
async fn wait_for_end(
    child: &mut Child,
    orphans: Option<&mut Orphans>,
    is_lock_lost: bool,
) -> anyhow::Result<ExitStatus> {
    let status = child.wait().await?;
    match orphans {
        Some(orphans) if status.signal().is_some() || is_lock_lost => orphans.stop().await,
        // The command has handled the stop itself, so a helper that ignores SIGTERM must not keep the lock from the standby.
        Some(orphans) => drop(timeout(GRACE_PERIOD, orphans.stop()).await),
        None => {}
    }
    Ok(status)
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
