//! Reads the history of keys.

use super::super::record::RecordParts;
use super::stamp::WriteStamp;
use super::{CHANGES_PER_KEY_MAX, ROW_VERSION, change_indexes_of_key, forget, row_key, split_row_key};
use crate::codec::{DecodeError, Reader};
use crate::indexes::TableIndexes;
use crate::schema::{KV, KV_CHANGES, KV_HISTORY};
use crate::version::VERSION_OF_AGENTS;
use crate::{Author, Index, StateError, View};
use std::ops::Bound;

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key did not exist before.
    Created,
    /// The value or the flags were replaced.
    Changed,
    /// The key was deleted.
    Deleted,
}

impl ChangeKind {
    pub(super) const fn tag(self) -> u8 {
        match self {
            ChangeKind::Created => 0,
            ChangeKind::Changed => 1,
            ChangeKind::Deleted => 2,
        }
    }

    fn from_tag(number: u8) -> Result<ChangeKind, DecodeError> {
        let all = [ChangeKind::Created, ChangeKind::Changed, ChangeKind::Deleted];
        let found = all.into_iter().find(|kind| kind.tag() == number);
        found.ok_or_else(|| DecodeError::unknown("kind of change", number, ChangeKind::Deleted.tag()))
    }
}

/// When and by whom something was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteInfo<'v> {
    /// The log index.
    pub index: Index,
    /// The time in milliseconds since 1970; `None`: it was before cluster version 4.
    pub time_ms: Option<u64>,
    /// The client.
    pub author: Author<'v>,
}

/// A value that was replaced or deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OldValue<'v> {
    /// When and by whom it was written. The index is the modify index that the key had.
    pub write_info: WriteInfo<'v>,
    /// The flags of the client.
    pub flags: u64,
    /// The value.
    pub value: &'v [u8],
}

/// A change of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyChange<'v> {
    /// The key.
    pub key: &'v [u8],
    /// The kind of the change.
    pub kind: ChangeKind,
    /// When and by whom the key was changed.
    pub write_info: WriteInfo<'v>,
    /// The value that the change ended, if it was kept.
    pub old: Option<OldValue<'v>>,
}

/// A row of the table of changes.
pub(super) struct ChangeRow<'v> {
    pub(super) kind: ChangeKind,
    pub(super) stamp: WriteStamp<'v>,
    old_record: &'v [u8],
}

/// Decodes a row of the table of changes.
pub(super) fn decode_change_row(row: &[u8]) -> Result<ChangeRow<'_>, DecodeError> {
    let mut from = Reader::new(row);
    from.expect_version("version of a kept change", ROW_VERSION)?;
    let kind = ChangeKind::from_tag(from.u8("kind of change")?)?;
    // `WriteStamp::decode` needs the stamp with its length prefix. So the reader only skips the stamp, to find where it ends.
    let stamp_and_old = from.rest();
    from.bytes("stamp")?;
    let old_record = from.rest();
    let stamp = WriteStamp::decode(&stamp_and_old[..stamp_and_old.len() - old_record.len()])?;
    Ok(ChangeRow { kind, stamp: stamp.ok_or(DecodeError::Invalid { what: "stamp" })?, old_record })
}

/// Checks that this binary can read a row of the table of changes.
pub(crate) fn check_change_readable(record: &[u8]) -> Result<(), DecodeError> {
    decode(0, b"", record).map(drop)
}

fn decode_write_info<'v>(index: u64, stamp: Option<&WriteStamp<'v>>) -> Result<WriteInfo<'v>, DecodeError> {
    let author = stamp.map(WriteStamp::author).transpose()?.unwrap_or_default();
    Ok(WriteInfo { index: Index::new(index), time_ms: stamp.map(|stamp| stamp.times.wall_ms), author })
}

fn decode<'v>(index: u64, key: &'v [u8], record: &'v [u8]) -> Result<KeyChange<'v>, DecodeError> {
    let row = decode_change_row(record)?;
    let old = if row.old_record.is_empty() { None } else { Some(RecordParts::decode(row.old_record, 0)?) };
    let old = old.map(|old| {
        let write_info = decode_write_info(old.head.modify_index, WriteStamp::decode(old.stamp)?.as_ref())?;
        Ok::<_, DecodeError>(OldValue { write_info, flags: old.head.flags, value: old.value })
    });
    Ok(KeyChange {
        key,
        kind: row.kind,
        write_info: decode_write_info(index, Some(&row.stamp))?,
        old: old.transpose()?,
    })
}

