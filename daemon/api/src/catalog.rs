//! Hosts, services and checks: the types of Consul's API, and the overviews of `/v1/cluster/services` and `/v1/cluster/nodes`.

use crate::time::{parse_rfc3339, rfc3339};
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// A service with the number of its instances in each status. The status of an instance is the worst one of its checks and its host's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceOverview {
    /// Its name.
    pub name: String,
    /// The number of instances whose checks all pass.
    pub passing: u64,
    /// The number of instances with a warning.
    pub warning: u64,
    /// The number of critical instances.
    pub critical: u64,
    /// How many of the critical ones only wait for a lock.
    #[serde(default)]
    pub standby: u64,
    /// Whether no instance and none of their hosts has a check, so that they only count as passing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
    /// Since when its worst failing checks have had their status, in milliseconds since 1970. Absent if none fails, or it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<u64>,
    /// The tags of all instances together.
    pub tags: Vec<String>,
}

/// The metadata of a host that names the version of its agent.
pub const VERSION_META_KEY: &str = "konsul-version";

/// The metadata of an imported host and of its services that contains the address from which `konsulctl services import` copied them.
pub const IMPORTED_FROM_META_KEY: &str = "imported-from";

/// The id of the check that a host has while it does not use some definitions in its service files. Its output names them, and its notes
/// the remedy.
pub const DEFINITION_ERRORS_CHECK_ID: &str = "_definition_errors";

/// The id of the critical check that a host has from the beginning of an orderly shutdown until it has booted again.
pub const SHUTDOWN_CHECK_ID: &str = "_shutdown";
/// The id of the check by which a cluster reports whether a server or an agent is alive.
pub const LIVENESS_CHECK_ID: &str = "serfHealth";

/// The id of the critical check that a host has during its maintenance.
pub const NODE_MAINTENANCE_CHECK_ID: &str = "_node_maintenance";

/// Followed by the id of an instance, the id of the critical check that the instance has during its maintenance.
pub const SERVICE_MAINTENANCE_PREFIX: &str = "_service_maintenance:";

/// Returns whether the check with this id says that its host or its instance is in maintenance.
pub fn is_maintenance_check(id: &str) -> bool {
    id == NODE_MAINTENANCE_CHECK_ID || id.starts_with(SERVICE_MAINTENANCE_PREFIX)
}

/// Returns the output of the check of a maintenance that ends by itself at this time, in milliseconds since 1970. It is the only record of
/// that time, so it has to keep its form.
pub fn maintenance_output(end_ms: u64) -> String {
    format!("until {}", rfc3339(end_ms))
}

/// Returns the time in the result of [`maintenance_output`].
pub fn maintenance_end_ms(output: &str) -> Option<u64> {
    parse_rfc3339(output.strip_prefix("until ")?)
}

/// The response to a request for a maintenance that ends by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceEnd {
    /// When it ends, in RFC 3339.
    pub until: String,
}

/// Refuses an address that DNS cannot return.
pub fn require_servable_address(address: &str) -> Result<(), String> {
    let name = address.strip_suffix('.').unwrap_or(address);
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_mistyped_ip = name.contains('.') && name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_name = name.len() <= 253 && name.split('.').all(is_label) && !is_mistyped_ip;
    if is_name || address.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    Err(format!("{address:?} is neither an IP address nor a host name; give one of these, without a port"))
}

/// The metadata with which the servers run the checks of a host that is neither a server nor an agent. Its value is `true`.
pub const CHECKED_META_KEY: &str = "konsul-checked";

/// The part that a host has in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeKind {
    /// A member of the cluster.
    Server,
    /// A host that uses the cluster through its agent, without being a member.
    Agent,
    /// A host that clients registered.
    External,
}

/// A host and its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeOverview {
    /// Its name.
    pub name: String,
    /// Its address.
    pub address: String,
    /// The worst status of the host's own checks: `passing`, `warning` or `critical`.
    pub status: String,
    /// The number of service instances on the host.
    pub services: u64,
    /// The part of the host in the cluster.
    pub kind: NodeKind,
    /// Whether the leader does not hear this server or agent any more.
    #[serde(default)]
    pub silent: bool,
    /// Whether neither the host nor one of its services has a check.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
    /// The version of an agent; absent: it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// When a silent agent was heard last: RFC 3339, UTC; absent: it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heard: Option<String>,
    /// The applications for which an agent acts, ordered by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apps: Vec<String>,
}

/// The output of a check between a reboot and its first result.
pub const OUTPUT_AFTER_REBOOT: &str = "no result since the host has rebooted";

/// A host in the format of Consul's API.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Node {
    /// A UUID, or empty.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its name.
    pub node: String,
    /// Its address.
    pub address: String,
    /// The name of the datacenter.
    pub datacenter: String,
    /// Addresses for other networks, by name of the network.
    pub tagged_addresses: Option<BTreeMap<String, String>>,
    /// Metadata that clients store with the host.
    pub meta: Option<BTreeMap<String, String>>,
    /// Where the host runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
}

/// An instance of a service in the format of Consul's API.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Service {
    /// The id of the instance, unique on the host.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the service.
    pub service: String,
    /// Labels by which clients select instances.
    #[serde(deserialize_with = "null_is_default")]
    pub tags: Vec<String>,
    /// The address of the instance; empty: the address of the host.
    pub address: String,
    /// Addresses for other networks, by name of the network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tagged_addresses: Option<BTreeMap<String, ServiceAddress>>,
    /// Metadata that clients store with the instance.
    pub meta: Option<BTreeMap<String, String>>,
    /// The port of the instance; 0: none.
    pub port: u16,
    /// The weights of the instance in DNS.
    pub weights: Weights,
    /// Whether clients may change the tags in the catalog.
    pub enable_tag_override: bool,
    /// Where the instance runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    /// The path of the Unix socket on which the instance listens; empty: none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub socket_path: String,
}

