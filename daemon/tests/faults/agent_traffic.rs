//! Measures the data that an agent and many services receives from the servers.

use crate::support::agents::{join, register, token_of, wait_ready, wait_status};
use crate::support::http::Http;
use crate::support::joined_cluster;
use crate::support::send_as;
use crate::support::wait::ensure;
use crate::support::{Node, Options, net, skip, wait_until};
use serde_json::json;
use std::fs;
use std::time::Duration;

const SERVICES: usize = 300;
const CHANGES: usize = 20;
/// Received for one changed check, with the headers of the network and the heartbeats in between.
const CHANGE_BYTES_MAX: u64 = 2_048;
/// Received by a restarted agent until it is ready: fifty of them need less than 100 MB.
const RESTART_BYTES_MAX: u64 = 2_000_000;

/// Returns the bytes that the host has received over the network.
fn received(host: &Node) -> u64 {
    let devices = fs::read_to_string(format!("/proc/{}/net/dev", host.process_id())).unwrap();
    let counters = devices.lines().filter_map(|line| line.trim_start().split_once(':'));
    let network = counters.filter(|(device, _)| *device != "lo");
    network.map(|(_, counters)| counters.split_whitespace().next().unwrap().parse::<u64>().unwrap()).sum()
}

#[test]
fn a_host_with_many_services_receives_only_changed_rows() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = joined_cluster(Options { nodes: 1, spare: 1, net: true, ..Options::default() });
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    join(agent, &token_of(server));
    for number in 0..SERVICES {
        register(agent, &json!({ "Name": format!("service-{number}"), "Check": { "TTL": "1h", "Status": "passing" } }));
    }
    let before = received(agent);
    for number in 0..CHANGES {
        let id = format!("service:service-{number}");
        let check = json!({ "CheckID": id, "Name": id, "ServiceID": format!("service-{number}"), "Status": "warning" });
        let body = json!({ "Node": agent.name, "SkipNodeUpdate": true, "Check": check }).to_string();
        let known = received(agent);
        let reply = send_as(server, "", "PUT /v1/catalog/register", &body);
        assert_eq!(reply.status, 200, "{reply}");
        // Otherwise one response could contain several changes.
        wait_until("the agent has received the change", || ensure(received(agent) > known, "it has received nothing"));
    }
    let last = format!("service:service-{}", CHANGES - 1);
    let for_changes = received(agent) - before;
    println!("{} bytes for each changed check", for_changes / CHANGES as u64);
    assert!(for_changes / (CHANGES as u64) < CHANGE_BYTES_MAX, "{for_changes} bytes for {CHANGES} checks");
    wait_status(agent, agent, &last, "warning");
    let before = received(agent);
    agent.kill9();
    agent.start();
    wait_ready(agent);
    wait_status(agent, agent, "service:service-299", "passing");
    let for_start = received(agent) - before;
    println!("{for_start} bytes after a restart");
    assert!(for_start < RESTART_BYTES_MAX, "{for_start} bytes");
}

#[test]
fn on_a_slow_network_a_large_list_is_streamed_once_and_becomes_the_base_of_the_next_one() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = joined_cluster(Options { nodes: 1, spare: 1, net: true, ..Options::default() });
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    join(agent, &token_of(server));
    for number in 0..10 {
        let value: Vec<u8> = rand::random_iter().take(100_000).collect();
        assert!(server.client().put(&format!("list/{number}"), "", &value).unwrap().is_true());
    }
    // The list takes four seconds.
    cluster.net().slow_down(2, Some(2_000));
    for (is_streamed, result) in [(true, "whole"), (false, "partial")] {
        let [relayed, direct] = [agent, server]
            .map(|node| Http::with_timeout(node.http, Duration::from_secs(60)).get("/v1/kv/list/?recurse").unwrap());
        assert!(relayed.status == 200 && relayed.body == direct.body, "{result}: {}", relayed.status);
        assert_eq!(relayed.header("Content-Length").is_none(), is_streamed, "{result}");
        for node in [server, agent] {
            assert_eq!(node.metric("konsul_http_differences_total", result), Ok(1.0), "{result} on {}", node.name);
        }
    }
}
