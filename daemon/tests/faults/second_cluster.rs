//! A second cluster beside the first one. Forming it is refused while the first one can be reached.

use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Reply, wait_until};

/// Kills the node at the end of the test.
struct KillOnDrop<'n>(&'n Node);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        self.0.kill9();
    }
}

fn init(node: &Node) -> Reply {
    wait_until(&format!("{} answers", node.name), || {
        node.client().request("POST", "/v1/cluster/init", b"").map_err(|error| error.to_string())
    })
}

#[test]
fn no_second_cluster_is_formed_while_discovery_finds_the_first() {
    let cluster = Cluster::start(3);
    let seeds: Vec<String> = cluster.nodes.iter().map(|node| format!("\"{}:8300\"", node.http.ip())).collect();
    let seeds = format!("seeds = [{}]", seeds.join(", "));
    let node = cluster.extra_node(4, &format!("[cluster]\nform = \"init\"\n[discovery]\n{seeds}\n"));
    node.start();
    let _ended = KillOnDrop(&node);
    node.wait_joinable();
    let refused = init(&node);
    assert_eq!(refused.status, 409, "{refused}");
    let text = refused.text();
    assert!(
        text.contains("a member of an existing cluster, at 127.") && text.contains("konsulctl cluster join"),
        "{text}"
    );
    let status = node.status().unwrap();
    assert_eq!((status.cluster_id.as_str(), status.members.len()), ("", 0), "nothing was formed");
    // One reachable node of the three is enough to refuse it.
    cluster.nodes[0].terminate();
    cluster.nodes[1].kill9();
    assert_eq!(init(&node).status, 409);
    cluster.nodes[2].kill9();
    let formed = init(&node);
    assert_eq!(formed.status, 200, "{formed}");
    wait_until("the new cluster serves", || {
        let status = node.status()?;
        ensure(status.has_quorum && status.members.len() == 1, format!("{status:?}"))
    });
}
