//! The history of keys: who changed them, and the values that were replaced or deleted.
//!
//! Each kept change is one row, in the order of the log. Another table has the indexes of these rows for each key, so both "the changes of
//! this key" and "the oldest change" are found without a search.
//!
//! Two rules prevent applications from filling the history. First, writes by one author that are at most a minute apart form a series, of
//! which only the first and the last change are kept. So a heartbeat has two rows, and the value before the last write can still be
//! restored. (Before cluster version 8, only the first change is kept.) Second, each further row spends units, which are saved over time
//! ([`crate::history_state`]). Both rules use the times in the log, so every node keeps the same changes.
//!
//! A restore keeps the history, without the values that it replaces. The deletion of a prefix keeps all of its values
//! or none. A value over 4 KiB counts as several changes against the rate, and a merged write does not count.

mod forget;
mod read;
mod stamp;

pub use forget::ForgetHistory;
pub(crate) use read::check_change_readable;
pub use read::{ChangeKind, ChangeMark, KeyChange, OldValue, WriteInfo};
pub(crate) use stamp::{check_record_readable, stamp_for_restored_value, stamp_of};

use super::record::{RecordParts, decode_parts};
use crate::author::KeepHistory;
use crate::codec::DecodeError;
use crate::history_state::{HISTORY_BYTES_MAX, HistoryBudget};
use crate::schema::{KV, KV_CHANGES, KV_HISTORY, Tables};
use crate::version::{self, VERSION_OF_CLIENT_ISOLATION};
use crate::writes::Writes;
use crate::{Index, NotApplied, StateError, View};
use heed::RoTxn;
use stamp::{WriteStamp, record_to_keep};

/// Larger values are not kept.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// The number of kept changes of one key.
const CHANGES_PER_KEY_MAX: usize = 10;
/// The age at which a change is removed.
const RETENTION_MS: u64 = 30 * 24 * 3_600_000;
/// The longest pause between two writes of a series.
const SERIES_PAUSE_MS_MAX: u64 = 60_000;
/// The number of expired changes that are removed with each log entry.
const EXPIRED_PER_ENTRY_MAX: usize = 100;
/// The approximate size of a row without its key and its value.
const ROW_OVERHEAD_BYTES: usize = 200;
/// The amount of data that is copied at a time while a tree is deleted.
const COPY_CHUNK_KEYS: usize = 1_000;
const COPY_CHUNK_BYTES: usize = 4 << 20;
/// The version of a row.
const ROW_VERSION: u8 = 1;
const INDEX_BYTES: usize = 8;

/// The effect of a write on the history.
pub(super) struct HistoryEffect {
    /// The encoded stamp of the new value; empty before cluster version 4.
    pub(super) stamp: Vec<u8>,
    pub(super) previous: PreviousKeyState,
}

/// The previous state of a key that a write ended.
pub(super) enum PreviousKeyState {
    /// Nothing that is kept.
    NotRecorded,
    /// The absence of a new key.
    KeyAbsent,
    /// A value. This is the record of the key before the write.
    Value(Vec<u8>),
    /// The same for a write that continues a series. Its row takes the place of the one at the index `replaces`.
    ValueInSeries { record: Vec<u8>, replaces: Option<u64> },
    /// A key that its author created a moment ago, at this index.
    JustCreatedAtIndex(u64),
}

/// Returns the effect of a write. `old` is the record of the key before it.
pub(super) fn effect_of_write(
    w: &Writes<'_>,
    index: Index,
    key: &[u8],
    old: Option<&RecordParts<'_>>,
) -> Result<HistoryEffect, StateError> {
    if !w.history.is_on {
        return Ok(HistoryEffect { stamp: Vec::new(), previous: PreviousKeyState::NotRecorded });
    }
    let mut change_index = index.get();
    let previous = match old {
        Some(old) => match continued_change(w, index, old)? {
            None => value_if_retained(w, old),
            Some(last) if w.history.keeps_last_value && last.change_index != index.get() => {
                value_in_series(w, key, old, last.change_index)?
            }
            Some(last) => {
                change_index = last.change_index;
                PreviousKeyState::NotRecorded
            }
        },
        None if available_budget_units(w) > 0 => PreviousKeyState::KeyAbsent,
        None => PreviousKeyState::NotRecorded,
    };
    Ok(HistoryEffect {
        stamp: WriteStamp { change_index, times: w.times, author: &w.history.author }.encode(),
        previous,
    })
}

