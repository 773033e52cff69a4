//! Gives the services, checks and watches in Consul's configuration a verdict, and converts those that come along.

use super::{
    configuration::{ConfigSource, effective_setting, setting_values},
    finding::{
        Finding,
        MigrationImpact::{Copied, Lost, NotNeeded},
    },
};
use crate::{
    format::{
        duration,
        hcl::{Fields, Value, field_text, find_field},
    },
    migration::loss::LossKind,
};
use serde_json::{Value as Json, json};
use std::path::Path;

/// The fields that Konsul accepts, without underscores, as it compares them.
const SERVICE_FIELDS: &str =
    "id name tags address port socketpath locality meta taggedaddresses weights enabletagoverride token";
const CHECK_FIELDS: &str = "id checkid name notes status serviceid token http method header body disableredirects tcp \
                        tcpusetls udp grpc grpcusetls h2ping h2pingusetls tlsskipverify tlsservername args scriptargs \
                        aliasnode aliasservice osservice shell interval timeout ttl successbeforepassing \
                        failuresbeforewarning failuresbeforecritical deregistercriticalserviceafter outputmaxsize";
const COPIED_DEFINITION_NOTE: &str = "as a definition in /etc/konsul/services.d";
/// The handler of a watch that sends requests.
const CURL_PATH: &str = "/usr/bin/curl";

pub(crate) fn name(fields: &Fields) -> &str {
    field_text(fields, "id")
        .filter(|id| !id.is_empty())
        .or_else(|| field_text(fields, "name"))
        .unwrap_or("without a name")
}

fn is_one_of(names: &str, field_name: &str) -> bool {
    names.split(' ').any(|known| known == field_name.replace('_', "").to_lowercase())
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Text(text) => text.is_empty(),
        Value::Unquoted(word) => word == "null",
        Value::List(values) => values.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

fn is_mesh_service(service: &Fields) -> bool {
    !matches!(field_text(service, "kind"), None | Some("" | "typical"))
}

fn is_server_service(service: &Fields) -> bool {
    name(service).eq_ignore_ascii_case("consul")
}

pub(super) fn is_in_container(check: &Fields) -> bool {
    check.iter().any(|(field_name, value)| is_one_of("dockercontainerid", field_name) && !is_empty(value))
}

pub(crate) fn definition_blocks<'d>(documents: &'d [ConfigSource], names: [&str; 2]) -> Vec<&'d Fields> {
    names.into_iter().flat_map(|name| setting_values(documents, name)).flat_map(|(value, _)| value.objects()).collect()
}

/// Omits the definitions that a later one with the same id replaces.
pub(crate) fn effective_blocks<'d>(documents: &'d [ConfigSource], names: [&str; 2]) -> Vec<&'d Fields> {
    let mut kept: Vec<&Fields> = Vec::new();
    for block in documents.chunks(1).flat_map(|document| definition_blocks(document, names)) {
        kept.retain(|earlier| name(earlier) != name(block));
        kept.push(block);
    }
    kept
}

pub(super) fn has_script_checks(documents: &[ConfigSource]) -> bool {
    let members = definition_blocks(documents, ["services", "service"]).into_iter().flatten();
    let of_services =
        members.filter(|(name, _)| is_one_of("check checks", name)).flat_map(|(_, value)| value.objects());
    let mut fields = of_services.chain(definition_blocks(documents, ["checks", "check"])).flatten();
    fields.any(|(name, value)| is_one_of("args scriptargs", name) && !is_empty(value))
}

/// Returns the ids of the services, each with the token with which the agent registers it; empty: the default token.
pub(crate) fn tokens_by_service_id(documents: &[ConfigSource]) -> Vec<(&str, &str)> {
    let usual = effective_setting(documents, "acl.tokens.config_file_service_registration").map(|(token, _)| token);
    let services = definition_blocks(documents, ["service", "services"]).into_iter();
    services.map(|service| (name(service), field_text(service, "token").or(usual).unwrap_or_default())).collect()
}

