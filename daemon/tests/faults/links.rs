//! Tests how links behave during each event in one datacenter.
//!
//! Two datacenters use each other. The events happen in dc1, so each one meets a link on its using side, and the other link on its used
//! side. For each event, the test asks three questions: are local clients unharmed, are remote ones never misled, and does a prepared query
//! return an instance whenever a reachable datacenter has one? The times are printed.

mod clients;
mod gateway;
mod limits;
mod outages;
mod setups;

use crate::support::datacenters::{Datacenter, SHARED_KEYS_RULE, create_token, hosts, ok, start_in, wait_addresses};
use crate::support::members::wait_members;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, archives, konsulctl, net, send_as, skip, wait_until};
use clients::{Clients, REMOTE_READ};
use konsul_api::link::LinkState::{self, NoLeader, Removed, Unreachable, Up};
use konsul_api::problems::{ProblemReason, Problems};
use serde_json::json;
use std::thread;
use std::time::{Duration, Instant};

struct Event {
    name: &'static str,
    begin: fn(&mut Sites<'_>),
    /// The states of the links of dc1 and of dc2; `None`: it has none.
    states: [Option<LinkState>; 2],
    /// Whether the event itself may fail the local requests of dc1.
    disturbs_dc1: bool,
    end: fn(&mut Sites<'_>),
}

const HARMLESS: Event = Event { name: "", begin: |_| (), states: [Some(Up); 2], disturbs_dc1: false, end: |_| () };
const CUT: Event = Event { states: [Some(Unreachable); 2], end: |sites| sites.cluster.net().heal(), ..HARMLESS };
const CRASH: Event = Event { disturbs_dc1: true, end: start_servers, ..HARMLESS };

const EVENTS: [Event; 15] = [
    Event { name: "a cut", begin: cut, ..CUT },
    Event { name: "a cut in one direction", begin: cut_one_direction, ..CUT },
    Event { name: "a new leader", begin: |sites| sites.leader().kill9(), ..CRASH },
    Event { name: "each server apart from its cluster", begin: split_each_server, disturbs_dc1: true, ..HARMLESS },
    Event { name: "no quorum", begin: lose_quorum, states: [Some(Up), Some(NoLeader)], ..CRASH },
    Event { name: "all servers replaced", begin: replace_servers, disturbs_dc1: true, ..HARMLESS },
    Event { name: "a new CA", begin: |sites| drop(sites.dc1.run("ca rotate")), ..HARMLESS },
    Event { name: "a compromised CA during a cut", begin: replace_ca_during_cut, ..CUT },
    Event { name: "a restore", begin: restore, disturbs_dc1: true, ..HARMLESS },
    Event { name: "a restore drill", begin: drill, ..HARMLESS },
    Event { name: "removed links", begin: unlink, states: [None, Some(Removed)], end: link, ..HARMLESS },
    Event {
        name: "a cut after removed links",
        begin: unlink_and_cut,
        states: [None, Some(Removed)],
        end: heal_and_link,
        ..HARMLESS
    },
    Event { name: "access control", begin: |sites| sites.root = sites.dc1.enable_acl(""), ..HARMLESS },
    Event { name: "a deleted token", begin: |sites| delete_token(sites, |_| ()), ..HARMLESS },
    Event { name: "a deleted token during a cut", begin: |sites| delete_token(sites, cut), ..CUT },
];

struct Sites<'c> {
    cluster: &'c Cluster,
    dc1: Datacenter<'c>,
    dc2: Datacenter<'c>,
    /// Hosts that are in no cluster yet.
    unused: &'c [Node],
    /// Of dc1, from before it had links.
    archive: Vec<u8>,
    /// The management token of dc1.
    root: String,
}

impl<'c> Sites<'c> {
    fn leader(&self) -> &'c Node {
        &self.cluster.nodes[self.cluster.leader_among(&self.dc1.servers)]
    }

    fn numbers(&self, datacenter: &Datacenter<'_>) -> Vec<usize> {
        datacenter.hosts().iter().map(|host| self.cluster.position(&host.name) + 1).collect()
    }

