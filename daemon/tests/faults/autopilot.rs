//! Autopilot on real processes. Silent voters lose their votes when that is safe, and get them back when they return. New nodes get votes
//! when they are stable, and a server that shuts down gives up a surplus vote.

use crate::support::members::{wait_audited, wait_members};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Writers, check_writes, wait_until};
use konsul_api::operator::{AutopilotConfiguration, AutopilotHealth, AutopilotState, RaftConfiguration};
use std::time::{Duration, Instant};

const CONFIGURATION: &str = "/v1/operator/autopilot/configuration";

/// Starts a cluster with long timeouts. Each leader starts to measure again how long members were silent or stable, so a busy machine must
/// not cause
/// a change of leader.
fn stable_cluster(nodes: usize, spare: usize) -> Cluster {
    Cluster::with(Options { nodes, spare, ..Options::static_peers() })
}

fn configure(node: &Node, json: &str) {
    let reply = node.client().request("PUT", CONFIGURATION, json.as_bytes()).unwrap();
    assert!(reply.is_true(), "{reply}");
}

fn state(node: &Node) -> Result<AutopilotState, String> {
    let reply = node.client().get("/v1/operator/autopilot/state").map_err(|e| e.to_string())?;
    ensure(reply.status == 200, reply.to_string())?;
    Ok(reply.json())
}

fn health(node: &Node) -> Result<(u16, AutopilotHealth), String> {
    let reply = node.client().get("/v1/operator/autopilot/health").map_err(|e| e.to_string())?;
    ensure(reply.status == 200 || reply.status == 429, reply.to_string())?;
    Ok((reply.status, reply.json()))
}

fn raft(node: &Node) -> RaftConfiguration {
    let reply = node.client().get("/v1/operator/raft/configuration").unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    reply.json()
}

fn wait_voters(node: &Node, count: usize) {
    wait_until(&format!("{count} voters are left"), || {
        let now = node.status()?.members.iter().filter(|member| member.voter).count();
        ensure(now == count, format!("{now} voters"))
    });
}

#[test]
fn two_of_five_voters_are_demoted_while_down_and_promoted_with_the_same_ids_on_return() {
    let cluster = stable_cluster(5, 0);
    let leader = &cluster.nodes[cluster.leader()];
    let storm = Writers::start(&[leader.http], 2, "w");
    storm.wait_progress(20);
    let dead: Vec<&Node> = cluster.followers()[..2].iter().map(|at| &cluster.nodes[*at]).collect();
    let service =
        format!(r#"{{"Node":"{}","SkipNodeUpdate":true,"Service":{{"Service":"web","Port":80}}}}"#, dead[0].name);
    assert!(leader.client().request("PUT", "/v1/catalog/register", service.as_bytes()).unwrap().is_true());
    let ids = |node: &Node| node.status().unwrap().members.iter().map(|m| (m.id, m.name.clone())).collect::<Vec<_>>();
    let members = ids(leader);
    dead.iter().for_each(|node| node.kill9());
    wait_voters(leader, 3);
    assert_eq!(ids(leader), members, "they are still members");
    for node in &dead {
        wait_audited(leader, "member.demote", &["autopilot", &node.name]);
    }
    // Three voters survive the loss of one more. The third of three keeps its vote, however long it is silent.
    let third = cluster.followers().into_iter().map(|at| &cluster.nodes[at]).find(|node| node.is_running()).unwrap();
    third.kill9();
    storm.wait_progress(20);
    wait_until("autopilot says why it keeps its vote", || {
        let notes = state(leader)?.notes;
        ensure(
            notes.iter().any(|note| note.contains(&third.name) && note.contains("stays a voter")),
            format!("{notes:?}"),
        )
    });
    for node in dead.iter().chain([&third]) {
        node.start();
    }
    cluster.wait_healthy();
    assert_eq!(ids(leader), members, "they came back under other ids");
    let found = leader.get("/v1/catalog/service/web").unwrap().text();
    assert!(found.contains(&dead[0].name), "its service is gone: {found}");
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &storm.finish());
    cluster.assert_digests_equal();
}

