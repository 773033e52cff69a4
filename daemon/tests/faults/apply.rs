//! `konsulctl diff` and `apply`: a directory has the configuration of the cluster.

mod mistakes;
mod random;

use crate::support::send_as;
use crate::support::{Cluster, Node, Options, konsulctl, skip};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

/// Runs konsulctl, which must end with this code, and returns what it prints to stdout and stderr.
#[track_caller]
fn run_expecting(node: &Node, line: &str, code: i32) -> String {
    let output = konsulctl::run(node, line);
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap()).concat();
    assert_eq!(output.status.code(), Some(code), "konsulctl {line}: {text}");
    text
}

fn write(directory: &Path, name: &str, content: impl AsRef<[u8]>) {
    let path = directory.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

#[test]
fn apply_copies_all_keys_of_one_cluster_to_another_through_a_directory() {
    let from = Cluster::start(1);
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("config").display().to_string();
    let mut ops: Vec<Value> =
        (0..1000).map(|n| json!({"op": "set", "key": format!("app/{}/{n}", n % 7), "value": "eA=="})).collect();
    for odd in ["app/0", "app//b", "app/", "app/.hidden", "app/../up"] {
        ops.push(json!({"op": "set", "key": odd, "value": "AP8K", "flags": 7}));
    }
    let body = json!({ "atomic": true, "ops": ops }).to_string();
    assert_eq!(send_as(&from.nodes[0], "", "PUT /v1/batch", &body).status, 200);
    run_expecting(&from.nodes[0], &format!("apply --init app/ {place}"), 0);
    assert_eq!(run_expecting(&from.nodes[0], &format!("diff {place}"), 0), "no difference in app/\n");
    let original = konsulctl::run_ok(&from.nodes[0], "kv export");
    drop(from);
    let to = Cluster::start(1);
    run_expecting(&to.nodes[0], &format!("apply {place} --yes"), 0);
    let copied = konsulctl::run_ok(&to.nodes[0], "kv export");
    assert!(copied == original && copied.lines().count() == 1005);
    let index = |node: &Node| send_as(node, "", "GET /v1/kv/?keys", "").header("x-consul-index").map(str::to_owned);
    let before = index(&to.nodes[0]);
    run_expecting(&to.nodes[0], &format!("apply {place} --yes"), 0);
    assert_eq!(index(&to.nodes[0]), before, "a second run writes nothing");
}

#[test]
fn apply_overwrites_nothing_that_its_plan_did_not_show() {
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
                let reply = send_as(node, "", &format!("PUT /v1/kv/app/color?cas={index}"), &wanted);
                let is_written = reply.text() == "true";
                if is_written {
                    value = wanted;
                } else if !value.is_empty() {
                    lost.insert(std::mem::take(&mut value));
                }
                let now: Value = send_as(node, "", "GET /v1/kv/app/color", "").json();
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
                send_as(node, "", &format!("GET /v1/kv/app/color?index={index}&wait={wait}ms"), "");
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
fn apply_deletes_keys_only_with_prune_and_within_the_prefixes_of_its_directory() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    for key in ["app/a", "app/b", "app/c", "other"] {
        assert_eq!(send_as(node, "", &format!("PUT /v1/kv/{key}"), "x").status, 200);
    }
    assert!(run_expecting(node, &format!("apply {place} --yes --prune"), 2).contains("nothing to compare"));
    write(dir.path(), "kv/app/a", "x\n");
    run_expecting(node, &format!("apply {place} --yes"), 0);
    assert!(run_expecting(node, &format!("apply {place} --yes --prune"), 2).contains("--prune=all"));
    assert_eq!(konsulctl::run_ok(node, "kv list"), "app/a\napp/b\napp/c\nother");
    write(dir.path(), "kv/app/b", "x\n");
    let difference = run_expecting(node, &format!("diff {place}"), 1);
    assert!(difference.starts_with("- app/c  (only with --prune)") && difference.lines().count() == 1, "{difference}");
    run_expecting(node, &format!("apply {place} --yes --prune"), 0);
    assert_eq!(konsulctl::run_ok(node, "kv list"), "app/a\napp/b\nother");
    run_expecting(node, "kv undo app/ --recurse --yes", 0);
    assert_eq!(konsulctl::run_ok(node, "kv list"), "app/a\napp/b\napp/c\nother");
}

/// After a large deletion, the history has no space for a second one, nor for the keys that are put back.
#[test]
fn every_key_that_apply_deletes_can_be_restored() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    let line = |n: u32| format!("{{\"key\":\"app/{n}\",\"value\":\"eA==\"}}\n");
    write(dir.path(), "kv/more.ndjson", (0..12_000).map(line).collect::<String>());
    write(dir.path(), "kv/app/kept", "x\n");
    let count = || run_expecting(node, "kv list", 0).lines().count();
    run_expecting(node, &format!("apply {place} --yes"), 0);
    assert_eq!(count(), 12_001);
    fs::remove_file(dir.path().join("kv/more.ndjson")).unwrap();
    let pruned = konsulctl::run(node, &format!("apply {place} --yes --prune=all"));
    let text = String::from_utf8(pruned.stderr).unwrap();
    assert!(text.contains("changes made, the rest was not") && text.contains("could not restore"), "{text}");
    assert!(count() < 12_001, "{text}");
    while count() < 12_001 {
        run_expecting(node, "kv undo app/ --recurse --yes", 0);
    }
}