/// Returns the services and checks that come along, as the content of a file for Konsul. It needs no tokens.
pub(crate) fn services_file_content(documents: &[ConfigSource]) -> Json {
    let services = effective_blocks(documents, ["services", "service"]).into_iter();
    let services = services.filter(|fields| !is_mesh_service(fields) && !is_server_service(fields));
    let services: Json = services.map(service_to_json).collect();
    let checks = checks_to_json(effective_blocks(documents, ["checks", "check"]));
    json!({ "services": services, "checks": checks })
}

fn service_to_json(fields: &Fields) -> Json {
    let mut checks = Vec::new();
    // In the order in which Consul numbers them.
    for kind in ["checks", "check"] {
        checks.extend(fields.iter().filter(|(name, _)| is_one_of(kind, name)).flat_map(|(_, value)| value.objects()));
    }
    let mut service = known_fields_to_json(fields, SERVICE_FIELDS);
    service["checks"] = checks_to_json(checks);
    service
}

fn checks_to_json(checks: Vec<&Fields>) -> Json {
    let supported = checks.into_iter().filter(|check| !check.is_empty() && !is_in_container(check));
    supported.map(|check| known_fields_to_json(check, CHECK_FIELDS)).collect()
}

/// Omits empty fields and the token.
fn known_fields_to_json(fields: &Fields, known: &str) -> Json {
    let kept =
        fields.iter().filter(|(name, value)| is_one_of(known, name) && !is_empty(value) && !is_one_of("token", name));
    Value::Object(kept.map(|(name, value)| (name.to_lowercase(), value.clone())).collect()).to_json()
}

/// Describes the losses of [`services_file_content()`].
pub(crate) fn services_file_losses(documents: &[ConfigSource]) -> impl Iterator<Item = String> {
    let services = effective_blocks(documents, ["services", "service"]).into_iter().flat_map(service_findings);
    let checks = effective_blocks(documents, ["checks", "check"]).into_iter().flat_map(health_check_findings);
    services.chain(checks).filter(|finding| finding.loss_kind().is_some()).map(|finding| finding.report_line())
}

/// Returns the fields of a service that do not come along.
pub(crate) fn unknown_fields(service: &Fields) -> Vec<String> {
    let is_known = |name: &str| is_one_of("check checks kind", name) || is_one_of(SERVICE_FIELDS, name);
    service.iter().filter(|(name, value)| !is_known(name) && !is_empty(value)).map(|(name, _)| name.clone()).collect()
}

/// Returns the finding on a service. If the service is copied, the findings on its checks and its unknown fields follow.
pub(super) fn service_findings(fields: &Fields) -> Vec<Finding> {
    let what = format!("service {}", name(fields));
    if is_mesh_service(fields) {
        return vec![
            Lost(LossKind::Mesh).into_finding(what, "it is a part of the service mesh, which Konsul does not have"),
        ];
    }
    if is_server_service(fields) {
        let has_more_than_name =
            fields.iter().any(|(field_name, value)| !is_one_of("id name token", field_name) && !is_empty(value));
        let reason = "Konsul registers its servers with this id";
        if has_more_than_name {
            return vec![
                Lost(LossKind::Catalog)
                    .into_finding(what, format!("{reason}; another id keeps its port, tags and checks")),
            ];
        }
        return vec![NotNeeded.into_finding(what, reason)];
    }
    let mut items = vec![Copied.into_finding(&what, COPIED_DEFINITION_NOTE)];
    for (field_name, value) in fields {
        if is_one_of("check checks", field_name) {
            let checks = value.objects().into_iter().filter(|check| !check.is_empty());
            items.extend(checks.flat_map(|one| named_check_findings(format!("a check of the {what}"), one)));
        } else if !is_one_of("kind", field_name) && !is_one_of(SERVICE_FIELDS, field_name) && !is_empty(value) {
            let kind = if is_one_of("connect proxy", field_name) { LossKind::Mesh } else { LossKind::Catalog };
            items.push(unknown_field_finding(kind, field_name, &what));
        }
    }
    items
}

