//! The writing end of a log.

use crate::Options;
use crate::batch::Batch;
use crate::disk::{Disk, DiskFile};
use crate::format::{BATCH_HEAD, BLOCK, BatchPosition, HEADER, Header, SealedBatch};
use crate::index::Index;
use crate::mutant::{self, Mutant};
use crate::number::to_u64;
use crate::segment::{Segment, SpaceError, Spares};
use crate::state::State;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// State that the writer, the readers and the preparer share.
pub(crate) struct Shared<D: Disk> {
    pub(crate) disk: D,
    pub(crate) options: Options,
    index: Mutex<Index<D::File>>,
    spares: Mutex<Spares<D::File>>,
    /// The preparer may have something to do.
    pub(crate) wake: Condvar,
    /// Bytes left in the segment that is written.
    segment_bytes_left: AtomicU64,
    /// Bytes that were appended since the start.
    appended: AtomicU64,
}

impl<D: Disk> Shared<D> {
    pub(crate) fn new(disk: D, options: Options, index: Index<D::File>, spares: Spares<D::File>) -> Shared<D> {
        Shared {
            disk,
            options,
            index: Mutex::new(index),
            spares: Mutex::new(spares),
            wake: Condvar::new(),
            segment_bytes_left: AtomicU64::new(0),
            appended: AtomicU64::new(0),
        }
    }

    /// Bytes that were appended since the start.
    pub(crate) fn appended(&self) -> u64 {
        self.appended.load(Ordering::Relaxed)
    }

    /// Bytes that can be appended before another segment has to be ready.
    pub(crate) fn ready_bytes(&self) -> u64 {
        self.segment_bytes_left.load(Ordering::Relaxed) + self.spares().ready_bytes()
    }

    /// Held for look-ups in memory only.
    pub(crate) fn index(&self) -> MutexGuard<'_, Index<D::File>> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held while files are renamed, so that their numbers follow each other.
    pub(crate) fn spares(&self) -> MutexGuard<'_, Spares<D::File>> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn usage(&self) -> Usage {
        let (segments, in_use) = {
            let index = self.index();
            (index.segments().count(), index.segments().map(|segment| segment.length).sum::<u64>())
        };
        let spares = self.spares();
        let retired: u64 = spares.retired.iter().map(|segment| segment.length).sum();
        let old = to_u64(spares.recyclable.len()) * self.options.segment_bytes;
        Usage {
            segments,
            bytes: in_use + spares.ready_bytes() + retired + old,
            ready_bytes: self.segment_bytes_left.load(Ordering::Relaxed) + spares.ready_bytes() + old,
            prepared: spares.ready.len(),
            late_segments: spares.late_count,
            recycled: spares.recycled,
        }
    }
}

/// The writing end of a log; there is one.
pub struct Log<D: Disk> {
    shared: Arc<Shared<D>>,
    end: WriteCursor<D::File>,
    failed: bool,
}

/// Where the log ends on disk.
pub(crate) struct WriteCursor<F> {
    pub(crate) segment: Arc<Segment<F>>,
    pub(crate) offset: u64,
    /// The bytes in front of the offset that share its block: they are written again with the next batch.
    pub(crate) block: Vec<u8>,
    pub(crate) next_batch: u64,
    pub(crate) salt: u64,
}

/// A batch was not written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The batch or its segment does not fit on the disk. Nothing has changed, and the write can be repeated when there is space.
    #[error("no space for the log")]
    Full {
        /// The error of the file system.
        #[source]
        source: io::Error,
    },
    /// Whether it is on disk is known only after the log was opened again. Until then every write fails.
    #[error("cannot write the log")]
    Failed {
        /// The error of the write or the flush.
        #[source]
        source: io::Error,
    },
}

/// Disk space of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Segments with entries, the one that is written included.
    pub segments: usize,
    /// Bytes of all files: segments in use, prepared ones and those kept for reuse.
    pub bytes: u64,
    /// Bytes that can be written without new space.
    pub ready_bytes: u64,
    /// Prepared segments.
    pub prepared: usize,
    /// How often a segment was not prepared in time.
    pub late_segments: u64,
    /// How many purged segments were used again.
    pub recycled: u64,
}

impl<D: Disk> Log<D> {
    pub(crate) fn new(shared: Arc<Shared<D>>, end: WriteCursor<D::File>) -> Log<D> {
        let log = Log { shared, end, failed: false };
        log.update_bytes_left();
        log
    }

    /// Everything in the log but its entries, as of the last write.
    pub fn state(&self) -> State {
        self.shared.index().state.clone()
    }

    /// Writes and flushes the batch, then empties it. An empty one costs nothing.
    pub fn write(&mut self, batch: &mut Batch) -> Result<(), WriteError> {
        if self.failed {
            return Err(WriteError::Failed { source: io::Error::other("an earlier write failed") });
        }
        if !batch.is_empty() {
            let next = self.write_target(batch.length())?;
            match self.put(&next, batch.records()) {
                Ok(()) => {}
                Err(SpaceError::Full(source)) => {
                    self.return_segment(next);
                    return Err(WriteError::Full { source });
                }
                Err(SpaceError::Failed(source)) => {
                    // Even if a second flush succeeded, the data of the first one could be lost.
                    self.failed = true;
                    return Err(WriteError::Failed { source });
                }
            }
        }
        batch.clear();
        Ok(())
    }

