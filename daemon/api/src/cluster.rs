//! `/v1/cluster`: endpoints that Consul's API does not have.

use crate::ca::NodeCertificateInfo;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The role of a node in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "the field's words")]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    Learner,
    /// The node is not a member, or not yet.
    #[default]
    Joining,
}

/// The health of a member as the leader sees it. Without a leader it says only whether the member answers the asked node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// The member answers and is caught up.
    Alive,
    /// The member answers, but is not reliable: its log is behind, or the node is fenced.
    Unhealthy,
    /// The member does not answer.
    Down,
}

/// `GET /v1/cluster/status`: the cluster as the answering node sees it, with the data that the leader reports to this node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The id of the cluster; empty before the node is a member.
    pub cluster_id: String,
    /// The epoch, which identifies the last recovery without a majority; 0: there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u32>,
    /// The answering node.
    pub node: NodeStatus,
    /// The leader, if this node knows one that is acknowledged by a quorum.
    pub leader: Option<Leader>,
    /// Whether a quorum acknowledged the leader within a lease.
    pub has_quorum: bool,
    /// Every member.
    pub members: Vec<Member>,
    /// The number of voters that may still fail before the cluster stops; 0 while `healthy` is `null`.
    pub failure_tolerance: u32,
    /// Whether every voter is reachable and caught up, and no membership change is in progress, as the leader sees it; `null`
    /// without a leader that reports it.
    pub healthy: Option<bool>,
    /// Whether this node uses TLS for its connections to other nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_enabled: Option<bool>,
    /// The hosts that use the cluster without being members; absent: there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agents: Option<AgentCounts>,
}

/// The hosts that use the cluster without being members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentCounts {
    /// The number of hosts.
    pub count: u64,
    /// The number of hosts that have not been heard for a while, and are critical in the catalog.
    pub silent: u64,
}

/// The status of the answering node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Raft node id.
    pub id: u64,
    /// Configured name.
    pub name: String,
    /// The version of the binary.
    pub version: String,
    /// The role of the node.
    pub role: Role,
    /// Raft term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log_index: u64,
    /// Index up to which entries are committed, as far as this node knows.
    pub commit_index: u64,
    /// Index up to which entries are applied.
    pub applied_index: u64,
    /// Index of the newest snapshot.
    pub snapshot_index: u64,
    /// When the leader accepted the newest write that this node has applied; absent: there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_write: Option<String>,
    /// Milliseconds since this node last heard from the leader; `null` if never. 0 on the leader.
    pub last_contact_ms: Option<u64>,
    /// The reason why the node accepts no writes; `null`: it accepts them.
    pub read_only: Option<String>,
    /// The reason why the node refuses all requests: its state differs from that of a majority. Absent: the node is not fenced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fenced: Option<String>,
    /// The node's certificate for connections to other nodes; `null`: it has none.
    #[serde(default)]
    pub certificate: Option<NodeCertificateInfo>,
    /// Problems that will stop the node unless an operator acts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The current activity of a node that is not in a cluster, or the event that it waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// The addresses of possible members, on a node that is not in a cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub contacts: Vec<String>,
    /// The sockets on which the node listens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listening: Vec<Listener>,
}

/// `POST /v1/cluster/restart-turn`: the cluster's permission for this node to restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPermit {
    /// The name of the node that received the request.
    pub node: String,
    /// The time until which no other node gets this permission: RFC 3339, UTC. It ends earlier if this node is back before.
    pub until: String,
}

/// A socket on which the answering node listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// `http`, `rpc` or `admin`.
    pub name: String,
    /// `host:port`, or a path.
    pub address: String,
    /// The program that holds the socket: `service manager`, which keeps it open while the node restarts, or `konsuld`.
    pub held_by: String,
}

/// The leader of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leader {
    /// Raft node id.
    pub id: u64,
    /// Configured name.
    pub name: String,
    /// Peer address.
    pub rpc: String,
    /// URL of its HTTP API.
    pub http: String,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Raft node id.
    pub id: u64,
    /// Configured name.
    pub name: String,
    /// Peer address.
    pub rpc: String,
    /// URL of its HTTP API.
    pub http: String,
    /// `leader`, `follower` or `learner`.
    pub role: Role,
    /// Whether it counts for the quorum.
    pub voter: bool,
    /// The number of log entries that the member is behind the leader; `null` without a leader that reports it.
    pub lag: Option<u64>,
    /// How many milliseconds ago the log grew beyond that of the member, at least; `null`: less than half a second ago, or unknown.
    #[serde(default)]
    pub behind_ms: Option<u64>,
    /// Milliseconds since the member last answered the leader; `null` without a leader that reports it.
    pub last_contact_ms: Option<u64>,
    /// The encryption of the answering node's connections to the member: `TLS 1.3`, `TLS 1.2` or `none`; `null`: there is no
    /// connection, or it is the answering node itself.
    #[serde(default)]
    pub encryption: Option<String>,
    /// The health of the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<MemberState>,
    /// The reason why the member is not `alive`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// `POST /v1/cluster/transfer-leadership`. With an empty body the best follower becomes the leader.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaderTransferRequest {
    /// The node id or name of the new leader.
    #[serde(default)]
    pub to: Option<String>,
}