/// Where a host or an instance runs.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Locality {
    /// The region of a cloud.
    pub region: String,
    /// The zone in this region.
    pub zone: String,
}

/// An address with its port.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceAddress {
    /// The address.
    pub address: String,
    /// The port.
    pub port: u16,
}

/// Weights of an instance in DNS.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Weights {
    /// The weight while all checks pass.
    pub passing: u32,
    /// The weight while a check warns.
    pub warning: u32,
}

impl Default for Weights {
    fn default() -> Weights {
        Weights { passing: 1, warning: 1 }
    }
}

/// A check in the format of Consul's API.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Check {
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
    /// The id of the instance that the check belongs to; empty: the check belongs to the host.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The name of that service.
    pub service_name: String,
    /// The tags of that service.
    #[serde(deserialize_with = "null_is_default")]
    pub service_tags: Vec<String>,
    /// The type of the check, such as `http` or `ttl`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// The pause between two probes, in Go's notation; empty: the check is not polled. `konsulctl` does not print it.
    #[serde(skip_serializing)]
    pub interval: String,
    /// Its definition.
    pub definition: serde_json::Value,
}

/// An instance with its host and all checks that concern it, in the format of `/v1/health/service`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Instance {
    /// The host.
    pub node: Node,
    /// The service on it.
    pub service: Service,
    /// The checks of the host, followed by those of the service.
    pub checks: Vec<Check>,
    /// With `?with-state`: since when its worst failing checks have had their status, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<u64>,
}

/// A host with its services, in the format of `/v1/catalog/node-services`. Both are absent if there is no such host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeServices {
    /// The host.
    pub node: Option<Node>,
    /// The services on it.
    #[serde(deserialize_with = "null_is_default")]
    pub services: Vec<Service>,
}

/// Replaces the password in the URL of a check wherever that is shown.
const PASSWORD_MASK: &str = "***";

/// Returns the parts of a URL before its password, the password, and the rest. A user without a password is a token, so it counts as one.
fn split_at_password(url: &str) -> Option<[&str; 3]> {
    let start = url.find("://")? + "://".len();
    let authority = url.get(start..)?.split(['/', '?', '#']).next()?;
    let (credentials, _host) = authority.rsplit_once('@')?;
    let (offset, password) = match credentials.split_once(':') {
        None => (0, credentials),
        Some((token, "")) => (0, token),
        Some((user, password)) => (user.len() + 1, password),
    };
    if password.is_empty() {
        return None;
    }
    let (before, rest) = url.split_at(start + offset);
    Some([before, password, rest.strip_prefix(password)?])
}

/// Returns the URL with a mask in place of its password, if it has one.
pub fn mask_password(url: &str) -> String {
    match split_at_password(url) {
        Some([before, _password, after]) => [before, PASSWORD_MASK, after].concat(),
        None => url.to_owned(),
    }
}

/// Returns whether the URL comes from [`mask_password`], and so lacks its password.
pub fn has_masked_password(url: &str) -> bool {
    split_at_password(url).is_some_and(|[_, password, _]| password == PASSWORD_MASK)
}

fn null_is_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::<T>::deserialize(from).map(Option::unwrap_or_default)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_password_of_a_url_is_masked() {
        for (url, expected) in [
            ("http://u:secret@h:80/a", "http://u:***@h:80/a"),
            ("HTTPS://:s:e@c%2Fü@[::1]?a@b", "HTTPS://:***@[::1]?a@b"),
            ("http://token@h:80/", "http://***@h:80/"),
            ("http://token:@h/", "http://***:@h/"),
            ("http://:@h/", "http://:@h/"),
            ("http://h:80/a?mail=a:b@c", "http://h:80/a?mail=a:b@c"),
            ("", ""),
        ] {
            assert_eq!(mask_password(url), expected);
            assert_eq!([has_masked_password(url), has_masked_password(expected)], [false, url != expected], "{url}");
        }
    }

    #[test]
    fn missing_fields_and_null_are_empty_as_in_consul() {
        let json = r#"{"ID":"web1","Service":"web","Tags":null,"Address":"","Meta":null,"Port":80,"Proxy":{}}"#;
        let service: Service = serde_json::from_str(json).unwrap();
        assert_eq!((service.tags.len(), service.port, service.weights.passing), (0, 80, 1));
        let none: NodeServices = serde_json::from_str(r#"{"Node":null,"Services":null}"#).unwrap();
        assert_eq!(none, NodeServices::default());
    }

    #[test]
    fn only_ip_addresses_and_host_names_can_be_served() {
        for address in ["10.0.0.7", "fd00::7", "db", "db_1.example.org.", "123456789012"] {
            assert_eq!(require_servable_address(address), Ok(()));
        }
        for address in
            ["", "10.0.0.7:80", "db:80", "[::1]:80", "10.0.0.7 10.0.0.8", "10.0.0.256", "10.0.0.0/8", "{{ip}}", "a..b"]
        {
            assert!(require_servable_address(address).is_err(), "{address}");
        }
    }

    #[test]
    fn the_end_of_a_maintenance_keeps_its_format() {
        assert_eq!(maintenance_output(1_500), "until 1970-01-01T00:00:01.500Z");
        assert_eq!(["until 1970-01-01T00:00:01.500Z", ""].map(maintenance_end_ms), [Some(1_500), None]);
    }
}
