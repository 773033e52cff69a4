//! Gives the errors of lower modules the reason that a response reports in its header.

use super::headers::name;
use crate::acl::Denied;
use crate::cluster::identity::ClusterCaError;
use crate::issuer::IssuerError;
use hyper::header::{HeaderMap, HeaderValue};
use konsul_api::error_reason::ErrorReason;
use konsul_replication::raft::{CompareError, MembershipError, NotCommitted, ProposeError, ReadError, TransferError};
use konsul_state::{NotApplied, TxnFailure, TxnFailureCause};
use std::error::Error;

/// Returns the reason of this error alone, without its causes.
pub(super) fn reason_of(error: &(dyn Error + 'static)) -> Option<ErrorReason> {
    if let Some(error) = error.downcast_ref::<ProposeError>() {
        return match error {
            ProposeError::NotCommitted(error) => reason_of(error),
            ProposeError::NotApplied(refusal) => reason_of_refusal(refusal),
        };
    }
    if let Some(denied) = error.downcast_ref::<Denied>() {
        return Some(if denied.is_by_link_policy() { ErrorReason::LinkPolicy } else { ErrorReason::MissingPermission });
    }
    if is_missing_leader(error) {
        Some(ErrorReason::NoLeader)
    } else if is_unknown_outcome(error) {
        Some(ErrorReason::OutcomeUnknown)
    } else if let Some(CompareError::WriteCheckPoint(cause)) = error.downcast_ref() {
        reason_of(cause)
    } else {
        None
    }
}

/// Returns the reason for a command that had no effect.
pub(super) fn reason_of_refusal(refusal: &NotApplied) -> Option<ErrorReason> {
    match refusal {
        NotApplied::NotUndoable(_) => Some(ErrorReason::NotUndoable),
        NotApplied::VersionTooOld { .. } => Some(ErrorReason::ClusterVersionTooOld),
        NotApplied::Refused(_) | NotApplied::UnexpectedOutcome(_) => None,
    }
}

fn is_missing_leader(error: &(dyn Error + 'static)) -> bool {
    matches!(error.downcast_ref(), Some(ReadError::NoLeader { .. }))
        || matches!(error.downcast_ref(), Some(NotCommitted::NoLeader { .. }))
        || matches!(error.downcast_ref(), Some(MembershipError::NoLeader { .. }))
        || matches!(error.downcast_ref(), Some(TransferError::NoLeader))
        || matches!(error.downcast_ref(), Some(CompareError::NoLeader))
        || matches!(error.downcast_ref(), Some(ClusterCaError::NoLeader))
        || matches!(error.downcast_ref(), Some(IssuerError::NoLeader))
}

fn is_unknown_outcome(error: &(dyn Error + 'static)) -> bool {
    matches!(error.downcast_ref(), Some(NotCommitted::OutcomeUnknown { .. }))
        || matches!(error.downcast_ref(), Some(MembershipError::OutcomeUnknown { .. }))
}

/// Adds the header, if there is a reason.
pub(super) fn add_header(headers: &mut HeaderMap, reason: Option<ErrorReason>) {
    if let Some(reason) = reason {
        headers.insert(name::ERROR_REASON, HeaderValue::from_static(reason.as_str()));
    }
}

/// Adds the reason of the first failed operation to the response of a transaction that was rolled back.
pub(crate) fn add_txn_header(headers: &mut HeaderMap, failures: &[TxnFailure]) {
    if let Some(first) = failures.first() {
        let reason = match first.cause {
            TxnFailureCause::LockHeld => Some(ErrorReason::LockHeld),
            TxnFailureCause::LockDelay => Some(ErrorReason::LockDelay),
            TxnFailureCause::StaleIndex | TxnFailureCause::CheckRefused | TxnFailureCause::Other => None,
        };
        add_header(headers, reason);
    }
}
