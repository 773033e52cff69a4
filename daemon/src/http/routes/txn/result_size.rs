//! Estimates the size of the results of a transaction, so that one with too many is refused before it is proposed.
//!
//! The check cannot be made when the command is applied, because a command must have the same effect on every node, whatever
//! the node's version.

use crate::http::context::MemberContext;
use crate::http::protocol::error::ApiError;
use konsul_replication::raft::Consistency;
use konsul_state::{Command, TXN_RESULT_BYTES_MAX, TxnOp};

/// Up to this size, the thread that serves the request measures the results itself.
const INLINE_BYTES_MAX: usize = 128 << 10;

/// Returns the memory that the results need, based on this node's state. Fails if they are too large.
pub(super) async fn estimate_or_reject(context: &MemberContext, ops: &[TxnOp<'_>]) -> Result<usize, ApiError> {
    if !ops.iter().any(|op| matches!(op, TxnOp::Get { .. } | TxnOp::GetTree { .. })) {
        return Ok(0);
    }
    let view = context.view(Consistency::Stale).await?;
    let bytes = view.txn_result_bytes(ops, INLINE_BYTES_MAX)?;
    if bytes <= INLINE_BYTES_MAX {
        return Ok(bytes);
    }
    // Larger results are measured again on a worker, up to the real limit. The operations borrow from the request, so it gets them encoded.
    let mut encoded = Vec::new();
    Command::Txn(ops.to_vec()).encode(&mut encoded);
    let workers = &context.large_reader.large_responses.workers;
    let mut job = workers.begin_job();
    let estimating = workers.run_step(&mut job, move || {
        let Ok(Command::Txn(ops)) = Command::decode(&encoded) else { unreachable!("a transaction was encoded above") };
        view.txn_result_bytes(&ops, TXN_RESULT_BYTES_MAX)
    });
    let bytes = estimating.await.ok_or_else(ApiError::stopping)??;
    if bytes > TXN_RESULT_BYTES_MAX {
        let text = format!(
            "The results of the transaction are larger than {TXN_RESULT_BYTES_MAX} bytes; read the trees in a request that \
             writes nothing"
        );
        return Err(ApiError::too_large(text));
    }
    Ok(bytes)
}
