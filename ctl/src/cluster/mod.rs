//! Requests about the cluster as a whole, which several commands and services share.

pub(crate) mod host_settings;
pub(crate) mod leaderless;
pub(crate) mod silent_agents;

use crate::client::{ApiRequest, Client};
use hyper::StatusCode;
use konsul_api::health;

/// Returns the health. Status 503 is a valid response here, not an error.
pub(crate) async fn fetch_health(client: &Client, path: &str) -> anyhow::Result<health::Health> {
    Ok(client.send_allowing_status(&ApiRequest::get(path), StatusCode::SERVICE_UNAVAILABLE).await?.json().await?)
}
