//! The leader ends sessions that are not renewed in time.

use super::LeaderDeps;
use konsul_replication::clock::leader::LeaderClock;
use konsul_replication::raft::Consensus;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Maximum number of sessions that end in one log entry, because applying it delays all other entries.
const EXPIRY_BATCH_MAX: usize = 256;
/// Maximum pause between two checks for expired sessions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after an expiry that was not committed, and while no majority answers.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Loads the sessions, and then expires them until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, term: u64, clock: LeaderClock, stop: CancellationToken) {
    // Retries until the load succeeds. `stop` does not interrupt a load, because its blocking thread would continue after the term.
    while !stop.is_cancelled()
        && let Err(error) = load_sessions(&deps, clock.clone()).await
    {
        tracing::warn!(error, "cannot read the sessions, so none expires; the leader tries again");
        stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
    }
    stop.run_until_cancelled(run_loop(&deps, term)).await;
    deps.consensus.state().session_expiry().clear();
}

async fn run_loop(deps: &LeaderDeps, term: u64) {
    let expiry = deps.consensus.state().session_expiry();
    let mut last_error = None;
    loop {
        while deps.consensus.leading_term().is_none() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let expired = expiry.take_expired(EXPIRY_BATCH_MAX);
        if expired.is_empty() {
            tokio::time::sleep(expiry.time_to_next_expiry().unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL)).await;
            continue;
        }
        let failed = end_sessions(&deps.consensus, term, &expired).await.err();
        if let Some(error) = &failed {
            if failed != last_error {
                tracing::warn!(
                    sessions = expired.len(),
                    error,
                    "expired sessions were not ended; the leader tries again"
                );
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        last_error = failed;
    }
}

/// Reads the sessions on a blocking thread, so that the threads of consensus are not delayed.
async fn load_sessions(deps: &LeaderDeps, clock: LeaderClock) -> Result<(), String> {
    let state = Arc::clone(deps.consensus.state());
    let metrics = deps.metrics.cluster.sessions.clone();
    let read = tokio::task::spawn_blocking(move || state.session_expiry().track_term(clock, &metrics, || state.view()));
    read.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

async fn end_sessions(consensus: &Consensus, term: u64, expired: &[[u8; 16]]) -> Result<(), String> {
    consensus.expire_sessions(term, expired).await.map_err(|error| error.to_string())?;
    // Sessions that had already ended are not reported.
    consensus.state().session_expiry().remove_ended(expired);
    tracing::info!(sessions = expired.len(), "sessions expired");
    Ok(())
}
