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
use crate::raft_types::Entry;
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

/// Moves the LMDB log into segments. The disk needs space for both. An unused LMDB log is only removed.
pub(super) fn convert_lmdb_to_segments(config: &LogConfig, metrics: &StorageMetrics) -> Result<(), OpenError> {
    let path = &config.path;
    let copy_dir = path.join("log.tmp");
    let found = lmdb::open(path, Some(metrics))?;
    let Some((reader, opened)) = found.filter(|(_, opened)| !opened.is_unused()) else { return lmdb::remove(path) };
    // An interrupted start may have left an incomplete copy.
    remove_copy(&copy_dir)?;
    let written = write_copy(&copy_dir, config, &reader, &opened, metrics);
    reader.close();
    if let Err(error) = written {
        remove_copy(&copy_dir)?;
        let needed_bytes = std::fs::metadata(path.join(DATA_FILE)).map_or(0, |file| file.len());
        return Err(OpenError::ConvertLmdbLog { path: path.clone(), needed_bytes, source: Box::new(error) });
    }
    durable::rename(&copy_dir, &segments::segments_dir(path))
        .map_err(|error| file_error("rename", &copy_dir)(io::Error::other(error)))?;
    tracing::info!("the raft log was converted to segment files");
    Ok(())
}

fn remove_copy(copy: &Path) -> Result<(), OpenError> {
    match std::fs::remove_dir_all(copy) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error("remove", copy)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Copies the LMDB log into segments in the directory `place`: the purged position, then the entries, then the vote, the commit index and
/// the identity.
fn write_copy(
    place: &Path,
    config: &LogConfig,
    from: &LmdbReader,
    summary: &LogSummary,
    metrics: &StorageMetrics,
) -> Result<(), OpenError> {
    let mut log = segments::open(place, config.prealloc_bytes, None)?.log.without_preparer();
    let writer_status = WriterStatus::new(metrics.clone());
    // A full disk is an error here; the writer does not wait for space.
    writer_status.set_closing();
    let mut write = |changes: &[LogChange]| log.write(changes, &writer_status).map_err(file_error("write", place));

    let mut changes: Vec<LogChange> = summary.last_purged.into_iter().map(LogChange::Purge).collect();
    let last_entries = for_each_full_batch(from, &config.path, summary.first_index(), |entries| {
        changes.push(LogChange::Append(entries));
        write(&std::mem::take(&mut changes))
    })?;
    changes.push(LogChange::Append(last_entries));
    changes.extend(summary.vote.map(LogChange::Vote));
    changes.extend(summary.committed.map(LogChange::Committed));
    changes.extend(summary.identity.as_ref().map(|identity| LogChange::Identity(identity.encode())));
    changes.push(LogChange::Close);
    write(&changes)
}

/// Reads the log in `path` from index `start` on, and passes each batch that reaches [`COPY_BATCH_BYTES`] to `write_batch`. Returns the
/// entries after the last full batch.
fn for_each_full_batch(
    from: &LmdbReader,
    path: &Path,
    start: u64,
    mut write_batch: impl FnMut(Vec<Entry>) -> Result<(), OpenError>,
) -> Result<Vec<Entry>, OpenError> {
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    let mut write_result = Ok(());
    let read_result = from.read(start, u64::MAX, &mut |entry| {
        batch_bytes += tail::memory_bytes(&entry);
        batch.push(entry);
        if batch_bytes >= COPY_BATCH_BYTES {
            batch_bytes = 0;
            write_result = write_batch(std::mem::take(&mut batch));
        }
        if write_result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    read_result.map_err(file_error("read the log in", path))?;
    write_result?;
    Ok(batch)
}
