//! Asks a node for its epoch and the end of its log. The handshake between members has both.

use konsul_api::error::root_cause_text;
use konsul_api::recover::{LogPosition, SurveyReply};
use konsul_replication::peer::{CallError, ConnectError, HandshakeError, NotSentReason, Pool, RefusedCode};
use konsul_replication::raft::probe_member;
use rustls::{AlertDescription, CertificateError};
use std::error::Error;
use std::io;
use std::time::Duration;

/// Time limit for a member whose host accepts the connection. A host that is off costs one second.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(6);

/// Returns the reply of the node at this address.
pub(super) async fn probe(pool: &Pool, address: &str) -> SurveyReply {
    let disk = match probe_member(pool, address, RESPONSE_TIMEOUT).await {
        Ok(peer) => peer.greeting.sender_disk,
        Err(error) => return reply_from_error(&error),
    };
    let Some(disk) = disk else { return SurveyReply::Silent("it does not report the end of its log".to_owned()) };
    let term = disk.last_log_id.map_or(0, |last| last.committed_leader_id().term);
    SurveyReply::Runs(LogPosition { term, index: disk.last_log_id.map_or(0, |last| last.index) })
}

/// Returns what a failed request shows about the member. `Silent` and `Unreachable` give no sign of a running member, and differ in whether
/// its host may be up. All other replies show that a node runs there.
fn reply_from_error(error: &CallError) -> SurveyReply {
    if let Some(reply) = reply_from_tls_error(error) {
        return reply;
    }
    let why = root_cause_text(error);
    let CallError::NotSent { reason: NotSentReason::Connect(cause), .. } = error else {
        return SurveyReply::Silent(why);
    };
    match cause.as_ref() {
        ConnectError::Handshake { source: HandshakeError::RefusedByPeer { code, .. }, .. } => match code {
            RefusedCode::ClientEpochOutdated | RefusedCode::ConflictingEpochs => SurveyReply::NewerEpoch,
            RefusedCode::ServerEpochOutdated => SurveyReply::OlderEpoch,
            RefusedCode::NodeIdRetired => SurveyReply::Removed,
            RefusedCode::WrongCluster | RefusedCode::ServerNotMember | RefusedCode::SameIdentity => {
                SurveyReply::Silent(why)
            }
            RefusedCode::NoCommonVersion
            | RefusedCode::WrongNodeId
            | RefusedCode::WrongName
            | RefusedCode::Malformed
            | RefusedCode::Other(_) => SurveyReply::HandshakeFailed(why),
        },
        ConnectError::Tls { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
            SurveyReply::HandshakeFailed(why)
        }
        ConnectError::PeerTooOld { .. } => SurveyReply::HandshakeFailed(why),
        ConnectError::Connect { source, .. } if source.kind() == io::ErrorKind::ConnectionRefused => {
            SurveyReply::Silent(why)
        }
        ConnectError::Connect { .. }
        | ConnectError::ConnectTimedOut { .. }
        | ConnectError::DnsLookup { .. }
        | ConnectError::NoAddress { .. } => SurveyReply::Unreachable(why),
        ConnectError::Handshake { .. }
        | ConnectError::HandshakeTimedOut { .. }
        | ConnectError::Tls { .. }
        | ConnectError::DiskRolledBack { .. }
        | ConnectError::SelfConnect { .. }
        | ConnectError::NotMember
        | ConnectError::Stopping => SurveyReply::Silent(why),
    }
}

/// Searches `error` and its sources for a TLS error, and converts that to a reply; `None`: there is none. A TLS error proves that a node
/// runs at the address, whichever side has refused the other.
fn reply_from_tls_error(error: &(dyn Error + 'static)) -> Option<SurveyReply> {
    let tls_error =
        error.downcast_ref::<io::Error>().and_then(io::Error::get_ref).and_then(|inner| inner.downcast_ref());
    match tls_error {
        Some(
            rustls::Error::AlertReceived(AlertDescription::CertificateExpired)
            | rustls::Error::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. }),
        ) => Some(SurveyReply::Expired),
        Some(other) => Some(SurveyReply::HandshakeFailed(other.to_string())),
        None => reply_from_tls_error(error.source()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("connect")]
    struct WrappingError(#[source] io::Error);

    #[test]
    fn any_tls_error_in_the_error_chain_shows_a_running_node() {
        let table = [
            (rustls::Error::AlertReceived(AlertDescription::CertificateExpired), true),
            (rustls::Error::InvalidCertificate(CertificateError::Expired), true),
            (rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer), false),
            (rustls::Error::AlertReceived(AlertDescription::UnknownCA), false),
        ];
        for (cause, is_expired) in table {
            let error = WrappingError(io::Error::other(cause));
            let reply = reply_from_tls_error(&error).unwrap();
            assert_eq!(reply == SurveyReply::Expired, is_expired, "{error:?}");
        }
        assert_eq!(reply_from_tls_error(&WrappingError(io::ErrorKind::UnexpectedEof.into())), None);
    }
}
