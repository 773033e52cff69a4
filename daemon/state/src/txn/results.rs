//! The results of a transaction, which are collected up to a limit.

use crate::kv::{self, EntryHead};
use crate::rows;
use crate::schema::{CHECKS, KV, NODES, SERVICES, Tables};
use crate::table::TableId;
use crate::{CatalogOp, CatalogRow, CatalogVerb, StateError, StoredRow, TxnEntry, TxnOp, TxnResult};
use heed::RoTxn;

/// The memory that a result needs in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The results of a transaction, which are collected up to a limit.
pub(super) struct ResultCollector {
    collected_results: Vec<TxnResult>,
    pub(super) bytes_left: usize,
    pub(super) is_complete: bool,
}

impl ResultCollector {
    pub(super) fn with_bytes_max(bytes_max: usize) -> ResultCollector {
        ResultCollector { collected_results: Vec::new(), bytes_left: bytes_max, is_complete: true }
    }

    pub(super) fn add(&mut self, key: &[u8], head: &EntryHead, value: Option<&[u8]>) {
        self.push(entry_bytes(key, value), || {
            TxnResult::Key(TxnEntry {
                key: key.to_vec(),
                value: value.map(<[u8]>::to_vec),
                flags: head.flags,
                lock_index: head.lock_index,
                session: head.session,
                create_index: head.create_index,
                modify_index: head.modify_index,
            })
        });
    }

    /// Adds a row of the catalog in its stored format.
    pub(super) fn add_row(&mut self, of: &CatalogRow<'_>, record: &[u8]) {
        self.push(ENTRY_OVERHEAD_BYTES + record.len(), || {
            let row = StoredRow(record.to_vec());
            match of {
                CatalogRow::Node(_) => TxnResult::Node(row),
                CatalogRow::Service { .. } => TxnResult::Service(row),
                CatalogRow::Check(_) => TxnResult::Check(row),
            }
        });
    }

    fn push(&mut self, bytes: usize, result: impl FnOnce() -> TxnResult) {
        if self.is_complete && bytes <= self.bytes_left {
            self.bytes_left -= bytes;
            self.collected_results.push(result());
        } else {
            self.is_complete = false;
        }
    }

    /// Adds the results of an operation that only reads and does not fail.
    pub(super) fn add_read_results(
        &mut self,
        tables: &Tables,
        txn: &RoTxn<'_>,
        op: &TxnOp<'_>,
    ) -> Result<(), StateError> {
        match *op {
            TxnOp::Get { key } => {
                if let Some((head, value)) = kv::get(tables, txn, key)? {
                    self.add(key, &head, Some(value));
                }
            }
            TxnOp::CheckIndex { key, .. } | TxnOp::CheckSession { key, .. } => {
                if let Some((head, _)) = kv::get(tables, txn, key)? {
                    self.add(key, &head, None);
                }
            }
            TxnOp::GetTree { prefix } => {
                for record in tables.at(KV).scan_prefix(txn, prefix)? {
                    let (key, record) = record?;
                    let (head, value) = kv::decode(tables, record)?;
                    self.add(key, &head, Some(value));
                    if !self.is_complete {
                        break;
                    }
                }
            }
            TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Get, ref row }) => {
                let (table, key) = table_and_key(row);
                if let Some(record) = tables.at(table).get(txn, &key)? {
                    self.add_row(row, record);
                }
            }
            TxnOp::CheckNotExists { .. } | TxnOp::Write(_) | TxnOp::Lock(_) | TxnOp::Catalog(_) => {}
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Option<Vec<TxnResult>> {
        self.is_complete.then_some(self.collected_results)
    }
}

pub(super) fn entry_bytes(key: &[u8], value: Option<&[u8]>) -> usize {
    ENTRY_OVERHEAD_BYTES + key.len() + value.map_or(0, <[u8]>::len)
}

/// Returns the table and the key of a row of the catalog.
pub(super) fn table_and_key(row: &CatalogRow<'_>) -> (TableId, Vec<u8>) {
    match row {
        CatalogRow::Node(node) => (NODES, rows::key(&[node.name])),
        CatalogRow::Service { node, service } => (SERVICES, rows::key(&[node, service.id])),
        CatalogRow::Check(check) => (CHECKS, rows::key(&[check.node, check.id])),
    }
}
