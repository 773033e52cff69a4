//! Generates the OpenAPI document from the table of routes and the examples in the page of the API.

mod responses;

#[cfg(test)]
mod tests;

use crate::http::route::{Acl, ErrorFormat, ReadParams, Route, Writes};
use crate::http::router::ROUTES;
use serde_json::{Map, Value, json};

/// Returns the document.
pub(crate) fn document() -> Value {
    let mut paths = Map::new();
    let sections = responses::sections();
    for route in &ROUTES {
        let path = paths.entry(route.template()).or_insert_with(|| json!({}));
        path[route.method.name().to_ascii_lowercase()] = operation(route, sections.get(heading(route).as_str()));
    }
    json!({
        "openapi": "3.0.3",
        "info": {
            "title": "Konsul",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Consul's HTTP API for keys, services, sessions and locks, and Konsul's own for the cluster.",
            "license": { "name": env!("CARGO_PKG_LICENSE") },
        },
        "paths": paths,
    })
}

/// Returns the heading of the route's section in the page of the API.
fn heading(route: &Route) -> String {
    format!("{} {}", route.method.name(), route.template())
}

fn operation(route: &Route, section: Option<&&str>) -> Value {
    let errors = match route.error_format {
        ErrorFormat::Text => json!({ "text/plain": { "schema": { "type": "string" } } }),
        ErrorFormat::Json => json!({ "application/json": { "schema": {
            "type": "object", "required": ["error"], "properties": { "error": { "type": "string" } },
        } } }),
    };
    let mut operation = json!({
        "summary": route.summary,
        "parameters": parameters(route),
        "x-konsul-writes": match route.writes {
            Writes::No => json!(false),
            Writes::Yes => json!(true),
            Writes::BodyDecides => json!("body"),
        },
        "x-konsul-acl": permission_text(route.acl),
        "responses": {
            "200": { "description": "Done" },
            "default": { "description": "Refused or failed", "content": errors },
        },
    });
    if let Some(content) = section.map(|section| responses::content(section)).filter(|content| !content.is_empty()) {
        operation["responses"]["200"]["content"] = content.into();
    }
    if let Some(body) = route.body.to_openapi() {
        operation["requestBody"] = body;
    }
    operation
}

/// Returns the permission that a client needs, in the words of the documents.
fn permission_text(acl: Acl) -> String {
    match acl {
        Acl::Public => "none".to_owned(),
        Acl::AgentHost => "an agent".to_owned(),
        Acl::Administrator => "an administrator of the host".to_owned(),
        Acl::OwnToken => "the token itself".to_owned(),
        Acl::PerOperation => "by operation".to_owned(),
        Acl::CatalogRead => "node:read, service:read".to_owned(),
        Acl::CatalogWrite => "node:write, service:write".to_owned(),
        Acl::Read(resource) => format!("{}:read", resource.keyword()),
        Acl::Write(resource) => format!("{}:write", resource.keyword()),
        Acl::Management => "management".to_owned(),
    }
}

fn parameters(route: &Route) -> Vec<Value> {
    let of_writes: &[(&str, &str)] = if route.writes == Writes::No { &[] } else { &[REDIRECT] };
    let of_reads: &[(&str, &str)] = match route.reads {
        ReadParams::Ignored | ReadParams::ValidatedOnly => &[],
        ReadParams::Consistency => &CONSISTENCY,
        ReadParams::Blocking => &BLOCKING,
        ReadParams::Index => &WAIT_PARAMS,
    };
    let variable = route.pattern.variable();
    let own = route.params.iter().map(|param| parameter(param.name, param.description, variable == Some(param.name)));
    own.chain(of_writes.iter().chain(of_reads).map(|(name, about)| parameter(name, about, false))).collect()
}

fn parameter(name: &str, about: &str, is_in_path: bool) -> Value {
    let schema = json!({ "type": "string" });
    if is_in_path {
        return json!({ "name": name, "in": "path", "required": true, "schema": schema, "description": about });
    }
    json!({ "name": name, "in": "query", "schema": schema, "allowEmptyValue": true, "description": about })
}

const REDIRECT: (&str, &str) =
    ("leader_redirect", "1: respond with 307 and the leader's URL instead of forwarding the request.");
const INDEX: (&str, &str) = ("index", "Blocking query: respond when the index is greater than this.");
const WAIT: (&str, &str) = ("wait", "Maximum time of a blocking query, such as 30s. Default: 5m, at most 10m.");
const STALE: (&str, &str) = ("stale", "Read the state of this node without delay; it may be outdated.");
const CONSISTENT: (&str, &str) = ("consistent", "Let a quorum confirm the leader before the read.");
const LEADER: (&str, &str) = ("leader", "Read the state of the leader.");
const CONSISTENCY_MODE: (&str, &str) = ("consistency", "stale, leader or strong.");
const MAX_STALE: (&str, &str) =
    ("max_stale", "Read the state of this node if its last contact to the leader is not older than this.");
const CONSISTENCY: [(&str, &str); 5] = [STALE, CONSISTENT, LEADER, CONSISTENCY_MODE, MAX_STALE];
const BLOCKING: [(&str, &str); 7] = [INDEX, WAIT, STALE, CONSISTENT, LEADER, CONSISTENCY_MODE, MAX_STALE];
const WAIT_PARAMS: [(&str, &str); 2] = [("index", "Wait until this node has applied the entry with this index."), WAIT];
