//! Hosts, services and checks in the bodies of requests.

use crate::checks::{TaggedAddress, locality_row};
use crate::go_format::duration;
use crate::go_format::json::Value;
use crate::go_format::object::{FieldContext, FieldVisitor, JsonError, JsonType, Nanos, Object, parse_nanos_or_empty};
use crate::http::protocol::error::ApiError;
use konsul_api::catalog::Locality;
use konsul_replication::raft::ProposeError;
use konsul_state::{Check, CheckStatus, Node, NotApplied, Service, StringPairs, VERSION_OF_SAFE_DEFAULTS};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Value as Schema, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// Sorted by name, so that the same data results in the same row regardless of its order in the request.
type NameMap<T> = BTreeMap<String, T>;

/// The types of checks, each with the fields that its definition has. The first match applies, as in Consul.
const FIELDS_BY_CHECK_TYPE: [(&str, &[&str]); 9] = [
    ("grpc", &["GRPC", "Interval"]),
    ("http", &["HTTP", "Interval"]),
    ("ttl", &["TTL"]),
    ("tcp", &["TCP", "Interval"]),
    ("udp", &["UDP", "Interval"]),
    ("alias", &["AliasNode"]),
    ("alias", &["AliasService"]),
    ("docker", &["ScriptArgs", "DockerContainerID", "Interval"]),
    ("script", &["ScriptArgs"]),
];

/// A host.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeBody {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) datacenter: String,
    tagged_addresses: Option<NameMap<String>>,
    meta: Option<NameMap<String>>,
    locality: Locality,
    pub(crate) modify_index: u64,
}

/// An instance of a service.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceBody {
    pub(crate) id: String,
    pub(crate) name: String,
    tags: Option<Vec<String>>,
    pub(crate) address: String,
    tagged_addresses: Option<NameMap<TaggedAddress>>,
    meta: Option<NameMap<String>>,
    port: u16,
    weights: WeightsBody,
    enable_tag_override: bool,
    locality: Locality,
    socket_path: String,
    pub(crate) modify_index: u64,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct WeightsBody {
    passing: u32,
    warning: u32,
}

/// A check.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckBody {
    pub(crate) node: String,
    pub(crate) id: String,
    pub(crate) name: String,
    status: CheckStatus,
    notes: String,
    output: String,
    service_id: String,
    kind: String,
    pub(super) definition: String,
    pub(crate) modify_index: u64,
}

impl Object<'_> for NodeBody {
    const GO_NAME: &'static str = "Node";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        self.visit_registration_fields(list);
        list.field("Meta", &mut self.meta, "Another name of `NodeMeta`.");
        list.field("ModifyIndex", &mut self.modify_index, "The index that `cas` and `delete-cas` compare with.");
        list.ignored_fields::<u64>(&["CreateIndex"]);
    }
}

impl NodeBody {
    /// The fields that the body of a registration has as well.
    pub(crate) fn visit_registration_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Node", &mut self.name, "The name of the host.");
        list.field("ID", &mut self.id, "A UUID. A host with a new name and the id of a known host has been renamed.");
        list.field("Address", &mut self.address, "The address of the host.");
        list.field("TaggedAddresses", &mut self.tagged_addresses, "Addresses in other networks, by network.");
        list.field("NodeMeta", &mut self.meta, "Free key/value pairs.");
        list.field("Datacenter", &mut self.datacenter, "The name of the datacenter; there is one.");
        list.field_with_any_zero("Locality", &mut self.locality, "Where the host runs. It is only stored for clients.");
        list.unsupported_fields(&["Partition", "PeerName"]);
        list.require(&["Node"]);
    }

    pub(crate) fn to_row(&self) -> Node<'_> {
        Node {
            name: &self.name,
            id: &self.id,
            address: self.address.trim(),
            tagged_addresses: self.tagged_addresses.as_ref().map(borrow_pairs),
            locality: locality_row(&self.locality),
            meta: self.meta.as_ref().map(borrow_pairs),
        }
    }

    /// Takes the name and the address from the catalog, and the id if the request has none.
    pub(super) fn adopt_stored_identity(&mut self, known: &Node<'_>) {
        known.name.clone_into(&mut self.name);
        known.address.clone_into(&mut self.address);
        if self.id.is_empty() {
            known.id.clone_into(&mut self.id);
        }
    }

    /// Returns the error if the id is invalid.
    pub(crate) fn id_error(&self) -> Option<String> {
        if self.id.is_empty() {
            return None;
        }
        let reason = if self.id.len() != uuid::fmt::Hyphenated::LENGTH {
            "uuid string is wrong length"
        } else if uuid::Uuid::try_parse(&self.id).is_err() {
            "uuid is improperly formatted"
        } else {
            return None;
        };
        Some(format!("Bad node ID: {reason}"))
    }
}

