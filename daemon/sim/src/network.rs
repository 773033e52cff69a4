//! The network between the nodes, which delays or loses messages.

use crate::disk::Disk;
use crate::mutant::Mutant;
use crate::runtime::{SimRuntime, on_machine};
use crate::state_machine::Raft;
use crate::types::{ElectionGrace, LogId, Records, SimTypes, Vote, now, sleep};
use konsul_replication::peer::{DiskState, DiskStateTracker};
use konsul_replication::raft::first_vote::FirstVote;
use konsul_replication::raft::handlers;
use konsul_replication::raft_types::{
    AppendResponse, ElectionCause, FLUSH_TIME_MAX, NodeInfo, RESPONSE_TIMEOUT_MIN, VOTE_TIMEOUT,
};
use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime as _;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// The latency in one direction without faults.
const LATENCY_US: std::ops::Range<u64> = 100..900;
/// The latency in one direction over a slow network path.
const SLOW_PATH_LATENCY_US: std::ops::Range<u64> = 5_000..60_000;
/// openraft's pause between attempts to reach an absent node.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// One incarnation of a node, as other nodes reach it.
#[derive(Clone)]
pub(crate) struct AttachedNode {
    pub(crate) raft: Raft,
    pub(crate) incarnation: u64,
    /// The node's memory of the disks of all nodes.
    pub(crate) known_disk_states: DiskStateTracker,
    pub(crate) disk: Disk,
    pub(crate) election_grace: ElectionGrace,
    pub(crate) first_vote: Arc<FirstVote>,
    pub(crate) has_heard_leader: Arc<AtomicBool>,
}

impl AttachedNode {
    /// Returns an error if the node must not vote for a candidate whose log ends with this entry.
    async fn check_may_vote(&self, log_end: Option<LogId>) -> Result<(), String> {
        self.first_vote.check_candidate(log_end).await?;
        self.check_no_rollback()
    }

    /// Returns an error if the disk of the node was reset. Such a node gives no vote and acknowledges nothing.
    fn check_no_rollback(&self) -> Result<(), String> {
        if self.known_disk_states.is_own_disk_rolled_back() { Err("its disk was reset".to_owned()) } else { Ok(()) }
    }
}

struct Inner {
    rng: StdRng,
    nodes: BTreeMap<u64, AttachedNode>,
    cut_paths: BTreeSet<(u64, u64)>,
    /// The first node cannot open connections to the second. It still responds on those that the second one opens.
    blocked_connections: BTreeSet<(u64, u64)>,
    slow_paths: BTreeSet<(u64, u64)>,
    /// The number of lost messages per thousand.
    loss_per_mille: u32,
    /// The time that distance adds to each round trip.
    extra_round_trip: Duration,
    /// Pairs of incarnations that have exchanged messages. With their first message they also exchange their memories of each other's
    /// disks.
    connected_pairs: BTreeSet<[(u64, u64); 2]>,
}

/// A simulated network. Cloned handles refer to the same one.
#[derive(Clone)]
pub(crate) struct Network {
    inner: Arc<Mutex<Inner>>,
    mutant: Mutant,
}

impl Network {
    pub(crate) fn new(seed: u64, mutant: Mutant) -> Network {
        let inner = Inner {
            rng: StdRng::seed_from_u64(seed),
            nodes: BTreeMap::new(),
            cut_paths: BTreeSet::new(),
            blocked_connections: BTreeSet::new(),
            slow_paths: BTreeSet::new(),
            loss_per_mille: 0,
            extra_round_trip: Duration::ZERO,
            connected_pairs: BTreeSet::new(),
        };
        Network { inner: Arc::new(Mutex::new(inner)), mutant }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("nothing panics while it holds the lock")
    }

    pub(crate) fn attach(&self, id: u64, node: AttachedNode) {
        self.lock().nodes.insert(id, node);
    }

    pub(crate) fn detach(&self, id: u64) {
        self.lock().nodes.remove(&id);
    }

    /// Cuts the network path from one node to another, in this direction only.
    pub(crate) fn cut_path(&self, from: u64, to: u64) {
        self.lock().cut_paths.insert((from, to));
    }

    /// Drops the requests of one node to another, but not its responses, as a firewall does.
    pub(crate) fn block_connections(&self, from: u64, to: u64) {
        self.lock().blocked_connections.insert((from, to));
    }

    pub(crate) fn are_connections_blocked(&self, from: u64, to: u64) -> bool {
        self.lock().blocked_connections.contains(&(from, to))
    }

