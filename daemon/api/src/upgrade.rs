//! `/v1/cluster/upgrade`: clusters whose members run different versions of the binary.

use serde::{Deserialize, Serialize};

/// `GET /v1/cluster/upgrade`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// The current cluster version. Every member supports it, and the nodes write only its formats.
    pub cluster_version: u32,
    /// The newest cluster version that a member supports.
    pub newest: u32,
    /// The features that raising the cluster version to `newest` would enable. Older binaries can then no longer rejoin.
    pub brings: Vec<String>,
    /// The reasons why the cluster version cannot be raised.
    pub blocked: Vec<String>,
    /// Every member.
    pub members: Vec<UpgradeMember>,
}

/// The binary versions of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeMember {
    /// Raft node id.
    pub id: u64,
    /// Configured name.
    pub name: String,
    /// Whether the member votes.
    pub voter: bool,
    /// The version of its binary; `null`: the member does not report it.
    pub version: Option<String>,
    /// The oldest cluster version that it supports.
    pub oldest: Option<u32>,
    /// The newest cluster version that it supports.
    pub newest: Option<u32>,
    /// The least difference between its clock and that of the answering node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_skew_ms: Option<u64>,
    /// The reason why the versions of the member are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// `POST /v1/cluster/upgrade`: the cluster version was raised. If `from` and `to` are equal, it was already the newest one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalizeResponse {
    /// The cluster version before the request.
    pub from: u32,
    /// The cluster version after the request.
    pub to: u32,
}
