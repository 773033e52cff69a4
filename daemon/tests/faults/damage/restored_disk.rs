//! Disks that are restored to an older state, for example from a snapshot of a virtual machine. Such a node recovers by itself, and never
//! shows its old state to clients.

use crate::support::cluster::Formation;
use crate::support::members::wait_audited;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Timing, konsulctl, net, skip, wait_until};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Snapshots are built frequently and the log is purged, so the entries that the node lacks are no longer in the log.
const RAFT_CONFIG: &str = "snapshot_entries = 20\nkeep_entries = 5\ncompare_interval = \"0s\"";
const KEYS: usize = 40;

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success(), "copy {} to {}", from.display(), to.display());
}

/// Saves the disk content of a stopped node.
fn save(cluster: &Cluster, node: &Node) -> PathBuf {
    let saved = cluster.dir.join(format!("{}.saved", node.name));
    copy(&node.data_dir, &saved);
    saved
}

fn restore_disk(node: &Node, saved: &Path) {
    node.wipe();
    copy(saved, &node.data_dir);
    std::fs::remove_dir_all(saved).unwrap();
}

fn write(node: &Node, prefix: &str) {
    let mut client = node.client();
    (0..KEYS).for_each(|n| assert!(client.put(&format!("{prefix}/{n}"), "", b"v").unwrap().is_true()));
}

/// Saves the disk of a stopped node, and restarts the node, which then acknowledges further writes. Finally restores the old disk.
fn lose_progress(cluster: &Cluster, node: &Node, prefix: &str, before_writing: impl FnOnce()) {
    node.terminate();
    let saved = save(cluster, node);
    node.start();
    cluster.wait_healthy();
    before_writing();
    write(node, prefix);
    cluster.assert_digests_equal();
    node.terminate();
    restore_disk(node, &saved);
}

/// Waits until the node is ready, and checks that it has caught up by then.
fn assert_recovers(node: &Node, prefix: &str) {
    let last = format!("/v1/kv/{prefix}/{}?raw&stale", KEYS - 1);
    wait_until(&format!("{} comes back", node.name), || {
        let (code, reasons) = node.ready()?;
        ensure(code == 200, format!("{reasons:?}"))
    });
    let reply = node.get(&last).unwrap();
    assert_eq!(reply.status, 200, "{} is ready and shows what it held before: {reply}", node.name);
}

fn id(node: &Node) -> u64 {
    node.status().unwrap().node.id
}

#[test]
fn a_follower_or_leader_with_a_restored_disk_joins_again_by_itself() {
    let cluster = Cluster::with(Options { nodes: 3, raft: RAFT_CONFIG, ..Options::default() });
    let follower = &cluster.nodes[cluster.followers()[0]];
    let before = id(follower);
    lose_progress(&cluster, follower, "follower", || {});
    follower.start();
    assert_recovers(follower, "follower");
    follower.wait_log(&["reset to an older state", "log index"]);
    cluster.wait_healthy();
    assert!(id(follower) > before, "it votes under its old id {before}");

    let leader = &cluster.nodes[cluster.leader()];
    let before = id(leader);
    lose_progress(&cluster, leader, "leader", || {
        if cluster.nodes[cluster.leader()].name != leader.name {
            konsulctl::run_ok(leader, &format!("cluster transfer-leadership --to {}", leader.name));
        }
    });
    leader.start();
    assert_recovers(leader, "leader");
    cluster.wait_healthy();
    assert!(id(leader) > before, "it votes under its old id {before}");

    // After their restart, the other nodes do not remember what this node acknowledged. They treat it like a follower that was away for
    // long.
    let forgotten = &cluster.nodes[cluster.followers()[0]];
    lose_progress(&cluster, forgotten, "forgotten", || {});
    let others: Vec<&Node> = cluster.nodes.iter().filter(|node| node.name != forgotten.name).collect();
    others.iter().for_each(|node| node.kill9());
    others.iter().for_each(|node| node.start());
    cluster.leader_among(&others);
    forgotten.start();
    assert_recovers(forgotten, "forgotten");
    cluster.wait_healthy();
    cluster.assert_digests_equal();
}

