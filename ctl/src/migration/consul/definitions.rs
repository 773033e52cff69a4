//! Gives the services, checks and watches in Consul's configuration a verdict, and converts those that come along.

use super::{
    configuration::{Document, text, values},
    finding::{
        Finding,
        Verdict::{ComesAlong, NotNeeded, StaysBehind},
    },
};
use crate::{
    duration,
    hcl::{Members, Value, member, scalar},
    migration::loss::LossKind,
};
use serde_json::{Value as Json, json};
use std::path::Path;

/// The fields that Konsul accepts, without underscores, as it compares them.
const OF_SERVICE: &str = "id name tags address port meta taggedaddresses weights enabletagoverride token";
const OF_CHECK: &str = "id checkid name notes status serviceid token http method header body disableredirects tcp \
                        tcpusetls udp grpc grpcusetls h2ping h2pingusetls tlsskipverify tlsservername args scriptargs \
                        aliasnode aliasservice osservice shell interval timeout ttl successbeforepassing \
                        failuresbeforewarning failuresbeforecritical deregistercriticalserviceafter outputmaxsize";
const COPY: &str = "as a definition in /etc/konsul/services.d";
/// The handler of a watch that sends requests.
const CURL: &str = "/usr/bin/curl";

pub(crate) fn name(members: &Members) -> &str {
    scalar(members, "id").filter(|id| !id.is_empty()).or_else(|| scalar(members, "name")).unwrap_or("without a name")
}

fn is_one_of(names: &str, member: &str) -> bool {
    names.split(' ').any(|known| known == member.replace('_', "").to_lowercase())
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Text(text) => text.is_empty(),
        Value::Word(word) => word == "null",
        Value::List(values) => values.is_empty(),
        Value::Object(members) => members.is_empty(),
    }
}

fn is_of_mesh(service: &Members) -> bool {
    !matches!(scalar(service, "kind"), None | Some("" | "typical"))
}

fn is_of_servers(service: &Members) -> bool {
    name(service).eq_ignore_ascii_case("consul")
}

pub(super) fn is_in_container(check: &Members) -> bool {
    check.iter().any(|(member, value)| is_one_of("dockercontainerid", member) && !is_empty(value))
}

pub(crate) fn blocks<'d>(documents: &'d [Document], names: [&str; 2]) -> Vec<&'d Members> {
    names.into_iter().flat_map(|name| values(documents, name)).flat_map(|(value, _)| value.objects()).collect()
}

/// Omits the definitions that a later one with the same id replaces.
fn in_force<'d>(documents: &'d [Document], names: [&str; 2]) -> Vec<&'d Members> {
    let mut kept: Vec<&Members> = Vec::new();
    for block in documents.chunks(1).flat_map(|document| blocks(document, names)) {
        kept.retain(|earlier| name(earlier) != name(block));
        kept.push(block);
    }
    kept
}

pub(super) fn has_scripts(documents: &[Document]) -> bool {
    let members = blocks(documents, ["services", "service"]).into_iter().flatten();
    let of_services = members.filter(|(name, _)| is_one_of("check checks", name)).flat_map(|(_, it)| it.objects());
    let mut fields = of_services.chain(blocks(documents, ["checks", "check"])).flatten();
    fields.any(|(name, value)| is_one_of("args scriptargs", name) && !is_empty(value))
}

/// Returns the ids of the services, each with the token with which the agent registers it; empty: the default token.
pub(crate) fn tokens(documents: &[Document]) -> Vec<(&str, &str)> {
    let usual = text(documents, "acl.tokens.config_file_service_registration").map(|(token, _)| token);
    let services = blocks(documents, ["service", "services"]).into_iter();
    services.map(|service| (name(service), scalar(service, "token").or(usual).unwrap_or_default())).collect()
}

/// Returns the services and checks that come along, as the content of a file for Konsul. It needs no tokens.
pub(crate) fn file(documents: &[Document]) -> Json {
    let converted = |members: &Members, known: &str| -> Json {
        let kept = members.iter().filter(|(name, value)| is_one_of(known, name) && !is_empty(value));
        let kept = kept.filter(|(name, _)| !is_one_of("token", name));
        Value::Object(kept.map(|(name, value)| (name.to_lowercase(), value.clone())).collect()).json()
    };
    let checks = |checks: Vec<&Members>| -> Json {
        let checks = checks.into_iter().filter(|check| !check.is_empty() && !is_in_container(check));
        checks.map(|check| converted(check, OF_CHECK)).collect()
    };
    let service = |members: &Members| {
        let own = |name| members.iter().filter(move |(member, _)| is_one_of(name, member));
        let mut service = converted(members, OF_SERVICE);
        // In the order in which Consul numbers them.
        service["checks"] = checks(own("checks").chain(own("check")).flat_map(|(_, value)| value.objects()).collect());
        service
    };
    let services = in_force(documents, ["services", "service"]).into_iter();
    let services = services.filter(|members| !is_of_mesh(members) && !is_of_servers(members));
    json!({ "services": services.map(service).collect::<Json>(), "checks": checks(in_force(documents, ["checks", "check"])) })
}

