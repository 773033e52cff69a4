//! A read returns the value that was acknowledged or read before it began, or a newer one whose write began before the read ended.
//! This is equivalent to linearizability, because each key has one writer and its numbers only increase.

use crate::event::{Event, Invariant};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct ReadsAreLinearizable {
    /// The last number that was sent and the highest one that a client has seen, by key.
    known: BTreeMap<String, (u64, u64)>,
    /// The lowest number that each read may return.
    reads: BTreeMap<u64, u64>,
}

impl Invariant for ReadsAreLinearizable {
    fn name(&self) -> &'static str {
        "reads_are_linearizable"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::WriteBegan { key, number } => {
                self.known.entry(key.clone()).or_default().0 = *number;
            }
            Event::WriteAcknowledged { key, number } => {
                let known = &mut self.known.entry(key.clone()).or_default().1;
                *known = (*known).max(*number);
            }
            Event::ReadBegan { read, key, .. } => {
                self.reads.insert(*read, self.known.get(key).map_or(0, |(_, known)| *known));
            }
            Event::ReadEnded { read, node, key, number } => {
                let least = self.reads.remove(read).unwrap_or_default();
                let (begun, known) = self.known.entry(key.clone()).or_default();
                if !(least..=*begun).contains(number) {
                    return Err(format!("node {node} read {number} from {key}; known was {least}, begun {begun}"));
                }
                *known = (*known).max(*number);
            }
            _ => {}
        }
        Ok(())
    }
}
