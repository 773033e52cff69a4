//! Tombstones of deleted keys. They ensure that the index of a prefix never decreases.
//!
//! A tombstone is (key, index of the deletion). It is removed when the key is written again, because the new entry has a higher index.
//! At most [`TOMBSTONES_MAX`] tombstones are ordered by index. If there are more, every node reaps the oldest ones at the same log index.
//!
//! A reaped tombstone matters only to the lists that contain both its key and an entry: every other list that contained the key has a
//! newer tombstone, or the index of the table. So it is [folded](fold) into the longest prefix that it shares with an entry, and no list
//! with entries changes its index. Folded tombstones are not ordered by index. Their number depends on the entries, not on the deletions.
//!
//! Before cluster version 5, reaping raises one floor for the index of every list instead.

use crate::codec::{DecodeError, Reader};
use crate::schema::{KV, TOMBSTONES, TOMBSTONES_BY_INDEX, Tables};
use crate::version::{self, VERSION_OF_CLIENT_ISOLATION};
use crate::writes::Writes;
use crate::{Index, StateError};
use heed::RoTxn;
use std::ops::Bound;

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

/// Writes a tombstone for `key`, or for everything that starts with it. At most a folded tombstone has this key, because the key
/// existed until now, or [`remove_under_prefix`] was called before.
pub(crate) fn insert(w: &mut Writes<'_>, index: Index, key: &[u8]) -> Result<(), StateError> {
    w.indexes.set(TOMBSTONES, index.get());
    let order = index_ordered_key(index.get(), key);
    w.put(TOMBSTONES, key, &[&index.get().to_be_bytes()])?;
    w.put(TOMBSTONES_BY_INDEX, &order, &[])?;
    Ok(())
}

/// Removes the tombstone of a key that exists again.
pub(crate) fn remove_for_key(w: &mut Writes<'_>, key: &[u8]) -> Result<(), StateError> {
    let Some(value) = w.tables.at(TOMBSTONES).get(&w.txn, key)? else {
        return Ok(());
    };
    let order = index_ordered_key(decode(value)?, key);
    w.delete(TOMBSTONES, key)?;
    w.delete(TOMBSTONES_BY_INDEX, &order)?;
    Ok(())
}

/// Removes every tombstone under a tree that is deleted as a whole. Otherwise the newest tombstone in a list could be an older one.
pub(crate) fn remove_under_prefix(w: &mut Writes<'_>, prefix: &[u8]) -> Result<(), StateError> {
    loop {
        let next = w.tables.at(TOMBSTONES).scan_prefix(&w.txn, prefix)?.take(REMOVALS_PER_CHUNK);
        let keys = next.map(|record| record.map(|(key, _)| key.to_vec())).collect::<Result<Vec<_>, _>>()?;
        if keys.is_empty() {
            return Ok(());
        }
        keys.iter().try_for_each(|key| remove_for_key(w, key))?;
    }
}

/// Reaps the oldest tombstones if there are too many.
pub(crate) fn reap(w: &mut Writes<'_>) -> Result<(), StateError> {
    while w.tables.at(TOMBSTONES_BY_INDEX).len(&w.txn)? > TOMBSTONES_MAX.min(w.limit_ceiling) {
        let Some((order, _)) = w.tables.at(TOMBSTONES_BY_INDEX).first(&w.txn)? else {
            return Err(TOMBSTONES_BY_INDEX.damaged(DecodeError::Invalid { what: "number of tombstones" }));
        };
        let order = order.to_vec();
        let mut from = Reader::new(&order);
        let index = u64::from_be_bytes(from.array("deletion index").map_err(|e| TOMBSTONES_BY_INDEX.damaged(e))?);
        let key = from.rest();
        w.delete(TOMBSTONES, key)?;
        w.delete(TOMBSTONES_BY_INDEX, &order)?;
        if version::current(w)? >= VERSION_OF_CLIENT_ISOLATION {
            fold(w, key, index)?;
        } else {
            w.indexes.reaped_tombstone_index = w.indexes.reaped_tombstone_index.max(index);
        }
    }
    Ok(())
}

/// Stores the index of a reaped tombstone at the longest prefix that its key shares with an entry.
fn fold(w: &mut Writes<'_>, key: &[u8], index: u64) -> Result<(), StateError> {
    let entries = w.tables.at(KV);
    // Keys are sorted, so one of the two neighbours shares the longest prefix.
    let before = entries.backwards_from(&w.txn, Bound::Excluded(key))?.next().transpose()?;
    let after = entries.scan_prefix_from(&w.txn, &[], Bound::Included(key))?.next().transpose()?;
    let shared_len = before.into_iter().chain(after).map(|(entry, _)| common_prefix_len(entry, key)).max().unwrap_or(0);
    remove_folded_prefixes(w, key, shared_len, index)?;
    let prefix = &key[..shared_len];
    // The empty prefix needs no tombstone, because the list of all keys has the index of the table.
    if prefix.is_empty() {
        return Ok(());
    }
    let stored_index = w.tables.at(TOMBSTONES).get(&w.txn, prefix)?.map(decode).transpose()?;
    if stored_index.is_none_or(|stored| stored < index) {
        w.put(TOMBSTONES, prefix, &[&index.to_be_bytes()])?;
    }
    Ok(())
}

/// Removes the tombstones up to `index_max` at those prefixes of `key` that are longer than `shared_len`. No entry is left under them, and
/// without the reaped tombstone they would lower the index of their lists.
fn remove_folded_prefixes(w: &mut Writes<'_>, key: &[u8], shared_len: usize, index_max: u64) -> Result<(), StateError> {
    let mut rest = key;
    // `rest` goes from the longest prefix to the shortest.
    // Each step skips all prefixes that lie between two tombstones, so a long key needs few lookups.
    while rest.len() > shared_len {
        let previous = w.tables.at(TOMBSTONES).backwards_from(&w.txn, Bound::Included(rest))?.next().transpose()?;
        let Some((found, value)) = previous else { break };
        if found == rest {
            if decode(value)? <= index_max {
                remove_for_key(w, rest)?;
            }
            rest = &rest[..rest.len() - 1];
        } else {
            rest = &rest[..common_prefix_len(found, rest)];
        }
    }
    Ok(())
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Removes all tombstones. The caller gives every entry a new index.
pub(crate) fn clear(w: &mut Writes<'_>) -> Result<(), StateError> {
    w.tables.at(TOMBSTONES).clear(&mut w.txn)?;
    w.tables.at(TOMBSTONES_BY_INDEX).clear(&mut w.txn)?;
    Ok(())
}

fn index_ordered_key(index: u64, key: &[u8]) -> Vec<u8> {
    [&index.to_be_bytes(), key].concat()
}

fn decode(value: &[u8]) -> Result<u64, StateError> {
    let index = value.try_into().map_err(|_| TOMBSTONES.damaged(DecodeError::Invalid { what: "index" }))?;
    Ok(u64::from_be_bytes(index))
}
