//! The cluster decides by its own records who owns the name of a host, and what its identity, address and health are.

use crate::support::agents::use_token_file;
use crate::support::agents::{addresses, agents, join, register, servers, token_of, wait_ready, wait_status};
use crate::support::members::wait_members;
use crate::support::send_as;
use crate::support::wait::ensure;
use crate::support::{Node, konsulctl, wait_until};
use serde_json::{Value, json};

/// An address of no host in these tests.
const FOREIGN_ADDRESS: &str = "10.0.0.5";

fn address_of(server: &Node, host: &str) -> Value {
    server.get(&format!("/v1/catalog/node/{host}")).unwrap().json::<Value>()["Node"]["Address"].take()
}

#[test]
fn no_client_changes_the_identity_or_the_health_of_a_living_host_of_the_cluster() {
    let cluster = agents(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    for host in [server, agent] {
        wait_status(server, host, "serfHealth", "passing");
        register(host, &json!({ "Name": "db" }));
        let name = &host.name;
        let address = address_of(server, name);
        let serf = json!({ "Node": name, "CheckID": "serfHealth", "Name": "x", "Status": "critical" });
        let node = json!({ "Node": name, "Address": FOREIGN_ADDRESS });
        let with_check = json!({ "Node": name, "Address": FOREIGN_ADDRESS, "Check": serf });
        for (line, body, expected) in [
            ("PUT /v1/catalog/register", with_check, 409),
            ("PUT /v1/txn", json!([{ "Check": { "Verb": "set", "Check": serf } }]), 409),
            ("PUT /v1/txn", json!([{ "Check": { "Verb": "delete", "Check": serf } }]), 409),
            ("PUT /v1/catalog/deregister", json!({ "Node": name, "CheckID": "serfHealth" }), 409),
            ("PUT /v1/catalog/deregister", json!({ "Node": name }), 409),
            // The address is ignored.
            ("PUT /v1/catalog/register", node.clone(), 200),
            ("PUT /v1/txn", json!([{ "Node": { "Verb": "set", "Node": node } }]), 200),
        ] {
            let reply = send_as(server, "", line, &body.to_string());
            assert_eq!(reply.status, expected, "{line} {body}: {reply}");
            assert_eq!(address_of(server, name), address, "{line} {body}");
        }
    }
    assert_eq!(server.get("/v1/health/service/db?passing").unwrap().json::<Vec<Value>>().len(), 2);

    // `consul force-leave` is for hosts that are gone, whichever host is asked.
    let root = konsulctl::enable_acl(server, "--anonymous none");
    for requested in [server, agent] {
        let reply = send_as(requested, &root, &format!("PUT /v1/agent/force-leave/{}", agent.name), "");
        assert!(reply.status == 500 && reply.text().contains("is alive"), "{}: {reply}", requested.name);
    }
    assert!(agent.is_running());
}

#[test]
fn an_agent_token_cannot_take_over_an_external_node() {
    let cluster = servers(1, 1);
    let [server, host] = [&cluster.nodes[0], &cluster.spare[0]];
    let service = json!({ "Node": host.name, "Address": FOREIGN_ADDRESS, "Service": { "Service": "payments" } });
    assert_eq!(send_as(server, "", "PUT /v1/catalog/register", &service.to_string()).status, 200);
    let token = token_of(server);
    host.start();
    host.wait_joinable();
    let join = || send_as(host, "", "POST /v1/cluster/join", &json!({ "token": token }).to_string());
    let refused = join();
    assert!(refused.status == 409 && refused.text().contains("konsulctl nodes remove"), "{refused}");
    assert_eq!(address_of(server, &host.name), FOREIGN_ADDRESS);
    assert_eq!(konsulctl::run_ok(server, &format!("nodes remove {}", host.name)), format!("removed: {}", host.name));
    assert_eq!(join().status, 200);
    wait_status(server, host, "serfHealth", "passing");
    assert_ne!(address_of(server, &host.name), FOREIGN_ADDRESS);
}

#[test]
fn a_second_host_cannot_take_over_the_name_of_a_restarting_agent() {
    let cluster = servers(1, 2);
    let [server, first, second] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    let token = token_of(server);
    join(first, &token);
    register(first, &json!({ "Name": "db" }));
    second.replace_in_config(&format!("name = \"{}\"", second.name), &format!("name = \"{}\"", first.name));
    use_token_file(second, &token, &cluster.dir.join("token"));
    second.start();
    server.wait_log(&["a second host with the name of an agent wants to join"]);
    first.kill9();
    wait_status(server, first, "serfHealth", "critical");
    second.wait_log(&["may be restarting"]);
    first.start();
    wait_status(server, first, "serfHealth", "passing");
    wait_until("the first host has its service", || {
        let found: Vec<Value> = server.get("/v1/health/service/db?passing").unwrap().json();
        ensure(found.len() == 1, format!("{found:?}"))
    });
}

#[test]
fn servers_and_agents_have_their_configured_address() {
    let cluster = agents(3, 1);
    let [server, agent] = [&cluster.nodes[cluster.followers()[0]], &cluster.spare[0]];
    let wait_for = |host: &Node, address: &str| {
        wait_until(&format!("{} has {address}", host.name), || {
            let found = addresses(agent, &format!("{}.node.consul.", host.name))?;
            ensure(found == [address], format!("{found:?}"))?;
            let own = host.get("/v1/agent/self").map_err(|error| error.to_string())?;
            ensure(own.status == 200 && own.json::<Value>()["Member"]["Addr"] == address, own.to_string())
        });
    };
    for (host, choice) in [(server, FOREIGN_ADDRESS), (agent, "10.0.0.6")] {
        host.terminate();
        host.replace_in_config("[node]\n", &format!("[node]\naddress = \"{choice}\"\n"));
        host.start();
        wait_ready(host);
    }
    wait_for(server, FOREIGN_ADDRESS);
    wait_for(agent, "10.0.0.6");
    assert_eq!(send_as(server, "", &format!("PUT /v1/agent/join/{}", server.http.ip()), "").status, 200);
}

#[test]
fn the_name_that_a_server_advertises_is_resolved() {
    let cluster = servers(1, 0);
    let server = &cluster.nodes[0];
    server.terminate();
    server.replace_in_config("[peer]\n", "[peer]\nadvertise = \"localhost:8300\"\n");
    server.start();
    wait_ready(server);
    wait_until("the catalog has an IP address", || {
        let address = address_of(server, &server.name);
        ensure(address == "127.0.0.1", address.to_string())
    });
}

#[test]
fn the_name_of_a_server_is_the_same_in_any_case() {
    let cluster = servers(3, 1);
    let leader = &cluster.nodes[cluster.leader()];
    let [old, new] = [&cluster.nodes[cluster.followers()[0]], &cluster.spare[0]];
    let upper = old.name.to_ascii_uppercase();
    new.replace_in_config(&format!("name = \"{}\"", new.name), &format!("name = \"{upper}\""));
    new.start();
    new.wait_joinable();
    let join = format!("cluster join {}", konsulctl::run_ok(leader, "cluster generate-token"));
    let why = konsulctl::run_failing(new, &join);
    assert!(why.contains(&format!("a member named \"{}\" is running", old.name)), "{why}");

    old.kill9();
    wait_status(leader, old, "serfHealth", "critical");
    konsulctl::run_ok(new, &join);
    wait_members(&[leader, new], 3, 0);
    konsulctl::run_ok(leader, &format!("cluster remove {} --force", old.name));
    wait_members(&[leader], 2, 0);
}
