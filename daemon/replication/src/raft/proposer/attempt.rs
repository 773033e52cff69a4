//! The result of one attempt to commit a command, and how traces and metrics name its failures.

use super::super::messages::{Committed, NotCommitted};
use crate::metrics::ProposalFailure;
use crate::raft_types::LogId;
use konsul_state::{Index, Outcome};

/// The result of one attempt.
#[derive(Debug, Clone)]
pub(in crate::raft) enum AttemptResult {
    Done(Result<Committed, NotCommitted>),
    /// The command is certainly in no log.
    NotAppended,
}

impl AttemptResult {
    /// Returns the description of a failure for traces, or `None` if the command was committed.
    pub(super) fn failure_description(&self) -> Option<&'static str> {
        match self {
            AttemptResult::Done(Ok(_)) => None,
            AttemptResult::Done(Err(NotCommitted::OutcomeUnknown { .. })) => Some("outcome unknown"),
            AttemptResult::Done(Err(_)) => Some("not committed"),
            AttemptResult::NotAppended => Some("not appended"),
        }
    }
}

/// Returns the result for a command that was applied at this position in the log.
pub(super) fn committed_result(log_id: LogId, outcome: Outcome) -> AttemptResult {
    AttemptResult::Done(Ok(Committed { index: Index::new(log_id.index), outcome }))
}

pub(super) fn failure_label(error: &NotCommitted) -> ProposalFailure {
    match error {
        NotCommitted::NoLeader { .. } => ProposalFailure::NoLeader,
        NotCommitted::OutcomeUnknown { .. } => ProposalFailure::Timeout,
        NotCommitted::Busy { .. } => ProposalFailure::Busy,
        NotCommitted::ReadOnly { .. } => ProposalFailure::ReadOnly,
        NotCommitted::TooLarge { .. } => ProposalFailure::TooLarge,
        NotCommitted::Stopping => ProposalFailure::Stopping,
    }
}
