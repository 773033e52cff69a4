//! Pauses a leader together with its clock. When it continues, its lease looks valid although another node leads.

use crate::clients::Clients;
use crate::event::Event;
use crate::runtime::{pause_machine, resume_machine};
use crate::types::{sleep, spawn};
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

/// From less than an election to more than the life of a session.
const PAUSE_MS: std::ops::Range<u64> = 100..3_000;
/// The packets that the paused machine has lost are repeated after this time.
const RETRANSMISSION_MS: std::ops::Range<u64> = 0..100;

/// Pauses the leader, lets its successor replace a value, and reads that key at the former leader as soon as it continues.
pub(crate) async fn pause_leader(clients: &Clients, rng: &mut StdRng) {
    let cluster = &clients.cluster;
    let Some(paused) = cluster.running().into_iter().find(|node| node.leads()) else { return };
    let key = format!("paused/{}", rng.random::<u64>());
    if !clients.write(&paused, key.clone(), 1).await {
        return;
    }
    cluster.oracle.record(Event::Fault(format!("node {} is paused with its clock", paused.id)));
    pause_machine(paused.id);
    cluster.ids().into_iter().for_each(|other| cluster.network.cut_path(other, paused.id));
    sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
    if let Some(successor) = cluster.running().into_iter().find(|node| node.id != paused.id && node.leads()) {
        clients.write(&successor, key.clone(), 2).await;
    }
    resume_machine(paused.id);
    let reader = clients.clone();
    spawn(async move { reader.read(&paused, key, false).await });
    sleep(Duration::from_millis(rng.random_range(RETRANSMISSION_MS))).await;
    cluster.network.heal();
}
