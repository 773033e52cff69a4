//! The command that runs while the lock is held.

use crate::{
    exit::child_exit_code,
    host::child::{Child, ChildOutcome},
};
use anyhow::Context as _;
use rustix::{
    io::Errno,
    process::{Signal, kill_process, kill_process_group, test_kill_process_group},
};
use std::{ffi::OsString, fs::File, io, os::unix::process::CommandExt as _, process::Command, time::Duration};
use tokio::{
    signal::unix::{Signal as Signals, SignalKind, signal},
    time::{Instant, sleep, sleep_until},
};

/// Time between SIGTERM and SIGKILL. It is shorter than the minimum TTL, so no other client can get the lock before the command has ended.
const GRACE_PERIOD: Duration = Duration::from_secs(8);
/// Interval between checks for remaining processes of the command.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the command to its end. Stops it when `lost` completes.
pub(super) async fn run(
    command: &[OsString],
    environment: impl IntoIterator<Item = (&'static str, String)>,
    lost: impl Future<Output = ()>,
) -> anyhow::Result<ChildOutcome> {
    let passed_on = [
        (SignalKind::terminate(), Signal::TERM),
        (SignalKind::hangup(), Signal::HUP),
        (SignalKind::user_defined1(), Signal::USR1),
        (SignalKind::user_defined2(), Signal::USR2),
        (SignalKind::interrupt(), Signal::INT),
        (SignalKind::quit(), Signal::QUIT),
    ];
    let passed_on = passed_on.into_iter().map(|(kind, passed)| Ok((signal(kind)?, passed)));
    let mut passed_on: Vec<_> = passed_on.collect::<io::Result<_>>().context("wait for signals")?;
    // At a terminal, the command has no process group of its own, because it could not read from the terminal then. There, the terminal also
    // sends signals such as Ctrl-C to the command directly.
    let has_group = File::open("/dev/tty").is_err();
    let mut prepared = Command::new(&command[0]);
    prepared.args(&command[1..]).envs(environment);
    if has_group {
        prepared.process_group(0);
    }
    let mut child = Child::start(&mut prepared)?;
    let pid = child.pid();
    let send = |signal: Signal| {
        let sent = if has_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) };
        debug_assert!(matches!(sent, Ok(()) | Err(Errno::SRCH | Errno::PERM)), "{sent:?}");
    };
    tokio::pin!(lost);
    let mut kill_at: Option<Instant> = None;
    let mut is_killed = false;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status?,
            passed = next_signal(&mut passed_on) => {
                if has_group || !matches!(passed, Signal::INT | Signal::QUIT) {
                    send(passed);
                }
            }
            () = &mut lost, if kill_at.is_none() => {
                send(Signal::TERM);
                kill_at = Some(Instant::now() + GRACE_PERIOD);
            }
            () = sleep_until(kill_at.unwrap_or_else(Instant::now)), if kill_at.is_some() && !is_killed => {
                send(Signal::KILL);
                is_killed = true;
            }
        }
    };
    let Some(kill_at) = kill_at else { return Ok(ChildOutcome::Exited(child_exit_code(status))) };
    // Processes that the command started may continue without it. They get the same time to end.
    if has_group {
        while test_kill_process_group(pid).is_ok() && Instant::now() < kill_at {
            sleep(POLL_INTERVAL).await;
        }
        send(Signal::KILL);
    }
    Ok(ChildOutcome::StoppedByParent)
}

/// Returns the next signal that this process has to forward to the command.
async fn next_signal(signals: &mut [(Signals, Signal)]) -> Signal {
    let each = signals.iter_mut().map(|(signals, passed)| {
        Box::pin(async move {
            signals.recv().await;
            *passed
        })
    });
    futures_util::future::select_all(each).await.0
}