#[test]
fn a_token_joined_server_with_a_restored_disk_rejoins_with_a_certificate_for_its_new_id() {
    let own = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 5, raft: RAFT_CONFIG, formation: own, ..Options::default() });
    for node in &cluster.nodes {
        node.start();
        node.wait_joinable();
    }
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    let node = &cluster.nodes[cluster.followers()[0]];
    let before = id(node);
    lose_progress(&cluster, node, "k", || {});
    node.start();
    assert_recovers(node, "k");
    let status = cluster.wait_healthy();
    assert!(id(node) > before && status.members.len() == 5, "{status:?}");
    let audit = konsulctl::run_ok(node, "audit --limit 1000");
    assert!(audit.lines().any(|line| line.contains("member.rejoin") && line.contains(&node.name)), "{audit}");
    assert!(!node.data_dir.join("rejoin-token").exists());
    cluster.assert_digests_equal();
}

#[test]
fn one_of_two_voters_with_a_restored_disk_catches_up_without_rejoining() {
    let cluster = Cluster::with(Options { nodes: 2, raft: RAFT_CONFIG, ..Options::default() });
    for (at, prefix) in [(cluster.followers()[0], "follower"), (cluster.leader(), "leader")] {
        let node = &cluster.nodes[at];
        let before = id(node);
        lose_progress(&cluster, node, prefix, || {});
        node.start();
        assert_recovers(node, prefix);
        cluster.wait_healthy();
        assert_eq!(id(node), before);
        write(node, "after");
        cluster.assert_digests_equal();
    }
}

#[test]
fn one_of_three_voters_rejoins_under_a_new_id_even_if_its_restored_disk_lists_only_two() {
    let cluster = Cluster::with(Options { nodes: 2, spare: 1, raft: RAFT_CONFIG, ..Options::static_peers() });
    let node = &cluster.nodes[cluster.followers()[0]];
    let before = id(node);
    lose_progress(&cluster, node, "k", || {
        cluster.spare[0].start();
        cluster.wait_healthy_of(&cluster.nodes.iter().chain(&cluster.spare).collect::<Vec<_>>());
    });
    // According to its own, outdated membership, the cluster could not do without this node.
    node.start();
    assert_recovers(node, "k");
    let status = cluster.wait_healthy_of(&cluster.nodes.iter().chain(&cluster.spare).collect::<Vec<_>>());
    assert!(id(node) > before, "it votes under its old id {before}: {status:?}");
}

/// The time for which a node waits for a member that does not answer. A busy machine can only extend it.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(1_500);

#[test]
fn a_restarted_leader_gives_no_vote_before_it_has_asked_every_member_about_its_disk() {
    let cluster = Cluster::with(Options { nodes: 3, timing: Timing::Lan, ..Options::default() });
    let at = cluster.leader();
    let (restarted, others) = (&cluster.nodes[at], cluster.nodes_except(&[at]));
    let [witness, candidate] = [others[0], others[1]];
    witness.pause();
    restarted.kill9();
    let began = Instant::now();
    restarted.start();
    cluster.leader_among(&[restarted, candidate]);
    assert!(began.elapsed() >= ANNOUNCE_TIMEOUT, "it voted without waiting for {}", witness.name);

    cluster.nodes.iter().for_each(Node::kill9);
    restarted.start();
    wait_until("the node answers", || restarted.status());
    let began = Instant::now();
    candidate.start();
    cluster.leader_among(&[restarted, candidate]);
    assert!(began.elapsed() >= ANNOUNCE_TIMEOUT, "it voted without waiting for the port of {} to open", witness.name);
}

#[test]
#[ignore = "relies on handshakes within 1.5 s; scripts/test quiet runs it"]
fn a_restored_disk_elects_the_newest_log_although_no_member_remembers_that_disk() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, timing: Timing::Lan, ..Options::default() });
    let [restored, witness, lagging] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    // Any of the three could campaign first.
    for round in 0..8 {
        restored.terminate();
        let saved = save(&cluster, restored);
        restored.start();
        cluster.wait_healthy();
        lagging.terminate();
        cluster.leader_among(&[restored, witness]);
        write(witness, &round.to_string());
        restored.kill9();
        witness.kill9();
        restore_disk(restored, &saved);
        let is_network_late = round % 2 == 1;
        let links = [(2, 3), (3, 2), (1, 2), (2, 1), (1, 3), (3, 1)];
        cluster.net().cut(if is_network_late { &links } else { &links[..2] });
        for node in [witness, lagging, restored] {
            node.start();
            wait_until("the node answers", || node.status());
        }
        if is_network_late {
            std::thread::sleep(ANNOUNCE_TIMEOUT);
            cluster.net().cut(&links[..2]);
        }
        assert_recovers(restored, &round.to_string());
        cluster.net().heal();
        cluster.wait_healthy();
    }
}

