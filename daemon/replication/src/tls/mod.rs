//! The identity of a peer: mutual TLS between nodes, certificates exchanged without a restart.  Knows nothing about: Raft, messages.
//!
//! Both sides present a certificate and both are verified against the cluster's CAs. Nodes are dialled by
//! address, so a certificate is not matched with a host name: the chain and its dates are verified by webpki, and whose
//! it is is read from its URIs and compared by whoever knows which node it wanted (see `certificate`).
//!
//! One port serves three kinds of clients, distinguished by ALPN: members, those who want to join and have no
//! certificate yet, and agents (see `agents`). A joiner's connection is TLS 1.3 only, for its exporter is
//! what proofs are bound to.

mod agents;
mod certificate;
mod clients;
mod files;
mod outgoing;
mod secret_file;
mod verify;

pub use agents::{AgentProtocol, AgentTls};
pub use certificate::{
    CertIdentity, CertInfo, MemberId, NODE_URI_PREFIX, NotX509, Validity, fingerprint, is_node_name, peer_identity_of,
};
pub use clients::{ApiServerTls, CertAndKeyFiles, ClientTlsConfig};
pub use files::{TlsConfig, TlsError, skipped_cert_warning};
pub use outgoing::{CheckTls, ServerTrust, connect_to_server};
pub use secret_file::{ExposedSecret, exposed_secret, warn_if_exposed};
pub use verify::{JoinTrust, verify_chain};

use agents::AnyClientKeyVerifier;
use arc_swap::ArcSwap;
use rcgen::{CertificateParams, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{Acceptor, ClientHello, NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, SupportedProtocolVersion};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tokio_util::task::AbortOnDropHandle;
use verify::{ServerChainVerifier, Trust, root_store_of};

/// Returns the cryptography of all connections.
#[expect(
    deprecated,
    reason = "the other provider has post-quantum algorithms, but takes minutes to compile and needs CMake on some hosts"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The protocol of those who have no certificate yet.
const JOIN_ALPN: &[u8] = b"konsul-join/1";
/// Exporter label for proofs on a joiner's connection (similar to RFC 9266, with a label of our own).
const JOIN_EXPORTER_LABEL: &[u8] = b"EXPORTER-konsul-join";

/// A TLS version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsVersion {
    /// TLS 1.2.
    V1_2,
    /// TLS 1.3.
    V1_3,
}

impl TlsVersion {
    fn and_newer(self) -> &'static [&'static SupportedProtocolVersion] {
        static ALL_VERSIONS: [&SupportedProtocolVersion; 2] = [&rustls::version::TLS13, &rustls::version::TLS12];
        match self {
            TlsVersion::V1_2 => &ALL_VERSIONS,
            TlsVersion::V1_3 => &ALL_VERSIONS[..1],
        }
    }
}

/// The certificate that a node presents, and the CAs that it trusts.
#[derive(Debug)]
pub struct TlsCredentials {
    /// This node's certificate, then any intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    /// The CAs that sign the nodes' certificates.
    pub roots: Vec<CertificateDer<'static>>,
    /// CAs signed by their predecessors: a joiner that pinned an older one finds the way to the newest.
    pub cross_signed: Vec<CertificateDer<'static>>,
}

impl TlsCredentials {
    /// Hashes of the certificates that are presented and trusted. A key follows from its certificate.
    fn fingerprints(&self) -> [Vec<[u8; 32]>; 2] {
        [&self.chain, &self.roots].map(|certificates| certificates.iter().map(|c| fingerprint(c)).collect())
    }
}

impl Clone for TlsCredentials {
    fn clone(&self) -> TlsCredentials {
        let TlsCredentials { chain, key, roots, cross_signed } = self;
        TlsCredentials {
            chain: chain.clone(),
            key: key.clone_key(),
            roots: roots.clone(),
            cross_signed: cross_signed.clone(),
        }
    }
}

/// Both ends of TLS between nodes. Cheap to clone; all clones see an exchange. Connections that exist are not touched.
#[derive(Debug, Clone)]
pub struct PeerTls {
    configs: Arc<ArcSwap<LoadedConfigs>>,
}

