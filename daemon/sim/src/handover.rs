//! Finds the successor of a leader that has no vote, or that the other voters cannot reach.

use crate::mutant::Mutant;
use crate::network::{AttachedNode, Network};
use crate::state_machine::Raft;
use konsul_replication::raft::handlers;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns `None` unless this node leads, has such a fault, and another voter can do better. `myself`: its id and incarnation.
pub(crate) async fn find_successor(network: &Network, raft: &Raft, myself: (u64, u64), mutant: Mutant) -> Option<u64> {
    let metrics = raft.metrics().borrow_watched().clone();
    let voter_ids: Vec<u64> = metrics.membership_config.membership().voter_ids().collect();
    if handlers::leads_as_learner(raft) && mutant != Mutant::LeadsAsLearner {
        let matched = metrics.replication.unwrap_or_default();
        return voter_ids.into_iter().max_by_key(|voter| matched.get(voter).copied());
    }
    if metrics.state != ServerState::Leader || mutant == Mutant::LeadsUnreachable {
        return None;
    }
    let needed = voter_ids.len() / 2 + 1;
    // In konsuld, these voters report their failed probes.
    let cut_off: Vec<u64> = voter_ids.into_iter().filter(|id| network.are_connections_blocked(*id, myself.0)).collect();
    let reaches = |from, to| probe_via(network, myself, from, to);
    for id in &cut_off {
        if handlers::is_connected_to_majority(*id, &cut_off, needed, reaches).await {
            return Some(*id);
        }
    }
    None
}

/// Asks one node to send a request to another one, and returns whether that has succeeded.
async fn probe_via(network: &Network, myself: (u64, u64), from: u64, to: u64) -> bool {
    let probe = |relay: AttachedNode| async move {
        network.call((from, relay.incarnation), to, PROBE_TIMEOUT, |_| async { Ok(()) }).await
    };
    network.call(myself, from, PROBE_TIMEOUT, probe).await.is_ok()
}
