//! The log in segment files. It stores openraft's changes as records of `konsul-log`.

use super::change::{LogChange, WriterStatus};
use super::record::{membership_in, parse_record, put_record};
use super::sizes::LogSizes;
use super::summary::{LogSummary, committed_in_log};
use crate::durable;
use crate::metrics::StorageMetrics;
use crate::raft_types::{Entry, LogId};
use crate::storage::codec;
use crate::storage::env::FileSpaceUsage;
use crate::storage::identity::Identity;
use crate::storage::open_error::{OpenError, damaged_log_error, file_error};
use crate::telemetry::chain;
use konsul_api::number::to_u64;
use konsul_log::{Batch, Directory, EntryPosition, Log, LogMetadata, Options, Reader, SegmentPreparer, WriteError};
use konsul_state::DecodeError;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The numbers under which the log stores single values.
const VOTE_KEY: u8 = 0;
const IDENTITY_KEY: u8 = 1;

/// The limits of the segment size, whatever the configured bytes to write ahead of use.
const SEGMENT_BYTES_MIN: u64 = 512 << 10;
const SEGMENT_BYTES_MAX: u64 = 32 << 20;
/// The segment size if no space is to be written ahead of use.
const SEGMENT_BYTES_NO_PREALLOC: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 4 << 10;

/// Interval at which a writer without disk space tries again.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the directory of the segments, which is below that of the log.
pub(super) fn segments_dir(path: &Path) -> PathBuf {
    path.join("log")
}

pub(super) fn exists(path: &Path) -> bool {
    segments_dir(path).exists()
}

/// Whether the directory has at least one segment.
pub(super) fn has_files(path: &Path) -> bool {
    let files = std::fs::read_dir(segments_dir(path)).into_iter().flatten().flatten();
    files.map(|file| file.path()).any(|file| file.extension().is_some_and(|extension| extension == "wal"))
}

pub(super) fn remove(path: &Path) -> Result<(), OpenError> {
    let directory = segments_dir(path);
    std::fs::remove_dir_all(&directory).map_err(file_error("remove", &directory))
}

/// The writing side of the log.
pub(super) struct SegmentLog {
    log: Log<Directory>,
    batch: Batch,
    /// Whether no entry was ever appended or purged.
    is_new: bool,
    /// Present until the first write, which starts the preparer's thread.
    preparer: Option<SegmentPreparer<Directory>>,
}

/// The reading side of the log.
pub(super) struct SegmentReader(Reader<Directory>);

/// An open log.
pub(super) struct OpenedSegments {
    pub(super) log: SegmentLog,
    pub(super) reader: SegmentReader,
    pub(super) summary: LogSummary,
}

/// Halves the bytes that are written ahead of use: one segment is in use while the next one is ready.
fn segment_options(ahead_bytes: u64) -> Options {
    let segment_bytes = if ahead_bytes == 0 {
        SEGMENT_BYTES_NO_PREALLOC
    } else {
        (ahead_bytes / 2).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX).next_multiple_of(BLOCK_BYTES)
    };
    Options { segment_bytes, ..Options::default() }
}

/// Opens the log whose files are in this directory, or creates it.
pub(super) fn open(
    path: &Path,
    ahead_bytes: u64,
    metrics: Option<&StorageMetrics>,
) -> Result<OpenedSegments, OpenError> {
    durable::ensure_private_dir(path).map_err(file_error("make directory", path))?;
    if let Some(parent) = path.parent() {
        durable::sync_dir(parent).map_err(|error| file_error("sync", parent)(io::Error::other(error)))?;
    }
    let directory = Directory::open(path).map_err(file_error("open", path))?;
    let mut recovering = metrics.map(|metrics| metrics.begin_recovery(dir_size_bytes(path)));
    let progress = |bytes| recovering.iter_mut().for_each(|recovering| recovering.advance(bytes));
    let opened = konsul_log::OpenedLog::open(directory, segment_options(ahead_bytes), rand::random(), progress);
    let konsul_log::OpenedLog { log, reader, preparer, state, had_torn_tail } =
        opened.map_err(|error| match error {
            konsul_log::OpenError::Damaged { why } => damaged_log_error(path, why),
            source @ (konsul_log::OpenError::Disk { .. } | konsul_log::OpenError::NewerVersion { .. }) => {
                OpenError::LogSegments { path: path.to_owned(), source }
            }
        })?;
    if had_torn_tail {
        if let Some(metrics) = metrics {
            metrics.log.torn_writes.inc();
        }
        tracing::info!("the log ended with an unfinished write, which was never acknowledged");
    }
    let summary = read_summary(&state, &reader).map_err(|why| damaged_log_error(path, why))?;
    let log = SegmentLog {
        log,
        batch: Batch::new(),
        is_new: summary.last_or_purged_id().is_none(),
        preparer: Some(preparer),
    };
    Ok(OpenedSegments { log, reader: SegmentReader(reader), summary })
}

