//! The writing end of a log.

use crate::Options;
use crate::batch::Batch;
use crate::disk::{Disk, DiskFile};
use crate::format::{BATCH_HEADER_BYTES, BLOCK_BYTES, BatchPosition, SEGMENT_HEADER_BYTES, SegmentHeader, ValidBatch};
use crate::index::SegmentIndex;
use crate::mutant::{self, Mutant};
use crate::number::to_u64;
use crate::segment::{AllocationError, Segment, SpareSegments, SpareUsage};
use crate::state::LogMetadata;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// State that the writer, the readers and the preparer share.
pub(crate) struct SharedLog<D: Disk> {
    pub(crate) disk: D,
    pub(crate) options: Options,
    index: Mutex<SegmentIndex<D::File>>,
    spares: Mutex<SpareSegments<D::File>>,
    /// The usage of `spares` when it was last read.
    last_spare_usage: Mutex<SpareUsage>,
    /// The preparer may have something to do.
    pub(crate) wake_preparer: Condvar,
    /// Bytes left in the segment that is written.
    segment_bytes_left: AtomicU64,
    /// Bytes that were appended since the start.
    appended_bytes: AtomicU64,
}

impl<D: Disk> SharedLog<D> {
    pub(crate) fn new(
        disk: D,
        options: Options,
        index: SegmentIndex<D::File>,
        spares: SpareSegments<D::File>,
    ) -> SharedLog<D> {
        SharedLog {
            disk,
            options,
            index: Mutex::new(index),
            last_spare_usage: Mutex::new(spares.usage(options.segment_bytes)),
            spares: Mutex::new(spares),
            wake_preparer: Condvar::new(),
            segment_bytes_left: AtomicU64::new(0),
            appended_bytes: AtomicU64::new(0),
        }
    }

    /// Bytes that were appended since the start.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Relaxed)
    }

    /// Bytes that can be appended before another segment has to be ready.
    pub(crate) fn appendable_bytes(&self) -> u64 {
        self.segment_bytes_left.load(Ordering::Relaxed) + self.spares().ready_bytes()
    }

    /// Held for look-ups in memory only.
    pub(crate) fn index(&self) -> MutexGuard<'_, SegmentIndex<D::File>> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held while files are renamed, so that their numbers follow each other.
    pub(crate) fn spares(&self) -> MutexGuard<'_, SpareSegments<D::File>> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the last known usage while the spare segments are locked, because their lock may be held as long as the disk stalls.
    fn spare_usage(&self) -> SpareUsage {
        let mut last = self.last_spare_usage.lock().unwrap_or_else(PoisonError::into_inner);
        if let Ok(spares) = self.spares.try_lock() {
            *last = spares.usage(self.options.segment_bytes);
        }
        *last
    }

    /// Never waits for the disk, because the threads of consensus and of the metrics call it.
    pub(crate) fn disk_usage(&self) -> DiskUsage {
        let (segments_in_use, in_use) = {
            let index = self.index();
            (index.segments().count(), index.segments().map(|segment| segment.capacity_bytes).sum::<u64>())
        };
        let spares = self.spare_usage();
        DiskUsage {
            segments_in_use,
            total_bytes: in_use + spares.reusable_bytes + spares.purged_bytes,
            appendable_bytes: self.segment_bytes_left.load(Ordering::Relaxed) + spares.reusable_bytes,
            prepared_segments: spares.ready_count,
            segments_prepared_late: spares.prepared_late_count,
            recycled_segments: spares.recycled_count,
        }
    }
}

/// The writing end of a log; there is one.
pub struct Log<D: Disk> {
    shared: Arc<SharedLog<D>>,
    write_cursor: WriteCursor<D::File>,
    has_write_failed: bool,
}

/// Where the log ends on disk.
pub(crate) struct WriteCursor<F> {
    pub(crate) segment: Arc<Segment<F>>,
    pub(crate) offset: u64,
    /// The bytes in front of the offset that share its block: they are written again with the next batch.
    pub(crate) partial_block: Vec<u8>,
    pub(crate) next_batch_number: u64,
    pub(crate) salt: u64,
}

/// A batch was not written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The batch or its segment does not fit on the disk. Nothing has changed, and the write can be repeated when there is space.
    #[error("no space for the log")]
    DiskFull {
        /// The error of the file system.
        #[source]
        source: io::Error,
    },
    /// Whether it is on disk is known only after the log was opened again. Until then every write fails.
    #[error("cannot write the log")]
    OutcomeUnknown {
        /// The error of the write or the flush.
        #[source]
        source: io::Error,
    },
}

