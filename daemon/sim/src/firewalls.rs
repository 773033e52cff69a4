//! Blocks connections in one direction only. The nodes that still reach each other have to serve their clients again.

use crate::clients::Clients;
use crate::cluster::Cluster;
use crate::event::Event;
use crate::liveness;
use crate::slow_disks::{ELECTION_TIMEOUT, wait_for_writing_leader};
use crate::types::sleep;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::time::Duration;

const DOWNTIME_MS: std::ops::Range<u64> = 0..1_000;

/// Gives one node a firewall, checks the others, and removes it. If that node follows, the leader restarts, so that it may win.
pub(crate) async fn block_one_node(clients: &Clients, rng: &mut StdRng) -> Result<(), String> {
    let cluster = &clients.cluster;
    let Some(leader) = wait_for_writing_leader(cluster, None, ELECTION_TIMEOUT).await else {
        cluster.oracle.record(Event::Stuck("a leader is elected"));
        return Ok(());
    };
    let ids = cluster.ids();
    let blocked = if rng.random_bool(0.5) { leader.id } else { ids[rng.random_range(0..ids.len())] };
    let is_inbound = rng.random_bool(0.7);
    let verb = if is_inbound { "accepts" } else { "opens" };
    cluster.oracle.record(Event::Fault(format!("node {blocked} {verb} no connections")));
    for other in ids.into_iter().filter(|id| *id != blocked) {
        if is_inbound {
            cluster.network.block_connections(other, blocked);
        } else {
            cluster.network.block_connections(blocked, other);
        }
    }
    if blocked != leader.id {
        cluster.kill(leader.id).await;
        sleep(Duration::from_millis(rng.random_range(DOWNTIME_MS))).await;
        cluster.start(leader.id).await?;
    }
    liveness::check_nodes_serve(clients, rng, Some(blocked)).await;
    cluster.network.heal();
    Ok(())
}

/// Blocks the connections to one node from most others, until the network is healed.
pub(crate) fn block_at_random(cluster: &Cluster, rng: &mut StdRng) {
    let ids = cluster.ids();
    let to = ids[rng.random_range(0..ids.len())];
    for from in ids.into_iter().filter(|from| *from != to && rng.random_bool(0.8)) {
        cluster.oracle.record(Event::Fault(format!("node {from} cannot connect to node {to}")));
        cluster.network.block_connections(from, to);
    }
}