/// Describes the losses of [`file()`].
pub(crate) fn omitted(documents: &[Document]) -> impl Iterator<Item = String> {
    let services = in_force(documents, ["services", "service"]).into_iter().flat_map(service);
    let checks = in_force(documents, ["checks", "check"]).into_iter().flat_map(check);
    services.chain(checks).filter(|finding| finding.loss().is_some()).map(|finding| finding.line())
}

/// Returns the fields of a service that do not come along.
pub(crate) fn unknown_fields(service: &Members) -> Vec<String> {
    let is_known = |name: &str| is_one_of("check checks kind", name) || is_one_of(OF_SERVICE, name);
    service.iter().filter(|(name, value)| !is_known(name) && !is_empty(value)).map(|(name, _)| name.clone()).collect()
}

pub(super) fn service(members: &Members) -> Vec<Finding> {
    let what = format!("service {}", name(members));
    if is_of_mesh(members) {
        return vec![
            StaysBehind(LossKind::Mesh).on(what, "it is a part of the service mesh, which Konsul does not have"),
        ];
    }
    if is_of_servers(members) {
        let adds = members.iter().any(|(member, value)| !is_one_of("id name token", member) && !is_empty(value));
        let why = "Konsul registers its servers with this id";
        return vec![if adds {
            StaysBehind(LossKind::Catalog).on(what, format!("{why}; another id keeps its port, tags and checks"))
        } else {
            NotNeeded.on(what, why)
        }];
    }
    let mut items = vec![ComesAlong.on(&what, COPY)];
    for (member, value) in members {
        if is_one_of("check checks", member) {
            let checks = value.objects().into_iter().filter(|check| !check.is_empty());
            items.extend(checks.flat_map(|one| judged(format!("a check of the {what}"), one)));
        } else if !is_one_of("kind", member) && !is_one_of(OF_SERVICE, member) && !is_empty(value) {
            let kind = if is_one_of("connect proxy", member) { LossKind::Mesh } else { LossKind::Catalog };
            items.push(unknown(kind, member, &what));
        }
    }
    items
}

pub(super) fn check(members: &Members) -> Vec<Finding> {
    judged(format!("check {}", name(members)), members)
}

fn judged(what: String, check: &Members) -> Vec<Finding> {
    if is_in_container(check) {
        return vec![StaysBehind(LossKind::Checks).on(what, "Konsul runs no checks in containers; use a script")];
    }
    let others = check.iter().filter(|(member, value)| !is_one_of(OF_CHECK, member) && !is_empty(value));
    let others = others.map(|(member, _)| unknown(LossKind::Checks, member, &what));
    std::iter::once(ComesAlong.on(&what, COPY)).chain(others).collect()
}

fn unknown(kind: LossKind, member: &str, of: &str) -> Finding {
    StaysBehind(kind).on(format!("{member} of {of}"), "Konsul does not support it")
}

pub(super) fn watch(members: &Members) -> Vec<Finding> {
    let kind = scalar(members, "type").unwrap_or_default();
    let subject = ["key", "prefix", "service", "name"].into_iter().find_map(|member| scalar(members, member));
    let what = format!("watch of {kind} {}", subject.unwrap_or_default()).trim_end().to_owned();
    vec![match Watch::of(members) {
        Ok(_) => ComesAlong.on(what, "as a unit of konsul-watch@"),
        Err(why) => StaysBehind(LossKind::Watches).on(what, format!("{why}; its handler no longer runs")),
    }]
}

/// The replacement of a watch.
pub(crate) struct Watch {
    /// The arguments of `konsulctl watch`.
    pub(crate) arguments: Vec<String>,
    /// The options of curl, which may have secrets. The path of a file with them is the last argument.
    pub(crate) request: Option<String>,
}

impl Watch {
    /// Converts a watch, or returns the reason why it stays behind.
    pub(crate) fn of(watch: &Members) -> Result<Self, String> {
        let request = (scalar(watch, "handler_type") == Some("http")).then(|| request(watch)).transpose()?;
        let handler = match (member(watch, "args").map(Value::texts), scalar(watch, "handler")) {
            _ if request.is_some() => {
                vec![CURL, "--fail", "--silent", "--show-error", "--data-binary", "@-", "--config"]
            }
            (Some(words), _) if !words.is_empty() => words,
            (_, Some(line)) => vec!["/bin/sh", "-c", line],
            (_, None) => return Err("it has no handler".to_owned()),
        };
        Ok(Self { arguments: subject(watch)?.into_iter().chain(handler).map(str::to_owned).collect(), request })
    }
}