/// Files that were read and found good, and are not in use yet.
#[derive(Debug)]
pub struct StagedTls(LoadedConfigs);

#[derive(Debug, Clone)]
enum CredentialSource {
    /// Files that people bring and renew.
    Files(TlsConfig),
    /// Whatever it was given last.
    InMemory { min_version: TlsVersion },
}

#[derive(Debug)]
struct LoadedConfigs {
    source: CredentialSource,
    /// For those who have no certificate yet.
    join_server: Arc<ServerConfig>,
    /// `None`: this node has none either, and only talks about joining.
    member: Option<MemberConfigs>,
}

#[derive(Debug)]
struct MemberConfigs {
    identity: CertIdentity,
    cert_info: CertInfo,
    credentials: TlsCredentials,
    server: Arc<ServerConfig>,
    /// For agents.
    agent_server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

/// A client that was let in.
#[derive(Debug)]
pub enum AcceptedConnection {
    /// It has a certificate of one of our CAs.
    Peer { stream: tokio_rustls::server::TlsStream<TcpStream>, identity: CertIdentity },
    /// It may ask to join and nothing else.
    Joiner { stream: tokio_rustls::server::TlsStream<TcpStream>, channel_binding: [u8; 32] },
    /// An agent. It claims this name, and holds the key whose public half has this SHA-256 (of its
    /// `SubjectPublicKeyInfo`). Whether the cluster knows the host, is for the caller to check.
    Agent { stream: tokio_rustls::server::TlsStream<TcpStream>, name: String, spki_sha256: [u8; 32] },
}

/// A server that was reached in order to join.
#[derive(Debug)]
pub struct JoinStream {
    pub stream: tokio_rustls::client::TlsStream<TcpStream>,
    pub channel_binding: [u8; 32],
    /// Owner of the peer's certificate: verified if a CA was pinned, and an unproven claim otherwise.
    pub server_identity: Option<CertIdentity>,
}

impl PeerTls {
    /// Reads and checks the files.
    pub fn open(config: TlsConfig) -> Result<PeerTls, TlsError> {
        build_configs(&files::read_credentials(&config)?, CredentialSource::Files(config)).map(PeerTls::from_configs)
    }

    /// From memory; whether the dates are good is for the caller to know.
    pub fn from_credentials(material: &TlsCredentials, min_version: TlsVersion) -> Result<PeerTls, TlsError> {
        build_configs(material, CredentialSource::InMemory { min_version }).map(PeerTls::from_configs)
    }

