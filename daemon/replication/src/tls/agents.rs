//! TLS between a member and an agent. The host has a key that the cluster knows, and no certificate of a CA.
//!
//! The member accepts every key, and TLS proves that the client holds it. The caller decides by the hash of the key what the client may do,
//! so this protocol is of no use for anything that needs the certificate of a member.

use super::certificate::{CertInfo, NODE_URI_PREFIX, is_node_name};
use super::verify::JoinTrust;
use super::{TlsError, connect_with_alpn, join_client_builder};
use rcgen::{CertificateParams, DnType, KeyPair, SanType};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::ring::kx_group;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CommonState, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// The protocol of a connection between an agent and a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentProtocol {
    Http1,
    /// Since 0.5.0.
    Http2,
}

impl AgentProtocol {
    /// Returns its name for ALPN.
    pub const fn name(self) -> &'static [u8] {
        match self {
            AgentProtocol::Http1 => b"konsul-agent/1",
            AgentProtocol::Http2 => b"konsul-agent/2",
        }
    }
}

pub(super) const AGENT_ALPN: [&[u8]; 2] = [AgentProtocol::Http1.name(), AgentProtocol::Http2.name()];

/// Returns the cryptography of these connections. With P-384, which the library chooses whenever both sides have it, a handshake takes
/// several times as long, and thousands of hosts may connect at the same time.
pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: vec![kx_group::X25519], ..Arc::unwrap_or_clone(super::crypto_provider()) })
}

/// The client's end of TLS on an agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AgentTls(Arc<OwnCertificate>);

#[derive(Debug)]
struct OwnCertificate {
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

impl AgentTls {
    /// Creates the certificate of this host, which its own key signs. `key_pem`: a private key (PKCS #8).
    pub fn new(key_pem: &str, name: &str) -> Result<AgentTls, TlsError> {
        let failed = |source| TlsError::CreateCertFromOwnKey { source };
        let key = KeyPair::from_pem(key_pem).map_err(failed)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        let uri = format!("{NODE_URI_PREFIX}{name}");
        params.subject_alt_names = vec![SanType::URI(uri.as_str().try_into().map_err(failed)?)];
        let certificate = params.self_signed(&key).map_err(failed)?.into();
        Ok(AgentTls(Arc::new(OwnCertificate { certificate, key: key.into() })))
    }

    /// The client's side of a handshake with a member of the cluster whose CA has this public key (SHA-256 of its
    /// `SubjectPublicKeyInfo`).
    pub async fn connect(
        &self,
        address: IpAddr,
        stream: TcpStream,
        pin: [u8; 32],
        protocol: AgentProtocol,
    ) -> io::Result<TlsStream<TcpStream>> {
        let OwnCertificate { certificate, key } = &*self.0;
        let client = join_client_builder(&JoinTrust::Pinned(pin), crypto_provider())?
            .with_client_auth_cert(vec![certificate.clone()], key.clone_key());
        connect_with_alpn(client.map_err(io::Error::other)?, protocol.name(), address, stream).await
    }
}

/// Returns the name and the hash of the public key in the certificate of a client. The client holds the key, and its name is only a claim.
pub(super) fn claimed_name_and_key_hash(connection: &CommonState) -> io::Result<(String, [u8; 32])> {
    let shown = || {
        let facts = CertInfo::parse(connection.peer_certificates()?.first()?).ok()?;
        Some((facts.identity?.name, facts.spki_sha256))
    };
    let identity = shown().filter(|(name, _)| is_node_name(name));
    identity.ok_or_else(|| io::Error::other("the certificate of the host contains no valid name"))
}

/// Accepts every certificate of a client. TLS verifies that the client holds its key.
#[derive(Debug)]
pub(super) struct AnyClientKeyVerifier(pub(super) WebPkiSupportedAlgorithms);

impl ClientCertVerifier for AnyClientKeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
