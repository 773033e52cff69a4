//! `konsulctl autopilot`: its configuration, and the health of the servers.

use crate::{
    client::{ApiRequest, Client, ClientError, path::Path},
    context::Context,
    exit::Exit,
    format::duration,
    output::{self, yes_no},
};
use hyper::StatusCode;
use konsul_api::operator::{AutopilotConfiguration, AutopilotHealth, AutopilotState, ServerHealth, ServerState};
use serde::Serialize;
use serde_json::{Map, Value};

const CONFIGURATION_PATH: &str = "/v1/operator/autopilot/configuration";
/// Attempts to change the configuration while other clients change it too.
const CAS_ATTEMPTS: usize = 5;

/// `konsulctl autopilot …`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum AutopilotCommand {
    /// Show the configuration
    Get,
    /// Change the configuration; omitted options stay unchanged
    #[command(
        arg_required_else_help = true,
        after_help = "Examples:\n  konsulctl autopilot set --min-quorum 5\n  konsulctl autopilot set --cleanup-dead-servers false"
    )]
    Set(SetConfigurationArgs),
    /// Show the health of the servers; exit code 1 if one is not healthy
    Health,
    /// Show the health of the servers, and what autopilot waits for
    State,
}

/// `konsulctl autopilot set …`.
#[derive(Debug, clap::Args, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct SetConfigurationArgs {
    /// Whether dead servers lose their votes, and are removed after 72 hours
    #[arg(long, value_name = "BOOL")]
    cleanup_dead_servers: Option<bool>,
    /// How long a server may be out of contact with the leader before it is unhealthy
    #[arg(long, value_name = "DURATION", value_parser = duration::validate_go_syntax)]
    last_contact_threshold: Option<String>,
    /// How many log entries a server may lag behind before it is unhealthy
    #[arg(long, value_name = "N")]
    max_trailing_logs: Option<u64>,
    /// Minimum number of voters after dead servers are removed; 0: three, or a majority of the configured ones
    #[arg(long, value_name = "N")]
    min_quorum: Option<u64>,
    /// How long a new server must be healthy before it votes
    #[arg(long, value_name = "DURATION", value_parser = duration::validate_go_syntax)]
    server_stabilization_time: Option<String>,
}

pub(crate) async fn run(autopilot: AutopilotCommand, context: &Context) -> anyhow::Result<Exit> {
    match autopilot {
        AutopilotCommand::Get => {
            context.send_and_print(&ApiRequest::get(CONFIGURATION_PATH), describe_configuration).await
        }
        AutopilotCommand::Set(set) => update_configuration(&set, context).await,
        AutopilotCommand::Health => show_health(context).await,
        AutopilotCommand::State => {
            context.send_and_print(&ApiRequest::get("/v1/operator/autopilot/state"), describe_state).await
        }
    }
}

fn describe_configuration(c: &AutopilotConfiguration) -> String {
    let min_quorum = if c.min_quorum == 0 { "automatic".to_owned() } else { c.min_quorum.to_string() };
    output::format_fields(&[
        ("Clean up dead servers", yes_no(c.cleanup_dead_servers).to_owned()),
        ("Min quorum", min_quorum),
        ("Last contact threshold", c.last_contact_threshold.clone()),
        ("Max trailing logs", c.max_trailing_logs.to_string()),
        ("Server stabilization time", c.server_stabilization_time.clone()),
        ("Modify index", c.modify_index.to_string()),
    ])
}

/// Merges the given options into the stored configuration with a check-and-set, and prints the result. It retries after a conflict.
async fn update_configuration(set: &SetConfigurationArgs, context: &Context) -> anyhow::Result<Exit> {
    let mut changes: Map<String, Value> = serde_json::from_value(serde_json::to_value(set)?)?;
    changes.retain(|_, value| !value.is_null());
    for _ in 0..CAS_ATTEMPTS {
        let mut wanted: Map<String, Value> = context.client.get(CONFIGURATION_PATH).await?;
        wanted.extend(changes.clone());
        // Zero means "only if it was never written", which is also the index that was read in that case.
        let path = Path::new(CONFIGURATION_PATH).with_param("cas", &wanted["ModifyIndex"]);
        let is_written: bool = context.client.send_for_json(&ApiRequest::put(path).json(&wanted)?).await?;
        if is_written {
            return context.send_and_print(&ApiRequest::get(CONFIGURATION_PATH), describe_configuration).await;
        }
    }
    anyhow::bail!("other clients changed the configuration of autopilot at the same time; try again")
}

/// Reads the health that the leader reports. Every server forwards this request.
pub(super) async fn fetch_health(client: &Client) -> Result<AutopilotHealth, ClientError> {
    let request = ApiRequest::get("/v1/operator/autopilot/health");
    // Status 429 means that a server is unhealthy, and that an operator must act.
    client.send_allowing_status(&request, StatusCode::TOO_MANY_REQUESTS).await?.json().await
}

async fn show_health(context: &Context) -> anyhow::Result<Exit> {
    let health = fetch_health(&context.client).await?;
    context.output.print_result(&health, || {
        let servers = health.servers.as_deref().unwrap_or_default();
        format!("{}\n\n{}", health_summary(health.healthy, health.failure_tolerance), health_table(servers))
    })?;
    Ok(if health.healthy { Exit::Done } else { Exit::Failed })
}

fn health_summary(healthy: bool, tolerance: u64) -> String {
    let pairs = [("Healthy", yes_no(healthy).to_owned()), ("Failure tolerance", tolerance.to_string())];
    output::format_fields(&pairs)
}

fn health_table(servers: &[ServerHealth]) -> String {
    let row = |server: &ServerHealth| {
        let ServerHealth { name, address, serf_status, last_contact, last_index, stable_since, .. } = server;
        let [healthy, voter, leader] = [server.healthy, server.voter, server.leader].map(yes_no);
        output::row(&[name, address, serf_status, &healthy, &voter, &leader, last_contact, last_index, stable_since])
    };
    let header = ["NODE", "ADDRESS", "STATUS", "HEALTHY", "VOTER", "LEADER", "LAST CONTACT", "INDEX", "STABLE SINCE"];
    output::table(&header, servers.iter().map(row))
}

fn describe_state(state: &AutopilotState) -> String {
    let mut servers: Vec<&ServerState> = state.servers.values().collect();
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    let row = |server: &ServerState| {
        let ServerState { name, address, node_status, status, last_contact, stable_since, .. } = server;
        let [healthy, stays_learner] = [server.healthy, server.read_replica].map(yes_no);
        output::row(&[name, address, node_status, status, &healthy, &stays_learner, last_contact, stable_since])
    };
    let header = ["NODE", "ADDRESS", "STATUS", "ROLE", "HEALTHY", "STAYS LEARNER", "LAST CONTACT", "STABLE SINCE"];
    let table = output::table(&header, servers.into_iter().map(row));
    let notes: String = state.notes.iter().map(|note| format!("\n  {note}")).collect();
    format!("{}\n\n{table}{notes}", health_summary(state.healthy, state.failure_tolerance))
}
