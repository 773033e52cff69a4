//! Makes segments ahead of time, and puts purged ones away.

use crate::blocks;
use crate::disk::{Disk, DiskFile};
use crate::log::Shared;
use crate::segment::Segment;
use std::io;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// Written at a time. Larger steps delay the flushes of the log: 1 MiB by 2 ms, a whole segment by 100 ms.
const STEP_BYTES: u64 = 64 << 10;
/// Size of a step when the log will need the file soon: without it the writer would have to prepare the file itself.
const URGENT_STEP_BYTES: u64 = 1 << 20;
/// Between two steps: about 20 MB/s.
const STEP_DELAY: Duration = Duration::from_millis(3);
/// After an error, which is a full disk most of the time.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TEMP_FILE: &str = "prepared.tmp";

/// Makes segments whose blocks are written, so that a flush changes no metadata of the file system.
pub struct Preparer<D: Disk> {
    shared: Arc<Shared<D>>,
    partial: Option<PartialSegment<D::File>>,
}

struct PartialSegment<F> {
    file: F,
    filled: u64,
    /// Bytes that the log had appended when this began, and the position at which it needs this file.
    appended: u64,
    headroom: u64,
}

/// The next step of the preparer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Another step, after a short pause.
    More,
    /// Another step at once: the log fills up faster than its next file.
    Urgent,
    /// Nothing, until the log takes a segment or purges one.
    Nothing,
    /// The log is closed.
    Closed,
}

impl<F> PartialSegment<F> {
    /// Whether the log uses up its space faster than this file gets ready.
    fn is_behind(&self, appended: u64, length: u64) -> bool {
        let [filled, length, used, room] =
            [self.filled, length, appended - self.appended, self.headroom].map(u128::from);
        used * length > filled * room
    }
}

impl<D: Disk> Preparer<D> {
    pub(crate) fn new(shared: Arc<Shared<D>>) -> Preparer<D> {
        Preparer { shared, partial: None }
    }

    /// Works until the log is dropped. An error is reported and tried again: without a prepared segment the log makes one
    /// itself.
    pub fn run(mut self, mut report: impl FnMut(io::Error)) {
        loop {
            let pause = match self.step() {
                Ok(Step::More) => Some(STEP_DELAY),
                Ok(Step::Urgent) => continue,
                Ok(Step::Nothing) => None,
                Ok(Step::Closed) => return,
                Err(error) => {
                    report(error);
                    Some(RETRY_DELAY)
                }
            };
            let spares = self.shared.spares();
            if spares.closed {
                return;
            }
            // A wake-up too many costs one look.
            match pause {
                Some(pause) => {
                    drop(self.shared.wake.wait_timeout(spares, pause).unwrap_or_else(PoisonError::into_inner))
                }
                None if spares.retired.is_empty() && spares.has_enough() => {
                    drop(self.shared.wake.wait(spares).unwrap_or_else(PoisonError::into_inner));
                }
                None => {}
            }
        }
    }

    /// Prepares until nothing is left to do, without a pause: before a node serves anybody.
    pub fn finish(&mut self) -> io::Result<()> {
        while matches!(self.step()?, Step::More | Step::Urgent) {}
        Ok(())
    }

    /// Does one small part of the work.
    pub fn step(&mut self) -> io::Result<Step> {
        let shared = &*self.shared;
        let mut spares = shared.spares();
        if spares.closed {
            return Ok(Step::Closed);
        }
        if let Some(segment) = spares.retired.pop() {
            drop(spares);
            // One that was late may have blocks at its end that the log never needed. With them it can be used again.
            let is_filled = segment.fill(segment.length).is_ok();
            let old_max = if is_filled { shared.options.recycled_max } else { 0 };
            shared.spares().recycle_or_remove(&shared.disk, segment, old_max)?;
            return Ok(Step::More);
        }
        if spares.has_enough() {
            return Ok(Step::Nothing);
        }
        if spares.recycle_next(&shared.disk)? {
            return Ok(Step::More);
        }
        drop(spares);
        self.prepare().or_else(|error| {
            // The log may need the file's space now. If the removal fails, the next start removes the file.
            self.partial = None;
            drop(self.shared.disk.remove(TEMP_FILE));
            if self.shared.spares().lower_target() { Ok(Step::Nothing) } else { Err(error) }
        })
    }

    fn prepare(&mut self) -> io::Result<Step> {
        let length = self.shared.options.segment_bytes;
        let mut partial = match self.partial.take() {
            Some(partial) => partial,
            None => self.begin(length)?,
        };
        if partial.filled < length {
            let is_behind = partial.is_behind(self.shared.appended(), length);
            let step = if is_behind { URGENT_STEP_BYTES } else { STEP_BYTES };
            let end = (partial.filled + step).min(length);
            blocks::fill(&partial.file, partial.filled..end)?;
            partial.filled = end;
            self.partial = Some(partial);
            return Ok(if is_behind { Step::Urgent } else { Step::More });
        }
        partial.file.sync()?;
        let disk = &self.shared.disk;
        let mut spares = self.shared.spares();
        let segment = Segment::new(disk, spares.next, partial.file, length);
        segment.set_filled(length);
        spares.name(disk, TEMP_FILE, segment)?;
        Ok(Step::More)
    }

    fn begin(&self, length: u64) -> io::Result<PartialSegment<D::File>> {
        let disk = &self.shared.disk;
        let file = disk.create(TEMP_FILE)?;
        file.allocate(length)?;
        let filled = if disk.overwrites_in_place() { 0 } else { length };
        Ok(PartialSegment { file, filled, appended: self.shared.appended(), headroom: self.shared.ready_bytes() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_urgent_when_the_log_fills_faster_than_it_is_prepared() {
        // A file of 200 bytes, begun when the log had appended 100 bytes and had space for 1000 more.
        for (filled, appended, expected) in [
            (0, 100, false),
            (0, 101, true),
            (100, 600, false),
            (100, 601, true),
            (199, 1100, true),
            (200, 1100, false),
        ] {
            let partial = PartialSegment { file: (), filled, appended: 100, headroom: 1000 };
            assert_eq!(partial.is_behind(appended, 200), expected, "{filled} of 200 bytes, appended {appended}");
        }
    }
}
