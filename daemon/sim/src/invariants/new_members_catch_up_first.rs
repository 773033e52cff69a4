//! A node that has just joined answers no request before it has applied everything that its leader had applied when the node
//! joined.

use crate::event::{Event, Invariant};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct NewMembersCatchUpFirst {
    /// The applied index of the leader when it first admitted each node. A later attempt to join may have been the successful one.
    admission_index_by_node: BTreeMap<u64, u64>,
}

impl Invariant for NewMembersCatchUpFirst {
    fn name(&self) -> &'static str {
        "new_members_catch_up_first"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::Admitted { node, index } => {
                self.admission_index_by_node.entry(*node).or_insert(*index);
                Ok(())
            }
            Event::Answered { node, applied } => match self.admission_index_by_node.get(node) {
                Some(needed) if applied >= needed => Ok(()),
                needed => {
                    Err(format!("node {node} answers at index {applied}; the leader had {needed:?} when it joined"))
                }
            },
            _ => Ok(()),
        }
    }
}
