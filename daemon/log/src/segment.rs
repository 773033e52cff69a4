//! Segment files by name and number, and those that are not in use yet.
//!
//! | name | content |
//! |---|---|
//! | `NUMBER.wal`, with 20 digits | a segment: half of `storage.log_prealloc` |
//! | `*.old` | a purged segment that will be used again; at most 8 are kept |
//! | `*.tmp` | a file that is being prepared; the next start removes it |
//!
//! The first record of each segment has the whole state of the log (the vote, the identity), so that older segments can
//! be deleted.

use crate::disk::{Disk, DiskFile};
use crate::mutant::{self, Mutant};
use crate::number::to_u64;
use crate::prefill;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const SEGMENT_SUFFIX: &str = ".wal";
/// A purged segment that waits for reuse.
const RECYCLABLE_SUFFIX: &str = ".old";
/// A file that is not complete; what a crash leaves of it is removed.
const TEMP_SUFFIX: &str = ".tmp";
/// Filled at a time in a segment that was not ready when the writer needed it.
const ON_DEMAND_PREFILL_BYTES: u64 = 1 << 20;
/// Segments that are ready besides the one in use, if the writer is slow and if it is fast.
const READY_SEGMENTS_MIN: usize = 1;
const READY_SEGMENTS_MAX: usize = 4;
/// After so many segments that were ready in time, one less is kept ready.
const READY_TARGET_DECREASE_STREAK: u32 = 32;

/// The kind of a file of the log, by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    Segment(u64),
    Recyclable,
    Temporary,
    /// Not of the log.
    Other,
}

impl FileKind {
    pub(crate) fn parse(name: &str) -> FileKind {
        if name.ends_with(TEMP_SUFFIX) {
            return FileKind::Temporary;
        }
        if name.ends_with(RECYCLABLE_SUFFIX) {
            return FileKind::Recyclable;
        }
        let number = name.strip_suffix(SEGMENT_SUFFIX).filter(|digits| digits.len() == 20);
        number.and_then(|digits| digits.parse().ok()).map_or(FileKind::Other, FileKind::Segment)
    }

    /// Number of the segment.
    pub(crate) fn segment_number(self) -> Option<u64> {
        if let FileKind::Segment(number) = self { Some(number) } else { None }
    }
}

/// The name of a segment in use.
pub(crate) fn segment_name(number: u64) -> String {
    format!("{number:020}{SEGMENT_SUFFIX}")
}

/// One segment file.
#[derive(Debug)]
pub(crate) struct Segment<F> {
    pub(crate) number: u64,
    pub(crate) file: F,
    /// Capacity of the file in bytes.
    pub(crate) capacity_bytes: u64,
    /// Its blocks up to here were written before, so that a batch needs one flush; see `prefill`.
    prefilled_bytes: AtomicU64,
}

impl<F: DiskFile> Segment<F> {
    /// A segment of which no block counts as written, unless this disk never overwrites one in place.
    pub(crate) fn new<D: Disk<File = F>>(disk: &D, number: u64, file: F, capacity_bytes: u64) -> Segment<F> {
        let filled = if disk.overwrites_in_place() { 0 } else { u64::MAX };
        Segment { number, file, capacity_bytes, prefilled_bytes: AtomicU64::new(filled) }
    }

    /// Its blocks up to here were written.
    pub(crate) fn set_prefilled_bytes(&self, filled: u64) {
        self.prefilled_bytes.fetch_max(filled, Ordering::Relaxed);
    }

    /// Makes sure that the blocks before `end` were written. In a segment that was ready in time this costs nothing.
    pub(crate) fn prefill_until(&self, end: u64) -> io::Result<()> {
        let filled = self.prefilled_bytes.load(Ordering::Relaxed);
        if end <= filled || mutant::is_active(Mutant::SkipsBlockPrefill) {
            return Ok(());
        }
        let end = end.max(filled + ON_DEMAND_PREFILL_BYTES).min(self.capacity_bytes);
        prefill::prefill_and_verify(&self.file, filled..end)?;
        self.set_prefilled_bytes(end);
        Ok(())
    }
}