/// The keys that are written before each copy, and after the restore.
const OVERWRITTEN_KEYS: usize = 10;

fn set_all(node: &Node, value: &str) {
    for key in 0..OVERWRITTEN_KEYS {
        wait_until("a write", || {
            let reply =
                node.client().put(&format!("k/{key}"), "", value.as_bytes()).map_err(|error| error.to_string())?;
            ensure(reply.is_true(), reply.to_string())
        });
    }
}

/// Saves three disks one after the other, restores all, and starts the servers in this order. The last one starts after further writes.
/// `elections`: how many there are before the last disk is saved.
fn restore_all_disks(boot_order: [usize; 3], elections: usize) -> Cluster {
    let cluster = Cluster::with(Options { nodes: 3, raft: "compare_interval = \"0s\"", ..Options::default() });
    let mut saved = Vec::new();
    for (at, node) in cluster.nodes.iter().enumerate() {
        for _ in (0..elections).filter(|_| at == 2) {
            wait_until("another server leads", || {
                let reply = node.client().request("PUT", "/v1/cluster/transfer-leadership", b"{}");
                let reply = reply.map_err(|error| error.to_string())?;
                ensure(reply.status == 200, reply.to_string())
            });
        }
        (0..2).for_each(|_| set_all(node, &format!("before the copy of {}", node.name)));
        cluster.assert_digests_equal();
        node.terminate();
        saved.push(save(&cluster, node));
        node.start();
        cluster.wait_healthy();
    }
    cluster.nodes.iter().for_each(Node::kill9);
    cluster.nodes.iter().zip(&saved).for_each(|(node, saved)| restore_disk(node, saved));
    let [first, second, last] = boot_order.map(|at| &cluster.nodes[at]);
    first.start();
    second.start();
    set_all(first, "after the restore");
    last.start();
    wait_until(&format!("{} answers consistent reads", last.name), || {
        let reply = last.get("/v1/kv/k/0?raw&consistent").map_err(|error| error.to_string())?;
        assert!(reply.status >= 500 || reply.text() == "after the restore", "{}: {reply}", last.name);
        ensure(reply.status == 200, reply.to_string())
    });
    cluster.wait_healthy();
    cluster.assert_digests_equal();
    cluster
}

/// Only the orders in which the newest disk is the last overwrite entries. `KONSUL_TEST_QUIET_MACHINE=1` adds the other four.
#[test]
fn three_disks_that_were_saved_one_after_the_other_agree_again_in_every_boot_order() {
    let orders = [[0, 1, 2], [1, 0, 2], [0, 2, 1], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    let has_all = std::env::var_os("KONSUL_TEST_QUIET_MACHINE").is_some();
    std::thread::scope(|scope| {
        for boot_order in orders.into_iter().filter(|order| has_all || order[2] == 2) {
            scope.spawn(move || drop(restore_all_disks(boot_order, 0)));
        }
    });
}

#[test]
fn a_restored_disk_with_a_later_term_does_not_overwrite_what_the_majority_has_committed_since() {
    let cluster = restore_all_disks([0, 1, 2], 4);
    let [asked, newest] = [&cluster.nodes[0], &cluster.nodes[2]];
    wait_audited(asked, "member.rejoin", &[&newest.name, "committed writes", "were discarded"]);
    let wait_until_reported = |expected: bool| {
        wait_until(&format!("the status reports the loss: {expected}"), || {
            let found = asked.get("/v1/cluster/problems").map_err(|error| error.to_string())?.text();
            let text = format!("{} had committed writes that the cluster has lost", newest.name);
            ensure(found.contains(&text) == expected, found)
        });
    };
    wait_until_reported(true);
    std::fs::remove_file(newest.data_dir.join("discarded-writes")).unwrap();
    wait_until_reported(false);
}
