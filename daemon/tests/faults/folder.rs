//! `konsulctl diff` and `apply`: a folder has the configuration of the cluster.

use crate::support::ask;
use crate::support::{Cluster, Node, Options, konsulctl};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// Runs konsulctl, which must end with this code, and returns what it prints to stdout and stderr.
#[track_caller]
fn ended(node: &Node, line: &str, code: i32) -> String {
    let output = konsulctl::run(node, line);
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap()).concat();
    assert_eq!(output.status.code(), Some(code), "konsulctl {line}: {text}");
    text
}

fn write(folder: &Path, name: &str, content: &str) {
    let path = folder.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

#[test]
fn a_cluster_gets_all_keys_of_another_one_from_a_folder() {
    let from = Cluster::start(1);
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("config").display().to_string();
    let mut ops: Vec<Value> =
        (0..1000).map(|n| json!({"op": "set", "key": format!("app/{}/{n}", n % 7), "value": "eA=="})).collect();
    for odd in ["app/0", "app//b", "app/", "app/.hidden", "app/../up"] {
        ops.push(json!({"op": "set", "key": odd, "value": "AP8K", "flags": 7}));
    }
    let body = json!({ "atomic": true, "ops": ops }).to_string();
    assert_eq!(ask(&from.nodes[0], "", "PUT /v1/batch", &body).status, 200);
    ended(&from.nodes[0], &format!("apply --init app {place}"), 0);
    assert_eq!(
        ended(&from.nodes[0], &format!("diff {place}"), 0),
        "no difference in app/0/, app/1/, app/2/, app/3/, app/4/, 2 more folders, 5 single keys\n"
    );
    let original = konsulctl::done(&from.nodes[0], "kv export");
    drop(from);
    let to = Cluster::start(1);
    ended(&to.nodes[0], &format!("apply {place} --yes"), 0);
    let copied = konsulctl::done(&to.nodes[0], "kv export");
    assert!(copied == original && copied.lines().count() == 1005);
    let index = |node: &Node| ask(node, "", "GET /v1/kv/?keys", "").header("x-consul-index").map(str::to_owned);
    let before = index(&to.nodes[0]);
    ended(&to.nodes[0], &format!("apply {place} --yes"), 0);
    assert_eq!(index(&to.nodes[0]), before, "a second run writes nothing");
}

#[test]
fn nothing_is_overwritten_that_was_not_on_the_screen() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "kv/app/color", "red\n");
    let is_over = AtomicBool::new(false);
    let (outputs, overwritten) = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            let (mut index, mut value, mut lost) = (0, String::new(), BTreeSet::new());
            for n in 0.. {
                let wanted = format!("v{n}");
                let reply = ask(node, "", &format!("PUT /v1/kv/app/color?cas={index}"), &wanted);
                let is_written = reply.text() == "true";
                if is_written {
                    value = wanted;
                } else if !value.is_empty() {
                    lost.insert(std::mem::take(&mut value));
                }
                let now: Value = ask(node, "", "GET /v1/kv/app/color", "").json();
                // Overwritten before it was read back.
                if is_written && now[0]["Value"] == "cmVk" {
                    lost.insert(std::mem::take(&mut value));
                }
                index = now[0]["ModifyIndex"].as_u64().unwrap();
                if is_over.load(Ordering::Relaxed) {
                    return lost;
                }
                // Without pauses of different lengths, the command could always be too late.
                let wait = 10 * (n % 10 + 1);
                ask(node, "", &format!("GET /v1/kv/app/color?index={index}&wait={wait}ms"), "");
            }
            unreachable!("the numbers do not end")
        });
        let apply = format!("apply {} --yes", dir.path().display());
        let outputs: Vec<_> = (0..30).map(|_| konsulctl::run(node, &apply)).collect();
        is_over.store(true, Ordering::Relaxed);
        (outputs, client.join().unwrap())
    });
    let mut shown = String::new();
    for output in outputs {
        assert!([Some(0), Some(3)].contains(&output.status.code()), "{output:?}");
        shown.push_str(&String::from_utf8(output.stdout).unwrap());
    }
    assert!(!overwritten.is_empty());
    for value in &overwritten {
        assert!(shown.contains(&format!("app/color  {value} → red")), "{value} was lost: {shown}");
    }
}

