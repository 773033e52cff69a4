//! The leader of a cluster that an earlier release has formed records its bootstrap token, so that the cluster remembers it for good.

use crate::cluster::origin;
use konsul_replication::raft::{Consensus, Consistency};
use konsul_replication::telemetry::chain;
use tokio_util::sync::CancellationToken;

/// Makes one attempt in each term.
pub(super) async fn run(consensus: Consensus, stop: CancellationToken) {
    let record = async {
        // The record may be among the entries of earlier leaders.
        if consensus.permit(Consistency::Leader).await.is_ok()
            && let Err(error) = origin::record_if_missing(&consensus).await
        {
            tracing::warn!(error = chain(&error), "the bootstrap token of the cluster was not recorded");
        }
    };
    stop.run_until_cancelled(Box::pin(record)).await;
}
