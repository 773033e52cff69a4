//! A second cluster beside the first one. Forming it is refused while the first one can be reached.

use crate::faults::by_domain::bootstrap_token;
use crate::support::cluster::Formation;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Reply, wait_until};
use std::net::TcpListener;

/// Kills the node at the end of the test.
struct KillOnDrop<'n>(&'n Node);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        self.0.kill9();
    }
}

fn init(node: &Node) -> Reply {
    wait_until(&format!("{} answers", node.name), || {
        node.client().request("POST", "/v1/cluster/init", b"").map_err(|error| error.to_string())
    })
}

fn discovery_of(cluster: &Cluster) -> String {
    let seeds: Vec<String> = cluster.nodes.iter().map(|node| format!("\"{}:8300\"", node.http.ip())).collect();
    format!("[discovery]\nseeds = [{}]\n", seeds.join(", "))
}

/// Starts the first two of three servers with empty disks. They would form a cluster without data and without access control.
fn assert_empty_majority_waits(cluster: &Cluster) {
    cluster.wait_healthy();
    let lost = &cluster.nodes[..2];
    lost.iter().for_each(Node::kill9);
    let logged_bytes: Vec<usize> = lost.iter().map(|node| node.log_text().len()).collect();
    lost.iter().for_each(Node::wipe);
    lost.iter().for_each(Node::start);
    for (node, before) in lost.iter().zip(logged_bytes) {
        wait_until(&format!("{} has met the survivor", node.name), || {
            let logged = node.log_text().split_off(before);
            assert!(!logged.contains("forming a new cluster"), "{logged}");
            let status = node.get("/v1/cluster/status").map_err(|error| error.to_string())?.text();
            ensure(status.contains("forms no new one"), status)
        });
    }
}

#[test]
fn static_peers_that_have_lost_their_disks_form_no_cluster_beside_a_survivor() {
    assert_empty_majority_waits(&Cluster::start_static(3));
}

#[test]
fn static_peers_that_have_lost_their_disks_wait_for_a_survivor_that_is_down() {
    let cluster = Cluster::start_static(3);
    cluster.nodes.iter().for_each(Node::kill9);
    let lost = &cluster.nodes[..2];
    lost.iter().for_each(Node::wipe);
    lost[1].start();
    let status =
        |node: &Node| node.get("/v1/cluster/status").map(|reply| reply.text()).map_err(|error| error.to_string());
    wait_until("the second peer runs", || status(&lost[1]));
    lost[0].start();
    wait_until("the first peer waits", || {
        let status = status(&lost[0])?;
        ensure(status.contains("waiting for all peers"), status)
    });
}

/// Prepares three nodes that share a bootstrap token for this number of nodes.
fn prepare_with_bootstrap_token(node_count: usize) -> Cluster {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 3, formation, ..Options::default() });
    let token = bootstrap_token(node_count);
    for node in &cluster.nodes {
        node.replace_in_config("[cluster]", &format!("{}[cluster]", discovery_of(&cluster)));
        node.give_credential("join-token", &token);
    }
    cluster
}

fn wait_for_quorum_of(node: &Node, members: usize) {
    wait_until(&format!("{} is in a cluster of {members}", node.name), || {
        let status = node.status()?;
        ensure(status.has_quorum && status.members.len() == members, format!("{status:?}"))
    });
}

#[test]
fn a_bootstrap_token_forms_no_second_cluster_beside_a_survivor_of_the_first() {
    let cluster = prepare_with_bootstrap_token(3);
    cluster.nodes.iter().for_each(Node::start);
    assert_empty_majority_waits(&cluster);
}

#[test]
fn a_bootstrap_token_forms_no_second_cluster_beside_a_survivor_that_has_deleted_it() {
    let cluster = prepare_with_bootstrap_token(3);
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_healthy();
    let survivor = &cluster.nodes[2];
    survivor.terminate();
    survivor.remove_credential("join-token");
    survivor.start();
    assert_empty_majority_waits(&cluster);
}

#[test]
fn all_nodes_of_a_bootstrap_token_form_their_cluster_beside_another_one() {
    let cluster = prepare_with_bootstrap_token(2);
    let other = &cluster.nodes[2];
    other.give_credential("join-token", &bootstrap_token(1));
    other.start();
    wait_for_quorum_of(other, 1);
    cluster.nodes[..2].iter().for_each(Node::start);
    wait_for_quorum_of(&cluster.nodes[0], 2);
}

#[test]
fn the_nodes_of_a_token_form_their_cluster_although_a_further_address_accepts_connections_and_is_silent() {
    let cluster = prepare_with_bootstrap_token(2);
    let _silent = TcpListener::bind((cluster.nodes[2].http.ip(), 8300)).unwrap();
    cluster.nodes[..2].iter().for_each(Node::start);
    wait_for_quorum_of(&cluster.nodes[0], 2);
}

#[test]
fn no_second_cluster_is_formed_while_discovery_finds_the_first() {
    let cluster = Cluster::start_static(3);
    let node = cluster.extra_node(4, &format!("[cluster]\nform = \"init\"\n{}", discovery_of(&cluster)));
    node.start();
    let _ended = KillOnDrop(&node);
    node.wait_joinable();
    let refused = init(&node);
    assert_eq!(refused.status, 409, "{refused}");
    let text = refused.text();
    assert!(
        text.contains("a member of an existing cluster, at 127.") && text.contains("konsulctl cluster join"),
        "{text}"
    );
    let status = node.status().unwrap();
    assert_eq!((status.cluster_id.as_str(), status.members.len()), ("", 0), "nothing was formed");
    // One reachable node of the three is enough to refuse it.
    cluster.nodes[0].terminate();
    cluster.nodes[1].kill9();
    assert_eq!(init(&node).status, 409);
    cluster.nodes[2].kill9();
    let formed = init(&node);
    assert_eq!(formed.status, 200, "{formed}");
    wait_for_quorum_of(&node, 1);
}
