//! Writes hosts, services and checks as Consul does: fields in the same order, and `null` in the same places.

use super::secrets;
use crate::checks::{Job, asks_for_checks};
use crate::http::protocol::json::{write_comma_separated, write_number, write_string};
use konsul_state::{Check, Instance, Locality, Node, Row, Service, StringPairs, View};

/// The JSON value for tags that were never set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnsetTagsFormat {
    /// `[]`, in responses of the catalog and health endpoints.
    Empty,
    /// `null`, in responses of transactions.
    Null,
}

/// Writes a host.
pub(crate) fn write_node(out: &mut Vec<u8>, row: &Row<Node<'_>>, datacenter: &str) {
    out.push(b'{');
    write_node_fields(out, &row.value, datacenter);
    write_optional_pairs(out, ",\"Meta\":", row.value.meta.as_ref());
    write_locality(out, ",\"Locality\":", row.value.locality);
    write_indexes(out, row);
    out.push(b'}');
}

/// Writes the fields of a host up to its metadata, whose name differs between responses.
fn write_node_fields(out: &mut Vec<u8>, node: &Node<'_>, datacenter: &str) {
    write_text(out, "\"ID\":", node.id);
    write_text(out, ",\"Node\":", node.name);
    write_text(out, ",\"Address\":", node.address);
    write_text(out, ",\"Datacenter\":", datacenter);
    write_optional_pairs(out, ",\"TaggedAddresses\":", node.tagged_addresses.as_ref());
}

/// Writes an instance of a service, without its host.
pub(crate) fn write_service(out: &mut Vec<u8>, row: &Row<Service<'_>>, no_tags: UnsetTagsFormat) {
    let service = &row.value;
    write_text(out, "{\"ID\":", service.id);
    write_text(out, ",\"Service\":", service.name);
    write_tags(out, ",\"Tags\":", service.tags.as_ref(), no_tags);
    write_text(out, ",\"Address\":", service.address);
    write_service_addresses(out, ",\"TaggedAddresses\":", service);
    write_optional_pairs(out, ",\"Meta\":", service.meta.as_ref());
    write_number_field(out, ",\"Port\":", service.port.into());
    write_text_unless_empty(out, ",\"SocketPath\":", service.socket_path);
    write_weights(out, ",\"Weights\":", service);
    write_bool(out, ",\"EnableTagOverride\":", service.enable_tag_override);
    write_locality(out, ",\"Locality\":", service.locality);
    out.extend_from_slice(b",\"Proxy\":{\"MeshGateway\":{},\"Expose\":{}},\"Connect\":{}");
    write_indexes(out, row);
    out.push(b'}');
}

/// Writes an instance and its host as one record.
pub(crate) fn write_instance(out: &mut Vec<u8>, instance: &Instance<'_>, datacenter: &str) {
    let service = &instance.service.value;
    out.push(b'{');
    write_node_fields(out, &instance.node.value, datacenter);
    write_optional_pairs(out, ",\"NodeMeta\":", instance.node.value.meta.as_ref());
    write_text(out, ",\"ServiceKind\":", "");
    write_text(out, ",\"ServiceID\":", service.id);
    write_text(out, ",\"ServiceName\":", service.name);
    write_tags(out, ",\"ServiceTags\":", service.tags.as_ref(), UnsetTagsFormat::Empty);
    write_text(out, ",\"ServiceAddress\":", service.address);
    write_service_addresses(out, ",\"ServiceTaggedAddresses\":", service);
    write_weights(out, ",\"ServiceWeights\":", service);
    // Unlike `Meta` of a service, this field is never `null` in Consul.
    write_optional_pairs(out, ",\"ServiceMeta\":", Some(service.meta.as_ref().unwrap_or(&StringPairs::new())));
    write_number_field(out, ",\"ServicePort\":", service.port.into());
    write_text_unless_empty(out, ",\"ServiceSocketPath\":", service.socket_path);
    write_bool(out, ",\"ServiceEnableTagOverride\":", service.enable_tag_override);
    write_locality(out, ",\"ServiceLocality\":", service.locality);
    out.extend_from_slice(b",\"ServiceProxy\":{\"MeshGateway\":{},\"Expose\":{}},\"ServiceConnect\":{}");
    write_indexes(out, &instance.service);
    out.push(b'}');
}

