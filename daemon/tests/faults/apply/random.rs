//! For random directories and states, `apply` changes exactly what its plan shows.

use super::{run_expecting, write};
use crate::support::{Cluster, Node, konsulctl, send_as};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use konsul_api::kv::KvEntry;
use konsul_api::text::escape_single_line;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const NAMES: [&str; 10] =
    ["top", "a/README.md", "a/note", "a/web/x", "a/web/y", "a/web/y~", "a/web/local", "a/web/db/z", "a/shop/x", "b/x"];
const MANIFEST: &str = "prefixes = ['a/web/']\nignore = ['*/local']\n";

type Keys = BTreeMap<&'static str, Vec<u8>>;

#[derive(Debug)]
struct Case {
    state: Keys,
    files: Keys,
    has_manifest: bool,
    prunes: bool,
}

fn cases() -> impl Strategy<Value = Case> {
    let line =
        prop_oneof![12 => Just(&b"same"[..]), 1 => Just(&b"caf\xe9"[..]), 2 => select(vec![&b"a"[..], b"b", b""])];
    let value = prop_oneof![vec(line.clone(), 0..2), vec(line, 0..40)].prop_map(|lines| lines.join(&b'\n'));
    let keys = btree_map(select(NAMES.to_vec()), value, 0..9);
    (keys.clone(), keys, any::<[bool; 2]>()).prop_map(|(state, mut files, [has_manifest, prunes])| {
        files.entry("top").or_default();
        Case { state, files, has_manifest, prunes }
    })
}

fn entries(node: &Node) -> BTreeMap<String, KvEntry> {
    let reply = send_as(node, "", "GET /v1/kv/?recurse", "");
    let all: Vec<KvEntry> = if reply.status == 404 { Vec::new() } else { serde_json::from_str(&reply.text()).unwrap() };
    all.into_iter().map(|entry| (entry.key.clone(), entry)).collect()
}

fn lines(entry: &KvEntry) -> Vec<String> {
    let lines = entry.value.split_inclusive(|byte| *byte == b'\n');
    lines.map(|line| escape_single_line(line.strip_suffix(b"\n").unwrap_or(line))).collect()
}

/// Returns the lines that a reader of this step expects afterwards.
fn expected(old: &[String], text: &str) -> Vec<String> {
    let mut shown = text.split("\n    ");
    let head = shown.next().unwrap().split("  (").next().unwrap();
    if let Some((_, values)) = head.split_once("  ") {
        let value = |text: &str| if text == "\"\"" { Vec::new() } else { vec![text.to_owned()] };
        let (from, to) = values.split_once(" → ").unwrap_or(("\"\"", values));
        assert_eq!(value(from), old, "{text}");
        return value(to);
    }
    let mut new = Vec::new();
    let mut at = 0;
    for line in shown.filter(|line| !line.starts_with('(')) {
        let (mark, rest) = line.split_at(2);
        if mark == "@@" {
            let start = rest.strip_prefix(" line ").unwrap().parse::<usize>().unwrap() - 1;
            new.extend_from_slice(&old[at..start]);
            at = start;
            continue;
        }
        if mark != "+ " {
            assert_eq!(old[at], rest, "{text}");
            at += 1;
        }
        new.extend((mark != "- ").then(|| rest.to_owned()));
    }
    [new.as_slice(), &old[at..]].concat()
}

fn check(node: &Node, case: &Case) {
    let set = |(key, value): (&&str, &Vec<u8>)| json!({ "op": "set", "key": key, "value": STANDARD.encode(value) });
    assert_eq!(send_as(node, "", "DELETE /v1/kv/?recurse", "").status, 200);
    let ops: Vec<Value> = case.state.iter().map(set).collect();
    assert_eq!(send_as(node, "", "PUT /v1/batch", &json!({ "ops": ops }).to_string()).status, 200);
    let dir = tempfile::tempdir().unwrap();
    case.files.iter().for_each(|(name, content)| write(dir.path(), &format!("kv/{name}"), content));
    if case.has_manifest {
        write(dir.path(), "konsul-apply.toml", MANIFEST);
    }
    let before = entries(node);
    let apply = format!("apply {} --yes --json{}", dir.path().display(), if case.prunes { " --prune=all" } else { "" });
    let plan = konsulctl::run_ok(node, &apply);
    let mut after = entries(node);
    let mut untouched = before.clone();
    let mut has_left_out = false;
    for step in plan.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        let Some(key) = step["name"].as_str() else { continue };
        if step["kind"] == "file" {
            let (_, key) = key.split_once("/kv/").unwrap();
            assert!(key.ends_with(['~', 'd']) && before.contains_key(key), "{plan}");
            has_left_out = true;
            continue;
        }
        let old = untouched.remove(key);
        let new = after.remove(key);
        let is_protected = key.ends_with(['~', 'd']) && case.files.contains_key(key);
        let is_ignored = case.has_manifest && key.ends_with("local");
        assert!(!is_protected && !is_ignored, "{plan}");
        assert_eq!(old.is_none(), step["change"] == "create", "{plan}");
        assert_ne!(old.as_ref().map(|old| &old.value), new.as_ref().map(|new| &new.value), "{plan}");
        if step["change"] == "delete" {
            assert!(new.is_none() && case.prunes && (!case.has_manifest || key.starts_with("a/web/")), "{plan}");
        } else {
            let old = old.as_ref().map(lines).unwrap_or_default();
            assert_eq!(lines(&new.unwrap()), expected(&old, step["text"].as_str().unwrap()), "{plan}");
        }
    }
    assert_eq!(after, untouched, "changed, but not shown in: {plan}");
    if case.prunes {
        run_expecting(node, &format!("diff {}", dir.path().display()), i32::from(has_left_out));
    }
}

#[test]
fn apply_changes_exactly_what_its_plan_shows() {
    let cluster = Cluster::start(1);
    let config = Config { cases: 40, max_shrink_iters: 100, failure_persistence: None, ..Config::default() };
    let seeded = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let checked = TestRunner::new_with_rng(config, seeded).run(&cases(), |case| {
        check(&cluster.nodes[0], &case);
        Ok(())
    });
    checked.unwrap();
}
