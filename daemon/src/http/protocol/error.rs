//! The errors of the API: for each its status code, its reason for programs, the text for the client, and the text for the log.
//!
//! Consul returns 500 and plain text for nearly all errors, and clients match on the texts. So errors of Consul's endpoints have
//! exactly Consul's texts (recorded pairs in `tests/wire`). Konsul's own endpoints return JSON and accurate status codes.

use crate::acl::{AccessError, Denied};
use crate::checks::CatalogError;
use crate::go_format::object::JsonError;
use crate::http::limits::MemoryFull;
use crate::http::protocol::body::Body;
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::reason::{self, reason_of};
use crate::http::protocol::request_body::RequestBodyError;
use crate::link::{LinkDown, RouteError};
use hyper::header::{ALLOW, CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use hyper::{Response, StatusCode};
use konsul_api::cluster::ErrorResponse;
use konsul_api::error::error_and_causes;
use konsul_api::error_reason::ErrorReason;
use konsul_api::link::LinkState;
use konsul_replication::raft::{CompareError, MembershipError, NotCommitted, ProposeError, ReadError, TransferError};
use konsul_replication::telemetry::chain;
use konsul_state::{DecodeError, NotApplied};
use std::borrow::Cow;
use std::error::Error;
use std::io;
use tokio::task::JoinError;

/// The status codes of responses that are not errors.
pub(crate) mod status {
    use hyper::StatusCode;

    pub(crate) const OK: StatusCode = StatusCode::OK;
    /// The client has the newest data already.
    pub(crate) const STATUS_UNCHANGED: StatusCode = StatusCode::NO_CONTENT;
    /// The object does not exist. The headers still contain the index to wait for.
    pub(crate) const STATUS_ABSENT: StatusCode = StatusCode::NOT_FOUND;
    /// The cluster does not know the key of an agent or a link.
    pub(crate) const KEY_UNKNOWN: StatusCode = StatusCode::GONE;
    /// A transaction or atomic batch was rolled back.
    pub(crate) const STATUS_ROLLED_BACK: StatusCode = StatusCode::CONFLICT;
    /// The cluster is unhealthy, and an operator has to act.
    pub(crate) const STATUS_UNHEALTHY: StatusCode = StatusCode::TOO_MANY_REQUESTS;
    /// A linked datacenter has refused a request at one of its limits.
    pub(crate) const OVER_LIMIT: StatusCode = StatusCode::TOO_MANY_REQUESTS;
    pub(crate) const STATUS_NOT_READY: StatusCode = StatusCode::SERVICE_UNAVAILABLE;
    /// Redirects to the cleaned path.
    pub(crate) const REDIRECT_TO_CLEAN_PATH: StatusCode = StatusCode::MOVED_PERMANENTLY;
    /// Redirects a browser to the web page.
    pub(crate) const REDIRECT_TO_UI: StatusCode = StatusCode::FOUND;
    /// Redirects the same request, including its body, to the leader.
    pub(crate) const REDIRECT_TO_LEADER: StatusCode = StatusCode::TEMPORARY_REDIRECT;
}

/// The result of a request's handler.
pub(crate) type ApiResult = Result<Response<Body>, ApiError>;

/// How long a login counts towards the limit on logins with the same signed token.
const LOGIN_LIMIT_WINDOW_S: u32 = 6;

/// The reason why a request failed. `Display` is the text for the client; if it is empty, the response has no body.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// An error that has only a status and a text, and perhaps a reason.
    #[error("{text}")]
    StatusAndText { status: StatusCode, text: Cow<'static, str>, reason: Option<ErrorReason> },
    #[error("Konsul has no such route; its page on compatibility lists the parts of Consul's API that it lacks")]
    UnknownPath,
    #[error("")]
    BadPath,
    #[error("")]
    BadQuery,
    #[error("method {method} not allowed")]
    MethodNotAllowed { method: String, allowed_methods: String },
    /// Returned by the endpoints of access control while it is off.
    #[error("ACL support disabled")]
    AclsDisabled,
    /// The token was deleted, has expired, or never existed.
    #[error("ACL not found")]
    UnknownToken,
    /// The client lacks a permission. The text and a header name it.
    #[error(transparent)]
    Denied(#[from] Denied),
    /// A server refuses the request of an agent. If a permission is missing, a header names it.
    #[error("{text}")]
    DeniedByServer { text: String, missing_permission: Option<String>, reason: Option<ErrorReason> },
    #[error("this node is not the leader; send the request to {leader} at {url}")]
    NotLeader { leader: String, url: String },
    /// The client is an agent that the cluster does not know.
    #[error("this host is not in the cluster, or it was removed; join it with a new token")]
    UnknownAgent,
    /// An agent reaches none of its servers.
    #[error("{}: {why}", NO_LEADER_MESSAGE)]
    NoServerReachable { why: String },
    /// No leader takes a change of this host's services, and the host cannot store it for later.
    #[error("{}: {why}", NO_LEADER_MESSAGE)]
    NotQueued { why: String },
    /// A linked datacenter does not take requests.
    #[error(transparent)]
    LinkDown(#[from] LinkDown),
    #[error("read the request body")]
    ReadBody {
        #[source]
        source: hyper::Error,
    },
    #[error("{operation} in {dir}")]
    TempFileIo {
        operation: &'static str,
        dir: String,
        #[source]
        source: io::Error,
    },
    #[error("the response does not match the request; this is a bug in Konsul")]
    Unexpected { what: String },
    #[error("{}", read_error_text(.0))]
    Read(#[from] ReadError),
    #[error("{}", propose_error_text(.0))]
    Propose(#[from] NotCommitted),
    #[error("{0}")]
    LeaderTransfer(TransferError),
    #[error("{0}")]
    Membership(#[from] MembershipError),
    #[error("{0}")]
    CompareStates(CompareError),
    #[error(
        "too many requests from {client}: {per_second} per second are allowed in the long run; retry in {wait_s} s and \
         send fewer requests, or ask the operator to raise `http.rate_per_client` or to add this network to \
         `http.rate_exempt`"
    )]
    RateLimited { client: String, per_second: u32, wait_s: u32 },
    #[error(
        "the body was not received in time: {received_bytes} bytes in {waited_s} s; send it faster, or raise \
         `http.transfer_timeout`"
    )]
    SlowBody { received_bytes: u64, waited_s: u64 },
    #[error(transparent)]
    MemoryFull(#[from] MemoryFull),
    #[error(
        "this signed token was already exchanged many times; reuse the access token, or retry in {} s",
        LOGIN_LIMIT_WINDOW_S
    )]
    TooManyLogins,
    #[error(
        "{waiting} blocking queries are already waiting, which is the limit of {max}; retry later, or raise \
         `http.watches_max`"
    )]
    TooManyBlockingQueries { waiting: usize, max: usize },
}

