//! A restore uses the state of its preview, keeps the log before it, and makes either no node or a whole one.

use crate::support::archives::put;
use crate::support::ctl::konsulctl as program;
use crate::support::node::own_binary;
use crate::support::wait::ensure;
use crate::support::{Cluster, konsulctl, wait_until};
use konsul_api::time::rfc3339;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

/// Returns a time after all earlier writes, and before all later ones.
fn time_between_writes() -> String {
    let now_ms = || u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
    let between = now_ms() + 1;
    wait_until("the clock moves on", || ensure(now_ms() > between, ""));
    rfc3339(between)
}

#[test]
fn a_preview_prints_the_command_that_restores_its_state_whatever_is_written_later() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let place = cluster.dir.join("backups").display().to_string();
    let archive_log = || konsulctl::run_ok(node, &format!("snapshot follow --to {place} --once"));
    for (round, (preview, confirmation)) in [
        (format!("snapshot restore {place} --dry-run"), " --yes"),
        (format!("snapshot diff {place} app/ --at TIME"), ""),
        (format!("snapshot get {place} app/color --at=TIME"), ""),
    ]
    .into_iter()
    .enumerate()
    {
        put(node, "app/color", &format!("previewed{round}"));
        archive_log();
        let output = konsulctl::run(node, &preview.replace("TIME", &time_between_writes()));
        let notes = String::from_utf8(output.stderr).unwrap();
        let suggested = notes.lines().find_map(|line| line.split_once(": konsulctl ")).expect(&notes).1;
        assert!(suggested.contains(" --at-index ") && !suggested.contains("--dry-run"), "{notes}");
        konsulctl::run_ok(node, "kv delete app/color");
        archive_log();
        konsulctl::run_ok(node, &format!("{suggested}{confirmation}"));
        assert_eq!(konsulctl::run_ok(node, "kv get app/color"), format!("previewed{round}"));
    }
    let unconfirmed = konsulctl::run(node, &format!("snapshot restore {place}"));
    assert!(String::from_utf8(unconfirmed.stderr).unwrap().contains("To try again with exactly this state: konsulctl"));

    let mut local = Command::new(program());
    local.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(node)).env("TZ", "CET-1");
    let notes =
        local.args(["snapshot", "get", &place, "app/color", "--at", "2026-12-20 14:02"]).output().unwrap().stderr;
    let notes = String::from_utf8(notes).unwrap();
    assert!(notes.contains("2026-12-20 14:02:00 local time (+01:00) is 2026-12-20 13:02:00 UTC"), "{notes}");
}

#[test]
fn the_log_before_the_restore_of_another_clusters_archive_is_still_archived() {
    let other = Cluster::start(1);
    put(&other.nodes[0], "color", "foreign");
    let file = other.dir.join("other.kbs").display().to_string();
    konsulctl::run_ok(&other.nodes[0], &format!("snapshot save {file}"));
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[0];
    let places = ["n1", "n2"].map(|name| cluster.dir.join(format!("backups-{name}")).display().to_string());
    let archive_logs = || {
        for (node, place) in cluster.nodes.iter().zip(&places) {
            konsulctl::run_ok(node, &format!("snapshot follow --to {place} --once"));
        }
    };
    archive_logs();
    put(node, "color", "last");
    let just_before = time_between_writes();
    konsulctl::run_ok(node, &format!("snapshot restore {file} --allow-cluster-change --yes"));
    cluster.assert_digests_equal();
    archive_logs();
    for place in &places {
        assert_eq!(konsulctl::run_ok(node, &format!("snapshot get {place} color --at {just_before}")), "last");
    }
}

#[test]
fn a_restore_on_an_empty_host_that_is_killed_leaves_nothing_or_a_whole_node() {
    let cluster = Cluster::start_static(1);
    let node = &cluster.nodes[0];
    (0..20).for_each(|n| put(node, &format!("large/{n}"), &"x".repeat(256 << 10)));
    put(node, "color", "archived");
    let file = cluster.dir.join("lost.kbs");
    konsulctl::run_ok(node, &format!("snapshot save {}", file.display()));
    let mut restore = Command::new(own_binary());
    restore.arg("--config").arg(&node.config).args(["data", "restore"]).arg(&file).stdout(Stdio::null());
    for written in ["restore.part", "restore.part/TAKE_OVER", "restore.part/raft", "restore.part/snap", "raft"] {
        node.kill9();
        node.wipe();
        let mut killed = restore.spawn().unwrap();
        while !node.data_dir.join(written).exists() && killed.try_wait().unwrap().is_none() {
            std::thread::yield_now();
        }
        killed.kill().unwrap();
        killed.wait().unwrap();
        if !["raft", "restore.done"].iter().any(|name| node.data_dir.join(name).exists()) {
            assert!(restore.status().unwrap().success(), "{written}");
        }
        node.start();
        cluster.wait_healthy();
        assert_eq!(konsulctl::run_ok(node, "kv get color"), "archived", "{written}");
        assert!(!node.data_dir.join("restore.part").exists());
    }
}
