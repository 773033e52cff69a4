//! The state of the move and the reports of the hosts, which the cluster of Konsul stores.

use super::loss::{LossKind, Losses};
use crate::{
    client::{self, ApiRequest, Client, path::Path},
    exit::precondition_error,
    format::{checksum::short_hash, json::str_field},
};
use anyhow::{Context as _, ensure};
use hyper::header::HeaderValue;
use konsul_api::catalog::{NodeKind, NodeOverview};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const STATE_PATH: &str = "/v1/internal/migration/state";
/// Marks the management token that `back --token-file` creates.
pub(super) const TOKEN_DESCRIPTION: &str = "For `konsulctl migrate`";
/// Commands that also work without the cluster wait this long for it.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The version of the protocol that this binary speaks. 0.4.0 has version 0, which neither compares the systems nor finishes a move.
/// 0.5.0 has version 1, in which a single server restarts before its clients.
pub(crate) const PROTOCOL_VERSION: u32 = 2;

/// The step of the move. `Prepared` and `Switched` last; all others belong to an attempt to get from one of them to the other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Step {
    #[default]
    Prepared,
    Copying,
    Comparing,
    EndingServers,
    EndingClients,
    EndingLeader,
    Switched,
    StartingConsul,
    Holding,
}

impl Step {
    /// Returns the step to which a failed attempt returns.
    pub(crate) fn rollback_step(self) -> Self {
        match self {
            Self::Prepared
            | Self::Copying
            | Self::Comparing
            | Self::EndingServers
            | Self::EndingClients
            | Self::EndingLeader => Self::Prepared,
            Self::Switched | Self::StartingConsul | Self::Holding => Self::Switched,
        }
    }

    pub(crate) fn is_transient(self) -> bool {
        self != self.rollback_step()
    }

    pub(crate) fn pauses_clients(self) -> bool {
        matches!(self, Self::EndingServers | Self::EndingClients | Self::EndingLeader | Self::Holding)
    }

    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Prepared => "Consul serves the clients",
            Self::Copying => "checking the hosts and copying, while Consul serves the clients",
            Self::Comparing => "sending the same requests to both systems, on each host",
            Self::EndingServers => "stopping the servers of Consul from accepting writes",
            Self::EndingClients => "pausing the clients of Consul; requests wait",
            Self::EndingLeader => "ending Consul on its leader",
            Self::Switched => "Konsul serves the clients",
            Self::StartingConsul => "starting Consul on other ports and copying, while Konsul serves the clients",
            Self::Holding => "copying the last changes; requests wait",
        }
    }
}

/// The losses that the operator has accepted for one attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AcceptedLosses {
    /// Whether the operator has accepted losses of all kinds.
    pub(super) accepts_losses: bool,
    pub(super) accepted_kinds: BTreeSet<LossKind>,
    /// An index of Konsul at or after the last switch, by which `back` recognizes new sessions. Earlier records lack it.
    pub(super) switched_index: Option<u64>,
}

/// The state of the move. Every change is conditional, so an attempt either succeeds or fails for all hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MigrationState {
    pub(crate) step: Step,
    /// The number of the current or last attempt.
    pub(super) attempt: u64,
    /// The server that coordinates it, and that copies access control until the switch.
    pub(super) coordinator: String,
    /// The accessor of a management token that both systems have; `None`: Consul has no access control.
    pub(crate) accessor: Option<String>,
    /// Whether Consul has a single server, whose majority cannot be taken.
    pub(crate) has_one_server: bool,
    /// The index of Consul before the first copy. The comparison ignores what clients have changed later.
    pub(super) copied_index: u64,
    /// The hosts that do not take part.
    pub(crate) without: BTreeSet<String>,
    #[serde(flatten)]
    pub(super) consent: AcceptedLosses,
    /// What the attempt leaves behind, or would have left behind.
    #[serde(flatten)]
    pub(crate) losses: Losses,
    /// The reason why the last attempt has failed.
    pub(crate) failure: Option<String>,
    /// The time from the first step of the last attempt that paused clients to its decision. The hosts report the whole pause.
    pub(crate) pause_ms: Option<u64>,
    /// Only in the step `Switched`. The next attempt clears it.
    pub(super) ending: Option<FinishPhase>,
}

/// The request of `finish` to the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FinishPhase {
    /// They list what depends on Consul. Each run of the command has another round.
    Proposed { round: u64 },
    /// They take that over. The state never changes again.
    Decided,
}

