//! What the clients of a link get while the other datacenter is lost, or while an instance is about to stop.

use crate::support::agents::{addresses, join, register, token_of};
use crate::support::datacenters::{Datacenter, hosts, ok, wait_addresses};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, ctl, konsulctl, send_as, wait_until};
use konsul_api::catalog::SHUTDOWN_CHECK_ID;
use konsul_api::link::{DEFAULT_LINK_POLICY, LinkState};
use serde_json::json;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

const REMOTE_NAME: &str = "web.service.dc2.consul.";
const REMOTE_READ: &str = "GET /v1/health/service/web?dc=dc2&stale";
const EXECUTE: &str = "GET /v1/query/web/execute?stale";

/// Returns dc1, which has an agent, and dc2, which has an instance of `web`.
fn linked(cluster: &Cluster) -> (Datacenter<'_>, Datacenter<'_>) {
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(&cluster.nodes[1]));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[2..3], None);
    dc1.link_to(&dc2);
    dc2.register("web", "192.0.2.2", "passing");
    (dc1, dc2)
}

fn lose(own: &Datacenter<'_>, other: &Datacenter<'_>) {
    other.server().kill9();
    own.wait_link(other.name, Some(LinkState::Unreachable));
}

fn assert_query_finds(own: &Datacenter<'_>, address: &str) {
    for host in own.hosts() {
        assert_eq!(addresses(host, "web.query.consul.").unwrap(), [address], "{}", host.name);
        assert_eq!(ok(&send_as(host, "", EXECUTE, ""))["Nodes"][0]["Node"]["Address"], address, "{}", host.name);
    }
}

#[test]
fn an_agent_keeps_the_responses_of_a_lost_datacenter_when_its_server_restarts() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let (dc1, dc2) = linked(&cluster);
    let agent = dc1.agent.unwrap();
    let reads = || (0..1_100).map(|number| format!("GET /v1/health/service/{number}?dc=dc2&stale"));
    reads().for_each(|read| drop(ok(&send_as(agent, "", &read, ""))));
    wait_addresses(agent, REMOTE_NAME, &["192.0.2.2"]);
    lose(&dc1, &dc2);
    dc1.servers[0].terminate();
    dc1.servers[0].start();
    cluster.wait_healthy_of(&dc1.servers);
    dc1.wait_link("dc2", Some(LinkState::Unreachable));
    wait_until("the agent uses its server again", || {
        let reply = send_as(agent, "", "GET /v1/catalog/nodes?consistent", "");
        ensure(reply.status == 200, reply.to_string())
    });
    assert_eq!(addresses(dc1.server(), REMOTE_NAME), Err("SERVFAIL".to_owned()));
    for _repeated in 0..3 {
        assert_eq!(addresses(agent, REMOTE_NAME).unwrap(), ["192.0.2.2"]);
    }
    reads().for_each(|read| drop(ok(&send_as(agent, "", &read, ""))));
}

#[test]
fn the_addresses_of_a_lost_datacenter_keep_their_weights_also_if_each_reply_has_only_one() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    for host in &cluster.nodes[..2] {
        host.replace_in_config("[dns]\n", "[dns]\naddresses_max = 1\n");
    }
    let dc1 = Datacenter::form("dc1", &cluster.nodes[..1], Some(&cluster.nodes[1]));
    let dc2 = Datacenter::form("dc2", &cluster.nodes[2..3], None);
    dc1.link_to(&dc2);
    for (address, weight) in [("192.0.2.1", 1), ("192.0.2.9", 9)] {
        let weights = json!({ "Passing": weight, "Warning": 1 });
        register(dc2.server(), &json!({ "ID": address, "Name": "web", "Address": address, "Weights": weights }));
    }
    for host in dc1.hosts() {
        wait_addresses(host, REMOTE_NAME, &["192.0.2.9"]);
    }
    let assert_weighted = |host: &Node| {
        let light = (0..1_000).filter(|_| addresses(host, REMOTE_NAME).unwrap() == ["192.0.2.1"]).count();
        // Six standard deviations.
        assert!((43..=157).contains(&light), "{light} of 1,000 at {}", host.name);
    };
    lose(&dc1, &dc2);
    assert_weighted(dc1.server());
    assert_weighted(dc1.agent.unwrap());
    dc1.server().kill9();
    wait_addresses(dc1.agent.unwrap(), REMOTE_NAME, &["192.0.2.9"]);
    assert_weighted(dc1.agent.unwrap());
}

#[test]
fn an_agent_does_not_revive_an_instance_whose_failure_its_server_has_seen() {
    let cluster = hosts(Options { nodes: 4, ..Options::default() });
    let (dc1, dc2) = linked(&cluster);
    let (agent, other_agent) = (dc1.agent.unwrap(), &cluster.nodes[3]);
    join(other_agent, &token_of(dc1.server()));
    wait_addresses(agent, REMOTE_NAME, &["192.0.2.2"]);
    dc2.register("web", "192.0.2.2", "critical");
    wait_addresses(other_agent, REMOTE_NAME, &[]);
    lose(&dc1, &dc2);
    assert_eq!(addresses(agent, REMOTE_NAME), Err("SERVFAIL".to_owned()));
}

