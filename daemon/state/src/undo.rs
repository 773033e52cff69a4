//! Undoes a transaction that has already written.
//!
//! A transaction that concerns only keys evaluates its conditions first and writes afterwards. One with locks, hosts, services or checks
//! writes step by step, because a step can end sessions and thereby change the data that the next step reads. If a step fails, the
//! overwritten records are restored from here.

use crate::checksum::WriteTxn;
use crate::history_state::HistoryBudget;
use crate::indexes::TableIndexes;
use crate::schema::Tables;
use crate::table::TableId;
use crate::{Changes, StateError};

/// The largest size of the records that are kept for undoing.
pub(crate) const UNDO_BYTES_MAX: usize = 64 << 20;

/// The records that a transaction overwrote, newest last.
#[derive(Debug)]
pub(crate) struct UndoLog {
    overwritten_records: Vec<(TableId, Vec<u8>, Option<Vec<u8>>)>,
    bytes: usize,
    pub(crate) indexes: TableIndexes,
    pub(crate) history_budget: HistoryBudget,
    /// The number of changed keys, trees, rows and sessions before the transaction.
    change_counts_before: [usize; 4],
}

impl UndoLog {
    /// Begins to record. Nothing has been overwritten yet.
    pub(crate) fn begin(indexes: TableIndexes, history_budget: HistoryBudget, changes: &Changes) -> UndoLog {
        let change_counts_before =
            [changes.keys.len(), changes.deleted_prefixes.len(), changes.rows.len(), changes.sessions.len()];
        UndoLog { overwritten_records: Vec::new(), bytes: 0, indexes, history_budget, change_counts_before }
    }

    /// Keeps a record that is about to be overwritten. A single step can write a large amount, because the session that it ends may hold
    /// any number of keys.
    pub(crate) fn save(&mut self, table: TableId, key: &[u8], old: Option<&[u8]>) -> Result<(), StateError> {
        self.bytes += key.len() + old.map_or(0, <[u8]>::len);
        if self.bytes > UNDO_BYTES_MAX {
            return Err(StateError::TooMuchToUndo);
        }
        self.overwritten_records.push((table, key.to_vec(), old.map(<[u8]>::to_vec)));
        Ok(())
    }

    /// Restores every record, and discards the changes that were recorded since the beginning.
    pub(crate) fn roll_back(
        self,
        tables: &Tables,
        txn: &mut WriteTxn<'_>,
        changes: &mut Changes,
    ) -> Result<(), StateError> {
        for (table, key, old) in self.overwritten_records.into_iter().rev() {
            match old {
                Some(old) => tables.at(table).put(txn, &key, &old)?,
                None => {
                    tables.at(table).delete(txn, &key)?;
                }
            }
        }
        let [keys, trees, rows, sessions] = self.change_counts_before;
        changes.keys.truncate(keys);
        changes.deleted_prefixes.truncate(trees);
        changes.rows.truncate(rows);
        changes.sessions.truncate(sessions);
        Ok(())
    }
}