impl Object<'_> for ServiceBody {
    const GO_NAME: &'static str = "Service";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("ID", &mut self.id, "Unique id of the instance on its host. Default: the name.");
        list.field("Service", &mut self.name, "The name of the service.");
        list.field("Tags", &mut self.tags, "Labels by which clients select instances.");
        list.field("Address", &mut self.address, "Default: the address of the host.");
        list.field("TaggedAddresses", &mut self.tagged_addresses, "Addresses in other networks, by network.");
        list.field("Meta", &mut self.meta, "Free key/value pairs.");
        list.field("Port", &mut self.port, "The port of the service.");
        list.field("Weights", &mut self.weights, "The share of the clients that the instance gets.");
        list.field("EnableTagOverride", &mut self.enable_tag_override, "The agent keeps tags that were changed here.");
        list.field_with_any_zero(
            "Locality",
            &mut self.locality,
            "Where the instance runs. It is only stored for clients.",
        );
        list.field_with_any_zero(
            "SocketPath",
            &mut self.socket_path,
            "The Unix socket of the service. It is only stored for clients.",
        );
        list.field("ModifyIndex", &mut self.modify_index, "The index that `cas` and `delete-cas` compare with.");
        list.ignored_fields::<u64>(&["CreateIndex"]);
        list.ignored_fields::<String>(&["ContentHash", "Datacenter"]);
        // There is no service mesh. Every client sends these fields, mostly empty.
        list.ignored_fields::<()>(&["Proxy", "Connect"]);
        list.unsupported_fields(&["Kind", "Namespace", "Partition", "PeerName", "Ports"]);
        list.require(&["Service"]);
    }
}

impl Object<'_> for WeightsBody {
    const GO_NAME: &'static str = "Weights";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Passing", &mut self.passing, "The weight while all checks pass.");
        list.field("Warning", &mut self.warning, "The weight while a check warns.");
    }
}

impl ServiceBody {
    /// Converts to a row. The id defaults to the name.
    pub(crate) fn to_row(&self) -> Service<'_> {
        // A client that does not support weights sends zeros.
        let weights = match self.weights {
            WeightsBody { passing: 0, warning: 0 } => WeightsBody { passing: 1, warning: 1 },
            weights => weights,
        };
        Service {
            id: if self.id.is_empty() { &self.name } else { &self.id },
            name: &self.name,
            tags: self.tags.as_ref().map(|tags| tags.iter().map(String::as_str).collect()),
            address: self.address.trim(),
            port: self.port,
            tagged_addresses: self
                .tagged_addresses
                .as_ref()
                .map(|all| all.iter().map(|(name, to)| (name.as_str(), to.address.as_str(), to.port)).collect()),
            meta: self.meta.as_ref().map(borrow_pairs),
            weight_passing: weights.passing,
            weight_warning: weights.warning,
            enable_tag_override: self.enable_tag_override,
            locality: locality_row(&self.locality),
            socket_path: &self.socket_path,
            ..Service::default()
        }
    }

    /// Returns whether the address is a wildcard address. Clients could not connect to it.
    pub(crate) fn has_wildcard_address(&self) -> bool {
        matches!(self.address.trim(), "0.0.0.0" | "::" | "[::]")
    }
}

