//! The write of a key: five kinds, alone or as part of a transaction or a batch.

use super::history::{self, ChangeKind};
use super::record::{EntryHead, RecordParts, decode_parts, invalid_key_reason};
use super::tombstone;
use crate::checksum::Checksum;
use crate::fields::variants;
use crate::proposal::{ChangeScope, ChangedRows, LogCommand, expect_written};
use crate::schema::{KEYS_BY_SESSION, KV, LOCK_INDEXES, TOMBSTONES};
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal, StateError, lock_delay};

/// One key/value write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are those of the HTTP API")]
pub enum KvWrite<'a> {
    /// Writes an entry. If the entry already has this content, it keeps its index.
    Set { key: &'a [u8], value: &'a [u8], flags: u64 },
    /// Writes an entry if its modify index is `index`; 0: only if the key is absent.
    Cas { key: &'a [u8], value: &'a [u8], flags: u64, index: u64 },
    /// Deletes a key. Deleting an absent key is not an error.
    Delete { key: &'a [u8] },
    /// Deletes a key if its modify index is `index`. Deleting an absent key is not an error.
    DeleteCas { key: &'a [u8], index: u64 },
    /// Deletes every key that starts with `prefix`.
    DeleteTree { prefix: &'a [u8] },
}

variants!(KvWrite<'a> {
    1 => Set { key, value, flags },
    2 => Cas { key, value, flags, index },
    3 => Delete { key },
    4 => DeleteCas { key, index },
    5 => DeleteTree { prefix },
});

impl<'a> KvWrite<'a> {
    /// Whether the write makes the state larger.
    pub(crate) fn adds_data(&self) -> bool {
        match self {
            KvWrite::Set { .. } | KvWrite::Cas { .. } => true,
            KvWrite::Delete { .. } | KvWrite::DeleteCas { .. } | KvWrite::DeleteTree { .. } => false,
        }
    }

    /// Returns the key that the success of the write depends on.
    pub(crate) fn condition_key(&self) -> Option<&'a [u8]> {
        match *self {
            KvWrite::Cas { key, .. } | KvWrite::DeleteCas { key, .. } => Some(key),
            KvWrite::Set { .. } | KvWrite::Delete { .. } | KvWrite::DeleteTree { .. } => None,
        }
    }

    /// Returns the key that the write changes; `None`: it deletes a tree.
    pub(crate) fn key(&self) -> Option<&'a [u8]> {
        match *self {
            KvWrite::Set { key, .. }
            | KvWrite::Cas { key, .. }
            | KvWrite::Delete { key }
            | KvWrite::DeleteCas { key, .. } => Some(key),
            KvWrite::DeleteTree { .. } => None,
        }
    }
}

/// The outcome is whether the condition held.
impl Proposal for KvWrite<'_> {
    type Outcome = bool;
    const COMMAND_TAG: Option<u8> = Some(1);
    const METRIC_LABELS: &'static [&'static str] =
        &["kv_set", "kv_cas", "kv_delete", "kv_delete_cas", "kv_delete_tree"];
    const GROUPABLE: bool = true;

    fn metric_label_position(&self) -> usize {
        match self {
            KvWrite::Set { .. } => 0,
            KvWrite::Cas { .. } => 1,
            KvWrite::Delete { .. } => 2,
            KvWrite::DeleteCas { .. } => 3,
            KvWrite::DeleteTree { .. } => 4,
        }
    }

    fn convert_outcome(reply: Outcome) -> Result<bool, NotApplied> {
        expect_written(reply)
    }
}

impl<'a> LogCommand<'a> for KvWrite<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let Some(why) = invalid_write_reason(self) {
            return Ok(Outcome::Refused(why));
        }
        let is_tree = matches!(self, KvWrite::DeleteTree { .. });
        let path = match *self {
            KvWrite::DeleteTree { prefix } => prefix,
            of_key => of_key.key().unwrap_or_default(),
        };
        if let Some(why) = history::retention_refusal(w, path, is_tree)? {
            return Ok(Outcome::NotUndoable(why.to_owned()));
        }
        Ok(Outcome::Written(write(w, index, self)? != WriteEffect::ConditionFailed))
    }

    fn changed_rows(&self) -> Option<ChangedRows<'a>> {
        Some(match self.key() {
            Some(key) => ChangedRows::Known(ChangeScope::SingleRow, vec![(KV, key.into())]),
            None => ChangedRows::Unknown,
        })
    }
}