/// Returns whether the servers run the checks of this host. If that is unknown, their secrets stay hidden.
pub(crate) fn is_checked_host(view: &View, name: &str) -> bool {
    match view.node(name) {
        Ok(Some(host)) => asks_for_checks(&host.value),
        Ok(None) | Err(_) => true,
    }
}

/// Writes a check. The secrets in its definition are hidden if the servers run the checks of its host. Other hosts keep them for tools
/// like consul-esm.
pub(crate) fn write_check(
    out: &mut Vec<u8>,
    row: &Row<Check<'_>>,
    no_tags: UnsetTagsFormat,
    is_checked_by_servers: impl FnOnce(&str) -> bool,
) {
    let check = &row.value;
    write_text(out, "{\"Node\":", check.node);
    write_text(out, ",\"CheckID\":", check.id);
    write_text(out, ",\"Name\":", check.name);
    write_text(out, ",\"Status\":", check.status.api_name());
    write_text(out, ",\"Notes\":", check.notes);
    write_text(out, ",\"Output\":", check.output);
    write_text(out, ",\"ServiceID\":", check.service_id);
    write_text(out, ",\"ServiceName\":", check.service_name);
    write_tags(out, ",\"ServiceTags\":", check.service_tags.as_ref(), no_tags);
    write_text(out, ",\"Type\":", check.kind);
    let [interval, timeout] = Job::stored_times(check.agent_run_spec);
    write_text(out, ",\"Interval\":", interval);
    write_text(out, ",\"Timeout\":", timeout);
    out.extend_from_slice(b",\"Definition\":");
    let redacted = secrets::redacted(check.definition);
    let definition = match &redacted {
        Some(redacted) if is_checked_by_servers(check.node) => redacted.as_str(),
        Some(_) | None => check.definition,
    };
    out.extend_from_slice(if definition.is_empty() { b"{}" } else { definition.as_bytes() });
    write_indexes(out, row);
    out.push(b'}');
}

/// Writes a text field. `name` is already JSON, with the punctuation before and after it.
fn write_text(out: &mut Vec<u8>, name: &str, value: &str) {
    out.extend_from_slice(name.as_bytes());
    write_string(out, value.as_bytes());
}

fn write_text_unless_empty(out: &mut Vec<u8>, name: &str, value: &str) {
    if !value.is_empty() {
        write_text(out, name, value);
    }
}

/// Writes a locality, or nothing if the client gave none.
fn write_locality(out: &mut Vec<u8>, name: &str, locality: Locality<'_>) {
    if !locality.is_empty() {
        write_optional_pairs(out, name, Some(&vec![("Region", locality.region), ("Zone", locality.zone)]));
    }
}

fn write_number_field(out: &mut Vec<u8>, name: &str, value: u64) {
    out.extend_from_slice(name.as_bytes());
    write_number(out, value);
}

fn write_bool(out: &mut Vec<u8>, name: &str, value: bool) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(if value { b"true" } else { b"false" });
}

fn write_tags(out: &mut Vec<u8>, name: &str, tags: Option<&Vec<&str>>, no_tags: UnsetTagsFormat) {
    out.extend_from_slice(name.as_bytes());
    match tags {
        None if no_tags == UnsetTagsFormat::Null => out.extend_from_slice(b"null"),
        tags => write_comma_separated(out, tags.into_iter().flatten(), |out, tag| write_string(out, tag.as_bytes())),
    }
}

fn write_optional_pairs(out: &mut Vec<u8>, name: &str, pairs: Option<&StringPairs<'_>>) {
    out.extend_from_slice(name.as_bytes());
    let Some(pairs) = pairs else { return out.extend_from_slice(b"null") };
    out.push(b'{');
    for (n, (name, value)) in pairs.iter().enumerate() {
        if n > 0 {
            out.push(b',');
        }
        write_string(out, name.as_bytes());
        out.push(b':');
        write_string(out, value.as_bytes());
    }
    out.push(b'}');
}

/// Writes the addresses of a service, or nothing if it has none.
fn write_service_addresses(out: &mut Vec<u8>, member: &str, service: &Service<'_>) {
    let Some(addresses) = service.tagged_addresses.as_ref().filter(|addresses| !addresses.is_empty()) else { return };
    out.extend_from_slice(member.as_bytes());
    for (n, (name, address, port)) in addresses.iter().enumerate() {
        out.push(if n > 0 { b',' } else { b'{' });
        write_string(out, name.as_bytes());
        write_text(out, ":{\"Address\":", address);
        write_number_field(out, ",\"Port\":", (*port).into());
        out.push(b'}');
    }
    out.push(b'}');
}

