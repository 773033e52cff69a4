//! Reconnects a member that hears no leader, with the addresses that discovery finds. All hosts may have other addresses than
//! those in the membership, and then no member can report its new address to another one.
//!
//! Discovery only finds addresses. The handshake proves the identity of the node that answers, see `Announcer::announce_at_addresses`.

use super::discovery::Discovery;
use super::local_address;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::Consensus;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

/// How often this node checks whether it hears a leader.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Searches for the other members whenever this node hears no leader, until `stop`. `listen` is this node's own address.
pub async fn run(consensus: Consensus, discovery: Discovery, listen: SocketAddr, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let Some(pause) = stop.run_until_cancelled(search_if_leaderless(&consensus, &discovery, listen)).await else {
            return;
        };
        stop.run_until_cancelled(pause).await;
    }
}

/// Checks once, and searches if there is no leader. Returns the pause before the next check.
async fn search_if_leaderless(consensus: &Consensus, discovery: &Discovery, listen: SocketAddr) -> Sleep {
    if !consensus.announcer().is_leaderless() {
        return next_tick(POLL_INTERVAL);
    }
    let points = discovery.find_contact_points().await;
    let mut addresses: Vec<String> = points.into_iter().map(|point| point.address).collect();
    addresses.retain(|address| !is_own_address(address, listen));
    consensus.announcer().announce_at_addresses(&addresses).await;
    sleep(discovery.next_pause())
}

fn is_own_address(address: &str, listen: SocketAddr) -> bool {
    address.parse().is_ok_and(|address| local_address::is_own_peer_listener(address, listen))
}
