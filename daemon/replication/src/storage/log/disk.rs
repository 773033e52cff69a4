//! Opens the log on disk, and creates it with the first write.

use super::change::{Change, WriterStatus};
use super::config::LogConfig;
use super::convert;
use super::downgrade_guard;
use super::lmdb;
use super::segments::{self, SegmentLog, SegmentReader, Segments};
use super::summary::LogSummary;
use crate::metrics::StorageMetrics;
use crate::storage::open_error::{OpenError, damaged};
use std::io;

/// The writing side of the log.
pub(super) enum DiskLog {
    /// The log was never written.
    New(LogConfig),
    Open(SegmentLog),
}

/// Opens the log of this node and reads all of it. If there is no log, the first write creates it, so that a host that becomes no member has
/// none.
pub(super) fn open(
    config: LogConfig,
    metrics: &StorageMetrics,
) -> Result<(DiskLog, Option<SegmentReader>, LogSummary), OpenError> {
    let place = segments::directory(&config.path);
    if let Some(note) = downgrade_guard::newer_version_note(&config.path.join(lmdb::DATA)) {
        return Err(OpenError::Newer { path: config.path, note });
    }
    if downgrade_guard::exists(&config.path.join(lmdb::DATA)) && !segments::has_files(&config.path) {
        return Err(damaged(&place, "its files are missing; if they were moved, restore them"));
    }
    if !segments::exists(&config.path) && lmdb::exists(&config.path) {
        convert::convert(&config, metrics)?;
    }
    if segments::exists(&config.path) {
        let Segments { log, reader, opened } = segments::open(&place, config.prealloc_bytes, Some(metrics))?;
        if !opened.is_unused() {
            convert::write_downgrade_guard(&config.path)?;
            return Ok((DiskLog::Open(log), Some(reader), opened));
        }
        drop((log, reader));
        // The note is removed first: a note without a log would mean that the log was lost.
        lmdb::remove(&config.path)?;
        segments::remove(&config.path)?;
    }
    Ok((DiskLog::New(config), None, LogSummary::default()))
}

impl DiskLog {
    /// Makes all changes durable, in order. Returns the reader of a log that the first write has created. After an error the node must stop:
    /// which changes are on disk is known only after the log was opened again.
    pub(super) fn write(&mut self, changes: &[Change], thread: &WriterStatus) -> io::Result<Option<SegmentReader>> {
        match self {
            DiskLog::Open(log) => log.write(changes, thread).map(|()| None),
            DiskLog::New(_) if matches!(changes, [Change::Close]) => Ok(None),
            DiskLog::New(config) => {
                let made = segments::open(&segments::directory(&config.path), config.prealloc_bytes, None);
                let Segments { mut log, reader, .. } = made.map_err(io::Error::other)?;
                convert::write_downgrade_guard(&config.path).map_err(io::Error::other)?;
                log.write(changes, thread)?;
                *self = DiskLog::Open(log);
                Ok(Some(reader))
            }
        }
    }
}
