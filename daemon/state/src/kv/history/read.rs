//! Reads the history of keys.

use super::super::record::RecordParts;
use super::stamp::WriteStamp;
use super::{ROW_VERSION, change_indexes_of_key, forget, row_key, split_row_key};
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
    const fn tag(self) -> u8 {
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

/// How a change was requested. Changes have a mark since cluster version 8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeMark {
    /// An ordinary change.
    None,
    /// The same author wrote the old value less than a minute before. The next such write replaces this change in the history.
    ContinuesSeries,
    /// The client asked for the old value to be kept.
    Undoable,
    /// The client restored the value from before an earlier change.
    Undo,
}

impl ChangeMark {
    const fn tag(self) -> u8 {
        match self {
            ChangeMark::None => 0,
            ChangeMark::ContinuesSeries => 1,
            ChangeMark::Undoable => 2,
            ChangeMark::Undo => 3,
        }
    }

    fn from_tag(number: u8) -> Result<ChangeMark, DecodeError> {
        let all = [ChangeMark::None, ChangeMark::ContinuesSeries, ChangeMark::Undoable, ChangeMark::Undo];
        let found = all.into_iter().find(|mark| mark.tag() == number);
        found.ok_or_else(|| DecodeError::unknown("mark of a change", number, ChangeMark::Undo.tag()))
    }
}

/// Returns the byte of a row that has the kind in its lower half, and the mark in its upper half.
pub(super) const fn encode_tags(kind: ChangeKind, mark: ChangeMark) -> u8 {
    mark.tag() << 4 | kind.tag()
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
    /// How it was requested.
    pub mark: ChangeMark,
    /// Whether it stands for writes of a series whose old values were dropped. Only the history of one key shows this.
    pub is_merged: bool,
    /// When and by whom the key was changed.
    pub write_info: WriteInfo<'v>,
    /// The value that the change ended, if it was kept.
    pub old: Option<OldValue<'v>>,
}

/// A row of the table of changes.
pub(super) struct ChangeRow<'v> {
    pub(super) kind: ChangeKind,
    pub(super) mark: ChangeMark,
    pub(super) stamp: WriteStamp<'v>,
    old_record: &'v [u8],
}

/// Decodes a row of the table of changes.
pub(super) fn decode_change_row(row: &[u8]) -> Result<ChangeRow<'_>, DecodeError> {
    let mut from = Reader::new(row);
    from.expect_version("version of a kept change", ROW_VERSION)?;
    let tags = from.u8("kind of change")?;
    let kind = ChangeKind::from_tag(tags & 0x0f)?;
    let mark = ChangeMark::from_tag(tags >> 4)?;
    // `WriteStamp::decode` needs the stamp with its length prefix. So the reader only skips the stamp, to find where it ends.
    let stamp_and_old = from.rest();
    from.bytes("stamp")?;
    let old_record = from.rest();
    let stamp = WriteStamp::decode(&stamp_and_old[..stamp_and_old.len() - old_record.len()])?;
    Ok(ChangeRow { kind, mark, stamp: stamp.ok_or(DecodeError::Invalid { what: "stamp" })?, old_record })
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
        mark: row.mark,
        is_merged: false,
        write_info: decode_write_info(index, Some(&row.stamp))?,
        old: old.transpose()?,
    })
}

/// The write that a current or an old value came from, as its record describes it.
#[derive(Clone, Copy)]
struct ValueOrigin<'v> {
    write_info: WriteInfo<'v>,
    kind: ChangeKind,
    /// Whether the value is the last one of a series that has only the row of its first change, as before cluster version 8.
    shares_row: bool,
}

impl<'v> ValueOrigin<'v> {
    fn new(record: &RecordParts<'v>, write_info: WriteInfo<'v>) -> ValueOrigin<'v> {
        let head = record.head;
        let index = write_info.index.get();
        let kind = if head.create_index == index { ChangeKind::Created } else { ChangeKind::Changed };
        // A lock raises the index of a key without writing a value.
        ValueOrigin { write_info, kind, shares_row: head.lock_index == 0 && head.modify_index > index }
    }

    fn decode(record: &RecordParts<'v>) -> Result<ValueOrigin<'v>, DecodeError> {
        let stamp = WriteStamp::decode(record.stamp)?;
        let index = stamp.map_or(record.head.modify_index, |stamp| stamp.change_index);
        Ok(ValueOrigin::new(record, decode_write_info(index, stamp.as_ref())?))
    }

    /// Returns the origin of the old value in this row, if it has one.
    fn of_old_value(row: &'v [u8]) -> Result<Option<ValueOrigin<'v>>, DecodeError> {
        let record = decode_change_row(row)?.old_record;
        if record.is_empty() { Ok(None) } else { ValueOrigin::decode(&RecordParts::decode(record, 0)?).map(Some) }
    }

    /// Describes this write for a history that has no row of it. `next` is the change that has ended the value.
    fn to_change(self, key: &'v [u8], next: Option<&KeyChange<'_>>) -> KeyChange<'v> {
        let is_merged = self.shares_row || next.is_some_and(|next| next.mark == ChangeMark::ContinuesSeries);
        KeyChange { key, kind: self.kind, mark: ChangeMark::None, is_merged, write_info: self.write_info, old: None }
    }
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
        Ok(self.origin_of_current_value(key)?.map(|origin| origin.write_info))
    }

    fn origin_of_current_value(&self, key: &[u8]) -> Result<Option<ValueOrigin<'_>>, StateError> {
        let Some(record) = self.store.tables.at(KV).get(&self.txn, key)? else { return Ok(None) };
        let switch = &self.store.tables.switch;
        let parts = RecordParts::decode(record, switch.index).map_err(|e| KV.damaged(e))?;
        if parts.is_restored() {
            let index = Index::new(switch.index);
            let write_info = WriteInfo { index, time_ms: Some(switch.wall_ms), author: Author::Restore };
            return Ok(Some(ValueOrigin::new(&parts, write_info)));
        }
        ValueOrigin::decode(&parts).map(Some).map_err(|e| KV.damaged(e))
    }

    /// Returns the changes of a key, newest first. The first one describes the current value, if the key exists.
    ///
    /// Every value names the write that it came from. If that write has no row, because it was merged or was a restore, the result has a
    /// change without an old value in its place. So the history shows its gaps.
    pub fn kv_history<'v>(&'v self, key: &'v [u8]) -> Result<Vec<KeyChange<'v>>, StateError> {
        let tables = &self.store.tables;
        let txn = &self.txn;
        let mut changes: Vec<KeyChange<'v>> = Vec::new();
        // The write that the next row should describe.
        let mut expected = self.origin_of_current_value(key)?;
        for index in change_indexes_of_key(tables, txn, key)?.into_iter().rev() {
            let Some(row) = tables.at(KV_CHANGES).get(txn, &row_key(index, key))? else { continue };
            let mut change = decode(index, key, row).map_err(|e| KV_CHANGES.damaged(e))?;
            match expected {
                Some(origin) if origin.write_info.index == change.write_info.index => {
                    // If several writes share the row, the value has the time of the last one.
                    change.write_info = origin.write_info;
                    change.is_merged = origin.shares_row;
                }
                Some(origin) => changes.push(origin.to_change(key, changes.last())),
                None => {}
            }
            changes.push(change);
            expected = ValueOrigin::of_old_value(row).map_err(|e| KV_CHANGES.damaged(e))?;
        }
        // Other writes before the oldest row have expired or were forgotten.
        if let Some(origin) = expected
            && (changes.is_empty() || origin.write_info.author == Author::Restore)
        {
            changes.push(origin.to_change(key, changes.last()));
        }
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
