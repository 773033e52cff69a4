//! Transactions: all operations are applied or none, and each operation sees the effects of the previous ones.
//!
//! All conditions are evaluated, even after a failure, because the response lists every failed operation. Writing begins only
//! afterwards.
//!
//! A transaction in the log may read trees. Its writes are the same on every node. Its results are collected only on the node where a
//! caller waits for them, and only up to a limit, because the node applies nothing else at the same time.

mod apply_with_rollback;
mod op;
mod results;

pub use op::TxnOp;

use crate::kv::{self, DryRun, EntryHead, WriteEffect};
use crate::lock::SessionId;
use crate::proposal::{ChangeScope, ChangedRows, LogCommand};
use crate::quoted::quoted;
use crate::rows::ROW_BYTES_MAX;
use crate::schema::{KV, Tables};
use crate::writes::Writes;
use crate::{Index, KvWrite, NotApplied, Outcome, Proposal, StateError, TxnFailure, TxnFailureCause, TxnResult, View};
use heed::RoTxn;
use results::{ResultCollector, entry_bytes};

/// The largest size of one transaction's results in the log: keys, values, and a fixed overhead for each entry. A larger
/// transaction is refused before it is proposed, see [`View::txn_result_bytes`].
pub const TXN_RESULT_BYTES_MAX: usize = 8 << 20;

/// The results of a transaction, or every failed operation.
pub type TxnOutcome = Result<Vec<TxnResult>, Vec<TxnFailure>>;

/// A transaction: all operations or none.
impl Proposal for Vec<TxnOp<'_>> {
    type Outcome = TxnOutcome;
    const COMMAND_TAG: Option<u8> = Some(2);
    const METRIC_LABELS: &'static [&'static str] = &["txn"];
    const GROUPABLE: bool = true;

    fn convert_outcome(reply: Outcome) -> Result<TxnOutcome, NotApplied> {
        if let Outcome::Txn(result) = reply { Ok(result) } else { Err(reply.into()) }
    }
}

/// Whether a transaction makes the state larger.
pub(crate) fn adds_data(ops: &[TxnOp<'_>]) -> bool {
    ops.iter().any(TxnOp::adds_data)
}

impl<'a> LogCommand<'a> for Vec<TxnOp<'a>> {
    /// Applies all operations or none. A transaction of keys alone checks its conditions in a dry run; any other is undone if it fails.
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let Some(why) = self.iter().find_map(TxnOp::invalid_reason) {
            return Ok(Outcome::Refused(why));
        }
        if self.iter().any(TxnOp::is_non_kv) {
            return apply_with_rollback::apply(w, index, self);
        }
        let failures = dry_run_failures(&w.tables, &w.txn, index, self)?;
        if !failures.is_empty() {
            return Ok(Outcome::Txn(Err(failures)));
        }
        let Some(bytes_max) = w.result_bytes_max else {
            // No caller waits for results.
            for op in self {
                apply_write(w, index, op, None)?;
            }
            return Ok(Outcome::None);
        };
        let mut results = ResultCollector::with_bytes_max(bytes_max.min(TXN_RESULT_BYTES_MAX));
        for op in self {
            apply_write(w, index, op, Some(&mut results))?;
            if results.is_complete {
                results.add_read_results(&w.tables, &w.txn, op)?;
            }
        }
        Ok(size_limited_outcome(w, bytes_max, results))
    }

    fn changed_rows(&self) -> Option<ChangedRows<'a>> {
        let mut rows = Vec::new();
        for op in self {
            match op {
                TxnOp::Write(write) => match write.key() {
                    Some(key) => rows.push((KV, key.into())),
                    None => return Some(ChangedRows::Unknown),
                },
                TxnOp::Lock(lock) => rows.push((KV, lock.key.into())),
                TxnOp::Catalog(_) => return Some(ChangedRows::Unknown),
                TxnOp::Get { .. }
                | TxnOp::GetTree { .. }
                | TxnOp::CheckIndex { .. }
                | TxnOp::CheckNotExists { .. }
                | TxnOp::CheckSession { .. } => {}
            }
        }
        Some(ChangedRows::Known(ChangeScope::SingleRow, rows))
    }
}

