//! Damage in the file of the state. A node notices it without the others, and rebuilds the state from its snapshot and its log.

use super::{build_snapshot, flip, put};
use crate::support::workload::read_all;
use crate::support::{Cluster, Node, Options, archives};
use serde_json::json;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;

const MARKER: &[u8] = b"this value will be damaged";

/// Returns the seeds of the damages. `KONSUL_TEST_DAMAGES` sets their number.
fn seeds(default: u64) -> Range<u64> {
    0..std::env::var("KONSUL_TEST_DAMAGES").map_or(default, |count| count.parse().unwrap())
}

/// Writes 64 keys with flags that tell the rounds apart.
fn write_keys(node: &Node, round: u64) {
    let set = |key: u64| json!({"KV": {"Verb": "set", "Key": format!("k/{key:03}"), "Value": "dmFsdWUg".repeat(20), "Flags": round}});
    let operations: Vec<_> = (0..64).map(|number| set(number * 8 + round % 8)).collect();
    let reply = node.client().request("PUT", "/v1/txn", json!(operations).to_string().as_bytes()).unwrap();
    assert_eq!(reply.status, 200, "{reply}");
}

fn listing(node: &Node) -> String {
    // This read waits until the node serves.
    assert_eq!(read_all(node, "k/").len(), 512);
    node.get("/v1/kv/k/?recurse").unwrap().text()
}

#[test]
fn a_node_whose_state_was_damaged_while_stopped_returns_no_wrong_response() {
    // With a single node, no other node can notice or repair it.
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    (0..8).for_each(|round| write_keys(node, round));
    build_snapshot(node);
    for seed in seeds(10) {
        let older = fs::read(node.state_file()).unwrap();
        write_keys(node, 8 + seed);
        let expected = listing(node);
        node.terminate();
        node.damage_state(&older, seed);
        node.start();
        assert!(listing(node) == expected, "seed {seed}");
    }
}

#[test]
fn an_intact_state_is_kept_and_a_damaged_one_is_rebuilt_after_a_stop_or_a_kill() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    put(node, "marked", MARKER);
    assert_eq!(read_all(node, "marked")["marked"], MARKER);
    node.terminate();
    node.start();
    assert_eq!(read_all(node, "marked")["marked"], MARKER);
    assert!(!node.log_text().contains("is rebuilt"), "{}", node.log_text());
    for end in [Node::terminate, Node::kill9] {
        end(node);
        flip(&node.state_file(), MARKER);
        node.start();
        assert_eq!(read_all(node, "marked")["marked"], MARKER);
    }
    node.wait_log(&["has changed since the node stopped"]);
    // The checksum of the file, which a clean stop writes, includes earlier damage.
    flip(&node.state_file(), MARKER);
    node.terminate();
    node.start();
    assert_eq!(read_all(node, "marked")["marked"], MARKER);
}

#[test]
fn damage_on_a_running_leader_reaches_no_snapshot_and_no_backup() {
    let cluster = Cluster::with(Options { nodes: 3, raft: "compare_interval = \"0s\"", ..Options::default() });
    put(&cluster.nodes[0], "marked", MARKER);
    let scans = [
        ("POST", "/v1/cluster/snapshot"),
        ("GET", "/v1/cluster/archive"),
        ("GET", "/v1/snapshot"),
        ("GET", "/v1/cluster/digest"),
    ];
    for (method, path) in scans {
        let leader = &cluster.nodes[cluster.leader()];
        assert_eq!(read_all(leader, "marked")["marked"], MARKER);
        flip(&leader.state_file(), MARKER);
        // The node may end before it has sent its response.
        if let Ok(reply) = leader.client().request(method, path, b"") {
            assert!(reply.status >= 500, "{path}: {reply}");
        }
        assert_eq!(leader.wait_exit().code(), Some(1), "{path}");
        leader.wait_log(&["its records do not match their checksum"]);
        leader.start();
        cluster.wait_healthy();
        assert_eq!(read_all(leader, "marked")["marked"], MARKER, "{path}");
    }
    cluster.assert_digests_equal();
}

