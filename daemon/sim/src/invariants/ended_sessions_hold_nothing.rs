//! A session holds no keys from the log entry on that ends it, whether its client ended it or it expired.

use crate::event::{Event, Invariant};

#[derive(Default)]
pub(super) struct EndedSessionsHoldNothing;

impl Invariant for EndedSessionsHoldNothing {
    fn name(&self) -> &'static str {
        "ended_sessions_hold_nothing"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        let Event::SessionEnded { node, session, holds: 1.. } = event else { return Ok(()) };
        Err(format!("on node {node} session {session:x} has ended and holds a key"))
    }
}
