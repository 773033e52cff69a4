//! Watchers whose tokens have equal rules share a response, but not the fate of each other's tokens.

use crate::support::wait::ensure;
use crate::support::{Cluster, konsulctl, send_as, wait_until};
use serde_json::{Value, json};
use std::thread;

#[test]
fn a_watcher_that_loses_its_permission_gets_no_response_of_its_group() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let root = konsulctl::enable_acl(node, "--anonymous none");
    let as_root = |line: &str, body: Value| {
        let reply = send_as(node, &root, line, &body.to_string());
        assert_eq!(reply.status, 200, "{line}: {reply}");
        reply.json::<Value>()
    };
    as_root("PUT /v1/acl/policy", json!({ "Name": "read", "Rules": r#"key_prefix "app/a/" { policy = "read" }"# }));
    let tokens = [(); 3].map(|()| as_root("PUT /v1/acl/token", json!({ "Policies": [{ "Name": "read" }] })));
    let field = |at: usize, name: &str| tokens[at][name].as_str().unwrap();
    as_root("PUT /v1/kv/app/a/key", json!(1));
    as_root("PUT /v1/kv/hidden/key", json!(1));
    let root_list = send_as(node, field(0, "SecretID"), "GET /v1/kv/?keys&separator=/", "");
    assert_eq!(root_list.json::<Value>(), json!(["app/"]));

    let index = as_root("GET /v1/kv/app/a/key", Value::Null)[0]["ModifyIndex"].take();
    let line = format!("GET /v1/kv/app/a/key?raw&index={index}");
    thread::scope(|scope| {
        let watch = |at| {
            let (token, line) = (field(at, "SecretID"), &line);
            scope.spawn(move || send_as(node, token, line, ""))
        };
        let [deleted, narrowed, unchanged] = [0, 1, 2].map(watch);
        wait_until("all three wait", || {
            let waiting = node.metric("konsul_blocking_queries", "")?;
            ensure(waiting == 3.0, waiting.to_string())
        });
        as_root(&format!("DELETE /v1/acl/token/{}", field(0, "AccessorID")), Value::Null);
        assert_eq!(deleted.join().unwrap().status, 403);
        as_root(&format!("PUT /v1/acl/token/{}", field(1, "AccessorID")), json!({ "Policies": [] }));
        let refusal = narrowed.join().unwrap();
        assert!(refusal.status == 403 && refusal.text().contains(field(1, "AccessorID")), "{refusal}");
        as_root("PUT /v1/kv/app/a/key", json!(2));
        assert_eq!(unchanged.join().unwrap().text(), "2");
    });
}
