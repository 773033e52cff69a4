//! Segment files by name and number, and those that are not in use yet.

use crate::blocks;
use crate::disk::{Disk, DiskFile};
use crate::mutant::{self, Mutant};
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
const LATE_STEP_BYTES: u64 = 1 << 20;
/// Segments that are ready besides the one in use, if the writer is slow and if it is fast.
const READY_MIN: usize = 1;
const READY_MAX: usize = 4;
/// After so many segments that were ready in time, one less is kept ready.
const ON_TIME_STREAK_MAX: u32 = 32;

/// The kind of a file of the log, by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileKind {
    Segment(u64),
    Old,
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
            return FileKind::Old;
        }
        let number = name.strip_suffix(SEGMENT_SUFFIX).filter(|digits| digits.len() == 20);
        number.and_then(|digits| digits.parse().ok()).map_or(FileKind::Other, FileKind::Segment)
    }

    /// Number of the segment.
    pub(crate) fn number(self) -> Option<u64> {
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
    pub(crate) length: u64,
    /// Its blocks up to here were written before, so that a batch needs one flush; see `blocks`.
    filled: AtomicU64,
}

impl<F: DiskFile> Segment<F> {
    /// A segment of which no block counts as written, unless this disk never overwrites one in place.
    pub(crate) fn new<D: Disk<File = F>>(disk: &D, number: u64, file: F, length: u64) -> Segment<F> {
        let filled = if disk.overwrites_in_place() { 0 } else { u64::MAX };
        Segment { number, file, length, filled: AtomicU64::new(filled) }
    }

    /// Its blocks up to here were written.
    pub(crate) fn set_filled(&self, filled: u64) {
        self.filled.fetch_max(filled, Ordering::Relaxed);
    }

    /// Makes sure that the blocks before `end` were written. In a segment that was ready in time this costs nothing.
    pub(crate) fn fill(&self, end: u64) -> io::Result<()> {
        let filled = self.filled.load(Ordering::Relaxed);
        if end <= filled || mutant::is_active(Mutant::SkipsFilling) {
            return Ok(());
        }
        let end = end.max(filled + LATE_STEP_BYTES).min(self.length);
        blocks::fill(&self.file, filled..end)?;
        self.set_filled(end);
        Ok(())
    }
}

/// Segments that come next, and what they are made from.
#[derive(Debug)]
pub(crate) struct Spares<F> {
    /// The number of the next file that gets the name of a segment.
    pub(crate) next: u64,
    /// In order; the first is the one after the segment in use.
    pub(crate) ready: VecDeque<Segment<F>>,
    /// Names of purged segments.
    pub(crate) recyclable: Vec<String>,
    /// Purged; readers may still hold them.
    pub(crate) retired: Vec<Arc<Segment<F>>>,
    /// How often the writer had to make a segment itself.
    pub(crate) late_count: u64,
    /// How many purged segments were used again.
    pub(crate) recycled: u64,
    /// The log was dropped.
    pub(crate) closed: bool,
    /// How many segments are kept ready.
    ready_target: usize,
    /// How many were ready in time since `ready_target` changed.
    on_time_streak: u32,
}

impl<F: DiskFile> Spares<F> {
    pub(crate) fn new(next: u64, ready: VecDeque<Segment<F>>, recyclable: Vec<String>) -> Spares<F> {
        let (retired, late_count, recycled, on_time_streak) = Default::default();
        Spares {
            next,
            ready,
            recyclable,
            retired,
            late_count,
            recycled,
            closed: false,
            ready_target: READY_MIN,
            on_time_streak,
        }
    }

    /// Whether as many segments are ready as the writer may need soon.
    pub(crate) fn has_enough(&self) -> bool {
        self.ready.len() >= self.ready_target
    }

    /// Lowers the number of prepared segments to one, because the disk is full. Returns whether that one is ready.
    pub(crate) fn lower_target(&mut self) -> bool {
        self.ready_target = READY_MIN;
        self.has_enough()
    }

    /// A writer that has used up what was ready gets more of it from now on.
    fn adapt(&mut self, ran_out: bool) {
        self.on_time_streak = if ran_out { 0 } else { self.on_time_streak + 1 };
        if ran_out {
            self.ready_target = (self.ready_target + 1).min(READY_MAX);
        } else if self.on_time_streak == ON_TIME_STREAK_MAX {
            self.ready_target = (self.ready_target - 1).max(READY_MIN);
            self.on_time_streak = 0;
        }
    }

    pub(crate) fn ready_bytes(&self) -> u64 {
        self.ready.iter().map(|segment| segment.length).sum()
    }

