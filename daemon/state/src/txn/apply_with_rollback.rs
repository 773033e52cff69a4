//! Transactions with locks, hosts, services or checks. The operations are applied one by one, and all are undone if one fails.

use super::results::{ResultCollector, table_and_key};
use super::{OpFailure, TXN_RESULT_BYTES_MAX, apply_write, op_failure_reason, quoted, size_limited_outcome};
use crate::catalog::{
    capacity_refusal, invalid_reason, put_check, put_node, put_service, remove_check, remove_node, remove_service,
};
use crate::codec::{DecodeError, Reader};
use crate::kv::DryRun;
use crate::lock::{self, LockRefusal, SessionId};
use crate::rows;
use crate::schema::{KV, NODES, Tables};
use crate::undo::UNDO_BYTES_MAX;
use crate::writes::Writes;
use crate::{
    CatalogOp, CatalogRow, CatalogVerb, Index, KvWrite, LockWrite, Outcome, Registration, StateError, TxnFailureCause,
    TxnOp,
};
use heed::RoTxn;

/// The largest tree that such a transaction deletes, because it keeps a copy of every key until it has succeeded.
const TREE_KEYS_MAX: usize = 10_000;

pub(super) fn apply(w: &mut Writes<'_>, index: Index, ops: &[TxnOp<'_>]) -> Result<Outcome, StateError> {
    let bytes_max = w.result_bytes_max;
    let mut results = ResultCollector::with_bytes_max(bytes_max.unwrap_or(0).min(TXN_RESULT_BYTES_MAX));
    let mut failures = Vec::new();
    w.begin_undoable();
    for (n, op) in (0..).zip(ops) {
        match apply_op(w, index, op, &mut results) {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => failures.push(failure.at(n)),
            Err(StateError::TooMuchToUndo) => {
                w.undo_all()?;
                let mib = UNDO_BYTES_MAX >> 20;
                let why = format!("the transaction changes more than {mib} MiB at once: split it into smaller ones");
                return Ok(Outcome::Refused(why));
            }
            Err(error) => return Err(error),
        }
    }
    if !failures.is_empty() {
        w.undo_all()?;
        return Ok(Outcome::Txn(Err(failures)));
    }
    w.end_undoable();
    Ok(bytes_max.map_or(Outcome::None, |bytes_max| size_limited_outcome(w, bytes_max, results)))
}

/// Applies one operation. The error gives the reason for a failure.
fn apply_op(
    w: &mut Writes<'_>,
    index: Index,
    op: &TxnOp<'_>,
    results: &mut ResultCollector,
) -> Result<Result<(), OpFailure>, StateError> {
    match op {
        TxnOp::Lock(lock) => return apply_lock(w, index, lock, results),
        TxnOp::Catalog(catalog) if catalog.verb != CatalogVerb::Get => {
            return apply_catalog_op(w, index, catalog, results);
        }
        TxnOp::Write(KvWrite::DeleteTree { prefix })
            if w.tables.at(KV).scan_prefix(&w.txn, prefix)?.nth(TREE_KEYS_MAX).is_some() =>
        {
            let why = "the tree is too large to be deleted together with locks or services; delete it in a separate \
                       request";
            return Ok(Err(why.to_owned().into()));
        }
        // The other operations are checked and applied as in a transaction of keys alone.
        _ => {}
    }
    let failure = {
        let relevant = op.condition_key().into_iter();
        op_failure_reason(&mut DryRun::new(w.tables, &w.txn, index, relevant), op)?
    };
    if let Some(failure) = failure {
        return Ok(Err(failure));
    }
    apply_write(w, index, op, Some(results))?;
    results.add_read_results(&w.tables, &w.txn, op)?;
    Ok(Ok(()))
}

fn apply_lock(
    w: &mut Writes<'_>,
    index: Index,
    lock: &LockWrite<'_>,
    results: &mut ResultCollector,
) -> Result<Result<(), OpFailure>, StateError> {
    let key = quoted(lock.key);
    Ok(match lock::acquire_or_release(w, index, lock)? {
        Ok(head) => {
            results.add(lock.key, &head, None);
            Ok(())
        }
        Err(LockRefusal::InvalidSession) => Err(format!("invalid session \"{}\"", SessionId(lock.session)).into()),
        Err(LockRefusal::HeldByOther) => {
            Err(OpFailure(TxnFailureCause::LockHeld, format!("failed to lock key {key}, lock is already held")))
        }
        Err(LockRefusal::InLockDelay) => {
            Err(OpFailure(TxnFailureCause::LockDelay, format!("failed to lock key {key} due to lock delay")))
        }
        Err(LockRefusal::NotHeld) => {
            Err(format!("failed to unlock key {key}, lock isn't held, or is held by another session").into())
        }
    })
}

