//! Requests about the cluster as a whole, which several commands and services share.

pub(crate) mod availability;
pub(crate) mod host_settings;
pub(crate) mod https;
pub(crate) mod leaderless;
pub(crate) mod links;
pub(crate) mod problems;
pub(crate) mod silent_agents;

use crate::client::path::Path;
use crate::client::{ApiRequest, Client};
use crate::output::count_with_noun;
use hyper::StatusCode;
use konsul_api::health;
use konsul_api::problems::Problems;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The time limit for the restart of a host that has joined as an agent.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(15);
const AGENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `3 voters; the cluster tolerates 1 failure`.
pub(crate) fn describe_tolerance(voters: u64, failure_tolerance: u64) -> String {
    let failures =
        if failure_tolerance == 0 { "no failure".to_owned() } else { count_with_noun(failure_tolerance, "failure") };
    format!("{}; the cluster tolerates {failures}", count_with_noun(voters, "voter"))
}

/// Returns the health. Status 503 is a valid response here, not an error.
pub(crate) async fn fetch_health(client: &Client, path: &str) -> anyhow::Result<health::Health> {
    Ok(client.send_allowing_status(&ApiRequest::get(path), StatusCode::SERVICE_UNAVAILABLE).await?.json().await?)
}

/// Returns what fails now, or `None` if the server does not report it. Also answers without a leader.
pub(crate) async fn fetch_problems(client: &Client) -> Option<Problems> {
    let path = Path::new("/v1/cluster/problems").with_flag("stale", true);
    client.get(path).await.ok()
}

/// Waits until a host that has just joined has started again as an agent, so that the next command does not meet the ending process. Returns
/// whether it has.
pub(crate) async fn wait_for_agent(client: &Client) -> bool {
    let started = async {
        while !fetch_health(client, "/health/ready").await.is_ok_and(|health| health.server.is_some()) {
            sleep(AGENT_POLL_INTERVAL).await;
        }
    };
    timeout(AGENT_START_TIMEOUT, started).await.is_ok()
}
