//! Generates the OpenAPI document from the table of routes and the examples in the page of the API.

mod responses;

#[cfg(test)]
mod tests;

use crate::http::route::{
    CONSISTENT, ErrorFormat, LEADER, LEADER_REDIRECT, Param, ParamKind, ReadParamSupport, RequiredPermission, Route,
    STALE, WritesState,
};
use crate::http::router::ROUTES;
use konsul_api::headers::REASON;
use serde_json::{Map, Value, json};

/// Returns the document.
pub(crate) fn build_document() -> Value {
    let mut paths = Map::new();
    let sections = responses::sections_by_heading();
    for route in &ROUTES {
        let path = paths.entry(route.template()).or_insert_with(|| json!({}));
        path[route.method.name().to_ascii_lowercase()] =
            describe_operation(route, sections.get(section_heading(route).as_str()));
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
fn section_heading(route: &Route) -> String {
    format!("{} {}", route.method.name(), route.template())
}

fn describe_operation(route: &Route, section: Option<&&str>) -> Value {
    let errors = match route.error_format {
        ErrorFormat::Text => json!({ "text/plain": { "schema": { "type": "string" } } }),
        ErrorFormat::Json => json!({ "application/json": { "schema": {
            "type": "object", "required": ["error"], "properties": { "error": { "type": "string" } },
        } } }),
    };
    let mut operation = json!({
        "summary": route.summary,
        "parameters": describe_parameters(route),
        "x-konsul-writes": match route.writes_state {
            WritesState::No => json!(false),
            WritesState::Yes => json!(true),
            WritesState::DependsOnBody => json!("body"),
        },
        "x-konsul-acl": permission_text(route.permission),
        "responses": {
            "200": { "description": "Done" },
            "default": { "description": "Refused or failed", "headers": error_headers(), "content": errors },
        },
    });
    if let Some(content) =
        section.map(|section| responses::response_content(section)).filter(|content| !content.is_empty())
    {
        operation["responses"]["200"]["content"] = content.into();
    }
    if let Some(body) = route.body.to_openapi() {
        operation["requestBody"] = body;
    }
    operation
}

/// Describes the headers of an error. The reasons are no `enum`, because a generated client would refuse those of later versions.
fn error_headers() -> Value {
    let description = "Why the request has failed, such as no-leader. Many errors have none; ignore unknown values.";
    json!({ (REASON): { "description": description, "schema": { "type": "string" } } })
}

/// Returns the permission that a client needs, in the words of the documents.
fn permission_text(acl: RequiredPermission) -> String {
    match acl {
        RequiredPermission::Public => "none".to_owned(),
        RequiredPermission::AgentConnection => "an agent".to_owned(),
        RequiredPermission::LinkConnection => "a linked datacenter".to_owned(),
        RequiredPermission::Administrator => "an administrator of the host".to_owned(),
        RequiredPermission::OwnToken => "the token itself".to_owned(),
        RequiredPermission::PerOperation => "by operation".to_owned(),
        RequiredPermission::CatalogRead => "node:read, service:read".to_owned(),
        RequiredPermission::CatalogWrite => "node:write, service:write".to_owned(),
        RequiredPermission::Read(resource) => format!("{}:read", resource.keyword()),
        RequiredPermission::Write(resource) => format!("{}:write", resource.keyword()),
        RequiredPermission::Management => "management".to_owned(),
    }
}

fn describe_parameters(route: &Route) -> Vec<Value> {
    let of_writes: &[Param] = if route.writes_state == WritesState::No { &[] } else { &[LEADER_REDIRECT] };
    let of_reads: &[Param] = match route.read_params {
        ReadParamSupport::Ignored | ReadParamSupport::ValidatedOnly => &[],
        ReadParamSupport::Consistency => &CONSISTENCY_PARAMS,
        ReadParamSupport::Blocking => &BLOCKING_PARAMS,
        ReadParamSupport::WaitForIndex => &WAIT_FOR_INDEX_PARAMS,
    };
    let variable = route.pattern.variable_name();
    let params = route.params.iter().chain(of_writes).chain(of_reads);
    params.map(|param| describe_parameter(param, variable == Some(param.name))).collect()
}

fn describe_parameter(&Param { name, description, kind }: &Param, is_in_path: bool) -> Value {
    let schema = match kind {
        ParamKind::Text => json!({ "type": "string" }),
        ParamKind::Flag | ParamKind::Boolean => json!({ "type": "boolean" }),
    };
    if is_in_path {
        return json!({ "name": name, "in": "path", "required": true, "schema": schema, "description": description });
    }
    json!({ "name": name, "in": "query", "schema": schema, "allowEmptyValue": true, "description": description })
}

const INDEX: Param = Param::new("index", "Blocking query: respond when the index is greater than this.");
const WAIT: Param = Param::new("wait", "Maximum time of a blocking query, such as 30s. Default: 5m, at most 10m.");
const CONSISTENCY_MODE: Param = Param::new("consistency", "stale, leader or strong.");
const MAX_STALE: Param =
    Param::new("max_stale", "Read the state of this node if its last contact to the leader is not older than this.");
const CONSISTENCY_PARAMS: [Param; 5] = [STALE, CONSISTENT, LEADER, CONSISTENCY_MODE, MAX_STALE];
const BLOCKING_PARAMS: [Param; 7] = [INDEX, WAIT, STALE, CONSISTENT, LEADER, CONSISTENCY_MODE, MAX_STALE];
const WAIT_FOR_INDEX_PARAMS: [Param; 2] =
    [Param::new("index", "Wait until this node has applied the entry with this index."), WAIT];
