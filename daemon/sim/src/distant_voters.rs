//! Checks that distant voters keep their leader with the default timing, and replace it in time.

use crate::cluster::Cluster;
use crate::event::Event;
use crate::slow_disks::{ELECTION_TIMEOUT, wait_for_writing_leader};
use crate::types::sleep;
use openraft::async_runtime::WatchReceiver as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// How long a leader has to stay.
const STABLE_LEADER_PERIOD: Duration = Duration::from_secs(30);

/// Separates all nodes by one of these round-trip times.
pub(crate) fn set_random_round_trip(cluster: &Cluster, rng: &mut StdRng, round_trips_ms: &[u64]) {
    let round_trip = Duration::from_millis(round_trips_ms[rng.random_range(0..round_trips_ms.len())]);
    cluster.oracle.record(Event::Fault(format!("a round trip takes {round_trip:?}")));
    cluster.network.set_round_trip(round_trip);
}

/// Moves the nodes apart, watches the leader, and then kills it.
pub(crate) async fn check_leader_failover(cluster: &Cluster, rng: &mut StdRng) -> Result<(), String> {
    let stuck = |what| {
        cluster.oracle.record(Event::Stuck(what));
        Ok(())
    };
    for id in cluster.ids() {
        cluster.start(id).await?;
    }
    set_random_round_trip(cluster, rng, &[70, 150, 200]);
    sleep(ELECTION_TIMEOUT).await;
    let Some(leader) = wait_for_writing_leader(cluster, None, ELECTION_TIMEOUT).await else {
        return stuck("a distant leader stays");
    };
    let vote = || leader.raft.server_metrics().borrow_watched().vote;
    let before = vote();
    sleep(STABLE_LEADER_PERIOD).await;
    if vote() != before {
        return stuck("a distant leader stays");
    }
    cluster.kill(leader.id).await;
    match wait_for_writing_leader(cluster, Some(leader.id), ELECTION_TIMEOUT).await {
        Some(_) => Ok(()),
        None => stuck("a distant leader is replaced"),
    }
}
