//! Snapshots replace the log that a node lacks.

use crate::support::wait::ensure;
use crate::support::{Cluster, Options, wait_until};

const INSTALLED: &str = "op=\"install\",result=\"ok\"";

#[test]
fn a_follower_that_missed_a_long_log_gets_a_snapshot() {
    let storage = Some("free_reserve = \"16MiB\"\nballast = \"0B\"\nlog_keep = \"1MiB\"");
    let cluster = Cluster::with(Options { nodes: 3, storage, ..Options::default() });
    let leader = &cluster.nodes[cluster.leader()];
    let away = &cluster.nodes[cluster.followers()[0]];
    away.terminate();
    let mut value = vec![0; 256 * 1024];
    // The log behind the first snapshot is purged before the second one is built.
    for _ in 0..2 {
        let from = leader.status().unwrap().node.applied_index;
        wait_until("a snapshot of twice the log that is kept", || {
            value[0] = u8::wrapping_add(value[0], 1);
            assert!(leader.client().put("large", "", &value).unwrap().is_true());
            let covered = leader.status()?.node.snapshot_index;
            ensure(covered > from + 8, format!("snapshot at {covered}, written from {from}"))
        });
    }
    away.start();
    cluster.wait_healthy();
    wait_until("the snapshot is counted", || {
        ensure(away.metric("konsul_raft_snapshots_total", INSTALLED)? >= 1.0, "it caught up without a snapshot")
    });
    cluster.assert_digests_equal();
    assert!(away.get("/v1/kv/large?raw&stale").unwrap().body == value);
}
