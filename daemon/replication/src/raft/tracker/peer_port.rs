//! Lets the other voters open new connections to this node. A firewall that keeps the established ones, or that separates two followers,
//! would otherwise go unnoticed until the next restart or election.

use super::super::messages::LocalFault;
use super::super::reachability::{probe_via, reaches_on_new_connection};
use super::super::replica::{Peer, Replica};
use futures_util::future::join_all;
use konsul_api::problems::PEER_PORT_FAULT;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Each round costs one handshake while the port is open.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The result of a round.
enum Port {
    Open,
    Closed,
    /// Open, except for the followers with these names.
    SeparatedFrom(Vec<String>),
}

/// Keeps the fault current until the node stops.
pub(super) async fn watch_peer_port(replica: Arc<Replica>) {
    let rounds = async {
        for round in 0..usize::MAX {
            sleep(PROBE_INTERVAL).await;
            if let Some(port) = probe_port(&replica, round).await {
                report(&replica, port);
            }
        }
    };
    replica.tasks.stop.run_until_cancelled(rounds).await;
}

/// Returns `None` if no voter answers. Without other voters, the port counts as open. Asks one voter first, and all of them only if that
/// fails or a fault is known. One reported failure has to suffice, because the other voters may have the same firewall.
async fn probe_port(replica: &Replica, round: usize) -> Option<Port> {
    let voters = replica.other_voters();
    let has_fault = replica.participation.local_faults.cause_of(PEER_PORT_FAULT).is_some();
    // Taking turns also keeps a connection to each voter open, over which this node can fetch that voter's fault.
    if voters.is_empty() || (!has_fault && is_reached_by(replica, &voters[round % voters.len()]).await == Some(true)) {
        return Some(Port::Open);
    }
    let results = join_all(voters.iter().map(|voter| is_reached_by(replica, voter))).await;
    if !results.contains(&Some(true)) {
        return results.contains(&Some(false)).then_some(Port::Closed);
    }
    let mut names = Vec::new();
    for (voter, result) in voters.into_iter().zip(results) {
        if result != Some(true) && Box::pin(is_separated_from(replica, &voter)).await {
            names.push(voter.info.name);
        }
    }
    Some(if names.is_empty() { Port::Open } else { Port::SeparatedFrom(names) })
}

/// Returns whether the voter can open a connection to this node, or `None` if it does not answer.
async fn is_reached_by(replica: &Replica, voter: &Peer) -> Option<bool> {
    probe_via(replica, voter, replica.identity.node_id).await.ok()
}

/// Returns whether the leader reaches the voter, while a new connection between the voter and this node fails. The paths to and from the
/// leader are in constant use, and have faults of their own.
async fn is_separated_from(replica: &Replica, voter: &Peer) -> bool {
    let Some(leader) = replica.leader() else { return false };
    if leader.id == replica.identity.node_id || leader.id == voter.id {
        return false;
    }
    if !probe_via(replica, &leader, voter.id).await.unwrap_or(false) {
        return false;
    }
    // The voter may have started since the failure, so both directions are tried again.
    !reaches_on_new_connection(replica, voter.clone()).await || is_reached_by(replica, voter).await == Some(false)
}

/// Sets or clears the fault, and logs only a change. The node stays ready, because it serves its clients for as long as the established
/// connections and the leader last.
fn report(replica: &Replica, port: Port) {
    let fault = match port {
        Port::Open => None,
        Port::Closed => Some(LocalFault {
            text: "accepts no new connections from the other servers".to_owned(),
            cause: format!("check firewalls, certificates and the MTU toward {}", replica.info().peer_address),
            prevents_serving: false,
        }),
        Port::SeparatedFrom(names) => Some(LocalFault {
            text: format!("cannot communicate with {}", names.join(", ")),
            cause: "the next election may fail; check firewalls, name resolution and the MTU between them".to_owned(),
            prevents_serving: false,
        }),
    };
    let has_changed = replica.participation.local_faults.set(PEER_PORT_FAULT, fault.clone());
    if !has_changed {
        return;
    }
    match fault {
        Some(fault) => tracing::warn!(fault = fault.text, "new connections between this node and other servers fail"),
        None => tracing::info!("the other servers can connect to this node again"),
    }
}
