//! Runs konsuld's rule for the first vote over the simulated network.

use crate::mutant::Mutant;
use crate::network::{AttachedNode, Network};
use crate::types::{LogId, SimTypes};
use futures_util::future::{join_all, select};
use konsul_replication::raft::first_vote::{CONSULT_TIMEOUT, StartingNode};
use konsul_replication::raft_types::Membership;
use openraft::async_runtime::WatchReceiver as _;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Lets one incarnation of a node vote and campaign as the rule decides, until its disk turns out to be reset.
pub(crate) async fn take_part_in_elections(
    network: Network,
    id: u64,
    node: AttachedNode,
    lease: Duration,
    mutant: Mutant,
) {
    let AttachedNode { raft, incarnation, known_disk_states, first_vote, .. } = node.clone();
    // The members are known when the Raft core answers its first request.
    drop(raft.with_raft_state(|_| ()).await);
    if mutant != Mutant::VotesAtOnce {
        let starting = StartingSimNode { network, id, node, mutant };
        let mut metrics = raft.server_metrics();
        let ended = pin!(async { while metrics.changed().await.is_ok() {} });
        select(pin!(first_vote.consult_members::<SimTypes>(&starting, lease)), ended).await;
    }
    first_vote.allow_campaign();
    if incarnation == 1 || mutant != Mutant::NeverElects {
        raft.runtime_config().elect(!known_disk_states.is_own_disk_rolled_back());
        drop(known_disk_states.until_own_rollback().await);
        raft.runtime_config().elect(false);
    }
}

struct StartingSimNode {
    network: Network,
    id: u64,
    node: AttachedNode,
    mutant: Mutant,
}

impl StartingNode for StartingSimNode {
    async fn announce(&self) {
        let (_, membership) = self.id_and_membership();
        let others: Vec<u64> = membership.nodes().map(|(id, _)| *id).filter(|id| *id != self.id).collect();
        join_all(others.into_iter().map(|id| self.probe(id))).await;
    }

    async fn probe(&self, id: u64) -> bool {
        let read_log_end = |member: AttachedNode| async move { Ok(member.disk.state().last_log_id) };
        let log_end = self.network.call((self.id, self.node.incarnation), id, CONSULT_TIMEOUT, read_log_end).await;
        log_end.map(|log_end| self.node.known_disk_states.record_log_end(id, log_end)).is_ok()
    }

    async fn greet(&self, id: u64) -> bool {
        self.probe(id).await || self.mutant == Mutant::GreetsOnce
    }

    fn has_heard_leader(&self) -> bool {
        self.node.has_heard_leader.load(Ordering::SeqCst)
    }

    fn id_and_membership(&self) -> (u64, Membership) {
        (self.id, self.node.raft.metrics().borrow_watched().membership_config.membership().clone())
    }

    fn newer_log_end(&self, voter_ids: impl Iterator<Item = u64>) -> Option<LogId> {
        self.node.known_disk_states.newer_log_end(voter_ids).filter(|_| self.mutant != Mutant::IgnoresNewerLogs)
    }
}
