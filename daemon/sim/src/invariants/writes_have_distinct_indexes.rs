//! Two writes of one row never have the same index, so a client that compares indexes sees every change.

use crate::event::{Event, Invariant};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct WritesHaveDistinctIndexes {
    /// The number of the write, by key and index.
    write_by_key_and_index: BTreeMap<(String, u64), u64>,
}

impl Invariant for WritesHaveDistinctIndexes {
    fn name(&self) -> &'static str {
        "writes_have_distinct_indexes"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        let Event::RowWritten { key, index, number } = event else { return Ok(()) };
        let first = *self.write_by_key_and_index.entry((key.clone(), *index)).or_insert(*number);
        if first == *number {
            return Ok(());
        }
        Err(format!("{key} has the index {index} after write {first} and after write {number}"))
    }
}
