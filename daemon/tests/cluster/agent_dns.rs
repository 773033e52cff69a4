//! DNS on agents, which answer repeated queries themselves.

use crate::support::agents::{NAME, addresses, agents, join, register, servers, token_of, wait_addresses};
use crate::support::datacenters::{Datacenter, hosts};
use crate::support::wait::ensure;
use crate::support::{Node, Options, wait_until};
use serde_json::json;

/// Returns how many DNS queries agents have forwarded to this one.
fn forwarded_queries(server: &Node) -> Result<f64, String> {
    server.metric("konsul_http_requests_total", "/v1/internal/agent/dns\"")
}

/// Waits until the host needs no server for this question.
fn wait_cached(host: &Node, server: &Node) {
    wait_until(&format!("{} answers from its cache", host.name), || {
        let before = forwarded_queries(server)?;
        for _ in 0..20 {
            addresses(host, NAME)?;
        }
        ensure(forwarded_queries(server)? == before, "queries are forwarded")
    });
}

#[test]
fn an_agent_answers_repeated_dns_queries_from_a_cache_that_tracks_changes() {
    let cluster = agents(1, 2);
    let [server, agent, other] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    // Each agent sends one query of its own, to find out the release of its servers.
    wait_until("both agents have asked", || ensure(forwarded_queries(server)? >= 2.0, "not yet"));
    for address in ["10.7.7.7", "10.7.7.8"] {
        register(other, &json!({ "Name": "web", "Address": address }));
        wait_addresses(agent, &[address]);
        wait_cached(agent, server);
    }
    let before = forwarded_queries(server).unwrap();
    other.kill9();
    wait_addresses(agent, &[]);
    assert_eq!(forwarded_queries(server), Ok(before), "the server has sent the change");
    // In an outage the last answer stays, and afterwards changes arrive again.
    other.start();
    wait_addresses(agent, &["10.7.7.8"]);
    server.kill9();
    assert_eq!(addresses(agent, NAME), Ok(vec!["10.7.7.8".to_owned()]));
    server.start();
    register(agent, &json!({ "Name": "web", "Address": "10.7.7.9" }));
    wait_until("both are found", || {
        let mut found = addresses(agent, NAME)?;
        found.sort();
        ensure(found == ["10.7.7.8", "10.7.7.9"], format!("{found:?}"))
    });
    wait_cached(agent, server);
}

#[test]
fn the_dns_settings_of_an_agent_apply_to_its_clients() {
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    agent.replace_in_config("[dns]\n", "[dns]\nalt_domain = \"corp\"\nonly_passing = true\n");
    join(agent, &token_of(server));
    for (address, status) in [("10.7.7.7", "passing"), ("10.7.7.8", "warning")] {
        let check = json!({ "TTL": "1h", "Status": status });
        register(agent, &json!({ "ID": status, "Name": "web", "Address": address, "Check": check }));
    }
    // First from a forwarded query, then from the subscribed answer.
    assert_eq!(addresses(agent, "web.service.corp."), Ok(vec!["10.7.7.7".to_owned()]));
    wait_cached(agent, server);
    assert_eq!(addresses(agent, NAME), Ok(vec!["10.7.7.7".to_owned()]));
}

#[test]
fn the_first_address_follows_the_weights_on_servers_and_agents() {
    let cluster = hosts(Options { nodes: 2, ..Options::default() });
    let [server, agent] = [&cluster.nodes[0], &cluster.nodes[1]];
    Datacenter::form("dc1", &cluster.nodes[..1], Some(agent));
    for (address, weight) in [("10.7.7.1", 1), ("10.7.7.9", 9)] {
        let weights = json!({ "Passing": weight, "Warning": 1 });
        register(agent, &json!({ "ID": address, "Name": "web", "Address": address, "Weights": weights }));
    }
    wait_until("both are found", || ensure(addresses(agent, NAME)?.len() == 2, "one is missing"));
    wait_cached(agent, server);
    for host in [server, agent] {
        let light = (0..1_000).filter(|_| addresses(host, NAME).unwrap()[0] == "10.7.7.1").count();
        // Six standard deviations.
        assert!((43..=157).contains(&light), "{light} of 1,000 at {}", host.name);
    }
}
