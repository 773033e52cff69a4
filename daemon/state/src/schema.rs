//! The tables of the store.
//!
//! Each table has one row here. Its number and name never change, and no row is ever removed, because snapshots contain the number and
//! LMDB contains the name.

use crate::StateError;
use crate::codec::Reader;
use crate::fields::{Decode, fields};
use crate::table::{Table, TableId};
use heed::types::Bytes;
use heed::{Database, RoTxn};

/// The largest length of a key in bytes. LMDB allows 1,982; the rest is reserved for keys with an additional prefix.
pub const KEY_BYTES_MAX: usize = 1024;

/// The version of the table format. A store with a higher version is refused.
pub(crate) const FORMAT: u8 = 1;

macro_rules! tables {
    ($($(#[$doc:meta])+ $id:ident = $number:literal, $name:literal;)+) => {
        $($(#[$doc])+ pub(crate) const $id: TableId = TableId { number: $number, name: $name };)+
        /// All tables, ordered by number. Snapshots have the same order.
        pub(crate) const TABLES: [TableId; [$($number),+].len()] = [$($id),+];

        /// A table, for decisions that have to cover all of them.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(non_camel_case_types, reason = "each variant has the name of its constant")]
        pub enum TableName {
            $($(#[$doc])+ $id,)+
        }

        /// The names of [`TABLES`], in the same order.
        pub(crate) const TABLE_NAMES: [TableName; TABLES.len()] = [$(TableName::$id),+];
    };
}

tables! {
    /// The store's own records, see [`sm`].
    SM = 1, "sm";
    /// Keys and values. Since cluster version 7, each restore exchanges the roles of this table and `STAGED`.
    KV = 2, "kv";
    /// Deleted keys, with the index of the deletion.
    TOMBSTONES = 3, "tombstones";
    /// The same keys, ordered by the index of the deletion, except for folded tombstones.
    TOMBSTONES_BY_INDEX = 4, "tombstones_by_index";
    /// Every node id that was ever granted.
    MEMBERS = 5, "nodes";
    /// The staged entries of an unfinished restore, or the entries that a restore has replaced or abandoned.
    STAGED = 6, "staged";
    /// Join tokens.
    JOIN_TOKENS = 7, "tokens";
    /// The newest rows of the audit.
    AUDIT = 8, "audit";
    /// The cluster's internal records.
    RECORDS = 9, "records";
    /// Hosts of the catalog. This table and all that follow are empty before cluster version 3.
    NODES = 10, "catalog_nodes";
    /// Instances of services, by host and id.
    SERVICES = 11, "services";
    /// The same instances, by name of the service, host and id.
    SERVICES_BY_NAME = 12, "services_by_name";
    /// The names of services, each with the index of the last change that concerns the service.
    SERVICE_INDEXES = 13, "service_indexes";
    /// Health checks, by host and id.
    CHECKS = 14, "checks";
    /// The same checks, by host, service and id. Each has the time of its last change of status, as 8 bytes, or nothing if it is older than
    /// cluster version 4.
    CHECKS_BY_SERVICE = 15, "checks_by_service";
    /// Sessions.
    SESSIONS = 16, "sessions";
    /// The same sessions, by host.
    SESSIONS_BY_NODE = 17, "sessions_by_node";
    /// The same sessions, by the checks that they depend on.
    SESSIONS_BY_CHECK = 18, "sessions_by_check";
    /// The keys that each session has locked. Some may be unlocked now.
    KEYS_BY_SESSION = 19, "keys_by_session";
    /// The keys that were ever locked, each with its last lock index. The key may be deleted.
    LOCK_INDEXES = 20, "lock_indexes";
    /// The keys with a lock delay, each with the end of the delay.
    LOCK_DELAYS = 21, "lock_delays";
    /// The same keys, by the end of the delay.
    LOCK_DELAYS_BY_END = 22, "lock_delays_by_end";
    /// The newest events, by log index.
    EVENTS = 23, "events";
    /// Prepared queries, by id.
    PREPARED_QUERIES = 24, "prepared_queries";
    /// The ids of prepared queries, by name.
    PREPARED_QUERIES_BY_NAME = 25, "prepared_queries_by_name";
    /// The names of hosts that have an id, by id.
    NODES_BY_ID = 26, "catalog_nodes_by_id";
    /// Access tokens, by accessor. The index of this table is that of the newest change of access control.
    ACL_TOKENS = 27, "acl_tokens";
    /// The accessors of tokens, by SHA-256 of the secret. The index of this table is that of the newest change that may have revoked
    /// permissions.
    ACL_SECRETS = 28, "acl_secrets";
    /// Policies, by id.
    ACL_POLICIES = 29, "acl_policies";
    /// The ids of policies, by name.
    ACL_POLICIES_BY_NAME = 30, "acl_policies_by_name";
    /// Roles, by id.
    ACL_ROLES = 31, "acl_roles";
    /// The ids of roles, by name.
    ACL_ROLES_BY_NAME = 32, "acl_roles_by_name";
    /// Auth methods, by name.
    ACL_METHODS = 33, "acl_methods";
    /// Binding rules, by id.
    ACL_BINDINGS = 34, "acl_bindings";
    /// Hosts with an agent, by name. The table is empty before cluster version 4.
    AGENTS = 35, "agents";
    /// The keys with a history, each with the log indexes of its kept changes, oldest first. This table and the two that follow are empty
    /// before cluster version 4. The index of this table is that of the newest command that made the history forget something.
    KV_HISTORY = 36, "kv_history";
    /// Kept changes of keys with the values that they ended, by log index and key. The index of this table is that of its newest change.
    KV_CHANGES = 37, "kv_changes";
    /// The keys and prefixes that have no history.
    KV_UNKEPT = 38, "kv_unkept";
    /// Links, by the name of the other datacenter. The table is empty before cluster version 6.
    LINKS = 39, "links";
}

/// Keys of the table [`SM`].
pub(crate) mod sm {
    pub(crate) const LOCAL_ADMIN_ONLY_KEY: &[u8] = b"acl_administration";
    pub(crate) const ACL_BOOTSTRAP_INDEX_KEY: &[u8] = b"acl_bootstrapped";
    pub(crate) const ACL_NEEDS_LIST_LEVEL_KEY: &[u8] = b"acl_key_list";
    pub(crate) const ACL_LOCAL_LOOKUP_KEY: &[u8] = b"acl_local_lookup";
    pub(crate) const ACL_MODE_KEY: &[u8] = b"acl_mode";
    pub(crate) const APPLIED_INDEX_KEY: &[u8] = b"applied";
    pub(crate) const CLUSTER_ID_KEY: &[u8] = b"cluster_id";
    pub(crate) const CLUSTER_VERSION_KEY: &[u8] = b"cluster_version";
    pub(crate) const FORMAT: &[u8] = b"format";
    pub(crate) const HISTORY_BUDGET_KEY: &[u8] = b"history";
    pub(crate) const TABLE_INDEXES_KEY: &[u8] = b"heads";
    pub(crate) const LOCK_INDEX_FLOOR_KEY: &[u8] = b"locks";
    pub(crate) const LOG_ID_KEY: &[u8] = b"log_id";
    pub(crate) const MEMBERSHIP_KEY: &[u8] = b"membership";
    pub(crate) const ACTIVE_RESTORE_ID_KEY: &[u8] = b"restore";
    pub(crate) const RESTORE_STEP_INDEX_KEY: &[u8] = b"restore_step";
    pub(crate) const KEY_SWITCH_KEY: &[u8] = b"switch";
    pub(crate) const COMMAND_TIMES_KEY: &[u8] = b"times";
}

/// Returns the table with this number.
pub(crate) fn table_of_number(number: u8) -> Result<TableId, StateError> {
    TABLES.into_iter().find(|table| table.number == number).ok_or(StateError::UnknownTable { table: number })
}

/// Returns the position of a table in [`TABLES`]. The numbers begin at 1 and have no gaps.
pub(crate) const fn table_position(table: TableId) -> usize {
    table.number as usize - 1
}

/// The last commit of a restore that exchanged the two tables of keys. The default stands for none.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct KeySwitch {
    /// Whether the current keys are stored in [`STAGED`].
    pub(crate) is_swapped: bool,
    /// The log index and the times of the commit. They apply to every restored key that was not written since.
    pub(crate) index: u64,
    pub(crate) wall_ms: u64,
    pub(crate) cluster_ms: u64,
    pub(crate) restore_id: [u8; 16],
}

fields!(KeySwitch { is_swapped, index, wall_ms, cluster_ms, restore_id });

/// All tables, opened.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tables {
    databases: [Database<'static, Bytes, Bytes>; TABLES.len()],
    /// As one transaction sees it, after [`Tables::load_switch`].
    pub(crate) switch: KeySwitch,
}

impl Tables {
    pub(crate) fn new(databases: [Database<'static, Bytes, Bytes>; TABLES.len()]) -> Tables {
        Tables { databases, switch: KeySwitch::default() }
    }

    /// Reads which table has the current keys in this transaction.
    pub(crate) fn load_switch(&mut self, txn: &RoTxn<'_>) -> Result<(), StateError> {
        let record = self.stored(SM).get(txn, sm::KEY_SWITCH_KEY)?;
        let switch = record.map(|record| KeySwitch::get(&mut Reader::new(record), "switch of the keys"));
        self.switch = switch.transpose().map_err(|e| SM.damaged(e))?.unwrap_or_default();
        Ok(())
    }

    /// Returns the table that has this role now.
    pub(crate) fn at(&self, id: TableId) -> Table {
        match id.number {
            number if self.switch.is_swapped && number == KV.number => self.stored(STAGED),
            number if self.switch.is_swapped && number == STAGED.number => self.stored(KV),
            _ => self.stored(id),
        }
    }

    /// Returns the table with this number and name, whatever its role is. Snapshots, digests and checksums use these numbers.
    pub(crate) fn stored(&self, id: TableId) -> Table {
        Table { id, db: self.databases[table_position(id)] }
    }
}

/// Checks that this version of the binary can read a store with this format record.
pub(crate) fn check_format(record: &[u8]) -> Result<(), StateError> {
    let found = Reader::new(record).u64("format").map_err(|e| SM.damaged(e))?;
    if found == u64::from(FORMAT) {
        Ok(())
    } else {
        Err(StateError::UnsupportedFormat { found, supported: u64::from(FORMAT) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_numbered_from_1_without_gaps() {
        let positions: Vec<usize> = TABLES.into_iter().map(table_position).collect();
        assert_eq!(positions, (0..TABLES.len()).collect::<Vec<_>>());
    }
}
