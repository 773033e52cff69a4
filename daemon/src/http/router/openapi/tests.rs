//! Tests of the OpenAPI document, and of the page of the API.

use super::*;
use crate::http::route::Param;

#[test]
fn every_route_and_parameter_is_in_the_openapi_document() {
    let document = build_document();
    for route in &ROUTES {
        let operation = &document["paths"][route.template()][route.method.name().to_ascii_lowercase()];
        assert_eq!(operation["summary"], route.summary);
        for param in route.params {
            let listed = operation["parameters"].as_array().unwrap();
            assert!(listed.iter().any(|p| p["name"] == param.name), "{} {}", route.template(), param.name);
        }
    }
    let kv = &document["paths"]["/v1/kv/{key}"];
    assert!(kv["get"]["parameters"].as_array().unwrap().iter().any(|p| p["name"] == "index"));
    assert_eq!(kv["put"]["x-konsul-writes"], true);
    let body = &kv["put"]["requestBody"];
    assert_eq!(
        (&body["required"], &body["content"]["application/octet-stream"]["schema"]["format"]),
        (&json!(true), &json!("binary"))
    );
    assert_eq!(kv["get"]["requestBody"], Value::Null);
}

#[test]
fn a_response_schema_is_derived_from_its_documented_example() {
    let section = r#"
```console
$ curl -d '{"a": 1}' \
    localhost:8500/v1/a
[{
  "id": 7, "share": 0.5, "tags": ["v1"],
  "meta": {"rack": "a"},  // any name: data of the client
  "why": "it is \"full\""  // optional: the reason
}]
$ curl 'localhost:8500/v1/a?raw'
blue
$ curl -X DELETE localhost:8500/v1/a
$ curl --output a.archive localhost:8500/v1/a
```
"#;
    let text = || json!({ "type": "string" });
    let item = json!({
        "type": "object",
        "required": ["id", "share", "tags"],
        "properties": {
            "id": { "type": "integer" },
            "share": { "type": "number" },
            "tags": { "type": "array", "items": text() },
            "meta": { "type": "object", "additionalProperties": text(), "nullable": true, "description": "data of the client" },
            "why": { "type": "string", "nullable": true, "description": "the reason" },
        },
    });
    let content = json!({
        "application/json": { "schema": { "type": "array", "items": item } },
        "application/octet-stream": { "schema": { "type": "string", "format": "binary" } },
        "text/plain": { "schema": text() },
    });
    assert_eq!(Value::Object(responses::response_content(section)), content);
}

const PAGE_NOTICE: &str = "<!-- UPDATE=1 writes this page in a test. Change the routes, or daemon/src/http/router/openapi/examples.txt. -->\n";

/// Parameters that api.md explains once.
const COMMON_PARAMS: [&str; 7] = ["dc", "pretty", "leader_redirect", "filter", "node-meta", "near", "literal"];

/// Returns the part of a section that follows from the table of routes.
fn introduction(route: &Route) -> String {
    let permission = Some(permission_text(route.permission)).filter(|permission| *permission != "none");
    let permission = permission.map_or(String::new(), |permission| format!(" Permission: {permission}."));
    let reads = match route.read_params {
        ReadParamSupport::Ignored | ReadParamSupport::ValidatedOnly => "",
        ReadParamSupport::Consistency => " [Consistency](api.md#reads).",
        ReadParamSupport::Blocking => " [Consistency and waiting](api.md#reads).",
        ReadParamSupport::WaitForIndex => " Waits for `?index=`, at most for `?wait=`.",
    };
    let mut text = format!("{}.{permission}{reads}\n", route.summary);
    let body = route.body.to_openapi().unwrap_or_default();
    if let Some(members) = body["content"]["application/json"]["schema"]["properties"].as_object() {
        let names: Vec<String> = members.keys().map(|name| format!("`{name}`")).collect();
        text += &format!("Members of the body: {}.\n", names.join(", "));
    }
    // The example shows what the path contains.
    let is_own =
        |param: &&Param| !COMMON_PARAMS.contains(&param.name) && route.pattern.variable_name() != Some(param.name);
    let own: Vec<&Param> = route.params.iter().filter(is_own).collect();
    let lines = own.iter().map(|param| format!("- `{}`: {}\n", param.name, param.description));
    if own.is_empty() { text } else { format!("{text}\n{}", lines.collect::<String>()) }
}

/// Returns the page of the routes: the examples, each after its introduction.
fn page() -> String {
    let mut sections = responses::EXAMPLES.split("\n### ");
    let mut page = format!("{PAGE_NOTICE}{}", sections.next().unwrap());
    for section in sections {
        let (title, rest) = section.split_once('\n').unwrap();
        let route = ROUTES.iter().find(|route| section_heading(route) == title);
        let route = route.unwrap_or_else(|| panic!("examples.txt describes {title}, which is no route"));
        let own = ["```", "## "].iter().filter_map(|start| rest.find(start)).min();
        let own = own.map_or(String::new(), |at| format!("\n{}", &rest[at..]));
        page += &format!("\n### {title}\n\n{}{own}", introduction(route));
    }
    page
}

#[test]
fn the_api_reference_describes_every_route() {
    let sections = responses::sections_by_heading();
    // Agents, `konsulctl migrate` and `konsulctl reboot` alone use the others.
    for route in ROUTES.iter().filter(|route| {
        ![RequiredPermission::AgentConnection, RequiredPermission::LinkConnection, RequiredPermission::Administrator]
            .contains(&route.permission)
    }) {
        let title = section_heading(route);
        assert!(sections.contains_key(title.as_str()), "add \"### {title}\" with an example to examples.txt");
    }
    let page = page();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/routes.md");
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap();
    for (found, expected) in written.lines().zip(page.lines()) {
        assert_eq!(found, expected, "UPDATE=1 writes docs/routes.md again");
    }
    assert_eq!(written.len(), page.len(), "UPDATE=1 writes docs/routes.md again");
}
