//! Enables elections when the rule for the first vote allows it.

use super::super::announcer::Announcer;
use super::super::first_vote::{CONSULT_TIMEOUT, StartingNode};
use super::super::messages::Request;
use super::super::reachability::responds_on_new_connection;
use super::super::replica::Replica;
use crate::raft_types::{LogId, Membership, TypeConfig};
use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver as _;
use std::sync::Arc;

/// Allows this node to campaign, unless it has to stop. `form`: it forms a cluster, which starts an election by itself.
pub(super) async fn allow_campaign_when_safe(replica: Arc<Replica>, announcer: Announcer, form: bool) {
    let first_vote = &replica.participation.first_vote;
    let node = StartingReplica { replica: Arc::clone(&replica), announcer };
    let consulted = async {
        // The members are known when the raft core answers its first request. If it has failed, the node stops.
        drop(replica.raft.with_raft_state(|_| ()).await);
        first_vote.consult_members::<TypeConfig>(&node, replica.settings.lease).await;
    };
    let has_consulted = replica.tasks.stop.run_until_cancelled(Box::pin(consulted)).await.is_some();
    // A node with an outdated epoch may not have departed yet, because another task does that.
    if !has_consulted || replica.participation.has_departed() || replica.pool.is_epoch_outdated() {
        return;
    }
    first_vote.allow_campaign();
    replica.update_campaigning();
    // The only voter does not wait for the election timeout.
    if !form
        && replica.is_only_voter()
        && let Err(error) = replica.raft.trigger().elect(false).await
    {
        tracing::error!(%error, "cannot campaign");
    }
}

struct StartingReplica {
    replica: Arc<Replica>,
    announcer: Announcer,
}

impl StartingNode for StartingReplica {
    async fn announce(&self) {
        self.announcer.announce_to_all_once().await;
    }

    async fn probe(&self, id: u64) -> bool {
        let Some(peer) = self.replica.peer(id) else { return false };
        self.replica.pool.call(id, &peer.info, probe_request(), CONSULT_TIMEOUT).await.is_ok()
    }

    /// The shared connection may still wait for an attempt that began before.
    async fn greet(&self, id: u64) -> bool {
        let Some(peer) = self.replica.peer(id) else { return false };
        responds_on_new_connection(&self.replica, peer, probe_request(), CONSULT_TIMEOUT).await
    }

    fn has_heard_leader(&self) -> bool {
        self.replica.leadership.since_leader_heard().is_some()
    }

    fn id_and_membership(&self) -> (u64, Membership) {
        let membership = self.replica.raft.metrics().borrow_watched().membership_config.membership().clone();
        (self.replica.identity.node_id, membership)
    }

    fn newer_log_end(&self, voter_ids: impl Iterator<Item = u64>) -> Option<LogId> {
        self.replica.pool.disk_states().newer_log_end(voter_ids)
    }
}

/// Returns a cheap request that every member answers.
fn probe_request() -> Bytes {
    Bytes::from(Request::AutopilotReport.encode())
}
