//! `/v1/cluster/links`: links between datacenters.

use serde::{Deserialize, Serialize};

/// The policy of a new link.
pub const DEFAULT_LINK_POLICY: &str =
    "node_prefix \"\" { policy = \"read\" }\nservice_prefix \"\" { policy = \"read\" }\n";

/// `POST /v1/cluster/links`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LinkRequest {
    /// A token of the other cluster, for the role `datacenter`.
    pub token: String,
    /// The only addresses at which to reach it; empty: those of its servers, as they change.
    pub via: Vec<String>,
}

/// `PUT /v1/cluster/links/{datacenter}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct LinkPolicyRequest {
    /// The rules that limit all requests of that datacenter.
    pub policy: String,
}

/// The links between this cluster and another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkInfo {
    /// The name of the other datacenter.
    pub datacenter: String,
    /// The id of its cluster.
    pub cluster_id: String,
    /// The link by which this cluster uses the other one.
    pub outgoing: Option<OutgoingLinkInfo>,
    /// The link by which the other cluster uses this one.
    pub incoming: Option<IncomingLinkInfo>,
}

/// A link to another datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutgoingLinkInfo {
    /// The time at which the link was created.
    pub created_at: String,
    /// The addresses of the other cluster.
    pub addresses: Vec<String>,
    /// The health of the link on each server of this cluster.
    pub servers: Vec<LinkHealth>,
}

/// A link from another datacenter. Only that one knows whether it works.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncomingLinkInfo {
    /// The time at which the link was created.
    pub created_at: String,
    /// The rules that limit all its requests.
    pub policy: String,
}

/// The condition of one server's connection to another datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkHealth {
    /// The server of this cluster.
    pub server: String,
    /// Whether its requests succeed.
    pub state: LinkState,
    /// Why they fail; empty: they do not, or that is unknown.
    pub cause: String,
    /// The time at which the state began, in milliseconds since 1970.
    pub since: Option<u64>,
    /// The round-trip time in milliseconds, as it was last measured.
    pub round_trip_ms: Option<u64>,
}

/// The state of a connection to another datacenter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkState {
    /// A server of the other datacenter answers, and has a leader.
    Up,
    /// The first attempt to connect has not ended.
    Connecting,
    /// Its servers answer, but have no leader. Only stale reads succeed.
    NoLeader,
    /// None of its servers answers.
    Unreachable,
    /// The other datacenter has removed the link.
    Removed,
    /// The other datacenter has changed its name.
    Renamed,
    /// The server of this cluster has not reported its state.
    #[default]
    #[serde(other)]
    Unknown,
}

impl LinkState {
    /// Returns whether requests are known to fail.
    pub fn is_down(self) -> bool {
        match self {
            LinkState::Up | LinkState::Connecting | LinkState::Unknown => false,
            LinkState::NoLeader | LinkState::Unreachable | LinkState::Removed | LinkState::Renamed => true,
        }
    }
}

/// `GET /v1/internal/link/heartbeat`: what a linked cluster has to know of this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkHeartbeat {
    /// The name of this datacenter.
    pub datacenter: String,
    /// Whether the answering server has a leader, and is not far behind it.
    pub has_leader: bool,
    /// SHA-256 of the public key by which all servers are recognized, in hex.
    pub ca_pin: String,
    /// The addresses of the servers.
    pub addresses: Vec<String>,
    /// The index since which the policy of the link is unchanged.
    pub policy_index: u64,
}
