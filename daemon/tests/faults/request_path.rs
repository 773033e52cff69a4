//! Whichever connection on the path of a request fails, the clients of an agent continue and keep their locks. If the clients of a server
//! still fail, the headline names that server. With `--nocapture`, each cell of the table prints its times.
//!
//! The cells of a row run side by side. By default, only a selection runs. `KONSUL_TEST_QUIET_MACHINE=1` runs all, with
//! the promised times: the clients work again within 10 s, and none of their requests fails in the following minute.

mod proxy;

use crate::faults::progress::{
    LARGE, Role, assign_role, attempt, put_repeatedly, server_of, set_address, wait_reported, wait_restart_refused,
};
use crate::support::agents::{self, NAME, addresses};
use crate::support::cluster::Formation;
use crate::support::repeated::Repeated;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, joined_cluster, konsulctl, net, skip, wait_until};
use konsul_api::problems::Problems;
use konsul_api::session::SessionCreated;
use proxy::Proxy;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

const PEER_PORT: u16 = 8300;
/// The number of the agent in the network. The servers come first.
const AGENT: usize = 4;
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// The host that opens the connections, and the one that accepts them. The agent uses the follower, or else the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Connection {
    AgentToFollower,
    AgentToLeader,
    FollowerToLeader,
    LeaderToFollower,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The established connections end, too.
    Refused,
    /// New connections work.
    Silent,
    SilentBehindProxy,
    LargeRequestsLost,
    LargeResponsesLost,
}

fn is_quiet_machine() -> bool {
    std::env::var_os("KONSUL_TEST_QUIET_MACHINE").is_some()
}

fn peer_address(node: usize) -> SocketAddr {
    SocketAddr::new(net::address(node), PEER_PORT)
}

/// Puts a proxy in front of each server. That resets the established connections.
fn start_proxies(cluster: &Cluster) -> Vec<Proxy> {
    let proxies: Vec<Proxy> = (1..AGENT).map(|server| Proxy::start(peer_address(server))).collect();
    let rule = |(server, proxy): (usize, &Proxy)| {
        format!("ip daddr {} tcp dport {PEER_PORT} dnat to {}\n", net::address(server), proxy.address)
    };
    let rules: String = (1..).zip(&proxies).map(rule).collect();
    (1..=AGENT).for_each(|node| cluster.net().add_host_rule(node, "nat hook output", &rules));
    proxies
}

/// Causes the fault on the connections between the nodes with these numbers.
fn inject_fault(cluster: &Cluster, proxies: &[Proxy], [from, to]: [usize; 2], fault: Fault) {
    let requests = format!("ip saddr {} tcp dport {PEER_PORT}", net::address(from));
    let responses = format!("ip saddr {} tcp sport {PEER_PORT}", net::address(to));
    let on_arrival = |node, rule: String| cluster.net().add_host_rule(node, "filter hook input", &rule);
    match fault {
        Fault::Refused => on_arrival(to, format!("{requests} reject with tcp reset")),
        Fault::Silent => {
            let ports: Vec<String> =
                cluster.net().connection_ports(from, peer_address(to)).iter().map(u16::to_string).collect();
            on_arrival(to, format!("{requests} tcp sport {{ {} }} drop", ports.join(", ")));
        }
        Fault::SilentBehindProxy => wait_until("the proxy has a connection to forget", || {
            ensure(proxies[to - 1].forget(net::address(from), from == AGENT) > 0, "none")
        }),
        Fault::LargeRequestsLost => on_arrival(to, format!("{requests} meta length > 1400 drop")),
        Fault::LargeResponsesLost => on_arrival(from, format!("{responses} meta length > 1400 drop")),
    }
}

fn writes_and_reads(host: &Node) -> Result<(), String> {
    attempt(host, "PUT", "/v1/kv/large", &LARGE)?;
    attempt(host, "GET", "/v1/kv/large", b"").map(drop)
}

fn headline(host: &Node) -> Result<String, String> {
    let reply = host.get("/v1/cluster/problems").map_err(|error| error.to_string())?;
    ensure(reply.status == 200, reply.to_string()).map(|()| reply.json::<Problems>().headline)
}