    fn take_host(&mut self) -> &'c Node {
        let host = self.unused.split_off_first().unwrap();
        start_in(host, "dc1");
        host
    }

    /// Waits until the status and the requests of both datacenters agree with these states.
    fn wait_states(&self, what: &str, states: [Option<LinkState>; 2]) {
        let began = Instant::now();
        let directions = [(&self.dc1, &self.dc2, states[0]), (&self.dc2, &self.dc1, states[1])];
        directions.iter().for_each(|(own, other, state)| own.wait_link(other.name, *state));
        print!("{what}: known after {:.1?}", began.elapsed());
        let mut slowest = None;
        for (own, other, state) in directions {
            let root = if own.name == "dc1" { &self.root } else { "" };
            let problems: Problems = send_as(own.server(), root, "GET /v1/cluster/problems?stale", "").json();
            let is_reported = problems.problems.iter().any(|problem| problem.reason == Some(ProblemReason::LinkDown));
            assert_eq!(is_reported, state.is_some_and(LinkState::is_down), "{what}: {problems:#?}");
            let line = format!("GET {REMOTE_READ}{}", other.name);
            for host in own.hosts() {
                let took = wait_until(&format!("{what}: {line} at {} fits {state:?}", host.name), || {
                    let sent = Instant::now();
                    let reply = send_as(host, "", &line, "");
                    ensure(reply.text().contains(response_text(state)), reply.to_string()).map(|()| sent.elapsed())
                });
                slowest = slowest.max(Some(took));
                if matches!(state, Some(Up | NoLeader)) {
                    wait_failover(host, other.name);
                }
            }
        }
        println!(", all requests fit after {:.1?}, the slowest takes {:.1?}", began.elapsed(), slowest.unwrap());
    }
}

/// Waits until the query with the name of a datacenter finds the instance that only this one has.
fn wait_failover(host: &Node, datacenter: &str) {
    wait_addresses(host, &format!("{datacenter}.query.consul."), &["192.0.2.1"]);
    wait_until(&format!("a query at {} fails over to {datacenter}", host.name), || {
        let reply = send_as(host, "", &format!("GET /v1/query/{datacenter}/execute?stale"), "");
        ensure(reply.text().contains("192.0.2.1"), reply.to_string())
    });
}

fn response_text(state: Option<LinkState>) -> &'static str {
    match state {
        None => "No path to datacenter",
        Some(Up) => "\"Datacenter\"",
        Some(NoLeader) => "Remote DC has no leader",
        Some(Removed) => "has removed the link",
        Some(_) => "Remote DC has no server currently reachable",
    }
}

fn cut(sites: &mut Sites<'_>) {
    sites.cluster.net().isolate(&sites.numbers(&sites.dc1));
}

fn cut_one_direction(sites: &mut Sites<'_>) {
    let (from, to) = (sites.numbers(&sites.dc1), sites.numbers(&sites.dc2));
    let ways: Vec<_> = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))).collect();
    sites.cluster.net().cut(&ways);
}

/// dc2 still reaches that server, and has to leave it.
fn split_each_server(sites: &mut Sites<'_>) {
    let number = |server: &Node| sites.cluster.position(&server.name) + 1;
    for apart in &sites.dc1.servers {
        let others = sites.dc1.servers.iter().map(|server| number(server));
        let ways: Vec<_> = others.flat_map(|other| [(number(apart), other), (other, number(apart))]).collect();
        sites.cluster.net().cut(&ways);
        wait_until("the server has no leader", || {
            let leader = send_as(apart, "", "GET /v1/status/leader", "");
            ensure(leader.text().trim() == "\"\"", leader.to_string())
        });
        for host in &sites.dc2.servers {
            wait_until("dc2 uses another server", || {
                let reply = send_as(host, "", &format!("GET {REMOTE_READ}dc1&consistent"), "");
                ensure(reply.status == 200, reply.to_string())
            });
        }
        sites.cluster.net().heal();
        sites.cluster.wait_healthy_of(&sites.dc1.servers);
    }
}

fn lose_quorum(sites: &mut Sites<'_>) {
    sites.dc1.servers[1..].iter().for_each(|server| server.kill9());
}

fn start_servers(sites: &mut Sites<'_>) {
    sites.dc1.servers.iter().filter(|server| !server.is_running()).for_each(|server| server.start());
    sites.cluster.wait_healthy_of(&sites.dc1.servers);
}

/// Afterwards, no address that the token contained is in use.
fn replace_servers(sites: &mut Sites<'_>) {
    for _ in 0..3 {
        let new = sites.take_host();
        konsulctl::run_ok(new, &format!("cluster join {}", sites.dc1.run("cluster generate-token")));
        sites.dc1.servers.push(new);
        wait_members(&sites.dc1.servers, 4, 0);
        let old = sites.dc1.servers.remove(0);
        sites.dc1.run(&format!("cluster remove {} --force", old.name));
        old.kill9();
        sites.cluster.wait_healthy_of(&sites.dc1.servers);
    }
    let mut expected: Vec<String> =
        sites.dc1.servers.iter().map(|server| format!("{}:8300", server.http.ip())).collect();
    expected.sort();
    wait_until("dc2 has stored the new addresses", || {
        let stored = sites.dc2.links().remove(0).outgoing.unwrap().addresses;
        ensure(stored == expected, format!("{stored:?}"))
    });
}

