//! Flushes, sizes, snapshots, and the space that is left.

use super::{
    CommitLatency, Gauge, HistogramFamily, LogMetrics, OneLabel, RaftMetrics, SecondsGauge, TwoLabels,
    flush_seconds_histogram, register_default, register_metric, snapshot_seconds_histogram,
};
use prometheus_client::metrics::{counter::Counter, family::Family, histogram::Histogram};
use prometheus_client::registry::Registry;
use std::time::Duration;

/// Metrics of the disk.
#[derive(Debug, Clone)]
pub struct StorageMetrics {
    /// Seconds of one durable commit of the log.
    pub log_fsync_seconds: Histogram,
    pub log: LogMetrics,
    /// How long the leader's log takes to a majority.
    pub commit_latency: CommitLatency,
    /// Seconds of one commit of the state.
    pub store_commit_seconds: Histogram,
    pub log_size_bytes: Gauge,
    pub snapshot_damaged: Counter,
    pub map_bytes: Gauge,
    pub map_used_bytes: Gauge,
    /// Pages of the two files that hold nothing and are used before the files grow.
    pub log_free_pages: Gauge,
    pub state_free_pages: Gauge,
    /// The most views of the state at a time.
    pub peak_readers: Gauge,
    /// Free on the file system of the data directory.
    pub free_bytes: Gauge,
    pub read_only: Gauge,
    pub kv_keys: Gauge,
    pub snapshots: SnapshotMetrics,
    recovery_read_bytes: Gauge,
    recovery_total_bytes: Gauge,
}

/// Finished snapshot operations; counted by the part that runs them.
#[derive(Debug, Clone)]
pub struct SnapshotMetrics {
    finished_operations: Family<TwoLabels, Counter>,
    duration_seconds: HistogramFamily<OneLabel>,
    last_restore_seconds: SecondsGauge,
}

label! {
    /// An operation on a snapshot.
    pub enum SnapshotOp {
        /// Made from the state.
        Build => "build",
        /// Sent to a peer.
        Send => "send",
        /// Made the state: one that was received, or at start this node's own.
        Install => "install",
    }
}

/// A recovery under way; dropped, it is over, whatever came of it.
#[derive(Debug)]
pub struct RecoveryProgress {
    read_bytes: Gauge,
    remaining_bytes: u64,
}

impl RecoveryProgress {
    /// So many more bytes were read.
    pub fn advance(&mut self, bytes: u64) {
        let bytes = bytes.min(self.remaining_bytes);
        self.remaining_bytes -= bytes;
        self.read_bytes.inc_by(bytes);
    }
}

impl Drop for RecoveryProgress {
    fn drop(&mut self) {
        self.read_bytes.inc_by(self.remaining_bytes);
    }
}

impl SnapshotMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> SnapshotMetrics {
        let snapshots = SnapshotMetrics {
            finished_operations: register_default(registry, "raft_snapshots", "Snapshots by operation and result; a steady rise of install means a node that cannot catch up from the log"),
            duration_seconds: register_metric(registry, Family::new_with_constructor(snapshot_seconds_histogram), "raft_snapshot_duration_seconds", "Time of one snapshot operation"),
            last_restore_seconds: register_default(registry, "raft_snapshot_last_restore_seconds", "Duration of the last restore from a snapshot; 0: none since the start. Above raft_log_oldest_age_seconds of the leader, the log is purged faster than a node can restore"),
        };
        for op in SnapshotOp::ALL {
            // From the start: a series that appears with its first failure hides that failure from `rate`.
            for result in ["ok", "failed"] {
                drop(snapshots.finished_operations.get_or_create(&[("op", op.word()), ("result", result)]));
            }
        }
        snapshots
    }

    /// Counts one finished operation and how long it took.
    pub fn record_operation(&self, op: SnapshotOp, ok: bool, took: Duration) {
        let result = if ok { "ok" } else { "failed" };
        self.finished_operations.get_or_create(&[("op", op.word()), ("result", result)]).inc();
        self.duration_seconds.get_or_create(&[("op", op.word())]).observe(took.as_secs_f64());
        if ok && matches!(op, SnapshotOp::Install) {
            self.last_restore_seconds.set(took.as_secs_f64());
        }
    }
}

impl Default for StorageMetrics {
    fn default() -> StorageMetrics {
        let commits = RaftMetrics::new(&mut Registry::default()).commit_latency;
        StorageMetrics::new(&mut Registry::default(), commits)
    }
}

impl StorageMetrics {
    /// Creates and registers the metrics.
    #[rustfmt::skip]
    pub fn new(registry: &mut Registry, commit_latency: CommitLatency) -> StorageMetrics {
        let free_pages: Family<OneLabel, Gauge> = register_default(registry, "store_free_pages", "Free pages of 4 KiB inside the files of log and state, which are reused before a file grows; many for a long time mean that much was deleted, or that a read stays open");
        StorageMetrics {
            log_fsync_seconds: register_metric(registry, flush_seconds_histogram(), "raft_log_fsync_seconds", "Time of one flush of the log; above 0.1 s the leader may lose its lease"),
            log: LogMetrics::new(registry),
            commit_latency,
            store_commit_seconds: register_metric(registry, flush_seconds_histogram(), "store_commit_seconds", "Time of one commit of the state, which does not wait for the disk"),
            log_size_bytes: register_default(registry, "raft_log_size_bytes", "Bytes used by the log; a rise without end means that purging fails"),
            snapshot_damaged: register_default(registry, "raft_snapshot_damaged", "Snapshots with a wrong checksum; any rise means a failing disk"),
            map_bytes: register_default(registry, "store_map_bytes", "Size limit of the state, storage.map_size"),
            map_used_bytes: register_default(registry, "store_map_used_bytes", "Bytes that the state uses; shortly before the limit the cluster refuses new data: raise storage.map_size"),
            log_free_pages: free_pages.get_or_create_owned(&[("env", "log")]),
            state_free_pages: free_pages.get_or_create_owned(&[("env", "state")]),
            peak_readers: register_default(registry, "store_readers", "Highest number of simultaneous reads of the state; above 131,072, reads fail"),
            free_bytes: register_default(registry, "store_free_bytes", "Free bytes on the file system of the data directory; below storage.free_reserve the node refuses new data"),
            read_only: register_default(registry, "store_read_only", "1 while the node refuses new data because its disk or its state is full; deletes still work"),
            kv_keys: register_default(registry, "kv_keys", "Keys in the store"),
            snapshots: SnapshotMetrics::new(registry),
            recovery_read_bytes: register_default(registry, "store_recovery_read_bytes", "Bytes of them that were read; equal to store_recovery_bytes while no recovery is running"),
            recovery_total_bytes: register_default(registry, "store_recovery_bytes", "Bytes that recoveries and installed snapshots had to read since the start"),
        }
    }

    /// So many bytes are read from now on.
    pub fn begin_recovery(&self, bytes: u64) -> RecoveryProgress {
        self.recovery_total_bytes.inc_by(bytes);
        RecoveryProgress { read_bytes: self.recovery_read_bytes.clone(), remaining_bytes: bytes }
    }

    /// Bytes that were read, and that had to be, by all recoveries since the start.
    pub fn recovery_progress(&self) -> (u64, u64) {
        (self.recovery_read_bytes.get(), self.recovery_total_bytes.get())
    }
}
