//! A cluster is upgraded from the previous version to this one, rolled back and upgraded again, while clients write and read.

use crate::faults::linearizability::{Recording, assert_linearizable_under_faults};
use crate::faults::own_certificates;
use crate::support::datacenters::{Datacenter, hosts, ok};
use crate::support::node::own_binary;
use crate::support::wait::ensure;
use crate::support::workload::longest_gap;
use crate::support::{Cluster, Node, Options, Writers, agents, check_writes, konsulctl, send_as, wait_until};
use konsul_api::headers::REASON;
use konsul_api::upgrade::UpgradeStatus;
use konsul_state::VERSION_MAX;
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Requests without a response time out early, and snapshots are built frequently.
const RAFT_CONFIG: &str = "hold = \"1s\"\npropose_timeout = \"1s\"\nsnapshot_entries = 500\nkeep_entries = 100";
/// The newest cluster version that the previous binary supports.
const PREVIOUS_VERSION: u32 = 7;

pub(crate) fn previous_binary() -> PathBuf {
    std::env::var_os("PREVIOUS_KONSULD").expect("PREVIOUS_KONSULD names the konsuld of the version before").into()
}

/// Installs another binary on one node after the other under load: followers first and the leader last, like scripts/rolling-upgrade.
/// Before each node is changed, the others are healthy and clients have made progress. The history must be linearizable, no write may be
/// lost, and the leader must hand over before it stops.
fn rolling_upgrade(cluster: &Cluster, name: &str, to: &Path) {
    // The recorded clients use the same keys each time.
    cluster.nodes[cluster.leader()].client().request("DELETE", "/v1/kv/l/?recurse", b"").unwrap();
    let storm = Writers::start(&cluster.addresses(), 6, name);
    let recording = Recording::start(&cluster.addresses());
    let calm = Instant::now();
    storm.wait_progress(1000);
    let began = Instant::now();
    let last = cluster.leader();
    for at in (0..cluster.nodes.len()).filter(|at| *at != last).chain([last]) {
        let transfers = || cluster.nodes[at].log_text().matches("leadership was transferred").count();
        let before = transfers();
        swap_binary(&cluster.nodes[at], to, at != last);
        assert!(at != last || transfers() > before, "{name}: writes waited for an election");
        cluster.wait_healthy();
        storm.wait_progress(300);
    }
    let ended = Instant::now();
    recording.assert_linearizable(1000);
    let written = storm.finish();
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), &format!("{name}/"), &written);
    cluster.assert_digests_equal();
    let (gap, usual) = (longest_gap(&written, began, ended), longest_gap(&written, calm, began));
    let (seconds, gap, usual) = ((ended - began).as_secs_f64(), gap.as_millis(), usual.as_millis());
    println!("{name}: {seconds:.1} s, longest gap {gap} ms, {usual} ms before");
}

/// Stops the node like systemd, and starts it with the other binary.
fn swap_binary(node: &Node, to: &Path, rebuild: bool) {
    node.terminate();
    if rebuild {
        // The node rebuilds its state from a snapshot and a log that the other binary wrote.
        fs::remove_dir_all(&node.state_dir).unwrap();
    }
    node.install(to);
    node.start();
}

/// Returns the upgrade status of a node with this version.
fn upgrade_status(node: &Node) -> UpgradeStatus {
    let reply = node.get("/v1/cluster/upgrade").unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    reply.json()
}

/// Waits until every node has a snapshot. Each binary has written one and purged the log before it, so the state cannot be rebuilt without
/// a snapshot.
fn wait_snapshots(cluster: &Cluster) {
    for node in &cluster.nodes {
        wait_until(&format!("{} has a snapshot", node.name), || {
            let index = node.metric("konsul_raft_snapshot_index", "")?;
            ensure(index > 0.0, format!("index {index}"))
        });
    }
}

/// A host that lost its data restarts with the previous binary. The cluster rejects it and names the version to install, with which it is
/// admitted.
fn too_old_to_join(cluster: &Cluster, node: &Node, before: &Path) {
    node.terminate();
    node.wipe();
    node.install(before);
    node.start();
    node.wait_log(&["not admitted", "the cluster is at version", "install konsuld"]);
    node.kill9();
    node.wipe();
    node.install(&own_binary());
    node.start();
    cluster.wait_healthy();
    cluster.assert_digests_equal();
}

/// After finalizing the upgrade, the previous binary refuses to run with a member's data, and reports the reason.
fn too_old_to_run(cluster: &Cluster, before: &Path, own: &Path) {
    let node = &cluster.nodes[cluster.followers()[0]];
    node.terminate();
    node.install(before);
    node.start();
    assert_eq!(node.wait_exit().code(), Some(5), "an older program runs in a cluster that it does not understand");
    node.install(own);
    node.start();
    cluster.wait_healthy();
}

