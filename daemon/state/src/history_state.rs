//! The state of the history of keys during a batch: the author of the current command, and what the history may still keep.

use crate::StateError;
use crate::author::{Attribution, KeepHistory};
use crate::checksum::WriteTxn;
use crate::codec::{Reader, Writer};
use crate::fields::{Decode, Encode, encoded, fields};
use crate::schema::{SM, Tables, sm};
use heed::RoTxn;

/// The time after which a spent unit is available again: 200 units per second.
const UNIT_REFILL_MS: u64 = 5;
/// The largest number of saved units.
const UNITS_MAX: u64 = 20_000;
/// The size of a value for which one more unit is spent.
const UNIT_BYTES: usize = 4 << 10;
/// The largest size of the whole history.
pub(crate) const BYTES_MAX: u64 = 256 << 20;

/// The use of the history. It follows from the log alone, so it is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Usage {
    /// The time of the cluster clock at which all units are saved again.
    refilled_at_ms: u64,
    /// The size of all kept changes.
    pub(crate) bytes: u64,
}

fields!(Usage { refilled_at_ms, bytes });

impl Usage {
    pub(crate) fn load(tables: &Tables, txn: &RoTxn<'_>) -> Result<Usage, StateError> {
        let Some(record) = tables.at(SM).get(txn, sm::HISTORY)? else { return Ok(Usage::default()) };
        Usage::get(&mut Reader::new(record), "use of the history").map_err(|e| SM.damaged(e))
    }

    /// Returns the number of units that keeping a value of this size costs.
    pub(crate) fn units(value_bytes: usize) -> u64 {
        1 + u64::try_from(value_bytes / UNIT_BYTES).unwrap_or(u64::MAX - 1)
    }

    /// Returns the number of units that a command may spend now. Half of the saved units are reserved for commands that require their old
    /// values to be kept.
    pub(crate) fn available(&self, now_ms: u64, keep: KeepHistory) -> u64 {
        let units = match keep {
            KeepHistory::Usual => UNITS_MAX / 2,
            KeepHistory::Required => UNITS_MAX,
            KeepHistory::Nothing => 0,
        };
        let spent_ms = self.refilled_at_ms.saturating_sub(now_ms);
        (units * UNIT_REFILL_MS).saturating_sub(spent_ms) / UNIT_REFILL_MS
    }

    /// Spends available units.
    pub(crate) fn spend(&mut self, now_ms: u64, units: u64) {
        self.refilled_at_ms = self.refilled_at_ms.max(now_ms) + units * UNIT_REFILL_MS;
    }
}

/// The state of the history during a batch.
#[derive(Debug)]
pub(crate) struct HistoryState {
    /// Whether the cluster version has a history.
    pub(crate) is_on: bool,
    /// The encoded author of the current command.
    pub(crate) author: Vec<u8>,
    /// Whether the current command keeps old values.
    pub(crate) keep: KeepHistory,
    pub(crate) usage: Usage,
    /// The cluster time of the oldest kept change; `None`: it has to be looked up.
    pub(crate) oldest_ms: Option<u64>,
    stored: Usage,
}

impl HistoryState {
    pub(crate) fn load(tables: &Tables, txn: &RoTxn<'_>) -> Result<HistoryState, StateError> {
        let usage = Usage::load(tables, txn)?;
        let Attribution { author, keep } = Attribution::default();
        Ok(HistoryState { is_on: false, author: encoded(&author), keep, usage, oldest_ms: None, stored: usage })
    }

    /// Sets the author of the next command.
    pub(crate) fn set_author(&mut self, by: &Attribution<'_>) {
        self.author.clear();
        let mut to = Writer::over(std::mem::take(&mut self.author));
        by.author.put(&mut to);
        self.author = to.into_vec();
        self.keep = by.keep;
    }

    pub(crate) fn store(&self, tables: &Tables, txn: &mut WriteTxn<'_>) -> Result<(), StateError> {
        if self.usage == self.stored {
            return Ok(());
        }
        tables.at(SM).put(txn, sm::HISTORY, &encoded(&self.usage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_budget_refills_over_time_and_half_of_it_is_reserved() {
        let mut usage = Usage::default();
        assert_eq!(
            [KeepHistory::Usual, KeepHistory::Required, KeepHistory::Nothing].map(|keep| usage.available(0, keep)),
            [10_000, 20_000, 0]
        );
        usage.spend(0, 10_000);
        assert_eq!([KeepHistory::Usual, KeepHistory::Required].map(|keep| usage.available(0, keep)), [0, 10_000]);
        assert_eq!([KeepHistory::Usual, KeepHistory::Required].map(|keep| usage.available(1_000, keep)), [200, 10_200]);
        assert_eq!(usage.available(u64::MAX, KeepHistory::Required), 20_000);
    }

    #[test]
    fn a_value_costs_a_unit_and_one_more_for_each_4_kib() {
        assert_eq!([0, 4_095, 4_096, 1 << 20].map(Usage::units), [1, 1, 2, 257]);
    }
}
