//! Runs the examples in the page of the API on a real cluster, and compares the responses with the OpenAPI document.

use crate::support::cluster::Formation;
use crate::support::datacenters::{Datacenter, hosts};
use crate::support::{Cluster, Node, Options, agents, konsulctl, wait_until};
use serde_json::{Value, json};
use std::process::Command;

const PAGE: &str = include_str!("../../docs/routes.md");

/// Routes that need a node without a cluster, access control that is off, or the services of the package.
const SKIPPED_ROUTES: [&str; 4] =
    ["POST /v1/cluster/settings/import", "POST /v1/cluster/init", "POST /v1/cluster/join", "PUT /v1/acl/bootstrap"];

/// Runs the commands of the page.
struct Shell<'c> {
    node: &'c Node,
    dir: tempfile::TempDir,
    /// The secret of the first token.
    root: String,
    /// Texts in the responses of the page, such as ids, with those of the real responses. Later commands contain them.
    substitutions: Vec<(String, String)>,
}

impl Shell<'_> {
    /// Returns the output of a command, which must succeed.
    fn run(&self, command: &str) -> Result<String, String> {
        let mut line = command.replace("localhost:8500", &self.node.http.to_string());
        for (shown, real) in &self.substitutions {
            line = line.replace(shown, real);
        }
        let token =
            if line.contains("X-Consul-Token") { String::new() } else { format!("-H 'X-Consul-Token: {}'", self.root) };
        line = line.replacen("curl ", &format!("curl --silent --show-error --fail-with-body {token} "), 1);
        let output = Command::new("sh").args(["-c", &line]).current_dir(self.dir.path()).output().unwrap();
        let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).trim().to_owned());
        if output.status.success() { Ok(out) } else { Err(format!("{command}: {out} {err}")) }
    }

    /// Records the texts that differ between the response of the page and the real one.
    fn record_substitutions(&mut self, shown: &Value, real: &Value) {
        match (shown, real) {
            (Value::String(shown), Value::String(real)) if shown != real && shown.len() >= 8 => {
                self.substitutions.push((shown.clone(), real.clone()));
            }
            (Value::Array(shown), Value::Array(real)) => {
                shown.iter().zip(real).for_each(|(a, b)| self.record_substitutions(a, b))
            }
            (Value::Object(shown), _) => {
                shown.iter().for_each(|(name, value)| self.record_substitutions(value, &real[name.as_str()]))
            }
            _ => {}
        }
    }
}

/// Returns the first place where a value does not have this schema.
fn difference(schema: &Value, value: &Value, json_path: &str) -> Option<String> {
    if let Some(schemas) = schema["anyOf"].as_array() {
        let all: Option<Vec<String>> = schemas.iter().map(|schema| difference(schema, value, json_path)).collect();
        return all.map(|all| all.join("; "));
    }
    let found = match value {
        Value::Null if schema["nullable"] == true => return None,
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if schema["type"] == "integer" && !number.is_f64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            let mut items = items.iter().enumerate();
            let wrong = items.find_map(|(at, item)| difference(&schema["items"], item, &format!("{json_path}[{at}]")));
            if wrong.is_some() {
                return wrong;
            }
            "array"
        }
        Value::Object(members) => {
            let required = schema["required"].as_array().into_iter().flatten();
            let mut missing = required.filter_map(Value::as_str).filter(|name| !members.contains_key(*name));
            if let Some(name) = missing.next() {
                return Some(format!("{json_path}.{name} is missing"));
            }
            // The page shows some objects without their fields.
            let is_open = schema["properties"].as_object().is_some_and(serde_json::Map::is_empty);
            let of = |name: &str| schema["properties"].get(name).or_else(|| schema.get("additionalProperties"));
            let wrong = members.iter().filter(|_| !is_open).find_map(|(name, value)| {
                let json_path = format!("{json_path}.{name}");
                of(name).map_or_else(
                    || Some(format!("{json_path} is not in the page")),
                    |schema| difference(schema, value, &json_path),
                )
            });
            if wrong.is_some() {
                return wrong;
            }
            "object"
        }
    };
    (schema["type"] != found).then(|| format!("{json_path} is {value}, and {} in the page", schema["type"]))
}

