//! Nodes that have applied the same log have the same state, byte for byte.

use crate::event::{Event, Invariant};
use konsul_state::Digest;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct StatesAgree {
    digest_by_index: BTreeMap<u64, (u64, Digest)>,
}

impl Invariant for StatesAgree {
    fn name(&self) -> &'static str {
        "states_agree"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        let Event::State { node, index, digest } = event else { return Ok(()) };
        let (first, same) = self.digest_by_index.entry(*index).or_insert((*node, *digest));
        if same == digest {
            return Ok(());
        }
        Err(format!("at index {index} node {first} has the digest {same}, node {node} {digest}"))
    }
}
