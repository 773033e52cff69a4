//! `GET /v1/cluster/restart-impact/{node}`: what stops while a host restarts.

use serde::{Deserialize, Serialize};

/// The effects of a restart, by the rules of `konsulctl cluster can-restart` and `konsulctl reboot`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartImpact {
    /// The effect on the cluster's writes.
    pub quorum: QuorumImpact,
    /// The services of the host that the client may see.
    pub services: Vec<ServiceImpact>,
    /// The reason why `konsulctl reboot` would wait, apart from the quorum; `null`: there is none, or the client is no operator.
    pub obstacle: Option<String>,
}

/// The effect of a restart on the majority of the voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuorumImpact {
    /// The host is an agent, a learner or an external host.
    NoVote,
    /// The other voters are a healthy majority.
    Kept,
    /// Writes fail until the host is back.
    Lost,
    /// The others are a majority, but a server accepts no new connections, so the host might not find them again.
    AtRisk,
    /// Only a leader knows which voters are healthy.
    Unknown,
}

/// The effect of a restart on one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceImpact {
    /// The name of the service.
    pub name: String,
    /// The number of its instances on other hosts that work or are ready to take over.
    pub others: u64,
    /// What clients would no longer find: the service, or else each `TAG.SERVICE`.
    pub interrupted: Vec<String>,
}