/// Descriptions of what depends on Consul on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ConsulDependents {
    pub(crate) taken_over: BTreeSet<String>,
    /// What only the operator can change.
    pub(crate) remaining: BTreeSet<String>,
}

impl ConsulDependents {
    /// Returns what a record can hold.
    pub(super) fn truncated_for_storage(self) -> Self {
        Self { taken_over: truncated_lines(&self.taken_over), remaining: truncated_lines(&self.remaining) }
    }
}

fn truncated_lines(lines: &BTreeSet<String>) -> BTreeSet<String> {
    const DEPENDENCY_LINES_MAX: usize = 50;
    const LINE_CHARS_MAX: usize = 300;
    let mut kept: BTreeSet<String> =
        lines.iter().take(DEPENDENCY_LINES_MAX).map(|line| line.chars().take(LINE_CHARS_MAX).collect()).collect();
    if lines.len() > DEPENDENCY_LINES_MAX {
        kept.insert(format!("… and {} more", lines.len() - DEPENDENCY_LINES_MAX));
    }
    kept
}

/// The progress of a host in one step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StepProgress {
    #[default]
    Working,
    Done,
    Failed(String),
}

/// The report of a host. Only the administrators of servers can read it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HostReport {
    pub(super) attempt: u64,
    pub(crate) step: Step,
    pub(super) progress: StepProgress,
    pub(crate) is_server: bool,
    /// The settings, services and checks of the host that stay behind.
    #[serde(flatten)]
    pub(crate) losses: Losses,
    /// The accessor of the token with which its agent of Consul answers DNS queries.
    pub(super) dns_token: Option<String>,
    /// Its [`proof_of_dns_token`].
    pub(super) dns_token_proof: Option<String>,
    /// The Raft term that its server of Consul had when it was ended.
    pub(super) term: Option<u64>,
    /// Its [`PROTOCOL_VERSION`].
    pub(crate) version: u32,
    /// Whether `prepare` has to be repeated there.
    pub(crate) is_outdated: bool,
    /// The longest time for which a client of this host was not served in the last attempt.
    pub(crate) pause_ms: Option<u64>,
    /// The last request of `finish` that it has fulfilled, with the result.
    pub(super) ending: Option<(FinishPhase, ConsulDependents)>,
}

pub(crate) type ReportsByHost = BTreeMap<String, HostReport>;

impl HostReport {
    /// Returns the progress in the current step.
    pub(crate) fn progress_in(&self, state: &MigrationState) -> &StepProgress {
        if self.attempt == state.attempt && self.step == state.step { &self.progress } else { &StepProgress::Working }
    }

    pub(crate) async fn write(&self, konsul: &Client) -> anyhow::Result<()> {
        let request = ApiRequest::put("/v1/internal/migration/report").json(self)?;
        ensure!(konsul.send_for_json::<bool>(&request).await?, "another process reports for this host");
        Ok(())
    }
}

/// Returns a text that shows that this host has the secret, and does not reveal it.
pub(super) fn proof_of_dns_token(host: &str, secret: &str) -> String {
    short_hash(&format!("DNS token of {host}: {secret}"), 64)
}

/// Returns the names of the servers and agents of Konsul.
pub(crate) async fn joined_hosts(konsul: &Client) -> anyhow::Result<BTreeSet<String>> {
    let nodes: Vec<NodeOverview> = konsul.get("/v1/cluster/nodes").await?;
    let joined = nodes.into_iter().filter(|node| matches!(node.kind, NodeKind::Server | NodeKind::Agent));
    Ok(joined.map(|node| node.name).collect())
}

/// Returns the reports of all hosts that were ever prepared.
pub(crate) async fn read_all_reports(konsul: &Client) -> anyhow::Result<ReportsByHost> {
    Ok(konsul.get("/v1/internal/migration/reports").await?)
}

/// Returns the reports of the prepared hosts that still belong to the cluster.
pub(crate) async fn reports_of_current_hosts(konsul: &Client) -> anyhow::Result<ReportsByHost> {
    let joined = joined_hosts(konsul).await?;
    Ok(read_all_reports(konsul).await?.into_iter().filter(|(name, _)| joined.contains(name)).collect())
}

