//! The leader rotates the keys that sign tokens, and removes those that are no longer needed.

use crate::issuer::Issuer;
use konsul_replication::telemetry::chain;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(issuer: Issuer, stop: CancellationToken) {
    while let Some(kept) = stop.run_until_cancelled(issuer.maintain_keys()).await {
        if let Err(error) = kept {
            tracing::warn!(error = chain(&error), "the signing keys could not be checked; the leader tries again");
        }
        stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
    }
    issuer.reset_overdue_metric();
}
