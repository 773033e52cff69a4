//! The service of the node on this host. It has to stop while a command changes its data.

use crate::{
    cluster::fetch_health,
    context::Context,
    exit::{Exit, ExitError, precondition_error},
    host::interrupt::StopSignals,
    output::Output,
};
use std::{
    process::Command,
    time::{Duration, Instant},
};
use tokio::time::{sleep, timeout};

/// Time that the node may take until it serves requests: it reads its log and elects itself, or joins.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for the runtime to deliver a signal that arrived while this program waited for a child process.
const SIGNAL_DELIVERY_DELAY: Duration = Duration::from_millis(2);

#[derive(Debug, clap::Args)]
pub(super) struct ServiceControlArgs {
    /// The command that stops the node, if it runs
    #[arg(long = "stop", value_name = "COMMAND", default_value = "systemctl stop konsul.service 'konsul-*.socket'")]
    stop_with: String,
    /// The command that starts the node afterwards. It must not wait until the node is ready: without a majority, it never is
    #[arg(long = "start", value_name = "COMMAND", default_value = "systemctl start --no-block konsul")]
    pub(super) start_with: String,
}

/// A node that does not run. From its stop on, Ctrl-C ends only the current step, so that the node can be started again.
pub(super) struct StoppedService<'s> {
    start_command: &'s str,
    was_running: bool,
    signals: StopSignals,
    output: Output,
}

/// Fails if a working agent or member answers, which must neither stop nor be recovered. `advice`: the end of the message.
pub(super) async fn check_recovery_needed(context: &Context, advice: &str) -> anyhow::Result<()> {
    match fetch_health(&context.client, "/health/ready").await {
        Ok(health) if health.ok && health.server.is_some() => Err(precondition_error(
            "the node that answers is an agent, which has no data of the cluster; run this command on a server",
        )),
        Ok(health) if health.ok => Err(precondition_error(format!(
            "the node that answers is a working member of its cluster: nothing has to be recovered{advice}"
        ))),
        Ok(_) | Err(_) => Ok(()),
    }
}

impl ServiceControlArgs {
    /// Stops the node if it runs, and returns the handle that starts it again. If the stop command fails, runs the start command and
    /// returns an error.
    pub(super) fn halt(&self, is_running: bool, output: Output) -> anyhow::Result<StoppedService<'_>> {
        let halted = StoppedService {
            start_command: &self.start_with,
            was_running: is_running,
            signals: StopSignals::listen()?,
            output,
        };
        if is_running && !run_user_command(&self.stop_with, output)? {
            let error = precondition_error(format!("this command did not stop the node: {}", self.stop_with));
            // An interrupted command may have stopped it nevertheless. If the node still runs, a failed start is harmless.
            run_user_command(&self.start_with, output)?;
            return Err(error);
        }
        Ok(halted)
    }
}

impl StoppedService<'_> {
    /// Runs a step. Returns an error if this program was asked to end before it, or if that made it fail.
    pub(super) async fn run_step<T>(&mut self, step: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        self.check_signals().await?;
        let done = step();
        if done.is_err() {
            self.check_signals().await?;
        }
        done
    }

    /// Returns an error if this program was asked to end.
    pub(super) async fn check_signals(&mut self) -> anyhow::Result<()> {
        match timeout(SIGNAL_DELIVERY_DELAY, self.signals.recv()).await {
            Ok(()) => Err(ExitError::with_code(Exit::Interrupted, "interrupted")),
            Err(_none) => Ok(()),
        }
    }

    /// Starts the node again if it ran before.
    fn restart_if_was_running(self) -> anyhow::Result<()> {
        if self.was_running && !run_user_command(self.start_command, self.output)? {
            let text = format!("this command did not start the node again: {}", self.start_command);
            return Err(ExitError::with_code(Exit::PartlyDone, text));
        }
        Ok(())
    }

    /// Starts the node again after this error. Returns the error to report.
    pub(super) fn restart_after_error(self, error: anyhow::Error) -> anyhow::Error {
        match self.restart_if_was_running() {
            Ok(()) => error,
            Err(not_started) => not_started.context(format!("{error:#}")),
        }
    }

    /// Starts the node, and waits until it serves requests. `done`: what has succeeded, for an error.
    pub(super) async fn start(mut self, done: &str, context: &Context) -> anyhow::Result<()> {
        if !run_user_command(self.start_command, self.output)? {
            let text = format!("{done}, but this command did not start the node: {}", self.start_command);
            return Err(ExitError::with_code(Exit::PartlyDone, text));
        }
        let _busy = self.output.spinner("waiting until the node is ready".to_owned());
        tokio::select! {
            () = self.signals.recv() => {
                Err(ExitError::with_code(Exit::Interrupted, format!("interrupted; {done}, and the node is starting")))
            }
            ready = Box::pin(wait_until_ready(done, context)) => ready,
        }
    }
}

async fn wait_until_ready(done: &str, context: &Context) -> anyhow::Result<()> {
    let end = Instant::now() + START_TIMEOUT;
    loop {
        // The socket may not have existed when this program started.
        let why = match fetch_health(&context.client.recreate(), "/health/ready").await {
            Ok(health) if health.ok => return Ok(()),
            Ok(health) => health.reasons.join("; "),
            Err(error) => format!("{error:#}"),
        };
        if Instant::now() >= end {
            let text = format!("{done}, but the node is not ready after {START_TIMEOUT:?}: {why}");
            return Err(ExitError::with_code(Exit::PartlyDone, text));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs a command of the user, and returns whether it succeeded.
fn run_user_command(line: &str, output: Output) -> anyhow::Result<bool> {
    let mut command = Command::new("bash");
    output.redirect_child_output(command.arg("-c").arg(line))?;
    Ok(command.status().is_ok_and(|status| status.success()))
}
