//! Runs the command that handles a state.

use crate::{
    child::{Child, ChildOutcome},
    exit::child_exit_code,
    interrupt::StopSignals,
};
use anyhow::Context as _;
use rustix::process::{Signal, kill_process};
use std::{
    ffi::OsString,
    io::{Seek as _, Write as _},
    process::{Command, Stdio},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// Time between SIGTERM and SIGKILL, if the watch ends while the command runs.
const SIGTERM_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Runs the command to its end. If the watch is asked to end, the command is terminated, and its end is awaited.
pub(super) async fn run(
    command: &[OsString],
    state: &[u8],
    index: u64,
    stop: &mut StopSignals,
) -> anyhow::Result<ChildOutcome> {
    let mut child = spawn_with_state(command, state, index)?;
    let mut stopped: Option<Instant> = None;
    loop {
        let kill_at = stopped.map_or_else(Instant::now, |stopped| stopped + SIGTERM_GRACE_PERIOD);
        tokio::select! {
            status = child.wait() => {
                let code = child_exit_code(status?);
                return Ok(if stopped.is_some() { ChildOutcome::StoppedByParent } else { ChildOutcome::Exited(code) });
            }
            () = stop.recv(), if stopped.is_none() => {
                // An error means that the command has just ended.
                let _ = kill_process(child.pid(), Signal::TERM);
                stopped = Some(Instant::now());
            }
            // The command is killed when `child` is dropped.
            () = sleep_until(kill_at), if stopped.is_some() => return Ok(ChildOutcome::StoppedByParent),
        }
    }
}

/// Starts the command with the state in a file without a name, so that a command may ignore its input.
fn spawn_with_state(command: &[OsString], state: &[u8], index: u64) -> anyhow::Result<Child> {
    let mut input = tempfile::tempfile().context("make a temporary file for the command's input")?;
    input.write_all(state).and_then(|()| input.rewind()).context("write the command's input")?;
    let mut prepared = Command::new(&command[0]);
    prepared.args(&command[1..]).stdin(Stdio::from(input));
    for name in ["KONSUL_INDEX", "CONSUL_INDEX"] {
        prepared.env(name, index.to_string());
    }
    Child::start(&mut prepared)
}
