//! Many writes of keys in one command.

use super::dry_run::DryRun;
use super::write::{KvWrite, WriteEffect, invalid_write_reason, write};
use crate::fields::fields;
use crate::proposal::LogCommand;
use crate::writes::Writes;
use crate::{Index, NotApplied, Outcome, Proposal, StateError};

/// Many writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KvBatch<'a> {
    /// Whether one write that does not apply undoes the others. Otherwise each one applies independently.
    pub atomic: bool,
    /// The writes, in order.
    pub ops: Vec<KvWrite<'a>>,
}

/// The outcome of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KvBatchOutcome {
    /// Whether the batch was applied. It is false only if the batch was atomic and undone.
    pub applied: bool,
    /// For each write, whether its condition held.
    pub conditions_held: Vec<bool>,
}

fields!(KvBatch<'a> { atomic, ops });

impl KvBatch<'_> {
    /// Whether a write makes the state larger.
    pub(crate) fn adds_data(&self) -> bool {
        self.ops.iter().any(KvWrite::adds_data)
    }
}

impl Proposal for KvBatch<'_> {
    type Outcome = KvBatchOutcome;
    const COMMAND_TAG: Option<u8> = Some(3);
    const METRIC_LABELS: &'static [&'static str] = &["batch"];

    fn convert_outcome(reply: Outcome) -> Result<KvBatchOutcome, NotApplied> {
        match reply {
            Outcome::Batch { applied, results: conditions_held } => Ok(KvBatchOutcome { applied, conditions_held }),
            other => Err(other.into()),
        }
    }
}

impl<'a> LogCommand<'a> for KvBatch<'a> {
    /// Applies each write whose condition holds. An atomic batch is simulated first, and writes nothing if any condition fails.
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if let Some(why) = self.ops.iter().find_map(invalid_write_reason) {
            return Ok(Outcome::Refused(why));
        }
        if self.atomic {
            let relevant = self.ops.iter().filter_map(KvWrite::condition_key);
            let mut run = DryRun::new(w.tables, &w.txn, index, relevant);
            let results = self.ops.iter().map(|op| run.simulate_write(op)).collect::<Result<Vec<_>, StateError>>()?;
            if results.contains(&false) {
                return Ok(Outcome::Batch { applied: false, results });
            }
        }
        let try_write = |op| Ok(write(w, index, op)? != WriteEffect::ConditionFailed);
        let results = self.ops.iter().map(try_write).collect::<Result<Vec<_>, StateError>>()?;
        Ok(Outcome::Batch { applied: true, results })
    }
}
