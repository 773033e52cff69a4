//! An orderly stop or restart of the node that a client uses gives that client no wrong picture.

use crate::support::agents::{self, agents, wait_ready};
use crate::support::wait::ensure;
use crate::support::{Http, Node, Options, net, send_as, skip, wait_until};
use serde_json::{Value, json};
use std::time::Duration;
use std::{fs, thread};

/// Stops a host during a blocking query, and returns the status of its response.
fn status_at_stop(host: &Node) -> u16 {
    let status = thread::scope(|scope| {
        let mut client = Http::with_timeout(host.http, Duration::from_secs(600));
        let query = scope.spawn(move || client.get("/v1/health/state/any?index=1000000&wait=1m").unwrap().status);
        wait_until("the query waits", || ensure(host.metric("konsul_blocking_queries", "")? > 0.0, "it does not"));
        host.terminate();
        query.join().unwrap()
    });
    host.start();
    wait_ready(host);
    status
}

#[test]
fn at_a_stop_a_blocking_query_gets_a_response_only_if_the_port_stays_open() {
    let cluster = agents(1, 1);
    for host in [&cluster.nodes[0], &cluster.spare[0]] {
        wait_ready(host);
        assert_eq!(status_at_stop(host), 503, "{}", host.name);
        host.terminate();
        host.hold_socket();
        host.start();
        wait_ready(host);
        // On a busy machine, an agent may get the current data too late.
        wait_until("a restart returns the current data", || ensure(status_at_stop(host) == 200, "an error"));
        fs::create_dir_all(host.runtime_dir().join("no-restart")).unwrap();
        assert_eq!(status_at_stop(host), 503, "{}", host.name);
    }
}

#[test]
fn after_an_orderly_restart_of_an_agent_an_acknowledged_registration_can_be_used() {
    let cluster = agents(1, 1);
    let agent = &cluster.spare[0];
    for name in ["web1", "web2", "web3"] {
        agent.terminate();
        agent.start();
        wait_ready(agent);
        let service = json!({ "Name": name, "Check": { "TTL": "1h", "Status": "passing" } });
        let session = json!({ "Checks": [format!("service:{name}")] });
        for (line, body) in [
            ("PUT /v1/agent/service/register", service.to_string()),
            (&format!("GET /v1/agent/service/{name}"), String::new()),
            ("PUT /v1/session/create", session.to_string()),
        ] {
            let reply = send_as(agent, "", line, &body);
            assert_eq!((reply.status, reply.header("x-konsul-pending")), (200, None), "{line}: {reply}");
        }
    }
}

#[test]
fn after_a_reboot_an_agent_becomes_passing_only_when_its_checks_are_reset() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    // An address other than loopback lets the host report its checks before it is known to be no clone.
    let cluster = agents::with_agent(Options { nodes: 1, net: true, ..Options::default() });
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    for number in 0..20 {
        agents::register(
            agent,
            &json!({ "Name": format!("web{number}"), "Check": { "TTL": "30m", "Status": "passing" } }),
        );
    }
    agent.terminate();
    agents::wait_status(server, agent, "serfHealth", "critical");
    fs::write(agent.data_dir.join("boot-id"), "an earlier boot").unwrap();
    agent.start();
    agents::wait_status(server, agent, "serfHealth", "passing");
    let checks: Vec<Value> = server.get(&format!("/v1/health/node/{}", agent.name)).unwrap().json();
    let newest = checks.iter().max_by_key(|check| (check["ModifyIndex"].as_u64(), check["CheckID"] == "serfHealth"));
    assert_eq!(newest.unwrap()["CheckID"], "serfHealth", "{checks:#?}");
    assert_eq!(checks.iter().filter(|check| check["Status"] == "critical").count(), 20, "{checks:#?}");
}
