//! Finds what `migrate back` has to write to the external hosts and prepared queries that Consul still has.

use super::{host::CatalogHost, plan::is_same_query};
use crate::{
    format::json::{array_field, str_field, unknown_fields_message, unknown_row_fields, without_empty_fields},
    import::transfer::OmissionReport,
};
use serde_json::{Map, Value, json};

/// The fields that come along.
const NODE_FIELDS: &str = "Node Address TaggedAddresses Meta";
const SERVICE_FIELDS: &str =
    "ID Service Tags Address Port SocketPath Locality Meta TaggedAddresses Weights EnableTagOverride";
const CHECK_FIELDS: &str = "CheckID Name Status Notes Output ServiceID Type Definition";
const CHECK_DEFINITION_FIELDS: &str = "Interval OutputMaxSize Timeout DeregisterCriticalServiceAfter HTTP TLSServerName \
                             TLSSkipVerify Header Method Body TCP TCPUseTLS UDP ScriptArgs DockerContainerID Shell \
                             GRPC OSService GRPCUseTLS AliasNode AliasService TTL";
/// The fields that Consul derives from others, or that a request repeats.
const DERIVED_FIELDS: &str = "ID Datacenter Node ServiceName ServiceTags Interval Timeout";
/// The fields that come along, for each part of a query.
const QUERY_FIELDS: [(&str, &str); 5] = [
    ("", "ID Name Session Token Template Service DNS"),
    ("/Template", "Type Regexp RemoveEmptyTags"),
    ("/Service", "Service Failover OnlyPassing IgnoreCheckIDs Near Tags NodeMeta ServiceMeta"),
    ("/Service/Failover", "NearestN Datacenters"),
    ("/DNS", "TTL"),
];

/// Removes the unknown fields from these parts of an object, and returns their names.
fn take_unknown_fields(object: &mut Value, parts: &[(&str, &str)]) -> Vec<String> {
    let mut all = Vec::new();
    for (pointer, known) in parts {
        let Some(part) = object.pointer_mut(pointer) else { continue };
        for name in unknown_row_fields(part, known) {
            part[&name] = Value::Null;
            all.push(name);
        }
    }
    all
}

/// Returns whether an object is written: it has changed, and Consul loses no field by that.
fn should_write(what: &str, is_same: bool, unknown: &[String], report: &mut OmissionReport) -> bool {
    if !is_same && !unknown.is_empty() {
        report.record_not_copied(&format!("the changes of the {what}"), &unknown_fields_message(unknown));
    }
    !is_same && unknown.is_empty()
}

/// Returns whether a row is written to Consul: it is new, or it differs from `before` in `fields` or in the keys of its metadata. A changed
/// row is reported instead if the write would lose a field that Konsul does not know.
fn should_write_row(
    what: &str,
    fields: &str,
    before: Option<&Value>,
    now: &Value,
    report: &mut OmissionReport,
) -> bool {
    let Some(mut before) = before.cloned() else { return true };
    let unknown = take_unknown_fields(
        &mut before,
        &[("", &format!("{fields} {DERIVED_FIELDS}")), ("/Definition", CHECK_DEFINITION_FIELDS)],
    );
    let has_same_fields =
        fields.split(' ').all(|name| without_empty_fields(&before[name]) == without_empty_fields(&now[name]));
    // A key of the metadata counts even without a value.
    let is_same = has_same_fields && meta_keys(&before) == meta_keys(now);
    should_write(what, is_same, &unknown, report)
}

fn meta_keys(row: &Value) -> Vec<&String> {
    row["Meta"].as_object().into_iter().flat_map(Map::keys).collect()
}

/// Reduces the registrations of a host to the rows that differ from those that Consul has.
pub(super) fn changed_registrations(
    before: &CatalogHost,
    registrations: Vec<Value>,
    report: &mut OmissionReport,
) -> Vec<Value> {
    let mut changed = Vec::new();
    for mut body in registrations {
        let checks = changed_checks(before, array_field(&body, "Checks"), report);
        let has_changed = match body.get("Service") {
            Some(service) => should_write_service(before, service, report),
            None => {
                let has_changed = should_write_host(before, &body, report);
                // The copy in Konsul has no id.
                body["ID"] = before.node["ID"].clone();
                has_changed
            }
        };
        if has_changed {
            body["Checks"] = checks.into();
            changed.push(body);
        } else if !checks.is_empty() {
            changed.push(
                json!({ "Node": before.name(), "Address": body["Address"], "SkipNodeUpdate": true, "Checks": checks }),
            );
        }
    }
    changed
}