fn write_weights(out: &mut Vec<u8>, name: &str, service: &Service<'_>) {
    out.extend_from_slice(name.as_bytes());
    write_number_field(out, "{\"Passing\":", service.weight_passing.into());
    write_number_field(out, ",\"Warning\":", service.weight_warning.into());
    out.push(b'}');
}

fn write_indexes<T>(out: &mut Vec<u8>, row: &Row<T>) {
    write_number_field(out, ",\"CreateIndex\":", row.create_index.get());
    write_number_field(out, ",\"ModifyIndex\":", row.modify_index.get());
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_state::{CheckStatus, Index};

    fn row<T>(value: T) -> Row<T> {
        Row { value, create_index: Index::new(3), modify_index: Index::new(9) }
    }

    fn to_text(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut out = Vec::new();
        write(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn fields_are_in_consuls_order() {
        let host = Node {
            name: "n1",
            address: "10.0.0.1",
            tagged_addresses: Some(vec![("lan", "10.0.0.1")]),
            ..Node::default()
        };
        let service = Service {
            id: "web1",
            name: "web",
            tags: Some(vec!["v1", "a&b"]),
            port: 80,
            tagged_addresses: Some(vec![("lan", "10.0.0.2", 81)]),
            meta: Some(vec![("k", "v")]),
            ..Service::default()
        };
        assert_eq!(
            to_text(|out| write_node(out, &row(host.clone()), "dc1")),
            r#"{"ID":"","Node":"n1","Address":"10.0.0.1","Datacenter":"dc1","TaggedAddresses":{"lan":"10.0.0.1"},"Meta":null,"CreateIndex":3,"ModifyIndex":9}"#
        );
        assert_eq!(
            to_text(|out| write_service(out, &row(service.clone()), UnsetTagsFormat::Null)),
            concat!(
                r#"{"ID":"web1","Service":"web","Tags":["v1","a\u0026b"],"Address":"","TaggedAddresses":{"lan":{"Address":"10.0.0.2","Port":81}},"#,
                r#""Meta":{"k":"v"},"Port":80,"Weights":{"Passing":1,"Warning":1},"EnableTagOverride":false,"#,
                r#""Proxy":{"MeshGateway":{},"Expose":{}},"Connect":{},"CreateIndex":3,"ModifyIndex":9}"#
            )
        );
        let both = Instance { node: row(host), service: row(Service { tagged_addresses: None, ..service }) };
        assert_eq!(
            to_text(|out| write_instance(out, &both, "dc1")),
            concat!(
                r#"{"ID":"","Node":"n1","Address":"10.0.0.1","Datacenter":"dc1","TaggedAddresses":{"lan":"10.0.0.1"},"NodeMeta":null,"#,
                r#""ServiceKind":"","ServiceID":"web1","ServiceName":"web","ServiceTags":["v1","a\u0026b"],"ServiceAddress":"","#,
                r#""ServiceWeights":{"Passing":1,"Warning":1},"ServiceMeta":{"k":"v"},"ServicePort":80,"#,
                r#""ServiceEnableTagOverride":false,"ServiceProxy":{"MeshGateway":{},"Expose":{}},"ServiceConnect":{},"#,
                r#""CreateIndex":3,"ModifyIndex":9}"#
            )
        );
    }

    #[test]
    fn omitted_tags_are_serialized_as_null_only_in_transactions() {
        let check = row(Check { node: "n1", id: "c", name: "C", status: CheckStatus::Warning, ..Check::default() });
        let expected = concat!(
            r#"{"Node":"n1","CheckID":"c","Name":"C","Status":"warning","Notes":"","Output":"","ServiceID":"","ServiceName":"","#,
            r#""ServiceTags":[],"Type":"","Interval":"","Timeout":"","Definition":{},"CreateIndex":3,"ModifyIndex":9}"#
        );
        assert_eq!(to_text(|out| write_check(out, &check, UnsetTagsFormat::Empty, |_| false)), expected);
        let in_transactions = expected.replace("\"ServiceTags\":[]", "\"ServiceTags\":null");
        assert_eq!(to_text(|out| write_check(out, &check, UnsetTagsFormat::Null, |_| false)), in_transactions);
    }
}