/// Disk space of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// Segments with entries, the one that is written included.
    pub segments_in_use: usize,
    /// Bytes of all files: segments in use, prepared ones and those kept for reuse.
    pub total_bytes: u64,
    /// Bytes that can be written without new space.
    pub appendable_bytes: u64,
    /// Prepared segments.
    pub prepared_segments: usize,
    /// How often a segment was not prepared in time.
    pub segments_prepared_late: u64,
    /// How many purged segments were used again.
    pub recycled_segments: u64,
}

impl<D: Disk> Log<D> {
    pub(crate) fn new(shared: Arc<SharedLog<D>>, write_cursor: WriteCursor<D::File>) -> Log<D> {
        let log = Log { shared, write_cursor, has_write_failed: false };
        log.update_bytes_left();
        log
    }

    /// Everything in the log but its entries, as of the last write.
    pub fn state(&self) -> LogMetadata {
        self.shared.index().state.clone()
    }

    /// Writes and flushes the batch, then empties it. An empty one costs nothing.
    pub fn write(&mut self, batch: &mut Batch) -> Result<(), WriteError> {
        if self.has_write_failed {
            return Err(WriteError::OutcomeUnknown { source: io::Error::other("an earlier write failed") });
        }
        if !batch.is_empty() {
            let target = self.choose_write_target(batch.size_bytes())?;
            match self.write_records(&target, batch.records()) {
                Ok(()) => {}
                Err(AllocationError::DiskFull(source)) => {
                    self.return_segment_to_spares(target);
                    return Err(WriteError::DiskFull { source });
                }
                Err(AllocationError::Io(source)) => {
                    // Even if a second flush succeeded, the data of the first one could be lost.
                    self.has_write_failed = true;
                    return Err(WriteError::OutcomeUnknown { source });
                }
            }
        }
        batch.clear();
        Ok(())
    }

    /// Returns where a batch goes: behind the last one if it fits, and otherwise into the next segment, which this takes from the spares.
    fn choose_write_target(&self, records_bytes: usize) -> Result<WriteTarget<D::File>, WriteError> {
        let batch_bytes = to_u64(BATCH_HEADER_BYTES + records_bytes);
        if self.write_cursor.offset + batch_bytes <= self.write_cursor.segment.capacity_bytes {
            return Ok(WriteTarget { segment: self.write_cursor.segment.clone(), segment_preamble: Vec::new() });
        }
        let header = SegmentHeader {
            segment_number: self.write_cursor.segment.number + 1,
            salt: self.write_cursor.salt,
            first_batch_number: self.write_cursor.next_batch_number,
            previous_segment_end: self.write_cursor.offset,
        };
        let mut state_record = Vec::new();
        self.shared.index().state.encode_record(&mut state_record);
        let needed =
            (to_u64(SEGMENT_HEADER_BYTES + state_record.len()) + batch_bytes).next_multiple_of(to_u64(BLOCK_BYTES));
        let segment_bytes = self.shared.options.segment_bytes.max(needed);
        let taken = self.shared.spares().take(&self.shared.disk, segment_bytes);
        self.shared.wake_preparer.notify_one();
        let segment = taken.map_err(|error| match error {
            AllocationError::DiskFull(source) => WriteError::DiskFull { source },
            // No data is lost here, but a disk with errors is left to the next start, which checks its content.
            AllocationError::Io(source) => WriteError::OutcomeUnknown { source },
        })?;
        assert!(
            segment.number == header.segment_number,
            "segment {} follows {}",
            segment.number,
            self.write_cursor.segment.number
        );
        Ok(WriteTarget { segment: Arc::new(segment), segment_preamble: [&header.encode()[..], &state_record].concat() })
    }

    /// Returns a new segment to the prepared ones, because its first batch did not fit the disk.
    fn return_segment_to_spares(&self, next: WriteTarget<D::File>) {
        if !next.segment_preamble.is_empty() {
            let segment = Arc::into_inner(next.segment).expect("only the batch that was not written had it");
            self.shared.spares().give_back(segment);
        }
    }

