//! Members that leave, are removed, lose and regain their votes, or move. Requested changes are made, except for those that would stop the
//! cluster.

use crate::faults::pause::{NONE, Shared, StopsClients, client};
use crate::support::members::{call, member, wait_audited, wait_members};
use crate::support::node::own_binary;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Reply, Writers, check_writes, wait_until};
use bytes::Bytes;
use konsul_api::audit::AuditRow;
use konsul_api::cluster::{ClusterStatus, ErrorResponse, MembershipResponse};
use konsul_replication::peer::CallError;
use konsul_replication::tls::{PeerTls, TlsConfig, TlsVersion};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// Exit code of a removed node. A restart would not help.
const EXIT_REMOVED: Option<i32> = Some(3);
/// Exit code of a node under a service manager that has left the cluster as it was asked to.
const EXIT_LEFT: Option<i32> = Some(4);

/// Requests a change of the membership.
pub(crate) fn request_change(node: &Node, what: &str, body: &str) -> Reply {
    node.client().request("POST", &format!("/v1/cluster/{what}"), body.as_bytes()).unwrap()
}

fn expect_ok(reply: &Reply) -> MembershipResponse {
    assert_eq!(reply.status, 200, "{reply}");
    reply.json()
}

fn error_text(reply: &Reply, status: u16) -> String {
    assert_eq!(reply.status, status, "{reply}");
    let response: ErrorResponse = reply.json();
    response.error
}

/// Connects to `to` with the id, the name and the certificate of `node`.
fn call_as(cluster: &Cluster, node: &Node, id: u64, to: &Node) -> Result<Bytes, CallError> {
    let file = |end: &str| cluster.dir.join(format!("{}.{end}", node.name));
    let (cert_file, key_file, ca_file) = (file("pem"), file("key"), cluster.dir.join("ca.pem"));
    let tls = PeerTls::open(TlsConfig { cert_file, key_file, ca_file, min_version: TlsVersion::V1_3 }).unwrap();
    call(tls, &node.name, id, to)
}

/// Returns a program that runs konsuld as if a service manager had started it.
fn service_wrapper(cluster: &Cluster) -> PathBuf {
    let program = cluster.dir.join("served");
    let script = format!("#!/bin/sh\nNOTIFY_SOCKET=/nowhere exec {} \"$@\"\n", own_binary().display());
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    program
}

/// Checks that the node stops by itself and logs the reason, also after a restart.
fn assert_ends_as_removed(node: &Node) {
    assert_eq!(node.wait_exit().code(), EXIT_REMOVED, "{}", node.name);
    node.wait_log(&["was removed from the cluster and stops"]);
    node.start();
    assert_eq!(node.wait_exit().code(), EXIT_REMOVED, "{} was started again", node.name);
}

#[test]
fn a_leader_leaves_under_load_and_no_request_fails() {
    let cluster = Cluster::start(5);
    let leader = cluster.leader();
    let shared =
        Arc::new(Shared { stop: AtomicBool::new(false), done: AtomicU64::new(0), restarting: AtomicUsize::new(NONE) });
    let _ended = StopsClients(Arc::clone(&shared));
    let clients = (0..8).map(|number| {
        let (nodes, shared) = (cluster.addresses(), Arc::clone(&shared));
        std::thread::spawn(move || client(&nodes, number, &shared))
    });
    let clients: Vec<_> = clients.collect();
    let progress = |more: u64| {
        let before = shared.done.load(Ordering::SeqCst);
        wait_until(&format!("{more} more requests"), || {
            let now = shared.done.load(Ordering::SeqCst) - before;
            ensure(now >= more, format!("{now} more"))
        });
    };
    progress(100);
    // From now on, the node may close its connections, as in a restart.
    shared.restarting.store(leader, Ordering::SeqCst);
    let response = expect_ok(&request_change(&cluster.nodes[leader], "leave", ""));
    assert_eq!((response.name.as_str(), response.voters), (cluster.nodes[leader].name.as_str(), 4));
    progress(100);
    assert_eq!(cluster.nodes[leader].wait_exit().code(), EXIT_REMOVED);
    progress(100);
    shared.stop.store(true, Ordering::SeqCst);
    let results: Vec<_> = clients.into_iter().map(|client| client.join().unwrap()).collect();
    let failures: Vec<&String> = results.iter().flat_map(|(failures, _)| failures).collect();
    let longest = results.iter().map(|(_, longest)| *longest).max().unwrap();
    println!("{} requests, the longest took {} ms", shared.done.load(Ordering::SeqCst), longest.as_millis());
    assert!(failures.is_empty(), "{} requests failed: {failures:#?}", failures.len());
    wait_members(&cluster.running().collect::<Vec<_>>(), 4, 0);
    cluster.assert_digests_equal();
}