/// Lets a client of the agent hold a lock until the renewals are dropped. Returns the session, too.
fn hold_lock(agent: &Node) -> (String, Repeated) {
    let created = wait_until("a session", || attempt(agent, "PUT", "/v1/session/create", br#"{"TTL":"15s"}"#));
    let session = serde_json::from_str::<SessionCreated>(&created).unwrap().id;
    wait_until("the lock", || attempt(agent, "PUT", &format!("/v1/kv/lock?acquire={session}"), b""));
    let renewals = put_repeatedly(agent, Duration::from_secs(3), format!("/v1/session/renew/{session}"), b"");
    (session, renewals)
}

fn run_cell(connection: Connection, fault: Fault) {
    // On a busy machine, an agent needs longer to find another server.
    let settings = if is_quiet_machine() { "" } else { "critical_after = \"20s\"" };
    let formation = Formation::Custom(settings.to_owned());
    let cluster = agents::with_agent(Options { nodes: 3, net: true, formation, ..Options::default() });
    let proxies = if fault == Fault::SilentBehindProxy { start_proxies(&cluster) } else { Vec::new() };
    let agent = &cluster.spare[0];
    set_address(agent, "10.7.7.1");
    agents::wait_addresses(agent, &["10.7.7.1"]);
    let (session, _renewals) = hold_lock(agent);
    let role = if connection == Connection::AgentToLeader { Role::Leader } else { Role::Follower };
    let at = assign_role(&cluster, role);
    wait_until("all connections are open", || writes_and_reads(agent));
    let leader = cluster.leader();
    let ends = match connection {
        Connection::AgentToFollower | Connection::AgentToLeader => [AGENT, at + 1],
        Connection::FollowerToLeader => [at + 1, leader + 1],
        Connection::LeaderToFollower => [leader + 1, at + 1],
    };

    inject_fault(&cluster, &proxies, ends, fault);
    let began = Instant::now();
    set_address(&cluster.nodes[leader], "10.7.7.2");
    let is_served = || {
        writes_and_reads(agent)?;
        addresses(agent, NAME).and_then(|found| ensure(found == ["10.7.7.2"], format!("{found:?}")))
    };
    let cell = format!("{connection:?}, {fault:?}");
    wait_until(&format!("{cell}: the clients of the agent work"), is_served);
    let served = began.elapsed();
    assert!(served < RECOVERY_TIME_MAX || !is_quiet_machine(), "{cell}: served after {served:?}");
    let observation = Duration::from_secs(if is_quiet_machine() { 60 } else { 5 });
    while began.elapsed() < served + observation {
        if is_quiet_machine() {
            assert_eq!(is_served(), Ok(()), "{cell}, after {:?}", began.elapsed());
        }
        wait_until(&format!("{cell}: the clients of the agent still work"), is_served);
        thread::sleep(REQUEST_INTERVAL);
    }
    let lock = wait_until("the lock is read", || attempt(agent, "GET", "/v1/kv/lock", b""));
    assert!(lock.contains(&session), "{cell}: the lock was lost: {lock}");

    let server = &cluster.nodes[at];
    let verdict = wait_until(&format!("{cell}: {} serves its clients, or the headline names it", server.name), || {
        let verdict = headline(agent)?;
        // Where new connections work, the fault has to end by itself.
        let is_named = verdict.starts_with(&server.name) && !matches!(fault, Fault::Silent | Fault::SilentBehindProxy);
        ensure(is_named || (verdict == "Everything works" && writes_and_reads(server).is_ok()), &verdict)?;
        Ok(verdict)
    });
    if connection == Connection::FollowerToLeader && matches!(fault, Fault::Refused | Fault::LargeRequestsLost) {
        let blame = format!("{} cannot send requests to the leader {}", server.name, cluster.nodes[leader].name);
        wait_until(&blame, || headline(agent).and_then(|verdict| ensure(verdict.starts_with(&blame), verdict)));
        assert_eq!(server.ready().unwrap().0, 503);
        wait_reported(&cluster.nodes[leader], server);
        wait_restart_refused(&cluster.nodes[leader], server);
    }
    println!("{cell}: served after {served:.1?}, moved: {}; {verdict}", server_of(&cluster) != at);
}

/// Runs these cells, or all five on a quiet machine.
fn run_row(connection: Connection, always: &[Fault]) {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let all =
        [Fault::Refused, Fault::Silent, Fault::SilentBehindProxy, Fault::LargeRequestsLost, Fault::LargeResponsesLost];
    let faults = if is_quiet_machine() { &all } else { always };
    thread::scope(|scope| faults.iter().for_each(|fault| drop(scope.spawn(move || run_cell(connection, *fault)))));
}

#[test]
fn clients_continue_if_the_connections_from_their_agent_to_a_follower_fail() {
    run_row(Connection::AgentToFollower, &[Fault::LargeResponsesLost]);
}

#[test]
fn clients_continue_if_the_connections_from_their_agent_to_the_leader_fail() {
    run_row(Connection::AgentToLeader, &[Fault::LargeRequestsLost]);
}

#[test]
fn clients_continue_if_the_connections_from_their_follower_to_the_leader_fail() {
    run_row(Connection::FollowerToLeader, &[Fault::Refused, Fault::LargeRequestsLost]);
}

#[test]
fn clients_continue_if_the_connections_from_the_leader_to_their_follower_fail() {
    run_row(Connection::LeaderToFollower, &[Fault::Refused, Fault::SilentBehindProxy]);
}

fn close_peer_port(cluster: &Cluster, at: usize) {
    cluster.net().add_host_rule(at + 1, "filter hook input", &format!("tcp dport {PEER_PORT} drop"));
}

#[test]
fn a_leader_that_the_other_voters_cannot_reach_hands_over_and_is_named() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = agents::with_agent(Options { nodes: 3, net: true, ..Options::default() });
    let agent = &cluster.spare[0];
    let old = assign_role(&cluster, Role::Leader);
    let others = cluster.nodes_except(&[old]);
    close_peer_port(&cluster, old);
    cluster.leader_among(&others);
    for host in others.iter().chain([&agent]) {
        wait_until(&format!("the clients of {} work", host.name), || writes_and_reads(host));
    }
    wait_reported(others[0], &cluster.nodes[old]);
}

#[test]
#[ignore = "needs a quiet machine; scripts/test quiet runs it"]
fn a_distant_leader_that_the_other_voters_cannot_reach_hands_over() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = agents::with_agent(Options { nodes: 3, net: true, ..Options::default() });
    let proxies = start_proxies(&cluster);
    let wait_served = |host: &Node| {
        wait_until(&format!("{} accepts a write", host.name), || {
            let reply = host.client().put("k", "", b"").map_err(|error| error.to_string())?;
            ensure(reply.is_true(), reply.to_string())
        });
    };
    cluster.nodes.iter().for_each(wait_served);
    let old = cluster.leader();
    proxies.iter().for_each(|proxy| proxy.set_round_trip(net::address(old + 1), Duration::from_millis(600)));
    cluster.nodes.iter().for_each(wait_served);
    close_peer_port(&cluster, old);
    cluster.nodes_except(&[old]).into_iter().for_each(wait_served);
}

