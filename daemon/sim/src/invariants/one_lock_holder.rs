//! Two sessions never hold the same key. No client gets the lock while another one renews its session in time, and each new holder
//! gets a higher fencing token.

use crate::event::{Event, Invariant};

#[derive(Default)]
pub(super) struct OneLockHolder {
    holder_session: Option<u64>,
    /// The session and the fencing token of the last lock.
    last_session_and_token: (u64, u64),
}

impl Invariant for OneLockHolder {
    fn name(&self) -> &'static str {
        "one_lock_holder"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::LockTaken { session, token } => {
                if let Some(holder) = self.holder_session.filter(|holder| holder != session) {
                    return Err(format!("session {session:x} got the lock while {holder:x} held it"));
                }
                // A client that could not release its lock still holds it, with the same token.
                let (of, last) = self.last_session_and_token;
                if *token < last || (*token == last && of != *session) {
                    return Err(format!("session {session:x} got the token {token} after {last}"));
                }
                self.holder_session = Some(*session);
                self.last_session_and_token = (*session, *token);
            }
            Event::LockLeft { session } => {
                self.holder_session.take_if(|holder| holder == session);
            }
            _ => {}
        }
        Ok(())
    }
}
