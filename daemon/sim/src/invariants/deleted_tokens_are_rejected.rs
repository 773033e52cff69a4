//! No node accepts a token after its deletion was acknowledged.

use crate::event::{Event, Invariant};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct DeletedTokensAreRejected {
    deleted_tokens: BTreeSet<u64>,
    /// Uses that began after the deletion of their token, with that token.
    deleted_token_by_request: BTreeMap<u64, u64>,
}

impl Invariant for DeletedTokensAreRejected {
    fn name(&self) -> &'static str {
        "deleted_tokens_are_rejected"
    }

    fn check(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::TokenDeleted { token } => drop(self.deleted_tokens.insert(*token)),
            Event::TokenShown { token, number } if self.deleted_tokens.contains(token) => {
                self.deleted_token_by_request.insert(*number, *token);
            }
            Event::TokenAccepted { number, .. } => {
                if let Some(token) = self.deleted_token_by_request.get(number) {
                    return Err(format!("token {token} was accepted after its deletion was acknowledged"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
