//! A fault that only a follower or an agent itself can observe reaches the verdict of the leader.

use crate::faults::progress::{
    LARGE, Role, assign_role, put_repeatedly, server_of, wait_reported, wait_restart_refused,
};
use crate::support::agents::{self, addresses, wait_ready};
use crate::support::stopped_threads::StoppedThreads;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, konsulctl, net, skip, wait_until};
use konsul_api::problems::Problems;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::net::UdpSocket;
use std::time::Duration;
use std::{fs, thread};

fn wait_status_begins_with(node: &Node, headline: &str) {
    wait_until(&format!("the status begins with {headline:?}"), || {
        let shown = String::from_utf8(konsulctl::run(node, "status").stdout).unwrap();
        ensure(shown.strip_prefix("Status").is_some_and(|rest| rest.trim_start().starts_with(headline)), &shown)
    });
}

fn use_up_descriptors(host: &Node) {
    let pid = Pid::from_raw(host.process_id().try_into().unwrap());
    prlimit(pid, Resource::Nofile, Rlimit { current: Some(8), maximum: Some(1_024) }).unwrap();
}

fn assert_is_no_reserve(leader: &Node, follower: &Node, fault: &str) {
    wait_status_begins_with(leader, &format!("{} {fault}", follower.name));
    wait_reported(leader, follower);
    wait_restart_refused(leader, follower);
    let (code, reasons) = follower.ready().unwrap();
    assert!(code == 503 && reasons.iter().any(|reason| reason.contains(fault)), "{reasons:?}");
}

#[test]
fn a_follower_without_its_data_directory_or_its_dns_thread_is_named_and_is_no_reserve() {
    let cluster = agents::agents(3, 1);
    let at = assign_role(&cluster, Role::Follower);
    let (leader, follower) = (&cluster.nodes[cluster.leader()], &cluster.nodes[at]);
    let stopped = StoppedThreads::named(follower.process_id(), "dns-agents");
    assert_is_no_reserve(leader, follower, "does not answer the DNS queries of agents");
    wait_until("the agent leaves it", || ensure(server_of(&cluster) != at, "it stays"));
    drop(stopped);
    wait_status_begins_with(leader, "Everything works");
    fs::rename(&follower.data_dir, cluster.dir.join("moved")).unwrap();
    assert_is_no_reserve(leader, follower, "has lost its data directory");
}

#[test]
fn a_server_whose_address_matches_nothing_is_named_and_stays_a_reserve() {
    let cluster = Cluster::start(3);
    let follower = &cluster.nodes[cluster.followers()[0]];
    follower.terminate();
    follower.replace_in_config("[node]\n", "[node]\naddress = \"absent7\"\n");
    follower.start();
    wait_status_begins_with(
        &cluster.nodes[cluster.leader()],
        &format!("{} finds no address for the catalog", follower.name),
    );
    assert_eq!(cluster.wait_healthy().failure_tolerance, 1);
}

#[test]
fn a_follower_that_cannot_serve_http_is_named() {
    let cluster = Cluster::start(3);
    let (leader, follower) = (&cluster.nodes[cluster.leader()], &cluster.nodes[cluster.followers()[0]]);
    let stopped = StoppedThreads::named(follower.process_id(), "probes");
    wait_status_begins_with(leader, &format!("{} does not accept HTTP connections", follower.name));
    drop(stopped);
    use_up_descriptors(follower);
    wait_status_begins_with(leader, &format!("{} refuses connections of clients", follower.name));
}

#[test]
fn the_headline_names_the_wrong_address_and_the_dead_recursor_of_an_agent_until_they_are_corrected() {
    let cluster = agents::agents(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let correct = fs::read_to_string(&agent.config).unwrap();
    agent.terminate();
    agent.replace_in_config("[node]\n", "[node]\naddress = \"absent7\"\n");
    agent.replace_in_config("[dns]\n", &format!("[dns]\nrecursors = [\"{}:5353\"]\n", agent.http.ip()));
    agent.start();
    wait_ready(agent);
    assert!(addresses(agent, "example.test.").is_err());
    let faults = "keeps its former address in the catalog and has no working DNS recursor";
    wait_status_begins_with(server, &format!("{} {faults}", agent.name));
    let report = String::from_utf8(konsulctl::run(agent, "doctor").stdout).unwrap();
    assert!(report.contains("absent7") && report.contains(":5353"), "{report}");
    agents::wait_status(server, agent, "serfHealth", "passing");
    agent.terminate();
    fs::write(&agent.config, correct).unwrap();
    agent.start();
    wait_status_begins_with(server, "Everything works");
}

#[test]
fn the_headline_names_an_agent_whose_threads_have_stopped_or_whose_descriptors_are_used_up() {
    let cluster = agents::agents(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    agents::register(agent, &serde_json::json!({ "Name": "web" }));
    let stopped = ["dns", "http"].map(|name| StoppedThreads::named(agent.process_id(), name));
    let faults = "does not answer DNS queries and does not answer HTTP requests";
    wait_status_begins_with(server, &format!("{} {faults}", agent.name));
    assert_eq!(agent.ready().unwrap().0, 503);
    drop(stopped);
    wait_status_begins_with(server, "Everything works");
    use_up_descriptors(agent);
    wait_status_begins_with(server, &format!("{} refuses connections of clients", agent.name));
}

#[test]
fn the_headline_names_an_agent_whose_own_network_drops_large_packets() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = agents::with_agent(Options { nodes: 1, net: true, ..Options::default() });
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    cluster.net().add_host_rule(
        1,
        "filter hook input",
        &format!("ip saddr {} meta length > 1400 drop", net::address(2)),
    );
    let _writes = put_repeatedly(agent, Duration::from_millis(500), "/v1/kv/large".to_owned(), &LARGE);
    wait_status_begins_with(server, &format!("{} loses its connections to all servers", agent.name));
}

#[test]
fn a_node_whose_default_dns_port_is_taken_is_named_only_if_it_has_the_default_http_address() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::prepare(Options { nodes: 1, net: true, ..Options::default() });
    let node = &cluster.nodes[0];
    let take_port = || {
        cluster.net().enter(1);
        UdpSocket::bind("127.0.0.1:8600").unwrap()
    };
    let _other_process = thread::scope(|scope| scope.spawn(take_port).join().unwrap());
    cluster.init_and_join();
    node.wait_log(&["this node serves no DNS"]);
    wait_status_begins_with(node, "Everything works");
    node.terminate();
    node.replace_in_config(":8500\"]", ":8500\", \"127.0.0.1:8500\"]");
    node.start();
    wait_status_begins_with(node, "n1 serves no DNS");
    wait_ready(node);
}

#[test]
fn a_follower_that_accepts_no_connections_does_not_claim_that_the_cluster_has_no_leader() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, ..Options::default() });
    let (leader, at) = (&cluster.nodes[cluster.leader()], cluster.followers()[0]);
    cluster.net().add_host_rule(at + 1, "filter hook input", "tcp dport 8300 drop");
    let expected = format!("{} has no contact with the leader {}", cluster.nodes[at].name, leader.name);
    wait_until(&expected, || {
        let reply = cluster.nodes[at].get("/v1/cluster/problems?stale").map_err(|error| error.to_string())?;
        ensure(reply.status == 200 && reply.json::<Problems>().headline.starts_with(&expected), reply.to_string())
    });
}