/// Segments that come next, and what they are made from.
#[derive(Debug)]
pub(crate) struct SpareSegments<F> {
    /// The number of the next file that gets the name of a segment.
    pub(crate) next_number: u64,
    /// In order; the first is the one after the segment in use.
    pub(crate) ready: VecDeque<Segment<F>>,
    /// Names of purged segments.
    pub(crate) recyclable_names: Vec<String>,
    /// Purged; readers may still hold them.
    pub(crate) purged: Vec<Arc<Segment<F>>>,
    /// How often the writer had to make a segment itself.
    pub(crate) prepared_late_count: u64,
    /// How many purged segments were used again.
    pub(crate) recycled_count: u64,
    /// The log was dropped.
    pub(crate) is_log_closed: bool,
    /// How many segments are kept ready.
    ready_count_target: usize,
    /// How many were ready in time since `ready_count_target` changed.
    on_time_streak: u32,
}

/// The sizes and counts of the spare segments.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SpareUsage {
    /// Bytes of the segments that are ready or wait for reuse.
    pub(crate) reusable_bytes: u64,
    pub(crate) purged_bytes: u64,
    pub(crate) ready_count: usize,
    pub(crate) prepared_late_count: u64,
    pub(crate) recycled_count: u64,
}

impl<F: DiskFile> SpareSegments<F> {
    pub(crate) fn new(
        next_number: u64,
        ready: VecDeque<Segment<F>>,
        recyclable_names: Vec<String>,
    ) -> SpareSegments<F> {
        SpareSegments {
            next_number,
            ready,
            recyclable_names,
            purged: Vec::new(),
            prepared_late_count: 0,
            recycled_count: 0,
            is_log_closed: false,
            ready_count_target: READY_SEGMENTS_MIN,
            on_time_streak: 0,
        }
    }

    /// Whether as many segments are ready as the writer may need soon.
    pub(crate) fn has_enough(&self) -> bool {
        self.ready.len() >= self.ready_count_target
    }

    /// Lowers the number of prepared segments to one, because the disk is full. Returns whether that one is ready.
    pub(crate) fn minimize_ready_target(&mut self) -> bool {
        self.ready_count_target = READY_SEGMENTS_MIN;
        self.has_enough()
    }

    /// A writer that has used up what was ready gets more of it from now on.
    fn adapt_ready_target(&mut self, ran_out: bool) {
        self.on_time_streak = if ran_out { 0 } else { self.on_time_streak + 1 };
        if ran_out {
            self.ready_count_target = (self.ready_count_target + 1).min(READY_SEGMENTS_MAX);
        } else if self.on_time_streak == READY_TARGET_DECREASE_STREAK {
            self.ready_count_target = (self.ready_count_target - 1).max(READY_SEGMENTS_MIN);
            self.on_time_streak = 0;
        }
    }

    pub(crate) fn ready_bytes(&self) -> u64 {
        self.ready.iter().map(|segment| segment.capacity_bytes).sum()
    }

    pub(crate) fn usage(&self, segment_bytes: u64) -> SpareUsage {
        SpareUsage {
            reusable_bytes: self.ready_bytes() + to_u64(self.recyclable_names.len()) * segment_bytes,
            purged_bytes: self.purged.iter().map(|segment| segment.capacity_bytes).sum(),
            ready_count: self.ready.len(),
            prepared_late_count: self.prepared_late_count,
            recycled_count: self.recycled_count,
        }
    }

    /// Hands out the segment after the one in use, with space for `length` bytes. If none is ready, it recycles a purged one, or else
    /// creates one. A segment created here is only allocated: the writer prefills it part by part.
    pub(crate) fn take<D: Disk<File = F>>(&mut self, disk: &D, length: u64) -> Result<Segment<F>, AllocationError> {
        let ran_out = self.ready.is_empty();
        if ran_out {
            let has_recycled = self.recycle_next(disk).map_err(AllocationError::from_io_error)?;
            if !has_recycled {
                self.create_on_demand(disk, length)?;
            }
        }
        let first = self.ready.front_mut().expect("one was there or was made");
        if first.capacity_bytes < length {
            first.file.allocate(length).map_err(AllocationError::from_io_error)?;
            first.capacity_bytes = length;
        }
        self.adapt_ready_target(ran_out);
        Ok(self.ready.pop_front().expect("the same"))
    }

    /// Takes back the segment that was taken last, because its first batch did not fit the disk.
    pub(crate) fn give_back(&mut self, segment: Segment<F>) {
        self.ready.push_front(segment);
    }

