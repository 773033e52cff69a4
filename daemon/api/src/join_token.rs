//! `/v1/cluster/join-token`: tokens that allow nodes to join the cluster.

use serde::{Deserialize, Serialize};

/// The role of a node that joins with a token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JoinRole {
    /// The node becomes a voter as soon as it has caught up and is stable.
    #[default]
    Voter,
    /// The node holds the data and never votes.
    Learner,
    /// The host does not become a member. It uses the cluster through its agent.
    Agent,
    /// No node joins. Another cluster links to this one with the token.
    Datacenter,
}

/// `POST /v1/cluster/join-token`. An empty body requests the default values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinTokenRequest {
    /// The lifetime of the token, such as `90m` or `24h`. Default: `1h`, and `24h` for agents; from `1m` to `720h` (30 days).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// The number of nodes that may join with the token. Default: 1; at most 1,000. For agents, 0 stands for any number and is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
    /// The role of these nodes. Default: `voter`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<JoinRole>,
    /// Whether the token is for the hosts of an autoscaling group. It is then valid until it is revoked, for any number of agents, which are
    /// removed after one hour of silence. Only for agents, and without `ttl` and `uses`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscale: Option<bool>,
    /// The applications that a host is granted when it joins. Only for agents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apps: Vec<String>,
}

/// A new token. No other response ever contains it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenResponse {
    /// The token to pass to `konsulctl cluster join`. It is a secret.
    pub token: String,
    /// The id of the token in lists, in the audit and for its revocation. It is not a secret.
    pub id: String,
    /// The role of a node that joins with the token.
    pub role: JoinRole,
    /// The number of nodes that may join with the token; `None`: any number.
    pub uses: Option<u32>,
    /// The time from which no node can join with the token; `None`: it is valid until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
}

/// The state of a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinTokenState {
    /// Nodes can join with the token.
    Valid,
    /// The token has expired.
    Expired,
    /// The maximum number of nodes has joined with the token.
    UsedUp,
    /// An operator revoked the token.
    Revoked,
}

/// A token in the response of `GET /v1/cluster/join-token`. It has no secret, because the cluster does not store the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenInfo {
    /// The id of the token.
    pub id: String,
    /// The state of the token by the clock of the answering node.
    pub state: JoinTokenState,
    /// The role of a node that joins with the token.
    pub role: JoinRole,
    /// The number of nodes that may join with the token; `None`: any number.
    pub uses: Option<u32>,
    /// The nodes that have joined with the token. If it is for any number of hosts, only those that still belong to the cluster.
    pub used_by: Vec<JoinTokenUse>,
    /// The time at which the token was created.
    pub created_at: String,
    /// The address of the client that created the token.
    pub created_from: String,
    /// The time from which no node can join with the token; `None`: it is valid until it is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// The time at which the token was revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_at: Option<String>,
    /// The applications that a host is granted when it joins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apps: Vec<String>,
}

/// A node that joined with a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenUse {
    /// The node's name.
    pub name: String,
    /// The address of the node.
    pub from: String,
    /// The time at which the node joined.
    pub at: String,
}

/// `DELETE /v1/cluster/join-token/<id>`: the token was revoked, and no node can join with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRevoked {
    /// The id of the token.
    pub id: String,
}
