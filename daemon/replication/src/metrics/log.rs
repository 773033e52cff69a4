//! The files of the raft log.

use super::{Gauge, group_size_histogram, register_default, register_metric};
use prometheus_client::metrics::{counter::Counter, histogram::Histogram};
use prometheus_client::registry::Registry;

/// Metrics of the log on disk, except for its flushes.
#[derive(Debug, Clone)]
pub struct LogMetrics {
    /// Entries that were written with one flush.
    pub entries_per_batch: Histogram,
    /// Files of the log, prepared ones included.
    pub segments: Gauge,
    /// Files that had to be made while a write waited, since the start.
    pub segments_prepared_late: Gauge,
    /// Ends that a stop of the machine left unfinished.
    pub torn_writes: Counter,
}

impl LogMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> LogMetrics {
        LogMetrics {
            entries_per_batch: register_metric(registry, group_size_histogram(), "raft_log_batch_entries", "Log entries in one flush; it rises with the number of simultaneous writers"),
            segments: register_default(registry, "raft_log_segments", "Files of the log; 0: the node is in no cluster yet"),
            segments_prepared_late: register_default(registry, "raft_log_late_segments", "Files of the log that were not ready when a write needed them, since the start; a steady rise means that the disk is slow or full"),
            torn_writes: register_default(registry, "raft_log_torn", "Starts that found an unfinished write at the end of the log, as after a power failure; no data is lost"),
        }
    }
}