#[test]
fn every_api_example_works_and_its_response_has_the_documented_fields() {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 3, spare: 1, formation, ..Options::default() });
    for node in &cluster.nodes {
        node.start();
        node.wait_joinable();
    }
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    let node = &cluster.nodes[0];
    let other_hosts = hosts(Options { nodes: 1, ..Options::default() });
    let other = Datacenter::form("dc2", &other_hosts.nodes, None);
    other.run(&format!("cluster link {}", konsulctl::run_ok(node, "cluster generate-token --role datacenter")));
    let agent = &cluster.spare[0];
    agents::join(agent, &agents::token_of(node));
    let substitutions = vec![
        ("konsul-link-v1.kcolvawd.…".to_owned(), other.link_token()),
        (r#""agent4""#.to_owned(), format!("{:?}", agent.name)),
    ];
    let root = konsulctl::enable_acl(node, "");
    let mut shell = Shell { node, dir: tempfile::tempdir().unwrap(), root, substitutions };
    let document: Value = serde_json::from_str(&shell.run("curl localhost:8500/v1/openapi.json").unwrap()).unwrap();
    for section in PAGE.split("\n### ").skip(1) {
        let (title, rest) = section.split_once('\n').unwrap();
        let Some((_, block)) = rest.split_once("```console\n$ ") else { continue };
        if SKIPPED_ROUTES.contains(&title) {
            continue;
        }
        let (method, path) = title.split_once(' ').unwrap();
        let content = &document["paths"][path][method.to_ascii_lowercase()]["responses"]["200"]["content"];
        for example in block.split("\n```").next().unwrap().replace("\\\n", "").split("\n$ ") {
            let (command, shown) = example.split_once('\n').unwrap_or((example, ""));
            let mut response = String::new();
            // The leader may be new, or a field not caught up yet.
            wait_until(&format!("the example of {title} works"), || shell.run(command).map(|found| response = found));
            let shown: String = shown.lines().filter_map(|line| line.split("  // ").next()).collect();
            let Ok(shown) = serde_json::from_str::<Value>(&shown) else {
                assert_eq!(response.is_empty(), shown.is_empty(), "{title}: {response}");
                continue;
            };
            let real: Value = serde_json::from_str(&response).unwrap_or_else(|e| panic!("{title}: {e}: {response}"));
            let wrong = difference(&content["application/json"]["schema"], &real, "answer");
            assert_eq!(wrong, None, "correct the example of {title} in examples.txt: {response}");
            shell.record_substitutions(&shown, &real);
        }
    }
}

#[test]
fn an_example_with_a_missing_field_or_another_type_is_detected() {
    let text = json!({ "type": "string", "nullable": true });
    let schema = json!({ "type": "object", "required": ["id"], "properties": {
        "id": { "type": "integer" },
        "tags": { "type": "array", "items": { "type": "string" } },
        "meta": { "type": "object", "additionalProperties": text },
    } });
    let found = |response: Value| difference(&schema, &response, "answer").unwrap_or_default();
    assert_eq!(found(json!({ "id": 7, "tags": ["v1"], "meta": { "rack": null } })), "");
    assert_eq!(found(json!({ "tags": [] })), "answer.id is missing");
    assert_eq!(found(json!({ "id": 7, "name": "web" })), "answer.name is not in the page");
    assert_eq!(found(json!({ "id": "7" })), r#"answer.id is "7", and "integer" in the page"#);
    assert_eq!(found(json!({ "id": 7, "tags": ["v1", 2] })), r#"answer.tags[1] is 2, and "string" in the page"#);
    assert_eq!(found(json!([])), r#"answer is [], and "object" in the page"#);
}
