//! Reads entries from disk, from any thread, while the log is written.

use crate::disk::{Disk, DiskFile};
use crate::format::{
    BATCH_HEADER_BYTES, RECORD_HEADER_BYTES, RecordKind, parse_batch_header, parse_record_header, record_length,
};
use crate::index::ReadStart;
use crate::log::{DiskUsage, SharedLog};
use crate::number::{to_u64, to_usize};
use crate::segment::Segment;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Read from the disk at a time, unless a record is longer.
const READ_WINDOW_BYTES: u64 = 128 << 10;

/// Reads a log. Cheap to clone.
pub struct Reader<D: Disk> {
    shared: Arc<SharedLog<D>>,
}

impl<D: Disk> Clone for Reader<D> {
    fn clone(&self) -> Reader<D> {
        Reader { shared: self.shared.clone() }
    }
}

/// Entries cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The disk refused.
    #[error("read segment {segment} of the log")]
    Disk {
        /// Its number.
        segment: u64,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Data that was valid when it was written or opened is damaged now.
    #[error("segment {segment} of the log is damaged at offset {offset}")]
    Damaged {
        /// Its number.
        segment: u64,
        /// In the file.
        offset: u64,
    },
}

impl<D: Disk> Reader<D> {
    pub(crate) fn new(shared: Arc<SharedLog<D>>) -> Reader<D> {
        Reader { shared }
    }

    /// The index of the oldest entry.
    pub fn first_index(&self) -> Option<u64> {
        self.shared.index().first_index()
    }

    /// Returns the disk space of the log.
    pub fn disk_usage(&self) -> DiskUsage {
        self.shared.disk_usage()
    }

    /// Shows the entries from `from` to before `to` that are durable, in order, until `each` breaks off. It ends early where
    /// the log ends. Entries carry checksums of their owner: the batch's is not compared again.
    pub fn read(
        &self,
        from: u64,
        to: u64,
        mut each: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        let mut next = from;
        while next < to {
            let Some(found) = self.shared.index().find(next) else { return Ok(()) };
            let last = found.last_index.min(to - 1);
            if visit_run_entries(&found, next, last, &mut each)?.is_break() {
                return Ok(());
            }
            next = last + 1;
        }
        Ok(())
    }
}

/// Calls `each` for the entries `from..=last` of one run. The scan begins at the seek point, and skips batch headers and other records.
fn visit_run_entries<F: DiskFile>(
    start: &ReadStart<F>,
    from: u64,
    last: u64,
    each: &mut impl FnMut(u64, &[u8]) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, ReadError> {
    let mut window = ReadWindow { segment: &start.segment, start_offset: 0, bytes: Vec::new() };
    let mut offset = start.seek_point.offset;
    let mut batch_end = start.seek_point.batch_end;
    let mut expected_index = start.seek_point.index;
    while expected_index <= last {
        if offset == batch_end {
            let (length, _) = parse_batch_header(window.get(offset, BATCH_HEADER_BYTES)?)
                .ok_or_else(|| window.damage_error(offset))?;
            batch_end = offset + to_u64(length);
            offset += to_u64(BATCH_HEADER_BYTES);
            continue;
        }
        let (kind, index, body_bytes) =
            parse_record_header(window.get(offset, RECORD_HEADER_BYTES)?).ok_or_else(|| window.damage_error(offset))?;
        let length = record_length(body_bytes);
        if offset + to_u64(length) > batch_end || (kind == RecordKind::Entry && index != expected_index) {
            return Err(window.damage_error(offset));
        }
        if kind == RecordKind::Entry {
            expected_index += 1;
            if index >= from && each(index, window.get(offset + to_u64(RECORD_HEADER_BYTES), body_bytes)?).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        offset += to_u64(length);
    }
    Ok(ControlFlow::Continue(()))
}

/// A part of a segment in memory.
struct ReadWindow<'s, F> {
    segment: &'s Segment<F>,
    start_offset: u64,
    bytes: Vec<u8>,
}

impl<F: DiskFile> ReadWindow<'_, F> {
    fn damage_error(&self, offset: u64) -> ReadError {
        ReadError::Damaged { segment: self.segment.number, offset }
    }

    /// Returns `length` bytes of the segment at `offset`. If they are outside the window, the window first moves to `offset` and is read
    /// from the disk.
    fn get(&mut self, offset: u64, length: usize) -> Result<&[u8], ReadError> {
        let end = offset + to_u64(length);
        if end > self.segment.capacity_bytes {
            return Err(self.damage_error(offset));
        }
        if offset < self.start_offset || end > self.start_offset + to_u64(self.bytes.len()) {
            let window_bytes = READ_WINDOW_BYTES.max(to_u64(length)).min(self.segment.capacity_bytes - offset);
            self.bytes.resize(to_usize(window_bytes), 0);
            self.start_offset = offset;
            let read = self.segment.file.read_at(offset, &mut self.bytes);
            read.map_err(|source| ReadError::Disk { segment: self.segment.number, source })?;
        }
        let at = to_usize(offset - self.start_offset);
        Ok(&self.bytes[at..at + length])
    }
}
