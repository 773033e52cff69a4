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
    /// Computes the weight of this command on the current state. Stops counting beyond `max`.
    fn estimate(command: &Command<'_>, view: &View, max: CommandCost) -> Result<CommandCost, StateError> {
        let mut weight = CommandCost::default();
        let mut delete = |write: &KvWrite<'_>| {
            if let KvWrite::DeleteTree { prefix } = write {
                weight.deleted_keys +=
                    view.kv_count(prefix, (max.deleted_keys + 1).saturating_sub(weight.deleted_keys))?;
            }
            Ok::<_, StateError>(())
        };
        match command {
            Command::Txn(ops) => {
                let writes = ops.iter().filter_map(|op| if let TxnOp::Write(write) = op { Some(write) } else { None });
                writes.into_iter().try_for_each(&mut delete)?;
                weight.result_bytes = view.txn_result_bytes(ops, max.result_bytes)?;
            }
            Command::Batch(KvBatch { ops, .. }) => ops.iter().try_for_each(delete)?,
            _other => {}
        }
        Ok(weight)
    }

    fn is_within(&self, max: CommandCost) -> bool {
        self.deleted_keys <= max.deleted_keys && self.result_bytes <= max.result_bytes
    }
}

/// Returns the weight of a transaction or a batch, based on this node's state. Fails if it is too large to be proposed.
pub(crate) async fn estimate_or_reject(
    context: &MemberContext,
    command: &Command<'_>,
) -> Result<CommandCost, ApiError> {
    let consensus = &context.cluster.consensus;
    let permit = consensus.permit(Consistency::Stale).await?;
    let weight = CommandCost::estimate(command, &consensus.view(&permit)?, INLINE_LIMIT)?;
    if weight.is_within(INLINE_LIMIT) {
        return Ok(weight);
    }
    let mut encoded = Vec::new();
    command.encode(&mut encoded);
    let max = CommandCost { deleted_keys: DELETED_KEYS_MAX, result_bytes: TXN_RESULT_BYTES_MAX };
    let view = consensus.view(&permit)?;
    let workers = &context.large_reader.large_responses.workers;
    let mut turn = workers.begin_job();
    let weighed = workers.run_step(&mut turn, move || {
        let command = Command::decode(&encoded).expect("it was encoded by this program");
        CommandCost::estimate(&command, &view, max)
    });
    let weight = weighed.await.ok_or_else(ApiError::stopping)??;
    if weight.deleted_keys > max.deleted_keys {
        let text = format!(
            "More than {DELETED_KEYS_MAX} keys would be deleted at once; use DELETE /v1/kv/PREFIX?recurse, which \
             deletes them in steps"
        );
        return Err(ApiError::too_large(text));
    }
    if weight.result_bytes > max.result_bytes {
        let text = format!(
            "The results of the transaction are larger than {TXN_RESULT_BYTES_MAX} bytes; read the trees in a request that \
             writes nothing"
        );
        return Err(ApiError::too_large(text));
    }
    Ok(weight)
}
