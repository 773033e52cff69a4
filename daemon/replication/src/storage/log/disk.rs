//! Opens the log on disk, and creates it with the first write.

use super::change::{LogChange, WriterStatus};
use super::config::LogConfig;
use super::convert;
use super::downgrade_guard;
use super::lmdb;
use super::segments::{self, OpenedSegments, SegmentLog, SegmentReader};
use super::summary::LogSummary;
use crate::metrics::StorageMetrics;
use crate::storage::open_error::{OpenError, damaged_log_error};
use std::io;

/// The writing side of the log.
pub(super) enum DiskLog {
    /// The log was never written.
    NotCreated(LogConfig),
    Open(SegmentLog),
}

/// Opens the log of this node and reads all of it. An LMDB log is converted to segments first, and a log that was never used is removed. If
/// there is no log, the first write creates it, so that a host that never becomes a member has none.
pub(super) fn open(
    config: LogConfig,
    metrics: &StorageMetrics,
) -> Result<(DiskLog, Option<SegmentReader>, LogSummary), OpenError> {
    let place = segments::segments_dir(&config.path);
    if let Some(writer_message) = downgrade_guard::newer_version_message(&config.path.join(lmdb::DATA_FILE)) {
        return Err(OpenError::NewerVersion { path: config.path, writer_message });
    }
    if downgrade_guard::exists(&config.path.join(lmdb::DATA_FILE)) && !segments::has_files(&config.path) {
        return Err(damaged_log_error(&place, "its files are missing; if they were moved, restore them"));
    }
    if !segments::exists(&config.path) && lmdb::exists(&config.path) {
        convert::convert_lmdb_to_segments(&config, metrics)?;
    }
    if segments::exists(&config.path) {
        let OpenedSegments { log, reader, summary } = segments::open(&place, config.prealloc_bytes, Some(metrics))?;
        if !summary.is_unused() {
            convert::write_downgrade_guard(&config.path)?;
            return Ok((DiskLog::Open(log), Some(reader), summary));
        }
        drop((log, reader));
        // The downgrade guard, which has the name of the LMDB file, is removed first: a guard without a log means that the log was lost.
        lmdb::remove(&config.path)?;
        segments::remove(&config.path)?;
    }
    Ok((DiskLog::NotCreated(config), None, LogSummary::default()))
}

impl DiskLog {
    /// Makes all changes durable, in order. Returns the reader of a log that the first write has created. After an error the node must stop:
    /// which changes are on disk is known only after the log was opened again.
    pub(super) fn write(&mut self, changes: &[LogChange], thread: &WriterStatus) -> io::Result<Option<SegmentReader>> {
        match self {
            DiskLog::Open(log) => log.write(changes, thread).map(|()| None),
            DiskLog::NotCreated(_) if matches!(changes, [LogChange::Close]) => Ok(None),
            DiskLog::NotCreated(config) => {
                let made = segments::open(&segments::segments_dir(&config.path), config.prealloc_bytes, None);
                let OpenedSegments { mut log, reader, .. } = made.map_err(io::Error::other)?;
                convert::write_downgrade_guard(&config.path).map_err(io::Error::other)?;
                log.write(changes, thread)?;
                *self = DiskLog::Open(log);
                Ok(Some(reader))
            }
        }
    }
}
