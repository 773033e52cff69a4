//! Gives the services, checks and watches in Consul's configuration a verdict.

use crate::{
    cmd::transfer::{Forecast, Item},
    hcl::{Members, Value, scalar},
};

/// The members that Konsul accepts, without underscores, as it compares them.
const OF_SERVICE: &str = "id name tags address port meta taggedaddresses weights enabletagoverride token";
const OF_CHECK: &str = "id checkid name notes status serviceid token http method header body disableredirects tcp \
                        tcpusetls udp grpc grpcusetls h2ping h2pingusetls tlsskipverify tlsservername args scriptargs \
                        aliasnode aliasservice osservice shell interval timeout ttl successbeforepassing \
                        failuresbeforewarning failuresbeforecritical deregistercriticalserviceafter outputmaxsize";
/// The types of watches that `konsulctl watch` has.
const WATCHES: [&str; 6] = ["key", "keyprefix", "service", "services", "nodes", "checks"];
const COPY: &str = "copy the definition to /etc/konsul/services.d";

fn name(members: &Members) -> &str {
    scalar(members, "id").or_else(|| scalar(members, "name")).unwrap_or("without a name")
}

fn is_one_of(names: &str, member: &str) -> bool {
    names.split(' ').any(|known| known == member.replace('_', ""))
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Scalar(text) => text.is_empty() || text == "null",
        Value::List(values) => values.is_empty(),
        Value::Object(members) => members.is_empty(),
    }
}

pub(super) fn service(members: &Members) -> Vec<Forecast> {
    let what = format!("service {}", name(members));
    if !matches!(scalar(members, "kind"), None | Some("" | "typical")) {
        return vec![Item::stays_behind(what, "it is a part of the service mesh, which Konsul does not have")];
    }
    let mut items = vec![Item::comes_along(&what, COPY)];
    for (member, value) in members {
        if member == "check" || member == "checks" {
            let checks = value.objects().into_iter().filter(|check| !check.is_empty());
            items.extend(checks.flat_map(|one| judged(format!("a check of the {what}"), one)));
        } else if member != "kind" && !is_one_of(OF_SERVICE, member) && !is_empty(value) {
            items.push(unknown(member, &what));
        }
    }
    items
}

pub(super) fn check(members: &Members) -> Vec<Forecast> {
    judged(format!("check {}", name(members)), members)
}

fn judged(what: String, check: &Members) -> Vec<Forecast> {
    let has = |names: &str| check.iter().any(|(member, value)| is_one_of(names, member) && !is_empty(value));
    if has("dockercontainerid") {
        return vec![Item::stays_behind(what, "Konsul runs no checks in containers; use a script")];
    }
    let scripts = if has("args scriptargs") { ", and set agent.script_checks" } else { "" };
    let others = check.iter().filter(|(member, value)| !is_one_of(OF_CHECK, member) && !is_empty(value));
    let others = others.map(|(member, _)| unknown(member, &what));
    std::iter::once(Item::comes_along(&what, format!("{COPY}{scripts}"))).chain(others).collect()
}

fn unknown(member: &str, of: &str) -> Forecast {
    Item::stays_behind(format!("{member} of {of}"), "Konsul refuses a definition that has it; remove it")
}

pub(super) fn watch(members: &Members) -> Vec<Forecast> {
    let kind = scalar(members, "type").unwrap_or_default();
    let subject = ["key", "prefix", "service", "name"].into_iter().find_map(|member| scalar(members, member));
    let what = format!("watch of {kind} {}", subject.unwrap_or_default()).trim_end().to_owned();
    vec![if !WATCHES.contains(&kind) {
        Item::stays_behind(what, "`konsulctl watch` lacks this type; its handler no longer runs")
    } else if scalar(members, "handler_type") == Some("http") {
        Item::comes_along(what, "as a unit of konsul-watch@ that runs curl")
    } else {
        Item::comes_along(what, "as a unit of konsul-watch@")
    }]
}
