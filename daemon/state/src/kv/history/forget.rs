//! Makes the history forget old values, for example secrets.

use super::{change_indexes_of_key, remove_change};
use crate::fields::fields;
use crate::limits::RowLimit;
use crate::proposal::{LogCommand, expect_written, proposal};
use crate::schema::{KV_HISTORY, KV_UNKEPT, Tables};
use crate::writes::Writes;
use crate::{Index, Outcome, StateError, View};
use heed::RoTxn;

/// The largest number of keys whose history one command removes.
const KEYS_PER_COMMAND_MAX: usize = 1_000;
/// The first byte of a row for one key, and of a row for a prefix.
const TAG_EXCLUDED_KEY: u8 = 0;
const TAG_EXCLUDED_PREFIX: u8 = 1;

/// Removes the old values of a key, or of all keys under a prefix, or only ends their exclusion from the history. The current values stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForgetHistory<'a> {
    /// The key, or the prefix.
    pub path: &'a [u8],
    /// Whether `path` is a prefix.
    pub is_tree: bool,
    /// Whether old values are kept from now on; `None`: as before. If they are kept again, none is removed.
    pub keeps_future_history: Option<bool>,
}

fields!(ForgetHistory<'a> { path, is_tree, keeps_future_history });

// The outcome is whether more old values are left: one command removes only a limited number.
proposal!(ForgetHistory<'_>: 35, "forget_history", expect_written -> bool);

impl<'a> LogCommand<'a> for ForgetHistory<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let Some(why) = self.update_exclusion(w)? {
            return Ok(Outcome::Refused(why));
        }
        let resumes_history = self.keeps_future_history == Some(true);
        let mut keys = if resumes_history {
            Vec::new()
        } else if self.is_tree {
            let kept = w.tables.at(KV_HISTORY).scan_prefix(&w.txn, self.path)?.take(KEYS_PER_COMMAND_MAX + 1);
            kept.map(|record| record.map(|(key, _)| key.to_vec())).collect::<Result<Vec<_>, _>>()?
        } else {
            vec![self.path.to_vec()]
        };
        let has_more = keys.len() > KEYS_PER_COMMAND_MAX;
        keys.truncate(KEYS_PER_COMMAND_MAX);
        for key in &keys {
            for change in change_indexes_of_key(&w.tables, &w.txn, key)? {
                remove_change(w, change, key)?;
            }
            w.changes.keys.push(key.as_slice().into());
        }
        w.indexes.set(KV_HISTORY, index.get());
        Ok(Outcome::Written(has_more))
    }
}

impl ForgetHistory<'_> {
    /// Stores whether old values are kept from now on. If a whole tree is kept again, the exclusions below it end, too. Returns the reason
    /// if this is refused.
    fn update_exclusion(&self, w: &mut Writes<'_>) -> Result<Option<String>, StateError> {
        let Some(keeps) = self.keeps_future_history else { return Ok(None) };
        let row = [&[if self.is_tree { TAG_EXCLUDED_PREFIX } else { TAG_EXCLUDED_KEY }], self.path].concat();
        if keeps && self.is_tree {
            for kind in [TAG_EXCLUDED_KEY, TAG_EXCLUDED_PREFIX] {
                w.delete_prefix(KV_UNKEPT, &[&[kind], self.path].concat())?;
            }
            return Ok(None);
        }
        if keeps {
            w.delete(KV_UNKEPT, &row)?;
            return Ok(None);
        }
        if let Some(why) = RowLimit::HistoryExclusions.refusal_unless_stored(w, &row)? {
            return Ok(Some(why));
        }
        w.put(KV_UNKEPT, &row, &[])?;
        Ok(None)
    }
}

impl View {
    /// Returns each key and prefix without a history, as the command that excludes it.
    pub fn kv_history_exclusions(&self) -> Result<Vec<ForgetHistory<'_>>, StateError> {
        let mut found = Vec::new();
        for record in self.store.tables.at(KV_UNKEPT).scan_prefix(&self.txn, &[])? {
            let Some((kind, path)) = record?.0.split_first() else { continue };
            let is_tree = *kind == TAG_EXCLUDED_PREFIX;
            found.push(ForgetHistory { path, is_tree, keeps_future_history: Some(false) });
        }
        Ok(found)
    }
}

/// Returns the excluded key or prefix that applies to a key, or, with `is_tree`, to every key under a prefix.
pub(super) fn covering_exclusion<'t>(
    tables: &Tables,
    txn: &'t RoTxn<'_>,
    path: &[u8],
    is_tree: bool,
) -> Result<Option<&'t [u8]>, StateError> {
    for record in tables.at(KV_UNKEPT).scan_prefix(txn, &[])? {
        let Some((kind, excluded)) = record?.0.split_first() else { continue };
        let applies =
            if *kind == TAG_EXCLUDED_PREFIX { path.starts_with(excluded) } else { !is_tree && path == excluded };
        if applies {
            return Ok(Some(excluded));
        }
    }
    Ok(None)
}

/// Whether a key is excluded from the history, or, with `is_tree`, any key under this prefix.
pub(super) fn has_exclusion(tables: &Tables, txn: &RoTxn<'_>, path: &[u8], is_tree: bool) -> Result<bool, StateError> {
    let is_excluded = covering_exclusion(tables, txn, path, is_tree)?.is_some();
    if is_excluded || !is_tree {
        return Ok(is_excluded);
    }
    for record in tables.at(KV_UNKEPT).scan_prefix(txn, &[])? {
        if record?.0.get(1..).is_some_and(|excluded| excluded.starts_with(path)) {
            return Ok(true);
        }
    }
    Ok(false)
}