#[test]
#[ignore = "needs PREVIOUS_KONSULD, the konsuld of the version before; scripts/test upgrade builds it"]
fn static_peers_with_certificate_files_admit_an_agent_after_their_upgrade() {
    let (before, own) = (previous_binary(), own_binary());
    let cluster =
        Cluster::with(Options { nodes: 3, spare: 1, binary: Some(before.clone()), ..Options::static_peers() });
    let (first, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let writers = Writers::start(&cluster.addresses(), 3, "w");
    for node in &cluster.nodes[..2] {
        swap_binary(node, &own, false);
        cluster.wait_healthy();
    }
    let last = &cluster.nodes[2];
    last.terminate();
    let why = konsulctl::run_failing(first, "cluster generate-token --role agent");
    assert!(why.contains("n3 is not ready"), "{why}");
    last.install(&own);
    last.start();
    cluster.wait_healthy();

    agent.install(&own);
    own_certificates::remove_static_peers(agent);
    agents::join(agent, &agents::token_of(first));
    own_certificates::assert_serves(agent, "upgraded");

    for program in [&before, &own] {
        for node in &cluster.nodes {
            swap_binary(node, program, false);
            cluster.wait_healthy();
        }
    }
    own_certificates::assert_serves(agent, "again");
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w/", &writers.finish());
}

#[test]
#[ignore = "needs PREVIOUS_KONSULD, the konsuld of the version before; scripts/test upgrade builds it"]
fn an_upgrade_a_rollback_and_a_second_upgrade_under_load_lose_no_write() {
    let (before, own) = (previous_binary(), own_binary());
    let binary = Some(before.clone());
    let cluster = Cluster::with(Options { nodes: 3, raft: RAFT_CONFIG, binary, ..Options::static_peers() });
    rolling_upgrade(&cluster, "on", &own);
    let status = upgrade_status(&cluster.nodes[0]);
    assert!(
        status.cluster_version == PREVIOUS_VERSION && status.newest == VERSION_MAX && status.blocked.is_empty(),
        "{status:?}"
    );
    wait_snapshots(&cluster);
    rolling_upgrade(&cluster, "back", &before);
    wait_snapshots(&cluster);
    let first = &cluster.nodes[cluster.followers()[0]];
    swap_binary(first, &own, false);
    cluster.wait_healthy();
    // A host that lost its data joins again, while a node with the previous version leads.
    first.terminate();
    first.wipe();
    first.start();
    cluster.wait_healthy();
    if VERSION_MAX > PREVIOUS_VERSION {
        // The upgrade cannot be finalized while any node runs the previous version.
        assert_eq!(upgrade_status(first).blocked.len(), 2, "{:?}", upgrade_status(first));
        let why = konsulctl::run_failing(first, "upgrade finalize");
        assert!(why.contains("install the newer version there"), "{why}");
    }
    rolling_upgrade(&cluster, "on_again", &own);
    konsulctl::run_ok(first, "upgrade finalize");
    for node in &cluster.nodes {
        wait_until(&format!("{} is at the newest version", node.name), || {
            let status = upgrade_status(node);
            ensure(status.cluster_version == VERSION_MAX, format!("{status:?}"))
        });
    }
    konsulctl::run_ok(first, "cluster compare");
    if VERSION_MAX > PREVIOUS_VERSION {
        too_old_to_run(&cluster, &before, &own);
        too_old_to_join(&cluster, &cluster.nodes[cluster.followers()[0]], &before);
    }
}

#[test]
#[ignore = "needs PREVIOUS_KONSULD, the konsuld of the version before; scripts/test upgrade builds it"]
fn a_history_of_servers_with_both_versions_is_linearizable() {
    assert_linearizable_under_faults(Some(previous_binary()), |cluster| {
        let upgraded_count = rand::random_range(1..=2);
        println!("{upgraded_count} of 3 servers have this version");
        for node in &cluster.nodes[..upgraded_count] {
            swap_binary(node, &own_binary(), false);
            cluster.wait_healthy();
        }
    });
}

#[test]
#[ignore = "needs PREVIOUS_KONSULD, the konsuld of the version before; scripts/test upgrade builds it"]
fn a_follower_knows_the_reason_of_a_refusal_whichever_version_leads() {
    let cluster = Cluster::with(Options { nodes: 3, binary: Some(previous_binary()), ..Options::default() });
    let upgraded = &cluster.nodes[cluster.followers()[0]];
    swap_binary(upgraded, &own_binary(), false);
    cluster.wait_healthy();
    let lock = |node: &Node| {
        let session = ok(&send_as(node, "", "PUT /v1/session/create", r#"{"NodeChecks": []}"#));
        let operations = json!([{ "KV": { "Verb": "lock", "Key": "held", "Session": session["ID"] } }]);
        send_as(node, "", "PUT /v1/txn", &operations.to_string())
    };
    assert_eq!(lock(upgraded).status, 200);
    konsulctl::run_ok(upgraded, "kv put vault/a secret");
    konsulctl::run_ok(upgraded, "kv forget vault/ --recurse --always --yes");
    let check_all_nodes = || {
        for node in &cluster.nodes {
            assert_eq!(lock(node).header(REASON), Some("lock-held"), "{}", node.name);
            let refused = send_as(node, "", "DELETE /v1/kv/vault/a?undoable", "");
            assert_eq!(refused.header(REASON), Some("not-undoable"), "{}: {refused}", node.name);
        }
    };
    check_all_nodes();
    konsulctl::run_ok(upgraded, &format!("cluster transfer-leadership --to {}", upgraded.name));
    check_all_nodes();
}

#[test]
#[ignore = "needs PREVIOUS_KONSULD, the konsuld of the version before; scripts/test upgrade builds it"]
fn an_agent_and_a_linked_datacenter_of_the_previous_version_are_served() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let agent = &cluster.nodes[2];
    agent.install(&previous_binary());
    cluster.nodes[1].install(&previous_binary());
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(agent));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[1..2], None);
    dc1.link_to(&dc2);
    dc2.link_to(&dc1);
    ok(&agent.get("/v1/catalog/nodes?dc=dc2").unwrap());
    ok(&dc2.server().get("/v1/catalog/nodes?dc=dc1").unwrap());
}

