//! The definition of a service, with its checks.

use super::check::CheckOfService;
use super::{
    CheckDefinition, DefinedIn, FieldsWithSource, JsonError, invalid_field_error, object_fields, repeated_members,
};
use crate::go_format::json::Value;
use crate::go_format::object::{self, FieldContext, FieldVisitor, JsonType as _, NameMatching, Object};
use konsul_api::catalog::{Locality, require_servable_address};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

/// A service, as a client or a file defines it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceDefinition {
    /// The id of the instance, unique on its host.
    pub id: String,
    pub name: String,
    /// Labels by which clients select instances.
    pub tags: Option<Vec<String>>,
    /// The address of the service; empty: that of the host.
    pub address: String,
    /// The port of the service; 0: none.
    pub port: u16,
    /// Addresses in other networks, by the name of the network.
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    /// Free key/value pairs.
    pub meta: BTreeMap<String, String>,
    /// The share of the clients that the instance gets.
    pub weights: Weights,
    /// Whether tags that were changed in the catalog are kept.
    pub enable_tag_override: bool,
    #[serde(default)]
    pub locality: Locality,
    /// The path of its Unix socket; empty: none.
    #[serde(default)]
    pub socket_path: String,
    /// Its checks, each with an id.
    pub checks: Vec<CheckDefinition>,
}

/// The address under which clients of another network reach a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaggedAddress {
    /// An address or a name.
    pub address: String,
    pub port: u16,
}

/// The share of the clients that an instance gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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

/// A service as a request or a file writes it.
#[derive(Debug, Default)]
pub(super) struct ServiceFields<'j> {
    /// The fields that need no conversion.
    service: ServiceDefinition,
    kind: String,
    weights: Option<WeightFields>,
    check: Vec<FieldsWithSource<'j, CheckOfService>>,
    checks: Vec<FieldsWithSource<'j, CheckOfService>>,
}

impl<'j> Object<'j> for ServiceFields<'j> {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'j>) {
        let service = &mut self.service;
        list.field("ID", &mut service.id, "Distinguishes the instances on one host. Default: the name.");
        list.field("Name", &mut service.name, "The name of the service.");
        list.field("Tags", &mut service.tags, "Labels by which clients select instances.");
        list.field("Address", &mut service.address, "Default: the address of the host.");
        list.field("Port", &mut service.port, "The port of the service.");
        list.field("Meta", &mut service.meta, "Free key/value pairs.");
        list.field("TaggedAddresses", &mut service.tagged_addresses, "Addresses in other networks, by network.");
        list.field("Weights", &mut self.weights, "The share of the clients that the instance gets.");
        list.field("EnableTagOverride", &mut service.enable_tag_override, "Keep changes of tags in the catalog.");
        list.field_with_any_zero(
            "Locality",
            &mut service.locality,
            "Where the instance runs. It is only stored for clients.",
        );
        list.field_with_any_zero(
            "SocketPath",
            &mut service.socket_path,
            "The Unix socket of the service. It is only stored for clients.",
        );
        list.field_with_reader::<CheckOfService, _>("Check", &mut self.check, Vec::read, "A check of the service.");
        list.field("Checks", &mut self.checks, "Several checks of the service.");
        list.field("Kind", &mut self.kind, "Only `typical`: there is no service mesh.");
        list.ignored_fields::<String>(&["Token", "Datacenter"]);
        list.field_with_reader::<(), ()>("Connect", &mut (), refuse_mesh_settings, "Not supported; leave it out.");
        list.unsupported_fields(&["Proxy", "Ports", "AI"]);
        list.enterprise_scope_fields();
        list.require(&["Name"]);
    }
}

impl Object<'_> for TaggedAddress {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Address", &mut self.address, "An address or a name.");
        list.field("Port", &mut self.port, "Its port.");
    }
}

impl Object<'_> for Locality {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Region", &mut self.region, "The region of a cloud.");
        list.field("Zone", &mut self.zone, "The zone in this region.");
    }
}

#[derive(Debug, Default)]
struct WeightFields {
    passing: Option<i64>,
    warning: Option<i64>,
}

impl Object<'_> for WeightFields {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field("Passing", &mut self.passing, "The weight while all checks pass, 1 to 65535.");
        list.field("Warning", &mut self.warning, "The weight while a check warns, 0 to 65535.");
    }
}

/// Refuses a `Connect` with settings. `consul services register` gives a sidecar without settings the default weights.
fn refuse_mesh_settings(connect: Value<'_>, context: FieldContext) -> Result<(), JsonError> {
    let mut settings: serde_json::Value = serde_json::from_slice(connect.text()).unwrap_or_default();
    if let Some(weights) = settings.pointer_mut("/SidecarService/Weights")
        && *weights == serde_json::json!({ "Passing": 1, "Warning": 1 })
    {
        weights.take();
    }
    if object::is_zero_value(&settings) { Ok(()) } else { object::refuse_unless_zero_value(connect, context) }
}

