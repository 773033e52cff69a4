//! The leader deletes the keys that a restore has replaced or abandoned, and aborts a restore that makes no progress, for example because
//! its server was killed. Otherwise these keys would stay in the state, and in every backup.

use super::LeaderDeps;
use crate::audit::{Event, Outcome, event};
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::{ActiveRestore, Restore, StateError};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A running restore takes a step every few seconds, or waits this long for an overloaded cluster.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The remains of restores in the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Observation {
    Nothing,
    Staging(ActiveRestore),
    LeftoverKeys,
}

/// Runs until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    stop.run_until_cancelled(watch_restores(&deps)).await;
}

async fn watch_restores(deps: &LeaderDeps) {
    let mut previous = Observation::Nothing;
    let mut unchanged_since = Instant::now();
    loop {
        next_tick(POLL_INTERVAL).await;
        // A state that cannot be read stops the node.
        let Ok(current) = observe(&deps.consensus) else { continue };
        if current != previous {
            previous = current;
            unchanged_since = Instant::now();
        }
        let result = match current {
            Observation::Nothing => Ok(()),
            Observation::Staging(restore) => abort_if_stalled(deps, restore, unchanged_since.elapsed()).await,
            Observation::LeftoverKeys => sweep(&deps.consensus).await,
        };
        if let Err(error) = result {
            tracing::warn!(
                error = chain(&error),
                "the keys that a restore has left were not deleted; the leader tries again"
            );
        }
    }
}

fn observe(consensus: &Consensus) -> Result<Observation, StateError> {
    let view = consensus.state().view()?;
    if let Some(restore) = view.active_restore()? {
        return Ok(Observation::Staging(restore));
    }
    Ok(if view.has_keys_to_sweep()? { Observation::LeftoverKeys } else { Observation::Nothing })
}

async fn abort_if_stalled(deps: &LeaderDeps, restore: ActiveRestore, unchanged: Duration) -> Result<(), ProposeError> {
    if unchanged < STALL_TIMEOUT {
        return Ok(());
    }
    deps.consensus.propose(&Restore::Abort { id: restore.id }).await?;
    deps.audit.record(Event {
        kind: event::KV_RESTORE,
        actor: "leader".to_owned(),
        client_address: deps.consensus.identity().name.clone(),
        target: format!("a restore that had staged {} keys", restore.entries),
        outcome: Outcome::Refused(format!(
            "aborted after {} s without progress; no key was replaced",
            STALL_TIMEOUT.as_secs()
        )),
    });
    Ok(())
}

async fn sweep(consensus: &Consensus) -> Result<(), ProposeError> {
    while consensus.propose(&Restore::Sweep).await?.outcome > 0 {}
    tracing::info!("the keys that a restore had replaced or abandoned were deleted");
    Ok(())
}
