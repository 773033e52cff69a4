//! Locks on keys, which sessions acquire and release.
//!
//! The lock index counts how often a key was locked. Clients use it as a fencing token, so it never decreases, even if the key is
//! deleted in between. The last lock index of each key that was ever locked is therefore stored separately.

use crate::codec::{DecodeError, Reader};
use crate::fields::{Decode, encoded, fields};
use crate::kv::{self, EntryHead, RestoredHead, tombstone};
use crate::proposal::{ChangeScope, ChangedRows, LogCommand, expect_written};
use crate::schema::{KEYS_BY_SESSION, KV, LOCK_INDEXES, SESSIONS, SM, STAGED, sm};
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal, StateError, lock_delay};
use std::fmt;

/// The number of stored lock indexes above which those of deleted keys are removed. One floor then stands for all of them.
const LOCK_INDEXES_MAX: u64 = 100_000;

/// Acquires or releases a lock for a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockWrite<'a> {
    /// Whether the session acquires the lock. Otherwise it releases the lock.
    pub acquire: bool,
    /// The key to lock or unlock.
    pub key: &'a [u8],
    /// The new value. It is written if the session gets the lock or already holds it.
    pub value: &'a [u8],
    /// Client flags, written with the value.
    pub flags: u64,
    /// The session.
    pub session: [u8; 16],
}

fields!(LockWrite<'a> { acquire, key, value, flags, session });

impl LockWrite<'_> {
    /// Whether the command makes the state larger.
    pub(crate) fn adds_data(&self) -> bool {
        self.acquire
    }
}

/// The outcome is whether the session acquired or released the lock.
impl Proposal for LockWrite<'_> {
    type Outcome = bool;
    const COMMAND_TAG: Option<u8> = Some(22);
    const METRIC_LABELS: &'static [&'static str] = &["lock", "unlock"];
    const GROUPABLE: bool = true;

    fn metric_label_position(&self) -> usize {
        usize::from(!self.acquire)
    }

    fn convert_outcome(reply: Outcome) -> Result<bool, NotApplied> {
        expect_written(reply)
    }
}

impl<'a> LogCommand<'a> for LockWrite<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let Some(why) = kv::invalid_key_reason(self.key) {
            return Ok(Outcome::Refused(why));
        }
        Ok(match acquire_or_release(w, index, self)? {
            Ok(_) => Outcome::Written(true),
            Err(LockRefusal::InvalidSession) => {
                Outcome::Refused(format!("invalid session \"{}\"", SessionId(self.session)))
            }
            Err(LockRefusal::HeldByOther | LockRefusal::InLockDelay | LockRefusal::NotHeld) => Outcome::Written(false),
        })
    }

    fn changed_rows(&self) -> Option<ChangedRows<'a>> {
        Some(ChangedRows::Known(ChangeScope::SingleRow, vec![(KV, self.key.into())]))
    }
}

/// The reason why a session cannot acquire or release a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockRefusal {
    /// The session does not exist.
    InvalidSession,
    /// Another session holds the lock.
    HeldByOther,
    /// The last holder has lost the key, and its lock delay or block has not passed yet.
    InLockDelay,
    /// The session does not hold the lock.
    NotHeld,
}

/// Acquires or releases a lock, and writes the value.
pub(crate) fn acquire_or_release(
    w: &mut Writes<'_>,
    index: Index,
    lock: &LockWrite<'_>,
) -> Result<Result<EntryHead, LockRefusal>, StateError> {
    if lock.acquire { acquire(w, index, lock) } else { release(w, index, lock) }
}

