//! Resets a disk to an older state, as restoring a snapshot of a virtual machine does.
//!
//! This simulates the hardest case. The node has acknowledged entries that have a majority only with it, and then the other nodes
//! with these entries fail. If the node continued from its older disk, it could elect a leader that lacks committed entries. But
//! another member remembers a newer state of its disk, so the node does not take part until it has joined again under another id.

use crate::cluster::{Cluster, LEASE_DURATION, RunningNode};
use crate::event::Event;
use crate::new_member_reads;
use crate::slow_disks::wait_for_writing_leader;
use crate::types::{now, sleep, spawn};
use konsul_replication::peer::DiskState;
use konsul_replication::raft_types::NodeInfo;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::time::Duration;

/// The simulated time in which a healthy cluster elects a leader or changes its members.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time in which every follower has answered the leader.
const ACK_WAIT: Duration = Duration::from_secs(1);
/// How long clients write while some nodes are isolated.
const WRITE_PHASE_MS: std::ops::Range<u64> = 300..1_500;
/// How much later than the others a node may start, if they are to wait for it.
const LATE_START_MS: std::ops::Range<u64> = 0..1_200;

pub(crate) async fn run(cluster: &Cluster, rng: &mut StdRng) -> Result<(), String> {
    let Some(leader) = heal(cluster).await? else { return Ok(()) };
    sleep(ACK_WAIT).await;
    let mut others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader.id).collect();
    let id = others.swap_remove(rng.random_range(0..others.len()));
    // Together with the leader and `id`, the first nodes are a majority. The others are isolated.
    let behind = others.split_off(cluster.ids().len() / 2 - 1);
    let image = cluster.disk(id).image();
    cut_off(cluster, &behind);
    sleep(Duration::from_millis(rng.random_range(WRITE_PHASE_MS))).await;
    // Here only a leader remembers disks, while in konsuld it also reports them to the others. So it has to be the leader of this node still.
    if cluster.node(id).and_then(|node| node.leader()) != Some(leader.id) {
        return Ok(());
    }
    cluster.kill(id).await;
    cluster.disk(id).roll_back(image);
    cluster.oracle.record(Event::Fault(format!("the disk of node {id} is put back to an older state")));
    cluster.start(id).await?;
    sleep(LEASE_DURATION * 2).await;
    let is_fenced = cluster.node(id).is_some_and(|node| node.peer_disk_states.is_own_disk_rolled_back());
    // Only nodes without the newest entries remain.
    for up_to_date in others.into_iter().chain([leader.id]) {
        cluster.kill(up_to_date).await;
    }
    cluster.network.heal();
    sleep(LEASE_DURATION * 8).await;
    if is_fenced && !cluster.oracle.is_violated() { join_again(cluster, id).await } else { Ok(()) }
}

/// A stopped leader whose disk was reset. It is a majority with the nodes that are behind.
struct RestoredLeader {
    leader: RunningNode,
    /// The nodes that have its last entries.
    witnesses: Vec<u64>,
    behind: Vec<u64>,
}

async fn reset_disk_of_leader(cluster: &Cluster, rng: &mut StdRng) -> Result<Option<RestoredLeader>, String> {
    heal(cluster).await?;
    sleep(ACK_WAIT).await;
    let Some(leader) = wait_for_writing_leader(cluster, None, RECOVERY_TIMEOUT).await else { return Ok(None) };
    let mut witnesses: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader.id).collect();
    let behind = witnesses.split_off(witnesses.len() / 2);
    let image = cluster.disk(leader.id).image();
    cut_off(cluster, &behind);
    sleep(Duration::from_millis(rng.random_range(WRITE_PHASE_MS))).await;
    report_own_disk(cluster, &leader, &witnesses);
    cluster.kill(leader.id).await;
    cluster.disk(leader.id).roll_back(image);
    cluster.oracle.record(Event::Fault(format!("the disk of leader {} is put back to an older state", leader.id)));
    cluster.network.heal();
    Ok(Some(RestoredLeader { leader, witnesses, behind }))
}

