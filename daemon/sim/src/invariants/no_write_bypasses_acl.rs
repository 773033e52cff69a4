//! While access control is enabled, no write is applied that a node accepted because it did not know this yet.

use crate::event::{Event, Invariant};

#[derive(Default)]
pub(super) struct NoWriteBypassesAcl;

impl Invariant for NoWriteBypassesAcl {
    fn name(&self) -> &'static str {
        "no_write_bypasses_acl"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        let Event::WrittenWithoutToken { node, index, is_guarded: true } = event else { return Ok(()) };
        Err(format!("node {node} applied a write of a client without a token at {index}, where access control is on"))
    }
}
