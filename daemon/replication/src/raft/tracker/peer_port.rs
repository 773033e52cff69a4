//! Lets the other voters open new connections to this node. A firewall that keeps the established ones would otherwise go unnoticed until the
//! next restart or election.

use super::super::messages::LocalFault;
use super::super::reachability::probe_via;
use super::super::replica::Replica;
use futures_util::future::join_all;
use konsul_api::problems::PEER_PORT_FAULT;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Each round costs one handshake while the port is open.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the fault current until the node stops.
pub(super) async fn watch_peer_port(replica: Arc<Replica>) {
    let rounds = async {
        for round in 0..usize::MAX {
            sleep(PROBE_INTERVAL).await;
            if let Some(is_open) = is_port_open(&replica, round).await {
                report(&replica, is_open);
            }
        }
    };
    replica.tasks.stop.run_until_cancelled(rounds).await;
}

/// Returns whether any other voter reaches this node's port, or `None` if no voter answers. Without other voters, the port counts as open.
/// Asks one voter first, and all of them only if that fails. One reported failure has to suffice, because the other voters may have the
/// same firewall.
async fn is_port_open(replica: &Replica, round: usize) -> Option<bool> {
    let voters = replica.other_voters();
    let probe = |voter| probe_via(replica, voter, replica.identity.node_id);
    // Taking turns also keeps a connection to each voter open, over which this node can fetch that voter's fault.
    if voters.is_empty() || probe(&voters[round % voters.len()]).await.is_ok_and(|is_reached| is_reached) {
        return Some(true);
    }
    let results: Vec<bool> = join_all(voters.iter().map(probe)).await.into_iter().flatten().collect();
    (!results.is_empty()).then(|| results.contains(&true))
}

/// Sets or clears the fault, and logs only a change. The node stays ready, because it serves its clients for as long as the established
/// connections last.
fn report(replica: &Replica, is_open: bool) {
    let fault = (!is_open).then(|| LocalFault {
        text: "accepts no new connections from the other servers".to_owned(),
        cause: format!("check firewalls, certificates and the MTU toward {}", replica.info().peer_address),
        prevents_serving: false,
    });
    let has_changed = replica.participation.local_faults.set(PEER_PORT_FAULT, fault);
    if !has_changed {
        return;
    }
    if is_open {
        tracing::info!("the other servers can connect to this node again");
    } else {
        tracing::warn!("the other servers cannot open connections to this node");
    }
}
