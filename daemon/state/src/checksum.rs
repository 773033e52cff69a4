//! The running checksum of all records. Each commit stores it, and each complete scan compares it, so damage is noticed without another node.
//!
//! It is the sum of the CRC-32C of each record, so a write only subtracts the old record and adds the new one. Damage remains in the sum
//! when the damaged record is overwritten, which is right, because commands may have read that record.
//!
//! It is not a replicated record, and neither snapshots nor digests contain it. It stands in LMDB's list of tables, whose page each commit
//! writes anyway, and where versions without a checksum do not look.

use crate::StateError;
use heed::types::Bytes;
use heed::{Database, RoTxn, RwTxn};
use std::ops::Deref;

/// The key of the checksum in the list of tables. No table may have this name.
const CHECKSUM_KEY: &[u8] = b"checksum";

/// LMDB's list of tables.
pub(crate) type RootDatabase = Database<'static, Bytes, Bytes>;

/// The checksum of a set of records. That of the empty set is the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Checksum(u64);

impl Checksum {
    /// Returns the checksum that the last commit has stored.
    pub(crate) fn load(root: RootDatabase, txn: &RoTxn<'_>) -> Result<Checksum, StateError> {
        let Some(bytes) = root.get(txn, CHECKSUM_KEY).map_err(map_lmdb_error("get"))? else {
            return Ok(Checksum::default());
        };
        let bytes = bytes.try_into().map_err(|_| StateError::Damaged { what: "its checksum has a wrong length" })?;
        Ok(Checksum(u64::from_le_bytes(bytes)))
    }

    /// Adds a record whose value consists of `parts`.
    pub(crate) fn add(&mut self, table: u8, key: &[u8], parts: &[&[u8]]) {
        self.0 = self.0.wrapping_add(record_crc(table, key, parts));
    }

    pub(crate) fn subtract(&mut self, table: u8, key: &[u8], value: &[u8]) {
        self.subtract_checksum(Checksum::of_record(table, key, value));
    }

    /// Returns the checksum of one record.
    pub(crate) fn of_record(table: u8, key: &[u8], value: &[u8]) -> Checksum {
        Checksum(record_crc(table, key, &[value]))
    }

    /// Subtracts the records that have this checksum.
    pub(crate) fn subtract_checksum(&mut self, records: Checksum) {
        self.0 = self.0.wrapping_sub(records.0);
    }
}

fn record_crc(table: u8, key: &[u8], parts: &[&[u8]]) -> u64 {
    // The initial value covers the table, and the boundary between key and value.
    let [low, high, ..] = key.len().to_le_bytes();
    let of_key = crc32c::crc32c_append(u32::from_le_bytes([low, high, table, 0]), key);
    u64::from(parts.iter().fold(of_key, |crc, part| crc32c::crc32c_append(crc, part)))
}

fn map_lmdb_error(op: &'static str) -> impl FnOnce(heed::Error) -> StateError {
    move |source| StateError::TableOperation { op, table: "checksum", source }
}

/// A write transaction with the checksum of its content. Only the methods of `Table` write through it, and they keep the two in step.
pub(crate) struct WriteTxn<'s> {
    pub(crate) raw: RwTxn<'s>,
    pub(crate) checksum: Checksum,
    root_db: RootDatabase,
}

impl<'s> WriteTxn<'s> {
    pub(crate) fn new(raw: RwTxn<'s>, root_db: RootDatabase) -> Result<WriteTxn<'s>, StateError> {
        Ok(WriteTxn { checksum: Checksum::load(root_db, &raw)?, raw, root_db })
    }

    /// Makes the changes and their checksum visible together.
    pub(crate) fn commit(mut self) -> Result<(), StateError> {
        self.root_db.put(&mut self.raw, CHECKSUM_KEY, &self.checksum.0.to_le_bytes()).map_err(map_lmdb_error("put"))?;
        self.raw.commit().map_err(|source| StateError::Commit { source })
    }
}

impl<'s> Deref for WriteTxn<'s> {
    type Target = RwTxn<'s>;

    fn deref(&self) -> &RwTxn<'s> {
        &self.raw
    }
}
