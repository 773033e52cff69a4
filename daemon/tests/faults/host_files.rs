//! A host does what its files say, or the status reports that it does not.

use crate::support::agents::{join, register, servers, token_of, wait_status};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, send_as, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, SystemTime};

fn wait_reported(server: &Node, text: &str, is_expected: bool) {
    wait_until(&format!("{text:?} is reported: {is_expected}"), || {
        let problems = server.get("/v1/cluster/problems").map_err(|error| error.to_string())?.text();
        ensure(problems.contains(text) == is_expected, problems)
    });
}

#[test]
fn the_status_reports_a_differing_setting_a_refused_reload_and_an_unapplied_file() {
    let cluster = Cluster::start(3);
    let [first, other] = [&cluster.nodes[0], &cluster.nodes[2]];
    other.replace_in_config("[http]\n", "[http]\ntxn_ops_max = 7\n");
    other.sighup();
    wait_reported(first, "http.txn_ops_max is 7, but 128 on n", true);
    other.replace_in_config("txn_ops_max = 7", "txn_ops_max = 0");
    other.sighup();
    wait_reported(first, "n3 has refused to reload", true);
    other.replace_in_config("txn_ops_max = 0", "ui = false");
    let file = fs::File::options().write(true).open(cluster.dir.join("n3.toml")).unwrap();
    file.set_modified(SystemTime::now() - Duration::from_secs(7_200)).unwrap();
    other.sighup();
    wait_reported(first, "in force for http.ui", true);
    wait_reported(first, "refused to reload", false);
    wait_reported(first, "settings_differ", false);
    other.replace_in_config("ui = false\n", "");
    other.sighup();
    wait_reported(first, "needs a restart", false);
}

#[test]
fn an_agent_without_a_certificate_closes_https_connections_and_is_reported() {
    let cluster = servers(1, 1);
    let agent = &cluster.spare[0];
    let https = SocketAddr::new(agent.http.ip(), 8501);
    join(agent, &token_of(&cluster.nodes[0]));
    agent.terminate();
    agent.replace_in_config("[http]\n", &format!("[https]\nlisten = [\"{https}\"]\n[http]\n"));
    agent.start();
    wait_reported(&cluster.nodes[0], "serves no HTTPS", true);
    assert_eq!(TcpStream::connect(https).unwrap().read(&mut [0]).unwrap(), 0);
}

#[test]
fn a_host_restores_what_others_remove_of_its_files_and_keeps_its_checks() {
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let dir = cluster.dir.join("services.d");
    fs::create_dir(&dir).unwrap();
    let web = json!({ "service": { "name": "web", "check": { "ttl": "1h", "status": "passing" } } });
    fs::write(dir.join("web.json"), web.to_string()).unwrap();
    agent.replace_in_config("[node]\n", &format!("[agent]\nservices_dir = {dir:?}\n[node]\n"));
    join(agent, &token_of(server));
    wait_status(server, agent, "service:web", "passing");
    let put = |host: &Node, path: &str, body: Value| {
        let reply = send_as(host, "", &format!("PUT {path}"), &body.to_string());
        assert_eq!(reply.status, 200, "{reply}");
    };
    let instances =
        |query: &str| server.get(&format!("/v1/health/service/{query}")).unwrap().json::<Vec<Value>>().len();

    put(server, "/v1/catalog/deregister", json!({ "Node": agent.name, "ServiceID": "web" }));
    wait_status(server, agent, "service:web", "passing");
    let check = json!({ "Node": agent.name, "CheckID": "service:web" });
    put(server, "/v1/txn", json!([{ "Check": { "Verb": "delete", "Check": check } }]));
    wait_status(server, agent, "service:web", "critical");

    register(agent, &json!({ "Name": "dead", "Check": { "TTL": "1h" } }));
    put(server, "/v1/catalog/deregister", json!({ "Node": agent.name, "CheckID": "service:dead" }));
    assert_eq!([instances("dead"), instances("dead?passing")], [1, 0]);

    // The host's own clients decide, as in Consul. The next registration shows that the host has read the catalog again.
    put(agent, "/v1/agent/service/deregister/web", Value::Null);
    register(agent, &json!({ "Name": "later", "Check": { "TTL": "1s", "Status": "passing" } }));
    wait_status(server, agent, "service:later", "critical");
    assert_eq!(instances("web"), 0);
}
