//! Reads entries from disk, from any thread, while the log is written.

use crate::disk::{Disk, DiskFile};
use crate::format::{BATCH_HEAD, Kind, RECORD_HEAD, batch_head, record_head, record_length};
use crate::index::ReadStart;
use crate::log::{Shared, Usage};
use crate::number::{to_u64, to_usize};
use crate::segment::Segment;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Read from the disk at a time, unless a record is longer.
const WINDOW_BYTES: u64 = 128 << 10;

/// Reads a log. Cheap to clone.
pub struct Reader<D: Disk> {
    shared: Arc<Shared<D>>,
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
    pub(crate) fn new(shared: Arc<Shared<D>>) -> Reader<D> {
        Reader { shared }
    }

    /// The index of the oldest entry.
    pub fn first(&self) -> Option<u64> {
        self.shared.index().first()
    }

    /// Returns the disk space of the log.
    pub fn usage(&self) -> Usage {
        self.shared.usage()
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
            let last = found.last.min(to - 1);
            if walk(&found, next, last, &mut each)?.is_break() {
                return Ok(());
            }
            next = last + 1;
        }
        Ok(())
    }
}

/// Shows the entries of one run.
fn walk<F: DiskFile>(
    found: &ReadStart<F>,
    from: u64,
    last: u64,
    each: &mut impl FnMut(u64, &[u8]) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, ReadError> {
    let mut window = Window { segment: &found.segment, begin: 0, bytes: Vec::new() };
    let (mut offset, mut batch_end) = (found.seek_point.offset, found.seek_point.batch_end);
    let mut expected = found.seek_point.index;
    while expected <= last {
        if offset == batch_end {
            let (length, _) = batch_head(window.get(offset, BATCH_HEAD)?).ok_or_else(|| window.damaged(offset))?;
            batch_end = offset + to_u64(length);
            offset += to_u64(BATCH_HEAD);
            continue;
        }
        let (kind, index, body) =
            record_head(window.get(offset, RECORD_HEAD)?).ok_or_else(|| window.damaged(offset))?;
        let length = record_length(body);
        if offset + to_u64(length) > batch_end || (kind == Kind::Entry && index != expected) {
            return Err(window.damaged(offset));
        }
        if kind == Kind::Entry {
            expected += 1;
            if index >= from && each(index, window.get(offset + to_u64(RECORD_HEAD), body)?).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        offset += to_u64(length);
    }
    Ok(ControlFlow::Continue(()))
}

/// A part of a segment in memory.
struct Window<'s, F> {
    segment: &'s Segment<F>,
    begin: u64,
    bytes: Vec<u8>,
}

impl<F: DiskFile> Window<'_, F> {
    fn damaged(&self, offset: u64) -> ReadError {
        ReadError::Damaged { segment: self.segment.number, offset }
    }

    fn get(&mut self, offset: u64, length: usize) -> Result<&[u8], ReadError> {
        let end = offset + to_u64(length);
        if end > self.segment.length {
            return Err(self.damaged(offset));
        }
        if offset < self.begin || end > self.begin + to_u64(self.bytes.len()) {
            let ahead = WINDOW_BYTES.max(to_u64(length)).min(self.segment.length - offset);
            self.bytes.resize(to_usize(ahead), 0);
            self.begin = offset;
            let read = self.segment.file.read_at(offset, &mut self.bytes);
            read.map_err(|source| ReadError::Disk { segment: self.segment.number, source })?;
        }
        let at = to_usize(offset - self.begin);
        Ok(&self.bytes[at..at + length])
    }
}
