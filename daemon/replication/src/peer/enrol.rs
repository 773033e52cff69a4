//! The request of a host that is not a member: one connection, one request, one response.
//!
//! The request is created after the TLS handshake, because its proof is bound to this connection (by the TLS exporter): the
//! same bytes are worthless on another connection. This module does not interpret request and answer.

use super::frame::{self, FrameError};
use super::handshake::{ConnectError, connect};
use super::protocol::{FrameKind, HANDSHAKE_TIMEOUT};
use super::stream::connect_to_join;
use crate::tls::{CertIdentity, JoinTrust, NODE_URI_PREFIX, TlsCredentials};
use bytes::Bytes;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Longest request: a certificate signing request and a few names.
const REQUEST_BYTES_MAX: usize = 8 << 10;
/// Longest frame with a request: it adds a kind and an id.
pub(super) const REQUEST_FRAME_BYTES_MAX: usize = REQUEST_BYTES_MAX + 11;
/// Longest response: a few certificates and addresses.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const TCP_TIMEOUT: Duration = Duration::from_secs(30);

/// A request that got no response.
#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    /// Nothing was sent.
    #[error("not connected")]
    Connect(#[source] ConnectError),
    /// Nothing was sent, because the server is not one that the token trusts.
    #[error(
        "{address} could not prove that it belongs to the cluster of the token; is the address correct, and is the \
         token current?"
    )]
    UntrustedServer {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    /// Nothing was sent, and another attempt would not help.
    #[error("{address} is not accepted: {why}")]
    WrongServer { address: SocketAddr, why: String },
    #[error("the request of {bytes} bytes is longer than the {REQUEST_BYTES_MAX} allowed")]
    RequestTooLong { bytes: usize },
    #[error("send the request to {address}")]
    Send {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("receive the response from {address}")]
    Receive {
        address: SocketAddr,
        #[source]
        source: FrameError,
    },
    #[error("{address} answered with a {found}")]
    UnexpectedFrame { address: SocketAddr, found: String },
    #[error("{address} did not answer within {waited_ms} ms")]
    TimedOut { address: SocketAddr, waited_ms: u128 },
}

/// A response, and the connection that it came over.
#[derive(Debug, Clone)]
pub struct EnrolResponse {
    pub payload: Bytes,
    /// The exporter of the connection. Proofs in the response are bound to it.
    pub tls_exporter: [u8; 32],
    /// Identity in the server's certificate. It is verified if a CA was pinned, and only claimed otherwise.
    pub server_identity: Option<CertIdentity>,
    pub address: SocketAddr,
}

/// Returns the identity in the certificate that the server at `address` (`host:port`) shows to a client without a certificate;
/// `None`: it names no node. The identity is not verified.
pub async fn fetch_server_identity(address: &str, limit: Duration) -> Result<Option<CertIdentity>, EnrolError> {
    let start = Instant::now();
    let (stream, address) = connect(address, TCP_TIMEOUT).await.map_err(EnrolError::Connect)?;
    let secured = timeout_at(start + limit, connect_to_join(address, stream, &JoinTrust::BootstrapSecret, None)).await;
    let secured = secured.map_err(|_| EnrolError::TimedOut { address, waited_ms: start.elapsed().as_millis() })?;
    let (mut wire, _exporter) = secured.map_err(|source| EnrolError::UntrustedServer { address, source })?;
    let shown = wire.cert_identity.take();
    wire.close().await.map_err(|source| EnrolError::Send { address, source })?;
    Ok(shown)
}

/// How the two ends of a request identify themselves.
#[derive(Debug, Clone, Copy)]
pub struct EnrolParties<'a> {
    pub trust: &'a JoinTrust,
    /// The certificate of this host, if it brings one.
    pub files: Option<&'a TlsCredentials>,
    /// The name that the server must have; `None`: any.
    pub server_name: Option<&'a str>,
}

impl<'a> From<&'a JoinTrust> for EnrolParties<'a> {
    fn from(trust: &'a JoinTrust) -> EnrolParties<'a> {
        EnrolParties { trust, files: None, server_name: None }
    }
}

/// Sends a request to the node at `address` (`host:port`). `build_request` creates it from the connection's exporter.
pub async fn enrol(
    address: &str,
    parties: impl Into<EnrolParties<'_>>,
    build_request: impl FnOnce(&[u8; 32]) -> Vec<u8>,
    limit: Duration,
) -> Result<EnrolResponse, EnrolError> {
    let start = Instant::now();
    let (stream, address) = connect(address, TCP_TIMEOUT).await.map_err(EnrolError::Connect)?;
    let timed_out = |_| EnrolError::TimedOut { address, waited_ms: start.elapsed().as_millis() };
    let EnrolParties { trust, files, server_name } = parties.into();
    let secured =
        timeout(HANDSHAKE_TIMEOUT, connect_to_join(address, stream, trust, files)).await.map_err(timed_out)?;
    let (mut wire, tls_exporter) = secured.map_err(|source| match source.kind() {
        io::ErrorKind::PermissionDenied => EnrolError::WrongServer { address, why: source.to_string() },
        _ => EnrolError::UntrustedServer { address, source },
    })?;
    let found = wire.cert_identity.as_ref().map_or("", |identity| &identity.name);
    if let Some(expected) = server_name.filter(|expected| *expected != found) {
        let why = match found {
            "" => format!("its certificate lacks the URI {NODE_URI_PREFIX}{expected}, which an invitation needs"),
            found => format!("its certificate is for {found:?}, not {expected:?}"),
        };
        return Err(EnrolError::WrongServer { address, why });
    }
    let request = build_request(&tls_exporter);
    if request.len() > REQUEST_BYTES_MAX {
        return Err(EnrolError::RequestTooLong { bytes: request.len() });
    }
    let mut out = Vec::new();
    frame::encode_into(&mut out, FrameKind::Enrol, 1, |out| out.extend_from_slice(&request))
        .expect("far shorter than a frame");
    wire.set_frame_bytes_max(RESPONSE_BYTES_MAX);
    let deadline = start + limit;
    let sent = timeout_at(deadline, wire.send(&out)).await.map_err(timed_out)?;
    sent.map_err(|source| EnrolError::Send { address, source })?;
    let response = timeout_at(deadline, wire.next()).await.map_err(timed_out)?;
    let response = response.map_err(|source| EnrolError::Receive { address, source })?;
    match response.kind {
        FrameKind::Response => {
            Ok(EnrolResponse { payload: response.payload, tls_exporter, server_identity: wire.cert_identity, address })
        }
        other => Err(EnrolError::UnexpectedFrame { address, found: format!("{other:?}") }),
    }
}
