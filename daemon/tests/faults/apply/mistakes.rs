//! Mistakes with `konsulctl apply --prune`. Each is refused with the next step, or ends right.

use super::{run_expecting, write};
use crate::support::ctl::konsulctl as program;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, konsulctl, send_as, wait_until};
use serde_json::Value;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// More keys than one write changes.
const KEYS: usize = 1_500;

/// Creates a directory that owns `app/`, with these keys. `value` is in base64.
fn directory(numbers: Range<usize>, value: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    write(dir.path(), "konsul-apply.toml", "prefixes = ['app/']\n");
    let line = |n: usize| format!("{{\"key\":\"app/{n}\",\"value\":\"{value}\"}}\n");
    write(dir.path(), "kv/more.ndjson", numbers.map(line).collect::<String>());
    dir
}

fn command_line(dir: &Path) -> String {
    format!("apply {} --yes --prune", dir.display())
}

/// Starts the command as a client with this token, not as an administrator of the host.
fn spawn(node: &Node, token: &str, dir: &Path) -> Child {
    let mut command = Command::new(program());
    command.env("KONSUL_HTTP_ADDR", format!("http://{}", node.http)).env("KONSUL_HTTP_TOKEN", token);
    command.args(command_line(dir).split(' ')).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

fn keys(node: &Node) -> String {
    konsulctl::run_ok(node, "kv export")
}

fn index(node: &Node) -> Option<String> {
    send_as(node, "", "GET /v1/kv/app/?keys&separator=1", "").header("x-consul-index").map(str::to_owned)
}

#[test]
fn operator_mistakes_with_apply_prune_are_refused_or_harmless() {
    let cluster = Cluster::start(3);
    let [n1, n2, _] = cluster.nodes.as_slice() else { panic!("three nodes") };
    let (first, second) = (directory(0..KEYS, "YQ=="), directory(KEYS / 3..KEYS + KEYS / 3, "Yg=="));
    let (first, second) = (first.path(), second.path());
    run_expecting(n1, &command_line(first), 0);
    let before = keys(n1);

    // Twice, and with the directory of another cluster.
    run_expecting(n2, &command_line(first), 0);
    let foreign = directory(KEYS..KEYS + 10, "Yw==");
    assert!(run_expecting(n1, &command_line(foreign.path()), 2).contains("--prune=all confirms that"));
    assert!(keys(n1) == before);

    // The deletions are in two writes.
    run_expecting(n1, &command_line(second), 0);
    assert!(run_expecting(n1, "kv undo app/ --recurse --yes", 0).contains("repeat this command"));
    assert!(!run_expecting(n1, "kv undo app/ --recurse --yes", 0).contains("repeat this command"));
    assert_eq!(keys(n1).lines().count(), KEYS + KEYS / 3);

    interrupted(n1, [first, second]);
    on_two_hosts_at_once([(n1, first), (n2, second)]);

    // With a token that was deleted.
    run_expecting(n1, &command_line(first), 0);
    let before = keys(n1);
    konsulctl::run_ok(n1, "acl enable");
    let token = konsulctl::run_ok(n1, "acl token create --policy global-management --json");
    let token: Value = serde_json::from_str(&token).unwrap();
    konsulctl::run_ok(n1, &format!("acl token delete {}", token["AccessorID"].as_str().unwrap()));
    let output = spawn(n1, token["SecretID"].as_str().unwrap(), second).wait_with_output().unwrap();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("token"), "{output:?}");
    assert!(keys(n1) == before);

    // On a server that is cut off, while the other side has a newer key.
    n2.pause();
    wait_until("the others accept a write", || ensure(konsulctl::run(n1, "kv put app/new x").status.success(), ""));
    n2.resume();
    let plan = run_expecting(n2, &command_line(second), 0);
    assert!(plan.contains("- app/new"), "a key is deleted only if the plan shows it");
    run_expecting(n2, "kv undo app/new --yes", 0);
    assert_eq!(konsulctl::run_ok(n1, "kv get app/new"), "x");
}

/// Kills the command after its plan, and after each of its writes. The next run completes it.
fn interrupted(node: &Node, [from, to]: [&Path; 2]) {
    for writes in 0..4 {
        run_expecting(node, &command_line(from), 0);
        let mut known = index(node);
        let mut child = spawn(node, "", to);
        let plan = BufReader::new(child.stdout.take().unwrap());
        assert_eq!(plan.lines().take(KEYS).count(), KEYS);
        for _ in 0..writes {
            while index(node) == known && child.try_wait().unwrap().is_none() {}
            known = index(node);
        }
        child.kill().unwrap();
        child.wait().unwrap();
        // A write of the killed command may still arrive. The next command then stops with code 3.
        wait_until("the command is complete", || ensure(konsulctl::run(node, &command_line(to)).status.success(), ""));
        run_expecting(node, &format!("diff {}", to.display()), 0);
    }
}

/// Each command succeeds or names the other client, and a later one completes the change.
fn on_two_hosts_at_once(runs: [(&Node, &Path); 2]) {
    let [(node, first), (_, second)] = runs;
    for dir in [first, second] {
        write(dir, "kv/app/shared", dir.display().to_string());
    }
    let outputs = std::thread::scope(|scope| {
        let threads = runs.map(|(node, dir)| scope.spawn(move || spawn(node, "", dir).wait_with_output().unwrap()));
        threads.map(|thread| thread.join().unwrap())
    });
    for output in &outputs {
        let why = String::from_utf8_lossy(&output.stderr);
        let is_refused = output.status.code() == Some(3) && why.contains("another client changed this meanwhile");
        assert!(output.status.success() || is_refused, "{}: {why}", output.status);
    }
    for dir in [first, second] {
        fs::remove_file(dir.join("kv/app/shared")).unwrap();
    }
    run_expecting(node, &format!("{}=all", command_line(second)), 0);
    run_expecting(node, &format!("diff {}", second.display()), 0);
}

#[test]
fn apply_keeps_keys_of_files_ignored_since_0_3_0_and_reports_their_edits() {
    const UTF16: &[u8] = b"\xff\xfea\0b\0";
    const STRAY_FILES: [&str; 4] = ["README", "app/db/host.bak", "app/old.orig/url", "other/url.orig"];
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().display();
    for key in STRAY_FILES.into_iter().chain(["app/db/host"]) {
        write(dir.path(), &format!("kv/{key}"), "one\n");
    }
    write(dir.path(), "kv/app/windows", UTF16);
    run_expecting(node, &format!("apply {place} --yes --literal"), 0);
    run_expecting(node, &format!("diff {place}"), 0);

    let before = keys(node);
    STRAY_FILES.iter().for_each(|key| write(dir.path(), &format!("kv/{key}"), "two\n"));
    run_expecting(node, &format!("diff {place}"), 1);
    let plan = run_expecting(node, &format!("apply {place} --yes --prune --json"), 0);
    assert!(plan.contains(r#""left":4"#) && STRAY_FILES.iter().all(|key| plan.contains(key)), "{plan}");
    assert_eq!(keys(node), before);
    run_expecting(node, &format!("apply {place} --yes --literal"), 0);
    assert_eq!(STRAY_FILES.map(|key| konsulctl::run_ok(node, &format!("kv get {key}"))), ["two"; 4]);
    assert_eq!(send_as(node, "", "GET /v1/kv/app/windows?raw", "").body, UTF16);
}
