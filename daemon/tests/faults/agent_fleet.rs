//! Agents as operators see them: the list of hosts, and a new CA of the cluster.

use crate::support::agents::{agents, register, wait_ready, wait_status};
use crate::support::send_as;
use crate::support::wait::ensure;
use crate::support::{Http, Node, konsulctl, wait_until};
use konsul_api::time::parse_rfc3339;
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn listed_rows(host: &Node, line: &str) -> Vec<Value> {
    serde_json::from_str(&konsulctl::run_ok(host, line)).unwrap()
}

#[test]
fn the_host_list_shows_the_kind_of_each_host_and_the_last_contact_of_a_silent_agent() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    wait_status(server, agent, "serfHealth", "passing");
    wait_status(server, server, "serfHealth", "passing");
    let reply = send_as(server, "", "PUT /v1/catalog/register", r#"{"Node":"printer","Address":"10.9.9.9"}"#);
    assert_eq!(reply.status, 200, "{reply}");
    wait_until("the agent has reported its version", || {
        let hosts = listed_rows(agent, "nodes --json");
        let own = hosts.iter().find(|host| host["name"] == agent.name.as_str());
        ensure(own.is_some_and(|own| own["version"] == env!("CARGO_PKG_VERSION")), format!("{hosts:?}"))
    });
    let hosts = listed_rows(agent, "nodes --json");
    let kind = |host: &Value| [&host["name"], &host["kind"]].map(|text| text.as_str().unwrap().to_owned());
    let kinds: BTreeSet<[String; 2]> = hosts.iter().map(kind).collect();
    let expected = [[server.name.as_str(), "server"], [agent.name.as_str(), "agent"], ["printer", "external"]];
    assert_eq!(kinds, BTreeSet::from(expected.map(|host| host.map(str::to_owned))));
    let members = |host: &Node| host.get("/v1/agent/members").unwrap().json::<Vec<Value>>();
    let of_server = members(server);
    assert_eq!(members(agent), of_server);
    let own = of_server.iter().find(|member| member["Name"] == agent.name.as_str()).unwrap();
    assert_eq!((&own["Tags"]["role"], &own["Status"]), (&json!("node"), &json!(1)));
    assert!(konsulctl::run_ok(agent, "cluster status").contains("an agent that uses the server"));

    assert_eq!(listed_rows(server, "nodes --silent --json"), Vec::<Value>::new());
    agent.kill9();
    wait_status(server, agent, "serfHealth", "critical");
    let silent = listed_rows(server, "nodes --silent --json");
    assert!(silent.len() == 1 && silent[0]["name"] == agent.name.as_str(), "{silent:?}");
    assert!(parse_rfc3339(silent[0]["heard"].as_str().unwrap()).is_some(), "{silent:?}");
    agent.start();
    wait_status(server, agent, "serfHealth", "passing");
    assert_eq!(listed_rows(server, "nodes --silent --json"), Vec::<Value>::new());
}

#[test]
fn an_agent_may_always_restart_without_affecting_its_server() {
    let cluster = agents(3, 1);
    let agent = &cluster.spare[0];
    let response: Value =
        serde_json::from_str(&konsulctl::run_ok(agent, "cluster can-restart --hand-over --json")).unwrap();
    assert_eq!((&response["can_restart"], &response["leads_others"]), (&json!(true), &json!(false)), "{response}");
    // If the server of the agent had announced a restart, the others would have to wait for half a minute.
    let used = agent.status().unwrap().node.name;
    let other = cluster.nodes.iter().find(|node| node.name != used).unwrap();
    konsulctl::run_ok(other, "cluster can-restart --hand-over --wait 25s");
    other.kill9();
    let response = konsulctl::run_ok(agent, "cluster can-restart");
    assert!(response.starts_with("yes: this host is an agent"), "{response}");
}

#[test]
fn an_agent_that_restarts_while_the_ca_is_replaced_finds_its_servers() {
    let cluster = agents(3, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    register(agent, &json!({ "Name": "web" }));
    let restart = || {
        agent.kill9();
        agent.start();
        wait_ready(agent);
    };
    konsulctl::run_ok(server, "ca rotate");
    wait_until("the new CA is the only one", || {
        restart();
        let status: Value = serde_json::from_str(&konsulctl::run_ok(server, "ca status --json")).unwrap();
        ensure(status["rotating"] == false, status.to_string())
    });
    restart();
    assert_eq!(agent.get("/v1/agent/services").unwrap().json::<Value>()["web"]["Service"], "web");
}

#[test]
fn agents_with_the_same_address_have_separate_rate_limits() {
    let cluster = agents(1, 2);
    let [server, flooding, other] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    server.replace_in_config("[http]\n", "[http]\nrate_exempt = []\nrate_per_client = 5\nrate_burst = 500\n");
    server.sighup();
    server.wait_log(&["configuration reloaded", "http.rate_per_client"]);
    let ask = |client: &mut Http| client.get("/v1/kv/absent?consistent").unwrap();
    let mut client = flooding.client();
    let refused = (0..5_000).map(|_| ask(&mut client)).find(|reply| reply.status == 429).unwrap();
    assert!(refused.text().contains(&format!("too many requests from host {}", flooding.name)), "{refused}");
    let renewal = "/v1/session/renew/00000000-0000-0000-0000-000000000007";
    assert!((0..100).all(|_| client.request("PUT", renewal, b"").unwrap().status == 404), "renewals count separately");
    let mut client = other.client();
    assert!((0..100).all(|_| ask(&mut client).status == 404));
}