#[test]
fn an_undoable_batch_reveals_no_values_and_deletes_no_tree() {
    let cluster = Cluster::with(Options { nodes: 1, http: "value_bytes_max = \"2MiB\"\n", ..Options::default() });
    let node = &cluster.nodes[0];
    let send = |token: &str, op: Value| {
        let body = json!({ "ops": [op] }).to_string();
        send_as(node, token, "PUT /v1/batch?undoable", &body)
    };
    let tree = send("", json!({ "op": "delete-tree", "prefix": "app/" }));
    assert!(tree.status == 400 && tree.text().contains("does not support `delete-tree`"), "{tree}");
    // The history does not keep such a value.
    assert_eq!(send_as(node, "", "PUT /v1/kv/large", &"x".repeat((1 << 20) + 1)).status, 200);
    let delete = json!({ "op": "delete", "key": "large" });
    assert_eq!(send("", delete.clone()).status, 409);
    let root = konsulctl::enable_acl(node, "--anonymous none");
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
    let off = run_expecting(node, &format!("diff {place}"), 1);
    assert!(off.contains("access control is off") && !off.contains("no difference"), "{off}");
    assert!(run_expecting(node, &format!("apply {place} --yes"), 0).contains("except 2 differences"));
    konsulctl::run_ok(node, "acl enable --watch");
    write(dir.path(), "kv/web/color", "red\n");
    let difference = run_expecting(node, &format!("diff {place}"), 1);
    let marks: Vec<&str> = difference.lines().filter(|line| line.starts_with('+')).collect();
    assert_eq!(marks, ["+ policy web", "+ role web", "+ web/color  red"], "{difference}");
    run_expecting(node, &format!("apply {place} --yes"), 0);
    assert_eq!(run_expecting(node, &format!("diff {place}"), 0), "no difference in web/, policies and roles\n");
    write(dir.path(), "acl/policies/web.hcl", "key_prefix \"web/\" { policy = \"write\" }\n");
    assert!(run_expecting(node, &format!("diff {place}"), 1).starts_with("~ policy web\n    - key_prefix"));
    write(dir.path(), "acl/roles/web.json", r#"{"Name": "web", "Policies": [{"Name": "global-management"}]}"#);
    assert!(run_expecting(node, &format!("diff {place}"), 1).contains("+       \"Name\": \"global-management\""));
    write(dir.path(), "acl/roles/web.json", r#"{"Name": "web", "Policies": [{"Name": "web"}]}"#);
    run_expecting(node, &format!("apply {place} --yes"), 0);
    assert!(konsulctl::run_ok(node, "acl policy show web").contains("write"));
}

#[test]
fn after_apply_init_prune_covers_the_whole_prefix_except_ignored_keys_and_locks() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    for key in ["web/db/host", "web/db/port", "web/db/password", "web/old/flag", "web/job/.lock", "shop/a"] {
        assert_eq!(send_as(node, "", &format!("PUT /v1/kv/config/{key}"), "s3cret").status, 200);
    }
    konsulctl::run_ok(node, "kv put secrets/db hunter2");
    assert!(konsulctl::run_failing(node, &format!("apply --init secrets/ {place}")).contains("suggests secrets"));
    konsulctl::run_ok(node, "kv delete secrets/db");
    let mistyped = konsulctl::run_failing(node, &format!("apply --init config/web/ --ignore */pasword {place}"));
    assert!(mistyped.contains("matches no key") && !dir.path().join("kv").exists(), "{mistyped}");
    let init = run_expecting(node, &format!("apply --init config/web/ --ignore */password {place}"), 0);
    assert!(init.starts_with("3 keys written"), "{init}");
    write(dir.path(), "kv/config/README.md", "The keys of web.\n");
    write(dir.path(), "kv/config/web/db/password", "CHANGEME\n");
    fs::rename(dir.path().join("kv/config/web/old"), dir.path().join("kv/config/web/new")).unwrap();
    let plan = run_expecting(node, &format!("apply {place} --yes --prune --hide-values"), 0);
    assert!(plan.starts_with("+ config/web/new/flag  (value hidden)\n- config/web/old/flag"), "{plan}");
    let kept = ["shop/a", "web/db/host", "web/db/password", "web/db/port", "web/job/.lock", "web/new/flag"];
    assert_eq!(konsulctl::run_ok(node, "kv list"), kept.map(|key| format!("config/{key}")).join("\n"));
    let history: Value = send_as(node, "", "GET /v1/cluster/history/config/?recurse", "").json();
    assert_eq!(history["changes"][0]["index"], history["changes"][1]["index"], "a rename is one change");

    // A job that may not read the secret works without it, but not with a file for it.
    konsulctl::run_ok(node, "acl enable");
    let rules = r#"key_prefix "config/web/" { policy = "write" } key "config/web/db/password" { policy = "deny" }"#;
    write(dir.path(), "job.hcl", rules);
    konsulctl::run_ok(node, &format!("acl policy write job {place}/job.hcl"));
    let token: Value = serde_json::from_str(&konsulctl::run_ok(node, "acl token create --policy job --json")).unwrap();
    let as_job = |arguments: &[&str]| {
        let mut command = Command::new(crate::support::ctl::konsulctl());
        command.env("KONSUL_HTTP_ADDR", format!("http://{}", node.http));
        command.env("KONSUL_HTTP_TOKEN", token["SecretID"].as_str().unwrap());
        command.args(arguments).arg(dir.path()).output().unwrap().status.code()
    };
    write(dir.path(), "kv/config/web/db/host", "db2\n");
    assert_eq!(as_job(&["apply", "--yes", "--prune"]), Some(0));
    assert_eq!(konsulctl::run_ok(node, "kv get config/web/db/host"), "db2");
    assert_eq!(konsulctl::run_ok(node, "kv get config/web/db/password"), "s3cret");
    fs::remove_file(dir.path().join("konsul-apply.toml")).unwrap();
    assert_eq!(as_job(&["diff"]), Some(2));
}

#[test]
fn a_symlink_is_reported_as_a_difference_and_its_key_stays() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    write(dir.path(), "kv/app/color", "red\n");
    std::os::unix::fs::symlink("color", dir.path().join("kv/app/shade")).unwrap();
    konsulctl::run_ok(node, "kv put app/shade blue");
    assert!(run_expecting(node, &format!("apply {place} --yes --prune=all"), 0).contains("except 1 difference"));
    assert_eq!(konsulctl::run_ok(node, "kv get app/shade"), "blue");
    assert!(run_expecting(node, &format!("diff {place} --json"), 1).contains("shade  (left out: it is a link"));
}

