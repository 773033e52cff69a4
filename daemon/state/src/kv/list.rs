//! Lists of entries and keys. A small list is read at once, and a large one in pieces.
//!
//! The index of a list is that of its newest entry or tombstone, so all of them have to be read. A reader that cannot afford this at
//! once reads the index in steps ([`ListIndexScan`]), and the entries in pieces, each after the last entry it has
//! ([`View::kv_entries_after`]).

use super::record::{Entry, decode_entry, entries_under, list_index};
use super::tombstone;
use crate::schema::KV;
use crate::table::{Table, prefix_upper_bound};
use crate::{Index, StateError, View};
use std::ops::{Bound, ControlFlow};

/// The largest amount of data that is read at once.
#[derive(Debug, Clone, Copy)]
pub struct ListLimit {
    /// The number of entries and tombstones.
    pub records: usize,
    /// The number of bytes in keys and values.
    pub bytes: usize,
}

impl ListLimit {
    /// No limit.
    pub const UNLIMITED: ListLimit = ListLimit { records: usize::MAX, bytes: usize::MAX };

    /// Counts one record; `None`: the limit is exceeded.
    fn consume_record(&mut self, bytes: usize) -> Option<()> {
        self.records = self.records.checked_sub(1)?;
        self.bytes = self.bytes.checked_sub(bytes)?;
        Some(())
    }
}

/// The entries under a prefix.
pub struct EntryList<'v> {
    /// The entries in key order.
    pub entries: Vec<Entry<'v>>,
    /// The index of this list. It never decreases, even after a deletion.
    pub index: Index,
}

/// The keys under a prefix.
pub struct KeyList<'v> {
    /// The keys in key order, cut after the separator, without duplicates.
    pub keys: Vec<&'v [u8]>,
    /// The index of this list.
    pub index: Index,
}

/// The number of records with the same cut key that are skipped one by one before the next different key is looked up. Skipping a record
/// costs a tenth of a lookup.
const DUPLICATES_BEFORE_SEEK: usize = 16;

impl View {
    /// Returns the number of keys that start with `prefix`, counted up to `max`.
    pub fn kv_count(&self, prefix: &[u8], max: usize) -> Result<usize, StateError> {
        let entries = self.store.tables.at(KV).scan_prefix(&self.txn, prefix)?.take(max);
        entries.map(|entry| entry.map(|_| 1_usize)).sum()
    }

