//! The leader advances the replacement of the cluster's CA. Each round makes at most one step.

use crate::cluster::identity::{Authority, AuthorityError, SecretSealer};
use crate::telemetry::chain;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const ROUND: Duration = Duration::from_millis(500);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(authority: Authority, stop: CancellationToken) {
    let mut told = None;
    while !stop.is_cancelled() {
        let Some(stepped) = stop.run_until_cancelled(step(&authority)).await else { return };
        let failed = stepped.err().map(|error| chain(&error));
        if failed != told {
            if let Some(error) = &failed {
                tracing::warn!(
                    error,
                    "the replacement of the certificate authority does not continue; the leader tries again"
                );
            }
            told = failed;
        }
        stop.run_until_cancelled(tokio::time::sleep(ROUND)).await;
    }
}

async fn step(authority: &Authority) -> Result<(), AuthorityError> {
    authority.advance_rotation().await?;
    SecretSealer::of(authority).follow().await
}
