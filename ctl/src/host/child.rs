//! Runs other programs without blocking the tasks of this one.

use anyhow::Context as _;
use rustix::process::Pid;
use std::process::{self, ChildStdin, Command, ExitStatus};
use tokio::signal::unix::{Signal as Signals, SignalKind, signal};

/// The way in which a command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChildOutcome {
    /// It exited with this code. For a signal, the code is 128 and the signal's number.
    Exited(u8),
    /// This program stopped it.
    StoppedByParent,
}

/// A running program. It is killed when this value is dropped.
pub(crate) struct Child {
    process: process::Child,
    sigchld: Signals,
}

impl Child {
    pub(crate) fn start(command: &mut Command) -> anyhow::Result<Self> {
        // The handler is installed before the program starts, because the program may end at once.
        let sigchld = signal(SignalKind::child()).context("wait for signals")?;
        let process = command.spawn().with_context(|| format!("run {}", command.get_program().to_string_lossy()))?;
        Ok(Self { process, sigchld })
    }

    /// Returns the id of the process. It cannot be reused before `wait` has returned, because only that function collects the exit status.
    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    pub(crate) fn take_input(&mut self) -> Option<ChildStdin> {
        self.process.stdin.take()
    }

    /// Waits until the program has ended.
    pub(crate) async fn wait(&mut self) -> anyhow::Result<ExitStatus> {
        loop {
            if let Some(status) = self.process.try_wait().context("wait for the command")? {
                return Ok(status);
            }
            self.sigchld.recv().await;
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // If the program has already ended, neither call has an effect. One that belongs to another user cannot be killed.
        if self.process.kill().is_ok() {
            let _ = self.process.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_does_not_outlive_its_supervisor() {
        let child = Child::start(Command::new("sleep").arg("600")).expect("a process");
        let entry = format!("/proc/{}", child.pid().as_raw_nonzero());
        drop(child);
        assert!(!std::path::Path::new(&entry).exists());
    }
}
