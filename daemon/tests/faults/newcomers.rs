//! Nodes that join while clients send them requests continuously. They answer nothing before they have the state of their cluster.

use crate::support::cluster::Formation;
use crate::support::{Cluster, Node, Options, Reply, konsulctl};
use konsul_api::join_token::JoinTokenResponse;
use std::thread;

/// Requests that a cluster with access control refuses without a token.
const PROTECTED_REQUESTS: [&str; 3] = ["PUT /v1/kv/mine", "POST /v1/cluster/join-token", "GET /v1/cluster/archive"];

fn send(node: &Node, token: &str, line: &str, body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    let token = if token.is_empty() { String::new() } else { format!("X-Consul-Token: {token}\r\n") };
    node.client().request_with(method, path, &token, body.as_bytes()).unwrap()
}

fn expect_ok(reply: Reply) -> Reply {
    assert_eq!(reply.status, 200, "{reply}");
    reply
}

/// Lets the node join while one client per request sends it without a pause. Returns for each request the first response that does not ask
/// the client to retry later.
fn join(node: &Node, by: &Node, root: &str, lines: &[&str]) -> Vec<Reply> {
    node.start();
    node.wait_joinable();
    let token: JoinTokenResponse = expect_ok(send(by, root, "POST /v1/cluster/join-token", "{}")).json();
    thread::scope(|scope| {
        let asking = lines.iter().map(|line| {
            let (method, path) = line.split_once(' ').unwrap();
            scope.spawn(move || {
                let mut client = node.client();
                loop {
                    let reply = client.request(method, path, if method == "GET" { b"" } else { b"{}" }).unwrap();
                    if reply.status != 503 {
                        return reply;
                    }
                    assert_eq!(reply.header("retry-after"), Some("1"), "{reply}");
                }
            })
        });
        let asking: Vec<_> = asking.collect();
        konsulctl::run_ok(node, &format!("cluster join {}", token.token));
        asking.into_iter().map(|client| client.join().unwrap()).collect()
    })
}

#[test]
fn a_joining_host_serves_no_client_before_it_has_the_state() {
    let raft = "snapshot_entries = 20\nkeep_entries = 1";
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 1, spare: 4, formation, raft, ..Options::default() });
    let first = &cluster.nodes[0];
    first.start();
    first.wait_joinable();
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    let service = r#"{"Node":"db7","Address":"10.0.0.7","Service":{"Service":"pg","Port":5432}}"#;
    expect_ok(send(first, "", "PUT /v1/catalog/register", service));
    for n in 0..40 {
        assert!(first.client().put(&format!("big/{n}"), "", &[b'v'; 100_000]).unwrap().is_true());
    }
    // After the snapshot, the log no longer contains these entries.
    expect_ok(send(first, "", "POST /v1/cluster/snapshot", ""));

    for node in &cluster.spare[..2] {
        let lists = ["GET /v1/catalog/service/pg?stale", "GET /v1/catalog/service/pg", "GET /v1/kv/big/1?stale&raw"];
        for (line, reply) in lists.iter().zip(join(node, first, "", &lists)) {
            let is_whole = reply.text().contains("10.0.0.7") || reply.body.len() == 100_000;
            assert!(reply.status == 200 && is_whole, "{} answers {line}: {reply}", node.name);
        }
    }
    let root = konsulctl::enable_acl(first, "--anonymous none");
    for node in &cluster.spare[2..] {
        for (line, reply) in PROTECTED_REQUESTS.iter().zip(join(node, first, &root, &PROTECTED_REQUESTS)) {
            assert_eq!(reply.status, 403, "{} answers {line} without a token: {reply}", node.name);
        }
    }
}