    fn create_on_demand<D: Disk<File = F>>(&mut self, disk: &D, length: u64) -> Result<(), AllocationError> {
        let name = format!("late{TEMP_SUFFIX}");
        let file = disk.create(&name).map_err(AllocationError::from_io_error)?;
        if let Err(error) = file.allocate(length) {
            // The log needs the file's space now. If the removal fails, the next start removes the file.
            drop(disk.remove(&name));
            return Err(AllocationError::from_io_error(error));
        }
        file.sync().map_err(AllocationError::Io)?;
        let segment = Segment::new(disk, self.next_number, file, length);
        self.name(disk, &name, segment).map_err(AllocationError::from_io_error)?;
        self.prepared_late_count += 1;
        Ok(())
    }

    /// Renames the complete file `from` durably to the name of the next segment, and adds the segment to the ready ones.
    pub(crate) fn name<D: Disk<File = F>>(&mut self, disk: &D, from: &str, segment: Segment<F>) -> io::Result<()> {
        assert!(
            segment.number == self.next_number,
            "segment {} where {} was expected",
            segment.number,
            self.next_number
        );
        disk.rename(from, &segment_name(self.next_number))?;
        // Without this sync, a crash could undo the rename of a file that holds acknowledged entries.
        if !mutant::is_active(Mutant::SegmentNameNotDurable) {
            disk.sync()?;
        }
        self.ready.push_back(segment);
        self.next_number += 1;
        Ok(())
    }

    /// Makes a purged segment the next ready one, and returns whether there was any. Its content is not touched: nothing in it is valid
    /// under the new number.
    pub(crate) fn recycle_next<D: Disk<File = F>>(&mut self, disk: &D) -> io::Result<bool> {
        let Some(name) = self.recyclable_names.last().cloned() else { return Ok(false) };
        let file = disk.open(&name)?;
        let length = file.length()?;
        let segment = Segment::new(disk, self.next_number, file, length);
        // Only fully prefilled files are kept for reuse.
        segment.set_prefilled_bytes(length);
        self.name(disk, &name, segment)?;
        self.recyclable_names.pop();
        self.recycled_count += 1;
        Ok(true)
    }

    /// Keeps the file of a purged segment for reuse, or removes it if `recyclable_max` files are already kept. It is also removed if a
    /// reader still holds the segment: the reader can go on reading a removed file, but reuse would overwrite it.
    pub(crate) fn recycle_or_remove<D: Disk<File = F>>(
        &mut self,
        disk: &D,
        segment: Arc<Segment<F>>,
        recyclable_max: usize,
    ) -> io::Result<()> {
        let name = segment_name(segment.number);
        let unused = Arc::into_inner(segment).is_some() || mutant::is_active(Mutant::RecyclesHeldSegment);
        if unused && self.recyclable_names.len() < recyclable_max {
            let recyclable_name = name.replace(SEGMENT_SUFFIX, RECYCLABLE_SUFFIX);
            disk.rename(&name, &recyclable_name)?;
            self.recyclable_names.push(recyclable_name);
            return Ok(());
        }
        disk.remove(&name)
    }
}

/// Reasons why the log did not get the space for a batch.
#[derive(Debug)]
pub(crate) enum AllocationError {
    /// The disk is full or read-only. Nothing has changed.
    DiskFull(io::Error),
    /// The disk has errors.
    Io(io::Error),
}

impl AllocationError {
    /// Converts the error of a call that reserves space, changes a name or writes. In a flush, missing space is another error.
    pub(crate) fn from_io_error(error: io::Error) -> AllocationError {
        match error.kind() {
            // A file system that an error made read-only refuses writes in the same way.
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem => {
                AllocationError::DiskFull(error)
            }
            _ => AllocationError::Io(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_determines_the_kind_of_a_file() {
        assert_eq!(segment_name(7), "00000000000000000007.wal");
        let table = [
            ("00000000000000000007.wal", FileKind::Segment(7)),
            ("18446744073709551615.wal", FileKind::Segment(u64::MAX)),
            ("99999999999999999999.wal", FileKind::Other),
            ("7.wal", FileKind::Other),
            ("+0000000000000000007.wal", FileKind::Segment(7)),
            ("00000000000000000007.old", FileKind::Recyclable),
            ("prepared.tmp", FileKind::Temporary),
            ("00000000000000000007.wal.tmp", FileKind::Temporary),
            ("README", FileKind::Other),
        ];
        for (name, expected) in table {
            assert_eq!(FileKind::parse(name), expected, "{name}");
        }
    }
}
