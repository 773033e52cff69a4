//! All servers are replaced by new ones with other names, as fast as an operator who waits for each vote can do it.

use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Writers, check_writes, joined_cluster, konsulctl, wait_until};
use konsul_api::problems::Problems;
use std::thread;
use std::time::Duration;

fn start_cluster() -> Cluster {
    let cluster = joined_cluster(Options { nodes: 3, spare: 3, ..Options::default() });
    konsulctl::run_ok(&cluster.nodes[0], "autopilot set --server-stabilization-time 3s");
    cluster
}

fn join_as_learner(new: &Node, member: &Node) {
    new.start();
    new.wait_joinable();
    let token = wait_until("a token", || {
        let output = konsulctl::run(member, "cluster generate-token");
        ensure(output.status.success(), format!("{output:?}")).map(|()| String::from_utf8(output.stdout).unwrap())
    });
    konsulctl::run_ok(new, &format!("cluster join {}", token.trim()));
    wait_until(&format!("{} is ready", new.name), || ensure(new.ready()?.0 == 200, "it is not"));
}

/// Returns as soon as the new server is ready, and says that it votes.
fn join(new: &Node, member: &Node) {
    join_as_learner(new, member);
    wait_until(&format!("{} votes", new.name), || {
        let status = new.status()?;
        let votes = status.members.iter().any(|member| member.name == new.name && member.voter);
        ensure(votes && new.ready()?.0 == 200, format!("{:?}", status.members))
    });
}

fn replace_one_by_one(replace: impl Fn(&Node, &Node, &Node)) {
    replace_all(|cluster| {
        for (at, (old, new)) in cluster.nodes.iter().zip(&cluster.spare).enumerate() {
            let member = if at == 0 { &cluster.nodes[2] } else { &cluster.spare[0] };
            replace(old, new, member);
        }
    });
}

/// Adds three servers, and then shuts the old ones down at this interval, without waiting for each to end.
fn add_three_and_stop_three(interval: Duration) {
    replace_all(|cluster| {
        cluster.spare.iter().for_each(|new| join(new, &cluster.nodes[0]));
        thread::scope(|scope| {
            for (position, old) in (0..).zip(&cluster.nodes) {
                scope.spawn(move || {
                    thread::sleep(interval * position);
                    old.terminate();
                });
            }
        });
    });
}

fn replace_all(replace: impl Fn(&Cluster)) {
    let cluster = start_cluster();
    let addresses: Vec<_> = cluster.nodes.iter().chain(&cluster.spare).map(|node| node.http).collect();
    let writers = Writers::start(&addresses, 4, "w");
    replace(&cluster);
    writers.wait_progress(50);
    let written = writers.finish();
    check_writes(&cluster.spare.iter().collect::<Vec<_>>(), "w/", &written);
    wait_until("the replaced servers are no problem", || {
        let reply = cluster.spare[0].get("/v1/cluster/problems").map_err(|error| error.to_string())?;
        let found: Problems = serde_json::from_slice(&reply.body).map_err(|error| error.to_string())?;
        let is_whole = (found.cluster.members, found.cluster.working, found.cluster.may_fail) == (3, 3, 1);
        ensure(is_whole && found.headline.starts_with("Everything works"), reply.text())
    });
    wait_until("autopilot agrees", || {
        let reply = cluster.spare[0].get("/v1/operator/autopilot/health").map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.text())
    });
    let shown = konsulctl::run_ok(&cluster.spare[0], "cluster status --wide");
    assert_eq!(shown.matches("replaced by a new server").count(), 3, "{shown}");
}

#[test]
fn each_server_is_stopped_before_its_successor_joins() {
    replace_one_by_one(|old, new, member| {
        old.kill9();
        join(new, member);
    });
}

#[test]
fn each_server_is_stopped_as_soon_as_its_successor_votes() {
    replace_one_by_one(|old, new, member| {
        join(new, member);
        old.kill9();
    });
}

#[test]
fn three_servers_are_added_and_the_old_ones_shut_down_together() {
    add_three_and_stop_three(Duration::ZERO);
}

#[test]
fn three_servers_are_added_and_the_old_ones_shut_down_at_intervals() {
    thread::scope(|scope| {
        for seconds in [2, 15, 60] {
            scope.spawn(move || {
                add_three_and_stop_three(Duration::from_secs(seconds));
            });
        }
    });
}

#[test]
fn three_servers_are_added_and_each_old_one_is_killed_when_the_last_has_lost_its_vote() {
    replace_all(|cluster| {
        cluster.spare.iter().for_each(|new| join(new, &cluster.nodes[0]));
        for old in &cluster.nodes {
            old.kill9();
            wait_until(&format!("{} has lost its vote", old.name), || {
                let members = cluster.spare[0].status()?.members;
                ensure(members.iter().any(|member| member.name == old.name && !member.voter), format!("{members:?}"))
            });
        }
    });
}

#[test]
fn the_old_servers_shut_down_together_before_the_new_ones_vote() {
    replace_all(|cluster| {
        konsulctl::run_ok(&cluster.nodes[0], "autopilot set --server-stabilization-time 1h");
        cluster.spare.iter().for_each(|new| join_as_learner(new, &cluster.nodes[0]));
        thread::scope(|scope| cluster.nodes.iter().for_each(|old| drop(scope.spawn(|| old.terminate()))));
    });
}

#[test]
fn the_only_holder_of_the_sealing_key_is_removed_only_by_force() {
    let cluster = joined_cluster(Options { nodes: 2, ..Options::default() });
    let [holder, other] = cluster.nodes.as_slice() else { panic!("two nodes") };
    other.terminate();
    // A server with a file of its own fetches no key.
    let keys = cluster.dir.join("other.key");
    let foreign = joined_cluster(Options { nodes: 1, ..Options::default() });
    std::fs::copy(foreign.nodes[0].data_dir.join("secrets/sealing.key"), &keys).unwrap();
    other.replace_in_config("[cluster]\n", &format!("[cluster]\nsealing_key_file = {keys:?}\n"));
    other.start();
    cluster.wait_healthy();
    for (node, command) in [(holder, "cluster leave"), (other, "cluster remove n1")] {
        let refusal = String::from_utf8(konsulctl::run(node, command).stderr).unwrap();
        assert!(refusal.contains("no member other than n1 has shown the sealing key"), "{refusal}");
    }
    konsulctl::run_ok(other, "cluster remove n1 --force");
}
