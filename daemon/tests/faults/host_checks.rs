//! A host judges its own services: it deregisters those that stay critical, and reports their health without a leader.

use crate::support::agents::{agents, register};
use crate::support::wait::{ensure, wait_with_extra};
use crate::support::{Cluster, Node, konsulctl, own_address, send_as, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

/// `DeregisterCriticalServiceAfter` of all checks, which is the minimum.
const LIMIT: Duration = Duration::from_secs(60);

fn register_failing(hosts: [&Node; 2], name: &str) {
    let mut check = match name {
        "flaps" => json!({ "TTL": "1h" }),
        _probed => json!({ "TCP": own_address(), "Interval": "5s" }),
    };
    check["DeregisterCriticalServiceAfter"] = "1m".into();
    for host in hosts {
        register(host, &json!({ "Name": name, "Check": check }));
    }
}

fn instance_count(server: &Node, name: &str) -> Result<usize, String> {
    let reply = server.get(&format!("/v1/catalog/service/{name}")).map_err(|error| error.to_string())?;
    ensure(reply.status == 200, reply.to_string())?;
    Ok(reply.json::<Vec<Value>>().len())
}

/// Waits until both instances of each service are gone. None may go before the limit has passed since `start`.
fn wait_removed(server: &Node, names: &[&str], start: Instant) {
    wait_with_extra(LIMIT, &format!("{names:?} are deregistered"), || {
        sleep(Duration::from_millis(500));
        let count: usize = names.iter().map(|name| instance_count(server, name)).sum::<Result<_, _>>()?;
        let elapsed = start.elapsed();
        assert!(count == 2 * names.len() || elapsed >= LIMIT, "one of {names:?} was removed after {elapsed:?}");
        ensure(count == 0, format!("{count} instances"))
    });
}

fn registration_and_flapping(cluster: &Cluster) {
    let server = &cluster.nodes[0];
    let hosts = [server, &cluster.spare[0]];
    let start = Instant::now();
    for name in ["dead", "again", "flaps"] {
        register_failing(hosts, name);
    }
    sleep(LIMIT / 2);
    let restart = Instant::now();
    for host in hosts {
        // The check is kept, although this registration does not repeat it.
        register(host, &json!({ "Name": "again" }));
        for verb in ["pass", "fail"] {
            assert_eq!(send_as(host, "", &format!("PUT /v1/agent/check/{verb}/service:flaps"), "").status, 200);
        }
    }
    wait_removed(server, &["dead"], start);
    assert_eq!(instance_count(server, "again"), Ok(2), "a dead instance goes first, by half of the limit");
    wait_removed(server, &["again", "flaps"], restart);
}

fn outage() {
    let cluster = agents(3, 1);
    let (server, others) = cluster.nodes.split_first().unwrap();
    cluster.wait_healthy();
    register_failing([server, &cluster.spare[0]], "web");
    others.iter().for_each(Node::kill9);
    sleep(LIMIT / 2);
    let end = Instant::now();
    others.iter().for_each(Node::start);
    wait_removed(server, &["web"], end);
}

fn reboot() {
    let cluster = agents(1, 1);
    let hosts = [&cluster.spare[0], &cluster.nodes[0]];
    register_failing(hosts, "web");
    sleep(LIMIT / 2);
    let boot = Instant::now();
    for host in hosts {
        host.kill9();
        fs::write(host.data_dir.join("boot-id"), "an earlier boot").unwrap();
        host.start();
    }
    wait_removed(&cluster.nodes[0], &["web"], boot);
}

#[test]
fn a_host_deregisters_a_service_only_after_an_uninterrupted_failure() {
    scope(|threads| {
        threads.spawn(|| registration_and_flapping(&agents(1, 1)));
        threads.spawn(outage);
        threads.spawn(reboot);
    });
}

#[test]
fn the_health_route_of_a_host_needs_no_leader_and_follows_permissions() {
    let cluster = agents(3, 1);
    let (server, others) = cluster.nodes.split_first().unwrap();
    let agent = &cluster.spare[0];
    cluster.wait_healthy();
    let hosts = [server, agent];
    for host in hosts {
        register(host, &json!({ "Name": "web" }));
    }
    let statuses = |host: &Node, token: &str| {
        ["id", "name"].map(|by| send_as(host, token, &format!("GET /v1/agent/health/service/{by}/web"), "").status)
    };
    let wait_for = |token: &str, status: u16| {
        for host in hosts {
            wait_until(&format!("{} returns {status}", host.name), || {
                let found = statuses(host, token);
                ensure(found == [status; 2], format!("{found:?}"))
            });
        }
    };
    let permission_requests = || -> f64 {
        let count = |node: &Node| node.metric("konsul_http_requests_total", "/v1/internal/agent/rights").unwrap_or(0.0);
        cluster.nodes.iter().map(count).sum()
    };
    wait_for("", 200);
    let before = permission_requests();
    wait_for("", 200);
    assert!(permission_requests() <= before, "the agent has asked a server again");

    let root = konsulctl::enable_acl(server, "--anonymous none");
    wait_for("", 403);
    wait_for(&root, 200);
    others.iter().for_each(Node::kill9);
    wait_until("the server has no leader", || ensure(server.ready()?.0 == 503, "it is ready"));
    agent.terminate();
    agent.start();
    wait_until("the agent listens", || agent.ready());
    wait_for(&root, 200);
    wait_for("", 403);
}
