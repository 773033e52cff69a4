//! Changes the voters, and crashes the leader at one of the steps. Afterwards every node has to serve its clients again.

use crate::clients::Clients;
use crate::event::Event;
use crate::liveness;
use crate::slow_disks::{ELECTION_TIMEOUT, wait_for_writing_leader};
use crate::types::{now, sleep, spawn};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use std::collections::BTreeSet;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// A change that has not reached its step by then is interrupted earlier.
const STEP_TIMEOUT: Duration = Duration::from_millis(100);
/// The time between a step and the crash. An entry is sent, flushed and committed within it.
const CRASH_DELAY_US: std::ops::Range<u64> = 0..3_000;
const DOWNTIME_MS: std::ops::Range<u64> = 0..1_000;

/// Begins one change, crashes and restarts the leader, and checks the cluster.
pub(crate) async fn interrupt_one(clients: &Clients, rng: &mut StdRng) -> Result<(), String> {
    let cluster = &clients.cluster;
    let Some(leader) = wait_for_writing_leader(cluster, None, ELECTION_TIMEOUT).await else {
        cluster.oracle.record(Event::Stuck("a leader is elected"));
        return Ok(());
    };
    let voter_sets =
        || leader.raft.server_metrics().borrow_watched().membership_config.membership().get_joint_config().clone();
    let before = voter_sets().pop().unwrap_or_default();
    let after = changed_voters(before, &cluster.ids(), leader.id, rng);
    cluster.oracle.record(Event::Fault(format!("the voters change to {after:?}")));
    let (raft, change) = (leader.raft.clone(), ChangeMembers::ReplaceAllVoters(after.clone()));
    // The crash usually makes it fail.
    spawn(async move { drop(raft.change_membership(change, true).await) });
    // The first entry has the old and the new voters, and the second one only the new ones.
    let set_count = rng.random_range(1..=2);
    let is_at_step = |sets: Vec<BTreeSet<u64>>| sets.len() == set_count && sets.last() == Some(&after);
    let until = now() + STEP_TIMEOUT;
    while now() < until && !is_at_step(voter_sets()) {
        sleep(POLL_INTERVAL).await;
    }
    sleep(Duration::from_micros(rng.random_range(CRASH_DELAY_US))).await;
    cluster.kill(leader.id).await;
    sleep(Duration::from_millis(rng.random_range(DOWNTIME_MS))).await;
    cluster.start(leader.id).await?;
    liveness::check_nodes_serve(clients, rng, None).await;
    Ok(())
}

/// Promotes a learner, demotes a voter, or does both. The leader keeps its vote, because in konsuld it would hand over first.
fn changed_voters(mut voters: BTreeSet<u64>, members: &[u64], leader_id: u64, rng: &mut StdRng) -> BTreeSet<u64> {
    voters.insert(leader_id);
    let promoted = members.iter().copied().filter(|id| !voters.contains(id)).choose(rng);
    let demoted = voters.iter().copied().filter(|id| *id != leader_id).choose(rng);
    if let Some(demoted) = demoted.filter(|_| promoted.is_none() || rng.random_bool(0.5)) {
        voters.remove(&demoted);
    }
    voters.extend(promoted.filter(|_| voters.len() == 1 || rng.random_bool(0.7)));
    voters
}