/// Returns the value to keep, if the limits of the history allow that.
fn value_if_retained(w: &Writes<'_>, old: &RecordParts<'_>) -> PreviousKeyState {
    match value_retention_refusal(old, 0, available_budget_units(w)) {
        None => PreviousKeyState::Value(record_to_keep(&w.tables, old)),
        Some(_) => PreviousKeyState::NotRecorded,
    }
}

/// Returns the value to keep for a write that continues the change at `last_index`.
fn value_in_series(
    w: &Writes<'_>,
    key: &[u8],
    old: &RecordParts<'_>,
    last_index: u64,
) -> Result<PreviousKeyState, StateError> {
    let replaces = match read_row(w, &row_key(last_index, key))?.map(|row| row.mark) {
        // A person has chosen this value, so it stays whatever follows.
        Some(ChangeMark::Undoable | ChangeMark::Undo) => return Ok(value_if_retained(w, old)),
        Some(ChangeMark::ContinuesSeries) => Some(last_index),
        Some(ChangeMark::None) | None => None,
    };
    // A replaced row makes the history no larger. So it needs no units, and a fast writer neither loses its last value nor uses up the
    // units of other clients.
    let is_free = replaces.is_some() && w.history.keep_old_values != KeepHistory::Never;
    let available = if is_free { u64::MAX } else { available_budget_units(w) };
    Ok(match value_retention_refusal(old, 0, available) {
        None => PreviousKeyState::ValueInSeries { record: record_to_keep(&w.tables, old), replaces },
        Some(_) => PreviousKeyState::NotRecorded,
    })
}

/// Returns the stamp of the change that a write continues. Since cluster version 5, a series of changes does not begin with the creation of
/// its key, because the first value would be lost. Locks are exempt: their clients create, release and delete them all day.
fn continued_change<'t>(
    w: &Writes<'_>,
    index: Index,
    old: &RecordParts<'t>,
) -> Result<Option<WriteStamp<'t>>, StateError> {
    let Some(stamp) = recent_same_author_stamp(w, old)? else { return Ok(None) };
    let follows_creation = stamp.change_index == old.head.create_index && stamp.change_index != index.get();
    let begins_series =
        follows_creation && old.head.lock_index == 0 && version::current(w)? >= VERSION_OF_CLIENT_ISOLATION;
    Ok((!begins_series).then_some(stamp))
}

/// Returns what the history records of a key that is deleted: its value, unless the same author has just created it as a lock, or in the
/// same command. Before cluster version 8, no key that its author has just created leaves its value.
pub(super) fn state_before_deletion(
    w: &Writes<'_>,
    index: Index,
    old: &RecordParts<'_>,
) -> Result<PreviousKeyState, StateError> {
    if !w.history.is_on {
        return Ok(PreviousKeyState::NotRecorded);
    }
    let created = old.head.create_index;
    let is_transient = !w.history.keeps_last_value || old.head.lock_index > 0 || created == index.get();
    Ok(match recent_same_author_stamp(w, old)? {
        Some(stamp) if is_transient && stamp.change_index == created => PreviousKeyState::JustCreatedAtIndex(created),
        Some(_) | None => value_if_retained(w, old),
    })
}

/// Keeps the change of one key.
pub(super) fn record_change(
    w: &mut Writes<'_>,
    index: Index,
    key: &[u8],
    ended: PreviousKeyState,
    kind: ChangeKind,
) -> Result<(), StateError> {
    match ended {
        PreviousKeyState::NotRecorded => Ok(()),
        PreviousKeyState::KeyAbsent => add_change(w, index, key, ChangeKind::Created, &[]),
        PreviousKeyState::Value(record) => add_change(w, index, key, kind, &record),
        PreviousKeyState::ValueInSeries { record, replaces } => {
            if let Some(replaced) = replaces {
                remove_change(w, replaced, key)?;
            }
            let units = if replaces.is_some() { 0 } else { HistoryBudget::cost_in_units(record.len()) };
            add_row(w, index, key, NewRow { kind, mark: ChangeMark::ContinuesSeries, old: &record, units })
        }
        // The author deletes a key that it has just created, which cancels the kept creation.
        PreviousKeyState::JustCreatedAtIndex(created) => {
            w.indexes.set(KV_CHANGES, index.get());
            let row = row_key(created, key);
            match read_row(w, &row)?.map(|row| row.kind) {
                None => Ok(()),
                Some(ChangeKind::Created) => remove_change(w, created, key),
                // One transaction deleted and created the key, so the change has an older value.
                Some(ChangeKind::Changed | ChangeKind::Deleted) => set_change_kind(w, &row, ChangeKind::Deleted),
            }
        }
    }
}

