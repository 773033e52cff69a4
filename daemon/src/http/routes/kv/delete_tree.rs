//! `DELETE /v1/kv/<prefix>?recurse`. A small tree is deleted by one command. A large tree is deleted in steps, and other clients can read
//! and write in between, so they may see a part of it.

use crate::http::context::{ApiRequest, MemberContext};
use crate::http::permissions::ClientProposer;
use crate::http::protocol::error::ApiError;
use crate::http::workers::Workers;
use crate::raft::{Committed, Consensus, Consistency, NotCommitted};
use crate::requester::Requester;
use konsul_state::{DeletionTarget, KeepHistory, KvBatch, KvWrite, Proposal, STEP_KEYS_MAX};
use std::time::Duration;

/// Up to this number, the thread that serves the request counts the keys itself.
const INLINE_KEYS_MAX: usize = 1_000;
/// How long this node may take to apply a step. The next step is computed from its state.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a retry while the cluster is busy with other writes.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);
const BUSY_TRIES_MAX: u32 = 100;

/// Deletes a small tree with one command, and leaves a larger one to [`TreeDeletion`]. Returns the outcome of the last command.
pub(crate) async fn delete(context: &MemberContext, request: &ApiRequest<'_>, prefix: &[u8]) -> Result<bool, ApiError> {
    let consensus = &context.cluster.consensus;
    let proposer = context.client_proposer(request);
    let permit = consensus.permit(Consistency::Stale).await?;
    let count = consensus.view(&permit)?.kv_count(prefix, INLINE_KEYS_MAX)?;
    if count < INLINE_KEYS_MAX {
        return Ok(propose(&proposer, prefix, &KvWrite::DeleteTree { prefix }).await?.outcome);
    }
    let workers = context.large_reader.large_responses.workers.clone();
    let steps = TreeDeletion {
        consensus: consensus.clone(),
        proposer,
        workers,
        prefix: prefix.to_vec(),
        has_deleted_keys: false,
    };
    // Runs in its own task, so that a client that disconnects does not leave half of the tree behind.
    let deleting = context.tasks.spawn(Requester::current().scope(steps.run()));
    deleting.await?
}

/// Proposes to delete a part of the tree or all of it, if the client may delete all of it.
async fn propose<P: Proposal>(
    proposer: &ClientProposer,
    prefix: &[u8],
    command: &P,
) -> Result<Committed<P::Outcome>, ApiError> {
    proposer.propose(command, |guard, _| Ok(guard.require_delete_tree(prefix)?)).await
}

struct TreeDeletion {
    consensus: Consensus,
    proposer: ClientProposer,
    workers: Workers,
    prefix: Vec<u8>,
    /// Whether a step has deleted something.
    has_deleted_keys: bool,
}

impl TreeDeletion {
    /// Deletes parts of the tree step by step, until one command can delete the rest. Returns the outcome of that command. If a step
    /// has deleted keys, an error says so.
    async fn run(mut self) -> Result<bool, ApiError> {
        match self.delete_in_steps().await {
            Err(why) if self.has_deleted_keys => Err(ApiError::timed_out(format!(
                "only a part of the keys was deleted: {why}; repeat the request to delete the rest"
            ))),
            result => result,
        }
    }

    async fn delete_in_steps(&mut self) -> Result<bool, ApiError> {
        while let Some(parts) = self.plan_next_step().await? {
            // The history keeps a deletion whole or not at all, and it has no space for one with several steps.
            self.proposer = self.proposer.clone().with_history(KeepHistory::Never);
            let ops = parts.iter().map(DeletionTarget::to_delete_write).collect();
            let index = self.propose_with_retries(&KvBatch { atomic: false, ops }).await?.index;
            self.has_deleted_keys = true;
            let applied = self.consensus.watches().until_applied(index);
            if tokio::time::timeout(APPLY_TIMEOUT, applied).await.is_err() {
                return Err(ApiError::timed_out("this node is too far behind the log".to_owned()));
            }
        }
        Ok(self.propose_with_retries(&KvWrite::DeleteTree { prefix: &self.prefix }).await?.outcome)
    }

    /// Returns what the next step deletes, or `None` if one command can delete the rest.
    async fn plan_next_step(&self) -> Result<Option<Vec<DeletionTarget>>, ApiError> {
        let permit = self.consensus.permit(Consistency::Stale).await?;
        let view = self.consensus.view(&permit)?;
        let prefix = self.prefix.clone();
        let mut job = self.workers.begin_job();
        let targets = self.workers.run_step(&mut job, move || view.first_deletion_step(&prefix, STEP_KEYS_MAX));
        Ok(targets.await.ok_or_else(ApiError::stopping)??)
    }

    /// Proposes a command, and retries while the cluster is busy.
    async fn propose_with_retries<P: Proposal>(&self, command: &P) -> Result<Committed<P::Outcome>, ApiError> {
        let mut tries = 0;
        loop {
            match propose(&self.proposer, &self.prefix, command).await {
                Err(ApiError::Propose(NotCommitted::Busy { .. })) if tries < BUSY_TRIES_MAX => {
                    tries += 1;
                    tokio::time::sleep(BUSY_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }
}
