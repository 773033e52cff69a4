//! Nodes that were away for too long, or lost their data.

use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Writers, check_writes, net, skip, wait_until};
use rand::Rng as _;

/// Returns the index of the snapshot.
fn wait_for_snapshot_after(node: &Node, index: u64) -> u64 {
    wait_until(&format!("{} has a snapshot after index {index}", node.name), || {
        let covered = node.status()?.node.snapshot_index;
        ensure(covered > index, format!("snapshot at {covered}"))?;
        Ok(covered)
    })
}

#[test]
fn a_follower_behind_the_purged_log_gets_a_snapshot_and_catches_up() {
    let raft = "snapshot_entries = 100\nkeep_entries = 20";
    let cluster = Cluster::with(Options { nodes: 3, raft, ..Options::default() });
    let away = &cluster.nodes[cluster.followers()[0]];
    // The distance between snapshots grows with the keys. With four new keys in each entry, it would grow as fast as the log.
    let trickle = Writers::start(&cluster.addresses(), 2, "early");
    trickle.wait_progress(50);
    away.terminate();
    let missed_from = cluster.nodes[cluster.leader()].status().unwrap().node.applied_index;
    for node in cluster.running() {
        // A node purges the log of one snapshot at the latest when it begins the next.
        let covering = wait_for_snapshot_after(node, missed_from + 200);
        wait_for_snapshot_after(node, covering);
    }
    let written_while_away = trickle.finish();
    let storm = Writers::start(&cluster.addresses(), 16, "w");
    storm.wait_progress(50);
    away.start();
    cluster.wait_healthy();
    let installed = away.metric("konsul_raft_snapshots_total", "op=\"install\",result=\"ok\"").unwrap();
    assert!(installed >= 1.0, "{} caught up without a snapshot", away.name);
    let written = storm.finish();
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    check_writes(&all, "early", &written_while_away);
    check_writes(&all, "w", &written);
    cluster.assert_digests_equal();
}

#[test]
fn a_wiped_node_rejoins_under_a_new_id() {
    let cluster = Cluster::start_static(3);
    let storm = Writers::start(&cluster.addresses(), 4, "w");
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    // First a follower is wiped, then the leader, then the node that formed the cluster.
    for wiped in [cluster.followers()[0], cluster.leader(), 0] {
        let wiped = &cluster.nodes[wiped];
        storm.wait_progress(20);
        let before = wiped.status().unwrap();
        wiped.kill9();
        wiped.wipe();
        wiped.start();
        let after = cluster.wait_healthy();
        let now = wiped.status().unwrap();
        assert_ne!(now.node.id, before.node.id, "{} lost its log and votes under its old id", wiped.name);
        assert_eq!(now.cluster_id, before.cluster_id, "{} formed a cluster of its own", wiped.name);
        let ids: Vec<u64> = after.members.iter().map(|member| member.id).collect();
        assert!(!ids.contains(&before.node.id), "{ids:?}");
        assert_eq!(after.members.iter().filter(|member| member.voter).count(), 3);
    }
    let written = storm.finish();
    check_writes(&all, "w", &written);
    cluster.assert_digests_equal();
}

#[test]
fn a_member_that_needs_a_snapshot_serves_no_read_with_outdated_permissions() {
    if let Some(why) = net::skip_reason() {
        skip(&why);
        return;
    }
    let raft = "snapshot_entries = 20\nkeep_entries = 5";
    let cluster = Cluster::with(Options { nodes: 3, raft, net: true, ..Options::default() });
    let position = cluster.followers()[0];
    let away = &cluster.nodes[position];
    assert!(away.client().put("secret", "", b"v").unwrap().is_true());
    away.terminate();
    // Random values, because the snapshot is compressed.
    let mut value = vec![0; 100_000];
    let mut client = cluster.nodes[cluster.leader()].client();
    for n in 0..60 {
        rand::rng().fill_bytes(&mut value);
        assert!(client.put(&format!("big/{n}"), "", &value).unwrap().is_true());
    }
    for node in cluster.running() {
        wait_until(&format!("{} has purged what the stopped node lacks", node.name), || {
            let log_bytes = node.metric("konsul_raft_log_size_bytes", "")?;
            ensure(log_bytes < 4e6, format!("the log has {log_bytes} bytes"))
        });
    }
    // The transfer takes seconds, so that the node is asked during it.
    cluster.net().slow_down(position + 1, Some(8_000));
    away.start();
    away.wait_log(&["snapshot receiving"]);
    wait_until("the node refuses the read", || {
        let reply = away.get("/v1/kv/secret?raw&stale").map_err(|error| error.to_string())?;
        assert_ne!(reply.status, 200, "it answers from its old state: {reply}");
        ensure(reply.status == 503 && reply.text().contains("receives the current state"), reply.to_string())
    });
    cluster.net().slow_down(position + 1, None);
    cluster.wait_healthy();
    assert_eq!(away.get("/v1/kv/secret?raw&stale").unwrap().status, 200);
}
