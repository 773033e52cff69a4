//! The service of the node on this host. It has to stop while a command reads or changes its data.

use super::node::Node;
use crate::{
    cmd::node::health,
    context::Context,
    exit::{Exit, Stopped, is_unmet, unmet},
    output::Output,
};
use konsul_api::recover::StoppedNode;
use std::{
    process::Command,
    time::{Duration, Instant},
};
use tokio::time::sleep;

/// Time that the node may take until it serves requests: it reads its log and elects itself, or joins.
const START: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(super) struct Service {
    /// The command that stops the node, if it runs
    #[arg(long = "stop", value_name = "COMMAND", default_value = "systemctl stop konsul.service 'konsul-*.socket'")]
    stop_with: String,
    /// The command that starts the node afterwards. It must not wait until the node is ready: without a majority, it never is
    #[arg(long = "start", value_name = "COMMAND", default_value = "systemctl start --no-block konsul")]
    pub(super) start_with: String,
}

/// A node that was stopped, and its data.
pub(super) struct Halted {
    pub(super) data: StoppedNode,
    /// Whether it ran before.
    was_running: bool,
}

/// Fails if a working member answers, which must neither stop nor be recovered.
async fn check_needed(context: &Context) -> anyhow::Result<()> {
    match health(&context.client, "/health/ready").await {
        Ok(health) if health.ok => {
            Err(unmet("the node that answers is a working member of its cluster: nothing has to be recovered"))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

impl Service {
    /// Stops the node if it runs, and reads its data. A working member is refused.
    pub(super) async fn halt(&self, node: &Node, context: &Context) -> anyhow::Result<Halted> {
        let error = match node.inspect(None) {
            Ok(data) => return Ok(Halted { data, was_running: false }),
            Err(error) => error,
        };
        // The data of a running node cannot be read.
        if !is_unmet(&error) {
            return Err(error);
        }
        check_needed(context).await?;
        if !run(&self.stop_with, context.output)? {
            return Err(error);
        }
        match node.inspect(None) {
            Ok(data) => Ok(Halted { data, was_running: true }),
            Err(error) => {
                run(&self.start_with, context.output)?;
                Err(error)
            }
        }
    }

    /// Starts a node again that was only stopped for a look at its data.
    pub(super) fn resume(&self, halted: &Halted, output: Output) -> anyhow::Result<()> {
        if halted.was_running && !run(&self.start_with, output)? {
            let text = format!("this command did not start the node again: {}", self.start_with);
            return Err(Stopped::because(Exit::Partial, text));
        }
        Ok(())
    }

    /// Starts the node, and waits until it serves requests. `done`: what has succeeded, for an error.
    pub(super) async fn start(&self, done: &str, context: &Context) -> anyhow::Result<()> {
        if !run(&self.start_with, context.output)? {
            let text = format!("{done}, but this command did not start the node: {}", self.start_with);
            return Err(Stopped::because(Exit::Partial, text));
        }
        let _busy = context.output.busy("waiting until the node is ready".to_owned());
        let end = Instant::now() + START;
        loop {
            // The socket may not have existed when this program started.
            let why = match health(&context.client.again(), "/health/ready").await {
                Ok(health) if health.ok => return Ok(()),
                Ok(health) => health.reasons.join("; "),
                Err(error) => format!("{error:#}"),
            };
            if Instant::now() >= end {
                let text = format!("{done}, but the node is not ready after {START:?}: {why}");
                return Err(Stopped::because(Exit::Partial, text));
            }
            sleep(LOOK).await;
        }
    }
}

/// Runs a command of the user, and returns whether it succeeded.
fn run(line: &str, output: Output) -> anyhow::Result<bool> {
    let mut command = Command::new("bash");
    output.beside_results(command.arg("-c").arg(line))?;
    Ok(command.status().is_ok_and(|status| status.success()))
}