#[test]
fn a_dead_voter_of_three_is_removed_only_if_min_quorum_is_two() {
    let cluster = Cluster::start(3);
    let leader = &cluster.nodes[cluster.leader()];
    let dead = &cluster.nodes[cluster.followers()[0]];
    dead.kill9();
    wait_until("it is dead for long enough to be removed", || {
        let notes = state(leader)?.notes;
        ensure(notes.iter().any(|note| note.contains("2 voters are fewer than 3")), format!("{notes:?}"))?;
        // With the timing of the tests, it counts as failed only after that time.
        let servers = health(leader)?.1.servers.unwrap_or_default();
        ensure(servers.iter().any(|server| server.serf_status == "failed"), format!("{servers:?}"))
    });
    let (code, unwell) = health(leader).unwrap();
    assert_eq!((code, unwell.healthy, unwell.failure_tolerance), (429, false, 0));
    let servers = unwell.servers.unwrap();
    let failed = servers.iter().find(|server| server.name == dead.name).unwrap();
    assert_eq!((failed.healthy, failed.serf_status.as_str(), failed.voter), (false, "failed", true));
    assert_eq!(leader.status().unwrap().members.len(), 3);
    // The remaining follower also accepts both requests: it forwards them to the leader.
    let other = cluster.running().find(|node| node.name != leader.name).unwrap();
    assert_eq!(health(other).unwrap().0, 429);
    configure(other, r#"{"MinQuorum":2}"#);
    wait_members(&[leader, other], 2, 1);
    assert!(leader.client().put("a", "", b"b").unwrap().is_true());
}

#[test]
fn a_surplus_voter_gives_up_its_vote_before_it_stops_and_gets_it_back_sooner_than_a_new_server() {
    let cluster = stable_cluster(4, 0);
    let stopped = &cluster.nodes[cluster.leader()];
    let other = &cluster.nodes[cluster.followers()[0]];
    configure(stopped, r#"{"ServerStabilizationTime":"1h"}"#);
    let votes = |raft: RaftConfiguration| raft.servers.into_iter().map(|s| (s.id, s.voter)).collect::<Vec<_>>();
    let before = votes(raft(other));
    stopped.terminate();
    wait_audited(other, "member.demote", &[&stopped.name, "shutting down"]);
    stopped.start();
    cluster.wait_healthy();
    assert_eq!(votes(raft(other)), before);
}

#[test]
fn any_three_of_five_servers_form_a_quorum_after_all_were_shut_down_together() {
    let cluster = stable_cluster(5, 0);
    std::thread::scope(|scope| cluster.nodes.iter().for_each(|node| drop(scope.spawn(|| node.terminate()))));
    let started: Vec<&Node> = cluster.nodes[..3].iter().collect();
    started.iter().for_each(|node| node.start());
    cluster.leader_among(&started);
}

#[test]
fn a_new_member_of_a_formed_cluster_is_promoted_when_it_is_stable() {
    let cluster = stable_cluster(3, 1);
    let leader = &cluster.nodes[cluster.leader()];
    configure(leader, r#"{"ServerStabilizationTime":"3s"}"#);
    let storm = Writers::start(&[leader.http], 2, "w");
    storm.wait_progress(50);
    let fourth = &cluster.spare[0];
    fourth.start();
    let joined = wait_until("it is a learner", || {
        let status = leader.status()?;
        let member = status.members.iter().find(|member| member.name == fourth.name).ok_or("it is no member")?;
        ensure(!member.voter, format!("{member:?}"))?;
        Ok(Instant::now())
    });
    wait_until("autopilot says what it waits for", || {
        let notes = state(leader)?.notes;
        ensure(
            notes.iter().any(|note| note.contains(&fourth.name) && note.contains("of 3000 ms")),
            format!("{notes:?}"),
        )
    });
    wait_members(&[leader, fourth], 4, 0);
    let waited = joined.elapsed();
    println!("it votes {} ms after it joined", waited.as_millis());
    assert!(waited >= Duration::from_millis(2_700), "promoted after {waited:?} already");
    let nodes: Vec<&Node> = cluster.nodes.iter().chain(&cluster.spare).collect();
    check_writes(&nodes, "w", &storm.finish());
}

#[test]
fn the_autopilot_configuration_survives_leader_changes_and_restarts() {
    let cluster = stable_cluster(3, 0);
    let read = |node: &Node| -> AutopilotConfiguration { node.client().get(CONFIGURATION).unwrap().json() };
    let follower = &cluster.nodes[cluster.followers()[0]];
    assert_eq!(read(follower), AutopilotConfiguration::default());
    configure(follower, r#"{"MinQuorum":3,"ServerStabilizationTime":"5s"}"#);
    let written = read(follower);
    assert_eq!((written.min_quorum, written.server_stabilization_time.as_str()), (3, "5s"));
    assert!(written.create_index > 0 && written.create_index == written.modify_index);
    let cas = |index: u64| {
        let path = format!("{CONFIGURATION}?cas={index}");
        follower.client().request("PUT", &path, br#"{"MinQuorum":4}"#).unwrap().text()
    };
    assert_eq!(cas(written.modify_index + 1), "false");
    assert_eq!(cas(written.modify_index), "true");
    cluster.nodes[cluster.leader()].terminate();
    let rest: Vec<&Node> = cluster.running().collect();
    cluster.leader_among(&rest);
    for node in rest {
        let now = read(node);
        assert_eq!((now.min_quorum, now.create_index), (4, written.create_index));
        assert!(now.modify_index > written.modify_index);
    }
}
