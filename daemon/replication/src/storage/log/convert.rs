//! Moves an LMDB log into segments, which all binaries since 0.2.0 read.
//!
//! A crash is safe at every step: the copy is written beside the log, and one rename puts it in place. From then on the copy is the log.

use super::change::{LogChange, WriterStatus};
use super::config::LogConfig;
use super::lmdb::{self, DATA_FILE, LmdbReader};
use super::summary::LogSummary;
use super::{downgrade_guard, segments, tail};
use crate::durable;
use crate::metrics::StorageMetrics;
use crate::storage::open_error::{OpenError, file_error};
use std::io;
use std::ops::ControlFlow;
use std::path::Path;

/// Bytes of the entries in one write.
const COPY_BATCH_BYTES: usize = 4 << 20;

/// Writes the note in place of the environment, if it is not there yet.
pub(super) fn write_downgrade_guard(path: &Path) -> Result<(), OpenError> {
    let file = path.join(DATA_FILE);
    if downgrade_guard::exists(&file) {
        return Ok(());
    }
    lmdb::remove(path)?;
    durable::write(&file, downgrade_guard::GUARD_TEXT.as_bytes())
        .map_err(|error| file_error("write", &file)(io::Error::other(error)))
}

/// Moves the LMDB log into segments. The disk needs space for both.
pub(super) fn convert_lmdb_to_segments(config: &LogConfig, metrics: &StorageMetrics) -> Result<(), OpenError> {
    let path = &config.path;
    let place = path.join("log.tmp");
    let found = lmdb::open(path, Some(metrics))?;
    let Some((reader, opened)) = found.filter(|(_, opened)| !opened.is_unused()) else { return lmdb::remove(path) };
    // An interrupted start may have left an incomplete copy.
    remove_copy(&place)?;
    let written = write_copy(&place, config, &reader, &opened, metrics);
    reader.close();
    if let Err(error) = written {
        remove_copy(&place)?;
        let needed_bytes = std::fs::metadata(path.join(DATA_FILE)).map_or(0, |file| file.len());
        return Err(OpenError::ConvertLmdbLog { path: path.clone(), needed_bytes, source: Box::new(error) });
    }
    durable::rename(&place, &segments::segments_dir(path))
        .map_err(|error| file_error("rename", &place)(io::Error::other(error)))?;
    tracing::info!("the raft log was converted to segment files");
    Ok(())
}

fn remove_copy(copy: &Path) -> Result<(), OpenError> {
    match std::fs::remove_dir_all(copy) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("remove", copy)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn write_copy(
    place: &Path,
    config: &LogConfig,
    from: &LmdbReader,
    opened: &LogSummary,
    metrics: &StorageMetrics,
) -> Result<(), OpenError> {
    let mut log = segments::open(place, config.prealloc_bytes, None)?.log.without_preparer();
    let thread = WriterStatus::new(metrics.clone());
    // A full disk is an error here; the writer does not wait for space.
    thread.set_closing();
    let mut write = |changes: &[LogChange]| log.write(changes, &thread).map_err(file_error("write", place));

    let mut changes: Vec<LogChange> = opened.last_purged.into_iter().map(LogChange::Purge).collect();
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut written = Ok(());
    let read = from.read(opened.first_index(), u64::MAX, &mut |entry| {
        bytes += tail::memory_bytes(&entry);
        entries.push(entry);
        if bytes < COPY_BATCH_BYTES {
            return ControlFlow::Continue(());
        }
        bytes = 0;
        changes.push(LogChange::Append(std::mem::take(&mut entries)));
        written = write(&changes);
        changes.clear();
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    read.map_err(file_error("read the log in", &config.path))?;
    written?;
    changes.push(LogChange::Append(entries));
    changes.extend(opened.vote.map(LogChange::Vote));
    changes.extend(opened.committed.map(LogChange::Committed));
    changes.extend(opened.identity.as_ref().map(|identity| LogChange::Identity(identity.encode())));
    changes.push(LogChange::Close);
    write(&changes)
}