impl Object<'_> for CheckBody {
    const GO_NAME: &'static str = "Check";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Node", &mut self.node, "The name of the host.");
        list.field("CheckID", &mut self.id, "Distinguishes the checks of the host. Default: the name.");
        list.field("Name", &mut self.name, "A name for display.");
        list.field("Status", &mut self.status, "The result of the check. Default: critical.");
        list.field("Notes", &mut self.notes, "Free text.");
        list.field("Output", &mut self.output, "The output of the check.");
        list.field("ServiceID", &mut self.service_id, "The service that the check belongs to. Default: the host.");
        list.field("Type", &mut self.kind, "The type of the check, such as `http`.");
        let about = "How the check is run. The servers run it only for a host with the metadata `konsul-checked`.";
        list.field_with_reader::<DefinitionJson, _>("Definition", &mut self.definition, normalize_definition, about);
        list.field("ModifyIndex", &mut self.modify_index, "The index that `cas` and `delete-cas` compare with.");
        list.ignored_fields::<u64>(&["CreateIndex"]);
        // The name and tags of the service itself are used, and the times in the definition.
        list.ignored_fields::<String>(&["ServiceName", "Interval", "Timeout"]);
        list.ignored_fields::<Vec<String>>(&["ServiceTags"]);
        list.unsupported_fields(&["Namespace", "Partition", "PeerName", "ExposedPort"]);
    }
}

impl CheckBody {
    fn definition_members(&self) -> NameMap<IgnoredAny> {
        // An empty definition is not JSON.
        serde_json::from_str(&self.definition).unwrap_or_default()
    }

    /// Takes the type from the definition, unless the client has named one.
    pub(super) fn infer_kind(&mut self) {
        if !self.kind.is_empty() {
            return;
        }
        let members = self.definition_members();
        for (kind, required_fields) in FIELDS_BY_CHECK_TYPE {
            if required_fields.iter().all(|name| members.contains_key(*name)) {
                kind.clone_into(&mut self.kind);
                return;
            }
        }
    }

    /// Refuses a definition that a leader of this cluster version may not understand. That leader would report the check as critical.
    pub(crate) fn require_supported(&self, cluster_version: u32) -> Result<(), ApiError> {
        if cluster_version >= VERSION_OF_SAFE_DEFAULTS || !self.definition_members().contains_key(EXPECTED_STATUS_FIELD)
        {
            return Ok(());
        }
        Err(ApiError::conflict_if_refused(ProposeError::NotApplied(NotApplied::VersionTooOld {
            current: cluster_version,
            needed: VERSION_OF_SAFE_DEFAULTS,
        })))
    }

    /// Converts to a row. The id defaults to the name.
    pub(crate) fn to_row(&self) -> Check<'_> {
        Check {
            node: &self.node,
            id: if self.id.is_empty() { &self.name } else { &self.id },
            name: &self.name,
            status: self.status,
            notes: &self.notes,
            output: &self.output,
            service_id: &self.service_id,
            kind: &self.kind,
            definition: &self.definition,
            ..Check::default()
        }
    }
}

fn borrow_pairs(pairs: &NameMap<String>) -> StringPairs<'_> {
    pairs.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

impl JsonType<'_> for CheckStatus {
    /// Reads a status. A check without a status has had no result yet, and counts as critical.
    fn read(value: Value<'_>, place: FieldContext) -> Result<CheckStatus, JsonError> {
        let word = String::read(value, place)?;
        if word.is_empty() {
            return Ok(CheckStatus::default());
        }
        CheckStatus::from_api_name(&word)
            .ok_or_else(|| JsonError::invalid(value, format!("Invalid check status: '{word}'")))
    }

    fn schema() -> Schema {
        json!({ "type": "string", "enum": CheckStatus::ALL.map(CheckStatus::api_name) })
    }
}

