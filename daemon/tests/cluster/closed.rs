//! A cluster with the default access control: signing in, and rebuilding it after the loss of all hosts.

use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, konsulctl, send_as, send_without_sudo, wait_until};
use konsul_api::time::{millis, rfc3339};
use serde_json::{Value, json};
use std::fs;
use std::time::SystemTime;

fn closed_cluster() -> Cluster {
    Cluster::with(Options { nodes: 1, closed: true, ..Options::default() })
}

fn json(node: &Node, line: &str) -> Value {
    serde_json::from_str(&konsulctl::run_ok(node, &format!("{line} --json"))).unwrap()
}

fn read_status(node: &Node, token: &str, key: &str) -> u16 {
    send_as(node, token, &format!("GET /v1/kv/{key}"), "").status
}

#[test]
fn only_the_admin_socket_chooses_the_cluster_of_a_host_and_opens_it() {
    let cluster = Cluster::prepare(Options { nodes: 1, closed: true, ..Options::default() });
    let node = &cluster.nodes[0];
    node.start();
    node.wait_joinable();
    for line in ["POST /v1/cluster/init", "POST /v1/cluster/join"] {
        let refused = send_without_sudo(node, line, "");
        assert!(refused.status == 403 && refused.text().contains("admin.sock"), "{line}: {refused}");
    }
    konsulctl::run_ok(node, "cluster init --open");
    assert!(send_without_sudo(node, "PUT /v1/kv/a", "1").is_true());
    assert_eq!(json(node, "acl status")["open_confirmed"], true);
}

#[test]
fn a_new_cluster_has_no_token_until_an_administrator_asks_for_one() {
    let cluster = closed_cluster();
    let node = &cluster.nodes[0];
    assert_eq!(json(node, "acl token list").as_array().unwrap().len(), 1, "the anonymous token");
    let secret = json(node, "ui")["token"].as_str().unwrap().to_owned();
    let token: Value = send_as(node, &secret, "GET /v1/acl/token/self", "").json();
    assert!(token["ExpirationTime"].is_string() && token["Policies"][0]["Name"] == "global-management", "{token}");
}

#[test]
fn a_cluster_that_is_not_enforced_is_reported_until_an_operator_decides() {
    let cluster = closed_cluster();
    let node = &cluster.nodes[0];
    let is_reported =
        || node.admin_request("GET", "/v1/cluster/problems", b"").unwrap().text().contains("cluster_open");
    for (line, expected) in [("acl enable --watch", true), ("acl enable", false), ("acl disable", false)] {
        konsulctl::run_ok(node, line);
        assert_eq!(is_reported(), expected, "{line}");
    }
}

#[test]
fn watch_mode_names_the_address_of_its_first_client() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.admin_request("PUT", "/v1/acl/mode", br#"{"mode":"watch"}"#).unwrap();
    assert_eq!(read_status(node, "", "other/r1"), 404);
    let refusals = konsulctl::run_ok(node, "acl refusals");
    assert!(refusals.contains("no token at 127."), "{refusals}");
}

#[test]
fn the_secret_of_an_expired_token_can_be_issued_again_at_once() {
    let cluster = closed_cluster();
    let node = &cluster.nodes[0];
    let secret = "5f0c6d1e-3b7a-4c59-9d42-8a1f2e3b4c5d";
    let create = |body: Value| node.admin_request("PUT", "/v1/acl/token", body.to_string().as_bytes()).unwrap();
    wait_until("a token with a short life exists", || {
        let end = rfc3339(millis(SystemTime::UNIX_EPOCH.elapsed().unwrap()) + 1500);
        let response = create(json!({ "SecretID": secret, "ExpirationTime": end }));
        ensure(response.status == 200, response.text())
    });
    wait_until("it has expired", || ensure(send_as(node, secret, "GET /v1/acl/token/self", "").status == 403, "valid"));
    assert_eq!(create(json!({ "SecretID": secret, "ExpirationTTL": "1h" })).status, 200);
    assert_eq!(send_as(node, secret, "GET /v1/acl/token/self", "").status, 200);
}

#[test]
fn watch_mode_says_that_it_opens_a_closed_cluster() {
    let cluster = closed_cluster();
    let output = konsulctl::run(&cluster.nodes[0], "acl enable --watch");
    assert!(String::from_utf8_lossy(&output.stderr).contains("The cluster is open now"), "{output:?}");
}

