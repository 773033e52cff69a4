//! All agents are upgraded at the same moment, as by a tool that manages the packages of many hosts.

use crate::faults::agent_copies::define;
use crate::support::agents::use_token_file;
use crate::support::agents::{token_of, wait_ready};
use crate::support::cluster::Formation;
use crate::support::joined_cluster;
use crate::support::node::own_binary;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, Options, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// The number of agents, at most 250. With optimized binaries, 100 fit on two cores.
const AGENTS: &str = "KONSUL_TEST_AGENT_PROCESSES";
/// All agents start on one machine, which takes longer than on hosts of their own. So requests wait longer for a server.
const RAFT_CONFIG: &str = "hold = \"30s\"\npropose_timeout = \"30s\"";
/// For the same reason, an agent may be silent for longer. All agents join from one address.
const CLUSTER: &str = "critical_after = \"60s\"\njoin_rate = 0";
/// Longer than a request waits for a server.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two requests of a client, because the agents need the processor.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// The paths that the clients read in turn.
const READS: [&str; 3] = ["/v1/health/service/consul", "/v1/kv/color?raw", "/v1/catalog/service/consul"];

/// Reads through an agent until `running` is dropped. Counts the responses, and returns the longest time that one took.
fn read(agent: &Node, running: &Weak<()>, responses: &AtomicUsize) -> Duration {
    let mut longest = Duration::ZERO;
    for path in READS.iter().cycle().take_while(|_| running.strong_count() > 0) {
        let began = Instant::now();
        // Each request opens a connection, because the agent may not refuse any.
        let reply = Http::with_timeout(agent.http, WAIT_TIMEOUT).get(path);
        let reply = reply.unwrap_or_else(|error| panic!("{} {path}: {error}", agent.name));
        assert_eq!(reply.status, 200, "{} {path}: {reply}", agent.name);
        longest = longest.max(began.elapsed());
        responses.fetch_add(1, Ordering::Relaxed);
        thread::sleep(REQUEST_INTERVAL);
    }
    longest
}

fn wait_responses(responses: &AtomicUsize, more: usize) {
    let before = responses.load(Ordering::Relaxed);
    wait_until(&format!("{more} more requests are answered"), || {
        let now = responses.load(Ordering::Relaxed) - before;
        ensure(now >= more, format!("{now} were"))
    });
}

/// Restarts an agent with another binary, and registers a service through it.
fn upgrade(agent: &Node, program: &Path) {
    agent.install(program);
    agent.terminate();
    agent.start();
    wait_ready(agent);
    let mut client = Http::with_timeout(agent.http, WAIT_TIMEOUT);
    let reply = client.request("PUT", "/v1/agent/service/register", br#"{"Name":"new"}"#).unwrap();
    assert_eq!(reply.status, 200, "{}: {reply}", agent.name);
}

/// Waits until this number of hosts have a passing instance of the service. Returns the instance and the checks of each host. They contain
/// the index of their last change, so they are only equal later if nothing has changed in the meantime.
fn wait_instances(server: &Node, service: &str, count: usize) -> BTreeMap<String, Value> {
    wait_until(&format!("{count} instances of {service} are passing"), || {
        thread::sleep(REQUEST_INTERVAL);
        let reply = server.get(&format!("/v1/health/service/{service}?passing")).map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        let rows: Vec<Value> = reply.json();
        ensure(rows.len() == count, format!("{} are", rows.len()))?;
        Ok(rows.iter().map(|row| (row["Node"]["Node"].to_string(), json!([row["Service"], row["Checks"]]))).collect())
    })
}

/// Starts three servers, and agents whose sockets this process holds. Each agent has the service `web`.
fn start(agents: usize) -> Cluster {
    let formation = Formation::Custom(CLUSTER.to_owned());
    let cluster =
        joined_cluster(Options { nodes: 3, spare: agents, raft: RAFT_CONFIG, formation, ..Options::default() });
    let (token, file) = (token_of(&cluster.nodes[0]), cluster.dir.join("token"));
    for agent in &cluster.spare {
        use_token_file(agent, &token, &file);
        define(agent, &cluster.dir, "web");
    }
    cluster.spare.iter().for_each(Node::start);
    cluster.spare.iter().for_each(wait_ready);
    // Without a service manager, an agent starts itself again after it has joined, and would lose a socket that it was given.
    for agent in &cluster.spare {
        agent.terminate();
        agent.hold_socket();
        agent.start();
    }
    cluster.spare.iter().for_each(wait_ready);
    cluster
}

#[test]
#[ignore = "takes the whole machine; scripts/test agents runs it"]
fn an_upgrade_of_all_agents_at_once_refuses_no_connection_and_changes_no_service_and_no_status() {
    let agents: usize = std::env::var(AGENTS).map_or(25, |count| count.parse().unwrap());
    let cluster = start(agents);
    let server = &cluster.nodes[0];
    assert!(server.client().put("color", "", b"blue").unwrap().is_true());
    let before = wait_instances(server, "web", agents);
    let program = &cluster.dir.join("konsuld");
    fs::copy(own_binary(), program).unwrap();

    let responses = &AtomicUsize::new(0);
    let longest = thread::scope(|scope| {
        // The clients end when this value is dropped, also if the test fails.
        let running = Arc::new(());
        let clients = cluster.spare.iter().map(|agent| {
            let running = Arc::downgrade(&running);
            scope.spawn(move || read(agent, &running, responses))
        });
        let clients: Vec<_> = clients.collect();
        wait_responses(responses, agents * READS.len());
        let began = Instant::now();
        thread::scope(|upgrades| {
            for agent in &cluster.spare {
                upgrades.spawn(move || upgrade(agent, program));
            }
        });
        println!("{agents} agents were upgraded in {:.1} s", began.elapsed().as_secs_f64());
        wait_responses(responses, agents * READS.len());
        drop(running);
        clients.into_iter().map(|client| client.join().unwrap()).max().unwrap()
    });
    let responses = responses.load(Ordering::Relaxed);
    println!("{responses} reads were answered, the slowest after {:.1} s", longest.as_secs_f64());

    // By then, each agent may write to the catalog again, and would also write what differs from the files of its host.
    wait_instances(server, "new", agents);
    let after = wait_instances(server, "web", agents);
    let rows = before.iter().map(|(host, rows)| (rows, after.get(host)));
    let changed: Vec<_> = rows.filter(|(before, after)| *after != Some(*before)).collect();
    assert!(changed.is_empty(), "the upgrade changed these rows: {changed:?}");
}
