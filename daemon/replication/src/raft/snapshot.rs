//! Builds a snapshot on request, and in place of a damaged one.

use super::reads::ReadError;
use super::replica::Replica;
use crate::storage::Storage;
use crate::telemetry::chain;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The facts about a snapshot of this node's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    pub index: u64,
    pub term: u64,
    pub bytes: u64,
    pub sha256: [u8; 32],
}

/// Interval at which the raft core is asked again for the snapshot.
const BUILD_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which the newest snapshot is verified. In a quiet cluster, nothing else reads it for months.
const VERIFY_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a verification is this many times as long as it took, because a member with a full disk refuses every transfer.
const WAIT_AFTER_VERIFY_FACTOR: u32 = 20;
const WAIT_AFTER_VERIFY_MIN: Duration = Duration::from_secs(1);

/// Builds a snapshot of this node's state now.
pub(super) async fn build(replica: &Replica) -> Result<SnapshotInfo, ReadError> {
    if let Some(why) = replica.fence_reason() {
        return Err(ReadError::Fenced { why });
    }
    let applied = replica.raft.metrics().borrow_watched().last_applied.map_or(0, |id| id.index);
    let mut metrics = replica.raft.metrics();
    while metrics.borrow_watched().snapshot.map_or(0, |id| id.index) < applied {
        // The request is repeated, because a snapshot that was already being built may end before this index.
        replica.raft.trigger().snapshot().await.map_err(|_| ReadError::Stopping)?;
        if let Ok(changed) = timeout(BUILD_RETRY_INTERVAL, metrics.changed()).await {
            changed.map_err(|_| ReadError::Stopping)?;
        }
    }
    let newest = replica.state().newest_snapshot().ok_or(ReadError::Stopping)?;
    let last = newest.meta.last_log_id;
    Ok(SnapshotInfo {
        index: last.map_or(0, |id| id.index),
        term: last.map_or(0, |id| id.committed_leader_id().term),
        bytes: newest.file.len,
        sha256: newest.file.sha256,
    })
}

/// Verifies the newest snapshot at the start, at intervals, and when a failed transfer makes it suspect. Builds a new one if it is damaged.
pub(super) async fn verify_periodically(replica: Arc<Replica>) {
    loop {
        let began = Instant::now();
        let is_intact = verify_newest(&replica).await;
        let pause = (began.elapsed() * WAIT_AFTER_VERIFY_FACTOR).max(WAIT_AFTER_VERIFY_MIN);
        // The state of a fenced node must not get into a snapshot.
        let needs_rebuild = !is_intact && !replica.is_fenced();
        if needs_rebuild && replica.raft.trigger().snapshot().await.is_err() {
            return;
        }
        let until_next_round = async {
            sleep(pause).await;
            if is_intact {
                timeout(VERIFY_INTERVAL, replica.pool.until_snapshot_suspect()).await.unwrap_or(());
            }
        };
        if replica.tasks.stop.run_until_cancelled(until_next_round).await.is_none() {
            return;
        }
    }
}

/// Verifies the newest snapshot, and sets damaged ones aside. Returns `false` if it is damaged or gone, or if the log does not continue it.
/// Returns `true` if the verification itself fails.
async fn verify_newest(replica: &Replica) -> bool {
    let state = Arc::clone(replica.state());
    let metrics = replica.metrics.storage.clone();
    // An earlier process may have set a snapshot aside without replacing it.
    let purged = replica.raft.metrics().borrow_watched().purged;
    let has_gap = state.newest_snapshot().and_then(|newest| newest.meta.last_log_id) < purged;
    match tokio::task::spawn_blocking(move || Storage::check_snapshots(&state, &metrics)).await {
        Ok(Ok(is_intact)) => is_intact && !has_gap,
        Ok(Err(error)) => {
            tracing::error!(error = chain(&error), "the snapshots cannot be verified");
            true
        }
        Err(_stopping) => true,
    }
}
