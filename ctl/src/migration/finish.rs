//! Requests the end of the move, and collects the responses of the hosts.
//!
//! The decision is a conditional write, so it cannot race with `back`. The servers then delete the migration's tokens,
//! and each host copies the files that it still needs to `/etc/konsul/from-consul`.

use super::record::{
    self, ConsulDependents, FinishPhase, HostReport, MigrationState, PROTOCOL_VERSION, StepProgress,
    StoredMigrationState,
};
use crate::{client::Client, context::Context, exit::precondition_error};
use konsul_api::catalog::NodeOverview;
use serde::Serialize;
use serde_json::Value;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The responses of the hosts to the current request in the state.
#[derive(Debug, Default, Serialize)]
pub(crate) struct FinishResponses {
    pub(crate) hosts: BTreeMap<String, ConsulDependents>,
    /// The other hosts, each with the reason.
    pub(crate) missing: BTreeMap<String, String>,
    /// Those of them that run.
    #[serde(skip)]
    pub(crate) awaited: BTreeMap<String, HostReport>,
}

impl FinishResponses {
    /// Sorts the hosts into those that have responded to the current request, and those that are missing.
    pub(crate) async fn read(state: &MigrationState, konsul: &Client) -> anyhow::Result<Self> {
        let nodes: Vec<NodeOverview> = konsul.get("/v1/cluster/nodes").await?;
        let mut responses = Self::default();
        for (name, report) in record::reports_of_current_hosts(konsul).await? {
            // After the restore of a backup, a host may be ahead of the state.
            if let Some((phase, dependents)) = &report.ending
                && (Some(*phase) == state.ending || *phase == FinishPhase::Decided)
            {
                responses.hosts.insert(name, dependents.clone());
                continue;
            }
            let is_silent = nodes.iter().any(|node| node.name == name && node.silent);
            let reason = if report.version < PROTOCOL_VERSION {
                "has an older Konsul".to_owned()
            } else if is_silent {
                "does not respond".to_owned()
            } else if let StepProgress::Failed(cause) = &report.progress {
                format!("failed: {cause}")
            } else {
                "has not reported; see `systemctl status konsul-migrate`".to_owned()
            };
            responses.missing.insert(name.clone(), reason);
            if !is_silent {
                responses.awaited.insert(name, report);
            }
        }
        Ok(responses)
    }

    /// Polls until no host is awaited, or until the timeout. Returns the result of the last read, which may still name awaited hosts.
    pub(crate) async fn wait_for_all(
        timeout: Duration,
        state: &MigrationState,
        context: &Context,
    ) -> anyhow::Result<Self> {
        let _busy = context.output.spinner("waiting for the hosts".to_owned());
        let end = Instant::now() + timeout;
        loop {
            // A failed read is repeated, because Konsul may be restarting on this host.
            let latest = Self::read(state, &context.client).await;
            if latest.as_ref().is_ok_and(|all| all.awaited.is_empty()) || Instant::now() >= end {
                return latest;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

pub(crate) async fn require_server(konsul: &Client) -> anyhow::Result<()> {
    match konsul.get::<Value>("/v1/internal/migration/reports").await {
        Err(error) if error.status() == Some(403) => {
            Err(precondition_error("this host is an agent; run this on a server"))
        }
        Err(error) => Err(error.into()),
        Ok(_) => Ok(()),
    }
}

/// Writes the request, unless another command has changed the state since this one has seen it.
pub(crate) async fn request_finish_phase(
    record: &mut StoredMigrationState,
    ending: FinishPhase,
    konsul: &Client,
) -> anyhow::Result<()> {
    let current = StoredMigrationState::read(konsul).await?;
    let is_unchanged = current.state == record.state;
    *record = StoredMigrationState { state: MigrationState { ending: Some(ending), ..current.state }, ..current };
    if is_unchanged && record.write(konsul).await? {
        return Ok(());
    }
    Err(precondition_error("another command has changed the migration meanwhile; see `sudo konsulctl migrate status`"))
}