impl View {
    /// Whether the cluster version has a history of keys.
    pub fn has_kv_history(&self) -> Result<bool, StateError> {
        Ok(self.cluster_version()? >= VERSION_OF_AGENTS)
    }

    /// Returns the excluded key or prefix because of which the history keeps no old values of a key, or, with `is_tree`, of any key under
    /// a prefix.
    pub fn kv_history_exclusion(&self, path: &[u8], is_tree: bool) -> Result<Option<&[u8]>, StateError> {
        forget::covering_exclusion(&self.store.tables, &self.txn, path, is_tree)
    }

    /// Returns when and by whom the value of a key was written; `None`: the key does not exist.
    pub fn kv_write_info(&self, key: &[u8]) -> Result<Option<WriteInfo<'_>>, StateError> {
        let Some(record) = self.store.tables.at(KV).get(&self.txn, key)? else { return Ok(None) };
        self.write_info_of_record(record).map(Some).map_err(|e| KV.damaged(e))
    }

    fn write_info_of_record<'v>(&self, record: &'v [u8]) -> Result<WriteInfo<'v>, DecodeError> {
        let switch = &self.store.tables.switch;
        let parts = RecordParts::decode(record, switch.index)?;
        if parts.is_restored() {
            let index = Index::new(switch.index);
            return Ok(WriteInfo { index, time_ms: Some(switch.wall_ms), author: Author::Restore });
        }
        let stamp = WriteStamp::decode(parts.stamp)?;
        decode_write_info(stamp.map_or(parts.head.modify_index, |stamp| stamp.change_index), stamp.as_ref())
    }

    /// Returns the changes of a key, newest first. The first one describes the current value, if the key exists.
    pub fn kv_history<'v>(&'v self, key: &'v [u8]) -> Result<Vec<KeyChange<'v>>, StateError> {
        let tables = &self.store.tables;
        let txn = &self.txn;
        let mut changes = Vec::new();
        for index in change_indexes_of_key(tables, txn, key)?.into_iter().rev() {
            if let Some(record) = tables.at(KV_CHANGES).get(txn, &row_key(index, key))? {
                changes.push(decode(index, key, record).map_err(|e| KV_CHANGES.damaged(e))?);
            }
        }
        let Some(current) = self.kv_write_info(key)? else { return Ok(changes) };
        if let Some(newest) = changes.first_mut().filter(|newest| newest.write_info.index == current.index) {
            // The entry has the latest time, because later writes by the same author continue a kept change without updating its row.
            newest.write_info = current;
            return Ok(changes);
        }
        // No kept change describes the current value, so one is derived from the entry.
        let is_new = self.kv_get(key)?.0.is_some_and(|entry| entry.create_index == current.index);
        let kind = if is_new { ChangeKind::Created } else { ChangeKind::Changed };
        changes.insert(0, KeyChange { key, kind, write_info: current, old: None });
        changes.truncate(CHANGES_PER_KEY_MAX);
        Ok(changes)
    }

    /// Returns the kept changes of all keys, newest first. Changes with the same index are in reverse order of their keys. `before` is the
    /// index and the key of a change: the first result is the one before it.
    pub fn kv_changes<'v>(
        &'v self,
        before: Option<(Index, &[u8])>,
    ) -> Result<impl Iterator<Item = Result<KeyChange<'v>, StateError>> + use<'v>, StateError> {
        let before = before.map(|(index, key)| row_key(index.get(), key));
        let to = before.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let rows = self.store.tables.at(KV_CHANGES).backwards_from(&self.txn, to)?;
        Ok(rows.map(|record| {
            let (row, record) = record?;
            let (index, key) = split_row_key(row)?;
            decode(index, key, record).map_err(|e| KV_CHANGES.damaged(e))
        }))
    }

    /// Returns the index of the newest command that made the history forget something; at least 1.
    pub fn kv_history_forget_index(&self) -> Result<Index, StateError> {
        self.table_index(KV_HISTORY)
    }

    /// Returns the index of the newest kept change, or of the newest command that made the history forget something; at least 1.
    pub fn kv_changes_index(&self) -> Result<Index, StateError> {
        let indexes = TableIndexes::load(&self.store.tables, &self.txn)?;
        Ok(Index::new(indexes.get(KV_CHANGES).max(indexes.get(KV_HISTORY)).max(1)))
    }
}