/// Locks a key for a session, and writes the value. The holder may acquire it again, which keeps the lock index, and writes nothing if the
/// content is the same.
fn acquire(
    w: &mut Writes<'_>,
    index: Index,
    lock: &LockWrite<'_>,
) -> Result<Result<EntryHead, LockRefusal>, StateError> {
    let LockWrite { key, value, flags, session, .. } = *lock;
    if w.tables.at(SESSIONS).get(&w.txn, &session)?.is_none() {
        return Ok(Err(LockRefusal::InvalidSession));
    }
    let old = kv::get(&w.tables, &w.txn, key)?;
    let holder = old.and_then(|(head, _)| head.session);
    if holder.is_some_and(|holder| holder != session) {
        return Ok(Err(LockRefusal::HeldByOther));
    }
    let is_held_by_session = holder.is_some();
    if let Some((head, old_value)) = old
        && is_held_by_session
        && head.flags == flags
        && old_value == value
    {
        return Ok(Ok(head));
    }
    let old = old.map(|(head, _)| head);
    if !is_held_by_session {
        // A block protects the former holder, so it does not apply to that session.
        lock_delay::lift_block(w, key, session)?;
        if lock_delay::is_running(w, key)? {
            return Ok(Err(LockRefusal::InLockDelay));
        }
    }
    let lock_index = match old {
        Some(head) if is_held_by_session => head.lock_index,
        _ => advance_lock_index(w, key, old.map_or(0, |head| head.lock_index))?,
    };
    let before = old.unwrap_or_else(|| EntryHead::new(index, flags));
    debug_assert!(lock_index >= before.lock_index, "a lock index never decreases");
    let head = EntryHead { flags, modify_index: index.get(), lock_index, session: Some(session), ..before };
    kv::put_with_lock_change(w, index, key, &head, value)?;
    w.put(KEYS_BY_SESSION, &[&session, key].concat(), &[])?;
    w.indexes.set(KV, index.get());
    w.changes.keys.push(key.into());
    if old.is_none() {
        tombstone::remove_for_key(w, key)?;
    }
    Ok(Ok(head))
}

/// Unlocks a key, and writes the value. A session that has lost the key writes nothing, and only lifts its block. A transaction fails
/// then, which undoes that too.
fn release(
    w: &mut Writes<'_>,
    index: Index,
    lock: &LockWrite<'_>,
) -> Result<Result<EntryHead, LockRefusal>, StateError> {
    let LockWrite { key, value, flags, session, .. } = *lock;
    let old = kv::get(&w.tables, &w.txn, key)?.map(|(head, _)| head);
    let Some(old) = old.filter(|head| head.session == Some(session)) else {
        lock_delay::lift_block(w, key, session)?;
        return Ok(Err(LockRefusal::NotHeld));
    };
    let head = EntryHead { flags, modify_index: index.get(), session: None, ..old };
    kv::put_with_lock_change(w, index, key, &head, value)?;
    w.delete(KEYS_BY_SESSION, &[&session, key].concat())?;
    w.indexes.set(KV, index.get());
    w.changes.keys.push(key.into());
    Ok(Ok(head))
}

/// A session id in the format that clients see.
pub(crate) struct SessionId(pub(crate) [u8; 16]);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, byte) in self.0.iter().enumerate() {
            let dash = if [4, 6, 8, 10].contains(&n) { "-" } else { "" };
            write!(f, "{dash}{byte:02x}")?;
        }
        Ok(())
    }
}

/// The common record of deleted keys whose own lock indexes were removed.
#[derive(Debug, Clone, Copy)]
struct LockIndexFloor {
    /// The highest lock index of these keys.
    floor: u64,
    /// The number of stored lock indexes at which the next ones are removed.
    prune_threshold: u64,
}

fields!(LockIndexFloor { floor, prune_threshold });

impl LockIndexFloor {
    fn from_record(record: Option<&[u8]>) -> Result<LockIndexFloor, StateError> {
        let Some(record) = record else {
            return Ok(LockIndexFloor { floor: 0, prune_threshold: LOCK_INDEXES_MAX });
        };
        LockIndexFloor::get(&mut Reader::new(record), "lock indexes").map_err(|e| SM.damaged(e))
    }
}

/// Returns this record with a floor of at least `lock_index`.
pub(crate) fn with_raised_floor(record: Option<&[u8]>, lock_index: Index) -> Result<Vec<u8>, StateError> {
    let forgotten = LockIndexFloor::from_record(record)?;
    Ok(encoded(&LockIndexFloor { floor: forgotten.floor.max(lock_index.get()), ..forgotten }))
}

/// Raises the lock indexes of all keys to `next`.
pub(crate) fn raise_all_lock_indexes(w: &mut Writes<'_>, next: Index) -> Result<(), StateError> {
    let of_others = with_raised_floor(w.tables.at(SM).get(&w.txn, sm::LOCK_INDEX_FLOOR_KEY)?, next)?;
    w.put(SM, sm::LOCK_INDEX_FLOOR_KEY, &[&of_others])?;
    let mut keys = Vec::new();
    for record in w.tables.at(LOCK_INDEXES).scan_prefix(&w.txn, &[])? {
        keys.push(record?.0.to_vec());
    }
    keys.iter().try_for_each(|key| store_lock_index(w, key, next.get()))
}

