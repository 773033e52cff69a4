//! Leaders that are killed under load.

use super::wait::ensure;
use super::workload::longest_gap;
use super::{Cluster, Writers, check_writes, wait_until};
use std::time::Instant;

/// Kills the leader this many times while clients write, and checks that no acknowledged write is lost.
pub(crate) fn kill_leaders(times: usize) {
    let cluster = Cluster::start_lan(3);
    let storm = Writers::start(&cluster.addresses(), 8, "w");
    let mut rounds = Vec::new();
    for _ in 0..times {
        storm.wait_progress(100);
        let leader = cluster.leader();
        let killed_at = Instant::now();
        cluster.nodes[leader].kill9();
        let next = cluster.leader();
        storm.wait_progress(20);
        wait_until("the lag of the killed server is unknown", || {
            let metrics = cluster.nodes[cluster.leader()].get("/metrics").map_err(|error| error.to_string())?.text();
            let known = metrics.matches("\nkonsul_raft_replication_lag{").count();
            ensure(known == 2, format!("the lag of {known} servers"))
        });
        cluster.nodes[leader].start();
        cluster.wait_healthy();
        rounds.push((leader, next, killed_at, Instant::now()));
    }
    let written = storm.finish();
    for (round, (killed, next, from, to)) in rounds.iter().enumerate() {
        let gap = longest_gap(&written, *from, *to);
        let (killed, next) = (&cluster.nodes[*killed].name, &cluster.nodes[*next].name);
        println!("round {round}: {killed} killed, {next} follows, nothing acknowledged for {} ms", gap.as_millis());
    }
    check_writes(&cluster.nodes.iter().collect::<Vec<_>>(), "w", &written);
    cluster.assert_digests_equal();
}
