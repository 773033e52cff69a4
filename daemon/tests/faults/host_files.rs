//! A host does what its files say, or the status reports that it does not.

use crate::support::agents::{join, register, servers, token_of, wait_status};
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, konsulctl, send_as, wait_until};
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
fn other_hosts_cannot_change_what_the_files_of_a_host_define_or_remove_its_checks() {
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let dir = cluster.dir.join("services.d");
    fs::create_dir(&dir).unwrap();
    let web = json!({ "name": "web", "port": 80, "enable_tag_override": true, "check": { "ttl": "1h", "status": "passing" } });
    fs::write(dir.join("web.json"), json!({ "service": web }).to_string()).unwrap();
    agent.replace_in_config("[node]\n", &format!("[agent]\nservices_dir = {dir:?}\n[node]\n"));
    join(agent, &token_of(server));
    wait_status(server, agent, "service:web", "passing");
    register(agent, &json!({ "Name": "dead", "Check": { "TTL": "1h" } }));
    let put = |host: &Node, path: &str, body: &Value| send_as(host, "", &format!("PUT /v1/{path}"), &body.to_string());
    let instances = |query: &str| server.get(&format!("/v1/health/service/{query}")).unwrap().json::<Vec<Value>>();

    let name = &agent.name;
    let registration = |member: &str, row: &Value| json!({ "Node": name, "SkipNodeUpdate": true, member: row });
    let of_service = |verb: &str, row: &Value| json!([{ "Service": { "Verb": verb, "Node": name, "Service": row } }]);
    let of_check = |verb: &str, row: &Value| json!([{ "Check": { "Verb": verb, "Check": row } }]);
    let elsewhere = json!({ "Service": "web", "Address": "10.9.9.9" });
    let mut refused = vec![
        ("catalog/register", registration("Service", &elsewhere)),
        ("catalog/deregister", json!({ "Node": name, "ServiceID": "web" })),
        ("txn", of_service("set", &elsewhere)),
        ("txn", of_service("delete", &elsewhere)),
    ];
    for id in ["service:web", "service:dead"] {
        let of_host = json!({ "Node": name, "CheckID": id });
        refused.extend([
            ("catalog/register", registration("Check", &of_host)),
            ("txn", of_check("set", &of_host)),
            ("txn", of_check("delete", &of_host)),
            ("catalog/deregister", of_host),
        ]);
    }
    for (path, body) in &refused {
        for host in [server, agent] {
            assert_eq!(put(host, path, body).status, 409, "{path} {body}");
        }
    }
    let thief = json!({ "Name": "thief", "Check": { "CheckID": "service:dead", "TTL": "1h" } });
    assert_eq!(put(agent, "agent/service/register", &thief).status, 409);
    assert_eq!([instances("dead").len(), instances("dead?passing").len()], [1, 0]);
    let tags = registration("Service", &json!({ "Service": "web", "Tags": ["primary"] }));
    assert_eq!(put(server, "catalog/register", &tags).status, 200);
    assert_eq!(instances("web?tag=primary")[0]["Service"]["Port"], 80);

    // The services of a lost host can be removed, and return with it.
    agent.terminate();
    wait_status(server, agent, "serfHealth", "critical");
    assert_eq!(put(server, "catalog/deregister", &json!({ "Node": name, "ServiceID": "web" })).status, 200);
    agent.start();
    wait_status(server, agent, "service:web", "passing");

    // The host's own clients decide, as in Consul. The next registration shows that the host has read the catalog again.
    assert_eq!(put(agent, "agent/service/deregister/web", &Value::Null).status, 200);
    register(agent, &json!({ "Name": "later", "Check": { "TTL": "1s", "Status": "passing" } }));
    wait_status(server, agent, "service:later", "critical");
    assert_eq!(instances("web").len(), 0);

    // A registration is refused before it is queued, because its client would not learn of a later refusal.
    server.terminate();
    assert_eq!(put(agent, "agent/service/register", &thief).status, 409);
}

#[test]
fn an_agent_reports_the_definitions_that_it_does_not_use_and_ends_a_maintenance_by_itself() {
    let cluster = servers(1, 1);
    let [server, agent] = [&cluster.nodes[0], &cluster.spare[0]];
    let dir = cluster.dir.join("services.d");
    fs::create_dir(&dir).unwrap();
    let text = r#"service { name = "web" check { ttl = "1h" status = "passing" } }
        service { name = "db" address = "10.0.0.7:5432" }
        check { name = "typo" service_id = "wbe" ttl = "1h" }"#;
    fs::write(dir.join("all.hcl"), text).unwrap();
    fs::write(dir.join("shop.yaml"), "service:\n  name: shop\n").unwrap();
    agent.replace_in_config("[node]\n", &format!("[agent]\nservices_dir = {dir:?}\n[node]\n"));
    join(agent, &token_of(server));
    wait_status(server, agent, "service:web", "passing");
    for report in ["all.hcl:2: the definition is not valid", "all.hcl:3: the check", "shop.yaml: skipped"] {
        wait_reported(server, report, true);
    }

    let printed = konsulctl::run_ok(agent, "maintenance on web --for 1h");
    assert!(printed.starts_with("in maintenance until 2"), "{printed}");
    wait_reported(server, "is in maintenance until 2", true);
    for query in ["enable=true&for=0s", "enable=true&for=soon", "enable=false&for=1h"] {
        assert_eq!(send_as(agent, "", &format!("PUT /v1/agent/maintenance?{query}"), "").status, 400, "{query}");
    }
    konsulctl::run_ok(agent, "maintenance on web --for 1s");
    wait_reported(server, "is in maintenance", false);
}
