//! The restore since cluster version 7. Keys are staged in their final form, and the last step exchanges the roles of two tables.
//!
//! No step depends on the number of keys. A restored record leaves out what only the last step knows, its index and its time, and readers
//! take these from the [`KeySwitch`]. The keys that the switch replaces, and those of an aborted restore, are deleted by later steps.

use super::StagedEntry;
use crate::fields::encoded;
use crate::kv::RestoredHead;
use crate::schema::{KeySwitch, SM, STAGED, sm};
use crate::writes::Writes;
use crate::{Index, StateError, lock};

/// The most that one step deletes. It reads all of it for the checksum, and no other entry is applied meanwhile.
const SWEEP_KEYS_MAX: u64 = 5_000;
const SWEEP_BYTES_MAX: usize = 1 << 20;

/// Whether a restore of this kind is staging.
pub(super) fn is_staging(w: &Writes<'_>) -> Result<bool, StateError> {
    Ok(w.tables.at(SM).get(&w.txn, sm::RESTORE_STEP_INDEX_KEY)?.is_some())
}

/// Records that the restore has made progress.
pub(super) fn record_step(w: &mut Writes<'_>, index: Index) -> Result<(), StateError> {
    w.put(SM, sm::RESTORE_STEP_INDEX_KEY, &[&index.get().to_le_bytes()])
}

pub(super) fn stage(w: &mut Writes<'_>, entries: &[StagedEntry<'_>]) -> Result<(), StateError> {
    let table = w.tables.at(STAGED);
    let last_key = table.last(&w.txn)?.map(|(key, _)| key.to_vec()).unwrap_or_default();
    let mut last_key = last_key.as_slice();
    let mut record = Vec::new();
    for &StagedEntry { key, value, flags, create_index, lock_index } in entries {
        let lock_index = lock::reserve_restored_lock_index(w, key, lock_index)?;
        record.clear();
        record.extend_from_slice(&RestoredHead { flags, create_index, lock_index }.encode());
        record.extend_from_slice(value);
        // Archives are in key order, but their chunks may overtake each other. Appending needs no search, and fills the pages.
        if key > last_key {
            table.append(&mut w.txn, key, &record)?;
            last_key = key;
        } else {
            table.put(&mut w.txn, key, &record)?;
        }
    }
    Ok(())
}

/// Makes the staged keys the current ones.
pub(super) fn switch_tables(w: &mut Writes<'_>, index: Index, restore_id: [u8; 16]) -> Result<(), StateError> {
    w.tables.switch = KeySwitch {
        is_swapped: !w.tables.switch.is_swapped,
        index: index.get(),
        wall_ms: w.times.wall_ms,
        cluster_ms: w.times.cluster_ms,
        restore_id,
    };
    let record = encoded(&w.tables.switch);
    w.put(SM, sm::KEY_SWITCH_KEY, &[&record])
}

/// Deletes the first keys of the table that is not current. Returns the number of keys that are left there.
pub(super) fn sweep(w: &mut Writes<'_>) -> Result<u64, StateError> {
    let table = w.tables.at(STAGED);
    table.delete_first(&mut w.txn, SWEEP_KEYS_MAX.min(w.limit_ceiling), SWEEP_BYTES_MAX)?;
    table.len(&w.txn)
}