pub(super) fn health_check_findings(fields: &Fields) -> Vec<Finding> {
    named_check_findings(format!("check {}", name(fields)), fields)
}

fn named_check_findings(what: String, check: &Fields) -> Vec<Finding> {
    if is_in_container(check) {
        return vec![Lost(LossKind::Checks).into_finding(what, "Konsul runs no checks in containers; use a script")];
    }
    let others = check.iter().filter(|(field_name, value)| !is_one_of(CHECK_FIELDS, field_name) && !is_empty(value));
    let others = others.map(|(field_name, _)| unknown_field_finding(LossKind::Checks, field_name, &what));
    std::iter::once(Copied.into_finding(&what, COPIED_DEFINITION_NOTE)).chain(others).collect()
}

fn unknown_field_finding(kind: LossKind, field_name: &str, owner: &str) -> Finding {
    Lost(kind).into_finding(format!("{field_name} of {owner}"), "Konsul does not support it")
}

pub(super) fn watch_findings(fields: &Fields) -> Vec<Finding> {
    let kind = field_text(fields, "type").unwrap_or_default();
    let subject =
        ["key", "prefix", "service", "name"].into_iter().find_map(|field_name| field_text(fields, field_name));
    let what = format!("watch of {kind} {}", subject.unwrap_or_default()).trim_end().to_owned();
    vec![match ConvertedWatch::convert(fields) {
        Ok(_) => Copied.into_finding(what, "as a unit of konsul-watch@"),
        Err(why) => Lost(LossKind::Watches).into_finding(what, format!("{why}; its handler no longer runs")),
    }]
}

/// The replacement of a watch.
pub(crate) struct ConvertedWatch {
    /// The arguments of `konsulctl watch`.
    pub(crate) arguments: Vec<String>,
    /// The options of curl, which may have secrets. The path of a file with them is the last argument.
    pub(crate) curl_config: Option<String>,
}

impl ConvertedWatch {
    /// Converts a watch, or returns the reason why it stays behind.
    pub(crate) fn convert(watch: &Fields) -> Result<Self, String> {
        let sends_requests = field_text(watch, "handler_type") == Some("http");
        let curl_config = if sends_requests { Some(curl_config(watch)?) } else { None };
        let handler = if sends_requests {
            // The path of the file with `curl_config` is appended later, as the value of `--config`.
            vec![CURL_PATH, "--fail", "--silent", "--show-error", "--data-binary", "@-", "--config"]
        } else if let Some(words) = find_field(watch, "args").map(Value::string_list)
            && !words.is_empty()
        {
            words
        } else if let Some(line) = field_text(watch, "handler") {
            vec!["/bin/sh", "-c", line]
        } else {
            return Err("it has no handler".to_owned());
        };
        let arguments = watch_arguments(watch)?.into_iter().chain(handler).map(str::to_owned).collect();
        Ok(Self { arguments, curl_config })
    }
}

