//! Sends Raft's requests to one node: implements openraft's network traits on top of peer connections.
//!
//! Each purpose has a connection of its own, so neither a large append nor a snapshot delays a heartbeat or a vote.
//! A node that cannot be reached is reported as `Unreachable`; no response is ever assumed. For a pre-vote that means "no vote".

use super::codec::{self, SnapshotBegin};
use super::disk_state::DiskState;
use super::frame::with_writer;
use super::pool::Pool;
use super::protocol::{ConnectionPurpose, FrameKind};
use super::serial_connection::{SerialCallError, SerialConnection};
use super::snapshot::{self, SendError};
use crate::metrics::{PeerLabel, SnapshotOp};
use crate::raft_types::{
    AppendEntriesRequest, AppendResponse, ElectionCause, FLUSH_TIME_MAX, NodeInfo, RESPONSE_TIMEOUT_MIN,
    SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, TypeConfig, VOTE_TIMEOUT, Vote, VoteRequest,
    VoteResponse,
};
use crate::storage::SnapshotFile;
use crate::telemetry::chain;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, Stream, StreamExt as _, unfold};
use konsul_state::{DecodeError, Writer};
use openraft::OptionalSend;
use openraft::alias::SnapshotOf;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::AppendResult;
use std::time::{Duration, Instant};

/// Shortest time limit for an append with entries. openraft grants one heartbeat interval. A follower whose disk takes
/// longer would receive the same megabyte again and again, and fall further behind. A follower that is gone, not slow,
/// is detected by TCP before that.
const APPEND_TIMEOUT_MIN: Duration = FLUSH_TIME_MAX;
/// How long a commit index without entries waits for the next entries, which then carry it. A read on a follower ends this wait.
const COMMIT_PIGGYBACK_WAIT: Duration = Duration::from_millis(1);
/// The same while entries follow each other this closely. So a follower applies the last entries while its disk flushes the next ones.
const COMMIT_PIGGYBACK_WAIT_BUSY: Duration = Duration::from_millis(5);
/// Bytes of entries in one request. Further entries are sent with the next request.
const APPEND_BYTES_MAX: usize = 32 << 20;
/// First pause before openraft tries again. With [`RETRY_BACKOFF_MAX`], a healed network is used again within a second.
const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(50);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Sends openraft's requests to one node.
#[derive(Debug)]
pub struct PeerClient {
    pool: Pool,
    node_id: u64,
    info: NodeInfo,
    append_connection: SerialConnection,
}

impl RaftNetworkFactory<TypeConfig> for Pool {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &NodeInfo) -> PeerClient {
        let append_connection = self.new_connection(target, node, ConnectionPurpose::Append);
        PeerClient { pool: self.clone(), node_id: target, info: node.clone(), append_connection }
    }

    /// Creates a separate client, which has its own append connection, so that heartbeats do not wait for entries.
    async fn new_heartbeat_client(&mut self, target: u64, node: &NodeInfo) -> PeerClient {
        self.new_client(target, node).await
    }

    /// Creates a separate client. Each snapshot transfer opens its own connection.
    async fn new_snapshot_client(&mut self, target: u64, node: &NodeInfo) -> PeerClient {
        self.new_client(target, node).await
    }
}

type RpcError = RPCError<TypeConfig>;
type AppendResponses<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, RpcError>>;

impl PeerClient {
    /// Reconnects the append connection if the node's address has changed since this client was created.
    fn refresh_address(&mut self) {
        if !self.pool.is_connection_current(&self.append_connection, self.node_id) {
            self.append_connection = self.pool.new_connection(self.node_id, &self.info, ConnectionPurpose::Append);
        }
    }

    fn rpc_error(&self, action: RPCTypes, limit: Duration, error: &SerialCallError) -> RpcError {
        match error {
            SerialCallError::TimedOut { .. } => RPCError::Timeout(Timeout {
                action,
                id: self.pool.local_identity().node_id,
                target: self.node_id,
                timeout: limit,
            }),
            SerialCallError::Connect(_)
            | SerialCallError::StillConnecting { .. }
            | SerialCallError::ConnectTaskEnded(_)
            | SerialCallError::Send(_)
            | SerialCallError::Receive(_)
            | SerialCallError::RequestTooLong(_)
            | SerialCallError::PeerFailed(_)
            | SerialCallError::UnexpectedFrame(_) => unreachable_error(self.node_id, &chain(error)),
        }
    }

    fn map_decode_error<T>(&self, response: Result<T, DecodeError>) -> Result<T, RpcError> {
        response.map_err(|error| unreachable_error(self.node_id, &format!("its response is malformed: {error}")))
    }

