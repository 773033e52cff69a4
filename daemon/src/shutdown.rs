//! Handles signals: SIGTERM and SIGINT request a stop, and a second one ends the process at once. SIGHUP requests a reload.
//!
//! This module does not depend on the steps of a shutdown. The holder of the token performs them.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// The exit code after a second signal. The drain was interrupted, which systemd reports.
pub const SECOND_SIGNAL_EXIT_CODE: i32 = 130;

/// A signal handler could not be installed.
#[derive(Debug, thiserror::Error)]
#[error("install the handler of {signal}")]
pub struct SignalHandlerError {
    pub signal: &'static str,
    #[source]
    pub source: io::Error,
}

/// Returns the token that the first signal cancels. Call this once, inside the runtime, before starting anything that needs a
/// drain.
pub fn cancel_on_stop_signal() -> Result<CancellationToken, SignalHandlerError> {
    let mut signals = StopSignals::install()?;
    let token = CancellationToken::new();
    let stop = token.clone();
    #[expect(clippy::disallowed_methods, reason = "lives as long as the process: its end is the end of the process")]
    tokio::spawn(async move {
        let first = signals.next().await;
        tracing::info!(signal = first, "stopping; a second signal stops the process immediately");
        stop.cancel();
        let second = signals.next().await;
        tracing::warn!(signal = second, "stopped immediately");
        #[expect(clippy::exit, clippy::disallowed_methods, reason = "what the second signal asks for")]
        std::process::exit(SECOND_SIGNAL_EXIT_CODE);
    });
    Ok(token)
}

/// Receives SIGHUPs and equivalent requests. As long as it exists, SIGHUP does not end the process, and a signal that arrives
/// between two calls is not lost.
#[derive(Debug)]
pub struct ReloadSignals {
    sighup: Signal,
    requests: mpsc::Receiver<ReloadResultSender>,
    sender: mpsc::Sender<ReloadResultSender>,
}

/// Receives the result of a reload: an error describes the problems.
pub type ReloadResultSender = oneshot::Sender<Result<(), String>>;

/// Sends requests that are equivalent to a SIGHUP, and returns their results. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct ReloadRequester(mpsc::Sender<ReloadResultSender>);

impl ReloadRequester {
    /// Requests a reload, and returns when it is complete.
    pub async fn request(&self) -> Result<(), String> {
        let (response, done) = oneshot::channel();
        let stopping = || "this node is stopping".to_owned();
        self.0.send(response).await.map_err(|_closed| stopping())?;
        done.await.unwrap_or_else(|_closed| Err(stopping()))
    }
}

/// Starts to receive SIGHUPs, and to ignore the user-defined signals, which scripts for Consul send. Must be called inside the runtime.
pub fn install_reload_signals() -> Result<ReloadSignals, SignalHandlerError> {
    for (name, kind) in [("SIGUSR1", SignalKind::user_defined1()), ("SIGUSR2", SignalKind::user_defined2())] {
        // The handler stays installed without its receiver.
        drop(signal(kind).map_err(|source| SignalHandlerError { signal: name, source })?);
    }
    let sighup = signal(SignalKind::hangup()).map_err(|source| SignalHandlerError { signal: "SIGHUP", source })?;
    let (sender, requests) = mpsc::channel(1);
    Ok(ReloadSignals { sighup, requests, sender })
}

impl ReloadSignals {
    /// Waits for the next signal or request. Several signals in quick succession count as one. `None` stands for a signal, which
    /// needs no response.
    pub async fn next(&mut self) -> Option<ReloadResultSender> {
        tokio::select! {
            // `recv` returns `None` only when the runtime ends, and this task ends with it.
            _signal = self.sighup.recv() => None,
            request = self.requests.recv() => request,
        }
    }

    /// Returns a handle for callers that cannot send a signal.
    pub fn requests(&self) -> ReloadRequester {
        ReloadRequester(self.sender.clone())
    }
}

/// Replaces this process by a new run of the program with the same arguments. Only its standard streams remain. Returns an error if
/// this fails. Returns at once if there is a service manager, which holds the sockets and restarts the service itself.
pub fn restart_process() -> io::Result<()> {
    if std::env::var_os("NOTIFY_SOCKET").is_some() {
        return Ok(());
    }
    Err(Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).exec())
}

struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn install() -> Result<StopSignals, SignalHandlerError> {
        let terminate =
            signal(SignalKind::terminate()).map_err(|source| SignalHandlerError { signal: "SIGTERM", source })?;
        let interrupt =
            signal(SignalKind::interrupt()).map_err(|source| SignalHandlerError { signal: "SIGINT", source })?;
        Ok(StopSignals { terminate, interrupt })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{Pid, Signal as Number, kill_process};
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;

    /// The child process of `the_first_signal_starts_a_shutdown_and_a_second_one_exits_at_once`. It never drains.
    #[tokio::main(flavor = "current_thread")]
    async fn child_that_never_drains() {
        let token = cancel_on_stop_signal().unwrap();
        eprintln!("ready");
        token.cancelled().await;
        eprintln!("draining");
        std::future::pending::<()>().await;
    }

    #[test]
    fn the_first_signal_starts_a_shutdown_and_a_second_one_exits_at_once() {
        if std::env::var_os("IS_CHILD_OF_TEST").is_some() {
            return child_that_never_drains();
        }
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "shutdown::tests::the_first_signal_starts_a_shutdown_and_a_second_one_exits_at_once",
                "--nocapture",
            ])
            .env("IS_CHILD_OF_TEST", "")
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let pid = Pid::from_child(&child);
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map(|line| line.unwrap());
        assert!(lines.any(|line| line == "ready"));
        kill_process(pid, Number::TERM).unwrap();
        assert!(lines.any(|line| line == "draining"), "the token was not cancelled");
        kill_process(pid, Number::INT).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(SECOND_SIGNAL_EXIT_CODE));
    }
}