/// Keeps all values of a tree that is about to be deleted, or none of them. Unlike the deletion of one key, it never continues an earlier
/// change by the same author, so the tree can be restored as a whole.
pub(super) fn record_tree_deletion(w: &mut Writes<'_>, index: Index, prefix: &[u8]) -> Result<(), StateError> {
    if !w.history.is_on || tree_retention_refusal(w, prefix)?.is_some() {
        return Ok(());
    }
    // The values are copied in chunks, because a scan has to end before the next write.
    let mut after: Option<Vec<u8>> = None;
    loop {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        for record in w.tables.at(KV).scan_prefix_after(&w.txn, prefix, after.as_deref())? {
            let (key, record) = record?;
            chunk.push((key.to_vec(), record_to_keep(&w.tables, &decode_parts(&w.tables, record)?)));
            bytes += record.len();
            if chunk.len() == COPY_CHUNK_KEYS || bytes >= COPY_CHUNK_BYTES {
                break;
            }
        }
        let Some((last, _)) = chunk.last() else { return Ok(()) };
        after = Some(last.clone());
        for (key, old) in chunk {
            add_change(w, index, &key, ChangeKind::Deleted, &old)?;
        }
    }
}

/// Returns the reason why a write of this key, or a deletion of this tree, is refused because its old values cannot be kept; `None`: they
/// can, or need not be.
pub(super) fn retention_refusal(
    w: &Writes<'_>,
    path: &[u8],
    is_tree: bool,
) -> Result<Option<&'static str>, StateError> {
    if w.history.keep_old_values != KeepHistory::Required {
        return Ok(None);
    }
    if forget::has_exclusion(&w.tables, &w.txn, path, is_tree)? {
        return Ok(Some("no old values are kept here (`konsulctl kv forget --always`)"));
    }
    if is_tree {
        return tree_retention_refusal(w, path);
    }
    let old = w.tables.at(KV).get(&w.txn, path)?.map(|record| decode_parts(&w.tables, record)).transpose()?;
    Ok(old.and_then(|old| value_retention_refusal(&old, 0, available_budget_units(w))))
}

/// Returns the reason why the values of a tree cannot all be kept.
fn tree_retention_refusal(w: &Writes<'_>, prefix: &[u8]) -> Result<Option<&'static str>, StateError> {
    let records = w.tables.at(KV).scan_prefix(&w.txn, prefix)?.map(|record| Ok(record?.1));
    values_retention_refusal(records, available_budget_units(w))
}

/// Returns the reason why the values in these records cannot all be kept.
fn values_retention_refusal<'t>(
    records: impl Iterator<Item = Result<&'t [u8], StateError>>,
    available: u64,
) -> Result<Option<&'static str>, StateError> {
    let mut units = 0;
    for record in records {
        let old = RecordParts::decode(record?, 0).map_err(|e| KV.damaged(e))?;
        if let Some(why) = value_retention_refusal(&old, units, available) {
            return Ok(Some(why));
        }
        units += HistoryBudget::cost_in_units(old.record.len());
    }
    Ok(None)
}

/// Returns the reason why a value cannot be kept. `units` are spent for other values of the same command.
fn value_retention_refusal(old: &RecordParts<'_>, units: u64, available: u64) -> Option<&'static str> {
    if old.value.len() > VALUE_BYTES_MAX {
        return Some("a value is larger than 1 MiB");
    }
    let is_too_much = units + HistoryBudget::cost_in_units(old.record.len()) > available;
    is_too_much.then_some("too many values were replaced or deleted recently, or are now")
}

impl View {
    /// Returns the reason why a deletion of these keys is refused because their values cannot all be kept now. `cluster_ms`: the cluster's
    /// time.
    pub fn kv_retention_refusal<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k [u8]>,
        cluster_ms: u64,
    ) -> Result<Option<NotApplied>, StateError> {
        let available =
            HistoryBudget::load(&self.store.tables, &self.txn)?.available_units(cluster_ms, KeepHistory::Required);
        let records = keys.into_iter().filter_map(|key| self.store.tables.at(KV).get(&self.txn, key).transpose());
        Ok(values_retention_refusal(records, available)?.map(|why| NotApplied::NotUndoable(why.to_owned())))
    }
}