    /// Sends a request over the vote connection. It outlives this client, because openraft creates a new client for each vote.
    async fn call_vote_connection(
        &self,
        kind: FrameKind,
        action: RPCTypes,
        payload: impl Fn(&mut Writer),
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        let limit = limit.max(RESPONSE_TIMEOUT_MIN);
        let mut connection = self.pool.borrow_vote_connection(self.node_id, &self.info);
        let response = connection.call(kind, |out| with_writer(out, &payload), limit).await;
        response.map_err(|error| self.rpc_error(action, limit, &error))
    }
}

/// Drops the requests that only carry a commit index, if the next entries follow soon enough to carry it.
struct CommitCoalescer<S> {
    requests: futures_util::stream::Fuse<S>,
    pool: Pool,
    entries_sent_at: Option<Instant>,
    /// How long the commit index of the last entries waits.
    commit_wait: Duration,
}

impl<S: Stream<Item = AppendEntriesRequest> + Unpin> CommitCoalescer<S> {
    /// Returns the next request to send. A request without entries is held back briefly, and is replaced if another one arrives meanwhile.
    async fn next(&mut self) -> Option<AppendEntriesRequest> {
        let mut request = self.requests.next().await?;
        if request.entries.is_empty() {
            tokio::select! {
                // The stream of a heartbeat has ended by now, so it starts no timer.
                biased;
                // The response to this request also answers the one before.
                next = self.requests.next() => request = next.unwrap_or(request),
                () = self.pool.until_commit_index_awaited() => {}
                () = tokio::time::sleep(self.commit_wait) => {}
            }
        }
        // The time since the previous entries decides how long the next request without entries is held back.
        if !request.entries.is_empty() {
            let is_busy = self.entries_sent_at.is_some_and(|at| at.elapsed() < COMMIT_PIGGYBACK_WAIT_BUSY);
            self.commit_wait = if is_busy { COMMIT_PIGGYBACK_WAIT_BUSY } else { COMMIT_PIGGYBACK_WAIT };
            self.entries_sent_at = Some(Instant::now());
        }
        Some(request)
    }
}

/// Replaces a higher vote that names this leader by one that names no node. This node has forgotten that term, because its disk was
/// restored. openraft would lead it again without an election, and write other entries with the same ids.
fn without_own_leadership(response: AppendResponse, own: Vote) -> AppendResponse {
    match response {
        AppendResponse::HigherVote(higher) if higher.leader_id.node_id == own.leader_id.node_id => {
            AppendResponse::HigherVote(Vote::new(higher.leader_id.term, 0))
        }
        AppendResponse::HigherVote(_) | AppendResponse::Accepted | AppendResponse::Conflict => response,
    }
}