#[test]
fn a_node_removed_while_running_stops_and_stays_stopped() {
    let cluster = Cluster::start_static(5);
    let storm = Writers::start(&[cluster.nodes[cluster.leader()].http], 2, "w");
    let gone = &cluster.nodes[cluster.followers()[0]];
    let other = &cluster.nodes[cluster.followers()[1]];
    let id = gone.status().unwrap().node.id;
    let response = expect_ok(&request_change(other, "remove", &format!("{{\"node\":\"{}\"}}", gone.name)));
    assert_eq!(
        (response.id, response.done, response.already, response.voters, response.failure_tolerance),
        (id, true, false, 4, 1)
    );
    assert_ends_as_removed(gone);
    // The id remains known as removed, but the name no longer belongs to a member.
    assert!(expect_ok(&request_change(other, "remove", &format!("{{\"node\":\"{id}\"}}"))).already);
    assert!(
        error_text(&request_change(other, "promote", &format!("{{\"node\":\"{id}\"}}")), 404).contains("no member")
    );
    assert!(
        error_text(&request_change(other, "remove", &format!("{{\"node\":\"{}\"}}", gone.name)), 404)
            .contains("no member")
    );
    // With an empty data directory, it joins again under another id.
    gone.wipe();
    gone.start();
    wait_until("it votes again under another id", || {
        let status = other.status()?;
        let member = member(&status, &gone.name).ok_or("it is no member")?;
        ensure(member.voter && member.id != id, format!("{member:?}"))
    });
    // The certificate admitted the node. The audit row informs operators, who can replace the CA to prevent that.
    let joined = wait_audited(other, "join", &[&gone.name, "by its certificate", "ok"]);
    assert!(!joined.node.is_empty() && joined.node != gone.name, "it names the node that let it in: {joined:?}");
    storm.wait_progress(20);
    cluster.wait_healthy();
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &storm.finish());
    cluster.assert_digests_equal();
}

#[test]
fn a_removal_that_would_stop_the_cluster_is_refused_and_one_that_weakens_it_needs_force() {
    let cluster = Cluster::start(3);
    let (one, two) = (&cluster.nodes[cluster.followers()[0]], &cluster.nodes[cluster.followers()[1]]);
    let node = |node: &Node, force: bool| format!("{{\"node\":\"{}\",\"force\":{force}}}", node.name);
    for what in ["leave", "remove", "demote"] {
        let why = error_text(&request_change(one, what, &node(two, false)), 409);
        assert!(why.contains("2 voters would be left") && why.contains("--force"), "{what}: {why}");
    }
    // One node has just stopped, so the other one is needed.
    two.kill9();
    let text = error_text(&request_change(one, "remove", &node(one, true)), 409);
    assert!(text.contains("the cluster would stop"), "{text}");
    let text = error_text(&request_change(one, "demote", &node(one, true)), 409);
    assert!(text.contains("1 answers but 2 have to") && text.contains(&two.name), "{text}");
    let text = error_text(&request_change(one, "leave", &node(two, false)), 409);
    assert!(text.contains("does not answer") && text.contains("cluster remove"), "{text}");
    // The dead node can be removed, because the cluster survives no more failures with it than without it.
    assert_eq!(expect_ok(&request_change(one, "remove", &node(two, false))).voters, 2);
    wait_members(&[one], 2, 0);
    // After it returns, it learns that it was removed, and stops.
    two.start();
    assert_ends_as_removed(two);
    // The service manager must not report a node as failed that was asked to leave. After a restart, the node learns that it was removed.
    one.terminate();
    one.install(&service_wrapper(&cluster));
    one.start();
    wait_members(&[one], 2, 0);
    assert_eq!(expect_ok(&request_change(one, "leave", "")).voters, 1);
    assert_eq!(one.wait_exit().code(), EXIT_LEFT);
    one.install(&own_binary());
    one.start();
    assert_ends_as_removed(one);
    // The last voter cannot leave.
    let leader = &cluster.nodes[cluster.leader()];
    let text = error_text(&request_change(leader, "leave", "{\"force\":true}"), 409);
    assert!(text.contains("the only voter"), "{text}");
    assert!(leader.client().put("still", "", b"here").unwrap().is_true());
}

