//! The leader advances the replacement of the cluster's CA. Each round makes at most one step.

use crate::cluster::identity::{ClusterCa, ClusterCaError, SecretSealer};
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::telemetry::chain;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Advances the rotation of the CA until `stop`, the end of the term. A repeated error is not logged again.
pub(super) async fn run(ca: ClusterCa, stop: CancellationToken) {
    let mut last_error = None;
    while !stop.is_cancelled() {
        let Some(stepped) = stop.run_until_cancelled(advance_rotation(&ca)).await else { return };
        let failed = stepped.err().map(|error| chain(&error));
        if failed != last_error
            && let Some(error) = &failed
        {
            tracing::warn!(
                error,
                "the replacement of the certificate authority does not continue; the leader tries again"
            );
        }
        last_error = failed;
        stop.run_until_cancelled(next_tick(POLL_INTERVAL)).await;
    }
}

async fn advance_rotation(ca: &ClusterCa) -> Result<(), ClusterCaError> {
    ca.advance_rotation().await?;
    SecretSealer::of(ca).reseal_if_rotated().await
}
