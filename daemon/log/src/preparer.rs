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
const PAUSE: Duration = Duration::from_millis(3);
/// After an error, which is a full disk most of the time.
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);
const NAME: &str = "prepared.tmp";

/// Makes segments whose blocks are written, so that a flush changes no metadata of the file system.
pub struct Preparer<D: Disk> {
    shared: Arc<Shared<D>>,
    making: Option<Making<D::File>>,
}

struct Making<F> {
    file: F,
    filled: u64,
    /// Bytes that the log had appended when this began, and the position at which it needs this file.
    appended: u64,
    room: u64,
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

impl<F> Making<F> {
    /// Whether the log uses up its space faster than this file gets ready.
    fn is_behind(&self, appended: u64, length: u64) -> bool {
        let [filled, length, used, room] = [self.filled, length, appended - self.appended, self.room].map(u128::from);
        used * length > filled * room
    }
}

impl<D: Disk> Preparer<D> {
    pub(crate) fn new(shared: Arc<Shared<D>>) -> Preparer<D> {
        Preparer { shared, making: None }
    }

    /// Works until the log is dropped. An error is reported and tried again: without a prepared segment the log makes one
    /// itself.
    pub fn run(mut self, mut report: impl FnMut(io::Error)) {
        loop {
            let pause = match self.step() {
                Ok(Step::More) => Some(PAUSE),
                Ok(Step::Urgent) => continue,
                Ok(Step::Nothing) => None,
                Ok(Step::Closed) => return,
                Err(error) => {
                    report(error);
                    Some(PAUSE_AFTER_ERROR)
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
                None if spares.retired.is_empty() && spares.is_stocked() => {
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
            shared.spares().put_away(&shared.disk, segment, old_max)?;
            return Ok(Step::More);
        }
        if spares.is_stocked() {
            return Ok(Step::Nothing);
        }
        if spares.name_old(&shared.disk)? {
            return Ok(Step::More);
        }
        drop(spares);
        self.make().or_else(|error| {
            // The log may need the file's space now. If the removal fails, the next start removes the file.
            self.making = None;
            drop(self.shared.disk.remove(NAME));
            if self.shared.spares().want_less() { Ok(Step::Nothing) } else { Err(error) }
        })
    }

    fn make(&mut self) -> io::Result<Step> {
        let length = self.shared.options.segment_bytes;
        let mut making = match self.making.take() {
            Some(making) => making,
            None => self.begin(length)?,
        };
        if making.filled < length {
            let is_behind = making.is_behind(self.shared.appended(), length);
            let step = if is_behind { URGENT_STEP_BYTES } else { STEP_BYTES };
            let end = (making.filled + step).min(length);
            blocks::fill(&making.file, making.filled..end)?;
            making.filled = end;
            self.making = Some(making);
            return Ok(if is_behind { Step::Urgent } else { Step::More });
        }
        making.file.sync()?;
        let disk = &self.shared.disk;
        let mut spares = self.shared.spares();
        let segment = Segment::new(disk, spares.next, making.file, length);
        segment.set_filled(length);
        spares.name(disk, NAME, segment)?;
        Ok(Step::More)
    }

    fn begin(&self, length: u64) -> io::Result<Making<D::File>> {
        let disk = &self.shared.disk;
        let file = disk.create(NAME)?;
        file.allocate(length)?;
        let filled = if disk.overwrites_in_place() { 0 } else { length };
        Ok(Making { file, filled, appended: self.shared.appended(), room: self.shared.room() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_urgent_when_the_log_uses_up_its_room_faster() {
        // A file of 200 bytes, begun when the log had appended 100 bytes and had space for 1000 more.
        for (filled, appended, expected) in [
            (0, 100, false),
            (0, 101, true),
            (100, 600, false),
            (100, 601, true),
            (199, 1100, true),
            (200, 1100, false),
        ] {
            let making = Making { file: (), filled, appended: 100, room: 1000 };
            assert_eq!(making.is_behind(appended, 200), expected, "{filled} of 200 bytes, appended {appended}");
        }
    }
}