#[test]
fn a_voter_that_is_demoted_stays_a_learner_until_it_is_promoted() {
    let cluster = Cluster::start(3);
    let leader = &cluster.nodes[cluster.leader()];
    let other = &cluster.nodes[cluster.followers()[0]];
    let body = format!("{{\"node\":\"{}\",\"force\":true}}", leader.name);
    // This node is the leader, so leadership moves first.
    let response = expect_ok(&request_change(other, "demote", &body));
    assert_eq!((response.voters, response.failure_tolerance, response.already), (2, 0, false));
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    wait_members(&all, 2, 1);
    assert!(expect_ok(&request_change(other, "demote", &body)).already);
    assert_ne!(other.status().unwrap().leader.unwrap().name, leader.name);
    // The learner is caught up and stable, but autopilot does not promote it, not even under another leader.
    assert!(leader.client().put("a", "", b"b").unwrap().is_true());
    other.client().request("PUT", "/v1/cluster/transfer-leadership", b"").unwrap();
    for _ in 0..20 {
        wait_members(&[other], 2, 1);
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    let response = expect_ok(&request_change(leader, "promote", &format!("{{\"node\":\"{}\"}}", leader.name)));
    assert_eq!((response.done, response.voters, response.pending), (true, 3, None));
    assert!(expect_ok(&request_change(leader, "promote", &format!("{{\"node\":\"{}\"}}", leader.name))).already);
    cluster.wait_healthy();
    cluster.assert_digests_equal();
}

#[test]
fn a_node_that_moved_announces_its_address_and_keeps_its_id_and_vote() {
    let mut cluster = Cluster::start(3);
    let before = cluster.wait_healthy();
    let storm = Writers::start(&[cluster.nodes[cluster.leader()].http], 2, "w");
    let at = cluster.followers()[0];
    cluster.nodes[at].terminate();
    // No other node is changed or restarted.
    cluster.move_node(at, &[]);
    cluster.nodes[at].start();
    wait_until("the others know where it is", || {
        let leader = &cluster.nodes[cluster.leader()];
        let status = leader.status()?;
        let member = member(&status, &cluster.nodes[at].name).ok_or("it is no member")?;
        ensure(member.rpc.starts_with(&cluster.other_address(at + 1).to_string()), format!("{member:?}"))
    });
    cluster.wait_moved();
    let after = cluster.wait_healthy();
    let ids = |status: &ClusterStatus| status.members.iter().map(|m| (m.id, m.voter)).collect::<Vec<_>>();
    assert_eq!(ids(&after), ids(&before));
    // The node can lead at its new address.
    let name = cluster.nodes[at].name.clone();
    let body = format!("{{\"to\":\"{name}\"}}");
    let moved = cluster.nodes[at].client().request("PUT", "/v1/cluster/transfer-leadership", body.as_bytes()).unwrap();
    assert_eq!(moved.status, 200, "{moved}");
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &storm.finish());
    cluster.assert_digests_equal();
}

#[test]
fn two_nodes_that_moved_at_once_find_each_other_through_the_third() {
    let mut cluster = Cluster::start(3);
    cluster.wait_healthy();
    let (leader, followers) = (cluster.leader(), cluster.followers());
    // The node that stays lacks a write. So it cannot become the leader, which would hear both greetings.
    cluster.nodes[followers[1]].terminate();
    assert!(cluster.nodes[leader].client().put("a", "", b"kept").unwrap().is_true());
    for at in [followers[0], leader] {
        cluster.nodes[at].kill9();
        cluster.move_node(at, &[]);
    }
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_moved();
    cluster.assert_digests_equal();
}