#[test]
fn a_folder_deletes_only_keys_that_are_named() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    for key in ["app/a", "app/b", "app/c", "other"] {
        assert_eq!(ask(node, "", &format!("PUT /v1/kv/{key}"), "x").status, 200);
    }
    assert!(ended(node, &format!("apply {place} --yes --prune"), 2).contains("nothing to compare"));
    write(dir.path(), "kv/app/a", "x\n");
    ended(node, &format!("apply {place} --yes"), 0);
    assert!(ended(node, &format!("apply {place} --yes --prune"), 2).contains("--prune=all"));
    assert_eq!(konsulctl::done(node, "kv list"), "app/a\napp/b\napp/c\nother");
    write(dir.path(), "kv/app/b", "x\n");
    let difference = ended(node, &format!("diff {place}"), 1);
    assert!(difference.starts_with("- app/c  (only with --prune)") && difference.lines().count() == 1, "{difference}");
    ended(node, &format!("apply {place} --yes --prune"), 0);
    assert_eq!(konsulctl::done(node, "kv list"), "app/a\napp/b\nother");
    ended(node, "kv undo app/ --recurse --yes", 0);
    assert_eq!(konsulctl::done(node, "kv list"), "app/a\napp/b\napp/c\nother");
}

/// After a large deletion, the history has no room for a second one, nor for the keys that are put back.
#[test]
fn every_key_that_apply_deletes_can_be_restored() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    let line = |n: u32| format!("{{\"key\":\"app/{n}\",\"value\":\"eA==\"}}\n");
    write(dir.path(), "kv/more.ndjson", &(0..12_000).map(line).collect::<String>());
    write(dir.path(), "kv/app/kept", "x\n");
    let count = || ended(node, "kv list", 0).lines().count();
    ended(node, &format!("apply {place} --yes"), 0);
    assert_eq!(count(), 12_001);
    fs::remove_file(dir.path().join("kv/more.ndjson")).unwrap();
    let pruned = konsulctl::run(node, &format!("apply {place} --yes --prune=all"));
    let text = String::from_utf8(pruned.stderr).unwrap();
    assert!(text.contains("changes made, the rest was not") && text.contains("could not put back"), "{text}");
    assert!(count() < 12_001, "{text}");
    while count() < 12_001 {
        ended(node, "kv undo app/ --recurse --yes", 0);
    }
}

#[test]
fn an_undoable_batch_reveals_no_values_and_deletes_no_tree() {
    let cluster = Cluster::with(Options { nodes: 1, http: "value_bytes_max = \"2MiB\"\n", ..Options::default() });
    let node = &cluster.nodes[0];
    let send = |token: &str, op: Value| {
        let body = json!({ "ops": [op] }).to_string();
        ask(node, token, "PUT /v1/batch?undoable", &body)
    };
    let tree = send("", json!({ "op": "delete-tree", "prefix": "app/" }));
    assert!(tree.status == 400 && tree.text().contains("does not support `delete-tree`"), "{tree}");
    // The history does not keep such a value.
    assert_eq!(ask(node, "", "PUT /v1/kv/large", &"x".repeat((1 << 20) + 1)).status, 200);
    let delete = json!({ "op": "delete", "key": "large" });
    assert_eq!(send("", delete.clone()).status, 409);
    let root = konsulctl::done(node, "acl enable --anonymous none");
    assert_eq!([send("", delete.clone()).status, send(&root, delete).status], [403, 409]);
}

#[test]
fn policies_and_roles_are_written_before_keys() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    write(dir.path(), "acl/policies/web.hcl", "key_prefix \"web/\" { policy = \"read\" }\n");
    write(dir.path(), "acl/roles/web.json", r#"{"Name": "web", "Policies": [{"Name": "web"}]}"#);
    let off = ended(node, &format!("diff {place}"), 1);
    assert!(off.contains("access control is off") && !off.contains("no difference"), "{off}");
    assert!(ended(node, &format!("apply {place} --yes"), 0).contains("except 2 differences"));
    konsulctl::done(node, "acl enable --watch");
    write(dir.path(), "kv/web/color", "red\n");
    let difference = ended(node, &format!("diff {place}"), 1);
    let marks: Vec<&str> = difference.lines().filter(|line| line.starts_with('+')).collect();
    assert_eq!(marks, ["+ policy web", "+ role web", "+ web/color  red"], "{difference}");
    ended(node, &format!("apply {place} --yes"), 0);
    assert_eq!(ended(node, &format!("diff {place}"), 0), "no difference in web/, policies and roles\n");
    write(dir.path(), "acl/policies/web.hcl", "key_prefix \"web/\" { policy = \"write\" }\n");
    assert!(ended(node, &format!("diff {place}"), 1).starts_with("~ policy web\n    - key_prefix"));
    write(dir.path(), "acl/roles/web.json", r#"{"Name": "web", "Policies": [{"Name": "global-management"}]}"#);
    assert!(ended(node, &format!("diff {place}"), 1).contains("+       \"Name\": \"global-management\""));
    write(dir.path(), "acl/roles/web.json", r#"{"Name": "web", "Policies": [{"Name": "web"}]}"#);
    ended(node, &format!("apply {place} --yes"), 0);
    assert!(konsulctl::done(node, "acl policy show web").contains("write"));
}
