//! Continues the log at a much higher index before a restore, so that clients never meet an index again that they saw in the cluster of the
//! archive.
//!
//! Clients see the indexes of log entries, which follow each other without a gap. But a snapshot may end at any index: a follower that was
//! away for long continues after the snapshot that it receives. So the leader installs a snapshot of its own state that ends at the higher
//! index. The followers receive it as well, because the log entries in between do not exist.
//!
//! This is safe if the leader alone is the majority. Otherwise, other voters could elect a leader that continues after the old index. So
//! the other voters give up their votes first, and get them back when they have the snapshot. If this node stops in between, it leads again
//! as the only voter when it starts, and autopilot returns the votes.

use super::consistency::Consistency;
use super::membership::{Membership, TransferError};
use super::proposer::Proposer;
use super::reads::{ReadError, ReadGate};
use super::replica::{RETRY_BACKOFF_MIN, Replica, Role};
use super::{Consensus, Inner};
use crate::raft_types::{CommittedLeaderId, LeaderId, LogId, SnapshotMeta, TypeConfig, Vote};
use crate::storage::{SnapshotFile, position_of};
use crate::telemetry::chain;
use konsul_api::time::millis;
use konsul_state::{Index, StateError, View};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{ClientWriteError, RaftError};
use openraft::storage::RaftLogStorage;
use openraft::{ChangeMembers, Snapshot};
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The leader of the snapshot's term, as recorded in the log. No node has this id.
const PLACEHOLDER_LEADER_ID: u64 = 0;
/// Time limit of one step that waits for other nodes or for the disk.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of the whole operation, including the elections and membership changes that interrupt it.
const JUMP_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why the log does not continue at the higher index. Nothing is lost.
#[derive(Debug, thiserror::Error)]
pub enum IndexJumpError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("read the state")]
    ReadState(#[from] StateError),
    #[error("this node has no vote, so it cannot lead; send the request to a voter (`konsulctl cluster peers`)")]
    NotVoter,
    #[error("make this node the leader")]
    TransferLeadership(#[source] TransferError),
    #[error("change the voters")]
    ChangeVoters(#[source] Box<RaftError<TypeConfig, ClientWriteError<TypeConfig>>>),
    #[error("write the snapshot that ends at the higher index")]
    WriteSnapshot(#[source] io::Error),
    #[error("{what} for {waited_ms} ms; try again")]
    TimedOut { what: &'static str, waited_ms: u64 },
    #[error("this node is stopping; send the request to another one")]
    Stopping,
}

fn timeout_error(what: &'static str, waited: Duration) -> IndexJumpError {
    IndexJumpError::TimedOut { what, waited_ms: millis(waited) }
}

fn is_not_leading(error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> bool {
    matches!(error, RaftError::APIError(ClientWriteError::ForwardToLeader(_)))
}

/// Ensures that the log is beyond `least`. If it is not, it continues after `to`.
pub async fn ensure_log_beyond(consensus: &Consensus, least: Index, to: Index) -> Result<(), IndexJumpError> {
    let Inner { replica, proposer, read_gate, membership, .. } = &*consensus.inner;
    IndexJump { replica, proposer, read_gate, membership }.ensure_log_beyond(least, to).await
}

/// The parts of consensus that take part when the log continues at a higher index.
struct IndexJump<'c> {
    replica: &'c Replica,
    proposer: &'c Proposer,
    read_gate: &'c ReadGate,
    membership: &'c Membership,
}

impl IndexJump<'_> {
    /// Loops until the applied index is at least `least`. Each round takes one step: this node becomes the leader, or jumps if it already
    /// leads.
    async fn ensure_log_beyond(&self, least: Index, to: Index) -> Result<(), IndexJumpError> {
        let started = Instant::now();
        loop {
            let permit = self.read_gate.permit(Consistency::Leader).await?;
            if self.read_gate.view(&permit)?.applied_index()? >= least {
                return Ok(());
            }
            if self.replica.claims_leadership() {
                self.jump(to.max(least)).await?;
            } else {
                self.become_leader().await?;
            }
            if started.elapsed() > JUMP_TIMEOUT {
                return Err(timeout_error("the leader or the members changed repeatedly", started.elapsed()));
            }
            tokio::time::sleep(RETRY_BACKOFF_MIN).await;
        }
    }

    /// Moves leadership to this node, which has to lead in the next steps.
    async fn become_leader(&self) -> Result<(), IndexJumpError> {
        match self.membership.transfer_leadership(Some(&self.replica.identity.node_id.to_string())).await {
            Err(TransferError::TargetIsLearner { .. }) => Err(IndexJumpError::NotVoter),
            Err(
                error @ (TransferError::NoSuchMember { .. }
                | TransferError::NoOtherVoter
                | TransferError::TargetDiskFull { .. }),
            ) => Err(IndexJumpError::TransferLeadership(error)),
            // The caller checks again which node leads.
            Ok(_)
            | Err(
                TransferError::NoLeader
                | TransferError::AlreadyLeads { .. }
                | TransferError::TargetDiskStalled { .. }
                | TransferError::TargetUnhealthy { .. }
                | TransferError::TimedOut { .. },
            ) => Ok(()),
        }
    }

    /// Continues the log at index `to` as the leader: makes this node the only voter, jumps, and gives the other voters their votes back. A
    /// return without an error does not mean success, so the caller checks the log.
    async fn jump(&self, to: Index) -> Result<(), IndexJumpError> {
        let Some(_permit) = self.membership.acquire_change_permit().await else { return Err(IndexJumpError::Stopping) };
        let Some(seen) = self.membership.observe_as_leader()? else { return Ok(()) };
        if !seen.is_committed || seen.is_joint_config {
            return Ok(());
        }
        let voters: BTreeSet<u64> = seen.members.iter().filter(|member| member.is_voter).map(|m| m.peer.id).collect();
        let alone = BTreeSet::from([self.replica.identity.node_id]);
        tracing::info!(to = to.get(), ?voters, "the log continues at a higher index");
        if voters == alone {
            return self.jump_as_only_voter(to).await;
        }
        match self.set_voters(&alone).await {
            Err(IndexJumpError::ChangeVoters(error)) if is_not_leading(&error) => return Ok(()),
            changed => changed?,
        }
        let jumped = self.jump_as_only_voter(to).await;
        // The votes are returned whether or not the log was continued.
        if let Err(error) = self.restore_voters(&voters).await {
            tracing::warn!(error = %chain(&error), "the votes were not returned; autopilot returns them");
        }
        jumped
    }

    /// Makes these members the only voters. All others stay members.
    async fn set_voters(&self, voters: &BTreeSet<u64>) -> Result<(), IndexJumpError> {
        let started = Instant::now();
        loop {
            let change = self.replica.raft.change_membership(ChangeMembers::ReplaceAllVoters(voters.clone()), true);
            let changed = timeout(STEP_TIMEOUT, change)
                .await
                .map_err(|_| timeout_error("the change of voters was not committed", STEP_TIMEOUT))?;
            let Err(error) = changed else { return Ok(()) };
            // A leader refuses changes while it has no lease, which a new one gets with the first acknowledgement of a majority.
            let lacks_lease = is_not_leading(&error) && self.replica.claims_leadership();
            if !lacks_lease || started.elapsed() > STEP_TIMEOUT {
                return Err(IndexJumpError::ChangeVoters(Box::new(error)));
            }
            tokio::time::sleep(RETRY_BACKOFF_MIN).await;
        }
    }

    /// Gives `voters` their votes back once all of them have the snapshot. After a while, a majority suffices: a voter that is away also
    /// gets its vote back, and receives the snapshot later.
    async fn restore_voters(&self, voters: &BTreeSet<u64>) -> Result<(), IndexJumpError> {
        let started = Instant::now();
        let metrics = self.replica.raft.metrics();
        loop {
            let current = metrics.borrow_watched().clone();
            let log_ends = current.replication.unwrap_or_default();
            let snapshot_index = current.snapshot.map_or(0, |id| id.index);
            let has_snapshot = |id: &&u64| {
                **id == current.id
                    || log_ends.get(*id).copied().flatten().is_some_and(|end| end.index >= snapshot_index)
            };
            let ready_count = voters.iter().filter(has_snapshot).count();
            let waited = started.elapsed();
            let has_majority = ready_count > voters.len() / 2;
            let has_waited_for_stragglers = waited > STEP_TIMEOUT / 4;
            if ready_count == voters.len() || (has_majority && has_waited_for_stragglers) {
                return self.set_voters(voters).await;
            }
            if waited > STEP_TIMEOUT {
                return Err(timeout_error("too few members received the snapshot", waited));
            }
            tokio::time::sleep(RETRY_BACKOFF_MIN).await;
        }
    }

    /// Continues the log as the only voter: writes a snapshot of the state that ends at index `to`, installs it as if another leader had
    /// sent it, and wins the next election. Writes wait meanwhile, as they do during an election.
    async fn jump_as_only_voter(&self, to: Index) -> Result<(), IndexJumpError> {
        let pausing = timeout(STEP_TIMEOUT, self.proposer.pause_writes());
        let _paused = pausing.await.map_err(|_| timeout_error("pending writes did not complete", STEP_TIMEOUT))?;
        let (view, last_membership) = self.fully_applied_view().await?;
        let index_jump_from = position_of(&view)?.0;
        // The snapshot has a term of its own, so that terms and indexes increase together.
        let term = self.replica.raft.metrics().borrow_watched().current_term + 1;
        let last = LogId::new(CommittedLeaderId { term, node_id: PLACEHOLDER_LEADER_ID }, to.get());
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership };
        let state = self.replica.state().clone();
        let meta_to_write = meta.clone();
        let written =
            tokio::task::spawn_blocking(move || state.snapshots().write_for_index_jump(&meta_to_write, &view)).await;
        let written = written.map_err(io::Error::other).and_then(|written| written.map_err(io::Error::other));
        let snapshot = SnapshotFile { index_jump_from, ..written.map_err(IndexJumpError::WriteSnapshot)?.file };

        let vote = Vote { leader_id: LeaderId { term, node_id: PLACEHOLDER_LEADER_ID }, committed: true };
        let installed = self.replica.raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        installed.map_err(|_| IndexJumpError::Stopping)?;

        self.replica.raft.trigger().elect(false).await.map_err(|_| IndexJumpError::Stopping)?;
        let started = Instant::now();
        while self.replica.role() != Role::Leader || !self.replica.leader_contact().is_leader {
            if started.elapsed() > STEP_TIMEOUT {
                return Err(timeout_error("this node did not become the leader again", STEP_TIMEOUT));
            }
            tokio::time::sleep(RETRY_BACKOFF_MIN).await;
        }
        Ok(())
    }

    /// Returns the state once it includes every entry of the log, and has this node as the only voter.
    async fn fully_applied_view(&self) -> Result<(View, crate::raft_types::StoredMembership), IndexJumpError> {
        let started = Instant::now();
        let mut log = self.replica.storage.log.clone();
        loop {
            let end = log.get_log_state().await.map_err(|_| IndexJumpError::Stopping)?.last_log_id;
            let view = self.replica.state().view()?;
            let (applied, membership) = position_of(&view)?;
            if applied == end && membership.voter_ids().eq([self.replica.identity.node_id]) {
                return Ok((view, membership));
            }
            if started.elapsed() > STEP_TIMEOUT {
                return Err(timeout_error("the log was not applied", STEP_TIMEOUT));
            }
            tokio::time::sleep(RETRY_BACKOFF_MIN).await;
        }
    }
}