fn changed_checks(before: &CatalogHost, checks: &[Value], report: &mut OmissionReport) -> Vec<Value> {
    let mut changed = Vec::new();
    for check in checks {
        let known = before.checks.iter().find(|known| known["CheckID"] == check["CheckID"]);
        let label = format!("check {} on {}", str_field(check, "CheckID"), before.name());
        if should_write_row(&label, CHECK_FIELDS, known, check, report) {
            changed.push(check.clone());
        }
    }
    changed
}

fn should_write_service(before: &CatalogHost, service: &Value, report: &mut OmissionReport) -> bool {
    let known = before.services.iter().find(|known| known["ID"] == service["ID"]);
    let label = format!("service {} on {}", str_field(service, "ID"), before.name());
    should_write_row(&label, SERVICE_FIELDS, known, service, report)
}

fn should_write_host(before: &CatalogHost, registration: &Value, report: &mut OmissionReport) -> bool {
    let mut node = registration.clone();
    node["Meta"] = registration["NodeMeta"].clone();
    should_write_row(&format!("host {}", before.name()), NODE_FIELDS, Some(&before.node), &node, report)
}

/// Returns a query with the datacenters that it had in Consul, if it has no list. The migration of 1.0.0 did not copy them.
pub(super) fn with_former_failover(before: &Value, now: &Value) -> Value {
    let mut query = now.clone();
    let datacenters = &mut query["Service"]["Failover"]["Datacenters"];
    if datacenters.is_null() {
        datacenters.clone_from(&before["Service"]["Failover"]["Datacenters"]);
    }
    query
}

pub(super) fn should_write_query(before: &Value, now: &Value, report: &mut OmissionReport) -> bool {
    let mut before = before.clone();
    let unknown = take_unknown_fields(&mut before, &QUERY_FIELDS);
    let name = str_field(now, if str_field(now, "Name").is_empty() { "ID" } else { "Name" });
    let is_same = before["Name"] == now["Name"] && is_same_query(&before, now);
    should_write(&format!("prepared query {name}"), is_same, &unknown, report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_query_without_a_list_keeps_the_failover_that_it_had_in_consul() {
        let query = |datacenters: Value| json!({ "Service": { "Failover": { "Datacenters": datacenters } } });
        let before = query(json!(["dc2"]));
        assert_eq!(with_former_failover(&before, &query(Value::Null)), before);
        assert_eq!(with_former_failover(&before, &query(json!([]))), query(json!([])));
    }

    #[test]
    fn only_changed_rows_without_unknown_fields_are_written() {
        let host = |port: u16, status: &str, novel: &str| CatalogHost {
            node: json!({ "Node": "db", "Address": "10.0.0.1", "ID": novel, "Locality": novel }),
            services: vec![
                json!({ "ID": "same", "Port": 1, "Novel": novel }),
                json!({ "ID": "moved", "Port": port }),
                json!({ "ID": "novel", "Port": port, "Novel": novel }),
            ],
            checks: vec![json!({ "CheckID": "up", "ServiceID": "same", "Status": status })],
        };
        let before = host(1, "passing", "x");
        let mut report = OmissionReport::default();
        assert!(changed_registrations(&before, host(1, "passing", "").registrations(None), &mut report).is_empty());
        let written = changed_registrations(&before, host(2, "critical", "").registrations(None), &mut report);
        let written: Value = written.iter().map(|it| json!([it["Service"]["ID"], it["Checks"][0]["Status"]])).collect();
        assert_eq!(written, json!([[null, "critical"], ["moved", null]]));
        assert!(matches!(&report.left[..], [line] if line.contains("service novel on db") && line.ends_with("Novel")));
    }

    #[test]
    fn a_changed_prepared_query_with_unknown_fields_is_reported_instead_of_written_back() {
        let query =
            |service: &str, novel: u8| json!({ "Name": "q", "Service": { "Service": service, "Novel": novel } });
        for (novel, service, expected) in
            [(0, "a", (false, 0)), (1, "a", (false, 0)), (0, "b", (true, 0)), (1, "b", (false, 1))]
        {
            let mut report = OmissionReport::default();
            let is_written = should_write_query(&query("a", novel), &query(service, 0), &mut report);
            assert_eq!((is_written, report.left.len()), expected);
        }
    }
}
