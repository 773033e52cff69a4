//! Tombstones of deleted keys. They ensure that the index of a prefix never decreases.
//!
//! A tombstone is (key, index of the deletion). It is removed when the key is written again, because the new entry has a higher index,
//! or when it is reaped. Reaping raises the floor for the index of every list, so that no index decreases in this case either.
//! There are at most [`TOMBSTONES_MAX`] tombstones. If there are more, every node reaps the oldest ones at the same log index.

use crate::codec::{DecodeError, Reader};
use crate::schema::{TOMBSTONES, TOMBSTONES_BY_INDEX, Tables};
use crate::writes::Writes;
use crate::{Index, StateError};
use heed::RoTxn;

/// The number of tombstones above which the oldest are reaped. Each one costs about two keys and 40 bytes.
const TOMBSTONES_MAX: u64 = 100_000;

/// The number of tombstones that are collected at a time for removal, which limits the memory for a large tree.
const REMOVALS_PER_CHUNK: usize = 1_000;

/// Returns the deletions under `prefix` after a key, each with the deleted key or prefix and the index.
pub(crate) fn list_under_prefix<'t, 'p>(
    tables: &Tables,
    txn: &'t RoTxn<'_>,
    prefix: &'p [u8],
    after: Option<&[u8]>,
) -> Result<impl Iterator<Item = Result<(&'t [u8], u64), StateError>> + use<'t, 'p>, StateError> {
    let records = tables.at(TOMBSTONES).scan_prefix_after(txn, prefix, after)?;
    Ok(records.map(|record| record.and_then(|(key, value)| Ok((key, decode(value)?)))))
}

/// Writes a tombstone for `key`, or for everything that starts with it. There is no earlier tombstone for it, because the key existed
/// until now, or [`remove_under_prefix`] was called before.
pub(crate) fn insert(w: &mut Writes<'_>, index: Index, key: &[u8]) -> Result<(), StateError> {
    w.indexes.set(TOMBSTONES, index.get());
    let order = index_ordered_key(index.get(), key);
    w.put(TOMBSTONES, key, &[&index.get().to_be_bytes()])?;
    w.put(TOMBSTONES_BY_INDEX, &order, &[])?;
    w.tombstone_count += 1;
    Ok(())
}

/// Removes the tombstone of a key that exists again.
pub(crate) fn remove_for_key(w: &mut Writes<'_>, key: &[u8]) -> Result<(), StateError> {
    if w.tombstone_count == 0 {
        return Ok(());
    }
    let Some(value) = w.tables.at(TOMBSTONES).get(&w.txn, key)? else {
        return Ok(());
    };
    let order = index_ordered_key(decode(value)?, key);
    w.delete(TOMBSTONES, key)?;
    w.delete(TOMBSTONES_BY_INDEX, &order)?;
    w.tombstone_count -= 1;
    Ok(())
}

/// Removes every tombstone under a tree that is deleted as a whole. Otherwise the newest tombstone in a list could be an older one.
pub(crate) fn remove_under_prefix(w: &mut Writes<'_>, prefix: &[u8]) -> Result<(), StateError> {
    while w.tombstone_count > 0 {
        let next = w.tables.at(TOMBSTONES).scan_prefix(&w.txn, prefix)?.take(REMOVALS_PER_CHUNK);
        let keys = next.map(|record| record.map(|(key, _)| key.to_vec())).collect::<Result<Vec<_>, _>>()?;
        if keys.is_empty() {
            break;
        }
        keys.iter().try_for_each(|key| remove_for_key(w, key))?;
    }
    Ok(())
}

/// Reaps the oldest tombstones if there are too many.
pub(crate) fn reap(w: &mut Writes<'_>) -> Result<(), StateError> {
    while w.tombstone_count > TOMBSTONES_MAX {
        let Some((order, _)) = w.tables.at(TOMBSTONES_BY_INDEX).first(&w.txn)? else {
            return Err(TOMBSTONES_BY_INDEX.damaged(DecodeError::Invalid { what: "number of tombstones" }));
        };
        let order = order.to_vec();
        let mut from = Reader::new(&order);
        let index = from.array("deletion index").map_err(|e| TOMBSTONES_BY_INDEX.damaged(e))?;
        w.indexes.reaped_tombstone_index = w.indexes.reaped_tombstone_index.max(u64::from_be_bytes(index));
        w.tables.at(TOMBSTONES).delete(&mut w.txn, from.rest())?;
        w.tables.at(TOMBSTONES_BY_INDEX).delete(&mut w.txn, &order)?;
        w.tombstone_count -= 1;
    }
    Ok(())
}

/// Removes all tombstones. The caller gives every entry a new index.
pub(crate) fn clear(w: &mut Writes<'_>) -> Result<(), StateError> {
    w.tables.at(TOMBSTONES).clear(&mut w.txn)?;
    w.tables.at(TOMBSTONES_BY_INDEX).clear(&mut w.txn)?;
    w.tombstone_count = 0;
    Ok(())
}

fn index_ordered_key(index: u64, key: &[u8]) -> Vec<u8> {
    [&index.to_be_bytes(), key].concat()
}

fn decode(value: &[u8]) -> Result<u64, StateError> {
    let index = value.try_into().map_err(|_| TOMBSTONES.damaged(DecodeError::Invalid { what: "index" }))?;
    Ok(u64::from_be_bytes(index))
}