/// Returns the name of a row for the text of a failure.
fn describe_row(row: &CatalogRow<'_>) -> String {
    let quoted = |name: &str| quoted(name.as_bytes());
    match row {
        CatalogRow::Node(node) => format!("node {}", quoted(node.name)),
        CatalogRow::Service { node, service } => format!("service {} on node {}", quoted(service.id), quoted(node)),
        CatalogRow::Check(check) => format!("check {} on node {}", quoted(check.id), quoted(check.node)),
    }
}

/// Returns the reason why a row cannot be read; `None`: it can.
pub(super) fn not_found_reason(
    (tables, txn): (&Tables, &RoTxn<'_>),
    op: &CatalogOp<'_>,
) -> Result<Option<String>, StateError> {
    let (table, key) = table_and_key(&op.row);
    let is_there = tables.at(table).get(txn, &key)?.is_some();
    Ok((!is_there).then(|| format!("{} doesn't exist", describe_row(&op.row))))
}

/// Sets or deletes a host, a service or a check. The error gives the reason for a failure.
fn apply_catalog_op(
    w: &mut Writes<'_>,
    index: Index,
    op: &CatalogOp<'_>,
    results: &mut ResultCollector,
) -> Result<Result<(), OpFailure>, StateError> {
    let CatalogOp { verb, row } = op;
    if let CatalogRow::Service { service, .. } = row
        && service.name.is_empty()
    {
        return Ok(Err("Must provide service name with ID".to_owned().into()));
    }
    let (table, key) = table_and_key(row);
    let current_index = match w.tables.at(table).get(&w.txn, &key)? {
        Some(record) => modify_index(record).map_err(|e| table.damaged(e))?,
        None => 0,
    };
    match verb {
        CatalogVerb::Cas(expected) if current_index != *expected => {
            let what = format!("failed to set {}, index is stale", describe_row(row));
            return Ok(Err(OpFailure(TxnFailureCause::StaleIndex, what)));
        }
        CatalogVerb::DeleteCas(expected) if current_index != *expected || current_index == 0 => {
            let what = format!("failed to delete {}, index is stale", describe_row(row));
            return Ok(Err(OpFailure(TxnFailureCause::StaleIndex, what)));
        }
        CatalogVerb::Delete | CatalogVerb::DeleteCas(_) => {
            match row {
                CatalogRow::Node(node) => remove_node(w, index, node.name)?,
                CatalogRow::Service { node, service } => remove_service(w, index, node, service.id)?,
                CatalogRow::Check(check) => remove_check(w, index, check.node, check.id)?,
            };
        }
        CatalogVerb::Set | CatalogVerb::Cas(_) | CatalogVerb::Get => {
            if let Err(why) = put_catalog_row(w, index, row)? {
                return Ok(Err(why));
            }
            if let Some(record) = w.tables.at(table).get(&w.txn, &key)? {
                results.add_row(row, record);
            }
        }
    }
    Ok(Ok(()))
}

/// Validates a row by the rules of a registration that has only this row, and writes it. The error gives the reason for a refusal.
fn put_catalog_row(
    w: &mut Writes<'_>,
    index: Index,
    row: &CatalogRow<'_>,
) -> Result<Result<(), OpFailure>, StateError> {
    let mut registration = Registration::default();
    match row {
        CatalogRow::Node(node) => registration.node = node.clone(),
        CatalogRow::Service { node, service } => {
            registration.node.name = node;
            registration.service = Some(service.clone());
        }
        CatalogRow::Check(check) => {
            registration.node.name = check.node;
            registration.checks.push(check.clone());
        }
    }
    if let Some(why) = invalid_reason(&registration) {
        return Ok(Err(why.into()));
    }
    if !matches!(row, CatalogRow::Node(_))
        && w.tables.at(NODES).get(&w.txn, &rows::key(&[registration.node.name]))?.is_none()
    {
        return Ok(Err("Missing node registration".to_owned().into()));
    }
    if let Some(why) = capacity_refusal(w, &registration)? {
        return Ok(Err(why.into()));
    }
    match row {
        CatalogRow::Node(node) => Ok(put_node(w, index, node)?.map_err(OpFailure::from)),
        CatalogRow::Service { node, service } => put_service(w, index, node, service).map(Ok),
        CatalogRow::Check(check) => {
            Ok(put_check(w, index, check)?.map_err(|what| OpFailure(TxnFailureCause::CheckRefused, what)))
        }
    }
}

fn modify_index(record: &[u8]) -> Result<u64, DecodeError> {
    let mut from = Reader::new(record);
    from.u8("row version")?;
    from.raw(8, "create index")?;
    Ok(u64::from_le_bytes(from.array("modify index")?))
}
