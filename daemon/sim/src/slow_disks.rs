//! Checks that a cluster on slow disks keeps its leader, and replaces it in time.

use crate::cluster::{Cluster, RunningNode};
use crate::event::Event;
use crate::runtime::SimRuntime;
use crate::types::{now, sleep};
use openraft::ReadPolicy;
use openraft::async_runtime::AsyncRuntime as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A new leader has committed a write after this time and [`FLUSHES_PER_ELECTION`] flushes.
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
const FLUSHES_PER_ELECTION: u32 = 10;
/// How often the lease of a leader is checked before it is replaced.
const LEASE_CHECKS: u32 = 100;

/// Slows down the disks by one of these factors. Sometimes one disk is fast. Returns the time of the slowest flush.
pub(crate) fn slow_down(cluster: &Cluster, rng: &mut StdRng, factors: &[u32]) -> Duration {
    let times = factors[rng.random_range(0..factors.len())];
    let ids = cluster.ids();
    let fast = ids.get(rng.random_range(0..ids.len() * 3)).copied();
    cluster.oracle.record(Event::Fault(format!("all disks but {fast:?} take {times} times as long")));
    ids.iter().for_each(|id| cluster.disk(*id).slow_down(if Some(*id) == fast { 1 } else { times }));
    ids.iter().map(|id| cluster.disk(*id).flush_time()).max().unwrap_or_default()
}

/// Slows down the disks to flushes of 0.25, 0.7 or 2 s, watches the leader, and then kills it or lets it hand over.
pub(crate) async fn check_leader_failover(cluster: &Cluster, rng: &mut StdRng, transfers: bool) {
    let stuck = |what| cluster.oracle.record(Event::Stuck(what));
    for id in cluster.ids() {
        cluster.disk(id).slow_down(1);
        if cluster.start(id).await.is_err() {
            return stuck("every node starts");
        }
    }
    sleep(ELECTION_TIMEOUT).await;
    let Some(leader) = wait_for_writing_leader(cluster, None, ELECTION_TIMEOUT).await else {
        return stuck("a leader is elected");
    };
    let flush = slow_down(cluster, rng, &[360, 1_000, 2_860]);
    for _ in 0..LEASE_CHECKS {
        sleep(POLL_INTERVAL).await;
        if leader.raft.get_read_linearizer(ReadPolicy::LeaseRead).await.is_err() {
            return stuck("a leader keeps its lease on slow disks");
        }
    }
    if transfers {
        let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader.id).collect();
        let to = others[rng.random_range(0..others.len())];
        cluster.oracle.record(Event::Fault(format!("node {} hands over to node {to}", leader.id)));
        cluster.transfer_leadership(leader.id, to).await;
    } else {
        cluster.kill(leader.id).await;
    }
    if wait_for_writing_leader(cluster, Some(leader.id), ELECTION_TIMEOUT + flush * FLUSHES_PER_ELECTION)
        .await
        .is_none()
    {
        stuck("a leader is replaced on slow disks");
    }
}

/// Waits until a node other than `not` has committed a write as the leader.
pub(crate) async fn wait_for_writing_leader(
    cluster: &Cluster,
    not: Option<u64>,
    limit: Duration,
) -> Option<RunningNode> {
    let until = now() + limit;
    while now() < until {
        for node in cluster.running().into_iter().filter(|node| node.leads() && Some(node.id) != not) {
            if let Ok(Ok(_)) = SimRuntime::timeout_at(until, node.raft.write_blank()).await {
                return Some(node);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}
