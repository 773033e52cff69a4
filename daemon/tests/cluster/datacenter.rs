//! The name of the datacenter belongs to the cluster.

use crate::support::agents::{join, token_of, wait_ready};
use crate::support::cluster::Formation;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, datacenters, konsulctl, send_as, wait_until};
use serde_json::{Value, json};

fn configure(node: &Node, name: &str) {
    node.replace_in_config("[http]\n", &format!("[http]\ndatacenter = \"{name}\"\n"));
}

fn restart(node: &Node) {
    node.terminate();
    node.start();
}

fn read(node: &Node, path: &str) -> Result<Value, String> {
    let reply = node.get(path).map_err(|error| error.to_string())?;
    ensure(reply.status == 200, reply.to_string())?;
    Ok(reply.json())
}

fn wait_name(node: &Node, name: &str) {
    wait_until(&format!("{} is in the datacenter {name}", node.name), || {
        let described = read(node, "/v1/agent/self")?;
        ensure(described["Config"]["Datacenter"] == name, described.to_string())?;
        read(node, &format!("/v1/catalog/nodes?dc={name}")).map(drop)
    });
}

#[test]
fn a_joining_server_adopts_the_datacenter_name_or_is_refused_if_it_has_another() {
    let cluster = Cluster::prepare(Options {
        nodes: 2,
        formation: Formation::Custom("form = \"init\"\n".to_owned()),
        ..Options::default()
    });
    let [first, second] = [&cluster.nodes[0], &cluster.nodes[1]];
    for (node, name) in [(first, "eu1"), (second, "us1")] {
        configure(node, name);
        node.start();
        node.wait_joinable();
    }
    konsulctl::form(first);
    let joining = format!("cluster join {}", konsulctl::run_ok(first, "cluster generate-token"));
    let refused = konsulctl::run_failing(second, &joining);
    assert!(refused.contains("the cluster is the datacenter eu1") && refused.contains("us1"), "{refused}");

    second.replace_in_config("datacenter = \"us1\"\n", "");
    restart(second);
    second.wait_joinable();
    konsulctl::run_ok(second, &joining);
    wait_name(second, "eu1");
    let batch = br#"{"ops":[{"op":"delete","key":"a"}]}"#;
    let write = |name| first.client().request("PUT", &format!("/v1/batch?dc={name}"), batch).unwrap().status;
    assert_eq!(["eu1", "us1"].map(write), [200, 500]);

    configure(second, "us1");
    restart(second);
    wait_until("the other name is a problem", || {
        let response = read(first, "/v1/cluster/problems?stale")?.to_string();
        ensure(response.contains("n2 calls the datacenter us1 instead of eu1"), response)
    });
}

#[test]
fn a_static_peer_adopts_the_datacenter_name_of_the_cluster() {
    let cluster = Cluster::prepare(Options { nodes: 2, ..Options::static_peers() });
    configure(&cluster.nodes[0], "eu1");
    cluster.nodes.iter().for_each(Node::start);
    wait_name(&cluster.nodes[1], "eu1");
}

#[test]
fn an_agent_adopts_the_datacenter_name_of_its_servers_or_warns_of_a_mismatch() {
    let formation = Formation::Custom("form = \"init\"\n".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 1, spare: 1, formation, ..Options::default() });
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    configure(server, "eu1");
    server.start();
    server.wait_joinable();
    konsulctl::form(server);
    join(agent, &token_of(server));
    wait_name(agent, "eu1");
    assert!(agent.get("/metrics").unwrap().text().contains("cluster=\"eu1\""));

    server.replace_in_config("\"eu1\"", "\"eu2\"");
    restart(server);
    wait_name(agent, "eu2");

    configure(agent, "us1");
    restart(agent);
    wait_ready(agent);
    let warnings = read(agent, "/health/ready").unwrap()["warnings"].to_string();
    assert!(warnings.contains("the cluster is the datacenter eu2"), "{warnings}");
    let output = konsulctl::run(agent, &format!("doctor --config {}", agent.config.display()));
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("remove http.datacenter from the configuration"), "{report}");
}

#[test]
fn init_names_the_datacenter_and_a_rename_reports_what_has_the_former_name() {
    let cluster = datacenters::hosts(Options { nodes: 1, ..Options::default() });
    let server = &cluster.nodes[0];
    server.start();
    server.wait_joinable();
    let refused = konsulctl::run_failing(server, "cluster init --datacenter eu.west");
    assert!(refused.contains("cannot be the name of a datacenter"), "{refused}");
    konsulctl::run_ok(server, "cluster init --datacenter eu1");
    assert_eq!(read(server, "/v1/catalog/datacenters"), Ok(json!(["eu1"])));
    let refused = konsulctl::run_failing(server, "cluster init --datacenter eu3");
    assert!(refused.contains("already"), "{refused}");
    let reply = crate::support::send_without_sudo(server, "GET /v1/snapshot", "");
    assert_eq!(reply.status, 403, "administration needs the admin socket, as after any other init");

    let root = konsulctl::enable_acl(server, "");
    let send = |line: &str, body: Value| datacenters::ok(&send_as(server, &root, line, &body.to_string()));
    let policy = send("PUT /v1/acl/policy", json!({ "Name": "old", "Datacenters": ["eu1"] }));
    send("PUT /v1/acl/policy", json!({ "Name": "both", "Datacenters": ["eu1", "eu2"] }));
    let token = send("PUT /v1/acl/token", json!({ "NodeIdentities": [{ "NodeName": "db1", "Datacenter": "eu1" }] }));
    let query = send(
        "POST /v1/query",
        json!({ "Name": "q", "Service": { "Service": "web", "Failover": { "Datacenters": ["eu1"] } } }),
    );
    configure(server, "eu2");
    restart(server);
    let wait_status = |text: &str| {
        wait_until(text, || {
            let status = String::from_utf8(konsulctl::run(server, "status").stdout).unwrap();
            ensure(status.contains(text), status)
        });
    };
    let accessor = token["AccessorID"].as_str().unwrap();
    wait_status(&format!("  policy old, token {accessor}, query q\n"));

    // An object that is changed afterwards means the datacenter that has this name now.
    let changed = json!({ "Name": "old", "Description": "for the other site", "Datacenters": ["eu1"] });
    send(&format!("PUT /v1/acl/policy/{}", policy["ID"].as_str().unwrap()), changed);
    konsulctl::run_ok(server, &format!("acl token delete {accessor}"));
    let deletion = format!("DELETE /v1/query/{}", query["ID"].as_str().unwrap());
    assert_eq!(send_as(server, &root, &deletion, "").status, 200);
    wait_status("Everything works");
}
