//! The services and checks of a host, together with the other parts of its node.

use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, konsulctl, send_as, wait_until};
use serde_json::{Value, json};
use std::path::Path;

/// Starts one node that may run programs and reads its definitions from the directory of the cluster.
fn start_node() -> Cluster {
    let cluster = Cluster::prepare(Options { nodes: 1, ..Options::default() });
    let dir = cluster.dir.join("services.d");
    std::fs::create_dir(&dir).unwrap();
    let section = format!("[agent]\nscript_checks = \"all\"\nservices_dir = {dir:?}\n[node]\n");
    cluster.nodes[0].replace_in_config("[node]\n", &section);
    cluster.init_and_join();
    cluster
}

#[track_caller]
fn request_ok(node: &Node, token: &str, line: &str, body: &Value) -> Value {
    let reply = send_as(node, token, line, &if body.is_null() { String::new() } else { body.to_string() });
    assert_eq!(reply.status, 200, "{line}: {reply}");
    if reply.body.is_empty() { Value::Null } else { reply.json() }
}

#[test]
fn a_reload_returns_when_the_services_of_its_files_are_listed() {
    let cluster = start_node();
    let done = |line: &str| request_ok(&cluster.nodes[0], "", line, &Value::Null);
    for round in 0..20 {
        let name = format!("web{round}");
        std::fs::write(cluster.dir.join("services.d/web.json"), json!({ "service": { "name": name } }).to_string())
            .unwrap();
        done("PUT /v1/agent/reload");
        assert_eq!(done("GET /v1/agent/services").as_object().unwrap().keys().collect::<Vec<_>>(), [&name]);
    }
}

#[test]
fn a_service_changed_through_the_catalog_stays_owned_by_its_host() {
    let cluster = start_node();
    let done = |line: &str, body: Value| request_ok(&cluster.nodes[0], "", line, &body);
    let service = json!({ "Service": "db", "Tags": ["primary"] });
    let check = json!({ "Node": "n1", "CheckID": "beat", "ServiceID": "db", "Status": "passing" });
    let registration = json!({ "Node": "n1", "Address": "10.9.9.9", "Service": service, "Check": check });
    let txn = json!([
        { "Service": { "Verb": "set", "Node": "n1", "Service": service } },
        { "Check": { "Verb": "set", "Check": check } },
    ]);
    for (line, body) in [("PUT /v1/catalog/register", registration), ("PUT /v1/txn", txn)] {
        done("PUT /v1/agent/service/register", json!({ "Name": "db", "Check": { "CheckID": "beat", "TTL": "1h" } }));
        done(line, body);
        assert_eq!(done("GET /v1/agent/services", Value::Null)["db"]["Tags"], json!(["primary"]), "{line}");
        done("PUT /v1/agent/check/warn/beat", Value::Null);
        done("PUT /v1/agent/service/deregister/db", Value::Null);
        assert_eq!(done("GET /v1/catalog/service/db", Value::Null), json!([]), "{line}");
    }
    let orphan = json!({ "Node": "n1", "SkipNodeUpdate": true, "Check": check }).to_string();
    let refused = send_as(&cluster.nodes[0], "", "PUT /v1/catalog/register", &orphan);
    assert!(refused.status == 500 && refused.text().contains("failed inserting check: Missing service"), "{refused}");
}

#[test]
fn a_check_script_has_no_administrator_permissions() {
    let cluster = start_node();
    let node = &cluster.nodes[0];
    let root = konsulctl::enable_acl(node, "");
    let program = crate::support::ctl::konsulctl().display();
    let command = format!("'{program}' --server '{}' acl token list", konsulctl::admin_socket(node));
    // The second one runs in a process whose parent has ended.
    for (id, script) in [("child", command.clone()), ("orphan", format!("(({command}) 2>&1 &) | cat"))] {
        let check = json!({ "Name": id, "Args": ["/bin/sh", "-c", script], "Interval": "1h" });
        request_ok(node, &root, "PUT /v1/agent/check/register", &check);
        wait_until("the program is refused", || {
            let output = request_ok(node, &root, "GET /v1/agent/checks", &Value::Null)[id]["Output"].to_string();
            ensure(output.contains("Permission denied"), output)
        });
    }
    konsulctl::run_ok(node, "acl token list");
}

#[test]
fn an_ignored_definition_file_is_reported_as_a_problem_until_it_is_corrected() {
    let cluster = start_node();
    let node = &cluster.nodes[0];
    let file = cluster.dir.join("services.d/shop.json");
    std::fs::write(&file, r#"{"service": {"name": "shop", "prot": 80}}"#).unwrap();
    node.sighup();
    wait_until("the node has read the file", || {
        let checks = request_ok(node, "", "GET /v1/agent/checks", &Value::Null);
        ensure(checks["_definition_errors"]["Status"] == "passing", checks.to_string())
    });
    let output = konsulctl::run(node, &format!("doctor --config {}", node.config.display()));
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.lines().any(|line| line.contains("PROBLEM") && line.contains("service definitions")), "{report}");
    assert_eq!(report.matches("shop.json:1").count(), 1, "{report}");
    let listed = || {
        let response = request_ok(node, "", "GET /v1/cluster/problems", &Value::Null);
        response["problems"].as_array().unwrap().iter().find(|found| found["id"] == "_definition_errors/n1").cloned()
    };
    let problem = listed().unwrap();
    assert_eq!(problem["cause"], format!("{}:1: the definition is not valid", file.display()));
    assert_eq!(problem["next"], "on n1: sudo konsulctl doctor");
    std::fs::write(&file, r#"{"service": {"name": "shop", "port": 80}}"#).unwrap();
    node.sighup();
    wait_until("the problem has ended", || ensure(listed().is_none(), "it is listed"));

    let too_long = format!(r#"{{"service": {{"name": "shop", "id": "{}"}}}}"#, "i".repeat(300));
    let pipe = |file: &Path| rustix::fs::mkfifoat(rustix::fs::CWD, file, rustix::fs::Mode::RWXU).unwrap();
    let refused = |file: &Path| std::fs::write(file, &too_long).unwrap();
    for (create, cause) in [(&refused as &dyn Fn(&Path), "the cluster refuses the service iii"), (&pipe, "named pipe")]
    {
        let other = file.with_file_name("other.json");
        create(&other);
        node.sighup();
        wait_until(cause, || {
            let problem = listed().unwrap_or_default();
            ensure(problem["cause"].to_string().contains(cause), problem.to_string())
        });
        std::fs::remove_file(other).unwrap();
        node.sighup();
        wait_until("the problem has ended", || ensure(listed().is_none(), "it is listed"));
    }
}