/// Returns the arguments of `konsulctl watch` before the command.
fn subject(watch: &Members) -> Result<Vec<&str>, String> {
    let text = |name: &str| scalar(watch, name).unwrap_or_default();
    let tags = member(watch, "tag").map(Value::texts).unwrap_or_default();
    let (mut arguments, known) = match text("type") {
        "key" => (vec!["key", text("key")], "key"),
        "keyprefix" => (vec!["prefix", text("prefix")], "prefix"),
        "service" if tags.len() < 2 => (vec!["service", text("service")], "service tag passingonly"),
        "checks" if text("state").is_empty() => (vec!["checks"], "state"),
        "checks" => (vec!["checks", "--state", text("state")], "state"),
        kind @ ("services" | "nodes") => (vec![kind], ""),
        _ => return Err("`konsulctl watch` lacks this type".to_owned()),
    };
    let known = format!("{known} type token stale datacenter args handler handlertype httphandlerconfig");
    if let Some((name, _)) = watch.iter().find(|(name, value)| !is_one_of(&known, name) && !is_empty(value)) {
        return Err(format!("`konsulctl watch` lacks its parameter {name}"));
    }
    arguments.extend(tags.into_iter().flat_map(|tag| ["--tag", tag]));
    arguments.extend((text("passingonly") == "true").then_some("--passing"));
    // Consul omits what the token may not read.
    arguments.extend(["--partial", "--"]);
    Ok(arguments)
}

fn request(watch: &Members) -> Result<String, String> {
    if !Path::new(CURL).exists() {
        return Err(format!("its requests need {CURL}, which is not installed"));
    }
    let config = member(watch, "http_handler_config").map(Value::json).unwrap_or_default();
    let timeout = config["timeout"].as_str().and_then(duration::parse_go).map_or(10, |it| it.as_secs().max(1));
    let line = |name: &str, value: &str| format!("{name} = {}\n", Json::from(value));
    let mut lines = line("url", config["path"].as_str().ok_or("it has no URL")?);
    lines += &line("request", config["method"].as_str().unwrap_or("POST"));
    lines += &line("max-time", &timeout.to_string());
    lines += &line("header", "Content-Type: application/json");
    for (name, values) in config["header"].as_object().into_iter().flatten() {
        let values = values.as_array().into_iter().flatten().filter_map(Json::as_str);
        lines.extend(values.map(|value| line("header", &format!("{name}: {value}"))));
    }
    Ok(lines + if config["tls_skip_verify"] == true { "insecure\n" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hcl;

    #[test]
    fn the_file_has_only_what_konsul_accepts() {
        let text = r#"service { name = "consul" } service { name = "a" port = 2 } check { id = "c" ttl = "1s" }
                      service { Name = "a" port = 1 token = "s" meta { Rack = "1" } connect { sidecar_service {} }
                                checks = [{ ttl = "1s" }, { docker_container_id = "c" }] check { tcp = "h:1" } }
                      service { name = "p" kind = "mesh-gateway" } check { id = "c" args = ["x"] novel = 1 }"#;
        let checks = json!([{ "ttl": "1s" }, { "tcp": "h:1" }]);
        let expected = json!({ "services": [{ "name": "a", "port": 1, "meta": { "Rack": "1" }, "checks": checks }],
            "checks": [{ "id": "c", "args": ["x"] }] });
        assert_eq!(file(&[Document { origin: String::new(), settings: hcl::parse(text) }]), expected);
    }

    #[test]
    fn a_watch_becomes_a_command_unless_it_would_see_something_else() {
        for (text, expected) in [
            (r#"type = "key" key = "a" args = ["b", "c"]"#, "key a --partial -- b c"),
            (
                r#"type = "service" service = "w" tag = "t" passingonly = true handler = "b c""#,
                "service w --tag t --passing --partial -- /bin/sh -c b c",
            ),
            (r#"type = "checks" service = "w" args = ["b"]"#, "`konsulctl watch` lacks its parameter service"),
            (r#"type = "event" args = ["b"]"#, "`konsulctl watch` lacks this type"),
        ] {
            let found = Watch::of(&hcl::parse(text).unwrap());
            assert_eq!(found.map_or_else(|why| why, |watch| watch.arguments.join(" ")), expected);
        }
    }
}