/// Returns the results, or a refusal if they are too large for the caller. Also deducts their size from `w.result_bytes_max`, which was
/// `bytes_max` before.
fn size_limited_outcome(w: &mut Writes<'_>, bytes_max: usize, results: ResultCollector) -> Outcome {
    let granted_bytes = bytes_max.min(TXN_RESULT_BYTES_MAX);
    let used_bytes = granted_bytes - results.bytes_left;
    w.result_bytes_max = Some(bytes_max - used_bytes);
    match results.finish() {
        Some(results) => Outcome::Txn(Ok(results)),
        None => Outcome::Refused(
            "the transaction was applied, but its results are too large for the response: read the keys again, in \
             requests that only read"
                .to_owned(),
        ),
    }
}

/// Applies an operation if it writes. Its condition has been checked. If it stores a key, adds that to `to`, without the value.
fn apply_write(
    w: &mut Writes<'_>,
    index: Index,
    op: &TxnOp<'_>,
    to: Option<&mut ResultCollector>,
) -> Result<(), StateError> {
    let TxnOp::Write(write) = op else { return Ok(()) };
    let effect = kv::write(w, index, write)?;
    debug_assert_ne!(effect, WriteEffect::ConditionFailed, "the dry run found that the condition holds");
    if let (KvWrite::Set { key, .. } | KvWrite::Cas { key, .. }, WriteEffect::Stored(head), Some(to)) =
        (write, effect, to)
    {
        to.add(key, &head, None);
    }
    Ok(())
}

/// Returns every failed operation, as if all operations were tried in order at `index`.
fn dry_run_failures<'t>(
    tables: &Tables,
    txn: &'t RoTxn<'t>,
    index: Index,
    ops: &'t [TxnOp<'t>],
) -> Result<Vec<TxnFailure>, StateError> {
    let mut run = DryRun::new(*tables, txn, index, ops.iter().filter_map(TxnOp::condition_key));
    let mut failures = Vec::new();
    for (n, op) in (0..).zip(ops) {
        if let Some(failure) = op_failure_reason(&mut run, op)? {
            failures.push(failure.at(n));
        }
    }
    Ok(failures)
}

/// Why an operation has failed: a [`TxnFailure`] without its position.
struct OpFailure(TxnFailureCause, String);

impl OpFailure {
    fn at(self, op_index: u32) -> TxnFailure {
        TxnFailure { op_index, what: self.1, cause: self.0 }
    }
}

impl From<String> for OpFailure {
    fn from(what: String) -> OpFailure {
        OpFailure(TxnFailureCause::Other, what)
    }
}

/// Returns the reason why an operation fails; `None`: it succeeds.
fn op_failure_reason<'t>(run: &mut DryRun<'t>, op: &TxnOp<'t>) -> Result<Option<OpFailure>, StateError> {
    let what = match *op {
        TxnOp::Write(ref write) => match (run.simulate_write(write)?, write) {
            (true, _) => None,
            (false, KvWrite::DeleteCas { key, .. }) => {
                Some(format!("failed to delete key {}, index is stale", quoted(key)))
            }
            (false, KvWrite::Set { key, .. } | KvWrite::Cas { key, .. } | KvWrite::Delete { key }) => {
                Some(format!("failed to set key {}, index is stale", quoted(key)))
            }
            (false, KvWrite::DeleteTree { .. }) => unreachable!("it has no condition"),
        },
        TxnOp::Get { key } => run.find(key)?.is_none().then(|| format!("key {} doesn't exist", quoted(key))),
        TxnOp::GetTree { .. } => None,
        TxnOp::CheckIndex { key, index } => match run.find(key)? {
            Some((head, _)) if head.modify_index == index => None,
            Some((EntryHead { modify_index, .. }, _)) => {
                let key = quoted(key);
                Some(format!("failed index check for key {key}, current modify index {modify_index} != {index}"))
            }
            None => Some(format!("failed to check index, key {} doesn't exist", quoted(key))),
        },
        TxnOp::CheckNotExists { key } => run.find(key)?.is_some().then(|| format!("key {} exists", quoted(key))),
        TxnOp::CheckSession { key, session } => match run.find(key)? {
            Some((head, _)) if head.session == session => None,
            Some((head, _)) => {
                let text = |session: Option<[u8; 16]>| session.map(|id| SessionId(id).to_string()).unwrap_or_default();
                let key = quoted(key);
                let holder = text(head.session);
                let session = text(session);
                Some(format!("failed session check for key {key}, current session \"{holder}\" != \"{session}\""))
            }
            None => Some(format!("failed to check session, key {} doesn't exist", quoted(key))),
        },
        TxnOp::Catalog(ref op) => apply_with_rollback::not_found_reason(run.tables(), op)?,
        TxnOp::Lock(_) => unreachable!("it is a step of its own"),
    };
    let cause = if let TxnOp::Write(_) = op { TxnFailureCause::StaleIndex } else { TxnFailureCause::Other };
    Ok(what.map(|what| OpFailure(cause, what)))
}