    pub(crate) fn slow_down(&self, from: u64, to: u64) {
        self.lock().slow_paths.insert((from, to));
    }

    pub(crate) fn set_loss(&self, of_a_thousand: u32) {
        self.lock().loss_per_mille = of_a_thousand;
    }

    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        self.lock().extra_round_trip = round_trip;
    }

    pub(crate) fn heal(&self) {
        let mut inner = self.lock();
        inner.cut_paths.clear();
        inner.blocked_connections.clear();
        inner.slow_paths.clear();
        inner.loss_per_mille = 0;
        inner.extra_round_trip = Duration::ZERO;
    }

    /// Returns the latency of a message, or `None` if it is lost.
    fn latency_unless_lost(&self, from: u64, to: u64) -> Option<Duration> {
        let mut inner = self.lock();
        let range = if inner.slow_paths.contains(&(from, to)) { SLOW_PATH_LATENCY_US } else { LATENCY_US };
        let delay = Duration::from_micros(inner.rng.random_range(range)) + inner.extra_round_trip / 2;
        let lost = inner.loss_per_mille > 0 && inner.rng.random_range(0..1000) < inner.loss_per_mille;
        (!lost && !inner.cut_paths.contains(&(from, to))).then_some(delay)
    }

    /// Returns whether this incarnation of the node still runs.
    pub(crate) fn is_running(&self, id: u64, life: u64) -> bool {
        self.lock().nodes.get(&id).is_some_and(|node| node.incarnation == life)
    }

    pub(crate) fn node(&self, id: u64) -> Option<AttachedNode> {
        self.lock().nodes.get(&id).cloned()
    }

    /// At the first message between two incarnations, each node compares its disk with what the other one remembers of it.
    fn exchange_disk_states_once(&self, from: (u64, u64), to: (u64, u64)) {
        let pair = if from < to { [from, to] } else { [to, from] };
        if !self.lock().connected_pairs.insert(pair) {
            return;
        }
        let (Some(sender), Some(receiver)) = (self.node(from.0), self.node(to.0)) else { return };
        receiver
            .known_disk_states
            .detect_own_rollback(&format!("node {}", from.0), sender.known_disk_states.highest_seen(to.0));
        sender
            .known_disk_states
            .detect_own_rollback(&format!("node {}", to.0), receiver.known_disk_states.highest_seen(from.0));
    }

    /// Sends a message, lets the receiver process it with `serve`, and returns its response.
    pub(crate) async fn call<F, R, Fut>(
        &self,
        from: (u64, u64),
        to: u64,
        limit: Duration,
        serve: F,
    ) -> Result<R, String>
    where
        F: FnOnce(AttachedNode) -> Fut,
        Fut: Future<Output = Result<R, String>>,
    {
        let began = now();
        let lost = async || {
            sleep(limit.saturating_sub(now() - began)).await;
            Err(format!("node {to} did not answer in {limit:?}"))
        };
        if !self.is_running(from.0, from.1) || self.are_connections_blocked(from.0, to) {
            return lost().await;
        }
        let Some(there) = self.latency_unless_lost(from.0, to) else { return lost().await };
        sleep(there).await;
        let Some(node) = self.node(to) else { return Err(format!("node {to} is down")) };
        let life = node.incarnation;
        if self.mutant != Mutant::ForgetsDisks {
            self.exchange_disk_states_once(from, (to, life));
        }
        let response = on_machine(to, serve(node)).await;
        if !self.is_running(to, life) {
            return lost().await;
        }
        let Some(back) = self.latency_unless_lost(to, from.0) else { return lost().await };
        sleep(back).await;
        response
    }
}

/// The sender of one incarnation of a node.
#[derive(Clone)]
pub(crate) struct RpcSender {
    pub(crate) network: Network,
    pub(crate) id: u64,
    pub(crate) incarnation: u64,
    pub(crate) known_disk_states: DiskStateTracker,
    pub(crate) election_grace: ElectionGrace,
}

pub(crate) struct RpcClient {
    sender: RpcSender,
    target_id: u64,
}

impl RaftNetworkFactory<SimTypes> for RpcSender {
    type Network = RpcClient;

    async fn new_client(&mut self, target_id: u64, _: &NodeInfo) -> RpcClient {
        RpcClient { sender: self.clone(), target_id }
    }
}

type RpcError = RPCError<SimTypes>;

fn unreachable_error(text: String) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(text))
}

