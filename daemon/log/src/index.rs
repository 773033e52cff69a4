//! Where each entry is, and the newest values: what a log is in memory.
//!
//! Recovery and the writer both change it by the records of valid batches, in [`SegmentIndex::apply`], and by nothing else.

use crate::format::{Record, RecordKind, UnknownRecord, ValidBatch, record_length};
use crate::number::to_u64;
use crate::segment::Segment;
use crate::state::{EntryPosition, LogMetadata};
use std::collections::VecDeque;
use std::sync::Arc;

/// A reader that looks for one entry passes over so many bytes at most, and one record.
const SEEK_POINT_SPACING_BYTES: u64 = 16 << 10;

/// A log in memory.
#[derive(Debug)]
pub(crate) struct SegmentIndex<F> {
    pub(crate) state: LogMetadata,
    /// Oldest first; the last one is written.
    segments: VecDeque<Arc<Segment<F>>>,
    /// Oldest first, without a gap between them.
    runs: VecDeque<EntryRun<F>>,
    /// Something was cut off behind the last run, so the next entry begins another.
    is_last_run_truncated: bool,
}

/// Entries that follow each other in one segment.
#[derive(Debug)]
struct EntryRun<F> {
    segment: Arc<Segment<F>>,
    first_index: u64,
    last_index: u64,
    /// Where the records end.
    end_offset: u64,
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
    pub(crate) last_index: u64,
}

/// Records with right checksums that do not follow from those before: damage that has hidden itself, or a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error("{0}; a newer version may have written it")]
    UnknownRecord(#[from] UnknownRecord),
    #[error("entry {found} where {expected} was expected")]
    UnexpectedIndex { found: u64, expected: u64 },
    #[error("entries from {from} are truncated, but the log begins at {first}")]
    TruncateBeforeStart { from: u64, first: u64 },
    #[error("entry {index} is committed, but the log ends before {next}")]
    CommitBeyondEnd { index: u64, next: u64 },
    #[error("the values at the beginning of segment {segment} differ from those before it")]
    SegmentStateMismatch { segment: u64 },
}

impl<F> SegmentIndex<F> {
    pub(crate) fn new() -> SegmentIndex<F> {
        SegmentIndex {
            state: LogMetadata::default(),
            segments: VecDeque::new(),
            runs: VecDeque::new(),
            is_last_run_truncated: false,
        }
    }

    /// Applies the records of a valid batch to the index. The segment is the newest one, or the one after it.
    pub(crate) fn apply(&mut self, segment: &Arc<Segment<F>>, batch: &ValidBatch<'_>) -> Result<(), ApplyError> {
        let is_first_segment = self.segments.is_empty();
        if self.segments.back().is_none_or(|newest| newest.number != segment.number) {
            self.segments.push_back(segment.clone());
        }
        for record in batch.records() {
            let record = record?;
            match record.kind {
                RecordKind::Entry => self.add_entry(segment, &record, batch.end_offset())?,
                RecordKind::SetValue => {
                    if !self.state.set_value_slot(record.index, record.body) {
                        return Err(UnknownRecord { offset: record.offset }.into());
                    }
                }
                RecordKind::Committed if record.index >= self.state.next_index => {
                    return Err(ApplyError::CommitBeyondEnd { index: record.index, next: self.state.next_index });
                }
                RecordKind::Committed => self.state.committed = Some(position_from_record(&record)),
                RecordKind::Truncate => self.truncate(record.index)?,
                RecordKind::Purge => self.purge(position_from_record(&record)),
                RecordKind::LogState => {
                    let state = LogMetadata::decode_record(record.index, record.body);
                    let state = state.ok_or(UnknownRecord { offset: record.offset })?;
                    if !is_first_segment && state != self.state {
                        return Err(ApplyError::SegmentStateMismatch { segment: segment.number });
                    }
                    self.state = state;
                }
                RecordKind::LogClosed => {}
            }
        }
        Ok(())
    }

