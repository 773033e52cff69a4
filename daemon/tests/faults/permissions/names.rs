//! Names that belong to others: a client can neither register nor discover them.

use super::{AclCluster, expect_ok, send_as};
use crate::support::wait::ensure;
use crate::support::{Cluster, wait_until};
use konsuld::http::ROUTES;
use serde_json::{Value, json};

const ID: &str = "11111111-2222-3333-4444-555555555555";

#[test]
fn a_permission_for_one_host_does_not_cover_another_with_the_same_id() {
    let guarded = AclCluster::of(Cluster::start(1));
    let (node, root) = (guarded.node(), guarded.root.as_str());
    let host = |name: &str, id: &str| json!({ "Node": name, "ID": id, "Address": "10.0.0.9" });
    let mut victim = host("victim", ID);
    victim["Service"] = json!({ "Service": "db" });
    guarded.root_request("PUT /v1/catalog/register", &victim);
    let mine =
        guarded.token(&[r#"node "mine" { policy = "write" }"#, r#"service "mine" { policy = "write" }"#]).secret_id;
    let member =
        guarded.root_request(&format!("GET /v1/catalog/node/{}", node.name), &Value::Null)["Node"]["ID"].clone();
    let member = member.as_str().unwrap();
    let both = |token: &str, host: &Value, refusal: &str| {
        let txn = json!([{ "Node": { "Verb": "set", "Node": host } }]);
        for (line, body) in [("PUT /v1/catalog/register", host), ("PUT /v1/txn", &txn)] {
            let reply = send_as(node, token, line, &body.to_string());
            assert!(reply.status != 200 && reply.text().contains(refusal), "{line} {body}: {reply}");
        }
    };
    both(&mine, &host("mine", ID), "Permission denied");
    both(&mine, &host("mine", member), "a member of the cluster");
    // Not even an administrator can replace a member by accident.
    both(root, &host("other", member), "a member of the cluster");
    both(root, &host(&node.name, ID), "a member of the cluster");
    assert_eq!(guarded.root_request("GET /v1/catalog/service/db", &Value::Null).as_array().unwrap().len(), 1);
    expect_ok(&send_as(node, &mine, "PUT /v1/catalog/register", &host("mine", "").to_string()));

    // An alias check shows the output of the service's checks.
    let alias = json!({ "Name": "a", "ServiceID": "mine", "AliasNode": "victim", "AliasService": "db" });
    guarded.root_request("PUT /v1/agent/service/register", &json!({ "Name": "mine" }));
    let reply = send_as(node, &mine, "PUT /v1/agent/check/register", &alias.to_string());
    assert_eq!(reply.status, 403, "{reply}");

    let renamed = host("renamed", ID);
    guarded.root_request("PUT /v1/catalog/register", &renamed);
    assert_eq!(send_as(node, root, "GET /v1/catalog/service/db", "").text(), "[]", "the host has another name");
}

#[test]
fn a_client_sees_no_difference_between_hidden_and_missing_names() {
    let guarded = AclCluster::of(Cluster::start(1));
    let (node, root) = (guarded.node(), guarded.root.as_str());
    guarded.root_request("PUT /v1/kv/payroll/salaries", &json!(1));
    guarded.root_request("PUT /v1/kv/app/color", &json!(1));
    // Without a readable key under its prefix, a list is refused.
    let readable = r#"key "payroll/s1" { policy = "read" } key "payroll/x1" { policy = "read" }"#;
    let token = guarded.token(&[r#"key_prefix "app/" { policy = "write" }"#, readable]).secret_id;
    let seen = |line: &str, body: &str| {
        let reply = send_as(node, &token, line, body);
        (reply.status, reply.header("x-consul-index").map(str::to_owned), reply.text())
    };
    for shape in ["keys", "recurse", "keys&separator=/"] {
        let (hidden, absent) = (format!("GET /v1/kv/payroll/s?{shape}"), format!("GET /v1/kv/payroll/x?{shape}"));
        assert_eq!(seen(&hidden, ""), seen(&absent, ""), "{shape}");
    }
    for write in ["", r#"{"KV":{"Verb":"set","Key":"app/size","Value":""}},"#] {
        let get = |key: &str| format!(r#"[{write}{{"KV":{{"Verb":"get","Key":"{key}"}}}}]"#);
        let [hidden, absent] = ["payroll/salaries", "payroll/x"].map(|key| seen("PUT /v1/txn", &get(key)));
        assert_eq!((hidden.0, absent.0), (200, 200), "{hidden:?} {absent:?}");
        assert!(!hidden.2.contains("payroll") && !absent.2.contains("payroll"), "{hidden:?} {absent:?}");
    }
    let failed = seen("PUT /v1/txn", r#"[{"KV":{"Verb":"get","Key":"x"}},{"KV":{"Verb":"get","Key":"app/none"}}]"#);
    assert!(failed.0 == 409 && failed.2.contains("\"OpIndex\":1"), "{failed:?}");

    // The responses are those of Consul, because its clients treat others as errors.
    for path in ["role/0a000000-0000-4000-8000-000000000009", "role/name/none", "binding-rule/x", "auth-method/none"] {
        assert_eq!(send_as(node, root, &format!("GET /v1/acl/{path}"), "").status, 404, "{path}");
    }
    for path in ["tokens", "policies", "roles", "token/self", "policy/name/global-management"] {
        let reply = send_as(node, root, &format!("GET /v1/acl/{path}"), "");
        let headers = ["x-consul-index", "x-consul-knownleader", "x-consul-lastcontact"].map(|name| reply.header(name));
        assert!(reply.status == 200 && headers.iter().all(Option::is_some), "{path}: {reply}");
    }
    let imported = json!({ "SecretID": "an old secret", "Policies": [{ "Name": "global-management" }] });
    assert_ne!(send_as(node, root, "PUT /v1/acl/token", &imported.to_string()).status, 200);
    guarded.root_request("PUT /v1/acl/token?imported", &imported);
    assert_eq!(send_as(node, "an old secret", "GET /v1/kv/payroll/salaries?raw", "").text(), "1");
}

#[test]
fn refused_requests_add_no_log_entries_and_few_audit_rows() {
    let guarded = AclCluster::of(Cluster::start(1));
    let (node, root) = (guarded.node(), guarded.root.as_str());
    let rows =
        || expect_ok(&send_as(node, root, "GET /v1/cluster/audit?limit=10000", "")).as_array().map_or(0, Vec::len);
    let before = rows();
    let applied =
        || expect_ok(&send_as(node, root, "GET /v1/cluster/status", ""))["node"]["applied_index"].as_u64().unwrap();
    let begun = applied();
    for _ in 0..30 {
        assert_eq!(send_as(node, "", "PUT /v1/acl/bootstrap", "").status, 403);
        assert_eq!(send_as(node, "", &format!("PUT /v1/session/destroy/{ID}"), "").status, 403);
        assert_ne!(send_as(node, "", &format!("DELETE /v1/query/{ID}"), "").status, 200);
    }
    assert!(applied() <= begun + 10, "{begun} {}", applied());
    assert!(rows() <= before + 3, "{before} {}", rows());
}

#[test]
fn an_empty_binary_or_overlong_name_in_a_path_crashes_no_member() {
    let guarded = AclCluster::of(Cluster::start(1));
    let (node, root) = (guarded.node(), guarded.root.as_str());
    let too_long = "x".repeat(3_000);
    for route in ROUTES {
        let Some((before, rest)) = route.template().split_once('{') else { continue };
        let after = rest.split_once('}').unwrap().1;
        for name in ["", "%00", "%FF", &too_long] {
            // The status does not matter here. Without a response, `send_as` fails.
            send_as(node, root, &format!("{} {before}{name}{after}", route.method.name()), "{}");
        }
    }
    node.terminate();
    node.start();
    wait_until("the node has started again", || {
        let reply = node.get("/health/ready").map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())
    });
    assert_eq!(send_as(node, root, "PUT /v1/kv/a", "1").text(), "true");
}