    /// The segment after the one in use, with space for `length` bytes. Without one that is ready, it is made here and only
    /// allocated: the writer fills it part by part.
    pub(crate) fn take<D: Disk<File = F>>(&mut self, disk: &D, length: u64) -> Result<Segment<F>, SpaceError> {
        let ran_out = self.ready.is_empty();
        if ran_out && !self.recycle_next(disk).map_err(SpaceError::of)? {
            self.create_on_demand(disk, length)?;
        }
        let first = self.ready.front_mut().expect("one was there or was made");
        if first.length < length {
            first.file.allocate(length).map_err(SpaceError::of)?;
            first.length = length;
        }
        self.adapt(ran_out);
        Ok(self.ready.pop_front().expect("the same"))
    }

    /// Takes back the segment that was taken last, because its first batch did not fit the disk.
    pub(crate) fn give_back(&mut self, segment: Segment<F>) {
        self.ready.push_front(segment);
    }

    fn create_on_demand<D: Disk<File = F>>(&mut self, disk: &D, length: u64) -> Result<(), SpaceError> {
        let name = format!("late{TEMP_SUFFIX}");
        let file = disk.create(&name).map_err(SpaceError::of)?;
        if let Err(error) = file.allocate(length) {
            // The log needs the file's space now. If the removal fails, the next start removes the file.
            drop(disk.remove(&name));
            return Err(SpaceError::of(error));
        }
        file.sync().map_err(SpaceError::Failed)?;
        let segment = Segment::new(disk, self.next, file, length);
        self.name(disk, &name, segment).map_err(SpaceError::of)?;
        self.late_count += 1;
        Ok(())
    }

    /// Gives a complete file the name of the next segment.
    pub(crate) fn name<D: Disk<File = F>>(&mut self, disk: &D, from: &str, segment: Segment<F>) -> io::Result<()> {
        assert!(segment.number == self.next, "segment {} where {} was expected", segment.number, self.next);
        disk.rename(from, &segment_name(self.next))?;
        // Else a crash could take the name away from a file that entries were acknowledged in.
        if !mutant::is_active(Mutant::NameNotDurable) {
            disk.sync()?;
        }
        self.ready.push_back(segment);
        self.next += 1;
        Ok(())
    }

    /// Makes a purged segment the next one, if there is any. Its content is not touched: nothing in it is valid under the
    /// new number.
    pub(crate) fn recycle_next<D: Disk<File = F>>(&mut self, disk: &D) -> io::Result<bool> {
        let Some(name) = self.recyclable.last().cloned() else { return Ok(false) };
        let file = disk.open(&name)?;
        let length = file.length()?;
        let segment = Segment::new(disk, self.next, file, length);
        // Only such files wait for reuse.
        segment.set_filled(length);
        self.name(disk, &name, segment)?;
        self.recyclable.pop();
        self.recycled += 1;
        Ok(true)
    }

    /// A purged segment whose blocks were all written goes: into reuse, or for good. A reader that still holds it can read on:
    /// what it reads must not be overwritten.
    pub(crate) fn recycle_or_remove<D: Disk<File = F>>(
        &mut self,
        disk: &D,
        segment: Arc<Segment<F>>,
        old_max: usize,
    ) -> io::Result<()> {
        let name = segment_name(segment.number);
        let unused = Arc::into_inner(segment).is_some() || mutant::is_active(Mutant::RecyclesHeldSegment);
        if unused && self.recyclable.len() < old_max {
            let old = name.replace(SEGMENT_SUFFIX, RECYCLABLE_SUFFIX);
            disk.rename(&name, &old)?;
            self.recyclable.push(old);
            return Ok(());
        }
        disk.remove(&name)
    }
}

/// Reasons why the log did not get the space for a batch.
#[derive(Debug)]
pub(crate) enum SpaceError {
    /// The disk is full or read-only. Nothing has changed.
    Full(io::Error),
    /// The disk has errors.
    Failed(io::Error),
}

impl SpaceError {
    /// Converts the error of a call that reserves space, changes a name or writes. In a flush, missing space is another error.
    pub(crate) fn of(error: io::Error) -> SpaceError {
        match error.kind() {
            // A file system that an error made read-only refuses writes in the same way.
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem => {
                SpaceError::Full(error)
            }
            _ => SpaceError::Failed(error),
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
            ("00000000000000000007.old", FileKind::Old),
            ("prepared.tmp", FileKind::Temporary),
            ("00000000000000000007.wal.tmp", FileKind::Temporary),
            ("README", FileKind::Other),
        ];
        for (name, expected) in table {
            assert_eq!(FileKind::parse(name), expected, "{name}");
        }
    }
}
