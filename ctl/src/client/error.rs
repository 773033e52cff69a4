//! Errors of requests: no response, or a response that the caller cannot use.

use crate::client::{
    profile,
    server::{AddressOrigin, ServerAddress},
};
use hyper::{Method, StatusCode};
use konsul_api::error_reason::{ErrorReason, from_message};
use std::{fmt, io, path::PathBuf, time::Duration};

/// A request to a server, as errors name it.
#[derive(Debug, Clone)]
pub(crate) struct RequestInfo {
    pub(crate) server: ServerAddress,
    pub(crate) method: Method,
    /// The path without the query, whose parameters mean nothing to users of the command line.
    pub(crate) path: String,
}

impl fmt::Display for RequestInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

/// The reason why a request has no response, or an unusable one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// No server accepted a connection.
    #[error("cannot reach {}; {}", format_connect_failures(.0), unreachable_remedy(.0))]
    Unreachable(Vec<(ServerAddress, String)>),
    /// The request's body could not be read.
    #[error("read {path}")]
    PayloadUnreadable {
        /// The path of the file.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The request could not be built.
    #[error("build the request {call}")]
    InvalidRequest {
        call: RequestInfo,
        #[source]
        source: hyper::http::Error,
    },
    /// The server did not answer in time.
    #[error("{} did not answer {call} within {waited:?}{}", .call.server, unknown_outcome_suffix(.call))]
    Timeout { call: RequestInfo, waited: Duration },
    /// The connection broke.
    #[error("the connection to {} broke during {call}: {reason}{}{}", .call.server, unknown_outcome_suffix(.call), connection_hint_suffix(.call, .reason))]
    ConnectionLost { call: RequestInfo, reason: String },
    /// The server refused the request, or failed. Its message has the cause and the next step, so it comes first.
    #[error("{}", describe_error_status(.call, *.status, .text))]
    ErrorStatus { call: RequestInfo, status: StatusCode, reason: Option<ErrorReason>, text: String },
    /// The response does not have the form that the API specifies.
    #[error("{} sent an unexpected response to {call}; is that a Konsul server?", .call.server)]
    Decode {
        call: RequestInfo,
        #[source]
        source: serde_json::Error,
    },
    /// The response omits entries that the client's token may not read.
    #[error(
        "{} returned an incomplete response to {}, because this token may not read everything; set KONSUL_HTTP_TOKEN \
         to a token with more permissions",
        .0.server, .0.path
    )]
    AclFiltered(RequestInfo),
    /// The server is a Consul agent and does not support Konsul's own API.
    #[error("{server} is a Consul agent, not Konsul ({address_source}){}", withheld_write_suffix(*.is_write_withheld))]
    ServerIsConsul {
        server: ServerAddress,
        address_source: AddressOrigin,
        /// Whether a write was refused and therefore not sent.
        is_write_withheld: bool,
    },
}

impl ClientError {
    /// Returns the status of the response, if there was one.
    pub(crate) fn status(&self) -> Option<u16> {
        self.status_and_text().map(|(status, _)| status.as_u16())
    }

    /// Returns whether no server answered, so that another request would only wait again.
    pub(crate) fn is_unresponsive(&self) -> bool {
        matches!(self, Self::Unreachable(_) | Self::Timeout { .. } | Self::ConnectionLost { .. })
    }

    /// Returns whether a retry may succeed soon: no server was reached, or the cluster has no leader at the moment.
    pub(super) fn is_transient(&self) -> bool {
        self.is_unresponsive() || self.status().is_some_and(|status| status == 429 || status >= 500)
    }

    /// Returns why the server has refused the request, if it has named a reason that this version knows.
    pub(crate) fn reason(&self) -> Option<ErrorReason> {
        let Self::ErrorStatus { reason, .. } = self else { return None };
        *reason
    }

    /// Returns whether the answering node reached no leader.
    pub(crate) fn is_leaderless(&self) -> bool {
        matches!(self.reason(), Some(ErrorReason::NoLeader | ErrorReason::AgentCutOff))
    }

    /// Returns whether the server reported that it has no leader, and nothing else.
    pub(crate) fn only_says_no_leader(&self) -> bool {
        self.status_and_text().is_some_and(|(_, text)| from_message::only_reports_missing_leader(text))
    }

