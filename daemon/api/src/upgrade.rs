//! `/v1/cluster/upgrade`: clusters whose members run different versions of the binary.

use serde::{Deserialize, Serialize};

/// Follows the name of a server, an agent or a datacenter to which this release does not talk.
pub const TOO_OLD_TEXT: &str = "runs a Konsul before 1.1.0, and has to be upgraded to 1.1.0 or later";

/// Returns whether this release talks to a program with this version, such as `1.1.0`.
pub fn is_supported_release(version: &str) -> bool {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(1), Some(1))
}

/// `GET /v1/cluster/upgrade`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// The current cluster version. Every member supports it, and the nodes write only its formats.
    pub cluster_version: u32,
    /// The newest cluster version that a member supports.
    pub newest: u32,
    /// The features that raising the cluster version to `newest` would enable. Binaries without that version can then no longer rejoin.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_from_1_1_0_on_are_supported() {
        assert!(["1.1.0", "1.10.2", "2.0.0", "2.0.0-rc.1", "10.0.0"].into_iter().all(is_supported_release));
        assert!(!["1.0.9", "0.12.0", "unknown", ""].into_iter().any(is_supported_release));
    }
}