impl RpcClient {
    /// `slow`: how long the receiver may take, if that is longer than openraft allows. The limits are those of konsuld.
    async fn call<F, R, Fut>(&self, option: &RPCOption, slow: Duration, serve: F) -> Result<R, RpcError>
    where
        F: FnOnce(AttachedNode) -> Fut + Send,
        R: Send,
        Fut: Future<Output = Result<R, String>> + Send,
    {
        let RpcSender { network, id, incarnation, .. } = &self.sender;
        let requested = network.call((*id, *incarnation), self.target_id, option.soft_ttl(), serve);
        let response = SimRuntime::timeout(option.soft_ttl().max(slow), requested).await;
        response.unwrap_or_else(|_| Err(format!("node {} is too slow", self.target_id))).map_err(unreachable_error)
    }
}

impl RaftNetworkV2<SimTypes> for RpcClient {
    type SnapshotData = Arc<Records>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<SimTypes>,
        option: RPCOption,
    ) -> Result<AppendResult<SimTypes>, RpcError> {
        let vote = rpc.vote.leader_id;
        let previous = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id).max(previous);
        let drops_late = self.sender.network.mutant == Mutant::DropsLateHeartbeats;
        let late = if drops_late { Duration::ZERO } else { RESPONSE_TIMEOUT_MIN };
        let slow = if rpc.entries.is_empty() { late } else { FLUSH_TIME_MAX };
        let waits_for_flush = self.sender.network.mutant == Mutant::HeartbeatsWait;
        let serve = |node: AttachedNode| async move {
            node.check_no_rollback()?;
            let flushed_at = node.disk.last_flush_end();
            let is_disk_working = || !waits_for_flush || Some(now()) >= flushed_at;
            let response = handlers::handle_append_entries(&node.raft, &node.election_grace, rpc, is_disk_working);
            let response = response.await.map_err(|e| e.to_string())?;
            node.has_heard_leader.fetch_or(!matches!(response, AppendResponse::HigherVote(_)), Ordering::SeqCst);
            Ok(response)
        };
        let response = self.call(&option, slow, serve).await?;
        let result = response.to_result(previous, last).expect("the beginning of the log causes no conflict");
        if let Ok(last_log_id) = result {
            self.sender.known_disk_states.record(self.target_id, DiskState { vote: Some(vote), last_log_id });
        }
        Ok(result)
    }

    async fn vote(
        &mut self,
        mut rpc: VoteRequest<SimTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<SimTypes>, RpcError> {
        let cause = ElectionCause::take_from(&mut rpc);
        let serve = |node: AttachedNode| async move {
            node.check_may_vote(rpc.last_log_id).await?;
            handlers::handle_vote(&node.raft, rpc, cause).await.map_err(|e| e.to_string())
        };
        let response = self.call(&option, VOTE_TIMEOUT, serve).await?;
        self.sender
            .known_disk_states
            .record(self.target_id, DiskState { vote: Some(response.vote.leader_id), last_log_id: None });
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<SimTypes>,
        option: RPCOption,
    ) -> Result<VoteResponse<SimTypes>, RpcError> {
        self.sender.election_grace.check_campaign_allowed().map_err(|why| unreachable_error(why.to_owned()))?;
        let serve = |node: AttachedNode| async move {
            node.check_may_vote(rpc.last_log_id).await?;
            node.election_grace.check_pre_vote_allowed()?;
            node.raft.pre_vote(rpc).await.map_err(|e| e.to_string())
        };
        self.call(&option, RESPONSE_TIMEOUT_MIN, serve).await
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<SimTypes>,
        option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<SimTypes>, RpcError> {
        let serve = |node: AttachedNode| async move {
            node.check_no_rollback()?;
            handlers::handle_leader_transfer(&node.raft, &node.election_grace, rpc, node.disk.flush_time())
                .await
                .map_err(|e| e.to_string())
        };
        // In konsuld, the receiver continues after the sender has given up.
        self.call(&option, VOTE_TIMEOUT, serve).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<SimTypes, Arc<Records>>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<SimTypes>, StreamingError<SimTypes>> {
        let last_log_id = snapshot.meta.last_log_id;
        let serve = |node: AttachedNode| async move {
            node.check_no_rollback()?;
            node.raft.install_full_snapshot(vote, snapshot).await.map_err(|e| e.to_string())
        };
        let response: SnapshotResponse<SimTypes> =
            self.call(&option, Duration::ZERO, serve).await.map_err(StreamingError::from)?;
        if response.vote.leader_id == vote.leader_id {
            self.sender.known_disk_states.record(self.target_id, DiskState { vote: Some(vote.leader_id), last_log_id });
        }
        Ok(response)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_BACKOFF)))
    }
}
