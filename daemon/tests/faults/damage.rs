//! Damaged bytes on the disk, and disks that are restored to an older state.

mod damaged_log;
mod restored_disk;
mod state;

use crate::support::node::tail;
use crate::support::wait::ensure;
use crate::support::workload::read_all;
use crate::support::{Cluster, Node, Options, Writers, check_writes, wait_until};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Writes a key, and returns when it is committed.
fn put(node: &Node, key: &str, value: &[u8]) {
    let reply = node.client().put(key, "", value).unwrap();
    assert!(reply.is_true(), "{reply}");
}

fn build_snapshot(node: &Node) {
    let reply = node.client().request("POST", "/v1/cluster/snapshot", b"").unwrap();
    assert_eq!(reply.status, 200, "{reply}");
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|found| found == extension));
    files.sort();
    files
}

/// Flips a bit at every position where the file contains these bytes, because LMDB leaves old copies of pages behind.
pub(crate) fn flip(path: &Path, bytes: &[u8]) {
    let content = fs::read(path).unwrap();
    let places: Vec<usize> =
        content.windows(bytes.len()).enumerate().filter(|(_, w)| *w == bytes).map(|(at, _)| at).collect();
    assert!(!places.is_empty(), "{} does not hold the value", path.display());
    // The file keeps its length, because a running node may have mapped it.
    let file = fs::File::options().write(true).open(path).unwrap();
    for at in places {
        file.write_all_at(&[content[at] ^ 0x10], u64::try_from(at).unwrap()).unwrap();
    }
}

/// Flips a bit in the log at every position that contains these bytes.
pub(crate) fn flip_log(node: &Node, bytes: &[u8]) {
    let holds = |path: &PathBuf| fs::read(path).unwrap().windows(bytes.len()).any(|window| window == bytes);
    let segments = files(&node.data_dir.join("raft/log"), "wal");
    let segment = segments.iter().find(|path| holds(path));
    flip(segment.unwrap_or_else(|| panic!("no file of {segments:?} holds the value")), bytes);
}

#[test]
fn a_log_that_cannot_be_read_stops_the_start_and_does_not_count_as_no_log() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    put(node, "k/a", b"1");
    node.terminate();
    // Root can read a directory of any owner, but not a link to itself.
    let (log, aside) = (node.data_dir.join("raft/log"), cluster.dir.join("log"));
    fs::rename(&log, &aside).unwrap();
    std::os::unix::fs::symlink(&log, &log).unwrap();
    assert!(!node.try_start(), "the node is ready");
    node.wait_log(&["open ", "raft/log", "symbolic links"]);

    fs::remove_file(&log).unwrap();
    fs::rename(&aside, &log).unwrap();
    node.start();
    cluster.wait_healthy();
    assert_eq!(read_all(node, "k/")["k/a"], b"1");
}

#[test]
fn a_flipped_byte_in_the_newest_snapshot_is_detected_and_the_previous_used() {
    // With a single node, no other node can repair it.
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for round in 0..3 {
        for number in 0..20 {
            put(node, &format!("k/{round}/{number}"), format!("value {round} {number}").as_bytes());
        }
        if round < 2 {
            build_snapshot(node);
        }
    }
    let before = read_all(node, "k/");
    assert_eq!(before.len(), 60);
    node.terminate();
    let snapshots = files(&node.data_dir.join("snap"), "snap");
    assert_eq!(snapshots.len(), 2, "{snapshots:?}");
    let newest = snapshots.last().unwrap();
    let mut content = fs::read(newest).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(newest, content).unwrap();
    // Without its state directory, the node has to load a snapshot.
    fs::remove_dir_all(&node.state_dir).unwrap();
    node.start();
    cluster.wait_healthy();
    assert_eq!(read_all(node, "k/"), before);
    assert_eq!(node.metric("konsul_raft_snapshot_damaged_total", "").unwrap(), 1.0);
    assert_eq!(files(&node.data_dir.join("snap"), "damaged").len(), 1);
    assert!(!newest.exists(), "the damaged snapshot is still in its place");
    cluster.assert_digests_equal();
}

