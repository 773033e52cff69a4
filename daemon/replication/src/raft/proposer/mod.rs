//! Proposes commands to the leader, wherever it is. The response is committed, refused, or unknown.
//!
//! A proposal is repeated only while it is certainly in no log: no leader is known, a new leader is not acknowledged yet, or a connection
//! could not be made. Once the command may have been appended, the only correct responses are "committed" and "unknown".
//!
//! Any node handles `PUT /v1/kv/a?cas=7` as follows:
//!
//! 1. `http` parses the request once, into a `konsul_state` command, and checks the client's permissions.
//! 2. `raft` encodes the command and queues it. Small queued commands are batched into one log entry, but each keeps its own outcome. A
//!    follower forwards its batch to the leader.
//! 3. The leader checks for free space, and appends the entry. `storage` writes all waiting entries in one batch and flushes it. Meanwhile
//!    `peer` sends the entries to the followers, which also write and flush them.
//! 4. The entry is committed as soon as a majority has it on disk.
//! 5. `storage` applies all pending committed entries in one transaction, which also records the last applied index.
//! 6. `watch` wakes the blocking queries that watch a changed key.
//! 7. The outcome returns to `http`, which writes the response.

mod attempt;
mod budget;
mod group;
mod group_writer;
mod split_group;
mod traced;

pub(super) use attempt::AttemptResult;

use super::batch_window::ClientPace;
use super::messages::{Committed, NotCommitted, PeerRefusal, PeerResponse, PeerResult, Request};
use super::replica::{Peer, RETRY_BACKOFF_MIN, Replica};
use crate::peer::CallError;
use crate::raft_types::{EncodedCommand as LogPayload, TypeConfig};
use crate::requester::Requester;
use crate::telemetry::trace::{self, Parent, SpanKind};
use attempt::{committed_result, failure_label};
use budget::{BudgetReservation, GROUPABLE_BYTES_MAX, InFlightBudget};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use group::{CommandGrouper, GROUPED_BYTES_MAX, Submission};
use group_writer::GroupWriter;
use konsul_api::time::millis;
use konsul_state::{
    GroupPart, NotApplied, Outcome, Proposal, VERSION_MIN, VERSION_OF_SAFE_DEFAULTS, divide_group, grows_state,
};
use openraft::error::{ClientWriteError, RaftError};
use openraft::raft::WriteOption;
use openraft::raft::{ClientWriteResponse, WriteResponse, WriteResult};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{RwLockWriteGuard, oneshot};
use tokio::time::Instant;

