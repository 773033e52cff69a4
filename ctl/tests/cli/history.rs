//! A small history of keys: some that were changed, and two that were deleted together.

use hyper::Method;
use serde_json::{Value, json};

/// An index, a key, the kind of the change, and the old value in base64 with its flags.
type Change = (u64, &'static str, &'static str, Option<(&'static str, u64)>);

/// The changes, newest first.
const CHANGES: [Change; 9] = [
    (20, "app/size", "deleted", Some(("MTA=", 42))),
    (20, "app/font", "deleted", Some(("bW9ubw==", 0))),
    (12, "app/color", "changed", Some(("Ymx1ZQ==", 0))),
    (11, "app/color", "created", None),
    (7, "web/mode", "changed", Some(("c2xvdw==", 0))),
    (6, "web/mode", "changed", Some(("ZmFzdA==", 0))),
    (5, "web/mode", "created", None),
    (4, "web/new", "created", None),
    (3, "web/restored", "changed", Some(("MQ==", 0))),
];

const UNDO_INDEX: u64 = 7;
const MERGED_INDEX: u64 = 4;

/// Returns the error for a change that the history could not undo: it keeps no values of keys that begin with `large`.
pub(crate) fn refusal(key: &str, query: &str) -> Option<&'static str> {
    (key.starts_with("large") && query.split('&').any(|pair| pair == "undoable")).then_some(
        "nothing was changed, because the change could not be undone: there are too many values; to do it anyway, leave \
         out `undoable`",
    )
}

/// Returns the response to a request for the history, or `None` for any other request.
pub(crate) fn respond(method: &Method, path: &str, query: &str) -> Option<Value> {
    let path = path.strip_prefix("/v1/cluster/history/")?;
    if method == Method::DELETE {
        return Some(json!(true));
    }
    let param = |name: &str| query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    let limit = param("limit").map_or(usize::MAX, |limit| limit.parse().expect("limit"));
    let before_key = param("before_key").unwrap_or_default().replace("%2F", "/");
    let before = param("before").map_or(u64::MAX, |index| index.parse().expect("index"));
    let is_before = |index: u64, key: &str| (index, key) < (before, before_key.as_str());
    let is_tree = query.split('&').any(|pair| pair == "recurse");
    let is_wanted = |key: &str| if is_tree { key.starts_with(path) } else { key == path };
    let found = CHANGES.iter().filter(|(index, key, ..)| is_wanted(key) && is_before(*index, key)).take(limit);
    let changes: Vec<Value> = found.map(|(index, key, kind, old)| change(*index, key, kind, *old)).collect();
    Some(json!({ "enabled": true, "why_not": null, "changes": changes }))
}

fn change(index: u64, key: &str, kind: &str, old: Option<(&str, u64)>) -> Value {
    // The first second of 2026, and one more for each index.
    let time = |index: u64| 1_767_225_600_000 + 1_000 * index;
    let writer = if kind == "created" {
        json!({ "kind": "user", "id": "0", "name": "root" })
    } else {
        json!({ "kind": "token", "id": "3f2c8a4e-0b1d-4c3e-9a7f-1234567890ab", "name": "deploy" })
    };
    let old = old.map(|(value, flags)| {
        json!({ "index": 11, "time": time(11), "writer": writer, "flags": flags, "size": 4, "value": value })
    });
    json!({
        "key": key, "index": index, "time": time(index), "writer": writer, "kind": kind, "old": old,
        "undo": index == UNDO_INDEX, "merged": index == MERGED_INDEX,
    })
}