fn unreachable_error(node_id: u64, text: &str) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(format!("node {node_id}: {text}")))
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    /// Sends a heartbeat, or as many entries as fit into one request, and records what the member has acknowledged.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        let is_heartbeat = rpc.entries.is_empty();
        if !is_heartbeat && self.pool.needs_snapshot(rpc.prev_log_id.map_or(0, |id| id.index)) {
            // After an error, openraft decides again whether the node needs entries or a snapshot.
            return Err(unreachable_error(
                self.node_id,
                "the member needs log entries that no longer exist, so it gets a snapshot",
            ));
        }
        let limit_min = if is_heartbeat { RESPONSE_TIMEOUT_MIN } else { APPEND_TIMEOUT_MIN };
        let limit = option.soft_ttl().max(limit_min);
        let resend_interval = if is_heartbeat { option.hard_ttl() } else { limit };
        // Set when the request is encoded, which may leave out the last entries.
        let mut sent_count = 0;
        let began = Instant::now();
        self.pool.record_sent_commit(rpc.leader_commit.map_or(0, |id| id.index));
        self.refresh_address();
        let quorum_status = self.pool.quorum_status();
        let response = {
            let payload =
                |out: &mut Vec<u8>| sent_count = codec::put_append(out, (&rpc, quorum_status), APPEND_BYTES_MAX);
            self.append_connection.call_with_resends(FrameKind::Append, payload, resend_interval, limit).await
        };
        let response = response.map_err(|error| self.rpc_error(RPCTypes::AppendEntries, limit, &error))?;
        if is_heartbeat {
            let rtt = &self.pool.metrics().rtt_seconds;
            rtt.get_or_create(&PeerLabel { peer: self.node_id }).observe(began.elapsed().as_secs_f64());
        }
        let last_sent = rpc.entries[..sent_count].last().map(|entry| entry.log_id).max(rpc.prev_log_id);
        let response = self.map_decode_error(codec::decode_append_response(&response))?;
        let response = without_own_leadership(response, rpc.vote);
        let result = response.to_result(rpc.prev_log_id, last_sent);
        let result = self.map_decode_error(result.ok_or(DecodeError::Invalid { what: "append answer" }))?;
        if let Ok(last_log_id) = result {
            self.pool.disk_states().record(self.node_id, DiskState { vote: Some(rpc.vote.leader_id), last_log_id });
        }
        Ok(result)
    }

    /// Sends one request after the other. openraft has a request for each new commit index, but under load the next entries follow at once.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest> + OptionalSend + Unpin + 'static,
    {
        let coalescer = CommitCoalescer {
            requests: requests.fuse(),
            pool: self.pool.clone(),
            entries_sent_at: None,
            commit_wait: COMMIT_PIGGYBACK_WAIT,
        };
        let coalesced = unfold(coalescer, |mut coalescer| async move { Some((coalescer.next().await?, coalescer)) });
        stream_append_sequential(self, Box::pin(coalesced), option)
    }

    async fn vote(&mut self, mut rpc: VoteRequest, option: RPCOption) -> Result<VoteResponse, RpcError> {
        let cause = ElectionCause::take_from(&mut rpc);
        let payload = |out: &mut Writer| codec::put_vote_request(out, &rpc, cause);
        let response = self
            .call_vote_connection(FrameKind::Vote, RPCTypes::Vote, payload, option.soft_ttl().max(VOTE_TIMEOUT))
            .await?;
        let response = self.map_decode_error(codec::decode_vote_response(&response))?;
        // The node stored its vote on disk before it answered, whether or not it granted this one.
        self.pool.disk_states().record(self.node_id, DiskState::after_vote(response.vote.leader_id));
        Ok(response)
    }

    async fn pre_vote(&mut self, rpc: VoteRequest, option: RPCOption) -> Result<VoteResponse, RpcError> {
        self.pool.check_campaign_allowed().map_err(|why| unreachable_error(self.node_id, why))?;
        let payload = |out: &mut Writer| codec::put_vote_request(out, &rpc, ElectionCause::Timeout);
        let response =
            self.call_vote_connection(FrameKind::PreVote, RPCTypes::Vote, payload, option.soft_ttl()).await?;
        self.map_decode_error(codec::decode_vote_response(&response))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse, RpcError> {
        let payload = |out: &mut Writer| codec::put_transfer(out, &req);
        let response = self
            .call_vote_connection(FrameKind::TransferLeader, RPCTypes::TransferLeader, payload, option.soft_ttl())
            .await?;
        self.map_decode_error(codec::decode_transfer_response(&response))
    }

    /// Sends a snapshot. The time limit applies to pauses without progress only, so a large snapshot may take as long as it needs.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<TypeConfig>> {
        let stall_max = option.soft_ttl();
        self.refresh_address();
        let target = self.append_connection.target().clone();
        let SnapshotFile { path, len, sha256, index_jump_from: _ } = snapshot.snapshot;
        let last_log_id = snapshot.meta.last_log_id;
        self.pool.record_sent_commit(last_log_id.map_or(0, |id| id.index));
        let begin = SnapshotBegin { vote, meta: snapshot.meta, len, sha256 };
        let send = snapshot::send(self.pool.dialer(), &target, begin, path, stall_max);
        let began = Instant::now();
        let sent = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = send => sent,
        };
        self.pool.metrics().snapshots.record_operation(SnapshotOp::Send, sent.is_ok(), began.elapsed());
        if let Err(SendError::ReadFile { .. } | SendError::FileTruncated { .. } | SendError::Refused(_)) = &sent {
            self.pool.mark_snapshot_suspect();
        }
        if let Ok(SnapshotResponse { vote: member_vote }) = &sent
            && member_vote.leader_id == vote.leader_id
        {
            self.pool.disk_states().record(self.node_id, DiskState { vote: Some(vote.leader_id), last_log_id });
        }
        sent.map_err(|error| match error {
            SendError::Stalled { .. } => StreamingError::Timeout(Timeout {
                action: RPCTypes::InstallSnapshot,
                id: self.pool.local_identity().node_id,
                target: self.node_id,
                timeout: stall_max,
            }),
            error => unreachable_error(self.node_id, &chain(&error)).into(),
        })
    }

    fn backoff(&self) -> Option<Backoff> {
        let next = |pause: &Duration| Some((*pause * 2).min(RETRY_BACKOFF_MAX));
        Some(Backoff::new(std::iter::successors(Some(RETRY_BACKOFF_MIN), next)))
    }
}
