//! Reads the store. All data that is read from one [`View`] belongs to the same point in time.

use crate::codec::DecodeError;
use crate::schema::{SM, STAGED, TABLE_NAMES, TABLES, TableName, Tables, sm};
use crate::store::Store;
use crate::{Index, StateError};
use heed::{RoTxn, WithoutTls};

/// A read transaction: the state of the store at one point in time.
pub struct View {
    pub(crate) store: Store,
    pub(crate) txn: RoTxn<'static, WithoutTls>,
}

impl Store {
    /// Returns a view of the current state. It can be moved to another thread. Drop it soon, because the pages that it
    /// can see cannot be reused.
    pub fn view(&self) -> Result<View, StateError> {
        let begun = self.env.clone().static_read_txn();
        let txn = begun.map_err(|source| StateError::BeginTxn { kind: "read", source })?;
        let mut store = self.clone();
        store.tables.load_switch(&txn)?;
        Ok(View { store, txn })
    }
}

/// The log id and the membership. The state machine does not parse them.
pub type RaftPosition<'v> = (&'v [u8], &'v [u8]);

impl View {
    /// Returns the tables that have records.
    pub fn filled_tables(&self) -> Result<Vec<TableName>, StateError> {
        let mut filled = Vec::new();
        for (name, id) in TABLE_NAMES.into_iter().zip(TABLES) {
            filled.extend((self.store.tables.at(id).len(&self.txn)? > 0).then_some(name));
        }
        Ok(filled)
    }

    /// Returns the log index of the last command that this view contains; zero before the first command.
    pub fn applied_index(&self) -> Result<Index, StateError> {
        read_applied_index(&self.store.tables, &self.txn)
    }

    /// Returns the position that the last batch stored. The membership is empty before the first one is stored.
    pub fn raft_position(&self) -> Result<Option<RaftPosition<'_>>, StateError> {
        let sm = self.store.tables.at(SM);
        let Some(log_id) = sm.get(&self.txn, sm::LOG_ID_KEY)? else {
            return Ok(None);
        };
        let membership = sm.get(&self.txn, sm::MEMBERSHIP_KEY)?.unwrap_or_default();
        Ok(Some((log_id, membership)))
    }

    /// Returns the size of the entries that a restore has staged, or has replaced and not deleted yet.
    pub fn staged_bytes(&self) -> Result<u64, StateError> {
        Ok(self.store.tables.at(STAGED).page_count(&self.txn)?
            * u64::from(self.store.env.unnamed_database_stat().page_size))
    }

    /// Returns the number of used pages in the file: those of each table, those of the table of tables, and the two meta pages. The other
    /// pages are free.
    pub fn pages_in_use(&self) -> Result<u64, StateError> {
        let root = self.store.env.unnamed_database_stat();
        let own = 2 + root.branch_pages + root.leaf_pages + root.overflow_pages;
        let own = u64::try_from(own).expect("a count fits 64 bits");
        TABLES.into_iter().try_fold(own, |sum, id| Ok(sum + self.store.tables.at(id).page_count(&self.txn)?))
    }
}

/// Returns the log index of the last applied command that `txn` sees.
pub(crate) fn read_applied_index(tables: &Tables, txn: &RoTxn<'_>) -> Result<Index, StateError> {
    let Some(record) = tables.at(SM).get(txn, sm::APPLIED_INDEX_KEY)? else {
        return Ok(Index::ZERO);
    };
    let bytes = record.try_into().map_err(|_| SM.damaged(DecodeError::Invalid { what: "applied index" }))?;
    Ok(Index::new(u64::from_le_bytes(bytes)))
}
