//! Reads the Raft state of Consul's servers.

use crate::{client::Client, format::json::str_field};
use anyhow::{Context as _, ensure};
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time for a server of Consul to apply its log.
const APPLY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A server of Consul.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Server {
    pub(crate) node: String,
    pub(crate) leader: bool,
    pub(crate) voter: bool,
}

pub(crate) async fn read_servers(consul: &Client) -> anyhow::Result<Vec<Server>> {
    let mut configuration: Value = consul.get("/v1/operator/raft/configuration").await?;
    Ok(serde_json::from_value(configuration["Servers"].take())?)
}

/// The state of a server of Consul.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RaftStatus {
    pub(crate) is_leader: bool,
    pub(crate) term: u64,
    pub(crate) last_index: u64,
    pub(crate) applied_index: u64,
    /// Whether all committed entries are applied.
    pub(crate) has_applied_all_commits: bool,
}

impl RaftStatus {
    pub(crate) async fn read(server: &Client) -> anyhow::Result<Self> {
        let agent: Value = server.get("/v1/agent/self").await?;
        let stats = &agent["Stats"]["raft"];
        let number =
            |name| str_field(stats, name).parse::<u64>().with_context(|| format!("Consul does not report {name}"));
        let applied_index = number("applied_index")?;
        Ok(Self {
            is_leader: stats["state"] == "Leader",
            term: number("term")?,
            last_index: number("last_log_index")?,
            applied_index,
            has_applied_all_commits: number("commit_index")? == applied_index && number("fsm_pending")? == 0,
        })
    }

    /// Waits until the server has applied all that it has committed.
    pub(crate) async fn wait_until_applied(read: impl AsyncFn() -> anyhow::Result<Self>) -> anyhow::Result<Self> {
        let end = Instant::now() + APPLY_TIMEOUT;
        loop {
            let raft = read().await?;
            if raft.has_applied_all_commits {
                return Ok(raft);
            }
            ensure!(Instant::now() < end, "Consul does not apply its log");
            sleep(POLL_INTERVAL).await;
        }
    }
}
