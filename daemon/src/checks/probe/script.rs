//! Runs programs as checks: exit code 0 passes, 1 warns, every other code is critical. Nagios uses the same codes, so its plugins
//! work.

use super::output::OutputTail;
use super::{CheckResult, ProbeResult, critical_or_exhausted, descendants};
use crate::go_format::duration;
use konsul_state::CheckStatus;
use rustix::process::{Pid, Signal, kill_process_group};
use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// Time to read the remaining output after the program has ended. Output that its children write later is ignored.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// Runs the program once. After `limit` it is killed, with its process group.
pub(super) async fn run(args: &[String], limit: Duration, output_bytes_max: usize) -> ProbeResult {
    let [program, args @ ..] = args else { return Ok(CheckResult::critical("the check contains no command")) };
    let mut output = OutputTail::new(output_bytes_max);
    let running = match ScriptProcess::start(program, args) {
        Ok(running) => running,
        Err(error) => return critical_or_exhausted(&error, format!("run {program}: {error}")),
    };
    match timeout(limit, running.wait(&mut output)).await {
        Ok(Ok(code)) => {
            let status = match code {
                Some(0) => CheckStatus::Passing,
                Some(1) => CheckStatus::Warning,
                Some(_) | None => CheckStatus::Critical,
            };
            Ok(CheckResult { status, output: output.text_with_truncation_note() })
        }
        Ok(Err(error)) => critical_or_exhausted(&error, format!("run {program}: {error}")),
        Err(_elapsed) => {
            let text = output.text_with_truncation_note();
            let gap = if text.is_empty() { "" } else { "\n\n" };
            Ok(CheckResult::critical(format!(
                "Timed out ({}) running check{gap}{text}",
                duration::format_like_go(limit)
            )))
        }
    }
}

/// A process in its own process group. Dropping this value before the process has ended kills the group.
struct ScriptProcess {
    child: Option<Child>,
    /// SIGCHLD, which arrives when any child of this process ends. The exit status of this one is then polled.
    sigchld: tokio::signal::unix::Signal,
    output: pipe::Receiver,
}

impl ScriptProcess {
    fn start(program: &str, args: &[String]) -> io::Result<ScriptProcess> {
        descendants::set_inherited_rlimit_mark()?;
        let (output, writer) = io::pipe()?;
        let output = pipe::Receiver::from_owned_fd(output.into())?;
        let sigchld = signal(SignalKind::child())?;
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).process_group(0);
        Ok(ScriptProcess { child: Some(command.spawn()?), sigchld, output })
    }

    /// Waits for the end of the process. Returns the exit code, or `None` if a signal ended it.
    async fn wait(mut self, output: &mut OutputTail) -> io::Result<Option<i32>> {
        let mut buffer = [0; 4096];
        let mut is_pipe_open = true;
        loop {
            if let Some(child) = &mut self.child
                && let Some(status) = child.try_wait()?
            {
                // The process has ended, so dropping `self` must not kill its group. The pipe may still contain output.
                self.child = None;
                while is_pipe_open
                    && let Ok(Ok(bytes @ 1..)) = timeout(DRAIN_TIMEOUT, self.output.read(&mut buffer)).await
                {
                    output.push(&buffer[..bytes]);
                }
                return Ok(status.code());
            }
            tokio::select! {
                read = self.output.read(&mut buffer), if is_pipe_open => match read? {
                    0 => is_pipe_open = false,
                    bytes => output.push(&buffer[..bytes]),
                },
                _ended = self.sigchld.recv() => {}
            }
        }
    }
}

impl Drop for ScriptProcess {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        if let Err(error) = kill_process_group(Pid::from_child(&child), Signal::KILL) {
            tracing::warn!(%error, "the script of a check could not be stopped");
        }
        // A killed process takes a moment to end, and must be reaped.
        tokio::task::spawn_blocking(move || child.wait());
    }
}
