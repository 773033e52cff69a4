//! Access control: blocking queries of its objects, and writes of clients without a permission.

use crate::support::agents::agents;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Reply, konsulctl, send_as, wait_until};
use serde_json::{Value, json};

fn expect_ok(reply: &Reply) -> Value {
    assert_eq!(reply.status, 200, "{reply}");
    reply.json()
}

fn index(reply: &Reply) -> u64 {
    reply.header("X-Consul-Index").unwrap_or_else(|| panic!("no index: {reply}")).parse().unwrap()
}

fn wait_blocked(server: &Node, count: f64) {
    wait_until("the queries wait", || {
        let found = server.metric("konsul_blocking_queries", "")?;
        ensure(found == count, format!("{found} instead of {count}"))
    });
}

#[test]
fn blocking_acl_queries_wait_until_the_acl_data_changes() {
    let cluster = agents(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let root = konsulctl::enable_acl(server, "");
    let put = |kind: &str, body: &str| send_as(server, &root, &format!("PUT /v1/acl/{kind}"), body);
    let powerless = expect_ok(&put("token", "{}"));
    let [accessor, secret] = ["AccessorID", "SecretID"].map(|name| powerless[name].as_str().unwrap());
    expect_ok(&put("role", r#"{"Name":"r"}"#));
    let seen = index(&send_as(server, &root, "GET /v1/acl/tokens", ""));
    let blocking = |path: &str, seen: u64| format!("GET /v1/acl/{path}?index={seen}&wait=10m");
    let of_token = format!("token/{accessor}");
    let paths = ["tokens", "token/self", &of_token, "policies", "policy/name/new", "roles", "role/name/r"];
    let paths = [&paths[..], &["auth-methods", "binding-rules"]].concat();

    assert_eq!(index(&send_as(server, &root, &format!("GET /v1/acl/roles?index={seen}&wait=1ms"), "")), seen);
    for path in ["tokens", &of_token] {
        assert_eq!(send_as(server, secret, &blocking(path, seen), "").status, 403, "{path}: refused before the wait");
    }
    std::thread::scope(|scope| {
        let reads = paths.iter().flat_map(|path| [server, agent].map(|node| (node, blocking(path, seen))));
        let root = &root;
        let waiting: Vec<_> = reads.map(|(node, line)| scope.spawn(move || send_as(node, root, &line, ""))).collect();
        wait_blocked(server, f64::from(u32::try_from(waiting.len()).unwrap()));
        let created = expect_ok(&put("policy", r#"{"Name":"new"}"#));
        for reply in waiting.into_iter().map(|thread| thread.join().unwrap()) {
            assert_eq!((reply.status, Some(index(&reply))), (200, created["ModifyIndex"].as_u64()), "{reply}");
        }
    });
    let seen = index(&send_as(server, secret, "GET /v1/acl/token/self", ""));
    std::thread::scope(|scope| {
        let own = scope.spawn(|| send_as(server, secret, &blocking("token/self", seen), ""));
        wait_blocked(server, 1.0);
        expect_ok(&send_as(server, &root, &format!("DELETE /v1/acl/{of_token}"), ""));
        assert_eq!(own.join().unwrap().status, 403, "the query of a deleted token");
    });
}

#[test]
fn a_client_without_a_permission_adds_no_entry_to_the_log() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let root = konsulctl::enable_acl(node, "");
    let host = json!({ "Node": "h1", "Address": "10.0.0.1" });
    expect_ok(&send_as(node, &root, "PUT /v1/catalog/register", &host.to_string()));
    let check = json!({ "Node": "h1", "CheckID": "gone", "ServiceID": "web1" });
    let of_check = |verb: &str| json!([{ "Check": { "Verb": verb, "Check": check } }]);
    let table = [
        ("txn", of_check("delete"), 409),
        ("txn", of_check("set"), 409),
        ("txn", json!([{ "KV": { "Verb": "lock", "Key": "a" } }]), 409),
        ("catalog/register", json!({ "Node": "h1", "SkipNodeUpdate": true, "Check": check }), 403),
        ("catalog/register", json!({ "Node": "h1", "SkipNodeUpdate": true }), 200),
        ("catalog/register", json!({ "Node": "H1", "Address": "10.0.0.1" }), 403),
        ("catalog/register", host, 200),
    ];
    let last_entry = || {
        let status = expect_ok(&send_as(node, &root, "GET /v1/cluster/status", ""));
        status["node"]["last_log_index"].as_u64().unwrap()
    };
    for (path, body, expected) in table {
        // The leader writes entries of its own after its start.
        wait_until("a request without an entry", || {
            let before = last_entry();
            let reply = send_as(node, "", &format!("PUT /v1/{path}"), &body.to_string());
            assert_eq!(reply.status, expected, "{body}: {reply}");
            ensure(last_entry() == before, format!("{body} is in the log"))
        });
    }
    let web = expect_ok(&send_as(node, &root, "PUT /v1/acl/token", r#"{"ServiceIdentities":[{"ServiceName":"web"}]}"#));
    let cleanup = send_as(node, web["SecretID"].as_str().unwrap(), "PUT /v1/txn", &of_check("delete").to_string());
    assert_eq!(cleanup.status, 200, "an application deletes its check after its service: {cleanup}");
}