    /// Writes the records as one batch and flushes it. Only then does it publish the batch to the readers and advance the cursor.
    fn write_records(&mut self, target: &WriteTarget<D::File>, records: &[u8]) -> Result<(), AllocationError> {
        debug_assert!(!self.has_write_failed, "nothing is written after a failed flush");
        let is_new_segment = !target.segment_preamble.is_empty();
        // The buffer begins at a block boundary: with the partial last block, or with the header of a new segment. The last block of the
        // old segment is kept until the new one is in use. Offsets count from the start of the file, other positions from the buffer's.
        let mut buffer = if is_new_segment { Vec::new() } else { std::mem::take(&mut self.write_cursor.partial_block) };
        let mut batch_offset = self.write_cursor.offset;
        let mut state_record = &target.segment_preamble[..];
        if is_new_segment {
            let (header, rest) = target.segment_preamble.split_at(SEGMENT_HEADER_BYTES);
            buffer.extend_from_slice(header);
            batch_offset = to_u64(SEGMENT_HEADER_BYTES);
            state_record = rest;
        }
        let batch_start = buffer.len();
        let buffer_offset = batch_offset - to_u64(batch_start);
        debug_assert!(buffer_offset.is_multiple_of(to_u64(BLOCK_BYTES)), "the log is written in whole blocks");
        buffer.extend_from_slice(&[0; BATCH_HEADER_BYTES]);
        buffer.extend_from_slice(state_record);
        buffer.extend_from_slice(records);
        let position =
            BatchPosition { salt: self.write_cursor.salt, segment_number: target.segment.number, offset: batch_offset };
        position.write_batch_header(&mut buffer[batch_start..], self.write_cursor.next_batch_number);
        let batch_end = buffer.len();
        buffer.resize(batch_end.next_multiple_of(BLOCK_BYTES), 0);

        target.segment.prefill_until(buffer_offset + to_u64(buffer.len())).map_err(AllocationError::Io)?;
        // A copy-on-write file system needs space for each write, and takes whole blocks. A batch that did not fit lacks its last
        // block. So it is not valid, as after a power cut, and the next batch replaces it.
        if let Err(error) = target.segment.file.write_at(buffer_offset, &buffer) {
            if !is_new_segment {
                buffer.truncate(batch_start);
                self.write_cursor.partial_block = buffer;
            }
            return Err(AllocationError::from_io_error(error));
        }
        if !mutant::is_active(Mutant::AcksBeforeFlush) {
            target.segment.file.sync().map_err(AllocationError::Io)?;
        }

        let batch = ValidBatch {
            number: self.write_cursor.next_batch_number,
            offset: batch_offset,
            bytes: &buffer[batch_start..batch_end],
        };
        self.publish_to_readers(&target.segment, &batch);
        self.shared.appended_bytes.fetch_add(batch.end_offset() - batch_offset, Ordering::Relaxed);
        self.write_cursor.offset = batch.end_offset();
        self.write_cursor.next_batch_number += 1;
        self.write_cursor.segment = target.segment.clone();
        // The next write begins with the partial last block of this one.
        buffer.copy_within(batch_end - batch_end % BLOCK_BYTES..batch_end, 0);
        buffer.truncate(batch_end % BLOCK_BYTES);
        self.write_cursor.partial_block = buffer;
        self.update_bytes_left();
        Ok(())
    }

    fn update_bytes_left(&self) {
        self.shared
            .segment_bytes_left
            .store(self.write_cursor.segment.capacity_bytes - self.write_cursor.offset, Ordering::Relaxed);
    }

    /// Publishes to readers what is durable now, and releases the segments that are no longer needed.
    fn publish_to_readers(&self, segment: &Arc<Segment<D::File>>, batch: &ValidBatch<'_>) {
        let mut index = self.shared.index();
        index.apply(segment, batch).expect("the owner of the log appends in order");
        debug_assert_eq!(index.first_missing_index(), None, "no entry of the log is skipped");
        let unused = index.take_unused_segments();
        drop(index);
        if !unused.is_empty() {
            self.shared.spares().purged.extend(unused);
            self.shared.wake_preparer.notify_one();
        }
    }

    /// Returns the disk space of the log.
    pub fn disk_usage(&self) -> DiskUsage {
        self.shared.disk_usage()
    }

    /// The lowest index such that the entries from there on take at most about so many bytes on disk.
    pub fn first_index_within_bytes(&self, bytes_max: u64) -> u64 {
        self.shared.index().first_index_within_bytes(bytes_max)
    }
}

impl<D: Disk> Drop for Log<D> {
    fn drop(&mut self) {
        self.shared.spares().is_log_closed = true;
        self.shared.wake_preparer.notify_all();
    }
}

/// Where the next batch goes.
struct WriteTarget<F> {
    segment: Arc<Segment<F>>,
    /// Header and state of a new segment; otherwise empty.
    segment_preamble: Vec<u8>,
}