    /// TLS for a node that has no certificate yet: it accepts joining nodes only, with a temporary certificate.
    pub fn without_certificate(min_version: TlsVersion) -> Result<PeerTls, TlsError> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "Konsul node without a cluster");
        let passing = |source| TlsError::CreateTemporaryCert { source };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(passing)?;
        let certificate = params.self_signed(&key).map_err(passing)?;
        let (key, provider) = (PrivateKeyDer::from(key), crypto_provider());
        let config = TlsConfig::in_memory(min_version);
        let shown = PresentedChain { chain: vec![certificate.into()], key: &key, config: &config, provider: &provider };
        let join_server =
            shown.server_config(TlsVersion::V1_3, WebPkiClientVerifier::no_client_auth(), &[JOIN_ALPN])?;
        Ok(PeerTls::from_configs(LoadedConfigs {
            source: CredentialSource::InMemory { min_version },
            join_server,
            member: None,
        }))
    }

    fn from_configs(loaded: LoadedConfigs) -> PeerTls {
        PeerTls { configs: Arc::new(ArcSwap::from_pointee(loaded)) }
    }

    /// Reads and checks files that may take the place of those in use; uses nothing yet. They have to be this node's.
    pub fn stage(&self, config: TlsConfig) -> Result<StagedTls, TlsError> {
        let material = files::read_credentials(&config)?;
        let fresh = build_configs(&material, CredentialSource::Files(config.clone()))?;
        // Peers believe the same CAs: they would turn this node away.
        verify_chain(&material.chain[0], &material.chain[1..], &material.roots).map_err(|source| {
            TlsError::NotSignedByCa { cert: config.cert_file.clone(), ca: config.ca_file.clone(), source }
        })?;
        let name = |loaded: &LoadedConfigs| loaded.member.as_ref().map(|ends| ends.identity.name.clone());
        match (name(&self.configs.load()), name(&fresh)) {
            (Some(own), Some(found)) if own != found => {
                Err(TlsError::WrongNodeName { path: config.cert_file, found, expected: own })
            }
            (Some(_) | None, _) => Ok(StagedTls(fresh)),
        }
    }

    /// Connections made from now on use this. Whether it is anything new.
    pub fn activate(&self, fresh: StagedTls) -> bool {
        let shown = |loaded: &LoadedConfigs| loaded.member.as_ref().map(|ends| ends.credentials.fingerprints());
        let new = shown(&self.configs.load()) != shown(&fresh.0);
        self.configs.store(Arc::new(fresh.0));
        new
    }

    /// The files it reads, if it reads files.
    pub fn file_config(&self) -> Option<TlsConfig> {
        match &self.configs.load().source {
            CredentialSource::Files(config) => Some(config.clone()),
            CredentialSource::InMemory { .. } => None,
        }
    }

    /// Connections made from now on use this.
    pub fn replace_credentials(&self, material: &TlsCredentials) -> Result<(), TlsError> {
        let source = self.configs.load().source.clone();
        self.configs.store(Arc::new(build_configs(material, source)?));
        Ok(())
    }

    /// The name in this node's own certificate, if it has one.
    pub fn name(&self) -> Option<String> {
        self.configs.load().member.as_ref().map(|ends| ends.identity.name.clone())
    }

    /// This node's own certificate, if it has one.
    pub fn own_cert(&self) -> Option<CertInfo> {
        self.configs.load().member.as_ref().map(|ends| ends.cert_info.clone())
    }

    /// The CAs this node believes.
    pub fn roots(&self) -> Vec<CertificateDer<'static>> {
        self.configs.load().member.as_ref().map(|ends| ends.credentials.roots.clone()).unwrap_or_default()
    }

    /// All that this node shows and believes, if it has a certificate.
    pub fn credentials(&self) -> Option<TlsCredentials> {
        self.configs.load().member.as_ref().map(|ends| ends.credentials.clone())
    }

    /// The server's side of a handshake. Before anything is computed for a joining node or an agent, `takes_joiner` or `takes_agent` is
    /// asked: strangers must not be able to keep this node busy. `takes_agent` returns the runtime for that handshake, because thousands of
    /// them at once would delay consensus.
    pub async fn accept(
        &self,
        stream: TcpStream,
        takes_joiner: impl FnOnce() -> Result<(), &'static str>,
        takes_agent: impl FnOnce() -> Result<Handle, &'static str>,
    ) -> io::Result<AcceptedConnection> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let loaded = self.configs.load_full();
        if offers_only(&start.client_hello(), JOIN_ALPN) {
            takes_joiner().map_err(io::Error::other)?;
            let stream = start.into_stream(Arc::clone(&loaded.join_server)).await?;
            let channel_binding = export_channel_binding(|out| {
                stream.get_ref().1.export_keying_material(out, JOIN_EXPORTER_LABEL, None)
            })?;
            return Ok(AcceptedConnection::Joiner { stream, channel_binding });
        }
        let Some(ends) = &loaded.member else {
            return Err(io::Error::other(
                "this node has no certificate yet, so it only accepts responses about joining",
            ));
        };
        if agents::AGENT_ALPN.iter().any(|protocol| offers_only(&start.client_hello(), protocol)) {
            let (runtime, config) = (takes_agent().map_err(io::Error::other)?, Arc::clone(&ends.agent_server));
            // `into_stream` computes the key exchange before it returns its future.
            let stream =
                AbortOnDropHandle::new(runtime.spawn(async move { start.into_stream(config).await })).await??;
            let (name, spki_sha256) = agents::claimed_name_and_key_hash(stream.get_ref().1)?;
            return Ok(AcceptedConnection::Agent { stream, name, spki_sha256 });
        }
        let stream = start.into_stream(Arc::clone(&ends.server)).await?;
        let identity = require_identity(peer_identity_of(stream.get_ref().1))?;
        Ok(AcceptedConnection::Peer { stream, identity })
    }

    /// The client's side of a handshake. The server's chain is verified; which node it is, is for the caller to check.
    pub async fn connect(
        &self,
        address: IpAddr,
        stream: TcpStream,
    ) -> io::Result<(tokio_rustls::client::TlsStream<TcpStream>, CertIdentity)> {
        let loaded = self.configs.load_full();
        let Some(ends) = &loaded.member else {
            return Err(io::Error::other("this node has no certificate yet; it has to join a cluster first"));
        };
        let connector = TlsConnector::from(Arc::clone(&ends.client));
        let stream = connector.connect(ServerName::IpAddress(address.into()), stream).await?;
        let certified = require_identity(peer_identity_of(stream.get_ref().1))?;
        Ok((stream, certified))
    }
}