#[test]
fn a_rebuilt_cluster_gets_every_token_that_the_archived_log_does_not_revoke() {
    let first = closed_cluster();
    let lost = &first.nodes[0];
    let destination = first.dir.join("backups").display().to_string();
    let secret_file = first.dir.join("secret");
    fs::write(&secret_file, "5f0c6d1e-3b7a-4c59-9d42-8a1f2e3b4c5d").unwrap();
    let automation = format!("acl token create --keys web/ --secret-file {}", secret_file.display());
    let repeated = konsulctl::run_ok(lost, &automation);
    let kept = konsulctl::run_ok(lost, "acl token create --keys web/");
    let revoked = json(lost, "acl token create --keys web/");
    let last = json(lost, "acl token create --keys web/");
    let outdated_automation = [1, 2, 3].map(|number| {
        let file = first.dir.join(format!("outdated-{number}"));
        fs::write(&file, format!("5f0c6d1e-3b7a-4c59-9d42-00000000000{number}")).unwrap();
        format!("acl token create --management --secret-file {}", file.display())
    });
    let [early, late, revoked_in_new] = outdated_automation.each_ref().map(|line| json(lost, line));
    let revoke =
        |token: &Value| konsulctl::run_ok(lost, &format!("acl token delete {}", token["AccessorID"].as_str().unwrap()));
    revoke(&early);
    let neighbor = closed_cluster();
    konsulctl::run_ok(lost, "kv put web/color blue");
    konsulctl::run_ok(lost, &format!("snapshot save --to {destination}"));
    konsulctl::run_ok(lost, "kv put web/size xl");
    let index = lost.status().unwrap().node.applied_index;
    konsulctl::run_ok(lost, &format!("snapshot follow --to {destination} --once"));
    revoke(&revoked);
    revoke(&late);
    konsulctl::run_ok(lost, &format!("snapshot follow --to {destination} --once"));
    revoke(&last);
    let newer = first.dir.join("newer.kbs").display().to_string();
    konsulctl::run_ok(lost, &format!("snapshot save {newer}"));
    lost.kill9();

    // A cluster that was in use beside the other one neither gains nor loses a token.
    let restore = format!("snapshot restore {destination} --allow-cluster-change --yes --no-backup");
    let in_use = &neighbor.nodes[0];
    json(in_use, &outdated_automation[0]);
    konsulctl::run_ok(in_use, "kv put web/color red");
    let summary = konsulctl::run_ok(in_use, &restore);
    assert!(summary.contains("keeps its own policies") && summary.contains("kv delete --all"), "{summary}");
    assert_eq!(read_status(in_use, &kept, "web/size"), 403);
    assert_eq!(read_status(in_use, early["SecretID"].as_str().unwrap(), "web/size"), 200);

    let second = closed_cluster();
    let new = &second.nodes[0];
    let [_, _, twin] = outdated_automation.each_ref().map(|line| json(new, line));
    konsulctl::run_ok(new, &format!("acl token delete {}", twin["AccessorID"].as_str().unwrap()));
    konsulctl::run_ok(new, &automation);
    let own = konsulctl::run_ok(new, "acl token create --keys web/");
    konsulctl::run_ok(new, "kv put web/heartbeat n1");
    konsulctl::run_ok(new, &format!("{restore} --at-index {index}"));
    assert_eq!(read_status(new, last["SecretID"].as_str().unwrap(), "web/size"), 200);
    konsulctl::run_ok(new, &format!("snapshot restore {newer} --allow-cluster-change --yes --no-backup"));
    for token in [&repeated, &kept, &own] {
        assert_eq!(read_status(new, token, "web/size"), 200);
    }
    assert_eq!(read_status(new, "", "web/size"), 403);
    for token in [&revoked, &early, &late, &last, &revoked_in_new] {
        assert_eq!(read_status(new, token["SecretID"].as_str().unwrap(), "web/size"), 403);
    }
    assert_eq!(send_as(new, "", "GET /v1/catalog/nodes", "").status, 200);

    // This cluster is provisioned only after its restore.
    let third = closed_cluster();
    konsulctl::run_ok(&third.nodes[0], &restore);
    for line in &outdated_automation[..2] {
        assert!(konsulctl::run_failing(&third.nodes[0], line).contains("revoked"));
    }
}

#[test]
fn an_application_finds_other_services_without_the_output_of_their_checks() {
    let cluster = closed_cluster();
    let node = &cluster.nodes[0];
    for name in ["web", "db"] {
        let checks = json!([
            { "CheckID": format!("{name}-http"), "ServiceID": name, "Output": "response" },
            { "CheckID": format!("{name}-unit"), "ServiceID": name, "Output": "state", "Type": "unit" },
        ]);
        let body = json!({ "Node": "h", "Address": "192.0.2.1", "Service": { "Service": name }, "Checks": checks });
        let response = node.admin_request("PUT", "/v1/catalog/register", body.to_string().as_bytes()).unwrap();
        assert_eq!(response.status, 200, "{response}");
    }
    let [all, units] = [["response", "state"], ["", "state"]];
    for (options, of_web, of_db) in [
        ("--keys web/", units, units),
        ("--service web", all, units),
        ("--keys web/ --service web", all, units),
        ("--keys web/ --policy builtin/global-read-only", all, all),
    ] {
        let token = konsulctl::run_ok(node, &format!("acl token create {options}"));
        for (service, expected) in [("web", of_web), ("db", of_db)] {
            let checks: Vec<Value> = send_as(node, &token, &format!("GET /v1/health/checks/{service}"), "").json();
            let outputs: Vec<_> = checks.iter().map(|check| check["Output"].as_str().unwrap()).collect();
            assert_eq!(outputs, expected, "{options}, {service}");
            let get =
                json!([{ "Check": { "Verb": "get", "Check": { "Node": "h", "CheckID": format!("{service}-http") } } }]);
            let response: Value = send_as(node, &token, "PUT /v1/txn", &get.to_string()).json();
            assert_eq!(response["Results"][0]["Check"]["Output"], expected[0], "{options}, {service}");
        }
    }

    // An alias would show the output to every reader of its own service.
    let db = json!({ "Name": "db", "Check": { "TTL": "1h" } }).to_string();
    node.admin_request("PUT", "/v1/agent/service/register", db.as_bytes()).unwrap();
    node.admin_request("PUT", "/v1/agent/check/fail/service:db?note=response", b"").unwrap();
    let token = konsulctl::run_ok(node, "acl token create --service shop");
    let shop = json!({ "Name": "shop", "Check": { "AliasService": "db" } }).to_string();
    assert_eq!(send_as(node, &token, "PUT /v1/agent/service/register", &shop).status, 200);
    let checks = wait_until("the alias reports the failure", || {
        let checks = send_as(node, &token, "GET /v1/health/checks/shop", "").text();
        if checks.contains("failing") { Ok(checks) } else { Err(checks) }
    });
    assert!(!checks.contains("response"), "{checks}");
}
