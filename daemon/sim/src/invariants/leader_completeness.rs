//! A leader has every entry that was committed under an earlier leader.

use crate::event::{Event, Invariant, TermAndLeader};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct LeaderCompleteness {
    /// The highest index that a node has applied of each leader's entries.
    commit_index_by_leader: BTreeMap<TermAndLeader, u64>,
}

impl Invariant for LeaderCompleteness {
    fn name(&self) -> &'static str {
        "leader_completeness"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::Applied { index, leader, .. } => {
                let committed = self.commit_index_by_leader.entry(*leader).or_default();
                *committed = (*committed).max(*index);
            }
            Event::Leads { node, term, last } => {
                let earlier =
                    self.commit_index_by_leader.range(..(*term, *node)).map(|(_, index)| *index).max().unwrap_or(0);
                if *last < earlier {
                    return Err(format!(
                        "node {node} leads in term {term} with a log up to {last}; committed before was {earlier}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
