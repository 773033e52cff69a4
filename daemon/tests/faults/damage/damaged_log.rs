//! A node with a damaged log returns by itself, but only while the others are a majority.

use super::{files, flip_log, put};
use crate::faults::membership::clone_member;
use crate::support::agents::EXIT_REMOVED;
use crate::support::wait::ensure;
use crate::support::workload::read_all;
use crate::support::{Cluster, Node, Options, konsulctl, wait_until};
use std::fs;
use std::path::PathBuf;

const MARKER: &[u8] = b"this value will be damaged";

fn segments(node: &Node) -> Vec<PathBuf> {
    files(&node.data_dir.join("raft/log"), "wal")
}

/// Puts the marker into the logs of all nodes. A damaged last entry would count as an incomplete write, so another one follows.
fn write_marker(cluster: &Cluster) {
    for key in ["marked", "behind"] {
        put(&cluster.nodes[0], key, if key == "marked" { MARKER } else { b"" });
        cluster.assert_digests_equal();
    }
}

fn has_moved_its_data(node: &Node) -> bool {
    let mut names = fs::read_dir(&node.data_dir).unwrap().map(|entry| entry.unwrap().file_name());
    names.any(|name| name.to_string_lossy().starts_with("damaged-"))
}

#[test]
fn a_server_that_joined_with_a_token_rejoins_after_each_kind_of_log_damage() {
    let cluster = konsulctl::joined_cluster(Options { nodes: 3, ..Options::default() });
    write_marker(&cluster);
    let cluster_id = uuid::Uuid::parse_str(&cluster.nodes[0].status().unwrap().cluster_id).unwrap();
    for (node, damage) in cluster.nodes.iter().cycle().zip(["entry", "identity", "empty", "missing"]) {
        let before = node.status().unwrap().node.id;
        node.terminate();
        match damage {
            "entry" => flip_log(node, MARKER),
            "identity" => flip_log(node, cluster_id.as_bytes()),
            "empty" => segments(node).iter().for_each(|segment| fs::write(segment, b"").unwrap()),
            _ => segments(node).iter().for_each(|segment| fs::remove_file(segment).unwrap()),
        }
        node.start();
        wait_until(&format!("the former id is replaced after the damage {damage:?}"), || {
            let members = node.status()?.members;
            ensure(members.len() == 3 && members.iter().all(|it| it.voter && it.id != before), format!("{members:?}"))
        });
        cluster.wait_healthy();
        assert!(has_moved_its_data(node));
        assert_eq!(read_all(node, "marked")["marked"], MARKER);
    }
    cluster.assert_digests_equal();
}

#[test]
fn a_clone_with_a_damaged_log_stops_and_does_not_replace_the_original() {
    let cluster = konsulctl::joined_cluster(Options { nodes: 3, ..Options::default() });
    write_marker(&cluster);
    let original = &cluster.nodes[cluster.followers()[0]];
    let clone = clone_member(&cluster, original);
    let ids = || cluster.wait_healthy().members.iter().map(|member| member.id).collect::<Vec<_>>();
    let before = ids();
    flip_log(&clone, MARKER);
    for name in [original.name.as_str(), "renamed"] {
        clone.replace_in_config(&format!("name = {:?}", original.name), &format!("name = {name:?}"));
        clone.start();
        assert_eq!(clone.wait_exit().code(), EXIT_REMOVED, "{name}");
        assert!(!has_moved_its_data(&clone));
    }
    clone.wait_log(&["another process with the identity of node"]);
    assert_eq!(ids(), before);
}

fn keeps_its_data(cluster: &Cluster, damaged: usize) {
    write_marker(cluster);
    let damaged = &cluster.nodes[..damaged];
    for node in damaged {
        node.terminate();
        flip_log(node, MARKER);
    }
    damaged.iter().for_each(Node::start);
    for node in damaged {
        node.wait_log(&["no majority has confirmed that it has the data"]);
        assert_eq!(node.wait_exit().code(), Some(1));
        assert!(!has_moved_its_data(node) && !segments(node).is_empty());
    }
}

#[test]
fn two_damaged_servers_of_three_keep_their_data() {
    keeps_its_data(&konsulctl::joined_cluster(Options { nodes: 3, ..Options::default() }), 2);
}

#[test]
fn static_peers_that_are_all_damaged_form_no_empty_cluster() {
    keeps_its_data(&Cluster::start_static(3), 3);
}

#[test]
fn the_error_for_a_damaged_node_key_advises_keeping_the_data_directory() {
    let cluster = konsulctl::joined_cluster(Options { nodes: 1, ..Options::default() });
    let node = &cluster.nodes[0];
    node.terminate();
    fs::write(node.data_dir.join("tls/node.key"), b"").unwrap();
    node.start();
    assert_eq!(node.wait_exit().code(), Some(1));
    node.wait_log(&["node.key", "keep the data directory"]);
}
