//! The log index of the newest change of each table. Clients that read a whole table wait for it.
//!
//! One record contains all indexes. A batch reads it once, and writes it once if an index has changed.

use crate::StateError;
use crate::checksum::WriteTxn;
use crate::codec::{DecodeError, Reader, Writer};
use crate::schema::{KV, SM, TABLES, TOMBSTONES, Tables, sm, table_of_number, table_position};
use crate::table::TableId;
use heed::RoTxn;

/// The record format with the indexes of `kv` and `tombstones` and the floor.
const FORMAT_KV_TABLES_ONLY: u8 = 1;
/// The record format that also contains the indexes of other tables, after those of [`FORMAT_KV_TABLES_ONLY`]. Earlier binaries know only
/// [`FORMAT_KV_TABLES_ONLY`], so a command may set the index of another table only from a cluster version on that every member supports.
const FORMAT_ALL_TABLES: u8 = 2;

/// The log index of the newest change of each table; 0: no command has changed the table yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableIndexes {
    newest_by_table: [u64; TABLES.len()],
    /// The lowest index that a list of keys can have. It is the newest deletion whose tombstone was reaped before cluster version 5.
    pub(crate) reaped_tombstone_index: u64,
}

impl Default for TableIndexes {
    fn default() -> TableIndexes {
        TableIndexes { newest_by_table: [0; TABLES.len()], reaped_tombstone_index: 0 }
    }
}

impl TableIndexes {
    pub(crate) fn load(tables: &Tables, txn: &RoTxn<'_>) -> Result<TableIndexes, StateError> {
        match tables.at(SM).get(txn, sm::TABLE_INDEXES_KEY)? {
            Some(record) => TableIndexes::decode(record).map_err(|e| SM.damaged(e)),
            None => Ok(TableIndexes::default()),
        }
    }

    pub(crate) fn store(&self, tables: &Tables, txn: &mut WriteTxn<'_>) -> Result<(), StateError> {
        tables.at(SM).put(txn, sm::TABLE_INDEXES_KEY, &self.encode())
    }

    pub(crate) fn get(&self, table: TableId) -> u64 {
        self.newest_by_table[table_position(table)]
    }

    pub(crate) fn set(&mut self, table: TableId, index: u64) {
        self.newest_by_table[table_position(table)] = index;
    }

    /// Returns the tables with an index that [`FORMAT_KV_TABLES_ONLY`] does not contain.
    fn non_kv_indexes(&self) -> impl Iterator<Item = (TableId, u64)> {
        let all = TABLES.into_iter().zip(self.newest_by_table);
        all.filter(|(table, index)| ![KV, TOMBSTONES].contains(table) && *index > 0)
    }

    fn encode(&self) -> Vec<u8> {
        let others = self.non_kv_indexes().count();
        let mut out = Writer::new();
        out.u8(if others == 0 { FORMAT_KV_TABLES_ONLY } else { FORMAT_ALL_TABLES });
        for index in [self.get(KV), self.get(TOMBSTONES), self.reaped_tombstone_index] {
            out.u64(index);
        }
        if others > 0 {
            out.usize(others);
            for (table, index) in self.non_kv_indexes() {
                out.u8(table.number);
                out.u64(index);
            }
        }
        out.into_vec()
    }

    fn decode(record: &[u8]) -> Result<TableIndexes, DecodeError> {
        let mut from = Reader::new(record);
        let version = from.u8("version of the table indexes")?;
        let mut indexes = TableIndexes::default();
        indexes.set(KV, from.u64("kv index")?);
        indexes.set(TOMBSTONES, from.u64("tombstones index")?);
        indexes.reaped_tombstone_index = from.u64("index floor")?;
        match version {
            FORMAT_KV_TABLES_ONLY => {}
            FORMAT_ALL_TABLES => {
                for (number, index) in from.list("table indexes", |from| Ok((from.u8("table")?, from.u64("index")?)))? {
                    let unknown =
                        |_| DecodeError::unknown("table with an index", number, TABLES[TABLES.len() - 1].number);
                    indexes.set(table_of_number(number).map_err(unknown)?, index);
                }
            }
            found => return Err(DecodeError::unknown("version of the table indexes", found, FORMAT_ALL_TABLES)),
        }
        from.expect_end("table indexes")?;
        Ok(indexes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::AUDIT;

    #[test]
    fn the_encoding_with_only_kv_indexes_is_stable() {
        let mut indexes = TableIndexes { reaped_tombstone_index: 1, ..TableIndexes::default() };
        indexes.set(KV, 300);
        indexes.set(TOMBSTONES, 2);
        assert_eq!(indexes.encode(), [1, 0xac, 2, 2, 1]);
        assert_eq!(TableIndexes::decode(&indexes.encode()), Ok(indexes));
    }

    #[test]
    fn the_index_of_a_table_other_than_kv_round_trips() {
        let mut indexes = TableIndexes::default();
        indexes.set(KV, 3);
        indexes.set(AUDIT, 300);
        assert_eq!(indexes.encode(), [2, 3, 0, 0, 1, AUDIT.number, 0xac, 2]);
        assert_eq!(TableIndexes::decode(&indexes.encode()), Ok(indexes));
    }

    #[test]
    fn data_of_a_newer_version_is_refused() {
        for record in [&[3, 0, 0, 0][..], &[2, 0, 0, 0, 1, 200, 7]] {
            assert!(matches!(TableIndexes::decode(record), Err(DecodeError::Unknown { .. })), "{record:?}");
        }
    }
}