/// The reason why a command did not succeed, or why its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error(transparent)]
    NotCommitted(#[from] NotCommitted),
    /// The command is in the log but was refused, or the cluster version is too old for it.
    #[error(transparent)]
    NotApplied(#[from] NotApplied),
}

/// Interval at which a write that waits for its commit checks whether this node has space for it.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The only way to write. Cheap to clone.
#[derive(Clone)]
pub(super) struct Proposer {
    replica: Arc<Replica>,
    queue: Arc<Queue>,
}

/// Whether a small command shares its log entry.
#[derive(Debug, Clone, Copy)]
pub enum Grouping {
    /// It joins the commands that wait at the same time.
    Shared(ClientPace),
    /// It has an entry of its own, as a transaction that returns much data needs.
    Alone,
}

/// The commands on their way into the log.
struct Queue {
    budget: InFlightBudget,
    grouper: CommandGrouper,
}

impl Proposer {
    pub(super) fn new(replica: Arc<Replica>, inflight_bytes_max: usize) -> Proposer {
        // A follower receives one message at a time, so more than the next one would only wait in the log.
        let large_bytes_max = replica.storage.log.payload_bytes_max() * 2;
        let budget = InFlightBudget::new(inflight_bytes_max, GROUPED_BYTES_MAX, large_bytes_max);
        let queue = Queue { budget, grouper: CommandGrouper::default() };
        Proposer { replica, queue: Arc::new(queue) }
    }

    /// Returns the bytes of commands that are not answered yet.
    pub(super) fn in_flight_bytes(&self) -> usize {
        self.queue.budget.in_flight_bytes()
    }

    /// Keeps the warning about refused writes current.
    pub(super) fn report_overload(&self) {
        self.queue.budget.report_overload(&self.replica.participation.local_faults);
    }

    /// Whether commands have waited for a lease to enter the log, although it is not closed on purpose.
    pub(super) fn has_backlog(&self) -> bool {
        self.queue.grouper.longest_wait() >= self.replica.settings.lease
            && self.queue.budget.write_pause_lock.try_read().is_ok()
    }

    /// Waits until no write is on its way into the log. No other write begins while the result is held.
    pub(super) async fn pause_writes(&self) -> RwLockWriteGuard<'_, ()> {
        self.queue.budget.write_pause_lock.write().await
    }

    /// Writes a command. Returns when the leader has committed and applied it. A follower forwards the command to the leader over the peer
    /// channel.
    ///
    /// Dropping the future discards the response, not the write: once the command was handed over, it is completed elsewhere.
    pub(super) async fn propose<P: Proposal>(&self, proposal: &P) -> Result<Committed<P::Outcome>, ProposeError> {
        self.propose_with_grouping(proposal, Grouping::Shared(ClientPace::Prompt)).await
    }

    pub(super) async fn propose_with_grouping<P: Proposal>(
        &self,
        proposal: &P,
        grouping: Grouping,
    ) -> Result<Committed<P::Outcome>, ProposeError> {
        let grouping = if P::GROUPABLE { grouping } else { Grouping::Alone };
        self.require_cluster_version(proposal.cluster_version_min())?;
        let mut command = Vec::new();
        proposal.encode(&mut command);
        let Committed { index, outcome } = self.propose_with_metrics(command, grouping, proposal.label()).await?;
        Ok(Committed { index, outcome: P::convert_outcome(outcome)? })
    }

    /// Returns an error if the cluster version is lower than `since`, because not every member supports the command then.
    pub(super) fn require_cluster_version(&self, since: u32) -> Result<(), NotApplied> {
        // Every change of a client is checked here, so this avoids a view of the state. The version never decreases, so the cached one is
        // sufficient if it is high enough.
        if self.replica.state().cluster_clock().cluster_version() >= since {
            return Ok(());
        }
        let version = self.replica.cluster_version().unwrap_or(VERSION_MIN);
        if version >= since {
            return Ok(());
        }
        Err(NotApplied::VersionTooOld { current: version, needed: since })
    }

    /// Writes on this node, and only while it leads this term. This is for commands that another leader must not carry out.
    pub(super) async fn propose_in_term<P: Proposal>(
        &self,
        term: u64,
        proposal: &P,
    ) -> Result<P::Outcome, ProposeError> {
        self.require_cluster_version(proposal.cluster_version_min())?;
        let mut command = Vec::new();
        proposal.encode(&mut command);
        let _share = self.queue.budget.reserve(command.len())?;
        match self.admit_and_append(&Bytes::from(command), Some(term)).await {
            AttemptResult::Done(result) => Ok(P::convert_outcome(result?.outcome)?),
            AttemptResult::NotAppended => Err(NotCommitted::NoLeader { waited_ms: 0 }.into()),
        }
    }

    async fn propose_with_metrics(
        &self,
        command: Vec<u8>,
        grouping: Grouping,
        label: &'static str,
    ) -> Result<Committed, NotCommitted> {
        let bytes = command.len();
        let max_bytes = self.replica.settings.command_bytes_max;
        let result = if bytes > max_bytes {
            Err(NotCommitted::TooLarge { bytes, max_bytes })
        } else {
            self.propose_encoded(Bytes::from(command), grouping, trace::current()).await
        };
        // Only a request that found no leader may still be given up.
        if !matches!(result, Err(NotCommitted::NoLeader { .. })) {
            Requester::current().mark_started();
        }
        let metrics = &self.replica.metrics.raft;
        match &result {
            Ok(_) => metrics.applied_commands.count_command(label),
            Err(error) => metrics.count_failed_proposal(failure_label(error)),
        }
        result
    }

    /// Reserves a share of the budget of bytes in flight, and proposes the command. Only a small command may join a group.
    async fn propose_encoded(
        &self,
        command: Bytes,
        grouping: Grouping,
        part_of: Option<Parent>,
    ) -> Result<Committed, NotCommitted> {
        if self.replica.participation.has_departed() {
            return Err(NotCommitted::Stopping);
        }
        if let Some(why) = self.replica.fence_reason() {
            return Err(NotCommitted::ReadOnly { reason: format!("fenced: {why}") });
        }
        let share = self.queue.budget.admit(command.len(), &self.replica).await?;
        if command.len() <= GROUPABLE_BYTES_MAX {
            return match grouping {
                Grouping::Shared(pace) => self.propose_in_group(command, share, part_of, pace).await,
                Grouping::Alone => self.propose_alone(command, share, part_of).await,
            };
        }
        // A large command occupies the network until it is committed, so it keeps its share even if its client disconnects.
        let (reply, answered) = oneshot::channel();
        let this = self.clone();
        let proposed = async move { drop(reply.send(this.propose_alone(command, share, part_of).await)) };
        self.replica.tasks.spawn_for_clients(Requester::current().scope(proposed));
        answered.await.unwrap_or(Err(NotCommitted::OutcomeUnknown { waited_ms: 0 }))
    }

    async fn propose_alone(
        &self,
        command: Bytes,
        share: BudgetReservation,
        part_of: Option<Parent>,
    ) -> Result<Committed, NotCommitted> {
        debug_assert!(share.covers(&command), "bytes in flight are bounded before they enter the log");
        let started = Instant::now();
        let mut backoff = RETRY_BACKOFF_MIN;
        while !Requester::current().has_given_up() {
            let leads = self.replica.claims_leadership();
            let attempt = self.try_propose(&command, part_of.as_slice(), leads, ClientPace::Prompt);
            if let AttemptResult::Done(result) = Box::pin(attempt).await {
                return result;
            }
            if started.elapsed() >= self.replica.leader_wait_max() {
                break;
            }
            self.replica.leadership.back_off(&mut backoff).await;
        }
        Err(NotCommitted::NoLeader { waited_ms: millis(started.elapsed()) })
    }

    /// Makes one attempt, on the node that leads. `leads`: whether that is this node.
    async fn try_propose(&self, command: &Bytes, part_of: &[Parent], leads: bool, pace: ClientPace) -> AttemptResult {
        if leads {
            self.propose_as_leader(command, part_of).await
        } else {
            self.propose_via_leader(command, part_of, pace).await
        }
    }

    /// Writes on this node, as the leader.
    pub(super) async fn propose_as_leader(&self, command: &Bytes, part_of: &[Parent]) -> AttemptResult {
        if part_of.is_empty() {
            return self.admit_and_append(command, None).await;
        }
        let mut spans = traced::ProposalSpans::begin(part_of, SpanKind::Internal, "raft.propose");
        let tried = self.admit_and_append(command, None).await;
        if let Some(why) = tried.failure_description() {
            spans.fail(why);
        }
        if let AttemptResult::Done(Ok(committed)) = &tried {
            let index = committed.index.get();
            spans.record_applied(
                index,
                self.replica.storage.log.committed_at(index),
                self.replica.state().apply_period_of(index),
            );
        }
        tried
    }

    /// Writes a command as the leader. With a `term`, it is written only while this node leads that term. This also divides a group whose
    /// commands change the same row.
    async fn admit_and_append(&self, command: &Bytes, term: Option<u64>) -> AttemptResult {
        // The whole group is checked at once, because the refusal of a part after another one was written could not be reported.
        if let Err(reason) = self.replica.space.admit_write(command.len(), || grows_state(command)) {
            return AttemptResult::Done(Err(NotCommitted::ReadOnly { reason }));
        }
        let parts = divide_group(command);
        let _write_pause_guard = self.queue.budget.write_pause_lock.read().await;
        if term.is_some() && self.replica.leading_term() != term {
            return AttemptResult::NotAppended;
        }
        let started = Instant::now();
        let limit = self.replica.settings.propose_timeout;
        let append = async {
            match &parts {
                Some(parts) => Box::pin(self.append_parts(parts)).await,
                None => self.append_entry(command).await,
            }
        };
        let mut append = std::pin::pin!(append);
        let result = loop {
            if let Ok(result) = tokio::time::timeout(limit.min(SPACE_POLL_INTERVAL), &mut append).await {
                break result;
            }
            // A log without space on the disk does not answer before an operator frees some.
            if started.elapsed() >= limit || self.replica.space.exhausted_reason().is_some() {
                return AttemptResult::Done(Err(NotCommitted::OutcomeUnknown { waited_ms: millis(started.elapsed()) }));
            }
        };
        if let AttemptResult::Done(Ok(committed)) = &result {
            debug_assert!(
                committed.index.get() <= self.replica.storage.log.committed_index(),
                "a write is applied and acknowledged only after a majority has flushed it"
            );
            self.replica.metrics.raft.apply_latency_ms.observe(started.elapsed().as_secs_f64() * 1e3);
        }
        result
    }

    /// Writes one log entry.
    async fn append_entry(&self, command: &[u8]) -> AttemptResult {
        let started = Instant::now();
        match self.replica.raft.client_write(self.payload(command)).await {
            Ok(ClientWriteResponse { log_id, data, .. }) => committed_result(log_id, data),
            Err(error) => result_of_raft_error(&error, started),
        }
    }

    /// Writes each part of a group as a log entry. The raft core receives all parts in one message. So they share a flush and a message to
    /// each follower, and either all of them are appended or none.
    async fn append_parts(&self, parts: &[GroupPart]) -> AttemptResult {
        let started = Instant::now();
        let payloads: Vec<LogPayload> = parts.iter().map(|part| self.payload(&part.command)).collect();
        let writing = async {
            self.replica.raft.client_write_many(payloads, WriteOption::default()).await?.try_collect::<Vec<_>>().await
        };
        let written = match writing.await {
            Ok(written) => written,
            Err(error) => return result_of_raft_error(&RaftError::Fatal(error), started),
        };
        let result_of_part = |part: WriteResult<TypeConfig>| match part {
            Ok(WriteResponse { log_id, response }) => committed_result(log_id, response),
            Err(error) => result_of_raft_error(&RaftError::APIError(error), started),
        };
        let results = written.into_iter().map(result_of_part).collect();
        split_group::combine_results(parts, results, millis(started.elapsed()))
    }

    /// Returns the content of a log entry for a command that is accepted now.
    fn payload(&self, command: &[u8]) -> LogPayload {
        LogPayload(Bytes::from(self.replica.state().cluster_clock().stamped_entry(command)))
    }

    /// Sends the command to the leader, which is another node.
    async fn propose_via_leader(&self, command: &Bytes, part_of: &[Parent], pace: ClientPace) -> AttemptResult {
        let Some(leader) = self.replica.leader_for_writes() else { return AttemptResult::NotAppended };
        let untraced = match pace {
            ClientPace::Independent => Request::ProposeIndependent { command },
            ClientPace::Prompt => Request::Propose { command },
        };
        if part_of.is_empty() {
            return self.forward(&leader, untraced).await;
        }
        let mut spans = traced::ProposalSpans::begin(part_of, SpanKind::Client, "raft.forward");
        spans.set_number_attribute("konsul.leader", leader.id);
        let parents = spans.parents();
        let request = if parents.is_empty() { untraced } else { Request::ProposeTraced { parents, command } };
        let tried = self.forward(&leader, request).await;
        if let Some(why) = tried.failure_description() {
            spans.fail(why);
        }
        tried
    }

    /// Sends a request with a command to the leader.
    async fn forward(&self, leader: &Peer, request: Request<'_>) -> AttemptResult {
        let request = Bytes::from(request.encode());
        // Read before the request is sent: if the cluster has a newer version by now, the leader knows that when it answers.
        let is_version_7 = self.is_version_7();
        let started = Instant::now();
        // The leader has its own time limit. This one only covers a connection that went silent.
        let limit = self.replica.settings.propose_timeout + self.replica.settings.propose_timeout / 2;
        let unknown = || NotCommitted::OutcomeUnknown { waited_ms: millis(started.elapsed()) };
        let replaced = async {
            self.replica.leadership.until_leader_changes(leader.id).await;
            // A late response may still arrive.
            tokio::time::sleep(self.replica.settings.lease).await;
        };
        let response = tokio::select! {
            response = self.replica.pool.call(leader.id, &leader.info, request, limit) => response,
            // An old leader that is cut off never answers, and the client does not have to wait for the whole time limit.
            () = replaced => return AttemptResult::Done(Err(unknown())),
        };
        let response = match response {
            Ok(response) => response,
            Err(CallError::NotSent { .. }) => return AttemptResult::NotAppended,
            Err(CallError::NoResponse { .. }) => return AttemptResult::Done(Err(unknown())),
        };
        match PeerResult::<Result<Committed, NotCommitted>>::decode(&response) {
            Ok(Ok(Ok(Committed { index, outcome }))) if is_version_7 => {
                AttemptResult::Done(Ok(Committed { index, outcome: Outcome::from_version_7(outcome) }))
            }
            Ok(Ok(result)) => AttemptResult::Done(result),
            Ok(Err(PeerRefusal::NotLeader)) => AttemptResult::NotAppended,
            Ok(Err(PeerRefusal::UnreadableRequest(why))) => {
                tracing::warn!(leader = leader.id, %why, "the leader does not support a request of this node");
                AttemptResult::NotAppended
            }
            Err(error) => {
                tracing::warn!(leader = leader.id, %error, "this node does not support a response from the leader");
                AttemptResult::Done(Err(unknown()))
            }
        }
    }

    /// Writes a forwarded command. This makes only one attempt, because the follower waits and retries.
    pub(super) async fn propose_for_peer(
        &self,
        command: Bytes,
        part_of: &[Parent],
        pace: ClientPace,
    ) -> PeerResult<Result<Committed, NotCommitted>> {
        if part_of.is_empty() {
            return self.try_propose_for_peer(command, &[], pace).await;
        }
        let mut spans = traced::ProposalSpans::begin(part_of, SpanKind::Server, "peer.forward");
        let response = self.try_propose_for_peer(command, &spans.parents(), pace).await;
        if !matches!(response, Ok(Ok(_))) {
            spans.fail("not committed");
        }
        response
    }

    /// Proposes a command that a follower has forwarded. The outer error makes the follower look for the leader again; the inner result is
    /// the outcome of the command.
    async fn try_propose_for_peer(
        &self,
        command: Bytes,
        part_of: &[Parent],
        pace: ClientPace,
    ) -> PeerResult<Result<Committed, NotCommitted>> {
        // A fenced leader does not report the outcome of a command, because another node is about to lead.
        if !self.replica.claims_leadership() || self.replica.is_fenced() {
            return Err(PeerRefusal::NotLeader);
        }
        // A group does not wait for admission, because the follower has admitted it. If it waited, so would the follower's small commands.
        let share = if command.len() <= GROUPABLE_BYTES_MAX || group::is_group(&command) {
            self.queue.budget.reserve(command.len())
        } else {
            self.queue.budget.admit(command.len(), &self.replica).await
        };
        let share = match share {
            Ok(share) => share,
            Err(error) => return Ok(Err(error)),
        };
        match self.propose_forwarded(&command, share, part_of, pace).await {
            AttemptResult::Done(Ok(Committed { index, outcome })) if self.is_version_7() => {
                Ok(Ok(Committed { index, outcome: outcome.into_version_7() }))
            }
            AttemptResult::Done(result) => Ok(result),
            AttemptResult::NotAppended => Err(PeerRefusal::NotLeader),
        }
    }

    /// Returns whether members exchange outcomes in the format of cluster version 7.
    fn is_version_7(&self) -> bool {
        self.replica.state().cluster_clock().cluster_version() < VERSION_OF_SAFE_DEFAULTS
    }

    /// Writes the command in a group with the commands that wait at the same time.
    async fn propose_in_group(
        &self,
        command: Bytes,
        share: BudgetReservation,
        part_of: Option<Parent>,
        pace: ClientPace,
    ) -> Result<Committed, NotCommitted> {
        debug_assert!(share.covers(&command), "bytes in flight are bounded before they enter the log");
        let (member, answered) = Submission::new(command, share, part_of, pace);
        GroupWriter::enqueue(self, member);
        match answered.await {
            Ok(AttemptResult::Done(result)) => result,
            // A group writer answers every command, unless the runtime stops.
            Ok(AttemptResult::NotAppended) | Err(_) => Err(NotCommitted::OutcomeUnknown { waited_ms: 0 }),
        }
    }

    /// Writes the commands of a follower as the leader, in a group with those of the other members if possible.
    async fn propose_forwarded(
        &self,
        command: &Bytes,
        share: BudgetReservation,
        part_of: &[Parent],
        pace: ClientPace,
    ) -> AttemptResult {
        debug_assert!(share.covers(command), "the bytes of followers are bounded before they enter the log");
        match Submission::from_follower(command, share, part_of, pace) {
            Ok((member, answered)) => {
                GroupWriter::enqueue(self, member);
                let unknown = AttemptResult::Done(Err(NotCommitted::OutcomeUnknown { waited_ms: 0 }));
                answered.await.unwrap_or(unknown)
            }
            // The commands need a log entry of their own. `_share` keeps their bytes reserved during the write.
            Err(_share) => self.propose_as_leader(command, part_of).await,
        }
    }

    /// Proposes this command to every other member until one commits it as the leader. This is for a node that no longer follows a leader.
    /// `None` means that no member leads a majority, or that no member answers.
    pub(super) async fn propose_via_any_member<P: Proposal>(
        &self,
        proposal: &P,
    ) -> Option<(Peer, Result<P::Outcome, NotApplied>)> {
        let mut encoded = Vec::new();
        proposal.encode(&mut encoded);
        let request = Request::Propose { command: &encoded };
        for peer in self.replica.other_members() {
            let limit = self.replica.settings.propose_timeout;
            let response = self.replica.call::<Result<Committed, NotCommitted>>(&peer, &request, limit).await;
            if let Ok(Ok(committed)) = response {
                return Some((peer, P::convert_outcome(committed.outcome)));
            }
        }
        None
    }
}

/// Converts an error of the raft core. The outcome is unknown, unless the entry was certainly not appended.
fn result_of_raft_error(
    error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
    started: Instant,
) -> AttemptResult {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => return AttemptResult::NotAppended,
        RaftError::APIError(error) => {
            tracing::warn!(%error, "a write was interrupted by a change of leader; its outcome is unknown");
        }
        RaftError::Fatal(error) => tracing::error!(%error, "the raft core has stopped"),
    }
    AttemptResult::Done(Err(NotCommitted::OutcomeUnknown { waited_ms: millis(started.elapsed()) }))
}