fn replace_ca_during_cut(sites: &mut Sites<'_>) {
    cut(sites);
    sites.dc1.run("ca rotate --compromised");
}

fn restore(sites: &mut Sites<'_>) {
    archives::restore(sites.leader(), "", &sites.archive);
}

fn drill(sites: &mut Sites<'_>) {
    let (_, archive) = archives::archive(sites.leader(), "");
    let host = sites.take_host();
    konsulctl::form(host);
    let left_behind = archives::restore(host, "?allow-cluster-change", &archive).coverage.left_behind;
    assert!(left_behind.iter().any(|what| what == "the link with dc2"), "{left_behind:?}");
    assert_eq!(konsulctl::run_ok(host, "cluster links --json"), "[]");
    assert_eq!(send_as(host, "", "PUT /v1/kv/shared/a?dc=dc2", "").text(), "No path to datacenter");
    host.kill9();
}

fn unlink(sites: &mut Sites<'_>) {
    sites.dc1.run("cluster unlink dc2");
}

fn unlink_and_cut(sites: &mut Sites<'_>) {
    unlink(sites);
    sites.dc2.wait_link("dc1", Some(Removed));
    cut(sites);
    // Nothing may change when the heartbeats fail, so there is no state to wait for.
    thread::sleep(Duration::from_secs(12));
}

fn heal_and_link(sites: &mut Sites<'_>) {
    sites.cluster.net().heal();
    link(sites);
}

fn link(sites: &mut Sites<'_>) {
    sites.dc1.link_to(&sites.dc2);
    sites.dc2.link_to(&sites.dc1);
}

/// The token has read a key of dc2 at every host, so that all caches have it. It also waits for a change.
fn delete_token(sites: &mut Sites<'_>, before_deletion: fn(&mut Sites<'_>)) {
    let (accessor, secret) =
        create_token(sites.dc1.server(), &sites.root, json!({ "Rules": SHARED_KEYS_RULE }), json!({}));
    ok(&send_as(sites.dc1.server(), &secret, "PUT /v1/kv/shared/a?dc=dc2", "1"));
    let (read, hosts) = ("GET /v1/kv/shared/a?dc=dc2&stale", sites.dc1.hosts());
    let read_at = |host: &Node| {
        wait_until("the key is read", || {
            let reply = send_as(host, &secret, read, "");
            ensure(reply.status == 200, reply.to_string()).map(|()| reply)
        })
    };
    let replies: Vec<_> = hosts.iter().chain(&hosts).map(|host| read_at(host)).collect();
    let blocking = format!("{read}&index={}", replies[0].header("x-consul-index").unwrap());
    thread::scope(|scope| {
        let waiting: Vec<_> = hosts.iter().map(|host| scope.spawn(|| send_as(host, &secret, &blocking, ""))).collect();
        before_deletion(sites);
        ok(&send_as(sites.dc1.server(), &sites.root, &format!("DELETE /v1/acl/token/{accessor}"), ""));
        waiting.into_iter().for_each(|query| assert_eq!(query.join().unwrap().text(), "ACL not found"));
    });
    for host in hosts {
        wait_until("the token is refused", || {
            let reply = send_as(host, &secret, read, "");
            ensure(reply.text() == "ACL not found", reply.to_string())
        });
    }
}

#[test]
fn no_event_harms_local_clients_or_misleads_remote_ones() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = hosts(Options { nodes: 12, net: true, ..Options::default() });
    let nodes = &cluster.nodes;
    let dc1 = Datacenter::form("dc1", &nodes[..3], Some(&nodes[3]));
    let dc2 = Datacenter::form("dc2", &nodes[4..7], Some(&nodes[7]));
    [&dc1, &dc2].into_iter().for_each(clients::prepare);
    let (_, archive) = archives::archive(dc1.server(), "");
    let mut sites = Sites { cluster: &cluster, dc1, dc2, unused: &nodes[8..], archive, root: String::new() };
    link(&mut sites);
    for Event { name, begin, states, disturbs_dc1, end } in EVENTS {
        let clients = [
            Clients {
                own: sites.dc1.clone(),
                other: "dc2",
                is_disturbed: disturbs_dc1,
                stays_linked: states[0].is_some(),
            },
            Clients { own: sites.dc2.clone(), other: "dc1", is_disturbed: false, stays_linked: true },
        ];
        clients::run_during(name, &clients, || {
            begin(&mut sites);
            sites.wait_states(name, states);
            end(&mut sites);
            sites.wait_states("  its end", [Some(Up); 2]);
        });
    }
}
