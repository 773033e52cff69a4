//! A batch: the records that are written and flushed together.

use crate::format::{RecordKind, put_record};
use crate::state::EntryPosition;

/// Records for one write and one flush. All of it becomes durable, or nothing.
#[derive(Debug, Default)]
pub struct Batch {
    records: Vec<u8>,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Appends an entry; `write` appends its bytes. Its index is the one after the last.
    pub fn append_entry(&mut self, index: u64, write: impl FnOnce(&mut Vec<u8>)) {
        put_record(&mut self.records, RecordKind::Entry, index, write);
    }

    /// Replaces the value with this number, 0 to 7.
    pub fn set_value_slot(&mut self, number: u8, bytes: &[u8]) {
        assert!(number < 8, "a log holds 8 values, numbered from 0");
        put_record(&mut self.records, RecordKind::SetValue, number.into(), |out| out.extend_from_slice(bytes));
    }

    /// Says up to where entries are committed. The last of them is in the log, with this batch at the latest.
    pub fn mark_committed(&mut self, upto: &EntryPosition) {
        put_record(&mut self.records, RecordKind::Committed, upto.index, |out| out.extend_from_slice(&upto.id));
    }

    /// Removes the entries from this index on.
    pub fn truncate(&mut self, from: u64) {
        put_record(&mut self.records, RecordKind::Truncate, from, |_| {});
    }

    /// Removes the entries up to this index. The log goes on behind it, even if it ended before.
    pub fn purge(&mut self, upto: &EntryPosition) {
        put_record(&mut self.records, RecordKind::Purge, upto.index, |out| out.extend_from_slice(&upto.id));
    }

    /// Says that the log is closed: nothing in it can be a torn write.
    pub fn mark_log_closed(&mut self) {
        put_record(&mut self.records, RecordKind::LogClosed, 0, |_| {});
    }

    /// Bytes of its records.
    pub fn size_bytes(&self) -> usize {
        self.records.len()
    }

    /// Whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Empties it and keeps its memory.
    pub fn clear(&mut self) {
        self.records.clear();
    }

    pub(crate) fn records(&self) -> &[u8] {
        &self.records
    }
}