/// The damage may be in a free page, so the leader may or may not notice it.
#[test]
fn no_damage_on_a_running_leader_reaches_another_node_or_a_backup() {
    let cluster = Cluster::with(Options { nodes: 3, raft: "compare_interval = \"0s\"", ..Options::default() });
    (0..8).for_each(|round| write_keys(&cluster.nodes[0], round));
    for seed in seeds(5) {
        let leader = &cluster.nodes[cluster.leader()];
        let older = fs::read(leader.state_file()).unwrap();
        write_keys(leader, 8 + seed);
        let expected = archives::keys(&cluster.dir, &archives::archive(leader, "").1, "k/");
        assert_eq!(expected.len(), 512);
        leader.damage_state(&older, seed);
        let ask = |method, path| leader.client().request(method, path, b"").ok().filter(|reply| reply.status == 200);
        // This commit stores a new checksum, which must not cover the damage.
        ask("PUT", "/v1/kv/later");
        let backup = ask("GET", "/v1/cluster/archive");
        let snapshot = ask("POST", "/v1/cluster/snapshot");
        println!("seed {seed}: backup {}, snapshot {}", backup.is_some(), snapshot.is_some());
        if let Some(backup) = backup {
            assert!(archives::keys(&cluster.dir, &backup.body, "k/") == expected, "seed {seed}");
        }
        leader.kill9();
        if snapshot.is_some() {
            // The node then loads the file that it would send to another node.
            fs::remove_dir_all(&leader.state_dir).unwrap();
        }
        // The check of the records may end in an assertion of LMDB.
        leader.start_with_retry();
        cluster.wait_healthy();
        cluster.assert_digests_equal();
    }
}

/// The two first pages name the newest transactions. Older ones describe an intact state, whose checksum is right.
#[test]
fn a_node_whose_state_lost_its_last_commits_exits_and_rebuilds_it() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    put(node, "k/1", b"");
    assert_eq!(read_all(node, "k/").len(), 1);
    let older = fs::read(node.state_file()).unwrap();
    put(node, "k/2", b"");
    assert_eq!(read_all(node, "k/").len(), 2);
    let file = fs::File::options().write(true).open(node.state_file()).unwrap();
    file.write_all_at(&older[..2 * rustix::param::page_size()], 0).unwrap();
    drop(node.client().put("later", "", b""));
    assert!(!node.wait_exit().success());
    node.start();
    assert_eq!(read_all(node, "k/").len(), 2);
}

#[test]
fn a_single_node_detects_state_damage_at_its_next_digest_comparison() {
    let cluster = Cluster::with(Options { nodes: 1, raft: "compare_interval = \"1s\"", ..Options::default() });
    let node = &cluster.nodes[0];
    put(node, "marked", MARKER);
    assert_eq!(read_all(node, "marked")["marked"], MARKER);
    flip(&node.state_file(), MARKER);
    assert_eq!(node.wait_exit().code(), Some(1));
    node.start();
    assert_eq!(read_all(node, "marked")["marked"], MARKER);
}

#[test]
fn a_damaged_state_that_crashes_the_process_is_rebuilt_at_the_next_start() {
    for has_other_thread_faulted in [false, true] {
        let cluster = Cluster::start(1);
        let node = &cluster.nodes[0];
        put(node, "kept", b"value");
        assert_eq!(read_all(node, "kept")["kept"], b"value");
        if has_other_thread_faulted {
            fs::remove_file(node.state_dir.join("TRUST")).unwrap();
        }
        // The two first pages remain, so that the file can still be opened.
        let file = fs::File::options().write(true).open(node.state_file()).unwrap();
        file.set_len(u64::try_from(2 * rustix::param::page_size()).unwrap()).unwrap();
        drop(node.get("/v1/kv/kept"));
        assert_eq!(node.wait_exit().signal(), Some(rustix::process::Signal::BUS.as_raw()));
        node.wait_log(&["it is rebuilt at the next start"]);
        node.start();
        cluster.wait_healthy();
        assert_eq!(read_all(node, "kept")["kept"], b"value");
    }
}
