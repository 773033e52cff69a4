//! A member that needs a snapshot, behind a slow link.

use crate::support::wait::so;
use crate::support::{Cluster, Options, net, skip, wait_until};
use rand::Rng as _;

#[test]
fn a_member_that_needs_a_snapshot_answers_no_read_from_its_old_rights() {
    if let Some(why) = net::missing() {
        skip(&why);
        return;
    }
    let raft = "snapshot_entries = 20\nkeep_entries = 5";
    let cluster = Cluster::with(Options { nodes: 3, raft, net: true, ..Options::default() });
    let position = cluster.followers()[0];
    let away = &cluster.nodes[position];
    assert!(away.client().put("secret", "", b"v").unwrap().is_true());
    away.terminate();
    // Random values, because the snapshot is compressed.
    let mut value = vec![0; 100_000];
    let mut client = cluster.nodes[cluster.leader()].client();
    for n in 0..60 {
        rand::rng().fill_bytes(&mut value);
        assert!(client.put(&format!("big/{n}"), "", &value).unwrap().is_true());
    }
    for node in cluster.running() {
        wait_until(&format!("{} has purged what the stopped node lacks", node.name), || {
            let log_bytes = node.metric("konsul_raft_log_size_bytes", "")?;
            so(log_bytes < 4e6, format!("the log has {log_bytes} bytes"))
        });
    }
    // The transfer takes seconds, so that the node is asked during it.
    cluster.net().slow_down(position + 1, Some(8_000));
    away.start();
    away.wait_log(&["snapshot receiving"]);
    wait_until("the node refuses the read", || {
        let reply = away.get("/v1/kv/secret?raw&stale").map_err(|error| error.to_string())?;
        assert_ne!(reply.status, 200, "it answers from its old state: {reply}");
        so(reply.status == 503 && reply.text().contains("receives the current state"), reply.to_string())
    });
    cluster.net().slow_down(position + 1, None);
    cluster.wait_healthy();
    assert_eq!(away.get("/v1/kv/secret?raw&stale").unwrap().status, 200);
}
