//! The entry that is applied at an index is the same on every node, and after each restart.

use crate::event::{Event, Invariant, TermAndLeader};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct LogMatching {
    /// By index: the leader of the entry, its content, and the node that applied it first.
    entry_by_index: BTreeMap<u64, (TermAndLeader, u64, u64)>,
}

impl Invariant for LogMatching {
    fn name(&self) -> &'static str {
        "log_matching"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        let Event::Applied { node, index, leader, content } = event else { return Ok(()) };
        let (first_leader, first_content, first) =
            self.entry_by_index.entry(*index).or_insert((*leader, *content, *node));
        if (*first_leader, *first_content) == (*leader, *content) {
            return Ok(());
        }
        Err(format!("index {index} is of leader {first_leader:?} on node {first} and of {leader:?} on node {node}"))
    }
}
