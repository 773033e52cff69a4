//! An orderly stop or restart of the node that a client uses gives that client no wrong picture.

use crate::support::agents::{agents, wait_ready};
use crate::support::wait::ensure;
use crate::support::{Http, Node, send_as, wait_until};
use serde_json::json;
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