/// Returns the reason why a write is invalid; `None`: it is valid. A prefix may be empty, and a prefix that is too long matches no key.
pub(crate) fn invalid_write_reason(write: &KvWrite<'_>) -> Option<String> {
    write.key().and_then(invalid_key_reason)
}

/// The effect of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteEffect {
    /// The entry exists, with this head.
    Stored(EntryHead),
    /// The entry was deleted, or did not exist.
    DeletedOrAbsent,
    /// The condition did not hold.
    ConditionFailed,
}

/// Applies one write.
pub(crate) fn write(w: &mut Writes<'_>, index: Index, write: &KvWrite<'_>) -> Result<WriteEffect, StateError> {
    match *write {
        KvWrite::Set { key, value, flags } => set(w, index, EntryContent { key, value, flags }, None),
        KvWrite::Cas { key, value, flags, index: expected } => {
            set(w, index, EntryContent { key, value, flags }, Some(expected))
        }
        KvWrite::Delete { key } => delete(w, index, key, None),
        KvWrite::DeleteCas { key, index: expected } => delete(w, index, key, Some(expected)),
        KvWrite::DeleteTree { prefix } => delete_tree(w, index, prefix),
    }
}

/// The content that a write gives an entry.
pub(crate) struct EntryContent<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) flags: u64,
}

/// Returns the head of an entry after a write that changes it. The session and the lock index stay the same, because a fencing token must
/// never decrease. (Consul resets it.)
pub(crate) fn head_after_write(old: Option<EntryHead>, set: &EntryContent<'_>, index: Index) -> EntryHead {
    match old {
        Some(head) => EntryHead { flags: set.flags, modify_index: index.get(), ..head },
        None => EntryHead::new(index, set.flags),
    }
}

fn read_record_parts<'w>(w: &'w Writes<'_>, key: &[u8]) -> Result<Option<RecordParts<'w>>, StateError> {
    w.tables.at(KV).get(&w.txn, key)?.map(|record| decode_parts(&w.tables, record)).transpose()
}

/// Writes an entry for a command that also changes its lock. A value that stays the same keeps its position in the history.
pub(crate) fn put_with_lock_change(
    w: &mut Writes<'_>,
    index: Index,
    key: &[u8],
    head: &EntryHead,
    value: &[u8],
) -> Result<(), StateError> {
    let old = read_record_parts(w, key)?;
    if let Some(old) = old
        && old.head.flags == head.flags
        && old.value == value
    {
        let stamp = history::stamp_of(&w.tables, &old);
        return w.put(KV, key, &[head.encode(&stamp).bytes(), &stamp, value]);
    }
    let change = history::effect_of_write(w, index, key, old.as_ref())?;
    w.put(KV, key, &[head.encode(&change.stamp).bytes(), &change.stamp, value])?;
    history::record_change(w, index, key, change.previous, ChangeKind::Changed)
}

/// Writes an entry with one lookup and one put.
fn set(
    w: &mut Writes<'_>,
    index: Index,
    set: EntryContent<'_>,
    expected: Option<u64>,
) -> Result<WriteEffect, StateError> {
    let EntryContent { key, value, flags } = set;
    let old = read_record_parts(w, key)?;
    // The expected index 0 means that the key must be absent.
    if expected.is_some_and(|e| e != old.map_or(0, |old| old.head.modify_index)) {
        return Ok(WriteEffect::ConditionFailed);
    }
    if let Some(old) = old
        && old.head.flags == flags
        && old.value == value
    {
        return Ok(WriteEffect::Stored(old.head));
    }
    let is_new = old.is_none();
    let head = head_after_write(old.map(|old| old.head), &set, index);
    let change = history::effect_of_write(w, index, key, old.as_ref())?;
    // The checksum of the old record is passed on, which saves a second lookup.
    let replaced = old.map(|old| Checksum::of_record(w.tables.at(KV).id.number, key, old.record)).unwrap_or_default();
    w.replace(KV, key, replaced, &[head.encode(&change.stamp).bytes(), &change.stamp, value])?;
    history::record_change(w, index, key, change.previous, ChangeKind::Changed)?;
    w.indexes.set(KV, index.get());
    w.changes.keys.push(key.into());
    if is_new {
        tombstone::remove_for_key(w, key)?;
    }
    Ok(WriteEffect::Stored(head))
}

