//! Where each entry is, and the newest values: what a log is in memory.
//!
//! Recovery and the writer both change it by the records of valid batches, in [`Index::apply`], and by nothing else.

use crate::format::{Kind, Record, SealedBatch, UnknownRecord, record_length};
use crate::number::to_u64;
use crate::segment::Segment;
use crate::state::{Position, State};
use std::collections::VecDeque;
use std::sync::Arc;

/// A reader that looks for one entry passes over so many bytes at most, and one record.
const SEEK_POINT_BYTES: u64 = 16 << 10;

/// A log in memory.
#[derive(Debug)]
pub(crate) struct Index<F> {
    pub(crate) state: State,
    /// Oldest first; the last one is written.
    segments: VecDeque<Arc<Segment<F>>>,
    /// Oldest first, without a gap between them.
    runs: VecDeque<Run<F>>,
    /// Something was cut off behind the last run, so the next entry begins another.
    is_truncated: bool,
}

/// Entries that follow each other in one segment.
#[derive(Debug)]
struct Run<F> {
    segment: Arc<Segment<F>>,
    first: u64,
    last: u64,
    /// Where the records end.
    end: u64,
    seek_points: Vec<SeekPoint>,
}

/// Where the record of an entry begins, and where its batch ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SeekPoint {
    pub(crate) index: u64,
    pub(crate) offset: u64,
    pub(crate) batch_end: u64,
}

/// Where to begin to read.
#[derive(Debug)]
pub(crate) struct ReadStart<F> {
    pub(crate) segment: Arc<Segment<F>>,
    /// At or before the entry.
    pub(crate) seek_point: SeekPoint,
    /// The last entry that can be reached from there.
    pub(crate) last: u64,
}

/// Records with right checksums that do not follow from those before: damage that has hidden itself, or a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error("{0}; a newer version may have written it")]
    Unknown(#[from] UnknownRecord),
    #[error("entry {found} where {expected} was expected")]
    Entry { found: u64, expected: u64 },
    #[error("entries from {from} are truncated, but the log begins at {first}")]
    Truncate { from: u64, first: u64 },
    #[error("entry {index} is committed, but the log ends before {next}")]
    Committed { index: u64, next: u64 },
    #[error("the values at the beginning of segment {segment} differ from those before it")]
    State { segment: u64 },
}

impl<F> Index<F> {
    pub(crate) fn new() -> Index<F> {
        Index { state: State::default(), segments: VecDeque::new(), runs: VecDeque::new(), is_truncated: false }
    }

    /// Takes over what a valid batch says. The segment is the newest one, or the one after it.
    pub(crate) fn apply(&mut self, segment: &Arc<Segment<F>>, batch: &SealedBatch<'_>) -> Result<(), ApplyError> {
        let is_first = self.segments.is_empty();
        if self.segments.back().is_none_or(|newest| newest.number != segment.number) {
            self.segments.push_back(segment.clone());
        }
        for record in batch.records() {
            let record = record?;
            match record.kind {
                Kind::Entry => self.entry(segment, &record, batch.end())?,
                Kind::Value => {
                    if !self.state.set_value(record.index, record.body) {
                        return Err(UnknownRecord { offset: record.offset }.into());
                    }
                }
                Kind::Committed if record.index >= self.state.next => {
                    return Err(ApplyError::Committed { index: record.index, next: self.state.next });
                }
                Kind::Committed => self.state.committed = Some(position(&record)),
                Kind::Truncate => self.truncate(record.index)?,
                Kind::Purge => self.purge(position(&record)),
                Kind::State => {
                    let state = State::read(record.index, record.body);
                    let state = state.ok_or(UnknownRecord { offset: record.offset })?;
                    if !is_first && state != self.state {
                        return Err(ApplyError::State { segment: segment.number });
                    }
                    self.state = state;
                }
                Kind::Close => {}
            }
        }
        Ok(())
    }

