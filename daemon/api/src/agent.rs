//! `/v1/agent`: the answering node as an agent, its services and their health.

use crate::catalog::{Locality, ServiceAddress, Weights};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The answering node, as Consul describes an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentSelf {
    /// The node's configuration.
    pub config: AgentConfig,
    /// Always empty. Consul shows its whole configuration here.
    #[serde(default)]
    pub debug_config: BTreeMap<String, String>,
    /// Always empty, because there are no network coordinates.
    #[serde(default)]
    pub coord: BTreeMap<String, String>,
    /// The node as a member of the gossip pool.
    #[serde(default)]
    pub member: AgentMember,
    /// Always empty. `/metrics` has the statistics.
    #[serde(default)]
    pub stats: BTreeMap<String, BTreeMap<String, String>>,
    /// Always empty.
    #[serde(default)]
    pub meta: BTreeMap<String, String>,
}

/// The part of the configuration that clients read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentConfig {
    /// Name of the datacenter.
    pub datacenter: String,
    /// Equals `datacenter`, because there is only one.
    #[serde(default)]
    pub primary_datacenter: String,
    /// Name of the node.
    pub node_name: String,
    /// A UUID.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Always empty.
    pub revision: String,
    /// Always true.
    pub server: bool,
    /// The version of Consul whose API the node implements. Clients depend on it.
    pub version: String,
}

/// A member of Consul's gossip pool. Konsul has no gossip pool, so the node describes itself as its member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AgentMember {
    /// Name of the node.
    pub name: String,
    /// The node's address for other nodes.
    pub addr: String,
    /// The node's port for other nodes.
    pub port: u16,
    /// Tags with the names `role`, `dc`, `id`, `build` and `port`.
    pub tags: BTreeMap<String, String>,
    /// Always 1, which means alive.
    pub status: u8,
    /// The value that Consul 1.8.7 reports.
    pub protocol_min: u8,
    /// The value that Consul 1.8.7 reports.
    pub protocol_max: u8,
    /// The value that Consul 1.8.7 reports.
    pub protocol_cur: u8,
    /// The value that Consul 1.8.7 reports.
    pub delegate_min: u8,
    /// The value that Consul 1.8.7 reports.
    pub delegate_max: u8,
    /// The value that Consul 1.8.7 reports.
    pub delegate_cur: u8,
}

impl Default for AgentMember {
    fn default() -> AgentMember {
        AgentMember {
            name: String::new(),
            addr: String::new(),
            port: 0,
            tags: BTreeMap::new(),
            status: 1,
            protocol_min: 1,
            protocol_max: 5,
            protocol_cur: 2,
            delegate_min: 2,
            delegate_max: 5,
            delegate_cur: 4,
        }
    }
}

/// An instance of a service on the answering host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentService {
    /// The id of the instance, unique on the host.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the service.
    pub service: String,
    /// Labels by which clients select instances.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Metadata from the definition of the service.
    #[serde(default)]
    pub meta: BTreeMap<String, String>,
    /// The port of the instance; 0: none.
    #[serde(default)]
    pub port: u16,
    /// The address of the instance; empty: the address of the host.
    #[serde(default)]
    pub address: String,
    /// The path of the Unix socket on which the instance listens; empty: none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub socket_path: String,
    /// Addresses for other networks, by name of the network.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tagged_addresses: BTreeMap<String, ServiceAddress>,
    /// The instance's share of the clients in DNS.
    #[serde(default)]
    pub weights: Weights,
    /// Whether the agent keeps tags that clients changed in the catalog.
    #[serde(default)]
    pub enable_tag_override: bool,
    /// A hash of the definition. Only the response about a single service contains it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_hash: Option<String>,
    /// The name of the datacenter.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub datacenter: String,
    /// Where the instance runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
}

/// The health of a service on the answering host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentServiceHealth {
    /// The worst status of the checks: `passing`, `warning`, `critical` or `maintenance`.
    pub aggregated_status: String,
    /// The service; `None`: there is no such service.
    pub service: Option<AgentService>,
    /// The checks of the service and those of the host.
    pub checks: Option<Vec<AgentHealthCheck>>,
}

/// A check in [`AgentServiceHealth`]. Consul leaves the type and the definition of such a check empty.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AgentHealthCheck {
    /// The name of the host.
    pub node: String,
    /// The id of the check, unique on the host.
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// A name for operators.
    pub name: String,
    /// `passing`, `warning` or `critical`.
    pub status: String,
    /// Notes from the definition of the check.
    pub notes: String,
    /// The output of the last run.
    pub output: String,
    /// The id of the service that the check belongs to; empty: the check belongs to the host.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The name of that service.
    pub service_name: String,
    /// The tags of that service.
    pub service_tags: Vec<String>,
    /// Fields that have the same value in every check.
    #[serde(flatten)]
    pub empty: ConstantCheckFields,
}

/// The constant fields at the end of each [`AgentHealthCheck`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ConstantCheckFields {
    /// Always empty.
    pub r#type: String,
    /// A definition without content.
    pub definition: HealthCheckDefinition,
    /// Always 0.
    pub create_index: u64,
    /// Always 0.
    pub modify_index: u64,
}

/// The definition of a check in the form that Consul's Go client expects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[expect(missing_docs, reason = "fields of Consul, which are empty here")]
pub struct HealthCheckDefinition {
    pub interval: String,
    pub timeout: String,
    pub deregister_critical_service_after: String,
    #[serde(rename = "HTTP")]
    pub http: String,
    pub header: Option<BTreeMap<String, Vec<String>>>,
    pub method: String,
    pub body: String,
    #[serde(rename = "TLSSkipVerify")]
    pub tls_skip_verify: bool,
    #[serde(rename = "TCP")]
    pub tcp: String,
}

impl Default for HealthCheckDefinition {
    fn default() -> HealthCheckDefinition {
        let zero = || "0s".to_owned();
        HealthCheckDefinition {
            interval: zero(),
            timeout: zero(),
            deregister_critical_service_after: zero(),
            http: String::new(),
            header: None,
            method: String::new(),
            body: String::new(),
            tls_skip_verify: false,
            tcp: String::new(),
        }
    }
}