fn refuse_new_connections(cluster: &Cluster, at: usize) {
    cluster.net().add_host_rule(at + 1, "filter hook input", &format!("tcp dport {PEER_PORT} tcp flags syn drop"));
}

fn wait_firewall_reported(asked: &Node, firewalled: &Node) {
    let fault = format!("{} accepts no new connections", firewalled.name);
    wait_until(&fault, || {
        attempt(asked, "GET", "/v1/cluster/problems?stale", b"").and_then(|found| ensure(found.contains(&fault), found))
    });
}

#[test]
fn followers_that_accept_no_new_connections_are_named_and_prevent_a_restart() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, ..Options::default() });
    let (leader, followers) = (&cluster.nodes[cluster.leader()], cluster.followers());
    // This opens the connections over which the leader fetches their faults.
    wait_until("the leader reports", || attempt(leader, "GET", "/v1/cluster/problems", b""));
    for at in &followers {
        // After a promotion, the next heartbeat opens a connection. A firewall that comes first causes an election.
        wait_until("the leader has connections for entries, heartbeats and requests", || {
            let ports = cluster.net().connection_ports(cluster.leader() + 1, peer_address(at + 1));
            ensure(ports.len() >= 3, format!("{ports:?}"))
        });
        refuse_new_connections(&cluster, *at);
    }
    followers.iter().for_each(|at| wait_firewall_reported(leader, &cluster.nodes[*at]));
    wait_firewall_prevents_restart(leader);
}