/// Returns the arguments of `konsulctl watch` before the command, or the reason why it cannot replace this watch.
fn watch_arguments(watch: &Fields) -> Result<Vec<&str>, String> {
    let text = |name: &str| field_text(watch, name).unwrap_or_default();
    let tags = find_field(watch, "tag").map(Value::string_list).unwrap_or_default();
    let (mut arguments, parameters_of_type) = match text("type") {
        "key" => (vec!["key", text("key")], "key"),
        "keyprefix" => (vec!["prefix", text("prefix")], "prefix"),
        "service" if tags.len() < 2 => (vec!["service", text("service")], "service tag passingonly"),
        "checks" if text("state").is_empty() => (vec!["checks"], "state"),
        "checks" => (vec!["checks", "--state", text("state")], "state"),
        kind @ ("services" | "nodes") => (vec![kind], ""),
        _ => return Err("`konsulctl watch` lacks this type".to_owned()),
    };
    let supported =
        format!("{parameters_of_type} type token stale datacenter args handler handlertype httphandlerconfig");
    if let Some((name, _)) = watch.iter().find(|(name, value)| !is_one_of(&supported, name) && !is_empty(value)) {
        return Err(format!("`konsulctl watch` lacks its parameter {name}"));
    }
    arguments.extend(tags.into_iter().flat_map(|tag| ["--tag", tag]));
    if text("passingonly") == "true" {
        arguments.push("--passing");
    }
    // Consul omits what the token may not read.
    arguments.extend(["--partial", "--"]);
    Ok(arguments)
}

/// Returns the text of a curl configuration file that sends the request of an HTTP handler, or the reason why there is none.
fn curl_config(watch: &Fields) -> Result<String, String> {
    if !Path::new(CURL_PATH).exists() {
        return Err(format!("its requests need {CURL_PATH}, which is not installed"));
    }
    let config = find_field(watch, "http_handler_config").map(Value::to_json).unwrap_or_default();
    let timeout =
        config["timeout"].as_str().and_then(duration::parse_go).map_or(10, |timeout| timeout.as_secs().max(1));
    let line = |name: &str, value: &str| format!("{name} = {}\n", Json::from(value));
    let mut lines = line("url", config["path"].as_str().ok_or("it has no URL")?);
    lines += &line("request", config["method"].as_str().unwrap_or("POST"));
    lines += &line("max-time", &timeout.to_string());
    lines += &line("header", "Content-Type: application/json");
    for (name, values) in config["header"].as_object().into_iter().flatten() {
        let values = values.as_array().into_iter().flatten().filter_map(Json::as_str);
        lines.extend(values.map(|value| line("header", &format!("{name}: {value}"))));
    }
    if config["tls_skip_verify"] == true {
        lines += "insecure\n";
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::hcl;

    #[test]
    fn the_generated_services_file_omits_definitions_and_fields_that_konsul_refuses() {
        let text = r#"service { name = "consul" } service { name = "a" port = 2 } check { id = "c" ttl = "1s" }
                      service { Name = "a" port = 1 token = "s" meta { Rack = "1" } connect { sidecar_service {} }
                                checks = [{ ttl = "1s" }, { docker_container_id = "c" }] check { tcp = "h:1" } }
                      service { name = "p" kind = "mesh-gateway" } check { id = "c" args = ["x"] novel = 1 }"#;
        let checks = json!([{ "ttl": "1s" }, { "tcp": "h:1" }]);
        let expected = json!({ "services": [{ "name": "a", "port": 1, "meta": { "Rack": "1" }, "checks": checks }],
            "checks": [{ "id": "c", "args": ["x"] }] });
        assert_eq!(
            services_file_content(&[ConfigSource { origin: String::new(), settings: hcl::parse(text) }]),
            expected
        );
    }

    #[test]
    fn a_watch_is_converted_unless_its_results_would_differ() {
        for (text, expected) in [
            (r#"type = "key" key = "a" args = ["b", "c"]"#, "key a --partial -- b c"),
            (
                r#"type = "service" service = "w" tag = "t" passingonly = true handler = "b c""#,
                "service w --tag t --passing --partial -- /bin/sh -c b c",
            ),
            (r#"type = "checks" service = "w" args = ["b"]"#, "`konsulctl watch` lacks its parameter service"),
            (r#"type = "event" args = ["b"]"#, "`konsulctl watch` lacks this type"),
        ] {
            let found = ConvertedWatch::convert(&hcl::parse(text).unwrap());
            assert_eq!(found.map_or_else(|why| why, |watch| watch.arguments.join(" ")), expected);
        }
    }
}
