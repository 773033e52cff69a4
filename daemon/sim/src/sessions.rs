//! Ends sessions that were not renewed in time, on the leader as in konsuld.

use crate::network::Network;
use crate::runtime::SimRuntime;
use crate::state_machine::{Raft, SimStateMachine};
use crate::types::sleep;
use konsul_replication::raft_types::EncodedCommand;
use konsul_state::{ExpireSessions, Proposal as _};
use openraft::ServerState;
use openraft::async_runtime::{AsyncRuntime, WatchReceiver};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SESSIONS_PER_BATCH_MAX: usize = 16;
/// A command that is not committed within this time is proposed again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs as long as this incarnation of the node.
pub(crate) async fn run_expiry(network: Network, (id, life): (u64, u64), raft: Raft, machine: SimStateMachine) {
    while network.is_running(id, life) {
        sleep(POLL_INTERVAL).await;
        let Ok(expired) = machine.expired_sessions(leading_term(&raft), SESSIONS_PER_BATCH_MAX) else { return };
        if expired.is_empty() {
            continue;
        }
        let mut command = Vec::new();
        ExpireSessions(&expired).encode(&mut command);
        let write = raft.client_write(EncodedCommand(machine.timestamped_entry(&command)));
        drop(SimRuntime::timeout(WRITE_TIMEOUT, write).await);
    }
}

/// Returns the term in which the node believes to lead.
fn leading_term(raft: &Raft) -> Option<u64> {
    let metrics = raft.server_metrics();
    let now = metrics.borrow_watched();
    (now.state == ServerState::Leader).then(|| now.vote.leader_id.term)
}
