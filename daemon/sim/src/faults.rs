//! Injects faults that are chosen by the seed.

use crate::clients::Clients;
use crate::cluster::Cluster;
use crate::disk_rollback;
use crate::distant_voters;
use crate::event::Event;
use crate::firewalls;
use crate::membership_changes;
use crate::paused_leaders;
use crate::slow_disks;
use crate::types::{now, sleep};
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// Pause between two faults.
const FAULT_PAUSE_MS: std::ops::Range<u64> = 100..1500;
/// How long an isolated leader stays alone.
const ISOLATION_DURATION: Duration = Duration::from_secs(3);
/// How many entries remain when a node purges its log.
const RETAINED_ENTRIES: u64 = 5;

/// The types of faults in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum FaultScenario {
    /// All of them, by chance.
    #[default]
    All,
    /// Again and again the leader alone is cut off, long enough for another one to end its sessions.
    LonelyLeaders,
    /// Again and again the leader is paused together with its clock.
    PausedLeaders,
    /// All of them, while flushes take up to 0.7 s.
    AllOnSlowDisks,
    /// Flushes take up to 2 s. The leader has to stay, and to be replaced in time when it is killed or hands over.
    SlowDisks,
    /// All of them, while round trips take up to 600 ms, so that many responses arrive late.
    AllAtDistance,
    /// An idle cluster with round trips of up to 200 ms. The leader has to stay, and to be replaced in time when it is killed.
    Distance,
    /// The leader crashes at some step of a promotion, a demotion or a move of a vote.
    MembershipChanges,
    /// The disk of the leader is reset to an older state, and only distant members know that.
    RestoredLeaders,
    /// The same while all nodes lose their power, so that no member knows it. Those with the newest log start last.
    RestoredLeadersAfterPowerCuts,
    /// One node accepts no connections, or opens none. The others have to serve their clients.
    Firewalls,
    /// All of them, while some connections can be opened in one direction only.
    AllBehindFirewalls,
    /// All of them, while an archive is restored again and again, and clients only acquire locks.
    AllDuringRestores,
}

/// Injects and repairs faults for the given time.
pub(crate) async fn run(
    clients: &Clients,
    rng: &mut StdRng,
    (faults, time): (FaultScenario, Duration),
    transfers: bool,
) -> Result<(), String> {
    let cluster = &clients.cluster;
    let until = now() + time;
    while now() < until && !cluster.oracle.is_violated() {
        sleep(Duration::from_millis(rng.random_range(FAULT_PAUSE_MS))).await;
        match faults {
            FaultScenario::All | FaultScenario::AllDuringRestores => inject_one(cluster, rng, transfers).await?,
            FaultScenario::LonelyLeaders => isolate_leader(cluster).await,
            FaultScenario::PausedLeaders => paused_leaders::pause_leader(clients, rng).await,
            FaultScenario::AllOnSlowDisks => {
                let flush = slow_disks::slow_down(cluster, rng, &[100, 360, 1_000]);
                sleep(flush * rng.random_range(0..8)).await;
                inject_one(cluster, rng, transfers).await?;
            }
            FaultScenario::AllAtDistance => {
                distant_voters::set_random_round_trip(cluster, rng, &[0, 0, 70, 70, 150, 300, 600]);
                inject_one(cluster, rng, transfers).await?;
            }
            FaultScenario::Distance => distant_voters::check_leader_failover(cluster, rng).await?,
            FaultScenario::MembershipChanges => membership_changes::interrupt_one(clients, rng).await?,
            FaultScenario::RestoredLeaders => disk_rollback::restore_leader(cluster, rng).await?,
            FaultScenario::RestoredLeadersAfterPowerCuts => {
                disk_rollback::restore_leader_after_power_cut(cluster, rng).await?;
            }
            FaultScenario::Firewalls => firewalls::block_one_node(clients, rng).await?,
            FaultScenario::AllBehindFirewalls => {
                if rng.random_bool(0.4) {
                    cluster.network.heal();
                    firewalls::block_at_random(cluster, rng);
                }
                inject_one(cluster, rng, transfers).await?;
            }
            FaultScenario::SlowDisks => slow_disks::check_leader_failover(cluster, rng, transfers).await,
        }
        for id in cluster.ids() {
            if cluster.node(id).is_none() && rng.random_bool(0.4) {
                cluster.start(id).await?;
            }
        }
    }
    Ok(())
}

async fn isolate_leader(cluster: &Cluster) {
    let Some(leader) = cluster.running().into_iter().find(|node| node.leads()) else { return };
    cut_off(cluster, leader.id);
    sleep(ISOLATION_DURATION).await;
    cluster.network.heal();
}

fn cut_off(cluster: &Cluster, id: u64) {
    cluster.oracle.record(Event::Fault(format!("node {id} is cut off")));
    for other in cluster.ids().into_iter().filter(|other| *other != id) {
        cluster.network.cut_path(id, other);
        cluster.network.cut_path(other, id);
    }
}

async fn inject_one(cluster: &Cluster, rng: &mut StdRng, transfers: bool) -> Result<(), String> {
    let ids = cluster.ids();
    let id = ids[rng.random_range(0..ids.len())];
    let others = ids.iter().copied().filter(|other| *other != id);
    let leader = cluster.running().into_iter().find(|node| node.leads());
    let note = |text: String| cluster.oracle.record(Event::Fault(text));
    match rng.random_range(0..15) {
        0 | 1 => cluster.kill(id).await,
        2 => {
            for id in ids {
                cluster.kill(id).await;
            }
        }
        3 => {
            if let Some(leader) = leader {
                cluster.kill(leader.id).await;
            }
        }
        4 | 5 => cut_off(cluster, leader.map_or(id, |leader| leader.id)),
        6 => {
            note(format!("the messages of node {id} do not arrive"));
            others.for_each(|other| cluster.network.cut_path(id, other));
        }
        7 | 8 => {
            note("the network is healed".to_owned());
            cluster.network.heal();
        }
        9 => {
            let lost = rng.random_range(10..200);
            note(format!("{lost} of 1000 messages are lost"));
            cluster.network.set_loss(lost);
        }
        10 => {
            let times = rng.random_range(1..100);
            note(format!("the disk of node {id} takes {times} times as long"));
            cluster.disk(id).slow_down(times);
        }
        11 => {
            note(format!("the network paths of node {id} are slow"));
            others.for_each(|other| cluster.network.slow_down(id, other));
        }
        12 => snapshot_and_purge(cluster, id).await,
        13 => disk_rollback::run(cluster, rng).await?,
        _ if transfers => {
            if let Some(leader) = leader {
                note(format!("node {} hands over to node {id}", leader.id));
                cluster.transfer_leadership(leader.id, id).await;
            }
        }
        _ => {}
    }
    Ok(())
}

/// Makes a running node take a snapshot and purge most of its log.
async fn snapshot_and_purge(cluster: &Cluster, id: u64) {
    let Some(node) = cluster.node(id) else { return };
    cluster.oracle.record(Event::Fault(format!("node {id} takes a snapshot")));
    let Ok((applied, _)) = node.state_machine.digest() else { return };
    // The call fails if the node stops meanwhile.
    if node.raft.trigger().snapshot().await.is_ok() {
        sleep(Duration::from_millis(20)).await;
        drop(node.raft.trigger().purge_log(applied.saturating_sub(RETAINED_ENTRIES)).await);
    }
}