#[test]
fn a_leader_replaces_its_damaged_snapshot_when_a_member_refuses_it() {
    let cluster = Cluster::with(Options { nodes: 3, raft: "keep_entries = 0", ..Options::default() });
    let away = &cluster.nodes[cluster.followers()[0]];
    away.terminate();
    let leader = &cluster.nodes[cluster.leader()];
    (0..15).for_each(|_| put(leader, "large", &vec![7; 400_000]));
    put(leader, "missed", b"value");
    // Both may lead when the member returns.
    for node in cluster.running() {
        assert_eq!(node.get("/v1/kv/missed").unwrap().status, 200);
        build_snapshot(node);
    }
    for node in cluster.running() {
        wait_until("the log is purged", || {
            let log_bytes = node.metric("konsul_raft_log_size_bytes", "")?;
            ensure(log_bytes < 4e6, format!("the log has {log_bytes} bytes"))
        });
        let path = files(&node.data_dir.join("snap"), "snap").pop().unwrap();
        let content = fs::read(&path).unwrap();
        let middle = content.len() / 2;
        let file = fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(&[content[middle] ^ 1], u64::try_from(middle).unwrap()).unwrap();
    }
    away.start();
    cluster.wait_healthy();
    assert_eq!(read_all(away, "missed")["missed"], b"value");
    // One request may build a snapshot twice. On a slow disk, the second one replaces the damaged file before it is sent.
    if away.log_text().contains("the snapshot is damaged") {
        let damaged = |node: &Node| node.metric("konsul_raft_snapshot_damaged_total", "").unwrap();
        assert!(cluster.nodes.iter().any(|node| damaged(node) > 0.0));
    }
}

#[test]
fn a_flipped_byte_in_the_log_is_detected_and_the_node_joins_again() {
    let cluster = Cluster::start(3);
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    storm.wait_progress(100);
    let damaged = &cluster.nodes[cluster.followers()[0]];
    let before = damaged.status().unwrap();
    let marker = b"this value will be damaged";
    put(damaged, "marked", marker);
    storm.wait_progress(20);
    damaged.terminate();
    flip_log(damaged, marker);
    damaged.start();
    let after = cluster.wait_healthy();
    damaged.wait_log(&["the damaged storage was moved aside", "the log in", "is damaged: "]);
    let now = damaged.status().unwrap();
    assert_ne!(now.node.id, before.node.id, "{} votes on with a damaged log", damaged.name);
    assert!(after.members.iter().all(|member| member.id != before.node.id), "{:?}", after.members);
    let aside = fs::read_dir(&damaged.data_dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(aside.filter(|name| name.to_string_lossy().starts_with("damaged-")).count(), 1);
    let written = storm.finish();
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &written);
    assert_eq!(read_all(damaged, "marked")["marked"], marker);
    cluster.assert_digests_equal();
}

#[test]
fn a_single_node_with_a_damaged_log_refuses_to_start_with_the_reason() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let marker = b"this value will be damaged";
    put(node, "marked", marker);
    // Another entry follows, because a damaged last entry could also be an incomplete write before a power cut.
    put(node, "behind", b"");
    node.kill9();
    flip_log(node, marker);
    node.start();
    let status = node.wait_exit();
    assert_eq!(status.code(), Some(1));
    let log = node.log_text();
    let text = log.lines().any(|line| line.contains("is damaged: ") && line.contains("raft"));
    assert!(text, "it does not say what is wrong:\n{}", tail(&log, 5));
    // The node left its files unchanged.
    assert!(!files(&node.data_dir.join("raft/log"), "wal").is_empty());
    wait_until("nothing listens", || ensure(node.get("/health/live").is_err(), "it answers"));
}
