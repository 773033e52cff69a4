//! Ends sessions, and releases or deletes the keys that they hold.

use super::{Session, SessionBehavior, SessionCreator, dependency_key, record_session_change};
use crate::changes::{SessionChange, SessionEndReason};
use crate::codec::DecodeError;
use crate::kv::{self, EntryHead};
use crate::lock_delay::Delay;
use crate::schema::{KEYS_BY_SESSION, KV, SESSIONS, SESSIONS_BY_CHECK, SESSIONS_BY_NODE, Tables};
use crate::table::TableId;
use crate::writes::Writes;
use crate::{Index, KvWrite, StateError, rows};
use heed::RoTxn;

/// Ends a session. Returns whether it existed.
pub(crate) fn end(w: &mut Writes<'_>, index: Index, id: [u8; 16], why: SessionEndReason) -> Result<bool, StateError> {
    end_with_delay(w, index, id, why, |w, session| Delay::after_end(w, session, why))
}

fn end_with_delay(
    w: &mut Writes<'_>,
    index: Index,
    id: [u8; 16],
    why: SessionEndReason,
    delay_of: impl FnOnce(&Writes<'_>, &Session<'_>) -> Result<Delay, StateError>,
) -> Result<bool, StateError> {
    let Some(record) = w.tables.at(SESSIONS).get(&w.txn, &id)?.map(<[u8]>::to_vec) else { return Ok(false) };
    let session = rows::decode::<Session<'_>>(&record).map_err(|e| SESSIONS.damaged(e))?.value;
    let delay = delay_of(w, &session)?;
    // The session goes first, so that the deletion of its own keys does not block them.
    w.delete(SESSIONS, &id)?;
    for key in held_keys(w, id)? {
        let Some((head, value)) = kv::get(&w.tables, &w.txn, &key)? else { continue };
        if head.session != Some(id) {
            continue;
        }
        match session.behavior {
            SessionBehavior::Release => {
                let head = EntryHead { session: None, modify_index: index.get(), ..head };
                let value = value.to_vec();
                kv::put_with_lock_change(w, index, &key, &head, &value)?;
                w.indexes.set(KV, index.get());
                w.changes.keys.push(key.as_slice().into());
            }
            SessionBehavior::Delete => {
                kv::write(w, index, &KvWrite::Delete { key: &key })?;
            }
        }
        delay.start(w, &key)?;
    }
    w.delete_prefix(KEYS_BY_SESSION, &id)?;
    w.delete(SESSIONS_BY_NODE, &dependency_key(&[session.node], id))?;
    for check in session.all_checks() {
        w.delete(SESSIONS_BY_CHECK, &dependency_key(&[session.node, check], id))?;
    }
    record_session_change(w, index, id);
    w.changes.sessions.push(SessionChange::Ended { id, why });
    Ok(true)
}

/// Ends every session that depends on a check.
pub(crate) fn end_sessions_of_check(
    w: &mut Writes<'_>,
    index: Index,
    node: &str,
    check: &str,
) -> Result<(), StateError> {
    for id in dependent_sessions(&w.tables, &w.txn, SESSIONS_BY_CHECK, &rows::prefix(&[node, check]))? {
        end(w, index, id, SessionEndReason::CheckFailed)?;
    }
    Ok(())
}

/// Ends every session of a host.
pub(crate) fn end_sessions_of_node(w: &mut Writes<'_>, index: Index, node: &str) -> Result<(), StateError> {
    for id in dependent_sessions(&w.tables, &w.txn, SESSIONS_BY_NODE, &rows::prefix(&[node]))? {
        end(w, index, id, SessionEndReason::NodeRemoved)?;
    }
    Ok(())
}

/// Ends the sessions of a host that this token has created, and that hold one of the selected keys.
pub(crate) fn end_holders_on_node(
    w: &mut Writes<'_>,
    index: Index,
    node: &str,
    accessor: [u8; 16],
    is_selected: impl Fn(&[u8]) -> bool,
) -> Result<(), StateError> {
    for id in dependent_sessions(&w.tables, &w.txn, SESSIONS_BY_NODE, &rows::prefix(&[node]))? {
        let session = rows::get::<Session<'_>>(&w.tables, &w.txn, SESSIONS, &id)?;
        if session.is_none_or(|row| row.value.creator != SessionCreator::Token(accessor)) {
            continue;
        }
        let mut holds_key = false;
        for key in held_keys(w, id)?.iter().filter(|key| is_selected(key)) {
            holds_key |= kv::get(&w.tables, &w.txn, key)?.is_some_and(|(head, _)| head.session == Some(id));
        }
        if holds_key {
            end(w, index, id, SessionEndReason::DestroyedByClient)?;
        }
    }
    Ok(())
}

/// Ends every session that holds a key, for a restore.
pub(crate) fn end_lock_holders(w: &mut Writes<'_>, index: Index) -> Result<(), StateError> {
    for id in lock_holders(&w.tables, &w.txn)? {
        end_with_delay(w, index, id, SessionEndReason::DestroyedByClient, Delay::after_restore)?;
    }
    Ok(())
}

/// Returns the sessions that hold a key, ordered by id.
pub(super) fn lock_holders(tables: &Tables, txn: &RoTxn<'_>) -> Result<Vec<[u8; 16]>, StateError> {
    let mut ids = Vec::new();
    for record in tables.at(KEYS_BY_SESSION).scan_prefix(txn, &[])? {
        let Some((id, key)) = record?.0.split_first_chunk::<16>() else {
            return Err(KEYS_BY_SESSION.damaged(DecodeError::Invalid { what: "session id" }));
        };
        // The session may have lost the lock on this key since.
        if ids.last() != Some(id) && kv::get(tables, txn, key)?.is_some_and(|(head, _)| head.session == Some(*id)) {
            ids.push(*id);
        }
    }
    Ok(ids)
}

/// Returns the ids of the sessions that are listed under a prefix.
pub(super) fn dependent_sessions(
    tables: &Tables,
    txn: &RoTxn<'_>,
    table: TableId,
    prefix: &[u8],
) -> Result<Vec<[u8; 16]>, StateError> {
    let mut ids = Vec::new();
    for record in tables.at(table).scan_prefix(txn, prefix)? {
        let id = record?.0[prefix.len()..].try_into();
        ids.push(id.map_err(|_| table.damaged(DecodeError::Invalid { what: "session id" }))?);
    }
    Ok(ids)
}

/// Returns the keys that a session has locked. Some of them may be unlocked now.
fn held_keys(w: &Writes<'_>, id: [u8; 16]) -> Result<Vec<Vec<u8>>, StateError> {
    let records = w.tables.at(KEYS_BY_SESSION).scan_prefix(&w.txn, &id)?;
    records.map(|record| record.map(|(key, _)| key[id.len()..].to_vec())).collect()
}
