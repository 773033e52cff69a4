//! Periodic work: building snapshots, purging the log, flushing the state, and monitoring the disk.

use super::super::replica::Replica;
use super::gauges::Gauges;
use crate::clock::ticks::next_tick;
use crate::peer::LeaderQuorumStatus;
use crate::raft_types::TypeConfig;
use crate::storage::StorageUsage;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;

const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(500);
/// Housekeeping rounds between two flushes of the state.
const TICKS_PER_STATE_SYNC: u64 = 120;
/// Housekeeping rounds between two comparisons of the state with the memory.
const TICKS_PER_MEMORY_CHECK: u64 = 10;
/// A node whose disk is short of space builds a snapshot after this much log.
const LOW_SPACE_SNAPSHOT_AFTER_BYTES: u64 = 1 << 20;
/// Such a node also keeps this much log for a slow follower, because a snapshot would reach it later than these entries.
const LOW_SPACE_LOG_RETAIN_BYTES: u64 = 16 << 20;

/// One task that wakes twice a second.
pub(super) struct Housekeeper {
    pub(super) replica: Arc<Replica>,
    pub(super) gauges: Gauges,
}

impl Housekeeper {
    /// Does the periodic work of the node: measures the space, sets the gauges, starts snapshots, purges the log and syncs the state. Ends
    /// when the node stops, or fails the node if its state may be damaged.
    pub(super) async fn run(self) {
        let mut pause = tokio::time::sleep(Duration::ZERO);
        let mut rounds = 0u64;
        let mut lacked_quorum_last_round = false;
        loop {
            tokio::select! {
                () = self.replica.tasks.stop.cancelled() => return,
                () = pause => {}
            }
            pause = next_tick(HOUSEKEEPING_INTERVAL);
            rounds += 1;
            // A leader counts as cut off only after two rounds, because a new leader is not acknowledged yet in the first one.
            let lacks_quorum = self.replica.leads_without_quorum();
            if lacks_quorum && lacked_quorum_last_round {
                self.replica.pool.set_quorum_status(LeaderQuorumStatus::CutOff);
            }
            lacked_quorum_last_round = lacks_quorum;
            self.gauges.proposer.report_overload();
            let files = self.gauges.file_usage();
            if let Err(error) = self.replica.space.measure(files) {
                tracing::error!(%error, "cannot read how much space is left");
            }
            let now = self.replica.raft.metrics().borrow_watched().clone();
            self.gauges.set_from_raft_metrics(&now);
            self.gauges.set_peer_gauges(&now);
            let members = now.membership_config.membership();
            self.replica.pool.update_members(members.nodes().map(|(id, info)| (*id, info)));
            self.snapshot_if_due(&now, &files).await;
            self.purge_if_due(&now, &files).await;
            if rounds.is_multiple_of(TICKS_PER_MEMORY_CHECK) {
                self.replica.state().adapt_read_ahead();
            }
            // The state is synced once a minute, outside the apply thread, so that a bad disk is detected before it matters. It is also
            // synced soon after the start, because the kernel reports a failed write of an earlier process to the first flush.
            if rounds % TICKS_PER_STATE_SYNC == 1 {
                self.sync_state().await;
            }
            if let Some(why) = self.replica.state().distrust_reason() {
                let why = format!("the state may be damaged: {why}; it is rebuilt at the next start");
                self.replica.participation.fail(why);
                return;
            }
        }
    }

    async fn sync_state(&self) {
        let state = self.replica.state().clone();
        match tokio::task::spawn_blocking(move || state.sync()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the state cannot be synced: check the disk"),
            Err(error) => tracing::error!(%error, "syncing the state was interrupted"),
        }
    }

    /// Starts a snapshot if the log has grown by enough entries or bytes since the last one. A node that is short of space also starts one
    /// if the state has shrunk, and removes its older snapshot.
    async fn snapshot_if_due(&self, now: &RaftMetrics<TypeConfig>, files: &StorageUsage) {
        if self.replica.is_fenced() {
            // A snapshot of a wrong state would replace one that may be right.
            return;
        }
        let applied = now.last_applied.map_or(0, |id| id.index);
        let snapshot_index = now.snapshot.map_or(0, |id| id.index);
        let keys = self.replica.state().view().and_then(|view| view.key_count()).unwrap_or(0);
        // Writing a large state costs more than replaying a longer log.
        let entries_due = self.replica.settings.snapshot_entries.max(keys / 4);
        let is_short = self.replica.space.is_short_of_space();
        let bytes_due = if is_short {
            LOW_SPACE_SNAPSHOT_AFTER_BYTES
        } else if self.replica.state().view().and_then(|view| view.has_keys_to_sweep()).unwrap_or(false) {
            // The snapshot waits for the sweep, because the leader deletes those keys within seconds.
            u64::MAX
        } else {
            // A snapshot in the middle of a restore would have the old and the new keys, and would delay its last step.
            let staged = self.replica.state().view().and_then(|view| view.staged_bytes()).unwrap_or(0);
            self.replica.settings.keep_bytes.max(files.state.used_bytes / 4) + staged
        };
        // After many keys were deleted, a new snapshot frees the space of the previous one.
        let newest_bytes = self.replica.state().newest_snapshot().map_or(0, |newest| newest.file.len);
        let has_state_shrunk = is_short && newest_bytes > files.state.used_bytes + LOW_SPACE_SNAPSHOT_AFTER_BYTES;
        let is_due = has_state_shrunk
            || applied.saturating_sub(snapshot_index) >= entries_due
            || self.replica.storage.log.bytes_after(snapshot_index) >= bytes_due;
        if is_short && let Err(error) = self.replica.state().snapshots().retain_newest() {
            tracing::warn!(%error, "the older snapshot cannot be removed to free space");
        }
        if is_due
            && applied > snapshot_index
            && let Err(error) = self.replica.raft.trigger().snapshot().await
        {
            tracing::warn!(%error, "snapshot not started");
        }
    }

    /// Purges the log to its limits in entries and in bytes, but never beyond the snapshot. openraft's own purge does not suffice: it
    /// counts only entries, however large they are, and keeps those that are on their way to a slow follower. A follower that is behind the
    /// kept part of the log receives a snapshot.
    async fn purge_if_due(&self, now: &RaftMetrics<TypeConfig>, files: &StorageUsage) {
        let snapshot_index = now.snapshot.map_or(0, |id| id.index);
        // Restoring a large state takes long, and afterwards the follower needs the log of that time.
        let bytes_kept = self.replica.settings.keep_bytes.max(files.state.used_bytes);
        let is_short_of_space = self.replica.space.is_short_of_space();
        let bytes_for_followers =
            if is_short_of_space { LOW_SPACE_LOG_RETAIN_BYTES.min(bytes_kept) } else { bytes_kept };
        let by_bytes = self.replica.storage.log.purge_index_to_fit(bytes_for_followers).min(snapshot_index);
        let by_entries = snapshot_index.saturating_sub(self.replica.settings.keep_entries);
        let upto = if is_short_of_space { snapshot_index } else { by_entries.max(by_bytes) };
        debug_assert!(upto <= snapshot_index, "the log is purged only as far as a snapshot has it");
        let purged = now.purged.map_or(0, |id| id.index);
        if upto > purged
            && let Err(error) = self.replica.raft.trigger().purge_log(upto).await
        {
            tracing::warn!(%error, "the log was not purged");
        }
        // Entries beyond the limit in bytes are no longer sent, so that a slow follower cannot delay their purge.
        self.replica.pool.set_pending_purge_index(by_bytes);
        self.replica.pool.disk_states().set_purged_index(purged.max(by_bytes));
    }
}