fn available_budget_units(w: &Writes<'_>) -> u64 {
    w.history.budget.available_units(w.times.cluster_ms, w.history.keep_old_values)
}

/// Returns the stamp of a value if the same author wrote it less than a minute ago, so that both writes may be a series. Returns `None`
/// if the command asks for the old value to be kept.
fn recent_same_author_stamp<'t>(w: &Writes<'_>, old: &RecordParts<'t>) -> Result<Option<WriteStamp<'t>>, StateError> {
    if matches!(w.history.keep_old_values, KeepHistory::Required | KeepHistory::Undo) {
        return Ok(None);
    }
    let stamp = WriteStamp::decode(old.stamp).map_err(|e| KV.damaged(e))?;
    Ok(stamp.filter(|stamp| {
        stamp.author == w.history.author.as_slice()
            && w.times.cluster_ms.saturating_sub(stamp.times.cluster_ms) < SERIES_PAUSE_MS_MAX
    }))
}

/// Adds a change that continues no series. `old` is the record before the change; empty: the key was absent.
fn add_change(w: &mut Writes<'_>, index: Index, key: &[u8], kind: ChangeKind, old: &[u8]) -> Result<(), StateError> {
    let mark = match w.history.keep_old_values {
        KeepHistory::Required if w.history.keeps_last_value => ChangeMark::Undoable,
        KeepHistory::Undo => ChangeMark::Undo,
        KeepHistory::Required | KeepHistory::BestEffort | KeepHistory::Never => ChangeMark::None,
    };
    add_row(w, index, key, NewRow { kind, mark, old, units: HistoryBudget::cost_in_units(old.len()) })
}

/// The content of a row, and the units of the budget that it costs.
struct NewRow<'a> {
    kind: ChangeKind,
    mark: ChangeMark,
    old: &'a [u8],
    units: u64,
}

/// Adds the row of a change, and removes older ones that are beyond the bounds.
fn add_row(w: &mut Writes<'_>, index: Index, key: &[u8], new: NewRow<'_>) -> Result<(), StateError> {
    let NewRow { kind, mark, old, units } = new;
    let row = row_key(index.get(), key);
    w.indexes.set(KV_CHANGES, index.get());
    let kind_in_same_entry = read_row(w, &row)?.map(|row| row.kind);
    if (kind_in_same_entry, kind) == (Some(ChangeKind::Created), ChangeKind::Deleted) {
        // A transaction created the key and deleted it.
        return remove_change(w, index.get(), key);
    }
    if kind_in_same_entry.is_some() {
        // A transaction changed the key twice. The first value that it ended is already kept.
        return set_change_kind(w, &row, if kind == ChangeKind::Created { ChangeKind::Changed } else { kind });
    }
    if forget::has_exclusion(&w.tables, &w.txn, key, false)? {
        return Ok(());
    }
    let stamp = WriteStamp { change_index: index.get(), times: w.times, author: &w.history.author }.encode();
    let parts: [&[u8]; 3] = [&[ROW_VERSION, read::encode_tags(kind, mark)], &stamp, old];
    let bytes = accounted_row_bytes(key, parts.iter().map(|part| part.len()).sum());
    // Removes the oldest changes until the new one fits, and then the oldest one of this key if it has too many.
    while w.history.budget.used_bytes + bytes > HISTORY_BYTES_MAX && remove_oldest(w)? {}
    let kept = change_indexes_of_key(&w.tables, &w.txn, key)?;
    if kept.len() >= CHANGES_PER_KEY_MAX {
        remove_change(w, kept[0], key)?;
    }
    let earlier_indexes = w.tables.at(KV_HISTORY).get(&w.txn, key)?.unwrap_or_default().to_vec();
    w.put(KV_HISTORY, key, &[&earlier_indexes, &index.get().to_be_bytes()])?;
    w.put(KV_CHANGES, &row, &parts)?;
    w.history.budget.spend(w.times.cluster_ms, units);
    w.history.budget.used_bytes += bytes;
    Ok(())
}

