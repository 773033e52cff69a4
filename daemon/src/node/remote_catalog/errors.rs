//! Converts the failed requests of an agent to the errors that a server's own catalog would return.

use crate::checks::CatalogError;
use crate::upstream::{error_reason, is_no_leader_error};
use bytes::Bytes;
use hyper::{Response, StatusCode};
use konsul_api::headers::MISSING_PERMISSION;
use konsul_api::time::millis;
use konsul_replication::raft::NotCommitted;
use konsul_state::NotApplied;
use std::time::Duration;

pub(super) fn body_text(response: &Response<Bytes>) -> String {
    String::from_utf8_lossy(response.body()).into_owned()
}

/// Returns the error of a write that a server has refused.
pub(super) fn refusal_error(response: &Response<Bytes>, waited: Duration) -> CatalogError {
    match (response.status(), body_text(response)) {
        (StatusCode::GATEWAY_TIMEOUT, _) => unknown_outcome_error(waited),
        (StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS, _) => no_leader_error(waited),
        _ if is_no_leader_error(response) => no_leader_error(waited),
        (StatusCode::FORBIDDEN, text) => {
            let missing_permission =
                response.headers().get(MISSING_PERMISSION).and_then(|right| right.to_str().ok()).map(str::to_owned);
            CatalogError::PermissionDenied { text, missing_permission, reason: error_reason(response) }
        }
        (_, text) => CatalogError::Refused(NotApplied::Refused(text)),
    }
}

pub(super) fn no_leader_error(waited: Duration) -> CatalogError {
    CatalogError::Unavailable(NotCommitted::NoLeader { waited_ms: millis(waited) }.into())
}

pub(super) fn unknown_outcome_error(waited: Duration) -> CatalogError {
    CatalogError::Unavailable(NotCommitted::OutcomeUnknown { waited_ms: millis(waited) }.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    fn response(status: StatusCode, body: &'static str) -> Response<Bytes> {
        let mut reply = Response::new(Bytes::from_static(body.as_bytes()));
        *reply.status_mut() = status;
        reply
    }

    #[test]
    fn a_refused_catalog_write_is_final_and_a_server_error_is_retryable() {
        let is_final = |status, body| {
            !matches!(refusal_error(&response(status, body), Duration::ZERO), CatalogError::Unavailable(_))
        };
        assert!(is_final(StatusCode::CONFLICT, "the check has too many bytes"));
        assert!(is_final(StatusCode::FORBIDDEN, "not your row"));
        let mut leaderless = response(StatusCode::INTERNAL_SERVER_ERROR, "No cluster leader");
        leaderless.headers_mut().insert("x-konsul-reason", HeaderValue::from_static("no-leader"));
        assert!(matches!(refusal_error(&leaderless, Duration::ZERO), CatalogError::Unavailable(_)));
        assert!(!is_final(StatusCode::GATEWAY_TIMEOUT, "outcome unknown"));
        assert!(!is_final(StatusCode::SERVICE_UNAVAILABLE, "stopping"));
    }

    #[test]
    fn a_refusal_names_the_missing_permission() {
        let mut denied = response(StatusCode::FORBIDDEN, "not this service");
        let missing_permission = |reply: &Response<Bytes>| match refusal_error(reply, Duration::ZERO) {
            CatalogError::PermissionDenied { text, missing_permission, .. } if text == "not this service" => {
                missing_permission
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(missing_permission(&denied), None);
        denied.headers_mut().insert("x-konsul-missing", HeaderValue::from_static("service:write db"));
        assert_eq!(missing_permission(&denied).as_deref(), Some("service:write db"));
    }
}