/// Returns the state, unless Konsul is stopped, in no cluster, or without a leader.
pub(crate) async fn state_if_reachable(konsul: &Client) -> Option<MigrationState> {
    match tokio::time::timeout(REACHABILITY_TIMEOUT, StoredMigrationState::read(konsul)).await {
        Ok(Ok(record)) => Some(record.state),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// The state as it was read.
#[derive(Debug, Clone, Default)]
pub(crate) struct StoredMigrationState {
    pub(crate) state: MigrationState,
    /// 0: there is no state yet.
    pub(crate) index: u64,
}

impl StoredMigrationState {
    /// Reads the state. If it still has the index `seen`, waits for a change for at most `wait`.
    pub(crate) async fn read_blocking(seen: u64, wait: Duration, konsul: &Client) -> anyhow::Result<Self> {
        let response = konsul.send_expecting_success(&ApiRequest::get(STATE_PATH).blocking(seen, wait)).await?;
        let index = response.index().context("the migration state has no index")?;
        Ok(response.json::<Option<MigrationState>>().await?.map(|state| Self { state, index }).unwrap_or_default())
    }

    /// Reads the state of a Konsul that may be starting.
    pub(crate) async fn read_with_retry(timeout: Duration, konsul: &Client) -> anyhow::Result<Self> {
        let end = Instant::now() + timeout;
        loop {
            match Self::read_blocking(0, Duration::ZERO, konsul).await {
                Err(error) if client::is_transient(&error) && Instant::now() < end => sleep(RETRY_DELAY).await,
                record => return record.context("read the migration state"),
            }
        }
    }

    /// Reads the state, which must exist.
    pub(crate) async fn read(konsul: &Client) -> anyhow::Result<Self> {
        Self::read_blocking(0, Duration::ZERO, konsul).await?.require_existing()
    }

    pub(super) fn require_existing(self) -> anyhow::Result<Self> {
        if self.index == 0 {
            return Err(precondition_error(
                "no migration is prepared; run `sudo konsulctl migrate prepare` on a server of Consul",
            ));
        }
        Ok(self)
    }

    /// Writes this state. Returns `false` if the stored one has changed since it was read.
    pub(crate) async fn write(&self, konsul: &Client) -> anyhow::Result<bool> {
        let request = ApiRequest::put(Path::new(STATE_PATH).with_param("cas", &self.index)).json(&self.state)?;
        Ok(konsul.send_for_json(&request).await?)
    }
}

impl MigrationState {
    pub(crate) fn is_finished(&self) -> bool {
        self.ending == Some(FinishPhase::Decided)
    }

    pub(crate) fn refuse_finished(&self) -> anyhow::Result<()> {
        if !self.is_finished() {
            return Ok(());
        }
        Err(precondition_error(
            "the migration is finished, and cannot be undone. To add a host, stop Consul there, and join it with a token of \
             `sudo konsulctl cluster generate-token --role agent`",
        ))
    }

    /// Returns the step that applies to this host.
    pub(super) fn step_of(&self, host: &str) -> Step {
        if self.without.contains(host) { self.step.rollback_step() } else { self.step }
    }

    pub(super) fn accepts_loss(&self, kind: LossKind) -> bool {
        !kind.needs_consent() || self.consent.accepts_losses || self.consent.accepted_kinds.contains(&kind)
    }

    /// Returns the state that begins another attempt with this step.
    pub(super) fn next_attempt(&self, step: Step, coordinator: &str) -> Self {
        Self {
            step,
            attempt: self.attempt + 1,
            coordinator: coordinator.to_owned(),
            accessor: self.accessor.clone(),
            has_one_server: self.has_one_server,
            ..Self::default()
        }
    }

    /// Returns the secret of the management token, which only servers of Konsul can reveal. It is empty without access control.
    pub(crate) async fn read_management_token(&self, konsul: &Client) -> anyhow::Result<HeaderValue> {
        let Some(accessor) = &self.accessor else { return Ok(HeaderValue::from_static("")) };
        match konsul.get::<Value>(format!("/v1/acl/token/{accessor}")).await {
            Ok(token) => Ok(HeaderValue::from_str(str_field(&token, "SecretID"))?),
            Err(error) if error.status() == Some(403) => Err(precondition_error(format!(
                "the management token {accessor}, which `migrate prepare` was given, no longer exists in Konsul; \
                 name a management token of Consul with --token-file of `migrate {}`",
                if self.step.rollback_step() == Step::Prepared { "prepare" } else { "back" }
            ))),
            Err(error) => Err(error.into()),
        }
    }
}
