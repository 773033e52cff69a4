//! The newest log entries in memory. Replication and apply read them here and not from disk.
//!
//! Entries are added before `append` returns, so they can be read before they are durable. An entry is removed only when it is durable and
//! the byte budget is exceeded.

use crate::raft_types::{Entry, EntryPayload};
use std::collections::VecDeque;

/// A contiguous run of entries up to the last one.
#[derive(Debug)]
pub(super) struct TailCache {
    entries: VecDeque<Entry>,
    bytes: usize,
    bytes_max: usize,
}

/// Returns the approximate memory of an entry: the payload plus the structures around it.
pub(in crate::storage) fn memory_bytes(entry: &Entry) -> usize {
    const OVERHEAD_BYTES: usize = 128;
    match &entry.payload {
        EntryPayload::Normal(proposal) => OVERHEAD_BYTES + proposal.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 4 * OVERHEAD_BYTES,
    }
}

impl TailCache {
    pub(super) fn new(bytes_max: usize) -> TailCache {
        TailCache { entries: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Returns the index of the oldest entry in memory.
    pub(super) fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|e| e.log_id.index)
    }

    pub(super) fn push(&mut self, entry: Entry) {
        if let Some(last) = self.entries.back() {
            assert!(
                entry.log_id.index == last.log_id.index + 1,
                "log has a hole: {} after {}",
                entry.log_id.index,
                last.log_id.index
            );
        }
        self.bytes += memory_bytes(&entry);
        self.entries.push_back(entry);
    }

    /// Frees memory by removing entries up to `durable`.
    pub(super) fn shrink(&mut self, durable: u64) {
        while self.bytes > self.bytes_max && self.first_index().is_some_and(|first| first <= durable) {
            self.pop_front();
        }
    }

    /// Removes entries up to and including `index`.
    pub(super) fn purge(&mut self, index: u64) {
        while self.first_index().is_some_and(|first| first <= index) {
            self.pop_front();
        }
    }

    /// Removes all entries, and returns them.
    pub(super) fn take(&mut self) -> TailCache {
        std::mem::replace(self, TailCache::new(self.bytes_max))
    }

    /// Removes the entries after `index`; `None` removes all.
    pub(super) fn truncate_after(&mut self, index: Option<u64>) {
        while let Some(last) = self.entries.back() {
            if index.is_some_and(|keep| last.log_id.index <= keep) {
                break;
            }
            self.bytes -= memory_bytes(last);
            self.entries.pop_back();
        }
    }

    /// Returns the entries `[start, end)` that are in memory, up to `bytes_max` bytes (at least one).
    pub(super) fn range(&self, start: u64, end: u64, bytes_max: usize) -> Vec<Entry> {
        let Some(first) = self.first_index() else { return Vec::new() };
        let skip = usize::try_from(start.saturating_sub(first)).expect("an offset into memory fits usize");
        let mut bytes = 0;
        let mut found = Vec::new();
        for entry in self.entries.iter().skip(skip) {
            if entry.log_id.index >= end || (bytes > 0 && bytes + memory_bytes(entry) > bytes_max) {
                break;
            }
            bytes += memory_bytes(entry);
            found.push(entry.clone());
        }
        found
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= memory_bytes(&entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::{CommittedLeaderId, EncodedCommand, LogId};
    use bytes::Bytes;

    fn entry(index: u64) -> Entry {
        let leader = CommittedLeaderId { term: 1, node_id: 1 };
        Entry {
            log_id: LogId::new(leader, index),
            payload: EntryPayload::Normal(EncodedCommand(Bytes::from_static(&[0; 100]))),
        }
    }

    fn indexes(entries: &[Entry]) -> Vec<u64> {
        entries.iter().map(|e| e.log_id.index).collect()
    }

    #[test]
    fn the_tail_keeps_unflushed_entries_even_beyond_its_byte_budget() {
        let mut tail = TailCache::new(0);
        (5..10).for_each(|i| tail.push(entry(i)));
        tail.shrink(6);
        assert_eq!(tail.first_index(), Some(7));
        assert_eq!(indexes(&tail.range(7, 9, usize::MAX)), [7, 8]);
    }

    #[test]
    fn a_range_is_cut_at_the_byte_budget_but_never_empty() {
        let mut tail = TailCache::new(usize::MAX);
        (1..=5).for_each(|i| tail.push(entry(i)));
        assert_eq!(indexes(&tail.range(2, 6, 1)), [2]);
        assert_eq!(indexes(&tail.range(2, 6, 2 * memory_bytes(&entry(0)))), [2, 3]);
        tail.truncate_after(Some(3));
        assert_eq!(indexes(&tail.range(2, 6, usize::MAX)), [2, 3]);
        tail.truncate_after(None);
        assert_eq!((tail.first_index(), tail.bytes), (None, 0));
    }
}