    /// Adds an entry to the last run if it directly continues that run in the same segment, and otherwise begins a new run.
    fn add_entry(&mut self, segment: &Arc<Segment<F>>, record: &Record<'_>, batch_end: u64) -> Result<(), ApplyError> {
        let expected = self.state.next_index;
        if record.index != expected {
            return Err(ApplyError::UnexpectedIndex { found: record.index, expected });
        }
        self.state.next_index = record.index + 1;
        let seek_point = SeekPoint { index: record.index, offset: record.offset, batch_end };
        let end_offset = record.offset + to_u64(record_length(record.body.len()));
        match self.runs.back_mut() {
            Some(run)
                if !self.is_last_run_truncated
                    && run.segment.number == segment.number
                    && run.last_index + 1 == record.index =>
            {
                run.last_index = record.index;
                run.end_offset = end_offset;
                if run.seek_points.last().is_none_or(|last| last.offset + SEEK_POINT_SPACING_BYTES <= seek_point.offset)
                {
                    run.seek_points.push(seek_point);
                }
            }
            Some(_) | None => {
                let first_index = record.index;
                let last_index = record.index;
                self.runs.push_back(EntryRun {
                    segment: segment.clone(),
                    first_index,
                    last_index,
                    end_offset,
                    seek_points: vec![seek_point],
                });
                self.is_last_run_truncated = false;
            }
        }
        Ok(())
    }

    fn truncate(&mut self, from: u64) -> Result<(), ApplyError> {
        let first = self.state.first_index();
        if from < first {
            return Err(ApplyError::TruncateBeforeStart { from, first });
        }
        while self.runs.back().is_some_and(|run| run.first_index >= from) {
            self.runs.pop_back();
        }
        if let Some(run) = self.runs.back_mut()
            && run.last_index >= from
        {
            run.last_index = from - 1;
            run.seek_points.retain(|mark| mark.index < from);
        }
        self.state.next_index = self.state.next_index.min(from);
        self.is_last_run_truncated = true;
        Ok(())
    }

    fn purge(&mut self, upto: EntryPosition) {
        if upto.index < self.state.first_index() {
            return;
        }
        while self.runs.front().is_some_and(|run| run.last_index <= upto.index) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut() {
            run.first_index = run.first_index.max(upto.index + 1);
        }
        self.state.next_index = self.state.next_index.max(upto.index + 1);
        self.state.purged = Some(upto);
    }

    /// Takes out the oldest segments without an entry that is still in the log.
    pub(crate) fn take_unused_segments(&mut self) -> Vec<Arc<Segment<F>>> {
        let newest = self.segments.back().map_or(0, |segment| segment.number);
        let needed = self.runs.front().map_or(newest, |run| run.segment.number);
        let count = self.segments.iter().take_while(|segment| segment.number < needed).count();
        self.segments.drain(..count).collect()
    }

    /// The first entry that is neither purged nor there.
    pub(crate) fn first_missing_index(&self) -> Option<u64> {
        let mut next = self.state.first_index();
        for run in &self.runs {
            if run.first_index != next {
                return Some(next);
            }
            next = run.last_index + 1;
        }
        (next < self.state.next_index).then_some(next)
    }

    pub(crate) fn first_index(&self) -> Option<u64> {
        self.runs.front().map(|run| run.first_index)
    }

    pub(crate) fn find(&self, index: u64) -> Option<ReadStart<F>> {
        let at = self.runs.partition_point(|run| run.last_index < index);
        let run = self.runs.get(at).filter(|run| run.first_index <= index)?;
        let mark = run.seek_points.partition_point(|mark| mark.index <= index).checked_sub(1)?;
        Some(ReadStart { segment: run.segment.clone(), seek_point: run.seek_points[mark], last_index: run.last_index })
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = &Arc<Segment<F>>> {
        self.segments.iter()
    }

    /// Returns the lowest index such that the entries from there on take at most about `bytes_max` bytes. It counts whole runs from the
    /// newest one backwards, and cuts the first run that does not fit at a seek point.
    pub(crate) fn first_index_within_bytes(&self, bytes_max: u64) -> u64 {
        let mut bytes_left = bytes_max;
        for run in self.runs.iter().rev() {
            let start_offset = run
                .seek_points
                .iter()
                .rfind(|mark| mark.index <= run.first_index)
                .map_or(run.end_offset, |mark| mark.offset);
            if run.end_offset - start_offset <= bytes_left {
                bytes_left -= run.end_offset - start_offset;
                continue;
            }
            let first = run.seek_points.iter().find(|mark| run.end_offset - mark.offset <= bytes_left);
            return first.map_or(run.last_index + 1, |mark| mark.index);
        }
        self.runs.front().map_or(self.state.next_index, |run| run.first_index)
    }
}

fn position_from_record(record: &Record<'_>) -> EntryPosition {
    EntryPosition { index: record.index, id: record.body.to_owned() }
}