/// Removes changes that are older than 30 days. With each log entry only a limited number is removed.
pub(crate) fn remove_expired(w: &mut Writes<'_>) -> Result<(), StateError> {
    for _ in 0..EXPIRED_PER_ENTRY_MAX {
        if w.history.budget.used_bytes == 0 {
            break;
        }
        // The time of the oldest change is cached, so that most log entries need no lookup.
        let oldest_ms = match w.history.oldest_change_ms {
            Some(oldest_ms) => oldest_ms,
            None => match w.tables.at(KV_CHANGES).first(&w.txn)? {
                Some((_, row)) => {
                    read::decode_change_row(row).map_err(|e| KV_CHANGES.damaged(e))?.stamp.times.cluster_ms
                }
                None => break,
            },
        };
        w.history.oldest_change_ms = Some(oldest_ms);
        let is_expired = w.times.cluster_ms.saturating_sub(oldest_ms) >= RETENTION_MS;
        if !is_expired {
            break;
        }
        let was_removed = remove_oldest(w)?;
        if !was_removed {
            break;
        }
    }
    Ok(())
}

/// Removes the oldest change of all keys. Returns whether there was one.
fn remove_oldest(w: &mut Writes<'_>) -> Result<bool, StateError> {
    let Some((row, _)) = w.tables.at(KV_CHANGES).first(&w.txn)? else { return Ok(false) };
    let (index, key) = split_row_key(row)?;
    let key = key.to_vec();
    remove_change(w, index, &key)?;
    Ok(true)
}

/// Removes the row of a change, and its index from the list of its key. Returns its space to the budget.
fn remove_change(w: &mut Writes<'_>, index: u64, key: &[u8]) -> Result<(), StateError> {
    let row = row_key(index, key);
    let length = w.tables.at(KV_CHANGES).get(&w.txn, &row)?.map(<[u8]>::len);
    let length = length.ok_or_else(|| KV_CHANGES.damaged(DecodeError::Invalid { what: "list of changes" }))?;
    let mut left = change_indexes_of_key(&w.tables, &w.txn, key)?;
    left.retain(|other| *other != index);
    let left: Vec<u8> = left.into_iter().flat_map(u64::to_be_bytes).collect();
    w.delete(KV_CHANGES, &row)?;
    if left.is_empty() {
        w.delete(KV_HISTORY, key)?;
    } else {
        w.put(KV_HISTORY, key, &[&left])?;
    }
    w.history.budget.used_bytes = w.history.budget.used_bytes.saturating_sub(accounted_row_bytes(key, length));
    w.history.oldest_change_ms = None;
    Ok(())
}

/// Returns the indexes of the kept changes of a key, oldest first.
fn change_indexes_of_key(tables: &Tables, txn: &RoTxn<'_>, key: &[u8]) -> Result<Vec<u64>, StateError> {
    let record = tables.at(KV_HISTORY).get(txn, key)?.unwrap_or_default();
    let (indexes, rest) = record.as_chunks::<INDEX_BYTES>();
    if !rest.is_empty() {
        return Err(KV_HISTORY.damaged(DecodeError::Invalid { what: "indexes" }));
    }
    Ok(indexes.iter().map(|index| u64::from_be_bytes(*index)).collect())
}

fn read_row<'w>(w: &'w Writes<'_>, row: &[u8]) -> Result<Option<read::ChangeRow<'w>>, StateError> {
    let row = w.tables.at(KV_CHANGES).get(&w.txn, row)?.map(read::decode_change_row).transpose();
    row.map_err(|e| KV_CHANGES.damaged(e))
}

fn set_change_kind(w: &mut Writes<'_>, row: &[u8], kind: ChangeKind) -> Result<(), StateError> {
    let Some(old) = w.tables.at(KV_CHANGES).get(&w.txn, row)?.map(<[u8]>::to_vec) else { return Ok(()) };
    w.put(KV_CHANGES, row, &[&[ROW_VERSION, read::encode_tags(kind, ChangeMark::None)], &old[2..]])
}

fn row_key(index: u64, key: &[u8]) -> Vec<u8> {
    [&index.to_be_bytes(), key].concat()
}

/// Returns the log index and the key of a row.
fn split_row_key(row: &[u8]) -> Result<(u64, &[u8]), StateError> {
    let parts = row.split_first_chunk::<INDEX_BYTES>();
    let (index, key) = parts.ok_or_else(|| KV_CHANGES.damaged(DecodeError::Invalid { what: "key" }))?;
    Ok((u64::from_be_bytes(*index), key))
}

/// Returns the size with which a row counts.
fn accounted_row_bytes(key: &[u8], row_bytes: usize) -> u64 {
    u64::try_from(ROW_OVERHEAD_BYTES + 2 * key.len() + row_bytes).expect("usize is at most 64 bits")
}
