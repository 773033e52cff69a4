//! Detects members whose disks were restored to an older state, for example from a snapshot of a virtual machine.
//!
//! Such a node lacks entries that it acknowledged, and perhaps votes, and the other members rely on both. So it is treated like a node that
//! lost all data: it answers no clients, gives no votes and acknowledges nothing until it has joined again under another id
//! (`node::rejoin`). `peer::ShareDiskStates` detects it. In this module, the leader sends its knowledge of the disks to every member.
//!
//! In a cluster of two, this would stop the whole cluster. There the other voter has everything that was committed, so the node keeps its
//! id and receives the missing entries.

use super::messages::{IsFenced, Request};
use super::replica::Replica;
use crate::clock::ticks::next_tick;
use crate::peer::DiskState;
use crate::raft_types::{AppendResponse, LeaderId, LogId, Membership, TypeConfig};
use crate::storage::position_of;
use crate::telemetry::events;
use futures_util::FutureExt;
use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::storage::RaftLogStorage;
use openraft::{RaftMetrics, ServerState};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the leader sends the members its knowledge of their disks.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for the response of a member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A leader whose messages conflict for more leases than this relies on entries that this node lacks.
const CONFLICT_LEASE_PERIODS_MAX: u32 = 4;

/// The leader's knowledge of the disk of each member.
pub(super) type DiskStatesByNode = Vec<(u64, DiskState)>;

/// Monitors the disks of the members, including this one. Cheap to clone.
#[derive(Clone)]
pub(super) struct DiskRollbackMonitor {
    replica: Arc<Replica>,
}

impl DiskRollbackMonitor {
    pub(super) fn new(replica: Arc<Replica>) -> DiskRollbackMonitor {
        DiskRollbackMonitor { replica }
    }

    /// Starts comparing the disk of this node with what other members saw of it. This must be called before the first connection.
    pub(super) fn enable_detection(&self) {
        let log = self.replica.storage.log.clone();
        let state = Arc::clone(self.replica.state());
        self.replica.pool.disk_states().set_own_state_reader(move || {
            let mut log = log.clone();
            // The log answers from memory, so the result is available at once.
            let end = log.get_log_state().now_or_never()?.ok()?.last_log_id;
            let snapshot = state.newest_snapshot().and_then(|newest| newest.meta.last_log_id);
            Some(DiskState { vote: log.vote().map(|vote| vote.leader_id), last_log_id: end.max(snapshot) })
        });
        // In the first handshake, this node already has to know whether the cluster can do without the other node.
        if let Ok((_, stored)) = self.replica.state().view().and_then(|view| position_of(&view)) {
            self.mark_indispensable_voters(stored.membership());
        }
        let fence = self.clone();
        let report = self.clone();
        self.replica.tasks.spawn(async move { fence.fence_on_own_rollback().await });
        self.replica.tasks.spawn(async move { report.run_disk_state_reports().await });
    }

    /// Waits until this node detects that its disk was restored to an older state. Returns how it was detected.
    pub(super) async fn until_own_rollback(&self) -> String {
        self.replica.pool.disk_states().until_own_rollback().await
    }

    async fn fence_on_own_rollback(self) {
        let how = tokio::select! {
            () = self.replica.tasks.stop.cancelled() => return,
            how = self.until_own_rollback() => how,
        };
        let message_id = events::DISK_PUT_BACK;
        tracing::error!(message_id, reason = %how, "this node has to join the cluster again");
        self.replica.metrics.raft.fenced.set(1);
        self.replica.update_campaigning();
        // Clients that wait for a change are woken, so that they receive the error.
        self.replica.watches().wake_all();
    }

    /// Records the response of this node to a message of the leader. A leader whose messages conflict again and again relies on entries
    /// that this node acknowledged and no longer has.
    pub(super) fn track_append_conflicts(&self, response: AppendResponse, has_entries: bool) {
        let Some(is_conflict) = shows_lost_entries(response, has_entries) else { return };
        let Some(since) = self.replica.leadership.record_log_conflict(is_conflict) else { return };
        if since >= self.replica.settings.lease * CONFLICT_LEASE_PERIODS_MAX && self.others_are_a_majority() {
            let how = format!("its leader has counted on entries that it lacks for {} ms", since.as_millis());
            self.replica.pool.disk_states().record_own_rollback(&how);
        }
    }

    /// Whether the cluster can continue without the vote of this node.
    fn others_are_a_majority(&self) -> bool {
        let metrics = self.replica.raft.server_metrics();
        let now = metrics.borrow_watched();
        let sets = now.membership_config.membership().get_joint_config();
        // Without a known membership, this node has no vote yet.
        !sets.is_empty() && sets.iter().all(|set| set.iter().filter(|id| **id != now.id).count() > set.len() / 2)
    }

    /// Marks both voters of a cluster of two as indispensable. A membership without voters was not read yet, and is ignored.
    fn mark_indispensable_voters(&self, membership: &Membership) {
        if membership.voter_ids().next().is_some() {
            self.replica.pool.disk_states().set_indispensable_voters(voters_if_exactly_two(membership));
        }
    }

