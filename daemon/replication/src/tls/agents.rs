//! TLS between a member and an agent. The host has a key that the cluster knows, and no certificate of the cluster's CA.
//!
//! The member accepts every key, and TLS proves that the client holds it. The caller decides by the hash of the key what the client may do,
//! so this protocol is of no use for anything that needs the certificate of a member. With certificate files, both sides also need
//! a certificate of the operator's CA, and the agent presents its key in a binding certificate.

use super::certificate::{CertInfo, is_node_name};
use super::verify::JoinTrust;
use super::{
    PeerTls, TlsError, binding_certificate, check_server_against_files, connect_with_alpn, join_client_builder,
};
use konsul_api::sync::lock;
use rcgen::KeyPair;
use rustls::CommonState;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// The protocol of a connection between an agent and a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentProtocol {
    Http1,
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

    /// Returns its name if the client is a server of a linked datacenter.
    pub const fn name_between_datacenters(self) -> &'static [u8] {
        match self {
            AgentProtocol::Http1 => b"konsul-link/1",
            AgentProtocol::Http2 => b"konsul-link/2",
        }
    }
}

/// With these protocols, a client needs no certificate of the operator's CA. So it must never be taken for an agent.
pub const DATACENTER_ALPN: [&[u8]; 2] =
    [AgentProtocol::Http1.name_between_datacenters(), AgentProtocol::Http2.name_between_datacenters()];
pub(super) const AGENT_ALPN: [&[u8]; 2] = [AgentProtocol::Http1.name(), AgentProtocol::Http2.name()];

/// Returns the cryptography of these connections. With P-384, which the library chooses whenever both sides have it, a handshake takes
/// several times as long, and thousands of hosts may connect at the same time.
pub(super) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: vec![kx_group::X25519], ..Arc::unwrap_or_clone(super::crypto_provider()) })
}

/// The client's end of TLS on an agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct AgentTls {
    own: Arc<OwnKey>,
    /// The certificate files of this host, if it brings some.
    files: Option<PeerTls>,
    /// Whether the servers are those of another cluster.
    is_between_datacenters: bool,
}

#[derive(Debug)]
struct OwnKey {
    name: String,
    key: KeyPair,
    /// The key has signed it itself.
    certificate: CertificateDer<'static>,
    /// Why the files did not fit the server of the last handshake.
    mismatch: Mutex<Option<String>>,
}

impl AgentTls {
    /// Creates the certificate of this host, which its own key signs. `key_pem`: a private key (PKCS #8).
    pub fn new(key_pem: &str, name: &str) -> Result<AgentTls, TlsError> {
        let failed = |source| TlsError::CreateCertFromOwnKey { source };
        let key = KeyPair::from_pem(key_pem).map_err(failed)?;
        let certificate = binding_certificate::self_signed(&key, name, name).map_err(failed)?;
        Ok(AgentTls {
            own: Arc::new(OwnKey { name: name.to_owned(), key, certificate, mismatch: Mutex::default() }),
            files: None,
            is_between_datacenters: false,
        })
    }

    /// Each connection presents the certificate that these files have at that time.
    pub fn with_files(self, files: Option<PeerTls>) -> AgentTls {
        AgentTls { files, ..self }
    }

    /// Connects to the servers of a linked datacenter. Certificate files have no part in that, because each site has its own CA.
    pub fn between_datacenters(self) -> AgentTls {
        AgentTls { files: None, is_between_datacenters: true, ..self }
    }

    pub fn files(&self) -> Option<&PeerTls> {
        self.files.as_ref()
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
        let OwnKey { name, key, certificate, mismatch } = &*self.own;
        let files = self.files.as_ref().and_then(PeerTls::file_credentials);
        let (chain, presented_key) = match &files {
            Some(files) => {
                let binding = binding_certificate::create(key, name, &files.chain[0]).map_err(io::Error::other)?;
                ([&files.chain[..], &[binding]].concat(), files.key.clone_key())
            }
            None => (vec![certificate.clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into()),
        };
        let client = join_client_builder(&JoinTrust::Pinned(pin), crypto_provider())?
            .with_client_auth_cert(chain, presented_key);
        let alpn = if self.is_between_datacenters { protocol.name_between_datacenters() } else { protocol.name() };
        let stream = connect_with_alpn(client.map_err(io::Error::other)?, alpn, address, stream).await?;
        let connection = stream.get_ref().1;
        // The server must fit the certificate files of this host. A mismatch is kept until the next handshake.
        let checked = match &files {
            Some(files) => check_server_against_files(connection, Some(files))
                .map_err(|error| format!("it refuses the server {address}: {error}")),
            // The server's refusal would arrive after the handshake, as an alert without a reason.
            None if uses_certificate_files(connection) && !self.is_between_datacenters => Err(format!(
                "the server {address} accepts only hosts with a certificate of your CA: set tls.cert_file, tls.key_file \
                 and tls.ca_file, and restart konsuld"
            )),
            None => Ok(()),
        };
        *lock(mismatch) = checked.clone().err();
        checked.map(|()| stream).map_err(|why| io::Error::new(io::ErrorKind::PermissionDenied, why))
    }

    /// Returns why the certificate files of this host, or their absence, did not fit the server of its last handshake.
    pub fn last_mismatch(&self) -> Option<String> {
        lock(&self.own.mismatch).clone()
    }
}

/// Returns whether the server has certificate files. Only then it presents a binding certificate.
fn uses_certificate_files(connection: &CommonState) -> bool {
    let presented = connection.peer_certificates().and_then(<[_]>::split_first);
    presented.is_some_and(|(leaf, others)| binding_certificate::find(leaf, others).is_some())
}

/// Returns the name and the hash of the public key of a client. The client holds the key, and its name is only a claim. A node without
/// certificate files honours a binding certificate, too, so that agents can get their files before the servers.
pub(super) fn claimed_name_and_key_hash(
    connection: &CommonState,
    needs_binding: bool,
) -> io::Result<(String, [u8; 32])> {
    let identity = presented_name_and_key_hash(connection, needs_binding).filter(|(name, _)| is_node_name(name));
    identity.ok_or_else(|| io::Error::other("the certificates of the host contain no valid name or key"))
}

/// Returns the name and the key hash that the peer's certificates claim. The key is that of the binding certificate; without one, it is
/// that of the leaf, unless `needs_binding`. The name is that of the leaf; without one, it is that of the binding certificate, if the leaf
/// lists it as a host.
fn presented_name_and_key_hash(connection: &CommonState, needs_binding: bool) -> Option<(String, [u8; 32])> {
    let (leaf, others) = connection.peer_certificates()?.split_first()?;
    let leaf_info = CertInfo::parse(leaf).ok()?;
    let binding = binding_certificate::find(leaf, others);
    let key_hash = match &binding {
        Some(binding) => binding.spki_sha256,
        None if needs_binding => return None,
        None => leaf_info.spki_sha256,
    };
    let identity = match leaf_info.identity {
        Some(identity) => identity,
        None => binding?.identity.filter(|bound| leaf_info.hosts.contains(&bound.name))?,
    };
    Some((identity.name, key_hash))
}
