//! The leader empties the history of keys while the cluster has no space for new data. Otherwise a deletion would only move values there.
//! If only its own disk is full, it transfers leadership instead.

use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::Consensus;
use konsul_replication::telemetry::chain;
use konsul_state::{ForgetHistory, StateError};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause between two checks of the space.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(consensus: Consensus, stop: CancellationToken) {
    while stop.run_until_cancelled(next_tick(POLL_INTERVAL)).await.is_some() {
        if !consensus.member_disks().cluster_lacks_space().await {
            continue;
        }
        match clear_history(&consensus).await {
            Ok(true) => tracing::warn!("the history of keys was emptied, because there is no space for new data"),
            Ok(false) => {}
            Err(error) => tracing::warn!(error, "the history of keys was not emptied; the leader tries again"),
        }
    }
}

/// Removes all old values. Returns whether there were any.
async fn clear_history(consensus: &Consensus) -> Result<bool, String> {
    if !has_history(consensus).map_err(|error| chain(&error))? {
        return Ok(false);
    }
    let all = ForgetHistory { path: b"", is_tree: true, keeps_future_history: None };
    loop {
        let has_more = consensus.propose(&all).await.map_err(|error| chain(&error))?.outcome;
        if !has_more {
            return Ok(true);
        }
    }
}

fn has_history(consensus: &Consensus) -> Result<bool, StateError> {
    let view = consensus.state().view()?;
    let has_changes = view.kv_changes(None)?.next().is_some();
    Ok(has_changes)
}