/// Returns whether a service has `connect { sidecar_service {} }`. A sidecar with settings of its own is refused when it is read.
fn asks_for_sidecar(service: Value<'_>) -> bool {
    let connect = object_fields(service).filter(|(name, _)| NameMatching::DefinitionInFile.are_same("Connect", name));
    let mut settings = connect.flat_map(|(_, value)| object_fields(value));
    settings.any(|(name, value)| NameMatching::DefinitionInFile.are_same("SidecarService", &name) && !value.is_null())
}

const META_PAIRS_MAX: usize = 64;
const META_NAME_CHARS_MAX: usize = 128;
const META_VALUE_CHARS_MAX: usize = 512;

impl ServiceDefinition {
    /// Reads a service from the body of a request.
    pub fn parse(text: &[u8]) -> Result<ServiceDefinition, JsonError> {
        let fields: FieldsWithSource<'_, _> = object::parse_with_matching(text, NameMatching::DefinitionInRequest)?;
        let source_object = fields.source_object;
        let service = ServiceDefinition::validated(fields, DefinedIn::Request)?;
        service.require_usable(source_object, DefinedIn::Request)?;
        Ok(service)
    }

    /// Refuses a valid service that would not work as it is written in `source_object`.
    pub(super) fn require_usable(&self, source_object: Value<'_>, defined_in: DefinedIn) -> Result<(), JsonError> {
        repeated_members::refuse(source_object)?;
        let tagged = self.tagged_addresses.values().map(|tagged| ("TaggedAddresses", &tagged.address));
        for (field, address) in std::iter::once(("Address", &self.address)).chain(tagged) {
            // Some frameworks register a URL, and find it through the HTTP API.
            let is_url_of_client = defined_in == DefinedIn::Request && address.contains("://");
            if !address.is_empty() && !is_url_of_client {
                require_servable_address(address).map_err(|why| {
                    invalid_field_error(source_object, field, format!("Invalid service address: {why}"))
                })?;
            }
        }
        let mut ids = HashSet::new();
        match self.checks.iter().find(|check| !ids.insert(check.id.to_ascii_lowercase())) {
            Some(check) => {
                let why = format!("two checks have the id {:?}; change one of them", check.id);
                Err(invalid_field_error(source_object, "Checks", why))
            }
            None => Ok(()),
        }
    }

    /// Returns the JSON schema of this body.
    pub(crate) fn schema() -> serde_json::Value {
        ServiceFields::schema()
    }

    /// Checks the values. The order is Consul's, because clients see the first error.
    pub(super) fn validated(
        written: FieldsWithSource<'_, ServiceFields<'_>>,
        defined_in: DefinedIn,
    ) -> Result<ServiceDefinition, JsonError> {
        let FieldsWithSource { fields, source_object } = written;
        let ServiceFields { mut service, kind, weights, check: single_checks, checks: listed_checks } = fields;
        if !matches!(kind.as_str(), "" | "typical") {
            return Err(invalid_field_error(
                source_object,
                "Kind",
                format!("Kind {kind:?} is not available; there is no service mesh"),
            ));
        }
        if service.name.is_empty() {
            return Err(invalid_field_error(source_object, "Name", "Missing service name"));
        }
        service.address = bare_address(&service.address).to_owned();
        for tagged in service.tagged_addresses.values_mut() {
            tagged.address = bare_address(&tagged.address).to_owned();
        }
        if service.address.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            return Err(invalid_field_error(source_object, "Address", "Invalid service address"));
        }
        if service.id.is_empty() {
            service.id.clone_from(&service.name);
        }
        service.add_tagged_addresses();
        if let Some(weights) = weights {
            service.weights = weights
                .validated(defined_in)
                .map_err(|why| invalid_field_error(source_object, "Weights", format!("Invalid Weights: {why}")))?;
        }
        if let Some(why) = why_meta_is_invalid(&service.meta) {
            return Err(invalid_field_error(source_object, "Meta", format!("Invalid Service Meta: {why}")));
        }
        let checks: Vec<_> = single_checks.into_iter().filter(|check| !check.is_empty()).chain(listed_checks).collect();
        let mut definitions = Vec::new();
        for FieldsWithSource { fields: CheckOfService(fields), source_object } in &checks {
            definitions.push(fields.to_definition(*source_object)?);
        }
        // Consul accepts any word in a file. Such a check begins as critical.
        if defined_in == DefinedIn::Request {
            for FieldsWithSource { fields: CheckOfService(fields), source_object } in &checks {
                fields
                    .reject_unknown_status(*source_object, "Status for checks must 'passing', 'warning', 'critical'")?;
            }
        }
        if asks_for_sidecar(source_object) {
            tracing::warn!(service = service.id, "the service gets no sidecar, because there is no service mesh");
        }
        Ok(service.with_checks(definitions))
    }

    /// Adds the address under the names that Consul gives it as well, for clients that select an address by family.
    fn add_tagged_addresses(&mut self) {
        let names = match self.address.parse::<IpAddr>() {
            Ok(IpAddr::V4(_)) => ["lan_ipv4", "wan_ipv4"],
            Ok(IpAddr::V6(_)) => ["lan_ipv6", "wan_ipv6"],
            Err(_no_ip) => return,
        };
        for name in names {
            let address = TaggedAddress { address: self.address.clone(), port: self.port };
            self.tagged_addresses.entry(name.to_owned()).or_insert(address);
        }
    }

    /// Adds the checks, and gives a name and an id to those without.
    fn with_checks(self, mut checks: Vec<CheckDefinition>) -> ServiceDefinition {
        let is_alone = checks.len() == 1;
        for (at, check) in checks.iter_mut().enumerate() {
            check.service_id.clone_from(&self.id);
            if check.id.is_empty() {
                check.id =
                    if is_alone { format!("service:{}", self.id) } else { format!("service:{}:{}", self.id, at + 1) };
            }
            if check.name.is_empty() {
                check.name = format!("Service '{}' check", self.name);
            }
        }
        ServiceDefinition { checks, ..self }
    }
}