impl View {
    /// Executes a transaction that only reads; `None`: its results are larger than `bytes_max`. A write in `ops` counts as a failure.
    pub fn run_read_only_txn(&self, ops: &[TxnOp<'_>], bytes_max: usize) -> Result<Option<TxnOutcome>, StateError> {
        let failures = self.txn_failures(ops)?;
        if !failures.is_empty() {
            return Ok(Some(Err(failures)));
        }
        let mut results = ResultCollector::with_bytes_max(bytes_max);
        ops.iter().try_for_each(|op| results.add_read_results(&self.store.tables, &self.txn, op))?;
        Ok(results.finish().map(Ok))
    }

    /// Returns every failed operation of a transaction that only reads.
    pub fn txn_failures(&self, ops: &[TxnOp<'_>]) -> Result<Vec<TxnFailure>, StateError> {
        let writes = (0..).zip(ops).filter(|(_, op)| op.is_write());
        let what = "a transaction that only reads cannot write";
        let writes: Vec<TxnFailure> =
            writes.map(|(op_index, _)| TxnFailure::other(op_index, what.to_owned())).collect();
        if !writes.is_empty() {
            return Ok(writes);
        }
        dry_run_failures(&self.store.tables, &self.txn, Index::ZERO, ops)
    }

    /// Returns the size of the results if a transaction from the log were applied to this view. Counting stops at the first result that
    /// exceeds `bytes_max`. Reads of the transaction's own writes are not taken into account.
    pub fn txn_result_bytes(&self, ops: &[TxnOp<'_>], bytes_max: usize) -> Result<usize, StateError> {
        let tables = &self.store.tables;
        let txn = &self.txn;
        let mut bytes = 0;
        for op in ops {
            match *op {
                TxnOp::Get { key } => {
                    bytes += kv::get(tables, txn, key)?.map_or(0, |(_, value)| entry_bytes(key, Some(value)));
                }
                TxnOp::GetTree { prefix } => {
                    for entry in kv::entries_under(tables, txn, prefix)? {
                        let entry = entry?;
                        bytes += entry_bytes(entry.key, Some(entry.value));
                        if bytes > bytes_max {
                            return Ok(bytes);
                        }
                    }
                }
                TxnOp::Write(KvWrite::Set { key, .. } | KvWrite::Cas { key, .. })
                | TxnOp::CheckIndex { key, .. }
                | TxnOp::CheckSession { key, .. } => bytes += entry_bytes(key, None),
                TxnOp::Lock(ref lock) => bytes += entry_bytes(lock.key, None),
                TxnOp::Catalog(_) => bytes += ROW_BYTES_MAX,
                TxnOp::Write(_) | TxnOp::CheckNotExists { .. } => {}
            }
            if bytes > bytes_max {
                break;
            }
        }
        Ok(bytes)
    }
}
