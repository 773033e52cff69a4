//! Asks a node for its epoch and the end of its log. The handshake between members has both.

use crate::peer::{CallError, ConnectError, HandshakeError, NotSentReason, Pool, RefusedCode};
use crate::raft::probe_member;
use konsul_api::error::root_cause_text;
use konsul_api::recover::{LogPosition, SurveyReply};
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

/// Returns what a failed request shows about the member.
fn reply_from_error(error: &CallError) -> SurveyReply {
    if is_certificate_expired(error) {
        return SurveyReply::Expired;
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
            _not_this_member => SurveyReply::Silent(why),
        },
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

/// Returns whether either side has refused the connection because of an expired certificate.
fn is_certificate_expired(error: &(dyn Error + 'static)) -> bool {
    let of_tls = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref).and_then(|inner| inner.downcast_ref());
    match of_tls {
        Some(rustls::Error::AlertReceived(alert)) => *alert == AlertDescription::CertificateExpired,
        Some(rustls::Error::InvalidCertificate(why)) => {
            matches!(why, CertificateError::Expired | CertificateError::ExpiredContext { .. })
        }
        Some(_) | None => error.source().is_some_and(is_certificate_expired),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("connect")]
    struct WrappingError(#[source] io::Error);

    #[test]
    fn an_expired_certificate_of_either_peer_is_detected_in_the_error_chain() {
        let table = [
            (rustls::Error::AlertReceived(AlertDescription::CertificateExpired), true),
            (rustls::Error::InvalidCertificate(CertificateError::Expired), true),
            (rustls::Error::AlertReceived(AlertDescription::UnknownCA), false),
        ];
        for (cause, expected) in table {
            let error = WrappingError(io::Error::other(cause));
            assert_eq!(is_certificate_expired(&error), expected, "{error:?}");
        }
    }
}
