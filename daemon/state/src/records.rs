//! Converts the whole state to a stream of records, and loads such a stream. Snapshots use this.

use crate::checksum::WriteTxn;
use crate::codec::DecodeError;
use crate::scan::Record;
use crate::schema::{
    ACL_BINDINGS, ACL_METHODS, ACL_POLICIES, ACL_ROLES, ACL_TOKENS, AGENTS, AUDIT, CHECKS, EVENTS, FORMAT, JOIN_TOKENS,
    KV, KV_CHANGES, LINKS, LOCK_INDEXES, MEMBERS, NODES, PREPARED_QUERIES, RECORDS, SERVICES, SESSIONS, SM, STAGED,
    TABLES, check_format, sm, table_of_number,
};
use crate::store::Store;
use crate::table::TableId;
use crate::version::VERSION_OF_SESSIONS;
use crate::{
    AclAuthMethod, AclBindingRule, AclPolicy, AclRole, AclToken, AgentHost, Check, CommandTimes, Event, Index, Link,
    Node, PreparedQuery, Service, Session, StateError, View, audit, cluster_record, join_token, kv, lock, members,
    rows, version,
};

/// The size of a [`RecordLoader`]'s transactions, which limits their memory.
const RECORDS_PER_COMMIT: u64 = 20_000;
const BYTES_PER_COMMIT: usize = 8 << 20;

impl Record<'_> {
    /// Returns the times of the last command, if this is the record that contains them.
    pub fn last_command_times(&self) -> Option<CommandTimes> {
        let has_times = self.table == SM.number && self.key == sm::COMMAND_TIMES_KEY;
        if has_times { CommandTimes::decode(Some(self.value)).ok() } else { None }
    }
}

impl View {
    /// Calls `each` for every record of a state whose log continues at `next`. Clients may have seen indexes and lock indexes of a lost log
    /// that this state never had. Every lock that is acquired later therefore gets a lock index above `next`. This is sufficient, because a
    /// lock index is never higher than the index of its log entry.
    pub fn records_after_index_jump<E: From<StateError>>(
        &self,
        next: Index,
        mut each: impl FnMut(Record<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.cluster_version()? < VERSION_OF_SESSIONS {
            return self.each_record(each);
        }
        let raised_lock_index = next.get().to_le_bytes();
        let floor = lock::with_raised_floor(self.store.tables.at(SM).get(&self.txn, sm::LOCK_INDEX_FLOOR_KEY)?, next)?;
        let floor = Record { table: SM.number, key: sm::LOCK_INDEX_FLOOR_KEY, value: &floor };
        // The raised floor is inserted at its place in the order of the records, and replaces the stored one if there is one.
        let mut is_floor_written = false;
        self.each_record(|record| {
            let position = (record.table, record.key);
            if !is_floor_written && position >= (floor.table, floor.key) {
                is_floor_written = true;
                each(floor)?;
            }
            if position == (floor.table, floor.key) {
                Ok(())
            } else if record.table == LOCK_INDEXES.number {
                each(Record { value: &raised_lock_index, ..record })
            } else {
                each(record)
            }
        })
    }
}

/// Fills an empty store with records in the order of [`View::each_record`]. If the loader fails or is dropped before it has finished, the
/// store is unusable. Fill a new store, and switch to it when it is complete.
pub struct RecordLoader<'s> {
    store: &'s Store,
    txn: Option<WriteTxn<'s>>,
    last_table_and_key: Option<(TableId, Vec<u8>)>,
    record_count: u64,
    uncommitted_records: u64,
    uncommitted_bytes: usize,
}

