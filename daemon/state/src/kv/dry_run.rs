//! Evaluates the conditions of a transaction before it writes anything.
//!
//! Each operation sees the effects of the previous operations. These effects are computed here for the keys that a condition
//! depends on, so a transaction that fails has written nothing. The alternative, writing first and undoing on failure, would need
//! memory for every value that the transaction overwrites or deletes, and a deleted tree may contain millions of keys.

use super::record::{EntryHead, get};
use super::write::{EntryContent, KvWrite, head_after_write};
use crate::schema::Tables;
use crate::{Index, StateError};
use heed::RoTxn;
use std::collections::{BTreeMap, BTreeSet};

/// The head of an entry, and its value.
type HeadAndValue<'t> = (EntryHead, &'t [u8]);

/// The state after the previous operations of the transaction.
pub(crate) struct DryRun<'t> {
    tables: Tables,
    txn: &'t RoTxn<'t>,
    index: Index,
    /// The keys that a condition depends on. Effects on other keys are not recorded.
    condition_keys: BTreeSet<&'t [u8]>,
    /// The keys of `condition_keys` that an operation has written, or deleted (`None`).
    simulated_entries: BTreeMap<&'t [u8], Option<HeadAndValue<'t>>>,
}

impl<'t> DryRun<'t> {
    /// Prepares a dry run for operations at `index`. Their conditions depend on the `relevant` keys.
    pub(crate) fn new(
        tables: Tables,
        txn: &'t RoTxn<'t>,
        index: Index,
        relevant: impl Iterator<Item = &'t [u8]>,
    ) -> DryRun<'t> {
        DryRun { tables, txn, index, condition_keys: relevant.collect(), simulated_entries: BTreeMap::new() }
    }

    /// Returns the state before the first operation.
    pub(crate) fn tables(&self) -> (&Tables, &'t RoTxn<'t>) {
        (&self.tables, self.txn)
    }

    /// Returns the entry that the next operation would find under a relevant key.
    pub(crate) fn find(&self, key: &[u8]) -> Result<Option<HeadAndValue<'t>>, StateError> {
        match self.simulated_entries.get(key) {
            Some(changed) => Ok(*changed),
            None => get(&self.tables, self.txn, key),
        }
    }

    /// Whether the condition of the write holds. If so, later operations see the effect of the write.
    pub(crate) fn simulate_write(&mut self, write: &KvWrite<'t>) -> Result<bool, StateError> {
        if let KvWrite::Cas { key, index, .. } | KvWrite::DeleteCas { key, index } = *write {
            let found = self.find(key)?.map(|(head, _)| head.modify_index);
            let holds = match write {
                KvWrite::DeleteCas { .. } => found.is_none_or(|found| found == index),
                _cas => found.unwrap_or(0) == index,
            };
            if !holds {
                return Ok(false);
            }
        }
        match *write {
            KvWrite::Set { key, value, flags } | KvWrite::Cas { key, value, flags, .. } => {
                if self.condition_keys.contains(key) {
                    let after = match self.find(key)? {
                        // A write of the same content keeps the indexes.
                        Some((head, old)) if head.flags == flags && old == value => head,
                        old => {
                            head_after_write(old.map(|(head, _)| head), &EntryContent { key, value, flags }, self.index)
                        }
                    };
                    self.simulated_entries.insert(key, Some((after, value)));
                }
            }
            KvWrite::Delete { key } | KvWrite::DeleteCas { key, .. } => {
                if self.condition_keys.contains(key) {
                    self.simulated_entries.insert(key, None);
                }
            }
            KvWrite::DeleteTree { prefix } => {
                let deleted = self.condition_keys.range(prefix..).take_while(|key| key.starts_with(prefix));
                self.simulated_entries.extend(deleted.map(|key| (*key, None)));
            }
        }
        Ok(true)
    }
}