/// Every Consul client knows this text. An error may give a reason behind it.
const NO_LEADER_MESSAGE: &str = "No cluster leader";

fn read_error_text(error: &ReadError) -> String {
    if let ReadError::NoLeader { .. } = error { NO_LEADER_MESSAGE.to_owned() } else { error.to_string() }
}

fn propose_error_text(error: &NotCommitted) -> String {
    if let NotCommitted::NoLeader { .. } = error { NO_LEADER_MESSAGE.to_owned() } else { error.to_string() }
}

/// A task has panicked.
impl From<JoinError> for ApiError {
    fn from(error: JoinError) -> ApiError {
        ApiError::Unexpected { what: error.to_string() }
    }
}

impl From<RequestBodyError> for ApiError {
    fn from(error: RequestBodyError) -> ApiError {
        match error {
            RequestBodyError::Receive(source) => ApiError::ReadBody { source },
            RequestBodyError::GivenUp => ApiError::given_up(),
        }
    }
}

/// A row of the state is damaged.
impl From<DecodeError> for ApiError {
    fn from(error: DecodeError) -> ApiError {
        ApiError::Unexpected { what: error.to_string() }
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> ApiError {
        match error {
            ProposeError::NotCommitted(error) => error.into(),
            ProposeError::NotApplied(NotApplied::UnexpectedOutcome(outcome)) => {
                ApiError::Unexpected { what: format!("outcome {outcome:?}") }
            }
            ProposeError::NotApplied(refusal) => {
                ApiError::refused_with_500(refusal.to_string()).with_reason(reason::reason_of_refusal(&refusal))
            }
        }
    }
}

impl From<CatalogError> for ApiError {
    fn from(error: CatalogError) -> ApiError {
        let failed = match error {
            CatalogError::Refused(refused) => return ProposeError::NotApplied(refused).into(),
            CatalogError::PermissionDenied { text, missing_permission, reason } => {
                return ApiError::DeniedByServer { text, missing_permission, reason };
            }
            CatalogError::Unavailable(failed) => failed,
        };
        // Clients get the same response as for requests that use the log without the agent.
        match failed.downcast::<ReadError>() {
            Ok(error) => ApiError::Read(*error),
            Err(failed) => match failed.downcast::<NotCommitted>() {
                Ok(error) => ApiError::Propose(*error),
                Err(other) => ApiError::Unexpected { what: other.to_string() },
            },
        }
    }
}

/// The body of a request has the wrong form. Consul's clients know this text.
impl From<JsonError> for ApiError {
    fn from(wrong: JsonError) -> ApiError {
        ApiError::bad_request(format!("Request decode failed: {wrong}"))
    }
}

impl From<AccessError> for ApiError {
    fn from(error: AccessError) -> ApiError {
        match error {
            AccessError::UnknownToken => ApiError::UnknownToken,
            AccessError::State(source) => source.into(),
        }
    }
}

impl From<RouteError> for ApiError {
    fn from(error: RouteError) -> ApiError {
        match error {
            RouteError::NotLinked => ApiError::refused_with_500(error.to_string()),
            RouteError::Access(error) => error.into(),
            RouteError::TooManyRules => ApiError::too_large(error.to_string()),
        }
    }
}

impl From<konsul_state::StateError> for ApiError {
    fn from(source: konsul_state::StateError) -> ApiError {
        ApiError::Read(ReadError::StateUnreadable { source })
    }
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::StatusAndText { status, text: text.into(), reason: None }
    }