#[test]
fn a_cluster_reconnects_after_all_addresses_changed() {
    let mut cluster = Cluster::start_static(3);
    assert!(cluster.nodes[0].client().put("a", "", b"kept").unwrap().is_true());
    cluster.nodes.iter().for_each(Node::terminate);
    // Like an operator, the test changes all addresses, and updates every configuration.
    for at in 0..3 {
        let others: Vec<usize> = (0..3).filter(|other| *other != at).collect();
        cluster.move_node(at, &others);
    }
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_moved();
    for node in &cluster.nodes {
        let reply = node.get("/v1/kv/a?raw&consistent").unwrap();
        assert_eq!((reply.status, reply.body.as_slice()), (200, &b"kept"[..]), "{}", node.name);
    }
    cluster.assert_digests_equal();
}

#[test]
fn a_node_removed_while_offline_learns_of_its_removal_when_it_returns() {
    let cluster = Cluster::start_static(5);
    let away = &cluster.nodes[cluster.followers()[0]];
    let id = away.status().unwrap().node.id;
    away.kill9();
    let leader = &cluster.nodes[cluster.leader()];
    let body = format!("{{\"node\":\"{}\"}}", away.name);
    assert_eq!(expect_ok(&request_change(leader, "remove", &body)).voters, 4);
    let others: Vec<&Node> = cluster.running().collect();
    wait_members(&others, 4, 0);
    // Every member refuses the removed node at once, even one that has restarted and does not remember the time of the removal.
    others[0].kill9();
    others[0].start();
    wait_members(&others, 4, 0);
    for other in &others {
        let refused = call_as(&cluster, away, id, other).unwrap_err();
        let why = std::error::Error::source(&refused).map(ToString::to_string).unwrap_or_default();
        assert!(format!("{refused:?}").contains("Retired"), "{}: {refused}: {why}", other.name);
    }
    away.start();
    // According to its own log, it is one of five voters. The other nodes reject it.
    assert_ends_as_removed(away);
    let status = leader.status().unwrap();
    assert_eq!((status.members.len(), status.has_quorum), (4, true));
    cluster.assert_digests_equal();
}

/// Returns a stopped node like the clone of a virtual machine: the same data, key, name and configuration, but another address.
pub(crate) fn clone_member(cluster: &Cluster, member: &Node) -> Node {
    member.terminate();
    let copy = cluster.extra_node(90, "");
    fs::create_dir(copy.data_dir.parent().unwrap()).unwrap();
    let copied = Command::new("cp").arg("-a").args([&member.data_dir, &copy.data_dir]).status().unwrap();
    assert!(copied.success());
    let config = fs::read_to_string(&member.config).unwrap();
    let config = config.replace(member.data_dir.to_str().unwrap(), copy.data_dir.to_str().unwrap());
    fs::write(&copy.config, config.replace(&format!("{}:", member.http.ip()), &format!("{}:", copy.http.ip())))
        .unwrap();
    member.start();
    cluster.wait_healthy();
    copy
}

#[test]
fn a_clone_of_a_member_is_rejected_and_the_original_stays_a_member() {
    let cluster = Cluster::start(3);
    let member = &cluster.nodes[cluster.followers()[0]];
    let copy = clone_member(&cluster, member);
    // Now the disk of the clone also looks like one that was reset, with which a node joins again.
    assert!(member.client().put("newer", "", b"than the clone").unwrap().is_true());
    let before = cluster.wait_healthy();

    // The two detections race, so one start would seldom show a fault.
    for _ in 0..10 {
        copy.start();
        assert_eq!(copy.wait_exit().code(), EXIT_REMOVED);
    }
    let audit: Vec<AuditRow> = member.get("/v1/cluster/audit").unwrap().json();
    assert!(audit.iter().all(|row| row.event != "member.rejoin"), "{audit:#?}");
    copy.wait_log(&["another process with the identity of node", &member.name]);
    let row = wait_audited(member, "member.duplicate", &[&member.name, &copy.http.ip().to_string(), "refused"]);
    assert!(row.outcome.contains(&member.http.ip().to_string()), "it names where the first one is: {row:?}");
    let seen = cluster.nodes.iter().map(|node| node.metric("konsul_duplicate_processes_total", "").unwrap());
    assert!(seen.sum::<f64>() >= 1.0);
    let after = cluster.wait_healthy();
    assert_eq!(
        after.members.iter().map(|m| &m.rpc).collect::<Vec<_>>(),
        before.members.iter().map(|m| &m.rpc).collect::<Vec<_>>()
    );
}