/// Resets the disk of the leader, and restarts all nodes. Only the logs of the last ones show that entries are missing.
pub(crate) async fn restore_leader_after_power_cut(cluster: &Cluster, rng: &mut StdRng) -> Result<(), String> {
    let Some(RestoredLeader { leader, witnesses, behind }) = reset_disk_of_leader(cluster, rng).await? else {
        return Ok(());
    };
    for id in cluster.ids() {
        cluster.kill(id).await;
    }
    for id in behind.into_iter().chain([leader.id]) {
        cluster.start(id).await?;
    }
    sleep(Duration::from_millis(rng.random_range(LATE_START_MS))).await;
    for id in witnesses {
        cluster.start(id).await?;
    }
    Ok(())
}

/// Resets the disk of the leader. It hears the requests for a vote of the nodes that are behind before it reaches those that remember its disk.
pub(crate) async fn restore_leader(cluster: &Cluster, rng: &mut StdRng) -> Result<(), String> {
    let Some(RestoredLeader { leader, witnesses, behind }) = reset_disk_of_leader(cluster, rng).await? else {
        return Ok(());
    };
    for witness in witnesses {
        for (from, to) in behind.iter().flat_map(|other| [(witness, *other), (*other, witness)]) {
            cluster.network.cut_path(from, to);
        }
        cluster.network.slow_down(witness, leader.id);
        cluster.network.slow_down(leader.id, witness);
    }
    sleep(Duration::from_millis(rng.random_range(WRITE_PHASE_MS))).await;
    cluster.start(leader.id).await?;
    sleep(LEASE_DURATION * 4).await;
    let is_fenced = cluster.node(leader.id).is_some_and(|node| node.peer_disk_states.is_own_disk_rolled_back());
    if is_fenced && !cluster.oracle.is_violated() { join_again(cluster, leader.id).await } else { Ok(()) }
}

/// Lets these followers remember the disk of their leader, which in konsuld reports it once a second.
fn report_own_disk(cluster: &Cluster, leader: &RunningNode, followers: &[u64]) {
    let metrics = leader.raft.metrics().borrow_watched().clone();
    let last_log_id = metrics.replication.and_then(|matched| matched.get(&leader.id).copied().flatten());
    for follower in followers.iter().filter_map(|id| cluster.node(*id)) {
        follower.peer_disk_states.record(leader.id, DiskState { vote: Some(metrics.vote.leader_id), last_log_id });
    }
}

fn cut_off(cluster: &Cluster, nodes: &[u64]) {
    cluster.oracle.record(Event::Fault(format!("nodes {nodes:?} are cut off")));
    for node in nodes {
        for other in cluster.ids().into_iter().filter(|other| other != node) {
            cluster.network.cut_path(*node, other);
            cluster.network.cut_path(other, *node);
        }
    }
}

/// Ends all faults. Returns the leader of a majority, if one is elected in time.
async fn heal(cluster: &Cluster) -> Result<Option<RunningNode>, String> {
    cluster.network.heal();
    for id in cluster.ids() {
        cluster.disk(id).slow_down(1);
        cluster.start(id).await?;
    }
    let until = now() + RECOVERY_TIMEOUT;
    while now() < until && !cluster.oracle.is_violated() {
        sleep(POLL_INTERVAL).await;
        if let Some(leader) = cluster.running().into_iter().find(RunningNode::leads) {
            return Ok(Some(leader));
        }
    }
    Ok(None)
}

/// The leader admits the node under another id, and it becomes a voter again.
async fn join_again(cluster: &Cluster, id: u64) -> Result<(), String> {
    let fresh = cluster.replace_node(id).await?;
    spawn(new_member_reads::read_until_served(cluster.clone(), fresh));
    let until = now() + RECOVERY_TIMEOUT;
    while now() < until && !cluster.oracle.is_violated() {
        let Some(leader) = heal(cluster).await? else { break };
        let (index, _) = leader.state_machine.digest().map_err(|error| error.to_string())?;
        cluster.oracle.record(Event::Admitted { node: fresh, index });
        let info = NodeInfo { name: format!("n{fresh}"), ..NodeInfo::default() };
        let voters: BTreeSet<u64> = cluster.ids().into_iter().collect();
        if leader.raft.add_learner(fresh, info, true).await.is_ok()
            && leader.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), false).await.is_ok()
        {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    cluster.oracle.record(Event::Stuck("a node whose disk was put back joins again"));
    Ok(())
}
