//! Makes segments ahead of time, and puts purged ones away.
//!
//! One segment is kept ready, and up to four after the writer has used them up. If none is ready, the writer makes one
//! itself, and writes its blocks 1 MiB at a time ahead of the batches. btrfs, ZFS and bcachefs write each block to a
//! new place, so nothing is written ahead there, and a flush takes longer.

use crate::disk::{Disk, DiskFile};
use crate::log::SharedLog;
use crate::prefill;
use crate::segment::Segment;
use std::io;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

/// Written at a time. Larger steps delay the flushes of the log: 1 MiB by 2 ms, a whole segment by 100 ms.
const PREFILL_STEP_BYTES: u64 = 64 << 10;
/// Size of a step when the log will need the file soon: without it the writer would have to prepare the file itself.
const URGENT_PREFILL_STEP_BYTES: u64 = 1 << 20;
/// Between two steps: about 20 MB/s.
const PREFILL_STEP_DELAY: Duration = Duration::from_millis(3);
/// After an error, which is a full disk most of the time.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TEMP_FILE: &str = "prepared.tmp";

/// Makes segments whose blocks are written, so that a flush changes no metadata of the file system.
pub struct SegmentPreparer<D: Disk> {
    shared: Arc<SharedLog<D>>,
    partial_segment: Option<PartialSegment<D::File>>,
}

struct PartialSegment<F> {
    file: F,
    prefilled_bytes: u64,
    /// Bytes that the log had appended when this began, and the position at which it needs this file.
    log_bytes_at_start: u64,
    headroom_bytes: u64,
}

/// The next step of the preparer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    /// Another step, after a short pause.
    AfterPause,
    /// Another step at once: the log fills up faster than its next file.
    Immediately,
    /// Nothing, until the log takes a segment or purges one.
    Idle,
    /// The log is closed.
    LogClosed,
}

impl<F> PartialSegment<F> {
    /// Whether the log uses up its space faster than this file gets ready.
    fn is_slower_than_log(&self, appended: u64, length: u64) -> bool {
        let [filled, length, used, room] =
            [self.prefilled_bytes, length, appended - self.log_bytes_at_start, self.headroom_bytes].map(u128::from);
        used * length > filled * room
    }
}

impl<D: Disk> SegmentPreparer<D> {
    pub(crate) fn new(shared: Arc<SharedLog<D>>) -> SegmentPreparer<D> {
        SegmentPreparer { shared, partial_segment: None }
    }

    /// Runs steps until the log is dropped. A failed step is reported and retried: without a prepared segment, the log creates one itself.
    pub fn run(mut self, mut report: impl FnMut(io::Error)) {
        loop {
            let pause = match self.step() {
                Ok(NextStep::AfterPause) => Some(PREFILL_STEP_DELAY),
                Ok(NextStep::Immediately) => continue,
                Ok(NextStep::Idle) => None,
                Ok(NextStep::LogClosed) => return,
                Err(error) => {
                    report(error);
                    Some(RETRY_DELAY)
                }
            };
            let spares = self.shared.spares();
            if spares.is_log_closed {
                return;
            }
            // An idle preparer sleeps until it is woken, unless work has arrived since the step. A spurious wake-up costs one step.
            match pause {
                Some(pause) => {
                    drop(self.shared.wake_preparer.wait_timeout(spares, pause).unwrap_or_else(PoisonError::into_inner))
                }
                None if spares.purged.is_empty() && spares.has_enough() => {
                    drop(self.shared.wake_preparer.wait(spares).unwrap_or_else(PoisonError::into_inner));
                }
                None => {}
            }
        }
    }

    /// Prepares until nothing is left to do, without a pause: before a node serves anybody.
    pub fn run_until_idle(&mut self) -> io::Result<()> {
        while matches!(self.step()?, NextStep::AfterPause | NextStep::Immediately) {}
        Ok(())
    }

    /// Does one small part of the work, the first that applies: takes back a purged segment, recycles an old one, or prepares a new one.
    pub fn step(&mut self) -> io::Result<NextStep> {
        let shared = &*self.shared;
        let mut spares = shared.spares();
        if spares.is_log_closed {
            return Ok(NextStep::LogClosed);
        }
        if let Some(segment) = spares.purged.pop() {
            drop(spares);
            // A segment that was not prepared in time may have unwritten blocks at its end. It is recycled only if they can be filled.
            let is_filled = segment.prefill_until(segment.capacity_bytes).is_ok();
            let recyclable_max = if is_filled { shared.options.recyclable_segments_max } else { 0 };
            shared.spares().recycle_or_remove(&shared.disk, segment, recyclable_max)?;
            return Ok(NextStep::AfterPause);
        }
        if spares.has_enough() {
            return Ok(NextStep::Idle);
        }
        if spares.recycle_next(&shared.disk)? {
            return Ok(NextStep::AfterPause);
        }
        drop(spares);
        self.prepare().or_else(|error| {
            // The log may need the file's space now. If the removal fails, the next start removes the file.
            self.partial_segment = None;
            drop(self.shared.disk.remove(TEMP_FILE));
            if self.shared.spares().minimize_ready_target() { Ok(NextStep::Idle) } else { Err(error) }
        })
    }

    /// Fills the next part of a new segment. If the segment is already filled, adds it to the spares.
    fn prepare(&mut self) -> io::Result<NextStep> {
        let length = self.shared.options.segment_bytes;
        let mut partial = match self.partial_segment.take() {
            Some(partial) => partial,
            None => self.begin_segment(length)?,
        };
        if partial.prefilled_bytes < length {
            let is_behind = partial.is_slower_than_log(self.shared.appended_bytes(), length);
            let step = if is_behind { URGENT_PREFILL_STEP_BYTES } else { PREFILL_STEP_BYTES };
            let end = (partial.prefilled_bytes + step).min(length);
            prefill::prefill_and_verify(&partial.file, partial.prefilled_bytes..end)?;
            partial.prefilled_bytes = end;
            self.partial_segment = Some(partial);
            return Ok(if is_behind { NextStep::Immediately } else { NextStep::AfterPause });
        }
        partial.file.sync()?;
        let disk = &self.shared.disk;
        let mut spares = self.shared.spares();
        let segment = Segment::new(disk, spares.next_number, partial.file, length);
        segment.set_prefilled_bytes(length);
        spares.name(disk, TEMP_FILE, segment)?;
        Ok(NextStep::AfterPause)
    }

    fn begin_segment(&self, length: u64) -> io::Result<PartialSegment<D::File>> {
        let disk = &self.shared.disk;
        let file = disk.create(TEMP_FILE)?;
        file.allocate(length)?;
        let prefilled_bytes = if disk.overwrites_in_place() { 0 } else { length };
        Ok(PartialSegment {
            file,
            prefilled_bytes,
            log_bytes_at_start: self.shared.appended_bytes(),
            headroom_bytes: self.shared.appendable_bytes(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_preparation_is_urgent_when_the_log_fills_faster_than_the_segment_is_prefilled() {
        // A file of 200 bytes, begun when the log had appended 100 bytes and had space for 1000 more.
        for (prefilled_bytes, appended, expected) in [
            (0, 100, false),
            (0, 101, true),
            (100, 600, false),
            (100, 601, true),
            (199, 1100, true),
            (200, 1100, false),
        ] {
            let partial = PartialSegment { file: (), prefilled_bytes, log_bytes_at_start: 100, headroom_bytes: 1000 };
            assert_eq!(
                partial.is_slower_than_log(appended, 200),
                expected,
                "{prefilled_bytes} of 200 bytes, appended {appended}"
            );
        }
    }
}
