//! Opens the log and starts the thread that writes it.

use super::config::LogConfig;
use super::disk;
use super::inspect::check_readable;
use super::shared::SharedLog;
use super::store::{LogReader, LogStore};
use super::writer::LogWriter;
use crate::durable;
use crate::metrics::StorageMetrics;
use crate::raft_types::LogId;
use crate::storage::identity::Identity;
use crate::storage::open_error::{OpenError, file_error};
use std::sync::{Arc, mpsc};

/// Operations that may wait for the log writer: far more than openraft has in flight.
const WRITER_QUEUE_OPS_MAX: usize = 16_384;

/// The opened log of a node, and the facts that were read from it.
pub(in crate::storage) struct OpenedLog {
    pub(in crate::storage) store: LogStore,
    pub(in crate::storage) identity: Option<Identity>,
    pub(in crate::storage) last_purged: Option<LogId>,
    pub(in crate::storage) last: Option<LogId>,
    /// The number of entries that were checked.
    pub(in crate::storage) verified_entries: u64,
}

pub(in crate::storage) fn open(config: LogConfig, metrics: StorageMetrics) -> Result<OpenedLog, OpenError> {
    let path = config.path.clone();
    durable::ensure_private_dir(&path).map_err(file_error("make directory", &path))?;
    check_readable(&path)?;
    let tail_bytes_max = config.tail_bytes_max;
    let payload_bytes_max = config.payload_bytes_max;
    let (log, disk_reader, summary) = disk::open(config, &metrics)?;
    let identity = summary.identity.clone();
    let verified_entries = summary.entry_count;
    let last_purged = summary.last_purged;
    let last = summary.last_or_purged_id();
    let shared = Arc::new(SharedLog::new(summary, tail_bytes_max, metrics));
    if let Some(disk_reader) = disk_reader {
        shared.set_reader(disk_reader);
    }
    let (writer_queue, ops) = mpsc::sync_channel(WRITER_QUEUE_OPS_MAX);
    let writer = LogWriter::new(log, Arc::clone(&shared), ops);
    std::thread::Builder::new()
        .name("log-writer".to_owned())
        .spawn(move || writer.run())
        .map_err(file_error("start the log writer of", &path))?;
    let reader = LogReader { shared: Arc::clone(&shared), payload_bytes_max };
    Ok(OpenedLog { store: LogStore { shared, writer_queue, reader }, identity, last_purged, last, verified_entries })
}
