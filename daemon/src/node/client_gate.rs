//! Decides when a node begins to answer clients.
//!
//! A restarted member answers at once, from the state that it has. A node that has just joined has no state yet: it would report
//! that existing services do not exist, and it would not enforce access control. Therefore it first applies everything that its
//! leader has. Until then it answers like a node without a cluster. So do the nodes of a bootstrap token until a majority has joined,
//! and the members of a cluster that is too old to be served, until they have raised its version.

use super::own_state::has_applied_own_join;
use super::{enter, supervise};
use crate::checks::{ChecksTask, HostChecks};
use crate::cluster::forming::bootstrap_token::{self, BootstrapState};
use crate::cluster::init_or_join_requests::{InitOrJoinHandle, InitOrJoinRequest};
use crate::http::{BecomeMemberRequest, ClusterHandles};
use konsul_replication::raft::{self, Consensus};
use konsul_replication::systemd::ReadyCondition;
use konsul_replication::tasks::TaskTracker;
use std::pin::pin;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// The operator who requested the join gets a response after this time at the latest, even if the node is still receiving a large
/// state.
const JOIN_REPLY_DELAY_MAX: Duration = Duration::from_secs(10);

/// The parts that start when the node may answer clients.
pub(super) struct ClientGate {
    pub(super) consensus: Consensus,
    pub(super) http: HttpStartup,
    /// `None`: DNS already has access to the state.
    pub(super) dns_state_sender: Option<oneshot::Sender<Consensus>>,
    pub(super) checks: ChecksTask,
    pub(super) init_or_join_handle: InitOrJoinHandle,
    /// The request of the client that made this node join.
    pub(super) join_request: Option<InitOrJoinRequest>,
    /// The condition that is met when the node has caught up with its leader.
    pub(super) caught_up: ReadyCondition,
    pub(super) bootstrap: BootstrapState,
}

/// The HTTP runtime.
pub(super) struct HttpStartup {
    pub(super) joined_sender: oneshot::Sender<BecomeMemberRequest>,
    pub(super) host_checks: HostChecks,
    pub(super) cluster: ClusterHandles,
    pub(super) runtime: Handle,
    pub(super) stop: CancellationToken,
}

impl ClientGate {
    /// Starts to answer clients. On a node that has just joined, this returns at once and continues in the background. `stop`: the
    /// node stops answering other members.
    pub(super) async fn open_when_ready(self, tasks: &TaskTracker, stop: &CancellationToken) {
        let has_state = self.dns_state_sender.is_none();
        if has_state {
            return self.open(tasks, stop).await;
        }
        self.init_or_join_handle.set_joined();
        // Runs in a task, because a node that is removed before it has received the state must be able to stop.
        let inner_tasks = tasks.clone();
        let stop = stop.clone();
        tasks.spawn(async move {
            if let Some(gate) = self.wait_for_state(&stop).await {
                gate.open(&inner_tasks, &stop).await;
            }
        });
    }

    /// Waits until this node has applied everything that its leader has, and its cluster is complete. Returns `None` if the node stops before.
    async fn wait_for_state(mut self, stop: &CancellationToken) -> Option<ClientGate> {
        let consensus = self.consensus.clone();
        let bootstrap = self.bootstrap.clone();
        let handle = self.init_or_join_handle.clone();
        let mut received = pin!(async {
            // A node that receives its first state has no cluster version yet.
            if !has_applied_own_join(&consensus) && !supervise::sync_with_leader(&consensus, stop).await {
                return false;
            }
            let raised = raft::until_served_version(&consensus, |why| handle.set_busy(why));
            let complete = bootstrap_token::until_complete(&consensus, &bootstrap, |why| handle.set_incomplete(why));
            stop.run_until_cancelled(Box::pin(raised)).await.is_some()
                && supervise::sync_with_leader(&consensus, stop).await
                && stop.run_until_cancelled(complete).await.is_some()
        });
        // If this takes long, the operator who requested the join gets the response early, and the wait continues.
        let is_received = match tokio::time::timeout(JOIN_REPLY_DELAY_MAX, &mut received).await {
            Ok(is_received) => is_received,
            Err(_) => {
                enter::reply_to_init_or_join(self.join_request.take(), consensus.identity());
                received.await
            }
        };
        is_received.then_some(self)
    }

    async fn open(self, tasks: &TaskTracker, stop: &CancellationToken) {
        let ClientGate {
            consensus, http, dns_state_sender, checks, init_or_join_handle, join_request, caught_up, ..
        } = self;
        if let Some(sender) = dns_state_sender {
            // The receiver is closed if DNS is off.
            drop(sender.send(consensus.clone()));
        }
        // Checks run on the HTTP runtime, so that many of them cannot delay a heartbeat.
        tasks.spawn_on(checks.run(http.stop), &http.runtime);
        let (serving_ack, served) = oneshot::channel();
        // Both calls fail only if the node is stopping. No more requests are answered then.
        drop(http.joined_sender.send(BecomeMemberRequest {
            host_checks: http.host_checks,
            cluster: http.cluster,
            serving_ack,
        }));
        drop(served.await);
        init_or_join_handle.set_available("serving as a member");
        enter::reply_to_init_or_join(join_request, consensus.identity());
        let identity = consensus.identity();
        tracing::info!(node = identity.node_id, name = %identity.name, "serving");
        // This task ends with the peer connections, not with HTTP: a node may be removed before it has caught up.
        tasks.spawn(supervise::report_when_caught_up(consensus, caught_up, stop.clone()));
    }
}
