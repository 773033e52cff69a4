//! Fetches the facts on which [`konsul_api::availability`] decides.

use crate::client::{ApiRequest, Client, ClientError, path::Path};
use anyhow::Context as _;
use hyper::StatusCode;
use konsul_api::{
    catalog::{Check, SHUTDOWN_CHECK_ID},
    problems::{PEER_PORT_FAULT, Problem, ProblemReason, Problems},
    time::millis,
};
use serde_json::Value;
use std::time::Duration;

/// Returns the name that the answering host has in the catalog.
pub(crate) async fn fetch_host_name(client: &Client) -> anyhow::Result<String> {
    let agent: Value = client.get("/v1/agent/self").await.context("read the name of this host")?;
    Ok(agent["Config"]["NodeName"].as_str().context("the server has not named its host")?.to_owned())
}

async fn fetch_problems(client: &Client, allows_stale: bool) -> Result<Vec<Problem>, ClientError> {
    let path = Path::new("/v1/cluster/problems").with_flag("stale", allows_stale);
    let Problems { planned, problems, .. } = client.get(path).await?;
    Ok([planned, problems].concat())
}

/// Returns the holder of the reboot lock, unless its reboot is overdue. By then its checks show what works there.
fn rebooting_host(problems: &[Problem]) -> Option<String> {
    problems.iter().find(|problem| problem.reason == Some(ProblemReason::Rebooting)).map(|problem| problem.name.clone())
}

pub(crate) async fn fetch_rebooting_host(client: &Client) -> Result<Option<String>, ClientError> {
    let allows_stale = false;
    Ok(rebooting_host(&fetch_problems(client, allows_stale).await?))
}

/// The hosts that look healthy, but may be missing after a restart of another one.
#[derive(Debug, Default)]
pub(crate) struct RestartRisks {
    /// They are shutting down, or are about to.
    pub(crate) leaving: Vec<String>,
    /// They accept no new connections, so only their established ones keep them in the cluster.
    pub(crate) firewalled: Vec<String>,
}

/// Returns the hosts that are shutting down or rebooting, and those whose peer port is blocked.
///
/// The reads are stale, because a server that lags may need its restart most. A server that has just taken the reboot lock is up to date.
pub(crate) async fn fetch_restart_risks(client: &Client) -> Result<RestartRisks, ClientError> {
    let filter = format!("CheckID == {SHUTDOWN_CHECK_ID:?}");
    let path = Path::new("/v1/health/state/critical").with_flag("stale", true).with_param("filter", &filter);
    let shutdown_checks: Vec<Check> = client.get(path).await?;
    let allows_stale = true;
    let problems = fetch_problems(client, allows_stale).await?;
    let leaving = shutdown_checks.into_iter().map(|check| check.node).chain(rebooting_host(&problems)).collect();
    let firewalled = problems.into_iter().filter(|problem| problem.id == format!("{PEER_PORT_FAULT}/{}", problem.name));
    Ok(RestartRisks { leaving, firewalled: firewalled.map(|problem| problem.name).collect() })
}

/// Returns whether an instance is critical, or `None` if the host runs no such instance. The host itself answers, which works without a
/// leader. A check result that is older than `result_age_max` counts as critical.
pub(crate) async fn is_critical_on_host(
    client: &Client,
    id: &str,
    result_age_max: Option<Duration>,
) -> anyhow::Result<Option<bool>> {
    let path = Path::of_object("/v1/agent/health/service/id/", id);
    let request = ApiRequest::get(path.with_optional_param("passed-within-ms", result_age_max.map(millis)));
    let response = client.send(&request).await?;
    match response.status {
        StatusCode::SERVICE_UNAVAILABLE => Ok(Some(true)),
        // On this route, 429 means that a check has a warning.
        StatusCode::OK | StatusCode::TOO_MANY_REQUESTS => {
            response.bytes().await?;
            Ok(Some(false))
        }
        StatusCode::NOT_FOUND => Ok(None),
        _ => Err(response.into_error().await).with_context(|| format!("read the status of {id}")),
    }
}
