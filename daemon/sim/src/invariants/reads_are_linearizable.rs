//! A read returns the value that was acknowledged or read before it began, or a newer one whose write began before the read ended.
//! This is equivalent to linearizability, because each key has one writer and its numbers only increase.

use crate::event::{Event, Invariant};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct ReadsAreLinearizable {
    /// The last number that was sent and the highest one that a client has seen, by key.
    sent_and_seen_by_key: BTreeMap<String, (u64, u64)>,
    /// The lowest number that each read may return.
    lowest_allowed_by_read: BTreeMap<u64, u64>,
}

impl Invariant for ReadsAreLinearizable {
    fn name(&self) -> &'static str {
        "reads_are_linearizable"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::WriteBegan { key, number } => {
                self.sent_and_seen_by_key.entry(key.clone()).or_default().0 = *number;
            }
            Event::WriteAcknowledged { key, number } => {
                let known = &mut self.sent_and_seen_by_key.entry(key.clone()).or_default().1;
                *known = (*known).max(*number);
            }
            Event::ReadBegan { read, key, .. } => {
                self.lowest_allowed_by_read
                    .insert(*read, self.sent_and_seen_by_key.get(key).map_or(0, |(_, known)| *known));
            }
            Event::ReadEnded { read, node, key, number } => {
                let least = self.lowest_allowed_by_read.remove(read).unwrap_or_default();
                let (begun, known) = self.sent_and_seen_by_key.entry(key.clone()).or_default();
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
