//! The restore before cluster version 7, whose last step copies all staged keys in one transaction. Earlier logs contain it, and a cluster
//! uses it until its upgrade is finalized. Its effect must never change.

use super::StagedEntry;
use crate::codec::{DecodeError, Reader};
use crate::kv::{self, EntryHead};
use crate::schema::{KV, LOCK_INDEXES, STAGED};
use crate::table::TableId;
use crate::version::{self, VERSION_OF_SESSIONS};
use crate::writes::Writes;
use crate::{Index, StateError, lock};

const RECORD_VERSION: u8 = 1;
/// The amount of data that is copied at a time.
const COPY_CHUNK_ENTRIES: usize = 1_000;
const COPY_CHUNK_BYTES: usize = 4 << 20;

pub(super) fn stage(w: &mut Writes<'_>, entries: &[StagedEntry<'_>]) -> Result<(), StateError> {
    for entry in entries {
        let head = StagedHead { flags: entry.flags, create_index: entry.create_index, lock_index: entry.lock_index };
        w.put(STAGED, entry.key, &[&head.encode(), entry.value])?;
    }
    Ok(())
}

/// Replaces the current keys with copies of the staged ones, and deletes those.
pub(super) fn replace_keys(w: &mut Writes<'_>, index: Index) -> Result<(), StateError> {
    raise_lock_indexes(w)?;
    w.tables.at(KV).clear(&mut w.txn)?;
    copy_staged(w, index)?;
    w.tables.at(STAGED).clear(&mut w.txn)
}

/// Sets the lock index of each staged key to the highest of three values: that in the archive, that of the existing key, and that of a
/// deleted key.
fn raise_lock_indexes(w: &mut Writes<'_>) -> Result<(), StateError> {
    raise_lock_indexes_from(w, KV, |record| Ok(EntryHead::decode(record, 0)?.0.lock_index))?;
    raise_lock_indexes_from(w, LOCK_INDEXES, lock::decode_lock_index)
}

/// Raises the lock index of each staged key to the one that `table` has for that key. Reads in chunks, because a scan cannot stay open
/// during writes.
fn raise_lock_indexes_from(
    w: &mut Writes<'_>,
    table: TableId,
    lock_index_of: fn(&[u8]) -> Result<u64, DecodeError>,
) -> Result<(), StateError> {
    let mut after: Option<Vec<u8>> = None;
    loop {
        let chunk = next_lock_index_chunk(w, table, lock_index_of, after.as_deref())?;
        let Some((last, _)) = chunk.last() else { return Ok(()) };
        after = Some(last.clone());
        for (key, lock_index) in &chunk {
            let Some(staged) = w.tables.at(STAGED).get(&w.txn, key)?.map(<[u8]>::to_vec) else { continue };
            let (head, value) = decode(&staged).map_err(|e| STAGED.damaged(e))?;
            let head = StagedHead { lock_index: head.lock_index.max(*lock_index), ..head };
            w.put(STAGED, key, &[&head.encode(), value])?;
        }
    }
}

/// Returns the next keys after `after` that were ever locked, with their lock indexes. The number of keys per call is limited.
fn next_lock_index_chunk(
    w: &Writes<'_>,
    table: TableId,
    lock_index_of: fn(&[u8]) -> Result<u64, DecodeError>,
    after: Option<&[u8]>,
) -> Result<Vec<(Vec<u8>, u64)>, StateError> {
    let mut chunk = Vec::new();
    for record in w.tables.at(table).scan_prefix_after(&w.txn, &[], after)? {
        let (key, record) = record?;
        let lock_index = lock_index_of(record).map_err(|e| table.damaged(e))?;
        if lock_index > 0 {
            chunk.push((key.to_vec(), lock_index));
        }
        if chunk.len() == COPY_CHUNK_ENTRIES {
            break;
        }
    }
    Ok(chunk)
}

/// Copies the staged entries. They are already in key order and are therefore appended, because random puts cost ten times as much.
fn copy_staged(w: &mut Writes<'_>, index: Index) -> Result<(), StateError> {
    let keeps_lock_indexes = version::current(w)? >= VERSION_OF_SESSIONS;
    let mut after: Option<Vec<u8>> = None;
    loop {
        let chunk = staged_chunk(w, after.as_deref(), index)?;
        let Some((last, _)) = chunk.last() else { return Ok(()) };
        after = Some(last.clone());
        for (key, record) in &chunk {
            w.tables.at(KV).append(&mut w.txn, key, record)?;
            let (head, _) = EntryHead::decode(record, 0).map_err(|e| KV.damaged(e))?;
            if keeps_lock_indexes && head.lock_index > 0 {
                lock::store_lock_index(w, key, head.lock_index)?;
            }
        }
    }
}

/// A key and its record.
type KeyAndRecord = (Vec<u8>, Vec<u8>);

/// Returns up to [`COPY_CHUNK_ENTRIES`] entries after a key, as records of the table `kv`.
fn staged_chunk(w: &Writes<'_>, after: Option<&[u8]>, index: Index) -> Result<Vec<KeyAndRecord>, StateError> {
    let mut chunk = Vec::with_capacity(COPY_CHUNK_ENTRIES);
    let mut bytes = 0;
    let stamp = kv::history::stamp_for_restored_value(w, index);
    for record in w.tables.at(STAGED).scan_prefix_after(&w.txn, &[], after)? {
        let (key, staged) = record?;
        let (head, value) = decode(staged).map_err(|e| STAGED.damaged(e))?;
        let entry = [head.into_entry_head(index).encode(&stamp).bytes(), &stamp, value].concat();
        bytes += key.len() + entry.len();
        chunk.push((key.to_vec(), entry));
        if chunk.len() == COPY_CHUNK_ENTRIES || bytes >= COPY_CHUNK_BYTES {
            break;
        }
    }
    Ok(chunk)
}

/// The head of a staged entry, which precedes its value.
#[derive(Debug, Clone, Copy)]
struct StagedHead {
    flags: u64,
    create_index: u64,
    lock_index: u64,
}

impl StagedHead {
    const BYTES: usize = 25;

    fn encode(&self) -> [u8; StagedHead::BYTES] {
        let mut bytes = [RECORD_VERSION; StagedHead::BYTES];
        let numbers = [self.flags, self.create_index, self.lock_index].map(u64::to_le_bytes);
        bytes[1..].copy_from_slice(numbers.as_flattened());
        bytes
    }

    /// Returns the head after the restore. An archive of another cluster may have create indexes that this log has not reached, or none.
    fn into_entry_head(self, index: Index) -> EntryHead {
        let create_index = match self.create_index {
            0 => index.get(),
            known => known.min(index.get()),
        };
        let lock_index = if self.lock_index == 0 { 0 } else { self.lock_index.saturating_add(1) };
        EntryHead { create_index, lock_index, ..EntryHead::new(index, self.flags) }
    }
}

fn decode(staged: &[u8]) -> Result<(StagedHead, &[u8]), DecodeError> {
    let mut from = Reader::new(staged);
    from.expect_version("staged record version", RECORD_VERSION)?;
    let head = StagedHead {
        flags: u64::from_le_bytes(from.array("flags")?),
        create_index: u64::from_le_bytes(from.array("create index")?),
        lock_index: u64::from_le_bytes(from.array("lock index")?),
    };
    Ok((head, from.rest()))
}