/// The client's side of a handshake with a node one wants to join; needs no certificate.
pub async fn connect_to_join(address: IpAddr, stream: TcpStream, trust: &JoinTrust) -> io::Result<JoinStream> {
    let stream = connect_with_alpn(
        join_client_builder(trust, crypto_provider())?.with_no_client_auth(),
        JOIN_ALPN,
        address,
        stream,
    )
    .await?;
    let connection = stream.get_ref().1;
    let channel_binding =
        export_channel_binding(|out| connection.export_keying_material(out, JOIN_EXPORTER_LABEL, None))?;
    let server_identity = peer_identity_of(connection);
    Ok(JoinStream { stream, channel_binding, server_identity })
}

/// Begins the configuration of a client that is no member. It uses TLS 1.3 only.
fn join_client_builder(
    trust: &JoinTrust,
    provider: Arc<CryptoProvider>,
) -> io::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let algorithms = provider.signature_verification_algorithms;
    let verifier = ServerChainVerifier { trust: Trust::Join(trust.clone()), algorithms };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

/// Connects to a node that has to support this protocol.
async fn connect_with_alpn(
    mut client: ClientConfig,
    protocol: &[u8],
    address: IpAddr,
    stream: TcpStream,
) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    client.resumption = Resumption::disabled();
    client.alpn_protocols = vec![protocol.to_vec()];
    let connector = TlsConnector::from(Arc::new(client));
    let stream = connector.connect(ServerName::IpAddress(address.into()), stream).await?;
    // Without this response it took us for a member that forgot its certificate.
    if stream.get_ref().1.alpn_protocol() != Some(protocol) {
        let protocol = String::from_utf8_lossy(protocol);
        let text = format!("the node does not support {protocol}; does it run an older version?");
        return Err(io::Error::new(io::ErrorKind::Unsupported, text));
    }
    Ok(stream)
}

/// Milliseconds since 1970 as people read them.
pub fn format_date(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1_000).unwrap_or(i64::MAX);
    let time = x509_parser::time::ASN1Time::from_timestamp(seconds);
    time.map_or_else(|_| format!("{ms} ms after 1970"), |time| time.to_string())
}

/// Whether the client offers this protocol and no other. A client that offers a choice counts as a member.
fn offers_only(hello: &ClientHello<'_>, protocol: &[u8]) -> bool {
    hello.alpn().is_some_and(|mut offered| offered.next() == Some(protocol) && offered.next().is_none())
}

fn export_channel_binding(export: impl FnOnce([u8; 32]) -> Result<[u8; 32], rustls::Error>) -> io::Result<[u8; 32]> {
    export([0; 32]).map_err(io::Error::other)
}

fn require_identity(certified: Option<CertIdentity>) -> io::Result<CertIdentity> {
    certified.ok_or_else(|| {
        io::Error::other(format!(
            "the peer's certificate contains no node name; it needs one URI SAN {NODE_URI_PREFIX}NAME"
        ))
    })
}