/// Returns the definition of a check as clients read it: JSON without empty fields.
fn normalize_definition(value: Value<'_>, place: FieldContext) -> Result<String, JsonError> {
    let DefinitionJson(parts) = DefinitionJson::read(value, place)?;
    let given = DEFINITION_FIELDS.iter().zip(parts).filter(|(_, json)| !json.is_empty());
    let members: Vec<String> = given.map(|((name, _), json)| format!("\"{name}\":{json}")).collect();
    Ok(if members.is_empty() { String::new() } else { format!("{{{}}}", members.join(",")) })
}

/// The JSON of each field in `DEFINITION_FIELDS`; empty: the field is absent or has its zero value.
#[derive(Debug, Default)]
struct DefinitionJson([String; DEFINITION_FIELDS.len()]);

impl Object<'_> for DefinitionJson {
    const GO_NAME: &'static str = "Check.Definition";

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        for ((name, visit_field), json) in DEFINITION_FIELDS.iter().zip(&mut self.0) {
            visit_field(list, name, json);
        }
        list.ignored_fields::<String>(&["Name"]);
    }
}

/// Passes a field of a check definition to the list, and writes its value as JSON.
type FieldParser = fn(&mut FieldVisitor<'_>, &'static str, &mut String);

const EXPECTED_STATUS_FIELD: &str = "ExpectedStatus";

/// The fields of a check definition, in Consul's order. Consul lacks the thresholds and the expected status.
const DEFINITION_FIELDS: [(&str, FieldParser); 29] = [
    ("Interval", visit_duration_field),
    ("OutputMaxSize", visit_plain_field::<u64>),
    ("Timeout", visit_duration_field),
    ("DeregisterCriticalServiceAfter", visit_duration_field),
    ("HTTP", visit_plain_field::<String>),
    ("TLSServerName", visit_plain_field::<String>),
    ("TLSSkipVerify", visit_plain_field::<bool>),
    ("Header", visit_plain_field::<NameMap<Vec<String>>>),
    ("Method", visit_plain_field::<String>),
    ("Body", visit_plain_field::<String>),
    ("DisableRedirects", visit_plain_field::<bool>),
    ("TCP", visit_plain_field::<String>),
    ("TCPUseTLS", visit_plain_field::<bool>),
    ("UDP", visit_plain_field::<String>),
    ("H2PING", visit_plain_field::<String>),
    ("H2PingUseTLS", visit_plain_field::<bool>),
    ("ScriptArgs", visit_plain_field::<Vec<String>>),
    ("DockerContainerID", visit_plain_field::<String>),
    ("Shell", visit_plain_field::<String>),
    ("GRPC", visit_plain_field::<String>),
    ("OSService", visit_plain_field::<String>),
    ("GRPCUseTLS", visit_plain_field::<bool>),
    ("AliasNode", visit_plain_field::<String>),
    ("AliasService", visit_plain_field::<String>),
    ("TTL", visit_duration_field),
    ("SuccessBeforePassing", visit_plain_field::<u32>),
    ("FailuresBeforeWarning", visit_plain_field::<u32>),
    ("FailuresBeforeCritical", visit_plain_field::<u32>),
    (EXPECTED_STATUS_FIELD, visit_plain_field::<u16>),
];

fn visit_plain_field<T>(list: &mut FieldVisitor<'_>, name: &'static str, out: &mut String)
where
    T: for<'j> JsonType<'j> + Default + PartialEq + Serialize,
{
    let mut value = T::default();
    list.field(name, &mut value, "");
    if value != T::default() {
        let json = serde_json::to_string(&value).expect("texts, numbers and lists of them are JSON");
        // Go escapes these characters, which only texts can contain.
        *out = json.replace('<', r"\u003c").replace('>', r"\u003e").replace('&', r"\u0026");
    }
}

