//! The state of the history of keys during a batch: the author of the current command, and what the history may still keep.

use crate::StateError;
use crate::author::{Attribution, Author, KeepHistory};
use crate::checksum::WriteTxn;
use crate::codec::{Reader, Writer};
use crate::fields::{Decode, Encode, encoded, fields};
use crate::schema::{SM, Tables, sm};
use heed::RoTxn;

/// The time after which a spent unit is available again: 200 units per second.
const BUDGET_UNIT_REFILL_MS: u64 = 5;
/// The largest number of saved units.
const BUDGET_UNITS_MAX: u64 = 20_000;
/// The size of a value for which one more unit is spent.
const BYTES_PER_BUDGET_UNIT: usize = 4 << 10;
/// The largest size of the whole history.
pub(crate) const HISTORY_BYTES_MAX: u64 = 256 << 20;

/// The use of the history. It follows from the log alone, so it is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct HistoryBudget {
    /// The time of the cluster clock at which all units are saved again.
    full_again_at_ms: u64,
    /// The size of all kept changes.
    pub(crate) used_bytes: u64,
}

fields!(HistoryBudget { full_again_at_ms, used_bytes });

impl HistoryBudget {
    pub(crate) fn load(tables: &Tables, txn: &RoTxn<'_>) -> Result<HistoryBudget, StateError> {
        let Some(record) = tables.at(SM).get(txn, sm::HISTORY_BUDGET_KEY)? else { return Ok(HistoryBudget::default()) };
        HistoryBudget::get(&mut Reader::new(record), "use of the history").map_err(|e| SM.damaged(e))
    }

    /// Returns the number of units that keeping a value of this size costs.
    pub(crate) fn cost_in_units(value_bytes: usize) -> u64 {
        1 + u64::try_from(value_bytes / BYTES_PER_BUDGET_UNIT).unwrap_or(u64::MAX - 1)
    }

    /// Returns the number of units that a command may spend now. Half of the saved units are reserved for commands that require their old
    /// values to be kept.
    pub(crate) fn available_units(&self, now_ms: u64, keep: KeepHistory) -> u64 {
        let units = match keep {
            KeepHistory::BestEffort => BUDGET_UNITS_MAX / 2,
            KeepHistory::Required | KeepHistory::Undo => BUDGET_UNITS_MAX,
            KeepHistory::Never => 0,
        };
        let spent_ms = self.full_again_at_ms.saturating_sub(now_ms);
        (units * BUDGET_UNIT_REFILL_MS).saturating_sub(spent_ms) / BUDGET_UNIT_REFILL_MS
    }

    /// Spends available units.
    pub(crate) fn spend(&mut self, now_ms: u64, units: u64) {
        self.full_again_at_ms = self.full_again_at_ms.max(now_ms) + units * BUDGET_UNIT_REFILL_MS;
    }
}

/// The state of the history during a batch.
#[derive(Debug)]
pub(crate) struct HistoryState {
    /// Whether the cluster version has a history.
    pub(crate) is_on: bool,
    /// Whether the cluster version keeps the value before the last write of a series, and gives changes a mark.
    pub(crate) keeps_last_value: bool,
    /// The encoded author of the current command.
    pub(crate) author: Vec<u8>,
    /// Whether the current command keeps old values.
    pub(crate) keep_old_values: KeepHistory,
    pub(crate) budget: HistoryBudget,
    /// The cluster time of the oldest kept change; `None`: it has to be looked up.
    pub(crate) oldest_change_ms: Option<u64>,
    stored_budget: HistoryBudget,
}

impl HistoryState {
    pub(crate) fn load(tables: &Tables, txn: &RoTxn<'_>) -> Result<HistoryState, StateError> {
        let budget = HistoryBudget::load(tables, txn)?;
        let Attribution { author, keep_history } = Attribution::default();
        Ok(HistoryState {
            is_on: false,
            keeps_last_value: false,
            author: encoded(&author),
            keep_old_values: keep_history,
            budget,
            oldest_change_ms: None,
            stored_budget: budget,
        })
    }

    /// Sets the author of the next command.
    pub(crate) fn set_author(&mut self, by: &Attribution<'_>) {
        self.author.clear();
        let mut to = Writer::from_buffer(std::mem::take(&mut self.author));
        by.author.put(&mut to);
        self.author = to.into_vec();
        self.keep_old_values = by.keep_history;
    }

    /// Returns the author of the current command.
    pub(crate) fn current_author(&self) -> Author<'_> {
        Author::get(&mut Reader::new(&self.author), "author").expect("this type has encoded the author")
    }

    /// Whether the current command is that of a client, other than an administrator on the admin socket.
    pub(crate) fn is_author_ordinary_client(&self) -> bool {
        matches!(
            self.current_author(),
            Author::Token(_) | Author::AnonymousViaNode(_) | Author::Person { is_administrator: false, .. }
        )
    }

    pub(crate) fn store(&self, tables: &Tables, txn: &mut WriteTxn<'_>) -> Result<(), StateError> {
        if self.budget == self.stored_budget {
            return Ok(());
        }
        tables.at(SM).put(txn, sm::HISTORY_BUDGET_KEY, &encoded(&self.budget))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_budget_refills_over_time_and_half_of_it_is_reserved() {
        let mut usage = HistoryBudget::default();
        assert_eq!(
            [KeepHistory::BestEffort, KeepHistory::Required, KeepHistory::Never]
                .map(|keep| usage.available_units(0, keep)),
            [10_000, 20_000, 0]
        );
        usage.spend(0, 10_000);
        assert_eq!(
            [KeepHistory::BestEffort, KeepHistory::Required].map(|keep| usage.available_units(0, keep)),
            [0, 10_000]
        );
        assert_eq!(
            [KeepHistory::BestEffort, KeepHistory::Required].map(|keep| usage.available_units(1_000, keep)),
            [200, 10_200]
        );
        assert_eq!(usage.available_units(u64::MAX, KeepHistory::Required), 20_000);
    }

    #[test]
    fn a_value_costs_one_unit_of_the_history_budget_plus_one_per_4_kib() {
        assert_eq!([0, 4_095, 4_096, 1 << 20].map(HistoryBudget::cost_in_units), [1, 1, 2, 257]);
    }
}