    fn entry(&mut self, segment: &Arc<Segment<F>>, record: &Record<'_>, batch_end: u64) -> Result<(), ApplyError> {
        let expected = self.state.next;
        if record.index != expected {
            return Err(ApplyError::Entry { found: record.index, expected });
        }
        self.state.next = record.index + 1;
        let mark = SeekPoint { index: record.index, offset: record.offset, batch_end };
        let end = record.offset + to_u64(record_length(record.body.len()));
        match self.runs.back_mut() {
            Some(run) if !self.is_truncated && run.segment.number == segment.number && run.last + 1 == record.index => {
                run.last = record.index;
                run.end = end;
                if run.seek_points.last().is_none_or(|last| last.offset + SEEK_POINT_BYTES <= mark.offset) {
                    run.seek_points.push(mark);
                }
            }
            Some(_) | None => {
                let (first, last) = (record.index, record.index);
                self.runs.push_back(Run { segment: segment.clone(), first, last, end, seek_points: vec![mark] });
                self.is_truncated = false;
            }
        }
        Ok(())
    }

    fn truncate(&mut self, from: u64) -> Result<(), ApplyError> {
        let first = self.state.first();
        if from < first {
            return Err(ApplyError::Truncate { from, first });
        }
        while self.runs.back().is_some_and(|run| run.first >= from) {
            self.runs.pop_back();
        }
        if let Some(run) = self.runs.back_mut()
            && run.last >= from
        {
            run.last = from - 1;
            run.seek_points.retain(|mark| mark.index < from);
        }
        self.state.next = self.state.next.min(from);
        self.is_truncated = true;
        Ok(())
    }

    fn purge(&mut self, upto: Position) {
        if upto.index < self.state.first() {
            return;
        }
        while self.runs.front().is_some_and(|run| run.last <= upto.index) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut() {
            run.first = run.first.max(upto.index + 1);
        }
        self.state.next = self.state.next.max(upto.index + 1);
        self.state.purged = Some(upto);
    }

    /// Takes out the oldest segments without an entry that is still in the log.
    pub(crate) fn take_unused(&mut self) -> Vec<Arc<Segment<F>>> {
        let newest = self.segments.back().map_or(0, |segment| segment.number);
        let needed = self.runs.front().map_or(newest, |run| run.segment.number);
        let count = self.segments.iter().take_while(|segment| segment.number < needed).count();
        self.segments.drain(..count).collect()
    }

    /// The first entry that is neither purged nor there.
    pub(crate) fn first_missing(&self) -> Option<u64> {
        let mut next = self.state.first();
        for run in &self.runs {
            if run.first != next {
                return Some(next);
            }
            next = run.last + 1;
        }
        (next < self.state.next).then_some(next)
    }

    pub(crate) fn first(&self) -> Option<u64> {
        self.runs.front().map(|run| run.first)
    }

    pub(crate) fn find(&self, index: u64) -> Option<ReadStart<F>> {
        let at = self.runs.partition_point(|run| run.last < index);
        let run = self.runs.get(at).filter(|run| run.first <= index)?;
        let mark = run.seek_points.partition_point(|mark| mark.index <= index).checked_sub(1)?;
        Some(ReadStart { segment: run.segment.clone(), seek_point: run.seek_points[mark], last: run.last })
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = &Arc<Segment<F>>> {
        self.segments.iter()
    }

    /// The lowest index such that the entries from there on take at most about so many bytes.
    pub(crate) fn first_within(&self, bytes_max: u64) -> u64 {
        let mut left = bytes_max;
        for run in self.runs.iter().rev() {
            let begin =
                run.seek_points.iter().rfind(|mark| mark.index <= run.first).map_or(run.end, |mark| mark.offset);
            if run.end - begin <= left {
                left -= run.end - begin;
                continue;
            }
            let first = run.seek_points.iter().find(|mark| run.end - mark.offset <= left);
            return first.map_or(run.last + 1, |mark| mark.index);
        }
        self.runs.front().map_or(self.state.next, |run| run.first)
    }
}

fn position(record: &Record<'_>) -> Position {
    Position { index: record.index, id: record.body.to_owned() }
}