fn delete(w: &mut Writes<'_>, index: Index, key: &[u8], expected: Option<u64>) -> Result<WriteEffect, StateError> {
    let Some(old) = read_record_parts(w, key)? else {
        return Ok(WriteEffect::DeletedOrAbsent);
    };
    let head = old.head;
    if expected.is_some_and(|e| e != head.modify_index) {
        return Ok(WriteEffect::ConditionFailed);
    }
    let ended = history::state_before_deletion(w, index, &old)?;
    w.delete(KV, key)?;
    history::record_change(w, index, key, ended, ChangeKind::Deleted)?;
    if let Some(session) = head.session {
        w.delete(KEYS_BY_SESSION, &[&session, key].concat())?;
        lock_delay::block_deleted_key(w, key, session, head.flags)?;
    }
    w.changes.keys.push(key.into());
    tombstone::insert(w, index, key)?;
    Ok(WriteEffect::DeletedOrAbsent)
}

/// Blocks the held keys of a tree that is about to be deleted.
fn block_held_keys(w: &mut Writes<'_>, prefix: &[u8]) -> Result<(), StateError> {
    let mut held = Vec::new();
    // Every locked key has a lock index, and most keys have none.
    for record in w.tables.at(LOCK_INDEXES).scan_prefix(&w.txn, prefix)? {
        let (key, _) = record?;
        if let Some(RecordParts { head: EntryHead { session: Some(session), flags, .. }, .. }) =
            read_record_parts(w, key)?
        {
            held.push((key.to_vec(), session, flags));
        }
    }
    held.iter().try_for_each(|(key, session, flags)| lock_delay::block_deleted_key(w, key, *session, *flags))
}

/// The largest number of deleted keys of a tree that are listed individually in the changes. For a larger tree only the prefix is listed,
/// so that the memory for the changes does not grow with the tree.
const LISTED_DELETED_KEYS_MAX: usize = 1_000;

/// Deletes a tree and writes one tombstone for it. A list under a longer prefix is then empty and has the index of the table. A list
/// under a shorter prefix contains the tombstone.
fn delete_tree(w: &mut Writes<'_>, index: Index, prefix: &[u8]) -> Result<WriteEffect, StateError> {
    // Watchers are notified of each key of a small tree, and only of the prefix of a large one.
    let keys_before = w.changes.keys.len();
    for record in w.tables.at(KV).scan_prefix(&w.txn, prefix)?.take(LISTED_DELETED_KEYS_MAX + 1) {
        let (key, _) = record?;
        w.changes.keys.push(key.into());
    }
    match w.changes.keys.len() - keys_before {
        0 => return Ok(WriteEffect::DeletedOrAbsent),
        1..=LISTED_DELETED_KEYS_MAX => {}
        _more => {
            w.changes.keys.truncate(keys_before);
            w.changes.deleted_prefixes.push(prefix.into());
        }
    }
    history::record_tree_deletion(w, index, prefix)?;
    block_held_keys(w, prefix)?;
    w.delete_prefix(KV, prefix)?;
    tombstone::remove_under_prefix(w, prefix)?;
    if prefix.is_empty() {
        // Every list is now empty and has the index of the table.
        w.indexes.set(TOMBSTONES, index.get());
    } else {
        tombstone::insert(w, index, prefix)?;
    }
    Ok(WriteEffect::DeletedOrAbsent)
}