/// Starts the thread that prepares segments until the log is closed.
fn spawn_preparer(preparer: SegmentPreparer<Directory>) -> io::Result<()> {
    let report = |error: io::Error| tracing::warn!(%error, "cannot prepare the next segment of the log");
    let thread = std::thread::Builder::new().name("log-preparer".to_owned());
    thread.spawn(move || preparer.run(report)).map(drop)
}

fn dir_size_bytes(path: &Path) -> u64 {
    let files = std::fs::read_dir(path).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

fn first_index_of(state: &LogMetadata) -> u64 {
    state.purged.as_ref().map_or(0, |purged| purged.index + 1)
}

/// Returns the identity of the node that this log belongs to.
pub(super) fn identity_of(state: &LogMetadata) -> Result<Option<Identity>, DecodeError> {
    state.value_slot(IDENTITY_KEY).map(Identity::decode).transpose()
}

/// Decodes the metadata of the log, and reads its records for their sizes, the last log id and the last membership. The error describes the
/// damage.
fn read_summary(state: &LogMetadata, reader: &Reader<Directory>) -> Result<LogSummary, String> {
    let in_field = |name: &'static str| move |error: DecodeError| format!("{name}: {error}");
    let decode_position = |position: &Option<EntryPosition>| {
        let named = position.as_ref().filter(|position| !position.id.is_empty());
        named.map(|position| codec::decode_versioned(&position.id, codec::read_log_id)).transpose()
    };
    let vote = state
        .value_slot(VOTE_KEY)
        .map(|bytes| codec::decode_versioned(bytes, codec::read_vote))
        .transpose()
        .map_err(in_field("vote"))?;
    let committed = decode_position(&state.committed).map_err(in_field("commit index"))?;
    let last_purged = decode_position(&state.purged).map_err(in_field("purged index"))?;
    let identity = identity_of(state).map_err(in_field("identity"))?;

    // The checksum of every batch was correct. The callback cannot fail, so errors are kept in `last` and `membership` until it ends.
    let mut sizes = LogSizes::default();
    let mut last = None;
    let mut membership = Ok(None);
    let read = reader.read(first_index_of(state), u64::MAX, |index, record| {
        sizes.push(index, to_u64(record.len()));
        if let Some(found) = membership_in(index, record).transpose()
            && membership.is_ok()
        {
            membership = found.map(Some);
        }
        if index + 1 == state.next_index {
            last = Some(parse_record(index, record).map(|entry| entry.log_id));
        }
        ControlFlow::Continue(())
    });
    read.map_err(|error| chain(&error))?;
    let last = last.transpose().map_err(|error| chain(&error))?;
    let membership = membership.map_err(|error| chain(&error))?;
    let entry_count = state.next_index - first_index_of(state);
    let mut summary = LogSummary { vote, committed, last_purged, last, membership, sizes, identity, entry_count };
    summary.committed = committed_in_log(summary.committed, summary.last_or_purged_id());
    Ok(summary)
}

fn position_of(id: &LogId) -> EntryPosition {
    EntryPosition { index: id.index, id: codec::put_versioned(|out| codec::put_log_id(out, id)) }
}

impl SegmentLog {
    /// Returns a log that creates its segments when it needs them, not ahead of time.
    pub(super) fn without_preparer(self) -> SegmentLog {
        SegmentLog { preparer: None, ..self }
    }

    pub(super) fn write(&mut self, changes: &[LogChange], thread: &WriterStatus) -> io::Result<()> {
        if let Some(preparer) = self.preparer.take() {
            spawn_preparer(preparer)?;
        }
        changes.iter().for_each(|change| self.add_to_batch(change));
        thread.progress.track_disk_io(|| self.flush(thread))?;
        debug_assert!(self.batch.is_empty(), "a change of the log is acknowledged only after its flush");
        let usage = self.log.disk_usage();
        let metrics = &thread.metrics.log;
        metrics.segments.set(to_u64(usage.segments_in_use + usage.prepared_segments));
        metrics.segments_prepared_late.set(usage.segments_prepared_late);
        Ok(())
    }

    fn add_to_batch(&mut self, change: &LogChange) {
        match change {
            LogChange::Append(entries) => {
                self.set_first_index(entries);
                for entry in entries {
                    self.batch.append_entry(entry.log_id.index, |out| put_record(out, entry));
                }
            }
            LogChange::Vote(vote) => {
                self.batch.set_value_slot(VOTE_KEY, &codec::put_versioned(|out| codec::put_vote(out, vote)))
            }
            LogChange::Truncate(after) => self.batch.truncate(after.map_or(0, |id| id.index + 1)),
            LogChange::Purge(upto) => {
                self.is_new = false;
                self.batch.purge(&position_of(upto));
            }
            LogChange::Committed(upto) => self.batch.mark_committed(&position_of(upto)),
            LogChange::Identity(identity) => self.batch.set_value_slot(IDENTITY_KEY, identity),
            LogChange::Close => self.batch.mark_log_closed(),
        }
    }

    /// Allows a log to begin after index 0, as in openraft's own tests. The indexes before it then count as purged, without a log id.
    fn set_first_index(&mut self, entries: &[Entry]) {
        if !self.is_new {
            return;
        }
        let Some(first) = entries.first() else { return };
        if let Some(before) = first.log_id.index.checked_sub(1) {
            self.batch.purge(&EntryPosition { index: before, id: Vec::new() });
        }
        self.is_new = false;
    }

    /// Writes the batch. While the disk is full, retries until there is space or the log closes. The node is read-only long before, so this
    /// concerns only the last few bytes, such as a vote.
    fn flush(&mut self, thread: &WriterStatus) -> io::Result<()> {
        loop {
            let error = match self.log.write(&mut self.batch) {
                Ok(()) => break,
                Err(WriteError::OutcomeUnknown { source }) => return Err(source),
                Err(error @ WriteError::DiskFull { .. }) => error,
            };
            if thread.is_closing() {
                return Err(io::Error::other(error));
            }
            if !thread.waits_for_space() {
                tracing::error!(error = %chain(&error), "the raft log waits for space on the disk");
                thread.set_waits_for_space(true);
            }
            std::thread::sleep(SPACE_POLL_INTERVAL);
            thread.progress.record_retry();
        }
        thread.set_waits_for_space(false);
        Ok(())
    }
}

impl SegmentReader {
    pub(super) fn read(&self, start: u64, end: u64, each: &mut dyn FnMut(Entry) -> ControlFlow<()>) -> io::Result<()> {
        let mut record_error = None;
        // Purged entries are skipped.
        let start = self.0.first_index().map_or(start, |first| first.max(start));
        let read = self.0.read(start, end, |index, record| match parse_record(index, record) {
            Ok(entry) => each(entry),
            Err(error) => {
                record_error = Some(error);
                ControlFlow::Break(())
            }
        });
        read.map_err(io::Error::other)?;
        record_error.map_or(Ok(()), |error| Err(error.into()))
    }

    pub(super) fn file_use(&self) -> FileSpaceUsage {
        let usage = self.0.disk_usage();
        FileSpaceUsage {
            used_bytes: usage.total_bytes.saturating_sub(usage.appendable_bytes),
            free_bytes: usage.appendable_bytes,
        }
    }
}
