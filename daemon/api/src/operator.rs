//! `/v1/operator`: the members of the cluster and their health, in the format of Consul's API.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `GET /v1/operator/raft/configuration`: the members of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RaftConfiguration {
    /// Every member.
    pub servers: Vec<RaftServer>,
    /// The index of the log entry that set this membership.
    pub index: u64,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RaftServer {
    /// A UUID that is derived from the cluster and the node id.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the node.
    pub node: String,
    /// The address for other nodes, `host:port`.
    pub address: String,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Always `"3"`, as in Consul 1.8.7.
    pub protocol_version: String,
    /// Whether it counts for the quorum.
    pub voter: bool,
    /// The index of the member's last log entry that the leader knows; 0: it knows none. Consul 1.8 does not have this field.
    #[serde(default)]
    pub last_index: u64,
}

/// `POST /v1/operator/raft/transfer-leader`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TransferLeaderResult {
    /// Whether another node is the leader now.
    pub success: bool,
}

/// `GET` and `PUT /v1/operator/autopilot/configuration`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotConfiguration {
    /// Whether dead servers lose their votes, and are removed after 72 hours.
    pub cleanup_dead_servers: bool,
    /// The longest silence of a healthy server; a Go duration.
    pub last_contact_threshold: String,
    /// The largest number of log entries that a healthy server may be behind.
    pub max_trailing_logs: u64,
    /// The smallest number of voters that a clean-up may leave; 0: three, or a majority of the cluster's intended size.
    pub min_quorum: u64,
    /// The time for which a new server must be healthy before it becomes a voter; a Go duration.
    pub server_stabilization_time: String,
    /// A setting of Consul's enterprise edition. It is stored and has no effect.
    pub redundancy_zone_tag: String,
    /// A setting of Consul's enterprise edition. It is stored and has no effect.
    pub disable_upgrade_migration: bool,
    /// A setting of Consul's enterprise edition. It is stored and has no effect.
    pub upgrade_version_tag: String,
    /// Log index of the first write; 0: the settings are the defaults.
    pub create_index: u64,
    /// Log index of the last write, for `?cas=`.
    pub modify_index: u64,
}

impl Default for AutopilotConfiguration {
    fn default() -> AutopilotConfiguration {
        AutopilotConfiguration {
            cleanup_dead_servers: true,
            last_contact_threshold: "200ms".to_owned(),
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_time: "10s".to_owned(),
            redundancy_zone_tag: String::new(),
            disable_upgrade_migration: false,
            upgrade_version_tag: String::new(),
            create_index: 0,
            modify_index: 0,
        }
    }
}

/// `GET /v1/operator/autopilot/health`: status 200 if all servers are healthy, else 429 with the same body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AutopilotHealth {
    /// Whether all servers are healthy.
    pub healthy: bool,
    /// The number of voters that may fail.
    pub failure_tolerance: u64,
    /// The health of each server; `null`: the leader is new and has not checked the servers yet.
    pub servers: Option<Vec<ServerHealth>>,
}

/// One server in [`AutopilotHealth`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServerHealth {
    /// A UUID that is derived from the cluster and the node id.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the node.
    pub name: String,
    /// The address for other nodes, `host:port`.
    pub address: String,
    /// `alive` or `failed`.
    pub serf_status: String,
    /// The version of Consul whose API the server implements.
    pub version: String,
    /// Whether the server is the leader.
    pub leader: bool,
    /// The time since the server last answered the leader; a Go duration.
    pub last_contact: String,
    /// The term of the server's last log entry that the leader knows.
    pub last_term: u64,
    /// The index of that entry.
    pub last_index: u64,
    /// Whether the server answers and is caught up.
    pub healthy: bool,
    /// Whether the server counts for the quorum.
    pub voter: bool,
    /// The time at which `Healthy` last changed; RFC 3339.
    pub stable_since: String,
}

/// `GET /v1/operator/autopilot/state`. Consul 1.8 does not have this endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AutopilotState {
    /// Whether all servers are healthy.
    pub healthy: bool,
    /// The number of voters that may fail.
    pub failure_tolerance: u64,
    /// Equal to the number above, because there are no redundancy zones.
    pub optimistic_failure_tolerance: u64,
    /// The servers by id.
    pub servers: BTreeMap<String, ServerState>,
    /// The id of the leader.
    pub leader: String,
    /// The ids of the voters.
    pub voters: Vec<String>,
    /// The conditions that autopilot waits for, and the changes that it refuses with their reasons. Consul does not have this field.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// One server in [`AutopilotState`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServerState {
    /// A UUID that is derived from the cluster and the node id.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the node.
    pub name: String,
    /// The address for other nodes, `host:port`.
    pub address: String,
    /// `alive` or `failed`.
    pub node_status: String,
    /// The version of Consul whose API the server implements.
    pub version: String,
    /// The time since the server last answered the leader; a Go duration.
    pub last_contact: String,
    /// The term of the server's last log entry that the leader knows.
    pub last_term: u64,
    /// The index of that entry.
    pub last_index: u64,
    /// Whether the server answers and is caught up.
    pub healthy: bool,
    /// The time at which `Healthy` last changed; RFC 3339.
    pub stable_since: String,
    /// Whether the server is meant to remain a learner.
    pub read_replica: bool,
    /// `leader`, `voter` or `non-voter`.
    pub status: String,
    /// Always empty.
    pub meta: BTreeMap<String, String>,
    /// `voter` or `read-replica`.
    pub node_type: String,
}