#[test]
fn a_new_policy_ends_the_earlier_responses_on_every_host_but_not_those_that_follow_it() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let (dc1, dc2) = linked(&cluster);
    dc2.register("db", "192.0.2.3", "passing");
    for host in dc1.hosts() {
        wait_addresses(host, REMOTE_NAME, &["192.0.2.2"]);
        ok(&send_as(host, "", REMOTE_READ, ""));
    }
    dc2.set_link_policy("dc1", &format!(r#"{DEFAULT_LINK_POLICY} service "web" {{ policy = "deny" }}"#));
    // Usually before a heartbeat has reported the policy.
    dc1.hosts().iter().for_each(|host| wait_addresses(host, "db.service.dc2.consul.", &["192.0.2.3"]));
    // The second of these heartbeats was sent after the change.
    let heartbeats = || dc2.server().metric("konsul_http_requests_total", "link/heartbeat");
    let before = heartbeats().unwrap_or_default();
    wait_until("dc1 knows the policy", || heartbeats().and_then(|now| ensure(now >= before + 2.0, now.to_string())));
    lose(&dc1, &dc2);
    for host in dc1.hosts() {
        assert_eq!(addresses(host, REMOTE_NAME), Err("SERVFAIL".to_owned()), "{}", host.name);
        // A host that has kept the response current has the empty list.
        let reply = send_as(host, "", REMOTE_READ, "");
        assert!(!reply.text().contains("192.0.2.2"), "{}: {reply}", host.name);
        assert_eq!(addresses(host, "db.service.dc2.consul.").unwrap(), ["192.0.2.3"], "{}", host.name);
    }
}

#[test]
fn the_error_of_a_failover_is_not_replaced_with_a_local_instance_that_has_failed() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let (dc1, dc2) = linked(&cluster);
    dc1.create_query("web", &json!({ "Datacenters": ["dc2"] }));
    dc1.register("web", "192.0.2.1", "passing");
    lose(&dc1, &dc2);
    assert_query_finds(&dc1, "192.0.2.1");
    dc1.register("web", "192.0.2.1", "critical");
    for host in dc1.hosts() {
        assert_eq!(send_as(host, "", EXECUTE, "").status, 500, "{}", host.name);
        assert_eq!(addresses(host, "web.query.consul."), Err("SERVFAIL".to_owned()), "{}", host.name);
    }
}

#[test]
fn a_drained_instance_is_used_only_if_no_datacenter_has_another_one() {
    let cluster = hosts(Options { nodes: 4, ..Options::default() });
    let (dc1, dc2) = linked(&cluster);
    let dc3 = Datacenter::form("dc3", &cluster.nodes[3..], None);
    dc1.link_to(&dc3);
    dc1.create_query("web", &json!({ "Datacenters": ["dc2", "dc3"] }));
    dc1.register("web", "192.0.2.1", "passing");
    dc3.register("web", "192.0.2.3", "passing");
    assert_query_finds(&dc1, "192.0.2.1");
    for (drained, expected) in [(&dc1, "192.0.2.2"), (&dc2, "192.0.2.3"), (&dc3, "192.0.2.1")] {
        let check = json!({ "CheckID": SHUTDOWN_CHECK_ID, "Name": "drain", "Status": "critical" });
        let body = json!({ "Node": "web", "Address": "192.0.2.9", "SkipNodeUpdate": true, "Check": check });
        ok(&send_as(drained.server(), "", "PUT /v1/catalog/register", &body.to_string()));
        assert_query_finds(&dc1, expected);
    }
    lose(&dc1, &dc3);
    assert_query_finds(&dc1, "192.0.2.1");
    dc1.register("web", "192.0.2.1", "critical");
    assert_query_finds(&dc1, "192.0.2.2");
}

/// A running `konsulctl watch`.
struct Watch(Child);

impl Watch {
    /// Returns when the watch has reported that it waits.
    fn start_waiting(host: &Node, line: &str) -> Watch {
        let mut command = Command::new(ctl::konsulctl());
        command.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(host)).args(line.split(' '));
        let mut watch = Watch(command.stderr(Stdio::piped()).spawn().unwrap());
        let mut first = String::new();
        BufReader::new(watch.0.stderr.as_mut().unwrap()).read_line(&mut first).unwrap();
        assert!(first.contains("waiting for the current state"), "{line}: {first}");
        watch
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[test]
fn a_watch_starts_during_an_outage_of_its_datacenter_unless_it_lacks_its_files() {
    let cluster = hosts(Options { nodes: 3, ..Options::default() });
    let (dc1, dc2) = linked(&cluster);
    let agent = dc1.agent.unwrap();
    let [settings, unwritten, touched] = ["settings", "unwritten", "touched"].map(|name| cluster.dir.join(name));
    let [with_files, without_files] = [&settings, &unwritten]
        .map(|directory| format!("watch prefix shared/ --datacenter dc2 --directory {}", directory.display()));
    let with_command = format!("watch service web --datacenter dc2 -- touch {}", touched.display());
    dc2.run("kv put shared/color red");
    konsulctl::run_ok(agent, &format!("{with_files} --once"));
    dc2.run("kv put shared/color blue");
    lose(&dc1, &dc2);
    for line in
        [without_files, format!("{with_files} --once"), with_command.replace("--datacenter dc2", "--datacenter dc9")]
    {
        konsulctl::run_failing(agent, &line);
    }
    let _watches = [with_files, with_command].map(|line| Watch::start_waiting(agent, &line));
    let color = || std::fs::read_to_string(settings.join("color")).unwrap();
    assert_eq!(color(), "red");
    dc2.servers[0].start();
    wait_until("the watches have the current state", || ensure(color() == "blue" && touched.exists(), color()));
}