impl<'s> RecordLoader<'s> {
    /// Begins to fill a store, which must be empty.
    pub fn new(store: &'s Store) -> Result<RecordLoader<'s>, StateError> {
        let mut txn = store.write_txn()?;
        for id in TABLES {
            let expected = if id == SM { 1 } else { 0 };
            if store.tables.at(id).len(&txn)? > expected {
                return Err(StateError::TableNotEmpty { table: id.name });
            }
        }
        // The format record is loaded with the other records. Without it, a partly filled store cannot be opened.
        store.tables.at(SM).clear(&mut txn)?;
        Ok(RecordLoader {
            store,
            txn: Some(txn),
            last_table_and_key: None,
            record_count: 0,
            uncommitted_records: 0,
            uncommitted_bytes: 0,
        })
    }

    /// Appends one record. The loader commits after a certain number of records or bytes, to limit its memory.
    pub fn put(&mut self, record: Record<'_>) -> Result<(), StateError> {
        let id = table_of_number(record.table)?;
        self.check(id, &record)?;
        let mut txn = match self.txn.take() {
            Some(txn) => txn,
            None => self.store.write_txn()?,
        };
        self.store.tables.stored(id).append(&mut txn, record.key, record.value)?;
        self.record_count += 1;
        self.uncommitted_records += 1;
        self.uncommitted_bytes += record.key.len() + record.value.len();
        if self.uncommitted_records >= RECORDS_PER_COMMIT || self.uncommitted_bytes >= BYTES_PER_COMMIT {
            txn.commit()?;
            self.uncommitted_records = 0;
            self.uncommitted_bytes = 0;
        } else {
            self.txn = Some(txn);
        }
        Ok(())
    }

    /// Commits the remaining records, and returns the number of all records.
    pub fn finish(mut self) -> Result<u64, StateError> {
        let txn = match self.txn.take() {
            Some(txn) => txn,
            None => self.store.write_txn()?,
        };
        if self.store.tables.at(SM).get(&txn, sm::FORMAT)?.is_none() {
            return Err(StateError::UnsupportedFormat { found: 0, supported: u64::from(FORMAT) });
        }
        txn.commit()?;
        Ok(self.record_count)
    }

    /// Checks a record. A record of a newer version is refused here, and not later when it is read.
    fn check(&mut self, id: TableId, record: &Record<'_>) -> Result<(), StateError> {
        let is_after = match &self.last_table_and_key {
            Some((last_id, last_key)) => (*last_id, last_key.as_slice()) < (id, record.key),
            None => true,
        };
        if !is_after {
            return Err(StateError::RecordOutOfOrder { table: id.name });
        }
        if id == SM && record.key == sm::FORMAT {
            check_format(record.value)?;
        }
        if id == SM && record.key == sm::CLUSTER_VERSION_KEY {
            version::check_record(record.value)?;
        }
        check_value_readable(id, record).map_err(|e| id.damaged(e))?;
        match &mut self.last_table_and_key {
            Some((last_id, last_key)) => {
                *last_id = id;
                last_key.clear();
                last_key.extend_from_slice(record.key);
            }
            last => *last = Some((id, record.key.to_vec())),
        }
        Ok(())
    }
}

/// Checks that this version of the binary can read the record.
fn check_value_readable(id: TableId, record: &Record<'_>) -> Result<(), DecodeError> {
    match id {
        // A restore before cluster version 7 stages records of its own, which begin like the oldest ones of keys.
        STAGED if record.value.first() == Some(&1) => Ok(()),
        KV | STAGED => kv::history::check_record_readable(record.value),
        KV_CHANGES => kv::history::check_change_readable(record.value),
        MEMBERS => members::decode(record.key, record.value).map(drop),
        JOIN_TOKENS => join_token::decode(record.key, record.value).map(drop),
        AUDIT => audit::decode(record.key, record.value).map(drop),
        RECORDS => cluster_record::decode(record.value).map(drop),
        NODES => rows::decode::<Node<'_>>(record.value).map(drop),
        SERVICES => rows::decode::<Service<'_>>(record.value).map(drop),
        CHECKS => rows::decode::<Check<'_>>(record.value).map(drop),
        SESSIONS => rows::decode::<Session<'_>>(record.value).map(drop),
        EVENTS => rows::decode::<Event<'_>>(record.value).map(drop),
        PREPARED_QUERIES => rows::decode::<PreparedQuery<'_>>(record.value).map(drop),
        ACL_TOKENS => rows::decode::<AclToken<'_>>(record.value).map(drop),
        ACL_POLICIES => rows::decode::<AclPolicy<'_>>(record.value).map(drop),
        ACL_ROLES => rows::decode::<AclRole<'_>>(record.value).map(drop),
        ACL_METHODS => rows::decode::<AclAuthMethod<'_>>(record.value).map(drop),
        ACL_BINDINGS => rows::decode::<AclBindingRule<'_>>(record.value).map(drop),
        AGENTS => rows::decode::<AgentHost<'_>>(record.value).map(drop),
        LINKS => rows::decode::<Link>(record.value).map(drop),
        // The other tables have only one format, or are checked when they are read. The test below lists them.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tables whose values have only one format, or are checked when they are read.
    const UNCHECKED_TABLES: [&str; 19] = [
        "sm",
        "tombstones",
        "tombstones_by_index",
        "services_by_name",
        "service_indexes",
        "checks_by_service",
        "sessions_by_node",
        "sessions_by_check",
        "keys_by_session",
        "lock_indexes",
        "lock_delays",
        "lock_delays_by_end",
        "prepared_queries_by_name",
        "catalog_nodes_by_id",
        "acl_secrets",
        "acl_policies_by_name",
        "acl_roles_by_name",
        "kv_history",
        "kv_unkept",
    ];

    #[test]
    fn a_snapshot_with_values_of_an_unknown_version_is_refused() {
        for id in TABLES.into_iter().filter(|id| !UNCHECKED_TABLES.contains(&id.name)) {
            let record = Record { table: id.number, key: &[0; 8], value: &[0xff] };
            assert!(check_value_readable(id, &record).is_err(), "`check_value` needs a line for the table {}", id.name);
        }
    }
}
