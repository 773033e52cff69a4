//! Opens the log and starts the thread that writes it.

use super::config::LogConfig;
use super::disk;
use super::shared::Shared;
use super::store::{LogReader, LogStore};
use super::writer::LogWriter;
use crate::durable;
use crate::metrics::StorageMetrics;
use crate::raft_types::LogId;
use crate::storage::identity::Identity;
use crate::storage::open_error::{OpenError, failed};
use std::sync::{Arc, mpsc};

/// Operations that may wait for the log writer: far more than openraft has in flight.
const LOG_QUEUE: usize = 16_384;

/// The opened log of a node, and the facts that were read from it.
pub(in crate::storage) struct OpenedLog {
    pub(in crate::storage) store: LogStore,
    pub(in crate::storage) identity: Option<Identity>,
    pub(in crate::storage) purged: Option<LogId>,
    pub(in crate::storage) last: Option<LogId>,
    /// The number of entries that were checked.
    pub(in crate::storage) entries: u64,
}

pub(in crate::storage) fn open(config: LogConfig, metrics: StorageMetrics) -> Result<OpenedLog, OpenError> {
    let path = config.path.clone();
    durable::private_dir(&path).map_err(failed("make directory", &path))?;
    let (tail_bytes_max, payload_bytes_max) = (config.tail_bytes_max, config.payload_bytes_max);
    let (log, reader, opened) = disk::open(config, &metrics)?;
    let (identity, entries) = (opened.identity.clone(), opened.entries);
    let (purged, last) = (opened.last_purged, opened.end());
    let shared = Arc::new(Shared::new(opened, tail_bytes_max, metrics));
    if let Some(reader) = reader {
        shared.set_reader(reader);
    }
    let (queue, ops) = mpsc::sync_channel(LOG_QUEUE);
    let writer = LogWriter::new(log, Arc::clone(&shared), ops);
    std::thread::Builder::new()
        .name("log-writer".to_owned())
        .spawn(move || writer.run())
        .map_err(failed("start the log writer of", &path))?;
    let reader = LogReader { shared: Arc::clone(&shared), payload_bytes_max };
    Ok(OpenedLog { store: LogStore { shared, queue, reader }, identity, purged, last, entries })
}
