//! A lock that its holder has not released does not vanish while the session lives, also not in a restore. Otherwise the holder would go on
//! renewing and working, while another client gets the lock.

use crate::event::{Event, Invariant};

#[derive(Default)]
pub(super) struct LocksEndWithTheirSessions;

impl Invariant for LocksEndWithTheirSessions {
    fn name(&self) -> &'static str {
        "locks_end_with_their_sessions"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        let Event::LockGone { node, key, is_session_alive: true } = event else { return Ok(()) };
        Err(format!("on node {node} the lock on {key} is gone, and its session lives"))
    }
}
