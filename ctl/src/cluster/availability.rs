//! Fetches the facts on which [`konsul_api::availability`] decides. Servers of 0.6.0 answer these requests, too.

use crate::client::{ApiRequest, Client, ClientError, path::Path};
use anyhow::Context as _;
use hyper::StatusCode;
use konsul_api::{
    catalog::{Check, SHUTDOWN_CHECK_ID},
    problems::{ProblemReason, Problems},
    time::millis,
};
use serde_json::Value;
use std::time::Duration;

/// Returns the name that the answering host has in the catalog.
pub(crate) async fn fetch_host_name(client: &Client) -> anyhow::Result<String> {
    let own: Value = client.get("/v1/agent/self").await.context("read the name of this host")?;
    Ok(own["Config"]["NodeName"].as_str().context("the server has not named its host")?.to_owned())
}

/// Returns the holder of the reboot lock, unless its reboot is overdue. By then its checks show what works there.
pub(crate) async fn fetch_rebooting_host(client: &Client, allows_stale: bool) -> Result<Option<String>, ClientError> {
    let path = Path::new("/v1/cluster/problems").with_flag("stale", allows_stale);
    let Problems { planned, problems, .. } = client.get(path).await?;
    let reboot = planned.into_iter().chain(problems).find(|problem| problem.reason == Some(ProblemReason::Rebooting));
    Ok(reboot.map(|problem| problem.name))
}

/// Returns the hosts that are shutting down, or are about to. The reads are stale, because a server that lags may need its restart most. A
/// server that has just taken the lock is up to date.
pub(crate) async fn fetch_leaving_hosts(client: &Client) -> Result<Vec<String>, ClientError> {
    let filter = format!("CheckID == {SHUTDOWN_CHECK_ID:?}");
    let path = Path::new("/v1/health/state/critical").with_flag("stale", true).with_param("filter", &filter);
    let marks: Vec<Check> = client.get(path).await?;
    let rebooting_host = match fetch_rebooting_host(client, true).await {
        // The first release has neither that route nor the lock.
        Err(error) if error.status() == Some(404) => None,
        found => found?,
    };
    Ok(marks.into_iter().map(|mark| mark.node).chain(rebooting_host).collect())
}

/// Asks the host itself about an instance, which works without a leader; `None`: it runs no such instance. With `result_age_max`, an older
/// result counts as critical.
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
        StatusCode::OK | StatusCode::TOO_MANY_REQUESTS => Ok(response.bytes().await.map(|_| Some(false))?),
        StatusCode::NOT_FOUND => Ok(None),
        _ => Err(response.into_error().await).with_context(|| format!("read the status of {id}")),
    }
}