/// A duration, which clients read in Go's notation.
fn visit_duration_field(list: &mut FieldVisitor<'_>, name: &'static str, out: &mut String) {
    let mut length = Nanos::default();
    list.field_with_reader::<Nanos, _>(name, &mut length, parse_nanos_or_empty, "");
    let length = Duration::from(length);
    if !length.is_zero() {
        *out = format!("\"{}\"", duration::format_like_go(length));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::go_format::object;

    fn parsed<T: for<'j> JsonType<'j>>(text: &str) -> Result<T, String> {
        object::parse_body(text.as_bytes()).map_err(|wrong| wrong.to_string())
    }

    #[test]
    fn omitted_fields_of_a_service_get_defaults() {
        let text = r#"{"service":"web","Tags":["b","a"],"Meta":{"z":"1","a":"2"},"Proxy":{"MeshGateway":{}}}"#;
        let service: ServiceBody = parsed(text).unwrap();
        let expected = Service {
            id: "web",
            name: "web",
            tags: Some(vec!["b", "a"]),
            meta: Some(vec![("a", "2"), ("z", "1")]),
            ..Service::default()
        };
        assert_eq!(service.to_row(), expected);
        let weights = |text: &str| parsed::<ServiceBody>(text).unwrap().to_row().weight_passing;
        assert_eq!(weights(r#"{"Weights":{"Passing":5,"Warning":0}}"#), 5);
        assert_eq!(weights(r#"{"Weights":{"Passing":0,"Warning":0}}"#), 1);
    }

    #[test]
    fn a_check_definition_is_serialized_like_consul() {
        let text = r#"{"CheckID":"c","Definition":{"http":"http://a/?b&c","Interval":10000000000,"Timeout":"1500ms","TCP":"","Header":{"X-A":["b"]},"TLSSkipVerify":false}}"#;
        let check = parsed::<CheckBody>(text).unwrap();
        assert_eq!(
            check.to_row().definition,
            r#"{"Interval":"10s","Timeout":"1.5s","HTTP":"http://a/?b\u0026c","Header":{"X-A":["b"]}}"#
        );
        assert_eq!(parsed::<CheckBody>(r#"{"Definition":{}}"#).unwrap().to_row().definition, "");
    }

    #[test]
    fn empty_fields_of_a_check_definition_are_accepted_and_dropped() {
        let text =
            r#"{"Definition":{"TCP":"a:1","TCPUseTLS":false,"UDP":"","GRPC":"","OSService":"","GRPCUseTLS":false}}"#;
        assert_eq!(parsed::<CheckBody>(text).unwrap().to_row().definition, r#"{"TCP":"a:1"}"#);
    }

    #[test]
    fn an_expected_status_is_stored_only_when_every_server_understands_it() {
        let check = parsed::<CheckBody>(r#"{"Definition":{"HTTP":"http://a/","ExpectedStatus":401}}"#).unwrap();
        let versions = [VERSION_OF_SAFE_DEFAULTS - 1, VERSION_OF_SAFE_DEFAULTS];
        assert_eq!(versions.map(|version| check.require_supported(version).is_ok()), [false, true]);
        assert!(CheckBody::default().require_supported(VERSION_OF_SAFE_DEFAULTS - 1).is_ok());
    }

    #[test]
    fn a_service_that_cannot_be_stored_is_refused() {
        assert_eq!(parsed::<CheckBody>(r#"{"Status":"odd"}"#).unwrap_err(), "Invalid check status: 'odd'");
        let id = |id: &str| NodeBody { id: id.to_owned(), ..NodeBody::default() }.id_error();
        assert_eq!(id("zzz").unwrap(), "Bad node ID: uuid string is wrong length");
        assert_eq!(id("40e4a748-2192-161a-0510-9bf59fe950bz").unwrap(), "Bad node ID: uuid is improperly formatted");
        assert_eq!(id("40e4a748-2192-161a-0510-9bf59fe950b5"), None);
    }
}
