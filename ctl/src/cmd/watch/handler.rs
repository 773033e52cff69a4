//! Runs the command that handles a state.

use crate::{
    exit::child_exit_code,
    feed::OptionalBody,
    host::{
        child::{Child, ChildOutcome},
        interrupt::StopSignals,
    },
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

/// Converts a response to the input of the command.
pub(super) type InputEncoder = fn(OptionalBody) -> anyhow::Result<Vec<u8>>;

/// What has become of one state.
#[derive(Debug)]
pub(super) enum Outcome {
    Handled,
    /// The command has ended with this code.
    Failed(u8),
    /// The state cannot become files.
    Refused(anyhow::Error),
    /// There is a newer state, which has to be handled in any case.
    Superseded,
    /// The watch is asked to end.
    Stopped,
}

/// The command of a watch.
pub(super) struct Handler<'a> {
    /// Empty: there is none, because the watch only writes files.
    pub(super) command: &'a [OsString],
    pub(super) encode: InputEncoder,
    pub(super) stop: StopSignals,
}

impl Handler<'_> {
    pub(super) async fn run(&mut self, body: OptionalBody, index: u64) -> anyhow::Result<Outcome> {
        if self.command.is_empty() {
            return Ok(Outcome::Handled);
        }
        Ok(match run_command(self.command, &(self.encode)(body)?, index, &mut self.stop).await? {
            ChildOutcome::Exited(0) => Outcome::Handled,
            ChildOutcome::Exited(code) => Outcome::Failed(code),
            ChildOutcome::StoppedByParent => Outcome::Stopped,
        })
    }

    /// Does some work. Returns `None` if the watch is asked to end before that is complete.
    pub(super) async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = Box::pin(work) => Some(done),
            () = self.stop.recv() => None,
        }
    }
}

/// Runs the command to its end. If the watch is asked to end, the command is terminated, and its end is awaited.
async fn run_command(
    command: &[OsString],
    state: &[u8],
    index: u64,
    stop: &mut StopSignals,
) -> anyhow::Result<ChildOutcome> {
    let mut child = spawn_with_state(command, state, index)?;
    let mut sigterm_at: Option<Instant> = None;
    loop {
        // The time is not used before the command has been terminated.
        let kill_at = sigterm_at.map_or_else(Instant::now, |at| at + SIGTERM_GRACE_PERIOD);
        tokio::select! {
            status = child.wait() => {
                let code = child_exit_code(status?);
                return Ok(if sigterm_at.is_some() { ChildOutcome::StoppedByParent } else { ChildOutcome::Exited(code) });
            }
            () = stop.recv(), if sigterm_at.is_none() => {
                // An error means that the command has just ended.
                let _ = kill_process(child.pid(), Signal::TERM);
                sigterm_at = Some(Instant::now());
            }
            // The command is killed when `child` is dropped.
            () = sleep_until(kill_at), if sigterm_at.is_some() => return Ok(ChildOutcome::StoppedByParent),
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