    /// Handles rolled-back members at each tick, until the node stops. A leader also sends the disk states that it knows to the other
    /// members whenever they change.
    async fn run_disk_state_reports(self) {
        let mut pause = tokio::time::sleep(Duration::ZERO);
        let mut reported = DiskStatesByNode::new();
        loop {
            tokio::select! {
                () = self.replica.tasks.stop.cancelled() => return,
                () = pause => {}
            }
            pause = next_tick(REPORT_INTERVAL);
            let metrics = self.replica.raft.metrics().borrow_watched().clone();
            self.mark_indispensable_voters(metrics.membership_config.membership());
            let leads = metrics.state == ServerState::Leader;
            self.handle_rolled_back_members(leads).await;
            if !leads {
                reported.clear();
                continue;
            }
            let known = self.known_disk_states(&metrics);
            if known != reported {
                self.broadcast(&known).await;
                reported = known;
            }
        }
    }

    /// Handles members that have lost entries. The leader fences such a member, unless it is the other one of two voters. The cluster
    /// cannot do without that voter, so its rollback is accepted and it receives the missing entries.
    async fn handle_rolled_back_members(&self, leads: bool) {
        let disks = self.replica.pool.disk_states();
        for id in disks.rolled_back_members() {
            if !disks.is_indispensable_voter(id) {
                if leads && self.replica.participation.set_fenced(id, true) {
                    tracing::warn!(
                        node = id,
                        "the disk of a member was reset to an older state: it has to join the cluster again"
                    );
                }
                continue;
            }
            tracing::warn!(node = id, "the disk of the other voter was reset to an older state: the voter is updated");
            // A leader has to allow the revert first, or openraft treats the missing acknowledged entries as a defect.
            let may_accept =
                !leads || matches!(self.replica.raft.trigger().allow_next_revert(&id, true).await, Ok(Ok(())));
            if may_accept {
                disks.accept_rollback(id);
            }
        }
    }

    /// Returns what the members acknowledged and what is on the leader's own disk.
    fn known_disk_states(&self, now: &RaftMetrics<TypeConfig>) -> DiskStatesByNode {
        let mut seen = self.replica.pool.disk_states().highest_seen_by_node();
        let vote = Some(LeaderId { term: now.current_term, node_id: now.id });
        let last_log_id: Option<LogId> =
            now.replication.as_ref().and_then(|members| members.get(&now.id)).copied().flatten();
        seen.push((now.id, DiskState { vote, last_log_id }));
        seen
    }

    async fn broadcast(&self, seen: &DiskStatesByNode) {
        let request = Request::ShareDiskStates { disk_by_node: seen.clone() };
        let request = &request;
        let others = self.replica.other_members().into_iter();
        // Failures are ignored: a member that does not answer only lacks this knowledge of the disks.
        join_all(
            others
                .map(|peer| async move { drop(self.replica.call::<IsFenced>(&peer, request, RESPONSE_TIMEOUT).await) }),
        )
        .await;
    }

    /// Stores the leader's knowledge of the disks. Returns whether this node is fenced.
    pub(super) fn handle_report(&self, seen: &DiskStatesByNode) -> bool {
        let myself = self.replica.identity.node_id;
        // Each handshake already contains what the other side knows of this node, except in a cluster of two.
        for (id, state) in seen {
            if *id != myself {
                self.replica.pool.disk_states().record(*id, *state);
            }
        }
        self.replica.is_fenced()
    }
}

/// Returns the voters of a cluster of two, and otherwise an empty set.
fn voters_if_exactly_two(membership: &Membership) -> BTreeSet<u64> {
    match membership.get_joint_config().as_slice() {
        [only] if only.len() == 2 => only.clone(),
        _ => BTreeSet::new(),
    }
}

/// Returns whether a response shows that the leader relies on entries that this node lacks. `None`: the response shows nothing.
///
/// Each new leader searches for the last entry that it shares with this node. It does so with entries, and some of these messages conflict,
/// in particular on a node that has just joined and has no log yet. A message without entries names the last entry that this node has
/// acknowledged to the leader, and only this entry must not be missing.
fn shows_lost_entries(response: AppendResponse, has_entries: bool) -> Option<bool> {
    match response {
        AppendResponse::Conflict if has_entries => None,
        AppendResponse::Conflict => Some(true),
        AppendResponse::Accepted | AppendResponse::HigherVote(_) => Some(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_conflict_shows_lost_entries_only_in_response_to_a_heartbeat() {
        let table = [
            ("the search of a new leader", AppendResponse::Conflict, true, None),
            ("a heartbeat that names an acknowledged entry", AppendResponse::Conflict, false, Some(true)),
            ("a heartbeat that fits", AppendResponse::Accepted, false, Some(false)),
            ("entries that fit", AppendResponse::Accepted, true, Some(false)),
        ];
        for (what, response, has_entries, expected) in table {
            assert_eq!(shows_lost_entries(response, has_entries), expected, "{what}");
        }
    }
}