    /// Returns whether an agent reports that no server answers it. The cluster may well have a leader.
    pub(crate) fn is_cut_off_agent(&self) -> bool {
        self.reason() == Some(ErrorReason::AgentCutOff)
    }

    /// Returns whether a node cannot form or join a cluster yet, because it has only just started.
    pub(crate) fn is_starting(&self) -> bool {
        self.reason() == Some(ErrorReason::Starting)
    }

    /// Returns whether Consul lacks the feature that the request is about.
    pub(crate) fn is_unsupported_by_consul(&self) -> bool {
        self.status_and_text().is_some_and(|(_, text)| from_message::consul_lacks_feature(text))
    }

    fn status_and_text(&self) -> Option<(StatusCode, &str)> {
        let Self::ErrorStatus { status, text, .. } = self else { return None };
        Some((*status, text))
    }

    /// Returns whether a missing leader may be the reason although no response says so. The client may time out before the server answers,
    /// and a server may only report that it could not reach the former leader.
    pub(crate) fn may_be_leaderless(&self) -> bool {
        matches!(self, Self::Timeout { .. })
            || self.status_and_text().is_some_and(|(status, _)| status.is_server_error())
    }
}

pub(crate) fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(ClientError::is_transient)
}

fn format_connect_failures(attempts: &[(ServerAddress, String)]) -> String {
    attempts.iter().map(|(server, reason)| format!("{server}: {reason}")).collect::<Vec<_>>().join(", ")
}

fn unreachable_remedy(attempts: &[(ServerAddress, String)]) -> String {
    if let Some(correction) = attempts.iter().find_map(|(server, _)| server.correction_hint()) {
        return correction;
    }
    // `--server` would not help the user of a profile, because it also replaces the CA and the token.
    match profile::active() {
        Some(profile) if attempts.iter().any(|(server, _)| server.is_in_profile()) => {
            format!("if the servers have new addresses, update the line `servers` in {}", profile.path.display())
        }
        Some(_) | None => "is konsuld running there? try `konsulctl --server URL …`".to_owned(),
    }
}

fn connection_hint_suffix(call: &RequestInfo, reason: &str) -> String {
    // A port for TLS responds to plain HTTP with an alert.
    let may_be_tls =
        matches!(call.server, ServerAddress::Tcp { tls: false, .. }) && reason.contains("invalid HTTP version");
    match call.server.correction_hint() {
        Some(hint) => format!("; {hint}"),
        None if may_be_tls => {
            format!("; if this port uses TLS, set KONSUL_HTTP_ADDR=https://{}", call.server.authority())
        }
        None => String::new(),
    }
}

fn withheld_write_suffix(is_refused: bool) -> &'static str {
    if is_refused {
        "; nothing was written: specify a Konsul server with --server, or confirm this one in the same way"
    } else {
        ""
    }
}

fn unknown_outcome_suffix(call: &RequestInfo) -> &'static str {
    if call.method == Method::GET {
        ""
    } else {
        "; the outcome is unknown: check the current state before you repeat it"
    }
}

fn describe_error_status(call: &RequestInfo, status: StatusCode, text: &str) -> String {
    let exchange = format!("{} answered {status} to {call}", call.server);
    if text.is_empty() { exchange } else { format!("{text} ({exchange})") }
}

/// Describes a failed connection, without the error number of the operating system.
pub(super) fn io_reason(e: &io::Error) -> String {
    match e.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::ConnectionReset => "connection reset".to_owned(),
        io::ErrorKind::HostUnreachable => "no route to host".to_owned(),
        io::ErrorKind::NotFound => "there is no such socket".to_owned(),
        // Only a socket in the file system returns this error, never a connection to a host.
        io::ErrorKind::PermissionDenied => {
            "permission denied: only root and the group konsul may use this socket".to_owned()
        }
        io::ErrorKind::NetworkUnreachable => "network unreachable".to_owned(),
        _ => {
            let text = e.to_string();
            // The prefix comes from getaddrinfo: "failed to lookup address information: Name or service not known".
            match text.strip_prefix("failed to lookup address information: ") {
                Some(why) => format!("this host name cannot be resolved ({}); check its spelling", why.to_lowercase()),
                None => text,
            }
        }
    }
}