#[test]
#[ignore = "needs PREVIOUS_KONSULD, the konsuld of the version before; scripts/test upgrade builds it"]
fn a_restore_into_the_previous_version_warns_of_another_datacenter() {
    // The previous version cannot restore an archive of a newer cluster version.
    let (binary, http) = (Some(previous_binary()), "datacenter = \"fra1\"\n");
    let source = Cluster::with(Options { nodes: 1, binary, http, ..Options::default() });
    swap_binary(&source.nodes[0], &own_binary(), false);
    source.wait_healthy();
    let archive = source.dir.join("fra1.kbs").display().to_string();
    konsulctl::run_ok(&source.nodes[0], &format!("snapshot save {archive}"));
    let target = Cluster::with(Options { nodes: 1, binary: Some(previous_binary()), ..Options::default() });
    let node = &target.nodes[0];
    let restore = format!("snapshot restore {archive} --allow-cluster-change");
    for option in ["--dry-run", "--yes"] {
        let printed = konsulctl::run_ok(node, &format!("{restore} {option}"));
        assert!(printed.contains("was fra1, and is dc1"), "{printed}");
    }
}

#[test]
#[ignore = "needs PREVIOUS_KONSULD, the konsuld of the version before; scripts/test upgrade builds it"]
fn restores_before_and_after_the_upgrade_is_finalized_replay_from_one_archived_log() {
    let (before, own) = (previous_binary(), own_binary());
    let cluster = Cluster::with(Options { nodes: 3, binary: Some(before), ..Options::default() });
    let node = &cluster.nodes[0];
    let [file, place] = ["own.kbs", "backups"].map(|name| cluster.dir.join(name).display().to_string());
    konsulctl::run_ok(node, "kv put color archived");
    konsulctl::run_ok(node, &format!("snapshot save {file}"));
    konsulctl::run_ok(node, &format!("snapshot follow --to {place} --once"));
    let mut indexes = Vec::new();
    let mut restore = || {
        konsulctl::run_ok(node, "kv put color later");
        konsulctl::run_ok(node, &format!("snapshot restore {file} --yes"));
        cluster.assert_digests_equal();
        indexes.push(node.status().unwrap().node.applied_index);
        konsulctl::run_ok(node, &format!("snapshot follow --to {place} --once"));
    };
    for next in &cluster.nodes {
        restore();
        swap_binary(next, &own, true);
        cluster.wait_healthy();
    }
    restore();
    konsulctl::run_ok(node, "upgrade finalize");
    restore();
    restore();
    for index in indexes {
        assert_eq!(konsulctl::run_ok(node, &format!("snapshot get {place} color --at-index {index}")), "archived");
    }
}
