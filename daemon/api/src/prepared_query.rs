//! `/v1/query`: prepared queries, which find the instances of a service by stored rules.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A prepared query. The JSON fields are in the order in which Consul writes them.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PreparedQuery {
    /// A UUID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the query. Clients can use it instead of the id.
    pub name: String,
    /// Always empty, because a query does not depend on a session.
    pub session: String,
    /// The token whose permissions the query runs with; empty: it runs with the permissions of the client. Responses contain `<hidden>`
    /// instead.
    pub token: String,
    /// The rule by which the query answers for other names as well.
    pub template: Template,
    /// The service and the filters for its instances.
    pub service: ServiceQuery,
    /// The settings for answers by DNS.
    #[serde(rename = "DNS")]
    pub dns: QueryDns,
    /// Log index of the creation.
    pub create_index: u64,
    /// Log index of the last change.
    pub modify_index: u64,
}

/// The template rule of a query. A template answers for every name that begins with its own.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Template {
    /// `name_prefix_match`, or empty if the query is not a template.
    #[serde(rename = "Type")]
    pub kind: String,
    /// A regular expression that is matched against the name. Its groups replace `${match(N)}`.
    pub regexp: String,
    /// Whether tags that are empty after the replacement are removed.
    pub remove_empty_tags: bool,
}

/// The service and the filters for its instances.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceQuery {
    /// The name of the service.
    pub service: String,
    /// The other datacenters to ask.
    pub failover: Failover,
    /// Whether instances with warnings are excluded.
    pub only_passing: bool,
    /// The ids of checks that are ignored.
    #[serde(rename = "IgnoreCheckIDs")]
    pub ignore_check_ids: Option<Vec<String>>,
    /// The host whose instances come first; `_agent`: the answering host, `_ip`: the host of the client.
    pub near: String,
    /// Tags that an instance must have, or must not have if they begin with `!`.
    pub tags: Option<Vec<String>>,
    /// Metadata that the instance's host must have.
    pub node_meta: Option<BTreeMap<String, String>>,
    /// Metadata that the instance must have.
    pub service_meta: Option<BTreeMap<String, String>>,
    /// Always false, because there is no service mesh.
    pub connect: bool,
}

/// The linked datacenters to ask if no local instance is found: first the nearest ones, then the named ones.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failover {
    /// The number of nearest datacenters to ask.
    pub nearest_n: u64,
    /// The datacenters to ask, by name.
    pub datacenters: Option<Vec<String>>,
}

/// The settings for answers by DNS.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct QueryDns {
    /// The time for which a resolver may cache the answers.
    #[serde(rename = "TTL")]
    pub ttl: String,
}
