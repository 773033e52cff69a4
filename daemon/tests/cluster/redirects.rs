//! Writes that reach a follower. `tests/surface` tries every route in the same way.

use crate::support::Cluster;

#[test]
fn a_follower_forwards_a_write_unless_the_client_asks_for_a_redirect() {
    let cluster = Cluster::start(3);
    let leader = &cluster.nodes[cluster.leader()];
    let follower = &cluster.nodes[cluster.followers()[0]];
    assert!(follower.client().put("color", "", b"blue").unwrap().is_true());

    let reply = follower.client().request_with("PUT", "/v1/kv/color", "X-Leader-Redirect: 1\r\n", b"red").unwrap();
    assert_eq!(reply.status, 307, "{reply}");
    assert_eq!(reply.header("Location"), Some(format!("http://{}/v1/kv/color", leader.http).as_str()));
    assert_eq!(leader.get("/v1/kv/color?raw").unwrap().text(), "blue");
}
