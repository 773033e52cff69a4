//! Describes the responses of routes, by the examples in `examples.txt`.
//!
//! A block of that file has commands, each followed by its response. The fields of a response and their types are those of the example. A
//! comment describes the first field of its line. An empty list is one of texts.

use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

/// An example for each route, in Markdown. A test adds the descriptions of the routes, and writes the result to the manual.
pub(super) const EXAMPLES: &str = include_str!("examples.txt");

/// The start of a comment. No example has it in a value.
const COMMENT_MARKER: &str = "  // ";
/// Begins the comment of a field that can be `null` or missing.
const OPTIONAL_MARKER: &str = "optional";
/// Begins the comment of an object whose fields have other names in other responses. The object can be `null` or missing.
const ANY_FIELD_NAME_MARKER: &str = "any name";

/// Returns the sections about routes by their headings, such as `GET /v1/kv/{key}`.
pub(super) fn sections_by_heading() -> BTreeMap<&'static str, &'static str> {
    EXAMPLES.split("\n### ").skip(1).filter_map(|section| section.split_once('\n')).collect()
}

/// Returns OpenAPI's `content` of the responses in a section: for each media type, the distinct schemas of the examples in the section's
/// first `console` block.
pub(super) fn response_content(section: &str) -> Map<String, Value> {
    let block = section.split_once("```console\n$ ").and_then(|(_, block)| block.split_once("\n```"));
    // Commands that continue on the next line are joined, so that each example is one line followed by its response.
    let block = block.map_or(String::new(), |(block, _)| block.replace("\\\n", ""));
    let mut schemas: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for example in block.split("\n$ ") {
        let (command, response) = example.split_once('\n').unwrap_or((example, ""));
        // A comment in the first line describes the whole response.
        let comment = response.lines().next().and_then(|line| line.strip_prefix('{')?.strip_prefix(COMMENT_MARKER));
        let (media_type, schema) = match parse_example(response) {
            Some(response) => ("application/json", infer_schema(&response, comment.unwrap_or_default())),
            None if !response.is_empty() => ("text/plain", json!({ "type": "string" })),
            None if command.contains("--output ") => {
                ("application/octet-stream", json!({ "type": "string", "format": "binary" }))
            }
            None => continue,
        };
        let known = schemas.entry(media_type).or_default();
        if !known.contains(&schema) {
            known.push(schema);
        }
    }
    let content = schemas.into_iter().map(|(media_type, mut schemas)| {
        let schema = if schemas.len() > 1 { json!({ "anyOf": schemas }) } else { schemas.remove(0) };
        (media_type.to_owned(), json!({ "schema": schema }))
    });
    content.collect()
}

/// Reads a response in JSON. Comments become a part of the names that they describe.
fn parse_example(response: &str) -> Option<Value> {
    let lines = response.lines().map(|line| {
        let Some((json, comment)) = line.split_once(COMMENT_MARKER) else { return line.to_owned() };
        let Some((before, value)) = json.split_once("\": ") else { return json.to_owned() };
        format!("{before}{COMMENT_MARKER}{comment}\": {value}")
    });
    serde_json::from_str(&lines.collect::<String>()).ok()
}

/// Splits the name of a field as [`parse_example`] returns it.
fn name_and_comment(name: &str) -> (&str, &str) {
    name.split_once(COMMENT_MARKER).unwrap_or((name, ""))
}

/// Returns the schema of values like this one, which has this comment.
fn infer_schema(example: &Value, comment: &str) -> Value {
    let mut schema = match example {
        Value::Null => json!({}),
        Value::Bool(_) => json!({ "type": "boolean" }),
        Value::Number(number) if number.is_f64() => json!({ "type": "number" }),
        Value::Number(_) => json!({ "type": "integer" }),
        Value::String(_) => json!({ "type": "string" }),
        Value::Array(items) => {
            let item = items.first().map_or_else(|| json!({ "type": "string" }), |item| infer_schema(item, ""));
            json!({ "type": "array", "items": item })
        }
        Value::Object(fields) if comment.starts_with(ANY_FIELD_NAME_MARKER) => {
            // The first field stands for all of them.
            let field_schema = match fields.iter().next() {
                Some((name, value)) => infer_schema(value, name_and_comment(name).1),
                None => json!({}),
            };
            json!({ "type": "object", "additionalProperties": field_schema })
        }
        Value::Object(fields) => infer_object_schema(fields),
    };
    let about =
        comment.trim_start_matches(OPTIONAL_MARKER).trim_start_matches(ANY_FIELD_NAME_MARKER).trim_start_matches(": ");
    if !about.is_empty() {
        schema["description"] = json!(about);
    }
    schema
}

fn infer_object_schema(fields: &Map<String, Value>) -> Value {
    let mut properties = Map::new();
    let mut required = Vec::new();
    for (name, value) in fields {
        let (name, comment) = name_and_comment(name);
        let mut schema = infer_schema(value, comment);
        if comment.starts_with(OPTIONAL_MARKER) || comment.starts_with(ANY_FIELD_NAME_MARKER) {
            schema["nullable"] = json!(true);
        } else {
            required.push(name);
        }
        properties.insert(name.to_owned(), schema);
    }
    let mut object = json!({ "type": "object", "properties": properties });
    // OpenAPI forbids an empty list.
    if !required.is_empty() {
        object["required"] = json!(required);
    }
    object
}