fn build_configs(material: &TlsCredentials, source: CredentialSource) -> Result<LoadedConfigs, TlsError> {
    let config = match &source {
        CredentialSource::Files(config) => config.clone(),
        CredentialSource::InMemory { min_version } => TlsConfig::in_memory(*min_version),
    };
    let nameless = || TlsError::NoNodeName { path: config.cert_file.clone() };
    let leaf = material.chain.first().ok_or_else(nameless)?;
    let cert_info = CertInfo::parse(leaf).map_err(|error| TlsError::NotX509 {
        file_kind: "certificate",
        path: config.cert_file.clone(),
        reason: error.reason,
    })?;
    let identity = cert_info.identity.clone().ok_or_else(nameless)?;
    let roots = root_store_of(material.roots.iter().cloned());
    let roots = roots.map_err(|source| TlsError::UnusableCa { path: config.ca_file.clone(), source })?;
    let (roots, provider) = (Arc::new(roots), crypto_provider());
    // A client that pinned a CA looks for it among what is presented.
    let chain = material.chain.iter().chain(&material.cross_signed).chain(&material.roots).cloned().collect();
    let to_others = PresentedChain { chain, key: &material.key, config: &config, provider: &provider };
    let join_server =
        to_others.server_config(TlsVersion::V1_3, WebPkiClientVerifier::no_client_auth(), &[JOIN_ALPN])?;
    let any_key = Arc::new(AnyClientKeyVerifier(provider.signature_verification_algorithms));
    let to_agents =
        PresentedChain { chain: to_others.chain.clone(), provider: &agents::crypto_provider(), ..to_others };
    let agent_server = to_agents.server_config(TlsVersion::V1_3, any_key, &agents::AGENT_ALPN)?;
    let to_members = PresentedChain { chain: material.chain.clone(), ..to_others };
    let members = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build();
    let members = members.map_err(|source| TlsError::BuildClientVerifier { path: config.ca_file.clone(), source })?;
    let server = to_members.server_config(config.min_version, members, &[])?;
    let client = to_members.client_config(roots)?;
    let member =
        Some(MemberConfigs { identity, cert_info, credentials: material.clone(), server, agent_server, client });
    Ok(LoadedConfigs { source, join_server, member })
}

/// The certificates that one kind of peers sees.
struct PresentedChain<'a> {
    chain: Vec<CertificateDer<'static>>,
    key: &'a PrivateKeyDer<'static>,
    /// Where they came from, for messages about them.
    config: &'a TlsConfig,
    provider: &'a Arc<CryptoProvider>,
}

impl PresentedChain<'_> {
    /// The server's end. `protocols`: those of these clients; members have none.
    fn server_config(
        &self,
        min_version: TlsVersion,
        clients: Arc<dyn ClientCertVerifier>,
        protocols: &[&[u8]],
    ) -> Result<Arc<ServerConfig>, TlsError> {
        let mut server = ServerConfig::builder_with_provider(Arc::clone(self.provider))
            .with_protocol_versions(min_version.and_newer())
            .map_err(|source| TlsError::UnsupportedVersion { min_version, source })?
            .with_client_cert_verifier(clients)
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|source| self.unusable_error(source))?;
        // Connections live for days, or for one request: resumption saves nothing, and a ticket would outlive its certificate.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(server))
    }

    /// The client's end for servers that one of these CAs has certified.
    fn client_config(&self, roots: Arc<RootCertStore>) -> Result<Arc<ClientConfig>, TlsError> {
        let (min_version, algorithms) = (self.config.min_version, self.provider.signature_verification_algorithms);
        let mut client = ClientConfig::builder_with_provider(Arc::clone(self.provider))
            .with_protocol_versions(min_version.and_newer())
            .map_err(|source| TlsError::UnsupportedVersion { min_version, source })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ServerChainVerifier { trust: Trust::Roots(roots), algorithms }))
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|source| self.unusable_error(source))?;
        client.resumption = Resumption::disabled();
        Ok(Arc::new(client))
    }

    fn unusable_error(&self, source: rustls::Error) -> TlsError {
        let (cert, key) = (self.config.cert_file.clone(), self.config.key_file.clone());
        match source {
            rustls::Error::InconsistentKeys(_) => TlsError::KeyMismatch { key, cert },
            source => TlsError::UnusableCertOrKey { cert, key, source },
        }
    }
}
