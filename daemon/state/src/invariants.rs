//! Checks in debug builds what every log entry has to keep, whatever its commands are.

use crate::Index;
use crate::indexes::TableIndexes;
use crate::schema::{ACL_SECRETS, KV, KV_HISTORY, TABLES, TOMBSTONES};
use crate::writes::Writes;

/// The part of a batch that is compared after the next entry.
pub(crate) struct BeforeEntry {
    indexes: TableIndexes,
    key_change_count: usize,
}

impl BeforeEntry {
    pub(crate) fn of(w: &Writes<'_>) -> BeforeEntry {
        BeforeEntry { indexes: w.indexes, key_change_count: key_change_count(w) }
    }

    /// Checks the batch after the entry at `index`.
    pub(crate) fn check(&self, w: &Writes<'_>, index: Index) {
        let has_changed = |table| w.indexes.get(table) != self.indexes.get(table);
        debug_assert!(
            TABLES.into_iter().all(|table| !has_changed(table) || w.indexes.get(table) == index.get()),
            "a changed table has the index of the entry, so no index goes back"
        );
        let reports_keys = key_change_count(w) > self.key_change_count;
        debug_assert!(
            !reports_keys || [KV, TOMBSTONES, KV_HISTORY].into_iter().any(has_changed),
            "a client that compares indexes sees every change"
        );
        debug_assert!(
            !has_changed(KV) || reports_keys || w.changes.affects_everything,
            "each change of a key wakes its watchers"
        );
        debug_assert!(
            !has_changed(ACL_SECRETS) || (w.changes.affects_everything && w.changes.affects_cluster_metadata),
            "each loss of permissions reaches the waiting queries, and the next change of a client"
        );
        debug_assert!(w.undo.is_none(), "a transaction is applied completely or not at all");
    }
}

fn key_change_count(w: &Writes<'_>) -> usize {
    w.changes.keys.len() + w.changes.deleted_prefixes.len()
}