fn wait_firewall_prevents_restart(server: &Node) {
    wait_until("the restart is refused", || {
        let output = konsulctl::run(server, "cluster can-restart");
        let verdict = String::from_utf8_lossy(&output.stdout);
        ensure(verdict.starts_with("no: after a restart, the servers could not connect to"), verdict)
    });
}

#[test]
fn followers_that_cannot_reach_each_other_are_named_and_prevent_a_restart() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, ..Options::default() });
    let leader = &cluster.nodes[cluster.leader()];
    let [one, other] = cluster.followers()[..] else { panic!("two followers") };
    cluster.net().cut(&[(one + 1, other + 1), (other + 1, one + 1)]);
    let fault = format!("{} cannot communicate with {}", cluster.nodes[one].name, cluster.nodes[other].name);
    wait_until(&fault, || {
        attempt(leader, "GET", "/v1/cluster/problems", b"").and_then(|found| ensure(found.contains(&fault), found))
    });
    wait_firewall_prevents_restart(leader);
    cluster.net().heal();
    wait_until("the fault ends", || headline(leader).and_then(|text| ensure(text == "Everything works", text)));
}

#[test]
fn a_leader_that_accepts_no_new_connections_is_named_and_hands_over_when_a_follower_needs_one() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::with(Options { nodes: 3, net: true, ..Options::default() });
    let at = cluster.leader();
    let (old, others) = (&cluster.nodes[at], cluster.nodes_except(&[at]));
    refuse_new_connections(&cluster, at);
    wait_firewall_reported(old, old);
    others[0].kill9();
    others[0].start();
    for host in &others {
        wait_until(&format!("the clients of {} work", host.name), || writes_and_reads(host));
    }
    assert_ne!(cluster.leader_among(&others), at);
    wait_reported(others[0], old);
}

#[test]
fn a_leader_stays_and_updates_only_the_agents_that_it_hears_if_no_server_accepts_requests() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = joined_cluster(Options { nodes: 3, spare: 2, net: true, ..Options::default() });
    let [unheard, returning] = [&cluster.spare[0], &cluster.spare[1]];
    let token = agents::token_of(&cluster.nodes[0]);
    cluster.spare.iter().for_each(|host| agents::join(host, &token));
    returning.kill9();
    agents::wait_status(&cluster.nodes[0], returning, "serfHealth", "critical");
    agents::wait_status(&cluster.nodes[0], unheard, "serfHealth", "passing");
    let term = cluster.wait_healthy().node.term;
    let at = cluster.leader();
    let leader = &cluster.nodes[at];
    // Only the connections that the leader opens still work, and those of one agent to the leader.
    for server in 1..AGENT {
        let allowed = net::address(if server == at + 1 { AGENT + 1 } else { at + 1 });
        let rule = format!("ip saddr != {allowed} tcp dport {PEER_PORT} drop");
        cluster.net().add_host_rule(server, "filter hook input", &rule);
    }
    for follower in cluster.nodes_except(&[at]) {
        follower.wait_log(&["the requests of this node do not reach the leader"]);
    }
    leader.wait_log(&["silent agents may be alive"]);
    returning.start();
    agents::wait_status(leader, returning, "serfHealth", "passing");
    agents::wait_status(leader, unheard, "serfHealth", "passing");
    wait_until("the leader still serves its own clients", || writes_and_reads(leader));
    assert_eq!(leader.status().unwrap().node.term, term);
}

/// Returns the packets that the host has sent.
fn sent_packets(host: &Node) -> u64 {
    let devices = std::fs::read_to_string(format!("/proc/{}/net/dev", host.process_id())).unwrap();
    let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix("eth0:")).unwrap();
    counters.split_whitespace().nth(9).unwrap().parse().unwrap()
}

#[test]
fn an_idle_agent_sends_at_most_five_packets_a_second() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = agents::with_agent(Options { nodes: 1, net: true, ..Options::default() });
    let agent = &cluster.spare[0];
    wait_until("the link is open", || writes_and_reads(agent));
    // The first period may contain the work of the start.
    wait_until("a quiet period", || {
        let before = sent_packets(agent);
        thread::sleep(Duration::from_secs(5));
        let sent = sent_packets(agent) - before;
        println!("{sent} packets in 5 s");
        ensure(sent <= 25, format!("{sent} packets in 5 s"))
    });
}