/// Returns an address without the spaces that scripts leave around it, and without the brackets of an IPv6 address.
fn bare_address(address: &str) -> &str {
    let address = address.trim();
    let enclosed = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    enclosed.filter(|enclosed| enclosed.parse::<IpAddr>().is_ok()).unwrap_or(address)
}

impl WeightFields {
    /// Returns the weights, or Consul's error. As in Consul, a missing weight counts as 1 in a file, and as 0 in a request.
    fn validated(&self, defined_in: DefinedIn) -> Result<Weights, &'static str> {
        let missing = match defined_in {
            DefinedIn::File => 1,
            DefinedIn::Request => 0,
        };
        let passing = self.passing.unwrap_or(missing);
        let warning = self.warning.unwrap_or(missing);
        if passing < 1 {
            return Err("Passing must be greater than 0");
        }
        if warning < 0 {
            return Err("Warning must be greater or equal than 0");
        }
        let weight = |weight: i64| u16::try_from(weight).map_err(|_| "DNS Weight must be between 0 and 65535");
        Ok(Weights { passing: weight(passing)?.into(), warning: weight(warning)?.into() })
    }
}

/// Returns the reason why the metadata is invalid, with Consul's limits and messages.
fn why_meta_is_invalid(meta: &BTreeMap<String, String>) -> Option<String> {
    if meta.len() > META_PAIRS_MAX {
        return Some(format!("Node metadata cannot contain more than {META_PAIRS_MAX} key/value pairs"));
    }
    for (name, value) in meta {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        let why = if name.is_empty() {
            "Key cannot be blank".to_owned()
        } else if !is_plain {
            "Key contains invalid characters".to_owned()
        } else if name.len() > META_NAME_CHARS_MAX {
            format!("Key is too long (limit: {META_NAME_CHARS_MAX} characters)")
        } else if value.len() > META_VALUE_CHARS_MAX {
            format!("Value is too long (limit: {META_VALUE_CHARS_MAX} characters)")
        } else {
            continue;
        };
        return Some(format!("Couldn't load metadata pair ('{name}', '{value}'): {why}"));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ServiceDefinition, String> {
        ServiceDefinition::parse(text.as_bytes()).map_err(|wrong| wrong.client_message())
    }

    #[test]
    fn checks_without_an_id_are_named_after_their_service() {
        let ids = |text: &str| -> Vec<String> {
            parse(text).unwrap().checks.into_iter().map(|check| format!("{} {}", check.id, check.name)).collect()
        };
        assert_eq!(ids(r#"{"Name":"web","Check":{"TTL":"5s"}}"#), ["service:web Service 'web' check"]);
        let several =
            r#"{"ID":"w1","Name":"web","Checks":[{"TTL":"5s"},{"CheckID":"mine","Name":"m","TTL":"5s"},{"TTL":"5s"}]}"#;
        let expected = ["service:w1:1 Service 'web' check", "mine m", "service:w1:3 Service 'web' check"];
        assert_eq!(ids(several), expected);
        assert!(ids(r#"{"Name":"web","Check":{},"Checks":null}"#).is_empty());
    }

    #[test]
    fn field_names_match_in_any_case_and_the_service_address_is_added_to_the_tagged_addresses() {
        let service = parse(
            r#"{"name":"web","id":"w","port":80,"address":"10.0.0.9","enable_tag_override":true,
                "tagged_addresses":{"lan":{"address":"1.2.3.4","port":99}},"check":{"ttl":"30s","deregister_critical_service_after":"10m"}}"#,
        )
        .unwrap();
        assert!(service.enable_tag_override);
        assert_eq!(service.tagged_addresses.keys().collect::<Vec<_>>(), ["lan", "lan_ipv4", "wan_ipv4"]);
        assert_eq!(service.tagged_addresses["lan_ipv4"].port, 80);
        assert_eq!(service.checks[0].job.deregister_after.as_secs(), 600);
    }

    #[test]
    fn spaces_and_brackets_around_an_address_are_removed() {
        for (given, stored) in
            [("10.0.0.7 \\n", "10.0.0.7"), ("[fd00::7]", "fd00::7"), ("http://db:80", "http://db:80")]
        {
            assert_eq!(parse(&format!(r#"{{"Name":"a","Address":"{given}"}}"#)).unwrap().address, stored);
        }
    }

    #[test]
    fn an_invalid_service_is_refused_with_the_text_of_consul() {
        let table = [
            ("{", "Request decode failed: unexpected EOF"),
            (r#"{"Port":80}"#, "Missing service name"),
            (r#"{"Name":"z","Address":"0.0.0.0"}"#, "Invalid service address"),
            (r#"{"Name":"z","Address":"[::]"}"#, "Invalid service address"),
            (
                r#"{"Name":"z","Address":"10.0.0.7:80"}"#,
                "Invalid service address: \"10.0.0.7:80\" is neither an IP address nor a host name; give one of these, without a port",
            ),
            (
                r#"{"Name":"z","Checks":[{"CheckID":"c","TTL":"5s"},{"CheckID":"C","TTL":"1h"}]}"#,
                "two checks have the id \"C\"; change one of them",
            ),
            (
                r#"{"Name":"z","Check":{"TTL":"5s"},"Check":{"TTL":"1h"}}"#,
                "`Check` is given twice; remove one, or use a list such as `checks`",
            ),
            (r#"{"Name":"z","Weights":{"Passing":-1,"Warning":1}}"#, "Invalid Weights: Passing must be greater than 0"),
            (r#"{"Name":"z","Check":{"Interval":"5s"}}"#, "Invalid check: TTL must be > 0 for TTL checks"),
            (
                r#"{"Name":"z","Check":{"TTL":"5s","Status":"odd"}}"#,
                "Status for checks must 'passing', 'warning', 'critical'",
            ),
            (r#"{"Name":"z","Bogus":1}"#, "Request decode failed: json: unknown field \"Bogus\""),
            (
                r#"{"Name":"z","Kind":"connect-proxy"}"#,
                "Kind \"connect-proxy\" is not available; there is no service mesh",
            ),
            (r#"{"Name":"z","Port":70000}"#, "Invalid port 70000; use 0 to 65535"),
        ];
        for (text, error) in table {
            assert_eq!(parse(text).unwrap_err(), error, "{text}");
        }
        parse(r#"{"Name":"z","Connect":{"Native":false,"SidecarService":null},"Proxy":null,"Namespace":"default"}"#)
            .unwrap();
    }

    #[test]
    fn the_empty_parts_that_clients_send_are_accepted() {
        let plain = parse(r#"{"Name":"a"}"#);
        for part in [
            r#""Check":{"TLSSkipVerify":false,"GRPCUseTLS":false}"#,
            r#""Connect":{"SidecarService":{"Weights":{"Passing":1,"Warning":1},"Check":{},"Checks":null}}"#,
            r#""name":"a","Tags":null,"tags":null"#,
            r#""Datacenter":"dc1","Locality":null"#,
            r#""Locality":[],"SocketPath":0"#,
            r#""Locality":"","SocketPath":false"#,
        ] {
            assert_eq!(parse(&format!(r#"{{"Name":"a",{part}}}"#)), plain, "{part}");
        }
        assert!(parse(r#"{"Name":"a","Locality":"eu"}"#).is_err());
        assert!(parse(r#"{"Name":"a","Connect":{"SidecarService":{"Weights":{"Passing":2,"Warning":1}}}}"#).is_err());
        assert_eq!(parse(r#"{"Name":"a","Check":{"ServiceID":"b","TTL":"30s"}}"#).unwrap().checks[0].service_id, "a");
    }
}
