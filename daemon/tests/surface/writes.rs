//! Tests every writing route of the table on followers, and checks that followers answer all other routes themselves.

use crate::support::datacenters::ignores_datacenter;
use crate::support::{Cluster, Http, Node, Options, Reply, wait_until};
use crate::surface::client::{self, Address, RawResponse, Request};
use konsul_api::cluster::{ClusterStatus, Role};
use konsuld::http::{Method, ROUTES, RequestBody, Route, WritesState};
use std::net::SocketAddr;

/// The reaction of a follower to a write without a preference of the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FollowerMode {
    Forward,
    Redirect,
    Reject,
}

/// The way in which the client asks for a redirect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RedirectRequest {
    Not,
    ByHeader,
    ByQuery,
}

const WRITING_TXN: &str = r#"[{"KV":{"Verb":"set","Key":"canary/txn","Value":"dg=="}}]"#;
const READING_TXN: &str = r#"[{"KV":{"Verb":"get","Key":"canary/kept"}}]"#;
const BATCH: &str = r#"{"ops":[{"op":"set","key":"canary/batch","value":"dg=="}]}"#;

fn send(node: SocketAddr, request: &Request) -> RawResponse {
    let Request { method, path, headers, body, .. } = request;
    let more: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let reply = Http::new(node).request_with(method, path, &more, body.as_deref().unwrap_or_default());
    let Reply { status, headers, body } = reply.unwrap_or_else(|e| panic!("{method} {path}: {e}"));
    RawResponse { status, headers, body }
}

fn status(node: SocketAddr) -> ClusterStatus {
    serde_json::from_slice(&client::get(Address(node), "/v1/cluster/status").unwrap().body).unwrap()
}

/// Returns all data that the writing routes change. Does not use the digest, because audit rows follow a write with a short delay.
fn stored_state(leader: &Node) -> Vec<Vec<u8>> {
    let reads =
        ["/v1/kv/?recurse", "/v1/cluster/backup", "/v1/cluster/join-token", "/v1/operator/autopilot/configuration"];
    reads.into_iter().map(|path| client::get(Address(leader.http), path).unwrap().body).collect()
}

/// The data to restore.
struct StoredData {
    snapshot: Vec<u8>,
    archive: Vec<u8>,
}