#[test]
fn apply_reports_an_invalid_file_before_its_first_write() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    konsulctl::run_ok(node, "acl enable");
    let long_key = format!("kv/{}k", format!("{}/", "d".repeat(200)).repeat(6));
    for (name, content, why) in [
        ("acl/policies/web.hcl", r#"key "a" { policy = "raed" }"#, "raed"),
        ("acl/policies/web.hcl", "# long\n".repeat(10_000).as_str(), "at most 65536"),
        ("acl/policies/we b.hcl", "", "invalid Name"),
        ("acl/policies/global-management.hcl", "", "built-in"),
        ("acl/roles/web.json", r#"{"Name": "web", "Policy": []}"#, "unknown field"),
        ("acl/roles/web.json", r#"{"Name": "web", "Policies": [{"Name": "frist"}]}"#, "frist"),
        ("acl/roles/web.json", r#"{"Name": "web", "NodeIdentities": [{"NodeName": "n1"}]}"#, "datacenter"),
        ("kv/app/large", "x".repeat(600_000).as_str(), "http.value_bytes_max"),
        ("Konsul-apply.toml.txt", "", "rename it"),
        ("KV", "", "rename it to kv"),
        ("acl/policies/web.hcl.txt", "", "only files like"),
        (long_key.as_str(), "x", "at most 1024"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "acl/policies/first.hcl", "operator = \"read\"\n");
        write(dir.path(), name, content);
        for command in ["diff", "apply --yes"] {
            let error = run_expecting(node, &format!("{command} {}", dir.path().display()), 2);
            assert!(error.contains(name) && error.contains(why), "{error}");
        }
    }
    assert!(!konsulctl::run_ok(node, "acl policy list").contains("first"));
}

#[test]
fn a_policy_keeps_its_datacenters_and_a_role_is_shown_as_the_server_reads_it() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    let root = konsulctl::enable_acl(node, "");
    let policy = json!({ "Name": "staging", "Description": "ours", "Datacenters": ["staging"] });
    let policy: Value = send_as(node, &root, "PUT /v1/acl/policy", &policy.to_string()).json();
    write(dir.path(), "acl/policies/staging.hcl", "operator = \"write\"\n");
    let role = json!({ "name": "web", "policies": [{ "id": policy["ID"] }, { "name": "global-management" }] });
    write(dir.path(), "acl/roles/web.json", role.to_string());
    let plan = run_expecting(node, &format!("apply {place} --yes"), 0);
    assert!(plan.contains("\"Name\": \"staging\"") && plan.contains("global-management"), "{plan}");
    run_expecting(node, &format!("diff {place}"), 0);
    konsulctl::run_ok(node, &format!("acl policy write staging {place}/acl/policies/staging.hcl"));
    let now: Value = send_as(node, &root, "GET /v1/acl/policy/name/staging", "").json();
    assert_eq!([&now["Datacenters"], &now["Description"]], [&policy["Datacenters"], &policy["Description"]]);
}

#[test]
fn with_sudo_apply_init_leaves_the_files_to_the_user_and_writes_no_secret() {
    const USER: u32 = 4711;
    if !rustix::process::geteuid().is_root() {
        return skip("changing the owner of a file needs root");
    }
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for key in ["web/color", "web/db/password"] {
        assert_eq!(send_as(node, "", &format!("PUT /v1/kv/{key}"), "x").status, 200);
    }
    for owner in [USER, 0] {
        let parent = tempfile::tempdir().unwrap();
        chown(&parent, Some(owner), None).unwrap();
        let mut command = Command::new(crate::support::ctl::konsulctl());
        command
            .args(["--server", &konsulctl::admin_socket(node), "apply", "--init", "web/", "config"])
            .current_dir(&parent);
        let output = command.env("SUDO_UID", USER.to_string()).env("SUDO_GID", USER.to_string()).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(r#""web/db/password" may be secret"#), "{output:?}");
        for path in ["", "konsul-apply.toml", "kv/web", "kv/web/color"] {
            assert_eq!(parent.path().join("config").join(path).metadata().unwrap().uid(), owner, "{path}");
        }
        let config = parent.path().join("config");
        assert_eq!(config.join("kv/web/color").metadata().unwrap().mode() & 0o077, 0);
        assert!(!config.join("kv/web/db").exists());
        run_expecting(node, &format!("diff {}", config.display()), 0);
        fs::write(config.join("kv/web/api_token"), "hunter2").unwrap();
        let plan = run_expecting(node, &format!("diff {}", config.display()), 1);
        assert!(plan.contains("+ web/api_token  (value hidden)"), "{plan}");
    }
}
