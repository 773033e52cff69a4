//! Access control on real nodes: each client can do what its token allows, and nothing else. No node accepts a deleted token.

mod closed;
mod links;
mod login;
mod names;
mod table;

use crate::support::konsulctl;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, Options, Reply, net, skip, wait_until};
use crate::support::{send_as, send_without_sudo};
use konsul_api::acl::Token;
use konsuld::http::{Method, ROUTES, RequiredPermission, Route};
use serde_json::{Value, json};
use std::time::Duration;

/// Part of every name and value that clients without permissions must not see.
const SECRET: &str = "hush";

/// A cluster with enforced access control.
struct AclCluster {
    cluster: Cluster,
    /// The secret of a management token.
    root: String,
}

fn expect_ok(reply: &Reply) -> Value {
    assert_eq!(reply.status, 200, "{reply}");
    if reply.body.is_empty() { Value::Null } else { reply.json() }
}

impl AclCluster {
    fn of(cluster: Cluster) -> AclCluster {
        let node = &cluster.nodes[0];
        let by_address = send_without_sudo(node, "PUT /v1/acl/mode", r#"{"mode":"watch"}"#);
        assert!(by_address.status == 403 && by_address.text().contains("admin.sock"), "{by_address}");
        let root = konsulctl::enable_acl(node, "--anonymous none");
        let again = send_as(node, "", "PUT /v1/acl/bootstrap", "");
        assert!(again.status == 403 && again.text().contains("ACL bootstrap no longer allowed"), "{again}");
        AclCluster { root, cluster }
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    fn root_request(&self, line: &str, body: &Value) -> Value {
        expect_ok(&send_as(self.node(), &self.root, line, &body.to_string()))
    }

    /// Creates a token with one policy for each of these texts.
    fn token(&self, rules: &[&str]) -> Token {
        let policies: Vec<Value> = rules
            .iter()
            .map(|rules| {
                let name = format!("p-{}", uuid::Uuid::new_v4());
                self.root_request("PUT /v1/acl/policy", &json!({ "Name": name, "Rules": rules }));
                json!({ "Name": name })
            })
            .collect();
        let made = self.root_request("PUT /v1/acl/token", &json!({ "Policies": policies }));
        serde_json::from_value(made).unwrap()
    }

    /// Returns everything in the cluster that a client may not see without permissions.
    fn protected_data(&self) -> Vec<Value> {
        let paths = ["kv/?recurse", "catalog/nodes", "catalog/services", "health/state/any", "session/list", "query"];
        let more =
            ["acl/tokens", "acl/policies", "acl/roles", "cluster/join-token", "operator/autopilot/configuration"];
        let read = |path: &&str| expect_ok(&send_as(self.node(), &self.root, &format!("GET /v1/{path}"), ""));
        paths.iter().chain(&more).map(read).collect()
    }
}

/// Requests that reveal no secrets and change nothing.
const PUBLIC_PATHS: [&str; 13] = [
    "/",
    "/ui/{path}",
    "/.well-known/oauth-authorization-server/t/{tenant}",
    "/t/{path}",
    "/t/{path}",
    "/health/live",
    "/health/ready",
    "/metrics",
    "/v1/openapi.json",
    "/v1/status/leader",
    "/v1/status/peers",
    "/v1/catalog/datacenters",
    "/v1/coordinate/datacenters",
];

/// Returns a request that would have an effect if it were allowed.
fn sample(route: &Route, ids: &Ids) -> (String, String) {
    let template = route.template();
    let fixed = template.split('{').next().unwrap();
    let service = json!({ "Name": "web-hush", "ID": "hush" });
    let body = match (route.method, template) {
        (Method::Put, "/v1/txn") => json!([{ "KV": { "Verb": "set", "Key": "hush/new", "Value": "" } }]),
        (_, "/v1/batch") => json!({ "ops": [{ "op": "delete", "key": "hush/a" }] }),
        (_, "/v1/catalog/register") => json!({ "Node": "new-hush", "Address": "10.9.9.9" }),
        (_, "/v1/internal/validate/registration") => json!({ "Node": "host-hush", "Address": "10.9.9.9" }),
        (_, "/v1/catalog/deregister") => json!({ "Node": "host-hush" }),
        (_, "/v1/coordinate/update") => json!({ "Node": "host-hush" }),
        (_, "/v1/session/create") => json!({ "Node": "host-hush", "NodeChecks": [] }),
        (_, "/v1/agent/service/register") => service,
        (_, "/v1/agent/check/register") => json!({ "Name": "check-hush", "TTL": "10s" }),
        (_, "/v1/agent/check/update/{id}") => json!({ "Status": "passing" }),
        (Method::Post | Method::Put, "/v1/query" | "/v1/query/{query}") => {
            json!({ "Name": "query-hush", "Service": { "Service": "web-hush" } })
        }
        (_, "/v1/internal/acl/authorize") => json!([{ "Resource": "key", "Access": "read", "Segment": "hush/a" }]),
        (_, "/v1/acl/mode") => json!({ "mode": "off" }),
        (_, "/v1/acl/login") => json!({ "AuthMethod": "hush", "BearerToken": "a.b.c" }),
        (Method::Put, _) if template.starts_with("/v1/acl/") => json!({ "Name": "hush" }),
        _ => Value::Null,
    };
    let rest = match template {
        "/v1/kv/{key}" => "hush/a",
        "/v1/session/renew/{session}" | "/v1/session/destroy/{session}" | "/v1/session/info/{session}" => &ids.session,
        "/v1/query/{query}" => &ids.query,
        "/v1/health/state/{state}" => "any",
        "/v1/health/service/{service}" | "/v1/health/checks/{service}" | "/v1/catalog/service/{service}" => "web-hush",
        "/v1/health/node/{node}" | "/v1/catalog/node/{node}" | "/v1/catalog/node-services/{node}" => "host-hush",
        "/v1/session/node/{node}" | "/v1/cluster/restart-impact/{node}" => "host-hush",
        "/v1/agent/service/maintenance/{id}" => "hush?enable=true",
        "/v1/agent/check/deregister/{id}" | "/v1/agent/check/pass/{id}" | "/v1/agent/check/warn/{id}" => "ttl-hush",
        "/v1/agent/check/fail/{id}" | "/v1/agent/check/update/{id}" => "ttl-hush",
        "/v1/agent/health/service/name/{name}" => "web-hush",
        "/v1/acl/token/{token}" => &ids.accessor,
        _ if template.contains('{') => "hush",
        "/v1/agent/maintenance" => "?enable=true",
        _ => "",
    };
    let body = if body.is_null() { String::new() } else { body.to_string() };
    (format!("{} {fixed}{rest}", route.method.name()), body)
}

struct Ids {
    session: String,
    query: String,
    accessor: String,
}

#[test]
fn a_client_without_permissions_learns_nothing_and_changes_nothing_on_any_route() {
    let guarded = AclCluster::of(Cluster::start(1));
    let root = |line: &str, body: Value| guarded.root_request(line, &body);
    root("PUT /v1/kv/hush/a", json!("value-hush"));
    root(
        "PUT /v1/catalog/register",
        json!({ "Node": "host-hush", "Address": "10.9.9.9", "Service": { "Service": "web-hush" },
            "Check": { "Name": "check-hush", "Status": "passing" } }),
    );
    root(
        "PUT /v1/agent/service/register",
        json!({ "Name": "web-hush", "ID": "hush", "Check": { "CheckID": "ttl-hush", "TTL": "1h" } }),
    );
    root("PUT /v1/event/fire/event-hush", json!("value-hush"));
    let id = |made: &Value| made["ID"].as_str().unwrap().to_owned();
    let session = id(&root("PUT /v1/session/create", json!({ "Node": "host-hush", "Name": SECRET, "NodeChecks": [] })));
    let query = id(&root("POST /v1/query", json!({ "Name": "query-hush", "Service": { "Service": "web-hush" } })));
    let accessor = guarded.token(&[]).accessor_id;
    let ids = Ids { session, query, accessor };

    let powerless = guarded.token(&[]).secret_id;
    let before = guarded.protected_data();
    assert!(before[0].to_string().contains("hush/a") && before[5].to_string().contains("query-hush"));
    let open: Vec<&str> =
        ROUTES.iter().filter(|route| route.permission == RequiredPermission::Public).map(Route::template).collect();
    let mut expected = PUBLIC_PATHS.to_vec();
    expected.sort_unstable();
    let mut found = open.clone();
    found.sort_unstable();
    assert_eq!(found, expected, "routes that need no right");
    for token in ["", &powerless] {
        for route in ROUTES.iter().filter(|route| route.permission != RequiredPermission::Public) {
            let (line, body) = sample(route, &ids);
            let node = guarded.node();
            let reply = if token.is_empty() {
                send_without_sudo(node, &line, &body)
            } else {
                send_as(node, token, &line, &body)
            };
            let is_known =
                reply.status == 403 || reply.status == 404 || (reply.status == 200 && route.method == Method::Get);
            let is_response = ["/v1/internal/acl/authorize", "/v1/internal/validate/registration", "/v1/txn"]
                .contains(&route.template());
            assert!(is_known || is_response || reply.text().contains("Permission denied"), "{line}: {reply}");
            // These repeat the names in the request.
            let text = reply.text().replace("\"Segment\":\"hush/a\",\"Allow\":false", "");
            let text = text.replace(r#"'key:write' on \"hush/new\""#, "").replace("'key:write hush/new'", "");
            assert!(!text.contains(SECRET) || reply.status == 403 || reply.status == 404, "{line}: {reply}");
        }
    }
    let [hidden, shown] = [&powerless, &guarded.root].map(|token| {
        let found = expect_ok(&send_as(guarded.node(), token, "GET /v1/cluster/problems", ""));
        found["cluster"].clone()
    });
    assert!(hidden["id"].is_null() && hidden["leader"].is_null(), "{hidden}");
    assert!(shown["id"].is_string() && shown["leader"].is_string(), "{shown}");
    assert_eq!(guarded.protected_data(), before, "something was changed");
}

#[test]
fn only_a_management_token_can_save_a_backup_without_a_leader() {
    let guarded = AclCluster::of(Cluster::start(3));
    let reader = guarded.token(&["operator = \"read\""]).secret_id;
    let (first, others) = guarded.cluster.nodes.split_first().unwrap();
    others.iter().for_each(Node::kill9);
    let archive = |token: &str| send_as(first, token, "GET /v1/cluster/archive?stale", "");
    wait_until("the node knows that it has no leader, and saves its state", || {
        let reply = archive(&guarded.root);
        ensure(reply.status == 200, reply.to_string())
    });
    assert_eq!(archive(&reader).status, 403);
    assert_eq!(archive("").status, 403);
}

#[test]
fn an_unknown_token_is_refused_and_the_first_token_of_a_request_takes_precedence() {
    let guarded = AclCluster::of(Cluster::start(1));
    let (node, root) = (guarded.node(), guarded.root.as_str());
    guarded.root_request("PUT /v1/kv/a", &json!(1));
    let get = |path: &str, more: &str| node.client().request_with("GET", path, more, b"").unwrap();
    for (path, more, expected) in [
        (format!("/v1/kv/a?token={root}"), String::new(), 200),
        (format!("/v1/kv/a?token={root}"), "X-Consul-Token: wrong\r\n".to_owned(), 200),
        ("/v1/kv/a".to_owned(), format!("Authorization: Bearer {root}\r\n"), 200),
        ("/v1/kv/a".to_owned(), format!("X-Consul-Token: wrong\r\nAuthorization: Bearer {root}\r\n"), 403),
        ("/v1/kv/a".to_owned(), format!("Authorization: Basic {root}\r\n"), 403),
    ] {
        let reply = get(&path, &more);
        assert_eq!(reply.status, expected, "{path} {more}: {reply}");
    }
    let unknown = get("/v1/kv/a", "X-Consul-Token: wrong\r\n");
    assert_eq!((unknown.status, unknown.text().as_str()), (403, "ACL not found"));
    let denied = get("/v1/kv/a", "");
    let consuls_words = r#"Permission denied: anonymous token lacks permission 'key:read' on "a""#;
    assert!(denied.status == 403 && denied.text().starts_with(consuls_words), "{denied}");
    assert_eq!(denied.header("x-konsul-missing"), Some("key:read a"));

    // The node records what it refused, and no file contains a secret.
    let refusals = expect_ok(&send_as(node, root, "GET /v1/acl/refusals", ""));
    assert!(refusals.to_string().contains("key:read a"), "{refusals}");
    let made = guarded.token(&[]);
    node.terminate();
    let files = crate::support::files::files(&node.data_dir).into_iter();
    for (path, bytes) in files.chain([("the log".into(), node.log_text().into_bytes())]) {
        for secret in [root, &made.secret_id] {
            assert!(
                !crate::support::files::contains_bytes(&bytes, secret.as_bytes()),
                "{} has a secret",
                path.display()
            );
        }
    }
}

#[test]
fn a_deleted_token_is_refused_on_every_node_also_for_blocking_queries() {
    let cluster = Cluster::start(3);
    // A node that has not heard yet that access control is enabled lets no client write.
    let late = &cluster.nodes[cluster.followers().into_iter().find(|follower| *follower != 0).unwrap()];
    let (address, name) = (late.http, late.name.clone());
    late.pause();
    let mut client = Http::with_timeout(address, Duration::from_secs(60));
    let writing = std::thread::spawn(move || client.put("app/late", "", b"x").unwrap());
    let guarded = AclCluster::of(cluster);
    guarded.cluster.nodes.iter().filter(|node| node.name == name).for_each(Node::resume);
    let reply = writing.join().unwrap();
    assert!(reply.status == 403 && reply.text().starts_with("Permission denied"), "{reply}");
    assert_eq!(send_as(guarded.node(), &guarded.root, "GET /v1/kv/app/late", "").status, 404);
    let nodes = &guarded.cluster.nodes;
    for round in 0..5 {
        let token = guarded.token(&[r#"key_prefix "app/" { policy = "write" }"#]);
        let secret = token.secret_id.as_str();
        for node in nodes {
            expect_ok(&send_as(node, secret, "PUT /v1/kv/app/a", "x"));
        }
        let seen = send_as(&nodes[1], secret, "GET /v1/kv/app/a", "").header("x-consul-index").unwrap().to_owned();
        let (line, waiting) = (format!("/v1/kv/app/a?index={seen}&wait=60s"), secret.to_owned());
        let mut client = Http::with_timeout(nodes[1].http, Duration::from_secs(70));
        let waiting = std::thread::spawn(move || {
            client.request_with("GET", &line, &format!("X-Consul-Token: {waiting}\r\n"), b"").unwrap()
        });
        wait_until("a query waits", || ensure(nodes[1].metric("konsul_blocking_queries", "")? >= 1.0, "none does"));
        guarded.root_request_on(&nodes[round % 3], &format!("DELETE /v1/acl/token/{}", token.accessor_id));
        for node in nodes {
            for line in ["PUT /v1/kv/app/a", "GET /v1/kv/app/a"] {
                let reply = send_as(node, secret, line, "late");
                assert_eq!((reply.status, reply.text().as_str()), (403, "ACL not found"), "{} {line}", node.name);
            }
        }
        let reply = waiting.join().unwrap();
        assert_eq!((reply.status, reply.text().as_str()), (403, "ACL not found"), "it waited");
    }
    let value = send_as(&nodes[0], &guarded.root, "GET /v1/kv/app/a?raw", "");
    assert_eq!(value.text(), "x");
}

#[test]
fn a_response_is_refused_if_access_control_was_switched_on_before_its_data_was_read() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let later = node.status().unwrap().node.applied_index + 100;
    let mut client = Http::with_timeout(node.http, Duration::from_secs(70));
    // The client is admitted now, and the handler reads the state when it has this index.
    let asking = std::thread::spawn(move || client.get(&format!("/v1/cluster/digest?index={later}&wait=60s")).unwrap());
    let guarded = AclCluster::of(cluster);
    for n in 0..100 {
        guarded.root_request("PUT /v1/kv/app/a", &json!(n));
    }
    let reply = asking.join().unwrap();
    assert!(reply.status == 403 && reply.text().contains("Permission denied"), "{reply}");
}

#[test]
fn a_blocking_query_keeps_waiting_while_other_clients_lose_permissions() {
    let guarded = AclCluster::of(Cluster::start(1));
    let node = guarded.node();
    guarded.root_request("PUT /v1/kv/app/a", &json!(1));
    let token = guarded.token(&[r#"key_prefix "app/" { policy = "read" }"#]).secret_id;
    let seen = send_as(node, &token, "GET /v1/kv/app/a", "").header("x-consul-index").unwrap().to_owned();
    let mut client = Http::with_timeout(node.http, Duration::from_secs(70));
    let waiting = std::thread::spawn(move || {
        let path = format!("/v1/kv/app/a?raw&index={seen}&wait=60s");
        client.request_with("GET", &path, &format!("X-Consul-Token: {token}\r\n"), b"").unwrap().text()
    });
    wait_until("a query waits", || ensure(node.metric("konsul_blocking_queries", "")? >= 1.0, "none does"));
    let woken = || node.metric("konsul_watch_wakeups_total", "").unwrap();
    let before = woken();
    for _ in 0..5 {
        let accessor = guarded.token(&[]).accessor_id;
        guarded.root_request_on(node, &format!("DELETE /v1/acl/token/{accessor}"));
    }
    guarded.root_request("PUT /v1/kv/app/a", &json!(2));
    assert_eq!((waiting.join().unwrap().as_str(), woken() - before), ("2", 1.0));
}

#[test]
fn a_node_that_was_cut_off_accepts_no_token_that_was_deleted_meanwhile() {
    if let Some(why) = net::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::prepare(Options { nodes: 3, net: true, ..Options::static_peers() });
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_healthy();
    let root = konsulctl::enable_acl(&cluster.nodes[0], "");
    let guarded = AclCluster { cluster, root };
    guarded.allow_status_reads();
    let (cluster, nodes) = (&guarded.cluster, &guarded.cluster.nodes);
    let token = guarded.token(&[r#"key_prefix "app/" { policy = "write" }"#]);
    let follower = cluster.followers()[0];
    let other = cluster.followers()[1];
    expect_ok(&send_as(&nodes[follower], &token.secret_id, "PUT /v1/kv/app/a", "x"));
    cluster.net().isolate(&[follower + 1]);
    guarded.root_request_on(&nodes[other], &format!("DELETE /v1/acl/token/{}", token.accessor_id));
    let mut client = Http::with_timeout(nodes[follower].http, Duration::from_secs(60));
    let header = format!("X-Consul-Token: {}\r\n", token.secret_id);
    let writing = std::thread::spawn(move || client.request_with("PUT", "/v1/kv/app/a", &header, b"late").unwrap());
    // The node waits for a leader, and still knows the token.
    std::thread::sleep(Duration::from_millis(500));
    cluster.net().heal();
    let reply = writing.join().unwrap();
    assert_ne!(reply.status, 200, "{reply}");
    cluster.wait_healthy();
    assert_eq!(send_as(&nodes[follower], &guarded.root, "GET /v1/kv/app/a?raw", "").text(), "x");
    cluster.assert_digests_equal();
}

/// A new cluster replaces a lost one, by restoring an archive.
#[test]
fn the_acls_of_a_lost_cluster_apply_after_a_restore() {
    let cluster = Cluster::start_static(1);
    let node = &cluster.nodes[0];
    let file = cluster.dir.join("a.kbs");
    let ctl = |line: &str| konsulctl::run_ok(node, line);
    let restore = || ctl(&format!("snapshot restore {} --allow-cluster-change --yes", file.display()));
    let root = konsulctl::enable_acl(node, "");
    let shown = || expect_ok(&send_as(node, "", "GET /v1/catalog/nodes", "")).as_array().unwrap().len();
    assert_eq!(shown(), 1);
    ctl("acl enable --anonymous none");
    assert_eq!(shown(), 0, "the permissions of clients without a token are set each time");
    let fence = || {
        let session =
            expect_ok(&send_as(node, &root, "PUT /v1/session/create", r#"{"NodeChecks":[],"LockDelay":"0s"}"#));
        let session = session["ID"].as_str().unwrap();
        expect_ok(&send_as(node, &root, &format!("PUT /v1/kv/payroll?acquire={session}"), "salaries"));
        let locked = expect_ok(&send_as(node, &root, "GET /v1/kv/payroll", ""));
        expect_ok(&send_as(node, &root, &format!("PUT /v1/session/destroy/{session}"), ""));
        locked[0]["LockIndex"].as_u64().unwrap()
    };
    assert_eq!((fence(), fence()), (1, 2));
    ctl(&format!("snapshot save {}", file.display()));
    node.kill9();
    node.wipe();
    node.start();
    cluster.wait_healthy();
    // Only an administrator may do this. Otherwise the first client that finds the port could restore an archive with a token that it
    // knows.
    let archive = std::fs::read(&file).unwrap();
    let refused =
        node.client().without_sudo().request("PUT", "/v1/cluster/archive?allow-cluster-change", &archive).unwrap();
    assert!(refused.status == 403 && refused.text().contains("only administrators of a node"), "{refused}");
    let restored = restore();
    let says = ["Access control was restored from the archive: on", "deleted after", "konsulctl acl token list"];
    assert!(says.iter().all(|part| restored.contains(part)), "{restored}");
    assert_eq!(send_as(node, "", "GET /v1/kv/payroll", "").status, 403);
    assert_eq!(send_as(node, "", "PUT /v1/acl/bootstrap", "").status, 403);
    assert!(fence() > 1_000_000, "the lost cluster may have given higher fencing tokens than the archive has");
    // A repetition leaves access control as it is, but warns again, because the first attempt may have failed before its summary.
    let repeated = restore();
    assert!(repeated.contains("Access control was restored earlier") && repeated.contains(says[1]), "{repeated}");
    let deleted = send_as(node, &root, "GET /v1/acl/token/self", "").json::<Token>().accessor_id;
    ctl("acl token create --management");
    ctl(&format!("acl token delete {deleted}"));
    assert!(restore().contains("not valid here: 1"));
    ctl("acl disable");
    assert!(restore().contains("every client can read the keys"));
}

impl AclCluster {
    /// Allows every client to read the cluster's status, because the tests read it without a token.
    fn allow_status_reads(&self) {
        self.root_request("PUT /v1/acl/policy", &json!({ "Name": "look", "Rules": "operator = \"read\"" }));
        let anybody = "PUT /v1/acl/token/00000000-0000-0000-0000-000000000002";
        self.root_request(anybody, &json!({ "Policies": [{ "Name": "look" }] }));
    }

    fn root_request_on(&self, node: &Node, line: &str) {
        expect_ok(&send_as(node, &self.root, line, ""));
    }
}