/// Returns a valid request for a route. The test fails for a new writing route until it is added here.
fn request(route: &Route, requested: RedirectRequest, kept: &StoredData, leader: &str) -> Request {
    let path = route
        .template()
        .replace("{key}", "canary/key")
        .replace("{id}", "canarytk")
        .replace("{tenant}", "canary")
        .replace("{datacenter}", "canary")
        .replace("{client}", "canary/web")
        .replace("/ui/{path}", "/ui/");
    let mut path = path.replace("{session}", "8d2c9f0e-5f0b-4a6e-9d5c-1f2e3a4b5c6d").replace("{name}", "canary");
    if route.template() == "/v1/cluster/log" {
        // By default, this route waits for more entries.
        path += "?every=1ms";
    }
    if (route.method, route.template()) == (Method::Delete, "/v1/cluster/keys/{key}") {
        path += "?unchanged-since=1000000";
    }
    let body = match (route.method, route.template()) {
        (Method::Get | Method::Delete, _) | (Method::Put | Method::Post, "/v1/cluster/snapshot") => None,
        (Method::Post, "/v1/cluster/allow" | "/v1/cluster/withdraw") => {
            Some(br#"{"node":"nobody","apps":["web"]}"#.to_vec())
        }
        // A valid request would create a CA.
        (Method::Post, "/v1/cluster/join-token") => Some(br#"{"ttl":"1s"}"#.to_vec()),
        (Method::Post, "/v1/cluster/ca/rotate" | "/v1/cluster/links") => None,
        (Method::Put, "/v1/cluster/links/{datacenter}") => Some(br#"{"policy":""}"#.to_vec()),
        (Method::Post, "/v1/cluster/compare" | "/v1/cluster/upgrade") => None,
        // Members always refuse these requests.
        (Method::Post, "/v1/cluster/init" | "/v1/cluster/join") => None,
        (Method::Post, "/v1/cluster/restart-turn" | "/v1/cluster/settings/import") => None,
        (Method::Put, "/v1/cluster/settings") => Some(br#"{"unset":["proxy.url"]}"#.to_vec()),
        // The request names no existing member, so that nothing changes.
        (Method::Post, "/v1/operator/raft/transfer-leader") => {
            path += "?id=nobody";
            None
        }
        (Method::Post, "/v1/cluster/leave" | "/v1/cluster/remove" | "/v1/cluster/promote" | "/v1/cluster/demote") => {
            Some(br#"{"node":"nobody"}"#.to_vec())
        }
        (Method::Put, "/v1/operator/autopilot/configuration") => Some(br#"{"MaxTrailingLogs":251}"#.to_vec()),
        // These clusters cannot encrypt private keys, so the request is refused.
        (Method::Post | Method::Put, "/v1/identity/tenant/{tenant}") => {
            Some(br#"{"issuer":"https://id.example.net/t/canary"}"#.to_vec())
        }
        (Method::Post | Method::Put, "/v1/identity/client/{client}") => Some(br#"{"audiences":["canary"]}"#.to_vec()),
        (Method::Post | Method::Put, path) if path.starts_with("/v1/identity/") => None,
        // The request is refused, because access control is off.
        (_, "/v1/acl/bootstrap" | "/v1/acl/login" | "/v1/acl/logout") => None,
        (Method::Put, "/v1/acl/mode") => Some(br#"{"mode":"off"}"#.to_vec()),
        (Method::Put, path) if path.starts_with("/v1/acl/") => Some(br#"{"Name":"canary"}"#.to_vec()),
        (Method::Put, "/v1/kv/{key}") => Some(b"value".to_vec()),
        (Method::Put, "/v1/txn") => Some(WRITING_TXN.into()),
        (Method::Put, "/v1/catalog/register") => Some(br#"{"Node":"canary","Address":"192.0.2.1"}"#.to_vec()),
        (Method::Put, "/v1/catalog/deregister") => Some(br#"{"Node":"nobody"}"#.to_vec()),
        (Method::Put, "/v1/session/create") => Some(br#"{"NodeChecks":[]}"#.to_vec()),
        (Method::Put, "/v1/session/destroy/{session}") => None,
        (Method::Put, "/v1/event/fire/{name}") => Some(b"payload".to_vec()),
        (Method::Put | Method::Post, "/v1/batch") => Some(BATCH.into()),
        (Method::Put, "/v1/snapshot") => Some(kept.snapshot.clone()),
        (Method::Put, "/v1/cluster/backup") => Some(br#"{"kind":"saved","index":7,"bytes":9}"#.to_vec()),
        (Method::Put, "/v1/cluster/archive" | "/v1/cluster/archive/acl") => Some(kept.archive.clone()),
        // Leadership is transferred to the current leader, so that nothing changes while routes are compared.
        (Method::Put | Method::Post, "/v1/cluster/transfer-leadership") => {
            Some(format!("{{\"to\":\"{leader}\"}}").into())
        }
        (method, path) => panic!("no body is known for {} {path}", method.name()),
    };
    let is_declared = !matches!(route.body, RequestBody::None);
    assert!(is_declared || body.is_none(), "{} {}: the table says that it has no body", route.method.name(), path);
    with_redirect(
        Request { method: route.method.name().to_owned(), path, headers: Vec::new(), body, close: false },
        requested,
    )
}

fn with_redirect(mut request: Request, requested: RedirectRequest) -> Request {
    match requested {
        RedirectRequest::Not => {}
        RedirectRequest::ByHeader => request.headers.push(("X-Leader-Redirect".to_owned(), "1".to_owned())),
        RedirectRequest::ByQuery => {
            let separator = if request.path.contains('?') { '&' } else { '?' };
            request.path += &format!("{separator}leader_redirect=1");
        }
    }
    request
}

fn was_sent_elsewhere(response: &RawResponse) -> bool {
    response.status == 307 || response.header("X-Leader").is_some() || response.header("X-Leader-URL").is_some()
}

/// Checks that both headers name this leader, and that the leader answers at that address.
fn check_leader_headers(response: &RawResponse, leader: &Node, what: &str) {
    let url = format!("http://{}", leader.http);
    assert_eq!(response.header("X-Leader"), Some(leader.name.as_str()), "{what}");
    assert_eq!(response.header("X-Leader-URL"), Some(url.as_str()), "{what}");
    let there = status(response.header("X-Leader-URL").unwrap().strip_prefix("http://").unwrap().parse().unwrap());
    assert_eq!((there.node.name.as_str(), there.node.role), (leader.name.as_str(), Role::Leader), "{what}");
}

fn check_redirect(response: &RawResponse, request: &Request, leader: &Node, what: &str) {
    assert_eq!(response.status, 307, "{what}");
    check_leader_headers(response, leader, what);
    let location = format!("http://{}{}", leader.http, request.path);
    assert_eq!(response.header("Location"), Some(location.as_str()), "{what}");
    assert!(response.body.is_empty(), "{what}");
}

fn check_refusal(response: &RawResponse, leader: &Node, what: &str) {
    assert_eq!(response.status, 409, "{what}");
    check_leader_headers(response, leader, what);
    assert_eq!(response.header("Location"), None, "{what}");
    assert!(String::from_utf8_lossy(&response.body).contains(&leader.name), "{what}: the text names the leader");
}

/// Returns the expected status of a route that was not redirected. These clusters have static peers, and neither a CA nor a join token.
fn expected_status(route: &Route) -> u16 {
    match (route.method, route.template()) {
        (Method::Post, "/v1/cluster/join-token" | "/v1/cluster/links") => 400,
        (Method::Post, "/v1/cluster/ca/rotate") => 409,
        (Method::Post, "/v1/cluster/allow" | "/v1/cluster/withdraw") => 404,
        (_, "/v1/cluster/join-token/{id}" | "/v1/cluster/links/{datacenter}") => 404,
        (Method::Post, "/v1/identity/tenant/{tenant}") => 409,
        // There is no tenant.
        (_, path) if path.starts_with("/v1/identity/") => 404,
        (_, "/v1/acl/mode") => 200,
        // Access control is off.
        (_, path) if path.starts_with("/v1/acl/") => 401,
        _ => 200,
    }
}

fn check_processed(response: &RawResponse, status: u16, what: &str) {
    let body = String::from_utf8_lossy(&response.body);
    assert_eq!(response.status, status, "{what}: {body}");
    assert!(!was_sent_elsewhere(response), "{what}");
    // The response to a restore also has `dry_run`, its abort `running`, and access control has three settings, all false.
    let reported =
        ["dry_run", "running", "bootstrapped", "key_list", "local_lookup"].map(|name| format!("\"{name}\":false"));
    let others = reported.iter().fold(body.to_string(), |rest, reported| rest.replace(reported, ""));
    assert!(!others.contains("false"), "{what}: {body}");
}

/// Tests one writing route on one follower.
fn check_write(route: &Route, node: &Node, leader: &Node, usual: FollowerMode, kept: &StoredData) {
    for requested in [RedirectRequest::Not, RedirectRequest::ByHeader, RedirectRequest::ByQuery] {
        let request = request(route, requested, kept, &leader.name);
        let what = format!("{} {} at {} ({usual:?}, {requested:?})", request.method, request.path, node.name);
        let before = stored_state(leader);
        let response = send(node.http, &request);
        match (requested, usual) {
            (RedirectRequest::Not, FollowerMode::Forward) => check_processed(&response, expected_status(route), &what),
            (RedirectRequest::Not, FollowerMode::Reject) => check_refusal(&response, leader, &what),
            (RedirectRequest::Not, FollowerMode::Redirect)
            | (RedirectRequest::ByHeader | RedirectRequest::ByQuery, _) => {
                check_redirect(&response, &request, leader, &what);
            }
        }
        if was_sent_elsewhere(&response) {
            assert_eq!(stored_state(leader), before, "{what}: it was done although the client was sent away");
            // The leader performs the request, although the client still asks for a redirect.
            check_processed(&send(leader.http, &request), expected_status(route), &what);
        }
    }
}

/// Returns whether the responses of a route depend on earlier registrations. Such routes have separate tests, also on followers.
fn needs_registrations(route: &Route) -> bool {
    let families = [
        "/.well-known/",
        "/t/",
        "/v1/identity/",
        "/v1/acl/",
        "/v1/internal/",
        "/v1/agent/",
        "/v1/catalog/",
        "/v1/coordinate/",
        "/v1/event/",
        "/v1/health/",
        "/v1/query",
        "/v1/session/",
    ];
    let reads =
        route.writes_state == WritesState::No && families.iter().any(|family| route.template().starts_with(family));
    reads || route.template().starts_with("/v1/query") || route.template().starts_with("/v1/session/renew")
}

/// Checks that the follower answers all other routes itself, whatever the client prefers.
fn check_other_routes(node: &Node, leader: &Node) {
    let nothing = StoredData { snapshot: Vec::new(), archive: Vec::new() };
    for route in ROUTES.iter().filter(|route| route.writes_state == WritesState::No && !needs_registrations(route)) {
        for requested in [RedirectRequest::Not, RedirectRequest::ByHeader, RedirectRequest::ByQuery] {
            let request = request(route, requested, &nothing, &leader.name);
            let response = send(node.http, &request);
            let what = format!("{} {} at {} ({requested:?})", request.method, request.path, node.name);
            assert!(!was_sent_elsewhere(&response), "{what}: {} {:?}", response.status, response.header("Location"));
            let expected: &[u16] = match route.template() {
                "/v1/cluster/transfer-leadership" => &[200, 409],
                // It may be another node's turn.
                "/v1/cluster/restart-turn" => &[200, 409],
                "/v1/kv/{key}" => &[200, 404],
                // No service would read the files.
                "/v1/cluster/settings/import" => &[409],
                // The node is already in a cluster.
                "/v1/cluster/init" | "/v1/cluster/join" => &[409],
                // The cluster has no CA of its own.
                "/v1/cluster/ca" => &[409],
                // The request names no node, so nothing changes.
                "/v1/cluster/leave" | "/v1/cluster/remove" | "/v1/cluster/promote" | "/v1/cluster/demote" => &[404],
                "/v1/cluster/restart-impact/{node}" => &[404],
                "/v1/operator/raft/peer" => &[400],
                "/v1/operator/raft/transfer-leader" => &[500],
                _ => &[200],
            };
            assert!(expected.contains(&response.status), "{what}: {}", response.status);
        }
    }
    for requested in [RedirectRequest::Not, RedirectRequest::ByHeader, RedirectRequest::ByQuery] {
        let (method, path) = ("PUT".to_owned(), "/v1/txn".to_owned());
        let request = Request { method, path, headers: Vec::new(), body: Some(READING_TXN.into()), close: false };
        check_processed(&send(node.http, &with_redirect(request, requested)), 200, "a transaction that only reads");
    }
}

fn check_all(cluster: &Cluster, usual: FollowerMode) {
    let leader = &cluster.nodes[cluster.leader()];
    assert!(leader.client().put("canary/kept", "", b"kept").unwrap().is_true());
    let body = |path| leader.client().get(path).unwrap().body;
    let kept = StoredData { snapshot: body("/v1/snapshot"), archive: body("/v1/cluster/archive") };
    let writing: Vec<&Route> =
        ROUTES.iter().filter(|route| route.writes_state != WritesState::No && !needs_registrations(route)).collect();
    assert!(writing.len() >= 6, "{} routes write", writing.len());
    for at in cluster.followers() {
        let node = &cluster.nodes[at];
        writing.iter().for_each(|route| check_write(route, node, leader, usual, &kept));
        check_other_routes(node, leader);
    }
    for route in writing {
        for requested in [RedirectRequest::Not, RedirectRequest::ByHeader, RedirectRequest::ByQuery] {
            let request = request(route, requested, &kept, &leader.name);
            let what = format!("{} {} at the leader", request.method, request.path);
            check_processed(&send(leader.http, &request), expected_status(route), &what);
        }
    }
}

/// Runs the checks with the first leader and with the next one.
fn check(http: &'static str, usual: FollowerMode) {
    let cluster = Cluster::with(Options { nodes: 3, http, ..Options::static_peers() });
    let first = cluster.leader();
    check_all(&cluster, usual);
    let next = &cluster.nodes[cluster.followers()[0]].name;
    let body = format!("{{\"to\":\"{next}\"}}");
    let moved =
        cluster.nodes[first].client().request("PUT", "/v1/cluster/transfer-leadership", body.as_bytes()).unwrap();
    assert_eq!(moved.status, 200, "{moved}");
    wait_until("every node follows the next leader", || {
        let leader = &cluster.nodes[cluster.leader()].name;
        if leader == next { Ok(()) } else { Err(format!("{leader} leads")) }
    });
    check_all(&cluster, usual);
    cluster.assert_digests_equal();
}

#[test]
fn a_write_on_a_follower_is_forwarded_unless_the_client_asks_for_a_redirect() {
    check("", FollowerMode::Forward);
}

#[test]
fn a_write_on_a_follower_is_redirected_if_configured() {
    check("non_leader_writes = \"redirect\"", FollowerMode::Redirect);
}

#[test]
fn a_write_on_a_follower_is_refused_if_configured() {
    check("non_leader_writes = \"reject\"", FollowerMode::Reject);
}

#[test]
fn each_route_about_the_cluster_refuses_another_datacenter() {
    let cluster = Cluster::start(1);
    let accepts = |route: &&Route| {
        let path = route.template().replace(['{', '}'], "");
        let reply = cluster.nodes[0].client().request(route.method.name(), &format!("{path}?dc=dc2"), b"").unwrap();
        reply.status != 500 || !reply.text().contains("No path to datacenter")
    };
    // Only linked datacenters can use those, whatever the parameters are.
    let is_for_links = |route: &Route| route.template().starts_with("/v1/internal/link/");
    let accepting = ROUTES.iter().filter(|route| !ignores_datacenter(route) && !is_for_links(route)).filter(accepts);
    let accepting: Vec<String> =
        accepting.map(|route| format!("{} {}", route.method.name(), route.template())).collect();
    assert_eq!(accepting, [""; 0]);
    for path in ["/health/live", "/v1/openapi.json"] {
        assert_eq!(cluster.nodes[0].get(&format!("{path}?dc=dc2")).unwrap().status, 200, "{path}");
    }
}
