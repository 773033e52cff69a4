//! Access tokens expire by the clocks of a majority.

use crate::support::wait::{ensure, wait_with_extra};
use crate::support::{Node, Options, joined_cluster, konsulctl, send_as, skip, wrong_clock};
use serde_json::{Value, json};
use std::time::Duration;

fn create_token(node: &Node, root: &str, ttl: &str) -> String {
    let reply = send_as(node, root, "PUT /v1/acl/token", &json!({ "ExpirationTTL": ttl }).to_string());
    assert_eq!(reply.status, 200, "{reply}");
    reply.json::<Value>()["SecretID"].as_str().unwrap().to_owned()
}

#[test]
fn a_leader_whose_clock_is_ahead_deletes_only_tokens_that_have_expired() {
    let cluster = joined_cluster(Options { nodes: 3, ..Options::default() });
    let Some(program) = wrong_clock::konsuld("+48h", &cluster.dir) else { return skip("no libfaketime") };
    let [right, ahead, _] = cluster.nodes.as_slice() else { panic!("three nodes") };
    ahead.terminate();
    ahead.install(&program);
    ahead.start();
    cluster.wait_healthy();
    let root = konsulctl::enable_acl(right, "");
    let valid = create_token(right, &root, "1h");
    create_token(right, &root, "1m");
    konsulctl::run_ok(right, &format!("cluster transfer-leadership {}", ahead.name));

    // Only the deletion of a token changes the index of the list.
    let index = || send_as(right, &root, "GET /v1/acl/tokens?stale", "").header("X-Consul-Index").map(str::to_owned);
    let before = index();
    wait_with_extra(Duration::from_secs(130), "the leader deletes a token", || ensure(index() != before, "it has not"));
    let reply = send_as(right, &valid, "GET /v1/acl/token/self?stale", "");
    assert_eq!(reply.status, 200, "{reply}");
}