    pub(crate) fn bad_request(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::BAD_REQUEST, text)
    }

    /// A semantic error of Consul's endpoints: 500, regardless of the cause.
    pub(crate) fn refused_with_500(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    pub(crate) fn forbidden(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::FORBIDDEN, text)
    }

    pub(crate) fn not_found(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::NOT_FOUND, text)
    }

    pub(crate) fn conflict(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::CONFLICT, text)
    }

    pub(crate) fn too_large(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    pub(crate) fn too_many_requests(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, text)
    }

    pub(crate) fn timed_out(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::GATEWAY_TIMEOUT, text)
    }

    /// Returned for a write that has waited, and whose client has closed its side. That client may still read the response.
    pub(crate) fn given_up() -> ApiError {
        let text = "the write was not processed, because it had to wait and the client has closed its side of the \
                    connection; send it again, and keep the connection open";
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// The node is in no cluster yet, or not connected to it, so it can answer hardly any request.
    pub(crate) fn no_cluster(text: impl Into<Cow<'static, str>>) -> ApiError {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// Returned for work that this node does not begin because it is stopping.
    pub(crate) fn stopping() -> ApiError {
        ApiError::Read(ReadError::Stopping)
    }

    /// Converts the error of a request that returns 409 if the state machine refuses its command.
    pub(crate) fn conflict_if_refused(error: impl Into<ApiError>) -> ApiError {
        match error.into() {
            ApiError::StatusAndText { status: StatusCode::INTERNAL_SERVER_ERROR, text, reason } => {
                ApiError::conflict(text).with_reason(reason)
            }
            other => other,
        }
    }

    /// Sets the reason of an error that was made from a text. The reason of any other error follows from its variant.
    pub(crate) fn with_reason(mut self, known: Option<ErrorReason>) -> ApiError {
        if let ApiError::StatusAndText { reason, .. } | ApiError::DeniedByServer { reason, .. } = &mut self {
            *reason = known;
        }
        self
    }

    /// Takes over the reason of the error whose text this one repeats, or of one of its causes.
    pub(crate) fn with_reason_of(self, original: &(dyn Error + 'static)) -> ApiError {
        let reason = error_and_causes(original).find_map(|error| match error.downcast_ref::<ApiError>() {
            Some(error) => error.reason(),
            None => reason_of(error),
        });
        self.with_reason(reason)
    }

    /// Adds the headers with the reason and the missing permission.
    pub(crate) fn add_reason_headers(&self, headers: &mut hyper::HeaderMap) {
        reason::add_header(headers, self.reason());
        if let ApiError::Denied(denied) = self {
            headers.insert(name::MISSING_PERMISSION, headers::text_value(&denied.missing.to_string()));
        }
        if let ApiError::DeniedByServer { missing_permission: Some(missing), .. } = self {
            headers.insert(name::MISSING_PERMISSION, headers::text_value(missing));
        }
    }

    /// Returns the reason by which programs decide.
    fn reason(&self) -> Option<ErrorReason> {
        match self {
            ApiError::StatusAndText { reason, .. } | ApiError::DeniedByServer { reason, .. } => *reason,
            ApiError::UnknownToken => Some(ErrorReason::UnknownToken),
            ApiError::NoServerReachable { .. } => Some(ErrorReason::AgentCutOff),
            ApiError::NotQueued { .. } => Some(ErrorReason::NoLeader),
            ApiError::LinkDown(_) => Some(ErrorReason::LinkDown),
            ApiError::Denied(error) => reason_of(error),
            ApiError::Read(error) => reason_of(error),
            ApiError::Propose(error) => reason_of(error),
            ApiError::LeaderTransfer(error) => reason_of(error),
            ApiError::Membership(error) => reason_of(error),
            ApiError::CompareStates(error) => reason_of(error),
            ApiError::UnknownPath
            | ApiError::BadPath
            | ApiError::BadQuery
            | ApiError::MethodNotAllowed { .. }
            | ApiError::AclsDisabled
            | ApiError::NotLeader { .. }
            | ApiError::UnknownAgent
            | ApiError::ReadBody { .. }
            | ApiError::TempFileIo { .. }
            | ApiError::Unexpected { .. }
            | ApiError::RateLimited { .. }
            | ApiError::SlowBody { .. }
            | ApiError::MemoryFull(_)
            | ApiError::TooManyLogins
            | ApiError::TooManyBlockingQueries { .. } => None,
        }
    }

    /// Returns whether the same change may succeed later, because no server has refused it. If the outcome is unknown, it was perhaps made.
    pub(crate) fn may_succeed_later(&self) -> bool {
        self.status() == StatusCode::GATEWAY_TIMEOUT || self.lacks_leader()
    }

    /// Returns whether the token of the client is the cause.
    pub(crate) fn is_forbidden(&self) -> bool {
        self.status() == StatusCode::FORBIDDEN
    }

    /// Returns whether the cause is the present condition of this node, such as overload or a stop, and not the request.
    pub(crate) fn is_unavailable(&self) -> bool {
        [StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS].contains(&self.status())
    }

    /// Returns whether there was no leader, or an agent did not reach one.
    pub(crate) fn lacks_leader(&self) -> bool {
        matches!(self, ApiError::Read(ReadError::NoLeader { .. }) | ApiError::Propose(NotCommitted::NoLeader { .. }))
    }

    /// Returns whether this node did not begin the request, and another one may process it.
    fn may_retry_on_other_node(&self) -> bool {
        matches!(
            self,
            ApiError::Read(
                ReadError::Stopping | ReadError::AwaitingSnapshot | ReadError::Outpaced | ReadError::Fenced { .. }
            ) | ApiError::Propose(NotCommitted::Stopping)
        )
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            ApiError::StatusAndText { status, .. } => *status,
            ApiError::UnknownPath => StatusCode::NOT_FOUND,
            ApiError::BadPath | ApiError::ReadBody { .. } => StatusCode::BAD_REQUEST,
            ApiError::MethodNotAllowed { .. } => StatusCode::METHOD_NOT_ALLOWED,
            ApiError::BadQuery
            | ApiError::NoServerReachable { .. }
            | ApiError::NotQueued { .. }
            | ApiError::TempFileIo { .. }
            | ApiError::Unexpected { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            // After 403, agents drop their cached response.
            ApiError::LinkDown(LinkDown { state: LinkState::Removed, .. }) => StatusCode::FORBIDDEN,
            ApiError::LinkDown(_) => StatusCode::INTERNAL_SERVER_ERROR,
            ApiError::AclsDisabled => StatusCode::UNAUTHORIZED,
            ApiError::UnknownToken | ApiError::Denied(_) | ApiError::DeniedByServer { .. } => StatusCode::FORBIDDEN,
            ApiError::NotLeader { .. } => StatusCode::CONFLICT,
            ApiError::UnknownAgent => StatusCode::GONE,
            ApiError::Read(error) => match error {
                ReadError::NoLeader { .. } | ReadError::StateUnreadable { .. } => StatusCode::INTERNAL_SERVER_ERROR,
                ReadError::BehindLeader { .. }
                | ReadError::DiskFull { .. }
                | ReadError::AwaitingSnapshot
                | ReadError::Outpaced
                | ReadError::Stopping
                | ReadError::Fenced { .. } => StatusCode::SERVICE_UNAVAILABLE,
            },
            ApiError::Propose(error) => match error {
                NotCommitted::NoLeader { .. } => StatusCode::INTERNAL_SERVER_ERROR,
                NotCommitted::OutcomeUnknown { .. } => StatusCode::GATEWAY_TIMEOUT,
                NotCommitted::Busy { .. } => StatusCode::TOO_MANY_REQUESTS,
                NotCommitted::ReadOnly { .. } | NotCommitted::Stopping => StatusCode::SERVICE_UNAVAILABLE,
                NotCommitted::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            },
            ApiError::LeaderTransfer(error) => match error {
                TransferError::NoLeader => StatusCode::SERVICE_UNAVAILABLE,
                TransferError::NoSuchMember { .. } => StatusCode::NOT_FOUND,
                TransferError::TargetIsLearner { .. }
                | TransferError::AlreadyLeads { .. }
                | TransferError::NoOtherVoter
                | TransferError::TargetDiskFull { .. }
                | TransferError::TargetDiskStalled { .. }
                | TransferError::TargetUnhealthy { .. } => StatusCode::CONFLICT,
                TransferError::TimedOut { .. } => StatusCode::GATEWAY_TIMEOUT,
            },
            ApiError::Membership(error) => match error {
                MembershipError::NoLeader { .. } => StatusCode::SERVICE_UNAVAILABLE,
                MembershipError::NoSuchMember { .. } => StatusCode::NOT_FOUND,
                MembershipError::Refused { .. } => StatusCode::CONFLICT,
                MembershipError::OutcomeUnknown { .. } => StatusCode::GATEWAY_TIMEOUT,
                MembershipError::Failed { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            ApiError::CompareStates(error) => match error {
                CompareError::NoLeader => StatusCode::SERVICE_UNAVAILABLE,
                CompareError::WriteCheckPoint(_) | CompareError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
            },
            ApiError::TooManyBlockingQueries { .. }
            | ApiError::RateLimited { .. }
            | ApiError::TooManyLogins
            | ApiError::MemoryFull(_) => StatusCode::TOO_MANY_REQUESTS,
            ApiError::SlowBody { .. } => StatusCode::REQUEST_TIMEOUT,
        }
    }

    /// Returns the number of seconds after which a retry may succeed.
    fn retry_after_s(&self) -> Option<u32> {
        if let ApiError::Propose(NotCommitted::Busy { retry_after_s, .. }) = self {
            return Some(*retry_after_s);
        }
        if let ApiError::RateLimited { wait_s, .. } = self {
            return Some(*wait_s);
        }
        if let ApiError::TooManyLogins = self {
            return Some(LOGIN_LIMIT_WINDOW_S);
        }
        let is_brief_failure = matches!(
            self,
            ApiError::TooManyBlockingQueries { .. }
                | ApiError::MemoryFull(_)
                | ApiError::StatusAndText { status: StatusCode::SERVICE_UNAVAILABLE, .. }
        );
        (is_brief_failure || self.may_retry_on_other_node()).then_some(1)
    }

    /// Logs errors that an operator must look at, but not mistakes of a client or a missing leader.
    fn log_if_actionable(&self) {
        use ApiError::{Read, TempFileIo, Unexpected};
        if !matches!(self, TempFileIo { .. } | Unexpected { .. } | Read(ReadError::StateUnreadable { .. })) {
            return;
        }
        let mut text = chain(self);
        if let Unexpected { what } = self {
            text = format!("{text}: {what}");
        }
        tracing::error!(error = text, "request failed");
    }

    /// Returns the error response: JSON for Konsul's own endpoints, plain text as in Consul for the others.
    pub(crate) fn to_response(&self, json: bool) -> Response<Body> {
        self.log_if_actionable();
        let text = self.to_string();
        let (body, content_type) = if json {
            let body = serde_json::to_vec(&ErrorResponse { error: text }).expect("a string is JSON");
            (body, Some(value::MIME_JSON))
        } else {
            let content_type = (!text.is_empty()).then_some(value::MIME_TEXT);
            (text.into_bytes(), content_type)
        };
        let mut response = headers::response(self.status(), Body::from(body));
        let headers = response.headers_mut();
        if let Some(content_type) = content_type {
            headers.insert(CONTENT_TYPE, content_type);
        }
        self.add_reason_headers(headers);
        if let Some(seconds) = self.retry_after_s() {
            headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        if let ApiError::SlowBody { .. } | ApiError::StatusAndText { status: StatusCode::PAYLOAD_TOO_LARGE, .. } = self
        {
            // The rest of the body would be parsed as the next request.
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if self.may_retry_on_other_node() {
            headers.insert(name::REQUEST_UNPROCESSED, value::TRUE);
        }
        if let ApiError::MethodNotAllowed { allowed_methods, .. } = self {
            headers.insert(ALLOW, headers::text_value(allowed_methods));
        }
        if let ApiError::NotLeader { leader, url } = self {
            headers::add_leader(headers, leader, url);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_returns_504_and_a_missing_leader_returns_500_with_consuls_text() {
        let unknown = ApiError::from(NotCommitted::OutcomeUnknown { waited_ms: 5 });
        assert_eq!(unknown.status(), StatusCode::GATEWAY_TIMEOUT);
        assert!(unknown.to_string().contains("outcome unknown"));
        for error in [
            ApiError::from(NotCommitted::NoLeader { waited_ms: 7000 }),
            ApiError::from(ReadError::NoLeader { waited_ms: 7000 }),
        ] {
            assert_eq!(
                (error.status(), error.to_string()),
                (StatusCode::INTERNAL_SERVER_ERROR, NO_LEADER_MESSAGE.to_owned())
            );
        }
        let explained = ApiError::NoServerReachable { why: "no network".to_owned() };
        assert_eq!(explained.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(explained.to_string(), "No cluster leader: no network");
    }

    #[test]
    fn an_error_keeps_its_reason_when_it_becomes_a_text() {
        let header = |error: ApiError| error.to_response(false).headers().get(name::ERROR_REASON).cloned().unwrap();
        let no_leader = ProposeError::from(NotCommitted::NoLeader { waited_ms: 7000 });
        let wrapped = crate::issuer::IssuerError::Propose(no_leader);
        assert_eq!(header(ApiError::conflict(chain(&wrapped)).with_reason_of(&wrapped)), "no-leader");
        let too_old = NotApplied::VersionTooOld { current: 7, needed: 8 };
        assert_eq!(header(ApiError::conflict_if_refused(ProposeError::from(too_old))), "cluster-version-too-old");
    }

    #[test]
    fn an_overload_response_has_retry_after() {
        let busy = ApiError::from(NotCommitted::Busy { in_flight_bytes: 9, max_bytes: 8, retry_after_s: 3 });
        let response = busy.to_response(false);
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(response.headers()[RETRY_AFTER], "3");
    }

    #[test]
    fn konsul_endpoints_return_json_errors() {
        let response = ApiError::LeaderTransfer(TransferError::NoOtherVoter).to_response(true);
        assert_eq!(response.status(), StatusCode::CONFLICT);
        assert_eq!(response.headers()[CONTENT_TYPE], "application/json");
    }
}
