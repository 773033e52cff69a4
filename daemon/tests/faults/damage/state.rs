//! Damage in the file of the state. A node notices it without the others, and rebuilds the state from its snapshot and its log.

use super::{build_snapshot, flip, put};
use crate::support::workload::read_all;
use crate::support::{Cluster, Node, Options};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde_json::json;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;

const MARKER: &[u8] = b"this value will be damaged";
const PAGE_BYTES: usize = 4096;

/// Returns the file of the state, whose directory changes with each rebuild.
fn state_file(node: &Node) -> PathBuf {
    let files = fs::read_dir(&node.state_dir).unwrap().map(|entry| entry.unwrap().path().join("data.mdb"));
    let [file] = files.filter(|file| file.exists()).collect::<Vec<_>>().try_into().unwrap();
    file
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

/// Damages one page in one of five ways. `older` is the same file at an earlier time.
fn damage(content: &mut Vec<u8>, older: &[u8], seed: u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let start = rng.random_range(0..content.len().min(older.len()) / PAGE_BYTES) * PAGE_BYTES;
    let page = start..start + PAGE_BYTES;
    match seed % 5 {
        0 => content[page].fill(0),
        1 => rng.fill_bytes(&mut content[page]),
        2 => content[rng.random_range(page)] ^= 1 << rng.random_range(0..8),
        3 => content[page.clone()].copy_from_slice(&older[page]),
        _ => content.truncate(start),
    }
}

/// `KONSUL_TEST_DAMAGES` sets the number of seeds.
#[test]
fn a_stopped_node_gives_no_wrong_response_after_any_damage_of_its_state() {
    let seeds = std::env::var("KONSUL_TEST_DAMAGES").map_or(10, |count| count.parse().unwrap());
    // With a single node, no other node can notice or repair it.
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    (0..8).for_each(|round| write_keys(node, round));
    build_snapshot(node);
    for seed in 0..seeds {
        let older = fs::read(state_file(node)).unwrap();
        write_keys(node, 8 + seed);
        let expected = listing(node);
        node.terminate();
        let path = state_file(node);
        let mut content = fs::read(&path).unwrap();
        damage(&mut content, &older, seed);
        fs::write(path, content).unwrap();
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
        flip(&state_file(node), MARKER);
        node.start();
        assert_eq!(read_all(node, "marked")["marked"], MARKER);
    }
    node.wait_log(&["has changed since the node stopped"]);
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
        flip(&state_file(leader), MARKER);
        // The node may end before it has sent its response.
        if let Ok(reply) = leader.client().request(method, path, b"") {
            assert!(reply.status >= 500, "{path}: {reply}");
        }
        assert_eq!(leader.ended().code(), Some(1), "{path}");
        leader.wait_log(&["its records do not match their checksum"]);
        leader.start();
        cluster.wait_healthy();
        assert_eq!(read_all(leader, "marked")["marked"], MARKER, "{path}");
    }
    cluster.assert_digests_equal();
}

#[test]
fn a_single_node_finds_damage_at_its_next_comparison() {
    let cluster = Cluster::with(Options { nodes: 1, raft: "compare_interval = \"1s\"", ..Options::default() });
    let node = &cluster.nodes[0];
    put(node, "marked", MARKER);
    assert_eq!(read_all(node, "marked")["marked"], MARKER);
    flip(&state_file(node), MARKER);
    assert_eq!(node.ended().code(), Some(1));
    node.start();
    assert_eq!(read_all(node, "marked")["marked"], MARKER);
}

#[test]
fn a_state_that_ends_the_process_by_a_signal_is_rebuilt_at_the_next_start() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    put(node, "kept", b"value");
    assert_eq!(read_all(node, "kept")["kept"], b"value");
    // The two first pages remain, so that the file can still be opened.
    let file = fs::File::options().write(true).open(state_file(node)).unwrap();
    file.set_len(u64::try_from(2 * rustix::param::page_size()).unwrap()).unwrap();
    drop(node.get("/v1/kv/kept"));
    assert_eq!(node.ended().signal(), Some(rustix::process::Signal::BUS.as_raw()));
    node.wait_log(&["it is rebuilt at the next start"]);
    node.start();
    cluster.wait_healthy();
    assert_eq!(read_all(node, "kept")["kept"], b"value");
}
