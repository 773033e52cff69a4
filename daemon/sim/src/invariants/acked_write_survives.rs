//! If only one client writes a key, the key finally has the last acknowledged value, or that of a later write whose outcome is
//! unknown.

use crate::event::{Event, Invariant};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct AckedWriteSurvives {
    /// The last number that was sent and the last that was acknowledged, by key.
    sent_and_acked_by_key: BTreeMap<String, (u64, u64)>,
}

impl Invariant for AckedWriteSurvives {
    fn name(&self) -> &'static str {
        "acked_write_survives"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::WriteBegan { key, number } => {
                self.sent_and_acked_by_key.entry(key.clone()).or_default().0 = *number;
            }
            Event::WriteAcknowledged { key, number } => {
                self.sent_and_acked_by_key.entry(key.clone()).or_default().1 = *number;
            }
            Event::Left { node, key, number } => {
                let (begun, acknowledged) = self.sent_and_acked_by_key.get(key).copied().unwrap_or_default();
                if !(acknowledged..=begun).contains(number) {
                    return Err(format!(
                        "{key} on node {node}: {number}; acknowledged was {acknowledged}, begun {begun}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
