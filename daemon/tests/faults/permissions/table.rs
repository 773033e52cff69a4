//! The truth table of Consul's access control, tested over HTTP. The numbers are those of the recording.

use super::{AclCluster, send_as};
use crate::support::Cluster;
use serde_json::json;

/// A request with its body, the expected status, and text that the response equals (`=`), contains, or does not contain (`!`).
type ExpectedStatus = (&'static str, &'static str, u16, &'static str);
/// The number, the rules of each policy, and the requests.
type Row = (u32, &'static [&'static str], &'static [ExpectedStatus]);

const WEB: &str = r#"{"Node":"h1","Address":"10.0.0.1","Service":{"Service":"web","Port":81}}"#;
const DB: &str = r#"{"Node":"h1","Address":"10.0.0.1","Service":{"Service":"db","Port":81}}"#;
const MOVED: &str = r#"{"Node":"h1","Address":"10.0.0.9","Service":{"Service":"web"}}"#;
const NEW: &str = r#"{"Node":"new","Address":"10.0.0.3","Service":{"Service":"web"}}"#;
const GET_AND_SET: &str = r#"[{"KV":{"Verb":"get","Key":"app/a"}},{"KV":{"Verb":"set","Key":"app/a","Value":"eA=="}}]"#;
const DENIED_AT_1: &str = r#"{"Results":null,"Errors":[{"OpIndex":1,"What":"Permission denied: token with"#;

const KEY_CASES: &[Row] = &[
    (
        1,
        &["kp app/ read"],
        &[
            ("GET kv/app/a", "", 200, ""),
            ("PUT kv/app/a", "x", 403, r#"lacks permission 'key:write' on "app/a""#),
            ("GET kv/other", "", 403, ""),
        ],
    ),
    (2, &["kp app/ write"], &[("GET kv/app/a", "", 200, ""), ("PUT kv/app/a", "x", 200, "=true")]),
    (
        3,
        &["kp app/ list"],
        &[("GET kv/app/b", "", 200, ""), ("GET kv/app/?keys", "", 200, "app/x/1"), ("PUT kv/app/a", "x", 403, "")],
    ),
    (4, &["k app/a deny; kp app/ write"], &[("GET kv/app/a", "", 403, ""), ("GET kv/app/ab", "", 200, "")]),
    (5, &["k app/a write; kp app/a deny"], &[("PUT kv/app/a", "x", 200, ""), ("PUT kv/app/ab", "x", 403, "")]),
    (6, &["kp - deny; kp app/ read"], &[("GET kv/app/a", "", 200, ""), ("GET kv/other", "", 403, "")]),
    (7, &["kp app/ deny; kp app/x/ write"], &[("PUT kv/app/x/1", "x", 200, ""), ("GET kv/app/a", "", 403, "")]),
    (8, &["kp app/ read", "kp app/ write"], &[("PUT kv/app/a", "x", 200, "")]),
    (9, &["kp app/ deny", "kp app/ write"], &[("GET kv/app/a", "", 403, "")]),
    (10, &["k app/a read", "kp app/ write"], &[("PUT kv/app/a", "x", 403, ""), ("PUT kv/app/b", "x", 200, "")]),
    (11, &[], &[("GET kv/app/a", "", 403, ""), ("GET kv/none", "", 403, "")]),
    (12, &["kp app read"], &[("GET kv/apple", "", 200, "")]),
    (
        13,
        &["kp app/ read; k app/b deny"],
        &[
            ("GET kv/app/?recurse", "", 200, "!app/b"),
            ("GET kv/?recurse", "", 200, "!other"),
            ("GET kv/app/?keys", "", 200, r#"=["app/a","app/ab","app/x/1"]"#),
            ("GET kv/?keys", "", 200, "!app/b"),
        ],
    ),
    (
        14,
        &["kp zzz read"],
        &[("GET kv/app/?recurse", "", 403, ""), ("GET kv/app/?keys", "", 403, ""), ("GET kv/?keys", "", 200, "=[]")],
    ),
    (
        15,
        &["kp app/ write; kp app/x/ read"],
        &[
            ("DELETE kv/app/x/?recurse", "", 403, ""),
            ("DELETE kv/app/?recurse", "", 403, ""),
            ("DELETE kv/app/none?recurse", "", 200, ""),
        ],
    ),
    (16, &["kp app/ write"], &[("DELETE kv/app?recurse", "", 403, ""), ("DELETE kv/?recurse", "", 403, "")]),
    (17, &["k app/ write"], &[("DELETE kv/app/?recurse", "", 403, ""), ("DELETE kv/app/", "", 200, "")]),
    (
        18,
        &["kp app/ write; k app/x/1 deny"],
        &[("DELETE kv/app/?recurse", "", 403, ""), ("DELETE kv/app/a?recurse", "", 200, "")],
    ),
    (19, &["k app/b deny; k app/b write"], &[("PUT kv/app/b", "x", 403, "")]),
    (20, &["kp app/ DENY", "kp app/ read"], &[("GET kv/app/a", "", 403, "")]),
    (29, &["kp app/ read"], &[("PUT txn", GET_AND_SET, 409, DENIED_AT_1)]),
    (
        30,
        &["kp app/ read"],
        &[
            ("PUT txn", r#"[{"KV":{"Verb":"get","Key":"other"}},{"KV":{"Verb":"get","Key":"app/a"}}]"#, 200, "!other"),
            ("PUT txn", r#"[{"KV":{"Verb":"check-index","Key":"other","Index":1}}]"#, 409, "Permission denied"),
        ],
    ),
    (
        31,
        &["kp app/ read"],
        &[("PUT txn", r#"[{"KV":{"Verb":"check-not-exists","Key":"app/none"}}]"#, 409, "Permission denied")],
    ),
    (
        32,
        &["kp app/ write; k app/x deny"],
        &[("PUT txn", r#"[{"KV":{"Verb":"delete-tree","Key":"app/"}}]"#, 409, "Permission denied")],
    ),
];

const OTHER_CASES: &[Row] = &[
    (
        33,
        &["svc web read"],
        &[
            ("GET catalog/services", "", 200, r#"={"web":[]}"#),
            ("GET health/service/web", "", 200, "=[]"),
            ("GET catalog/service/web", "", 200, "=[]"),
            ("GET cluster/services", "", 200, r#""name":"web""#),
            ("GET cluster/nodes", "", 200, "=[]"),
        ],
    ),
    (
        34,
        &["svc web read; node h1 read"],
        &[
            ("GET health/service/web", "", 200, r#""Node":"h1""#),
            ("GET health/service/web", "", 200, r#"!"Node":"h2""#),
            ("GET catalog/node/h2", "", 200, "=null"),
        ],
    ),
    (
        35,
        &["svcp - read; nodep - read; svc web deny"],
        &[("GET health/service/web", "", 200, "=[]"), ("GET catalog/services", "", 200, "!web")],
    ),
    (
        36,
        &["svc web write"],
        &[
            ("PUT catalog/register", WEB, 200, ""),
            ("PUT catalog/register", MOVED, 403, ""),
            ("PUT catalog/register", NEW, 403, ""),
            ("PUT catalog/register", DB, 403, ""),
        ],
    ),
    (
        37,
        &["svc web write; node new write"],
        &[
            ("PUT catalog/register", NEW, 200, ""),
            ("PUT catalog/deregister", r#"{"Node":"new"}"#, 200, ""),
            ("PUT catalog/deregister", r#"{"Node":"h1"}"#, 403, ""),
        ],
    ),
    (38, &["node h2 write"], &[("PUT catalog/deregister", r#"{"Node":"h2","ServiceID":"web"}"#, 200, "")]),
    (
        39,
        &["svc web write"],
        &[
            ("PUT agent/service/register", r#"{"Name":"web"}"#, 200, ""),
            ("PUT agent/service/register", r#"{"Name":"db"}"#, 403, r#"lacks permission 'service:write' on "db""#),
            (
                "PUT agent/check/register",
                r#"{"Name":"disk","TTL":"10s"}"#,
                403,
                r#"lacks permission 'node:write' on "n1""#,
            ),
            ("PUT agent/service/deregister/web", "", 200, ""),
        ],
    ),
    (
        40,
        &["ses h1 write"],
        &[
            ("PUT session/create", r#"{"Node":"h1","NodeChecks":[]}"#, 200, "ID"),
            ("PUT session/create", r#"{"Node":"h2","NodeChecks":[]}"#, 403, ""),
        ],
    ),
    (
        42,
        &["ses h1 read"],
        &[
            ("GET session/list", "", 200, r#""Node":"h1""#),
            ("PUT session/create", r#"{"Node":"h1","NodeChecks":[]}"#, 403, ""),
        ],
    ),
    (
        43,
        &["agentp - read"],
        &[("GET agent/self", "", 200, ""), ("PUT agent/reload", "", 403, ""), ("GET agent/members", "", 200, "=[]")],
    ),
    (
        44,
        &["operator read"],
        &[
            ("GET operator/raft/configuration", "", 200, ""),
            ("GET cluster/services", "", 200, r#""name":"web""#),
            ("GET cluster/nodes", "", 200, r#""name":"h1""#),
            ("DELETE operator/raft/peer?id=9", "", 403, ""),
            ("GET snapshot", "", 403, ""),
        ],
    ),
    (
        45,
        &["acl read"],
        &[
            ("GET acl/tokens", "", 200, "hidden"),
            ("GET acl/token/00000000-0000-0000-0000-000000000002", "", 200, "anonymous"),
            ("PUT acl/policy", r#"{"Name":"mine"}"#, 403, ""),
            ("GET snapshot", "", 403, ""),
        ],
    ),
    (
        46,
        &["acl write"],
        &[
            ("PUT acl/token", r#"{"Policies":[{"Name":"global-management"}]}"#, 200, "SecretID"),
            ("GET kv/app/a", "", 403, ""),
        ],
    ),
    (
        47,
        &[],
        &[
            ("GET acl/token/self", "", 200, "!<hidden>"),
            ("GET acl/token/self?expanded", "", 200, "ExpandedPolicies"),
            ("GET acl/tokens", "", 403, ""),
            ("GET status/leader", "", 200, ""),
        ],
    ),
    (53, &["ev deploy write"], &[("PUT event/fire/deploy", "", 200, ""), ("PUT event/fire/x", "", 403, "")]),
];

/// Requests for a cluster in which listing keys needs a separate permission.
const LIST_CASES: &[Row] = &[
    (
        21,
        &["kp app/ read"],
        &[
            ("GET kv/app/?keys", "", 403, ""),
            ("GET kv/app/?recurse", "", 403, ""),
            ("GET kv/app/a", "", 200, ""),
            ("PUT txn", r#"[{"KV":{"Verb":"get-tree","Key":"app/"}}]"#, 200, "app/ab"),
        ],
    ),
    (22, &["kp app/ list"], &[("GET kv/app/?keys", "", 200, "app/x/1"), ("GET kv/ap?keys", "", 403, "")]),
    (
        23,
        &["kp app/ list; kp app/x/ deny"],
        &[("GET kv/app/?keys", "", 200, "!app/x/"), ("GET kv/app/x/?keys", "", 403, "")],
    ),
];

/// Translates `kp app/ read` into a policy. `-` stands for an empty name.
fn policy(short: &str) -> String {
    let rule = |rule: &str| {
        let words: Vec<&str> = rule.split_whitespace().collect();
        let kind = match words[0] {
            "k" => "key",
            "kp" => "key_prefix",
            "svc" => "service",
            "svcp" => "service_prefix",
            "nodep" => "node_prefix",
            "ses" => "session",
            "agentp" => "agent_prefix",
            "ev" => "event",
            other => other,
        };
        match words[..] {
            [_, level] => format!("{kind} = \"{level}\"\n"),
            [_, name, level] => format!("{kind} \"{}\" {{ policy = \"{level}\" }}\n", name.trim_matches('-')),
            _ => panic!("{rule}"),
        }
    };
    short.split(';').map(rule).collect()
}

fn check(guarded: &AclCluster, (number, rules, requested): &Row) {
    let rules: Vec<String> = rules.iter().map(|short| policy(short)).collect();
    let token = guarded.token(&rules.iter().map(String::as_str).collect::<Vec<_>>()).secret_id;
    for (at, (line, body, status, expected)) in requested.iter().enumerate() {
        let line = line.replacen(' ', " /v1/", 1);
        let (method, path) = line.split_once(' ').unwrap();
        let between = if path.contains('?') { '&' } else { '?' };
        // The token is sent in each of the three possible places in turn.
        let (path, more) = match at % 3 {
            0 => (path.to_owned(), format!("X-Consul-Token: {token}\r\n")),
            1 => (format!("{path}{between}token={token}"), String::new()),
            _ => (path.to_owned(), format!("Authorization: Bearer {token}\r\n")),
        };
        let reply = guarded.node().client().request_with(method, &path, &more, body.as_bytes()).unwrap();
        assert_eq!(reply.status, *status, "row {number}: {line} {body}: {reply}");
        let text = reply.text();
        let is_expected = match expected.split_at_checked(1) {
            Some(("=", exactly)) => text == exactly,
            Some(("!", without)) => !text.contains(without),
            _ => text.contains(expected),
        };
        assert!(is_expected, "row {number}: {line} {body}: {reply}, not {expected}");
    }
}

#[test]
fn acl_decisions_over_http_match_consuls_truth_table() {
    let guarded = AclCluster::of(Cluster::start(1));
    let keys = ["app/a", "app/ab", "app/b", "app/x/1", "apple", "other"];
    let set = |key: &&str| json!({ "KV": { "Verb": "set", "Key": key, "Value": "eA==" } });
    let keys = serde_json::Value::Array(keys.iter().map(set).collect());
    for row in KEY_CASES {
        guarded.root_request("PUT /v1/kv/app/", &json!(""));
        guarded.root_request("DELETE /v1/kv/app/", &json!(""));
        guarded.root_request("PUT /v1/txn", &keys);
        check(&guarded, row);
    }
    guarded.root_request("PUT /v1/acl/mode", &json!({ "mode": "on", "key_list": true }));
    guarded.root_request("PUT /v1/txn", &keys);
    LIST_CASES.iter().for_each(|row| check(&guarded, row));
    guarded.root_request("PUT /v1/acl/mode", &json!({ "mode": "on", "key_list": false }));
    for row in OTHER_CASES {
        for (node, address) in [("h1", "10.0.0.1"), ("h2", "10.0.0.2")] {
            for service in ["web", "db"] {
                let body = json!({ "Node": node, "Address": address, "Service": { "Service": service } });
                guarded.root_request("PUT /v1/catalog/register", &body);
            }
        }
        check(&guarded, row);
    }
}

#[test]
fn service_identities_node_identities_and_roles_grant_their_permissions() {
    let guarded = AclCluster::of(Cluster::start(1));
    let token = |body: serde_json::Value| {
        guarded.root_request("PUT /v1/acl/token", &body)["SecretID"].as_str().unwrap().to_owned()
    };
    let status = |token: &str, line: &str, body: &str| send_as(guarded.node(), token, line, body).status;
    // 48: a program that provides a service, and its proxy.
    let web = token(json!({ "ServiceIdentities": [{ "ServiceName": "web" }] }));
    for (name, expected) in [("web", 200), ("web-sidecar-proxy", 200), ("db", 403)] {
        let body = json!({ "Name": name }).to_string();
        assert_eq!(status(&web, "PUT /v1/agent/service/register", &body), expected, "{name}");
    }
    assert_eq!(status(&web, "PUT /v1/catalog/register", NEW), 403);
    // 50: a host and its datacenter.
    for (datacenter, node, expected) in [("elsewhere", "n9", 403), ("dc1", "n8", 403), ("dc1", "n9", 200)] {
        let host = token(json!({ "NodeIdentities": [{ "NodeName": "n9", "Datacenter": datacenter }] }));
        let body = json!({ "Node": node, "Address": "10.0.0.9" }).to_string();
        assert_eq!(status(&host, "PUT /v1/catalog/register", &body), expected, "{datacenter} {node}");
    }
    // 51: the rules of a role have the same effect as those of the token itself.
    guarded.root_request("PUT /v1/acl/policy", &json!({ "Name": "app", "Rules": policy("kp app/ write") }));
    let role = guarded.root_request("PUT /v1/acl/role", &json!({ "Name": "deploy", "Policies": [{ "Name": "app" }] }));
    for (own, expected) in [("kp app/ read", 200), ("kp app/ deny", 403)] {
        let name = own.replace([' ', '/'], "-");
        guarded.root_request("PUT /v1/acl/policy", &json!({ "Name": name, "Rules": policy(own) }));
        let token = token(json!({ "Policies": [{ "Name": name }], "Roles": [{ "ID": role["ID"] }] }));
        assert_eq!(status(&token, "PUT /v1/kv/app/a", "x"), expected, "{own}");
    }
    // 52: a token whose policy was deleted allows nothing, but still exists.
    let left = token(json!({ "Policies": [{ "Name": "app" }] }));
    assert_eq!(status(&left, "PUT /v1/kv/app/a", "x"), 200);
    let policies =
        send_as(guarded.node(), &guarded.root, "GET /v1/acl/policy/name/app", "").json::<serde_json::Value>();
    guarded.root_request(&format!("DELETE /v1/acl/policy/{}", policies["ID"].as_str().unwrap()), &json!(null));
    assert_eq!(status(&left, "PUT /v1/kv/app/a", "x"), 403);
    assert_eq!(status(&left, "GET /v1/acl/token/self", ""), 200);
}

#[test]
fn the_check_of_another_service_cannot_be_taken_over() {
    let guarded = AclCluster::of(Cluster::start(1));
    let token = guarded.token(&[&policy("svc web write")]).secret_id;
    let catalog = |service: &str| {
        let check = json!({ "CheckID": "probe", "Name": "probe", "ServiceID": service });
        json!({ "Node": "h1", "Address": "10.0.0.1", "Service": { "Service": service }, "Check": check })
    };
    let agent = |service: &str| json!({ "Name": service, "Check": { "CheckID": "probe", "TTL": "1h" } });
    for (line, body) in [
        ("PUT /v1/catalog/register", &catalog as &dyn Fn(&str) -> serde_json::Value),
        ("PUT /v1/agent/service/register", &agent),
    ] {
        guarded.root_request(line, &body("db"));
        assert_eq!(send_as(guarded.node(), &token, line, &body("web").to_string()).status, 403, "{line}");
    }
}
