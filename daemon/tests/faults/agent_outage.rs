//! An agent while no server answers: changes of its services and checks, and DNS.

use crate::support::agents::{agents, join, records, register, token_of, wait_ready};
use crate::support::send_as;
use crate::support::wait::ensure;
use crate::support::{Node, Options, Timing, joined_cluster, konsulctl, net, skip, wait_until};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::thread;

#[test]
fn changes_during_an_outage_are_queued_and_applied_with_the_permissions_of_their_client() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let root = konsulctl::enable_acl(server, "--anonymous none");
    let old = send_as(agent, &root, "PUT /v1/agent/service/register", r#"{"Name":"old"}"#);
    assert_eq!((old.status, old.header("x-konsul-pending")), (200, None), "{old}");
    let db = r#"{"Name":"db"}"#;
    assert_eq!(send_as(agent, "", "PUT /v1/agent/service/register", db).status, 403);

    server.terminate();
    // The agent asks a server for services of other hosts, and names the id in the path.
    let long_id = format!("PUT /v1/agent/service/deregister/{}", "-".repeat(22_000));
    let web = json!({ "Name": "web", "Check": { "CheckID": "beat", "TTL": "1h" } }).to_string();
    for (token, line, body) in [
        (root.as_str(), "PUT /v1/agent/service/register", web.as_str()),
        (root.as_str(), "PUT /v1/agent/check/pass/beat", ""),
        // The service keeps its check.
        (root.as_str(), "PUT /v1/agent/service/register", r#"{"Name":"web"}"#),
        (root.as_str(), "PUT /v1/agent/service/deregister/old", ""),
        (root.as_str(), long_id.as_str(), ""),
        ("unknown", "PUT /v1/agent/service/register", db),
    ] {
        let reply = send_as(agent, token, line, body);
        assert_eq!((reply.status, reply.header("x-konsul-pending")), (200, Some("1")), "{line}: {reply}");
    }
    let reported = konsulctl::run_ok(agent, "services register --name cli");
    assert_eq!(reported, "not registered yet: cli; the change waits until a server answers");
    // The agent knows that clients without a token have no permissions.
    assert_eq!(send_as(agent, "", "PUT /v1/agent/service/register", db).status, 403);
    let invalid = send_as(agent, &root, "PUT /v1/agent/service/register", "{}");
    assert_eq!(invalid.status, 400, "{invalid}");
    let file = agent.data_dir.join("pending.json");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

    agent.terminate();
    agent.start();
    wait_until("the agent has read the file", || {
        let health = agent.get("/health/ready").map_err(|error| error.to_string())?.text();
        ensure(health.contains("wait for a server: 6") && health.contains(r#""queued_changes":6"#), health)
    });
    server.start();
    wait_until("no change waits", || ensure(!file.exists(), "the file still exists"));
    let host: Value = send_as(server, &root, &format!("GET /v1/catalog/node/{}", agent.name), "").json();
    assert_eq!(host["Services"].as_object().unwrap().keys().collect::<Vec<_>>(), ["cli", "web"], "{host}");
    let checks: Vec<Value> = send_as(server, &root, "GET /v1/health/checks/web", "").json();
    assert!(checks.len() == 1 && checks[0]["Status"] == "passing", "{checks:?}");
    agent.wait_log(&["refused and dropped", "db"]);
    assert!(!agent.log_text().contains(&root), "the log contains the token of a client");
}

#[test]
fn an_agent_stays_in_outage_mode_while_its_server_has_no_leader() {
    let cluster = agents(3, 1);
    let agent = &cluster.spare[0];
    register(agent, &json!({ "Name": "web" }));
    let read = "/v1/health/service/web?cached";
    assert_eq!(agent.get(read).unwrap().status, 200);
    let leader = &cluster.nodes[cluster.leader()];
    cluster.nodes.iter().filter(|node| node.name != leader.name).for_each(|node| node.kill9());
    wait_until("the agent knows that no server has a leader", || {
        let (code, reasons) = agent.ready()?;
        ensure(code == 503, format!("{reasons:?}"))
    });
    let reply = send_as(agent, "", "PUT /v1/agent/service/register", r#"{"Name":"db"}"#);
    assert_eq!((reply.status, reply.header("x-konsul-pending")), (200, Some("1")), "{reply}");
    let script = r#"{"Name":"job","Check":{"Args":["true"],"Interval":"5s"}}"#;
    for host in [agent, leader] {
        let reply = send_as(host, "", "PUT /v1/agent/service/register", script);
        assert!(reply.text().contains("Scripts are disabled"), "it is not queued: {reply}");
    }
    // While a change waits, the agent asks for a server that can make it.
    let requests = || leader.metric("konsul_http_requests_total", "/v1/internal/agent/rights").unwrap_or(0.0);
    let before = requests();
    wait_until("the server has answered the agent twice", || {
        let sent = requests() - before;
        ensure(sent >= 2.0, sent.to_string())
    });
    let reply = agent.get(read).unwrap();
    assert!(reply.status == 200 && reply.header("Age").is_some(), "{reply}");
}

#[test]
fn a_post_that_succeeds_without_a_leader_does_not_make_an_agent_report_one() {
    let cluster = agents(3, 1);
    let agent = &cluster.spare[0];
    let leader = &cluster.nodes[cluster.leader()];
    let root = konsulctl::enable_acl(leader, "--anonymous none");
    cluster.nodes.iter().filter(|node| node.name != leader.name).for_each(|node| node.kill9());
    wait_until("the agent knows that no server has a leader", || {
        let (code, reasons) = agent.ready()?;
        ensure(code == 503, format!("{reasons:?}"))
    });
    // An agent that assumes a leader answers the third read from its cache.
    for _ in 0..4 {
        let reply = send_as(agent, &root, "POST /v1/internal/acl/authorize", "[]");
        assert_eq!(reply.status, 200, "{reply}");
        let reply = send_as(agent, &root, "GET /v1/health/service/consul?stale", "");
        assert_eq!((reply.status, reply.header("X-Consul-KnownLeader")), (200, Some("false")), "{reply}");
    }
    assert_eq!(agent.ready().unwrap().0, 503);
}

#[test]
fn an_agent_that_reaches_no_server_reports_it_at_once_and_names_its_servers() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    // A request that waited for a server would outlast the timeout of konsulctl, which then reports another error.
    agent.terminate();
    agent.replace_in_config("[raft]\n", "[raft]\nhold = \"1m\"\npropose_timeout = \"1m\"\n");
    agent.start();
    wait_ready(agent);
    server.kill9();
    wait_until("the agent knows that it reaches no server", || {
        let (code, reasons) = agent.ready()?;
        ensure(code == 503, format!("{reasons:?}"))
    });
    let status = konsulctl::run(agent, "cluster status");
    let why = String::from_utf8(status.stderr).unwrap();
    let expected = format!("No cluster leader: this host reaches none of its servers ({}:8300)", server.http.ip());
    assert!(status.status.code() == Some(10) && why.contains(&expected), "{why}");
    let advice = String::from_utf8(konsulctl::run(agent, "doctor").stdout).unwrap();
    assert!(advice.contains("port 8300 of the servers") && !advice.contains("KONSUL_HTTP_TOKEN"), "{advice}");
}

#[test]
fn an_agent_changes_to_a_server_that_has_a_leader() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = joined_cluster(Options { nodes: 3, spare: 1, net: true, timing: Timing::Lan, ..Options::default() });
    let agent = &cluster.spare[0];
    join(agent, &token_of(&cluster.nodes[0]));
    let used = || {
        let health: Value = agent.get("/health/ready").unwrap().json();
        let is_used = |server: &Node| health["server"] == format!("{}:8300", server.http.ip());
        cluster.nodes.iter().position(is_used).unwrap()
    };
    let first = used();
    // The network counts its hosts from 1.
    let own = first + 1;
    let others = (1..=3).filter(|other| *other != own);
    cluster.net().cut(&others.flat_map(|other| [(own, other), (other, own)]).collect::<Vec<_>>());
    wait_until("the agent has left its server, and writes", || {
        ensure(used() != first, "it uses the same one")?;
        let reply = agent.client().put("a", "", b"1").map_err(|error| error.to_string())?;
        ensure(reply.is_true(), reply.to_string())
    });
}

#[test]
fn a_server_without_a_leader_queues_changes_like_an_agent() {
    let cluster = agents(3, 0);
    let (server, others) = cluster.nodes.split_first().unwrap();
    cluster.wait_healthy();
    let root = konsulctl::enable_acl(server, "--anonymous none");
    assert_eq!(send_as(server, &root, "PUT /v1/agent/service/register", r#"{"Name":"old"}"#).status, 200);
    others.iter().for_each(Node::kill9);
    for (line, body) in [("register", r#"{"Name":"new"}"#), ("deregister/old", "")] {
        let line = format!("PUT /v1/agent/service/{line}");
        let reply = send_as(server, &root, &line, body);
        assert_eq!((reply.status, reply.header("x-konsul-pending")), (200, Some("1")), "{line}: {reply}");
        for token in ["", "unknown"] {
            assert_eq!(send_as(server, token, &line, body).status, 403, "{line}");
        }
    }
    assert!(server.get("/health/ready").unwrap().text().contains("wait for a server: 2"));
    assert!(server.get("/health/ready").unwrap().text().contains(r#""queued_changes":2"#));
    server.kill9();
    cluster.nodes.iter().for_each(Node::start);
    wait_until("no change waits", || ensure(!server.data_dir.join("pending.json").exists(), "the file still exists"));
    let services: Value = send_as(server, &root, "GET /v1/agent/services", "").json();
    assert_eq!(services.as_object().unwrap().keys().collect::<Vec<_>>(), ["new"]);
}

fn anonymous_memory_kib(host: &Node) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", host.process_id())).unwrap();
    let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    memory.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
fn an_agent_resolves_5000_names_through_an_outage_within_the_memory_of_the_manual() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let address = |number: &u32| format!("10.1.{}.{}", number / 250, number % 250 + 1);
    let hosts: Vec<u32> = (0..5_000).collect();
    for some in hosts.chunks(64) {
        let node = |number| json!({ "Node": format!("host{number}"), "Address": address(number) });
        let operations: Value =
            some.iter().map(|number| json!({ "Node": { "Verb": "set", "Node": node(number) } })).collect();
        let reply = send_as(server, "", "PUT /v1/txn", &operations.to_string());
        assert_eq!(reply.status, 200, "{reply}");
    }
    let resolve = |number: &u32| {
        let name = format!("host{number}.node.consul.");
        assert_eq!(records(agent, &name, RecordType::A), Ok(vec![address(number)]), "{name}");
        assert_eq!(records(agent, &name, RecordType::AAAA), Ok(Vec::new()), "{name}");
    };
    let resolve_all = |hosts: &[u32]| {
        thread::scope(|scope| {
            for some in hosts.chunks(250) {
                scope.spawn(move || some.iter().for_each(resolve));
            }
        });
    };
    let before_kib = anonymous_memory_kib(agent);
    resolve_all(&hosts);
    // More questions are repeated than the agent can subscribe to.
    resolve_all(&hosts[..1_000]);
    server.kill9();
    wait_until("the agent has tried every server", || records(agent, "host0.node.consul.", RecordType::A));
    resolve_all(&hosts);
    let grown_kib = anonymous_memory_kib(agent).saturating_sub(before_kib);
    println!("the agent has grown by {grown_kib} KiB");
    assert!(grown_kib < 16 << 10, "{grown_kib} KiB");
}