/// `POST /v1/cluster/join`: `token` and `via` on a node that is not in a cluster, or the other fields on a member.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinClusterRequest {
    /// The whole join token. It is a secret.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// Members to ask first, as `host:port` of their peer listeners. The members in the token and those found by discovery come afterwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub via: Vec<String>,
    /// The name of the node to add.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node_id: String,
    /// Its peer listener, as `host:port`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The token with which it joins. It is a secret.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub join_token: String,
}

impl JoinClusterRequest {
    /// Returns the request that lets the answering host join.
    pub fn with_token(token: String, via: Vec<String>) -> JoinClusterRequest {
        JoinClusterRequest { token, via, ..JoinClusterRequest::default() }
    }

    /// Returns whether the request is about another node than the one that answers.
    pub fn adds_other_node(&self) -> bool {
        [&self.node_id, &self.address, &self.join_token].iter().any(|field| !field.is_empty())
    }
}

impl fmt::Debug for JoinClusterRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinClusterRequest").field("via", &self.via).finish_non_exhaustive()
    }
}

/// `POST /v1/cluster/init` and `/v1/cluster/join`: the node now belongs to this cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinedResponse {
    /// The id of the cluster, a UUID.
    pub cluster_id: String,
    /// The node's id in the cluster; 0: it is not a member, and uses the cluster through its agent.
    pub node_id: u64,
    /// The node's name.
    pub name: String,
    /// Whether the node leaves its present cluster and starts again to join. The other fields describe the present cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarts: bool,
}

/// The response to a transfer of leadership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderTransferResponse {
    /// The old leader.
    pub from: Leader,
    /// The new leader.
    pub to: Leader,
    /// The duration in milliseconds.
    pub took_ms: u64,
}

/// `POST /v1/cluster/leave`, `/remove`, `/promote` and `/demote`. Each request describes the wanted result and can be repeated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MembershipRequest {
    /// The id or name of the node. Only `leave` accepts a request without it: then the answering node leaves.
    #[serde(default)]
    pub node: Option<String>,
    /// Allows a change after which the cluster survives fewer failures. A change that would stop the cluster is always refused.
    #[serde(default)]
    pub force: bool,
}

/// The result of a membership change, which may still be pending.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipResponse {
    /// Raft node id; 0: the removed host was not a member, and the numbers of voters are 0 as well.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Whether the change is complete.
    pub done: bool,
    /// Whether the member was in the wanted state before the request.
    pub already: bool,
    /// The condition that a pending change waits for. Autopilot makes the change as soon as the condition holds.
    pub pending: Option<String>,
    /// The current number of voters.
    pub voters: u64,
    /// The number of voters that may fail.
    pub failure_tolerance: u64,
}

/// `POST /v1/cluster/snapshot`: the answering node writes a snapshot of its own state, so that it can purge its log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotResponse {
    /// The index of the last log entry in the snapshot.
    pub index: u64,
    /// The term of that entry.
    pub term: u64,
    /// The size of the file in bytes.
    pub bytes: u64,
    /// SHA-256 of the file, hex.
    pub sha256: String,
}

/// `GET /v1/cluster/digest[?index=N]`: a hash of the replicated state, equal on every node at the same index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestResponse {
    /// The log index of the state that was hashed.
    pub index: u64,
    /// SHA-256 over every record, hex.
    pub digest: String,
}

/// `POST /v1/cluster/compare`: a comparison of all members' states at one log index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateComparisonResponse {
    /// The log index at which the states were compared.
    pub index: u64,
    /// The time of the comparison.
    pub at: String,
    /// Whether all known digests are equal.
    pub same: bool,
    /// The digest that a majority of the voters holds; `null`: no digest has a majority.
    pub agreed: Option<String>,
    /// Every member.
    pub members: Vec<ComparedMember>,
}

/// The result for one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparedMember {
    /// Raft node id.
    pub id: u64,
    /// Configured name.
    pub name: String,
    /// Whether it counts for the majority.
    pub voter: bool,
    /// SHA-256 over every record, hex; `null`: the member sent no digest.
    pub digest: Option<String>,
    /// The reason why the member sent no digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// Whether the member is fenced and refuses all requests.
    pub fenced: bool,
}

/// An error of Konsul's own endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorResponse {
    /// The failed operation, its object, and the next step for the user.
    pub error: String,
}
