//! Information about one server: health, metrics, agent, status, OpenAPI.

use crate::{
    client::ApiRequest,
    cluster::{fetch_health, leaderless},
    context::Context,
    exit::Exit,
    output,
};
use konsul_api::{agent::AgentSelf, error_reason::from_message::mentions_missing_leader, health};
use serde::Serialize;

/// `konsulctl health`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit code 0 if the server is alive and ready, 1 if it is not, 10 if it is not ready because the \
                  cluster has no leader.\n\n\
                  Examples:\n  konsulctl health\n  konsulctl health --ready && echo ready"
)]
pub(crate) struct HealthArgs {
    /// Check only whether it is alive
    #[arg(long, conflicts_with = "ready")]
    live: bool,
    /// Check only whether it is ready
    #[arg(long)]
    ready: bool,
}

/// `konsulctl agent …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum AgentCommand {
    /// Print this node's description
    #[command(name = "self")]
    This,
}

/// `konsulctl status`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The exit code is 0 if the status is complete, even if it reports problems. Without the permission \
                  operator:read, the command shows only the problems that you may read, and exits with 1.\n\n\
                  Examples:\n  konsulctl status\n  konsulctl status leader"
)]
pub(crate) struct StatusArgs {
    #[command(subcommand)]
    pub(crate) subcommand: Option<StatusCommand>,
}

/// `konsulctl status …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum StatusCommand {
    /// Print the leader's Raft address; exit code 10 if the cluster has no leader
    Leader,
    /// Print the peers' Raft addresses; exit code 10 if the cluster has no leader
    Peers,
}

#[derive(Serialize)]
struct HealthResult {
    #[serde(skip_serializing_if = "Option::is_none")]
    live: Option<health::Health>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ready: Option<health::Health>,
}

pub(crate) async fn run_health(args: &HealthArgs, context: &Context) -> anyhow::Result<Exit> {
    let result = HealthResult {
        live: if args.ready { None } else { Some(fetch_health(&context.client, "/health/live").await?) },
        ready: if args.live { None } else { Some(fetch_health(&context.client, "/health/ready").await?) },
    };
    context.output.print_result(&result, || {
        let mut lines = Vec::new();
        lines.extend(result.live.as_ref().map(|health| describe("live", health)));
        lines.extend(result.ready.as_ref().map(|health| describe("ready", health)));
        lines.join("\n")
    })?;
    let unwell: Vec<&health::Health> = result.live.iter().chain(&result.ready).filter(|health| !health.ok).collect();
    if unwell.is_empty() {
        return Ok(Exit::Done);
    }
    let is_leaderless = context.client.saw_no_leader()
        || unwell.iter().flat_map(|health| &health.reasons).any(|reason| mentions_missing_leader(reason));
    Ok(if is_leaderless { leaderless::report_failure(context).await } else { Exit::Failed })
}

fn describe(what: &str, health: &health::Health) -> String {
    let warnings: Vec<String> = health.warnings.iter().map(|w| format!("\n  warning: {w}")).collect();
    if health.ok {
        return format!("{what}{}", warnings.concat());
    }
    let reasons: Vec<String> = health.reasons.iter().map(|r| format!("\n  {r}")).collect();
    format!("not {what}{}{}", reasons.concat(), warnings.concat())
}

/// Prints a response as it is.
pub(crate) async fn print_raw_response(path: &str, context: &Context) -> anyhow::Result<Exit> {
    let mut body = context.client.send_expecting_success(&ApiRequest::get(path)).await?.bytes().await?;
    if !body.ends_with(b"\n") {
        body.push(b'\n');
    }
    context.output.print_raw(&body)?;
    Ok(Exit::Done)
}

pub(crate) async fn run_agent(agent: &AgentCommand, context: &Context) -> anyhow::Result<Exit> {
    let AgentCommand::This = agent;
    context.send_and_print(&ApiRequest::get("/v1/agent/self"), describe_agent).await
}

fn describe_agent(AgentSelf { config, .. }: &AgentSelf) -> String {
    output::format_fields(&[
        ("Node", config.node_name.clone()),
        ("Node id", config.node_id.clone()),
        ("Datacenter", config.datacenter.clone()),
        ("Contract", format!("Consul {}", config.version)),
    ])
}

pub(crate) async fn show_raft_addresses(address: &StatusCommand, context: &Context) -> anyhow::Result<Exit> {
    match address {
        StatusCommand::Leader => {
            let leader: String = context.client.get("/v1/status/leader").await?;
            context
                .output
                .print_result(&leader, || if leader.is_empty() { "no leader".to_owned() } else { leader.clone() })?;
            Ok(if leader.is_empty() { leaderless::report_failure(context).await } else { Exit::Done })
        }
        StatusCommand::Peers => {
            let peers: Vec<String> = context.client.get("/v1/status/peers").await?;
            context.output.print_result(&peers, || peers.join("\n"))?;
            let leader: String = context.client.get("/v1/status/leader").await?;
            Ok(if leader.is_empty() { leaderless::report_failure(context).await } else { Exit::Done })
        }
    }
}
