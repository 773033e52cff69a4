//! Estimates the cost of a command for every node that applies it. A node applies nothing else meanwhile, so a command that is too
//! expensive is refused before it is proposed.
//!
//! The check cannot be made when the command is applied, because a command must have the same effect on every node, whatever
//! the node's version.

use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use crate::raft::Consistency;
use konsul_state::{Command, KvBatch, KvWrite, StateError, TXN_RESULT_BYTES_MAX, TxnOp, View};

/// The most keys that the tree deletions of one transaction or batch may delete together. A separate deletion of a tree is done in steps.
const DELETED_KEYS_MAX: usize = 100_000;
/// Up to these bounds, the thread that serves the request computes the cost itself.
const INLINE_LIMIT: CommandCost = CommandCost { deleted_keys: 1_000, result_bytes: 128 << 10 };

/// The cost of a transaction or a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CommandCost {
    /// The number of keys in the trees that it deletes.
    deleted_keys: usize,
    /// The memory for its results.
    pub(crate) result_bytes: usize,
}

impl CommandCost {
    /// Computes the cost of this command on the current state. Stops counting beyond `max`.
    fn estimate(command: &Command<'_>, view: &View, max: CommandCost) -> Result<CommandCost, StateError> {
        let mut cost = CommandCost::default();
        match command {
            Command::Txn(ops) => {
                for op in ops {
                    if let TxnOp::Write(write) = op {
                        cost.add_deleted_keys(write, view, max.deleted_keys)?;
                    }
                }
                cost.result_bytes = view.txn_result_bytes(ops, max.result_bytes)?;
            }
            Command::Batch(KvBatch { ops, .. }) => {
                for write in ops {
                    cost.add_deleted_keys(write, view, max.deleted_keys)?;
                }
            }
            _other => {}
        }
        Ok(cost)
    }

    /// Counts the keys of the tree that this write deletes, if it deletes one. Stops as soon as the total exceeds `keys_max`.
    fn add_deleted_keys(&mut self, write: &KvWrite<'_>, view: &View, keys_max: usize) -> Result<(), StateError> {
        if let KvWrite::DeleteTree { prefix } = write {
            self.deleted_keys += view.kv_count(prefix, (keys_max + 1).saturating_sub(self.deleted_keys))?;
        }
        Ok(())
    }

    fn is_within(&self, max: CommandCost) -> bool {
        self.deleted_keys <= max.deleted_keys && self.result_bytes <= max.result_bytes
    }
}

/// Returns the cost of a transaction or a batch, based on this node's state. Fails if it is too large to be proposed.
pub(crate) async fn estimate_or_reject(
    context: &MemberContext,
    command: &Command<'_>,
) -> Result<CommandCost, ApiError> {
    let consensus = &context.cluster.consensus;
    let permit = consensus.permit(Consistency::Stale).await?;
    let cost = CommandCost::estimate(command, &consensus.view(&permit)?, INLINE_LIMIT)?;
    if cost.is_within(INLINE_LIMIT) {
        return Ok(cost);
    }
    // A larger command is estimated again on a worker, up to the real limits. It borrows from the request, so the worker gets it encoded.
    let mut encoded = Vec::new();
    command.encode(&mut encoded);
    let max = CommandCost { deleted_keys: DELETED_KEYS_MAX, result_bytes: TXN_RESULT_BYTES_MAX };
    let view = consensus.view(&permit)?;
    let workers = &context.large_reader.large_responses.workers;
    let mut job = workers.begin_job();
    let estimating = workers.run_step(&mut job, move || {
        let command = Command::decode(&encoded).expect("it was encoded by this program");
        CommandCost::estimate(&command, &view, max)
    });
    let cost = estimating.await.ok_or_else(ApiError::stopping)??;
    if cost.deleted_keys > max.deleted_keys {
        let text = format!(
            "More than {DELETED_KEYS_MAX} keys would be deleted at once; use DELETE /v1/kv/PREFIX?recurse, which \
             deletes them in steps"
        );
        return Err(ApiError::too_large(text));
    }
    if cost.result_bytes > max.result_bytes {
        let text = format!(
            "The results of the transaction are larger than {TXN_RESULT_BYTES_MAX} bytes; read the trees in a request that \
             writes nothing"
        );
        return Err(ApiError::too_large(text));
    }
    Ok(cost)
}