    /// Where a batch with so many bytes of records goes: behind the last one, or into the next segment.
    fn write_target(&self, records: usize) -> Result<WriteTarget<D::File>, WriteError> {
        let length = to_u64(BATCH_HEAD + records);
        if self.end.offset + length <= self.end.segment.length {
            return Ok(WriteTarget { segment: self.end.segment.clone(), head: Vec::new() });
        }
        let header = Header {
            segment: self.end.segment.number + 1,
            salt: self.end.salt,
            first_batch: self.end.next_batch,
            previous_end: self.end.offset,
        };
        let mut state = Vec::new();
        self.shared.index().state.put(&mut state);
        let needed = (to_u64(HEADER + state.len()) + length).next_multiple_of(to_u64(BLOCK));
        let segment_bytes = self.shared.options.segment_bytes.max(needed);
        let taken = self.shared.spares().take(&self.shared.disk, segment_bytes);
        self.shared.wake.notify_one();
        let segment = taken.map_err(|error| match error {
            SpaceError::Full(source) => WriteError::Full { source },
            // Nothing is lost by it, but a disk with errors is left to the next start, which looks at what it holds.
            SpaceError::Failed(source) => WriteError::Failed { source },
        })?;
        assert!(segment.number == header.segment, "segment {} follows {}", segment.number, self.end.segment.number);
        Ok(WriteTarget { segment: Arc::new(segment), head: [&header.encode()[..], &state].concat() })
    }

    /// Returns a new segment to the prepared ones, because its first batch did not fit the disk.
    fn return_segment(&self, next: WriteTarget<D::File>) {
        if !next.head.is_empty() {
            let segment = Arc::into_inner(next.segment).expect("only the batch that was not written had it");
            self.shared.spares().give_back(segment);
        }
    }

    fn put(&mut self, next: &WriteTarget<D::File>, records: &[u8]) -> Result<(), SpaceError> {
        let is_new = !next.head.is_empty();
        // The buffer begins at the begin of a block. The last block of the old segment is kept until the new one is in use.
        let mut buffer = if is_new { Vec::new() } else { std::mem::take(&mut self.end.block) };
        let mut begin = self.end.offset;
        let mut state = &next.head[..];
        if is_new {
            let (header, rest) = next.head.split_at(HEADER);
            buffer.extend_from_slice(header);
            (begin, state) = (to_u64(HEADER), rest);
        }
        let of_batch = buffer.len();
        let block = begin - to_u64(of_batch);
        buffer.extend_from_slice(&[0; BATCH_HEAD]);
        buffer.extend_from_slice(state);
        buffer.extend_from_slice(records);
        let position = BatchPosition { salt: self.end.salt, segment: next.segment.number, offset: begin };
        position.seal(&mut buffer[of_batch..], self.end.next_batch);
        let end = buffer.len();
        buffer.resize(end.next_multiple_of(BLOCK), 0);

        next.segment.fill(block + to_u64(buffer.len())).map_err(SpaceError::Failed)?;
        // A copy-on-write file system needs space for each write, and takes whole blocks. A batch that did not fit lacks its last
        // block. So it is not valid, as after a power cut, and the next batch replaces it.
        if let Err(error) = next.segment.file.write_at(block, &buffer) {
            if !is_new {
                buffer.truncate(of_batch);
                self.end.block = buffer;
            }
            return Err(SpaceError::of(error));
        }
        if !mutant::is_active(Mutant::AcksBeforeFlush) {
            next.segment.file.sync().map_err(SpaceError::Failed)?;
        }

        let batch = SealedBatch { number: self.end.next_batch, offset: begin, bytes: &buffer[of_batch..end] };
        self.publish(&next.segment, &batch);
        self.shared.appended.fetch_add(batch.end() - begin, Ordering::Relaxed);
        self.end.offset = batch.end();
        self.end.next_batch += 1;
        self.end.segment = next.segment.clone();
        buffer.copy_within(end - end % BLOCK..end, 0);
        buffer.truncate(end % BLOCK);
        self.end.block = buffer;
        self.update_bytes_left();
        Ok(())
    }

    fn update_bytes_left(&self) {
        self.shared.segment_bytes_left.store(self.end.segment.length - self.end.offset, Ordering::Relaxed);
    }

    /// Publishes to readers what is durable now, and releases the segments that are no longer needed.
    fn publish(&self, segment: &Arc<Segment<D::File>>, batch: &SealedBatch<'_>) {
        let mut index = self.shared.index();
        index.apply(segment, batch).expect("the owner of the log appends in order");
        let unused = index.take_unused();
        drop(index);
        if !unused.is_empty() {
            self.shared.spares().retired.extend(unused);
            self.shared.wake.notify_one();
        }
    }

    /// Returns the disk space of the log.
    pub fn usage(&self) -> Usage {
        self.shared.usage()
    }

    /// The lowest index such that the entries from there on take at most about so many bytes on disk.
    pub fn first_within(&self, bytes_max: u64) -> u64 {
        self.shared.index().first_within(bytes_max)
    }
}

impl<D: Disk> Drop for Log<D> {
    fn drop(&mut self) {
        self.shared.spares().closed = true;
        self.shared.wake.notify_all();
    }
}

/// Where the next batch goes.
struct WriteTarget<F> {
    segment: Arc<Segment<F>>,
    /// Header and state of a new segment; otherwise empty.
    head: Vec<u8>,
}
