//! The grants of agents through outages, recoveries, restores and the replacement of hosts.

use crate::support::agents::{join, servers, token_of, wait_ready};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, konsulctl, send_as, wait_until};
use serde_json::{Value, json};
use std::fs;

const READ: &str = "kv get web/password";

/// Starts a closed cluster whose agent has the application `web`.
fn granted_cluster(server_count: usize) -> Cluster {
    let cluster = servers(server_count, 1);
    let server = &cluster.nodes[0];
    join(&cluster.spare[0], &konsulctl::run_ok(server, "cluster generate-token --role agent --apps web"));
    konsulctl::enable_acl(server, "--anonymous none");
    konsulctl::run_ok(server, "kv put web/password first");
    wait_output(&cluster.spare[0], READ, "first");
    cluster
}

/// Waits until a command of root prints this text, as its result or its error.
fn wait_output(host: &Node, line: &str, text: &str) {
    wait_until(&format!("{line} on {} prints {text}", host.name), || {
        let output = konsulctl::run(host, line);
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure(printed.contains(text), printed)
    });
}

fn apps_by_host(server: &Node) -> Vec<Value> {
    let hosts: Vec<Value> = serde_json::from_str(&konsulctl::run_ok(server, "nodes --json")).unwrap();
    hosts.iter().filter_map(|host| host.get("apps").cloned()).collect()
}

#[test]
fn a_grant_survives_a_restart_without_servers_and_a_recovery() {
    let cluster = granted_cluster(3);
    let [survivor, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    assert_eq!(agent.admin_request("PUT", "/v1/agent/service/register", br#"{"Name":"web"}"#).unwrap().status, 200);
    wait_output(survivor, "services web", &agent.name);
    cluster.nodes.iter().for_each(Node::kill9);
    agent.terminate();
    agent.start();
    // A watch or a holder waits for the servers, and would give up after a refusal.
    wait_until("the agent reports the outage", || {
        let reply = agent.admin_request("GET", "/v1/kv/web/password", b"").map_err(|error| error.to_string())?;
        assert_ne!(reply.status, 403, "{reply}");
        ensure(reply.status >= 500, reply.to_string())
    });
    konsulctl::recover(&cluster, survivor);
    survivor.start();
    wait_output(agent, READ, "first");
    wait_output(survivor, "services web", &agent.name);
}

#[test]
fn a_host_with_the_name_of_a_dead_one_inherits_nothing() {
    let cluster = granted_cluster(1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    agent.kill9();
    agent.wipe();
    wait_output(server, "nodes --silent", &agent.name);
    agent.start();
    agent.wait_joinable();
    konsulctl::run_ok(agent, &format!("cluster join {}", token_of(server)));
    wait_ready(agent);
    wait_output(agent, READ, &format!("nodes allow {} web", agent.name));
    assert_eq!(agent.admin_request("PUT", "/v1/agent/service/register", br#"{"Name":"web"}"#).unwrap().status, 403);
    konsulctl::run_ok(server, &format!("nodes allow {} web", agent.name));
    wait_output(agent, READ, "first");
}

#[test]
fn no_restore_brings_a_grant() {
    let original = granted_cluster(1);
    let [server, agent] = [&original.nodes[0], &original.spare[0]];
    let archive = original.dir.join("archive.kbs").display().to_string();
    konsulctl::run_ok(server, &format!("snapshot save {archive}"));
    konsulctl::run_ok(server, &format!("nodes withdraw {} web", agent.name));
    konsulctl::run_ok(server, &format!("snapshot restore {archive} --yes"));
    wait_output(agent, READ, "nodes allow");

    let staging = servers(1, 1);
    join(&staging.spare[0], &token_of(&staging.nodes[0]));
    let restore = format!("snapshot restore {archive} --allow-cluster-change --yes");
    wait_output(&staging.nodes[0], &format!("{restore} --dry-run"), "the applications granted to agents");
    konsulctl::run_ok(&staging.nodes[0], &restore);
    assert_eq!(apps_by_host(&staging.nodes[0]), Vec::<Value>::new());
    wait_output(&staging.spare[0], READ, "nodes allow");

    let drill = Cluster::start_static(1);
    let empty = &drill.nodes[0];
    empty.kill9();
    empty.wipe();
    konsulctl::run_ok(empty, &format!("snapshot restore {archive} --empty-host --config {}", empty.config.display()));
    empty.start();
    wait_output(empty, READ, "first");
    assert_eq!(apps_by_host(empty), Vec::<Value>::new());
    assert!(!konsulctl::run_ok(empty, "cluster tokens --json").contains("apps"));
}

#[test]
fn a_grant_adds_to_the_default_token_and_a_sent_token_replaces_both() {
    let cluster = granted_cluster(1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    konsulctl::run_ok(server, "kv put shared/color blue");
    let token = konsulctl::run_ok(server, "acl token create --keys shared/");
    let file = cluster.dir.join("default.token");
    fs::write(&file, &token).unwrap();
    agent.replace_in_config("[http]\n", &format!("[http]\ndefault_token_file = {file:?}\n"));
    agent.sighup();
    wait_output(agent, "kv get shared/color", "blue");
    wait_output(agent, READ, "first");
    assert_eq!(send_as(agent, &token, "GET /v1/kv/web/password", "").status, 403);
    assert_eq!(agent.admin_request("GET", &format!("/v1/kv/web/password?token={token}"), b"").unwrap().status, 403);
}

#[test]
fn invalid_grants_are_refused_and_a_first_grant_names_the_other_instances() {
    let cluster = servers(1, 2);
    let [server, first, second] = [&cluster.nodes[0], &cluster.spare[0], &cluster.spare[1]];
    cluster.spare.iter().for_each(|host| join(host, &token_of(server)));
    konsulctl::enable_acl(server, "--anonymous none");
    for (path, body, status) in [
        ("allow", json!({ "node": first.name, "apps": ["web", "konsul"] }), 400),
        ("allow", json!({ "node": first.name, "apps": [] }), 400),
        ("allow", json!({ "node": "nobody", "apps": ["web"] }), 404),
        ("allow", json!({ "node": server.name, "apps": ["web"] }), 200),
        ("withdraw", json!({ "node": server.name, "apps": ["web"] }), 409),
        ("join-token", json!({ "apps": ["web"] }), 400),
        ("join-token", json!({ "role": "agent", "apps": ["a,konsul"] }), 400),
    ] {
        let reply = server.admin_request("POST", &format!("/v1/cluster/{path}"), body.to_string().as_bytes()).unwrap();
        assert_eq!(reply.status, status, "{path} {body}: {reply}");
    }
    assert_eq!(apps_by_host(server), Vec::<Value>::new());
    assert_eq!(second.admin_request("PUT", "/v1/agent/service/register", br#"{"Name":"web"}"#).unwrap().status, 200);
    wait_output(server, &format!("nodes allow {} web", first.name), &format!("also runs on {}", second.name));
    konsulctl::run_ok(server, &format!("nodes withdraw {} web", second.name));
    assert_eq!(server.admin_request("GET", "/v1/catalog/service/web", b"").unwrap().json::<Value>(), json!([]));
}
