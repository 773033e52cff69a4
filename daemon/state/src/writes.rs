//! The state of a running batch: the write transaction, the table indexes, and the changes.

use crate::changes::WatchKind;
use crate::checksum::{Checksum, WriteTxn};
use crate::fields::encoded;
use crate::history_state::HistoryState;
use crate::indexes::TableIndexes;
use crate::schema::{AGENTS, CHECKS, NODES, SERVICES, SM, Tables, sm};
use crate::store::Store;
use crate::table::TableId;
use crate::times::CommandTimes;
use crate::undo::UndoLog;
use crate::{Changes, StateError};

/// A write transaction and its changes so far.
pub(crate) struct Writes<'s> {
    pub(crate) tables: Tables,
    pub(crate) txn: WriteTxn<'s>,
    pub(crate) indexes: TableIndexes,
    /// No limit on a number of rows or tombstones is higher.
    pub(crate) limit_ceiling: u64,
    pub(crate) changes: Changes,
    /// The times at which the current command was accepted.
    pub(crate) times: CommandTimes,
    pub(crate) history: HistoryState,
    /// The overwritten records of the current transaction, if it can be undone.
    pub(crate) undo: Option<UndoLog>,
    /// The largest size of the results that the current command may collect; `None`: no caller waits for results.
    pub(crate) result_bytes_max: Option<usize>,
    /// Whether the last command was a check point.
    pub(crate) at_check_point: bool,
    /// Whether a command was not one of those for keys. `changes` has only what clients can wait for, and not the audit, for example.
    pub(crate) has_non_kv_commands: bool,
    values_at_txn_start: ValuesAtTxnStart,
}

/// The values that the store has at the begin of the transaction.
struct ValuesAtTxnStart {
    indexes: TableIndexes,
    times: CommandTimes,
}

impl<'s> Writes<'s> {
    pub(crate) fn begin(store: &'s Store) -> Result<Writes<'s>, StateError> {
        let txn = store.write_txn()?;
        let mut tables = store.tables;
        tables.load_switch(&txn)?;
        let indexes = TableIndexes::load(&tables, &txn)?;
        let times = CommandTimes::decode(tables.at(SM).get(&txn, sm::COMMAND_TIMES_KEY)?)?;
        let history = HistoryState::load(&tables, &txn)?;
        Ok(Writes {
            tables,
            txn,
            indexes,
            limit_ceiling: store.limit_ceiling,
            changes: Changes::default(),
            times,
            history,
            undo: None,
            result_bytes_max: None,
            at_check_point: false,
            has_non_kv_commands: false,
            values_at_txn_start: ValuesAtTxnStart { indexes, times },
        })
    }

    /// Writes a record that consists of several parts.
    pub(crate) fn put(&mut self, table: TableId, key: &[u8], parts: &[&[u8]]) -> Result<(), StateError> {
        self.save_for_undo(table, key)?;
        self.record_host_change(table, key);
        self.tables.at(table).put_parts(&mut self.txn, key, parts)
    }

    /// Like [`Writes::put`], for a caller that has just read the record: see [`crate::table::Table::replace`].
    pub(crate) fn replace(
        &mut self,
        table: TableId,
        key: &[u8],
        old: Checksum,
        parts: &[&[u8]],
    ) -> Result<(), StateError> {
        self.save_for_undo(table, key)?;
        self.record_host_change(table, key);
        self.tables.at(table).replace(&mut self.txn, key, old, parts)
    }

    /// Deletes a record. Returns whether it existed.
    pub(crate) fn delete(&mut self, table: TableId, key: &[u8]) -> Result<bool, StateError> {
        self.save_for_undo(table, key)?;
        self.record_host_change(table, key);
        self.tables.at(table).delete(&mut self.txn, key)
    }

    /// Deletes every record whose key starts with `prefix`.
    pub(crate) fn delete_prefix(&mut self, table: TableId, prefix: &[u8]) -> Result<(), StateError> {
        if let Some(undo) = &mut self.undo {
            for record in self.tables.at(table).scan_prefix(&self.txn, prefix)? {
                let (key, value) = record?;
                undo.save(table, key, Some(value))?;
            }
        }
        self.tables.at(table).delete_prefix(&mut self.txn, prefix)
    }

    /// Begins to keep the overwritten records, so that the following writes can be undone.
    pub(crate) fn begin_undoable(&mut self) {
        self.undo = Some(UndoLog::begin(self.indexes, self.history.budget, &self.changes));
    }

    /// Keeps all writes since [`Writes::begin_undoable`].
    pub(crate) fn end_undoable(&mut self) {
        self.undo = None;
    }

    /// Undoes all writes since [`Writes::begin_undoable`].
    pub(crate) fn undo_all(&mut self) -> Result<(), StateError> {
        let Some(undo) = self.undo.take() else { return Ok(()) };
        self.indexes = undo.indexes;
        self.history.budget = undo.history_budget;
        self.history.oldest_change_ms = None;
        undo.roll_back(&self.tables, &mut self.txn, &mut self.changes)
    }

    fn save_for_undo(&mut self, table: TableId, key: &[u8]) -> Result<(), StateError> {
        if let Some(undo) = &mut self.undo {
            undo.save(table, key, self.tables.at(table).get(&self.txn, key)?)?;
        }
        Ok(())
    }

    /// Records the change of a host if the row belongs to one. The keys of these tables begin with the name of the host.
    fn record_host_change(&mut self, table: TableId, key: &[u8]) {
        if [NODES, SERVICES, CHECKS, AGENTS].contains(&table) {
            let host = key.split(|byte| *byte == 0).next().unwrap_or_default();
            self.changes.rows.push((WatchKind::HostRows, host.into()));
        }
    }

    /// Commits the transaction, which makes all changes visible.
    pub(crate) fn commit(mut self) -> Result<Changes, StateError> {
        debug_assert!(
            self.times.cluster_ms >= self.values_at_txn_start.times.cluster_ms,
            "the cluster clock never goes back"
        );
        if self.indexes != self.values_at_txn_start.indexes {
            self.indexes.store(&self.tables, &mut self.txn)?;
        }
        if self.times != self.values_at_txn_start.times {
            self.tables.at(SM).put(&mut self.txn, sm::COMMAND_TIMES_KEY, &encoded(&self.times))?;
        }
        self.history.store(&self.tables, &mut self.txn)?;
        self.txn.commit()?;
        Ok(self.changes)
    }
}