/// Stores and returns the next lock index of a key. It is one above both the stored index and `of_entry`, the index in its entry. A key
/// without a stored index starts from the floor of the forgotten keys. Before such a key is added, a full table is pruned.
fn advance_lock_index(w: &mut Writes<'_>, key: &[u8], of_entry: u64) -> Result<u64, StateError> {
    let last = match w.tables.at(LOCK_INDEXES).get(&w.txn, key)? {
        Some(record) => decode_lock_index(record).map_err(|e| LOCK_INDEXES.damaged(e))?,
        None => {
            let forgotten = LockIndexFloor::from_record(w.tables.at(SM).get(&w.txn, sm::LOCK_INDEX_FLOOR_KEY)?)?;
            if w.tables.at(LOCK_INDEXES).len(&w.txn)? >= forgotten.prune_threshold.min(w.limit_ceiling) {
                prune_lock_indexes(w, forgotten.floor)?
            } else {
                forgotten.floor
            }
        }
    };
    let next = last.max(of_entry).saturating_add(1);
    store_lock_index(w, key, next)?;
    raise_staged_lock_index(w, key)?;
    Ok(next)
}

/// Returns the lock index for a key that a restore stages: 0 if it was never locked, else one above those of the archive and this cluster.
/// It is stored at once, because the commit has no time for each key. If the restore fails, the next lock only skips some numbers.
pub(crate) fn reserve_restored_lock_index(w: &mut Writes<'_>, key: &[u8], archived: u64) -> Result<u64, StateError> {
    let stored = w.tables.at(LOCK_INDEXES).get(&w.txn, key)?.map(decode_lock_index).transpose();
    let last = stored.map_err(|e| LOCK_INDEXES.damaged(e))?.unwrap_or(0).max(archived);
    if last == 0 {
        return Ok(0);
    }
    let reserved = last.saturating_add(1);
    store_lock_index(w, key, reserved)?;
    Ok(reserved)
}

/// Keeps the lock index of a staged key above that of a lock that was just acquired.
fn raise_staged_lock_index(w: &mut Writes<'_>, key: &[u8]) -> Result<(), StateError> {
    if w.tables.at(SM).get(&w.txn, sm::RESTORE_STEP_INDEX_KEY)?.is_none() {
        return Ok(());
    }
    let Some(record) = w.tables.at(STAGED).get(&w.txn, key)?.map(<[u8]>::to_vec) else { return Ok(()) };
    let (head, value) = RestoredHead::decode(&record).map_err(|e| STAGED.damaged(e))?;
    let lock_index = reserve_restored_lock_index(w, key, head.lock_index)?;
    w.put(STAGED, key, &[&RestoredHead { lock_index, ..head }.encode(), value])
}

/// Stores the lock index of a key separately from the key.
pub(crate) fn store_lock_index(w: &mut Writes<'_>, key: &[u8], lock_index: u64) -> Result<(), StateError> {
    w.put(LOCK_INDEXES, key, &[&lock_index.to_le_bytes()])
}

/// Removes the lock indexes of deleted keys. Returns the new floor.
fn prune_lock_indexes(w: &mut Writes<'_>, mut floor: u64) -> Result<u64, StateError> {
    let mut gone = Vec::new();
    for record in w.tables.at(LOCK_INDEXES).scan_prefix(&w.txn, &[])? {
        let (key, record) = record?;
        if w.tables.at(KV).get(&w.txn, key)?.is_none() {
            floor = floor.max(decode_lock_index(record).map_err(|e| LOCK_INDEXES.damaged(e))?);
            gone.push(key.to_vec());
        }
    }
    for key in gone {
        w.delete(LOCK_INDEXES, &key)?;
    }
    let prune_threshold = LOCK_INDEXES_MAX.max(2 * w.tables.at(LOCK_INDEXES).len(&w.txn)?);
    w.put(SM, sm::LOCK_INDEX_FLOOR_KEY, &[&encoded(&LockIndexFloor { floor, prune_threshold })])?;
    Ok(floor)
}

/// Decodes a separately stored lock index.
pub(crate) fn decode_lock_index(record: &[u8]) -> Result<u64, DecodeError> {
    let bytes = record.try_into().map_err(|_| DecodeError::Invalid { what: "lock index" })?;
    Ok(u64::from_le_bytes(bytes))
}
