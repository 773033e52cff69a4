//! Outcomes between the members of a cluster of version 7, whose messages have no field for the cause of a refusal.
//!
//! Konsul 1.1.0 may lead such a cluster or follow in it, and it sends and expects only these sentences. This is the only place that reads them.

use super::{Outcome, TxnFailure, TxnFailureCause};

pub(crate) const NOT_UNDOABLE_PREFIX: &str = "nothing was changed, because the change could not be undone: ";
pub(crate) const NOT_UNDOABLE_SUFFIX: &str = "; to do it anyway, leave out `undoable`";

impl Outcome {
    /// Returns the outcome as a leader sends it at cluster version 7.
    pub fn into_version_7(self) -> Outcome {
        match self {
            Outcome::Group(members) => Outcome::Group(members.into_iter().map(Outcome::into_version_7).collect()),
            Outcome::NotUndoable(obstacle) => {
                Outcome::Refused(format!("{NOT_UNDOABLE_PREFIX}{obstacle}{NOT_UNDOABLE_SUFFIX}"))
            }
            Outcome::Txn(Err(mut failures)) => {
                failures.iter_mut().for_each(|failure| failure.cause = TxnFailureCause::Other);
                Outcome::Txn(Err(failures))
            }
            other => other,
        }
    }

    /// Reverses [`Outcome::into_version_7`].
    pub fn from_version_7(sent: Outcome) -> Outcome {
        match sent {
            Outcome::Group(members) => Outcome::Group(members.into_iter().map(Outcome::from_version_7).collect()),
            Outcome::Refused(text) => {
                match text.strip_prefix(NOT_UNDOABLE_PREFIX).and_then(|rest| rest.strip_suffix(NOT_UNDOABLE_SUFFIX)) {
                    Some(obstacle) => Outcome::NotUndoable(obstacle.to_owned()),
                    None => Outcome::Refused(text),
                }
            }
            Outcome::Txn(Err(mut failures)) => {
                failures.iter_mut().for_each(|failure| failure.cause = cause_of(failure));
                Outcome::Txn(Err(failures))
            }
            other => other,
        }
    }
}

/// A key is quoted and may contain any words, so only the ends of the text count.
fn cause_of(TxnFailure { what, cause, .. }: &TxnFailure) -> TxnFailureCause {
    if what.ends_with("lock is already held") {
        TxnFailureCause::LockHeld
    } else if what.ends_with("due to lock delay") {
        TxnFailureCause::LockDelay
    } else if what.ends_with("index is stale") {
        TxnFailureCause::StaleIndex
    } else if what.starts_with("Missing service") {
        TxnFailureCause::CheckRefused
    } else {
        *cause
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{Reader, Writer};

    #[test]
    fn causes_reach_a_follower_at_both_versions() {
        let failures = [
            ("failed to lock key \"a\", lock is already held", TxnFailureCause::LockHeld),
            ("failed to lock key \"a\" due to lock delay", TxnFailureCause::LockDelay),
            ("failed to set check \"c\" on node \"n1\", index is stale", TxnFailureCause::StaleIndex),
            ("Missing service registration on node \"n1\"", TxnFailureCause::CheckRefused),
            ("key \"due to lock delay\" exists", TxnFailureCause::Other),
        ];
        let failures = failures.map(|(what, cause)| TxnFailure { op_index: 1, what: what.to_owned(), cause });
        let outcome = Outcome::Group(vec![
            Outcome::Txn(Err(failures.to_vec())),
            Outcome::NotUndoable("too large".to_owned()),
            Outcome::Refused("no".to_owned()),
        ]);
        let received = |sent: &Outcome| {
            let mut out = Writer::new();
            sent.encode(&mut out);
            Outcome::decode(&mut Reader::new(&out.into_vec())).unwrap()
        };
        assert_eq!(received(&outcome), outcome);
        let at_version_7 = received(&outcome.clone().into_version_7());
        assert_ne!(at_version_7, outcome);
        assert_eq!(Outcome::from_version_7(at_version_7), outcome);
    }
}