    /// Returns the entries under a prefix; `None`: they exceed the limit.
    pub fn kv_list(&self, prefix: &[u8], mut limit: ListLimit) -> Result<Option<EntryList<'_>>, StateError> {
        let mut entries = Vec::new();
        let mut newest = None;
        for entry in entries_under(&self.store.tables, &self.txn, prefix)? {
            let entry = entry?;
            if limit.consume_record(entry.key.len() + entry.value.len()).is_none() {
                return Ok(None);
            }
            newest = newest.max(Some(entry.modify_index.get()));
            entries.push(entry);
        }
        Ok(self.index_with_tombstones(prefix, newest, limit)?.map(|index| EntryList { entries, index }))
    }

    /// Returns the keys under a prefix. Each key is cut after the first `separator` that follows the prefix (empty: not cut). `None`:
    /// reading the keys would exceed the limit.
    pub fn kv_keys(
        &self,
        prefix: &[u8],
        separator: &[u8],
        mut limit: ListLimit,
    ) -> Result<Option<KeyList<'_>>, StateError> {
        let mut keys: Vec<&[u8]> = Vec::new();
        let mut newest = None;
        if prefix.is_empty() {
            // The index is that of the table, so keys that are cut to the same key need not be read.
            let walked = self.kv_keys_after(prefix, separator, None, |key| match limit.consume_record(key.len()) {
                Some(()) => {
                    keys.push(key);
                    ControlFlow::Continue(())
                }
                None => ControlFlow::Break(()),
            })?;
            if walked.is_break() {
                return Ok(None);
            }
        } else {
            for entry in entries_under(&self.store.tables, &self.txn, prefix)? {
                let entry = entry?;
                if limit.consume_record(entry.key.len()).is_none() {
                    return Ok(None);
                }
                newest = newest.max(Some(entry.modify_index.get()));
                let key = cut_after_separator(entry.key, prefix.len(), separator);
                if keys.last() != Some(&key) {
                    keys.push(key);
                }
            }
        }
        Ok(self.index_with_tombstones(prefix, newest, limit)?.map(|index| KeyList { keys, index }))
    }

    /// Returns the index of a list, given the index of its `newest` entry; `None`: its tombstones exceed the limit.
    fn index_with_tombstones(
        &self,
        prefix: &[u8],
        mut newest: Option<u64>,
        mut limit: ListLimit,
    ) -> Result<Option<Index>, StateError> {
        let tables = &self.store.tables;
        let txn = &self.txn;
        // The list of all keys has the index of the table, so it needs no tombstones.
        if !prefix.is_empty() {
            for deletion in tombstone::list_under_prefix(tables, txn, prefix, None)? {
                let (_, index) = deletion?;
                if limit.consume_record(0).is_none() {
                    return Ok(None);
                }
                newest = newest.max(Some(index));
            }
        }
        list_index(tables, txn, prefix, newest).map(Some)
    }

    /// Returns the entries under a prefix after the key `after`, in key order; `None`: from the first one.
    pub fn kv_entries_after<'v, 'p>(
        &'v self,
        prefix: &'p [u8],
        after: Option<&[u8]>,
    ) -> Result<impl Iterator<Item = Result<Entry<'v>, StateError>> + use<'v, 'p>, StateError> {
        let records = self.store.tables.at(KV).scan_prefix_after(&self.txn, prefix, after)?;
        let switch_index = self.store.tables.switch.index;
        Ok(records.map(move |record| record.and_then(|(key, value)| decode_entry(key, value, switch_index))))
    }

    /// Calls `each` for the keys under a prefix until it breaks. The keys are cut as in [`View::kv_keys`], and records with the same cut
    /// key are skipped. `after` is one of these cut keys: the calls begin with the next one.
    pub fn kv_keys_after<'v>(
        &'v self,
        prefix: &[u8],
        separator: &[u8],
        after: Option<&[u8]>,
        mut each: impl FnMut(&'v [u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, StateError> {
        let table: Table = self.store.tables.at(KV);
        let first = if prefix.is_empty() { Bound::Unbounded } else { Bound::Included(prefix.to_vec()) };
        let mut next_start = match after {
            None => Some(first),
            Some(key) => next_distinct_bound(key, prefix.len(), separator),
        };
        let mut last: Option<&[u8]> = None;
        // One scan reads to the end, unless many records in a row have the same cut key. A new scan then starts behind that key.
        while let Some(start) = next_start.take() {
            let mut repeats = 0;
            for record in table.scan_prefix_from(&self.txn, prefix, start.as_ref().map(Vec::as_slice))? {
                let key = cut_after_separator(record?.0, prefix.len(), separator);
                if last != Some(key) {
                    last = Some(key);
                    repeats = 0;
                    if each(key).is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                    continue;
                }
                repeats += 1;
                if repeats == DUPLICATES_BEFORE_SEEK {
                    next_start = next_distinct_bound(key, prefix.len(), separator);
                    break;
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Determines the index of a list in steps. All steps must use the same [`View`].
#[derive(Debug)]
pub struct ListIndexScan {
    prefix: Box<[u8]>,
    stage: ScanStage,
    newest_index: Option<u64>,
    entry_count: usize,
}

/// The part that is read next: the records after this key.
#[derive(Debug)]
enum ScanStage {
    Entries(Option<Vec<u8>>),
    Tombstones(Option<Vec<u8>>),
}

impl ListIndexScan {
    /// Begins with the list under this prefix.
    pub fn for_prefix(prefix: &[u8]) -> ListIndexScan {
        ListIndexScan { prefix: prefix.into(), stage: ScanStage::Entries(None), newest_index: None, entry_count: 0 }
    }

    /// Reads up to `records_max` more records: first the entries, then the tombstones. Returns the index when all records are read.
    pub fn step(&mut self, view: &View, records_max: usize) -> Result<Option<Index>, StateError> {
        let tables = &view.store.tables;
        let txn = &view.txn;
        let mut left = records_max;
        if let ScanStage::Entries(after) = &mut self.stage {
            // The list of all keys has the index of the table. One entry is read only to find out whether the list is empty.
            let read_max = if self.prefix.is_empty() { 1 } else { left };
            let mut last = None;
            for entry in view.kv_entries_after(&self.prefix, after.as_deref())?.take(read_max) {
                let entry = entry?;
                self.newest_index = self.newest_index.max(Some(entry.modify_index.get()));
                self.entry_count += 1;
                left -= 1;
                last = Some(entry.key);
            }
            if left == 0 && !self.prefix.is_empty() {
                *after = last.map(<[u8]>::to_vec);
                return Ok(None);
            }
            self.stage = ScanStage::Tombstones(None);
        }
        if let ScanStage::Tombstones(after) = &mut self.stage
            && !self.prefix.is_empty()
        {
            let mut last = None;
            for deletion in tombstone::list_under_prefix(tables, txn, &self.prefix, after.as_deref())?.take(left) {
                let (key, index) = deletion?;
                self.newest_index = self.newest_index.max(Some(index));
                left -= 1;
                last = Some(key);
            }
            if left == 0 {
                *after = last.map(<[u8]>::to_vec);
                return Ok(None);
            }
        }
        list_index(tables, txn, &self.prefix, self.newest_index).map(Some)
    }

    /// Whether no entry was found.
    pub fn is_empty(&self) -> bool {
        self.entry_count == 0
    }
}

/// Returns `key` up to and including the first separator after its first `from` bytes.
fn cut_after_separator<'k>(key: &'k [u8], from: usize, separator: &[u8]) -> &'k [u8] {
    separator_end(key, from, separator).map_or(key, |end| &key[..end])
}

fn separator_end(key: &[u8], from: usize, separator: &[u8]) -> Option<usize> {
    if separator.is_empty() {
        return None;
    }
    let found = key[from..].windows(separator.len()).position(|window| window == separator);
    found.map(|at| from + at + separator.len())
}

/// Returns the position of the first key that is not cut to `key`; `None`: there is none.
fn next_distinct_bound(key: &[u8], from: usize, separator: &[u8]) -> Option<Bound<Vec<u8>>> {
    match separator_end(key, from, separator) {
        Some(_) => prefix_upper_bound(key).map(Bound::Included),
        None => Some(Bound::Excluded(key.to_vec())),
    }
}

#[cfg(test)]
mod tests {
    use super::cut_after_separator;

    #[test]
    fn a_key_is_cut_after_the_first_separator_behind_the_prefix() {
        assert_eq!(cut_after_separator(b"a/b/c", 0, b"/"), b"a/");
        assert_eq!(cut_after_separator(b"a/b/c", 2, b"/"), b"a/b/");
        assert_eq!(cut_after_separator(b"a/b/c", 4, b"/"), b"a/b/c");
        assert_eq!(cut_after_separator(b"a--b", 0, b"--"), b"a--");
        assert_eq!(cut_after_separator(b"a/b", 0, b""), b"a/b");
        assert_eq!(cut_after_separator(b"a", 1, b"/"), b"a");
    }
}
