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
    CertIdentity, CertInfo, MemberId, NODE_URI, NotX509, Validity, fingerprint, is_node_name, peer_of,
};
pub use clients::{ClientFiles, ClientTls, ClientTlsConfig};
pub use files::{TlsConfig, TlsError, skipped_cert_warning};
pub use outgoing::{CheckTls, ServerTrust, connect_to_server};
pub use secret_file::{ExposedSecret, exposed_secret, warn_if_exposed};
pub use verify::{JoinTrust, verify_chain};

use agents::AnyKey;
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
use verify::{Trust, Verifier, store_of};

/// Returns the cryptography of all connections.
#[expect(
    deprecated,
    reason = "the other provider has post-quantum algorithms, but takes minutes to compile and needs CMake on some hosts"
)]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The protocol of those who have no certificate yet.
const JOIN_ALPN: &[u8] = b"konsul-join/1";
/// Exporter label for proofs on a joiner's connection (similar to RFC 9266, with a label of our own).
const JOIN_EXPORTER: &[u8] = b"EXPORTER-konsul-join";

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
pub struct Material {
    /// This node's certificate, then any intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    pub key: PrivateKeyDer<'static>,
    /// The CAs that sign the nodes' certificates.
    pub roots: Vec<CertificateDer<'static>>,
    /// CAs signed by their predecessors: a joiner that pinned an older one finds the way to the newest.
    pub cross_signed: Vec<CertificateDer<'static>>,
}

impl Material {
    /// Hashes of the certificates that are presented and trusted. A key follows from its certificate.
    fn fingerprints(&self) -> [Vec<[u8; 32]>; 2] {
        [&self.chain, &self.roots].map(|certificates| certificates.iter().map(|c| fingerprint(c)).collect())
    }
}

impl Clone for Material {
    fn clone(&self) -> Material {
        let Material { chain, key, roots, cross_signed } = self;
        Material {
            chain: chain.clone(),
            key: key.clone_key(),
            roots: roots.clone(),
            cross_signed: cross_signed.clone(),
        }
    }
}

/// Both ends of TLS between nodes. Cheap to clone; all clones see an exchange. Connections that exist are not touched.
#[derive(Debug, Clone)]
pub struct Tls {
    loaded: Arc<ArcSwap<Loaded>>,
}

/// Files that were read and found good, and are not in use yet.
#[derive(Debug)]
pub struct StagedTls(Loaded);

#[derive(Debug, Clone)]
enum Source {
    /// Files that people bring and renew.
    Files(TlsConfig),
    /// Whatever it was given last.
    InMemory { min_version: TlsVersion },
}

#[derive(Debug)]
struct Loaded {
    source: Source,
    /// For those who have no certificate yet.
    join: Arc<ServerConfig>,
    /// `None`: this node has none either, and only talks about joining.
    member: Option<MemberConfigs>,
}

#[derive(Debug)]
struct MemberConfigs {
    certified: CertIdentity,
    facts: CertInfo,
    material: Material,
    server: Arc<ServerConfig>,
    /// For agents.
    agents: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

/// A client that was let in.
#[derive(Debug)]
pub enum Accepted {
    /// It has a certificate of one of our CAs.
    Peer { stream: tokio_rustls::server::TlsStream<TcpStream>, certified: CertIdentity },
    /// It may ask to join and nothing else.
    Joiner { stream: tokio_rustls::server::TlsStream<TcpStream>, exporter: [u8; 32] },
    /// An agent. It claims this name, and holds the key whose public half has this SHA-256 (of its
    /// `SubjectPublicKeyInfo`). Whether the cluster knows the host, is for the caller to check.
    Agent { stream: tokio_rustls::server::TlsStream<TcpStream>, name: String, spki: [u8; 32] },
}

/// A server that was reached in order to join.
#[derive(Debug)]
pub struct JoinStream {
    pub stream: tokio_rustls::client::TlsStream<TcpStream>,
    pub exporter: [u8; 32],
    /// Owner of the peer's certificate: verified if a CA was pinned, and an unproven claim otherwise.
    pub certified: Option<CertIdentity>,
}

impl Tls {
    /// Reads and checks the files.
    pub fn open(config: TlsConfig) -> Result<Tls, TlsError> {
        load(&files::read_all(&config)?, Source::Files(config)).map(Tls::with)
    }

    /// From memory; whether the dates are good is for the caller to know.
    pub fn of(material: &Material, min_version: TlsVersion) -> Result<Tls, TlsError> {
        load(material, Source::InMemory { min_version }).map(Tls::with)
    }

    /// TLS for a node that has no certificate yet: it accepts joining nodes only, with a temporary certificate.
    pub fn without_certificate(min_version: TlsVersion) -> Result<Tls, TlsError> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "Konsul node without a cluster");
        let passing = |source| TlsError::TemporaryCert { source };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(passing)?;
        let certificate = params.self_signed(&key).map_err(passing)?;
        let (key, provider) = (PrivateKeyDer::from(key), provider());
        let config = TlsConfig::in_memory(min_version);
        let shown = PresentedChain { chain: vec![certificate.into()], key: &key, config: &config, provider: &provider };
        let join = shown.server(TlsVersion::V1_3, WebPkiClientVerifier::no_client_auth(), &[JOIN_ALPN])?;
        Ok(Tls::with(Loaded { source: Source::InMemory { min_version }, join, member: None }))
    }

    fn with(loaded: Loaded) -> Tls {
        Tls { loaded: Arc::new(ArcSwap::from_pointee(loaded)) }
    }

    /// Reads and checks files that may take the place of those in use; uses nothing yet. They have to be this node's.
    pub fn stage(&self, config: TlsConfig) -> Result<StagedTls, TlsError> {
        let material = files::read_all(&config)?;
        let fresh = load(&material, Source::Files(config.clone()))?;
        // Peers believe the same CAs: they would turn this node away.
        verify_chain(&material.chain[0], &material.chain[1..], &material.roots).map_err(|source| {
            TlsError::NotSigned { cert: config.cert_file.clone(), ca: config.ca_file.clone(), source }
        })?;
        let name = |loaded: &Loaded| loaded.member.as_ref().map(|ends| ends.certified.name.clone());
        match (name(&self.loaded.load()), name(&fresh)) {
            (Some(own), Some(found)) if own != found => {
                Err(TlsError::OtherNode { path: config.cert_file, found, expected: own })
            }
            (Some(_) | None, _) => Ok(StagedTls(fresh)),
        }
    }

    /// Connections made from now on use this. Whether it is anything new.
    pub fn activate(&self, fresh: StagedTls) -> bool {
        let shown = |loaded: &Loaded| loaded.member.as_ref().map(|ends| ends.material.fingerprints());
        let new = shown(&self.loaded.load()) != shown(&fresh.0);
        self.loaded.store(Arc::new(fresh.0));
        new
    }

    /// The files it reads, if it reads files.
    pub fn files(&self) -> Option<TlsConfig> {
        match &self.loaded.load().source {
            Source::Files(config) => Some(config.clone()),
            Source::InMemory { .. } => None,
        }
    }

    /// Connections made from now on use this.
    pub fn replace(&self, material: &Material) -> Result<(), TlsError> {
        let source = self.loaded.load().source.clone();
        self.loaded.store(Arc::new(load(material, source)?));
        Ok(())
    }

    /// The name in this node's own certificate, if it has one.
    pub fn name(&self) -> Option<String> {
        self.loaded.load().member.as_ref().map(|ends| ends.certified.name.clone())
    }

    /// This node's own certificate, if it has one.
    pub fn own_cert(&self) -> Option<CertInfo> {
        self.loaded.load().member.as_ref().map(|ends| ends.facts.clone())
    }

    /// The CAs this node believes.
    pub fn roots(&self) -> Vec<CertificateDer<'static>> {
        self.loaded.load().member.as_ref().map(|ends| ends.material.roots.clone()).unwrap_or_default()
    }

    /// All that this node shows and believes, if it has a certificate.
    pub fn material(&self) -> Option<Material> {
        self.loaded.load().member.as_ref().map(|ends| ends.material.clone())
    }

    /// The server's side of a handshake. Before anything is computed for a joining node or an agent, `takes_joiner` or `takes_agent` is
    /// asked: strangers must not be able to keep this node busy. `takes_agent` returns the runtime for that handshake, because thousands of
    /// them at once would delay consensus.
    pub async fn accept(
        &self,
        stream: TcpStream,
        takes_joiner: impl FnOnce() -> Result<(), &'static str>,
        takes_agent: impl FnOnce() -> Result<Handle, &'static str>,
    ) -> io::Result<Accepted> {
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let loaded = self.loaded.load_full();
        if offers_only(&start.client_hello(), JOIN_ALPN) {
            takes_joiner().map_err(io::Error::other)?;
            let stream = start.into_stream(Arc::clone(&loaded.join)).await?;
            let exporter = exporter(|out| stream.get_ref().1.export_keying_material(out, JOIN_EXPORTER, None))?;
            return Ok(Accepted::Joiner { stream, exporter });
        }
        let Some(ends) = &loaded.member else {
            return Err(io::Error::other(
                "this node has no certificate yet, so it only accepts responses about joining",
            ));
        };
        if agents::AGENT_ALPN.iter().any(|protocol| offers_only(&start.client_hello(), protocol)) {
            let (runtime, config) = (takes_agent().map_err(io::Error::other)?, Arc::clone(&ends.agents));
            // `into_stream` computes the key exchange before it returns its future.
            let stream =
                AbortOnDropHandle::new(runtime.spawn(async move { start.into_stream(config).await })).await??;
            let (name, spki) = agents::identity(stream.get_ref().1)?;
            return Ok(Accepted::Agent { stream, name, spki });
        }
        let stream = start.into_stream(Arc::clone(&ends.server)).await?;
        let certified = require_identity(peer_of(stream.get_ref().1))?;
        Ok(Accepted::Peer { stream, certified })
    }

    /// The client's side of a handshake. The server's chain is verified; which node it is, is for the caller to check.
    pub async fn connect(
        &self,
        address: IpAddr,
        stream: TcpStream,
    ) -> io::Result<(tokio_rustls::client::TlsStream<TcpStream>, CertIdentity)> {
        let loaded = self.loaded.load_full();
        let Some(ends) = &loaded.member else {
            return Err(io::Error::other("this node has no certificate yet; it has to join a cluster first"));
        };
        let connector = TlsConnector::from(Arc::clone(&ends.client));
        let stream = connector.connect(ServerName::IpAddress(address.into()), stream).await?;
        let certified = require_identity(peer_of(stream.get_ref().1))?;
        Ok((stream, certified))
    }
}

/// The client's side of a handshake with a node one wants to join; needs no certificate.
pub async fn connect_to_join(address: IpAddr, stream: TcpStream, trust: &JoinTrust) -> io::Result<JoinStream> {
    let stream =
        dial(join_client_builder(trust, provider())?.with_no_client_auth(), JOIN_ALPN, address, stream).await?;
    let connection = stream.get_ref().1;
    let exporter = exporter(|out| connection.export_keying_material(out, JOIN_EXPORTER, None))?;
    let certified = peer_of(connection);
    Ok(JoinStream { stream, exporter, certified })
}

/// Begins the configuration of a client that is no member. It uses TLS 1.3 only.
fn join_client_builder(
    trust: &JoinTrust,
    provider: Arc<CryptoProvider>,
) -> io::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let algorithms = provider.signature_verification_algorithms;
    let verifier = Verifier { trust: Trust::Join(trust.clone()), algorithms };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

/// Connects to a node that has to support this protocol.
async fn dial(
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
pub fn date(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1_000).unwrap_or(i64::MAX);
    let time = x509_parser::time::ASN1Time::from_timestamp(seconds);
    time.map_or_else(|_| format!("{ms} ms after 1970"), |time| time.to_string())
}

/// Whether the client offers this protocol and no other. A client that offers a choice counts as a member.
fn offers_only(hello: &ClientHello<'_>, protocol: &[u8]) -> bool {
    hello.alpn().is_some_and(|mut offered| offered.next() == Some(protocol) && offered.next().is_none())
}

fn exporter(export: impl FnOnce([u8; 32]) -> Result<[u8; 32], rustls::Error>) -> io::Result<[u8; 32]> {
    export([0; 32]).map_err(io::Error::other)
}

fn require_identity(certified: Option<CertIdentity>) -> io::Result<CertIdentity> {
    certified.ok_or_else(|| {
        io::Error::other(format!("the peer's certificate contains no node name; it needs one URI SAN {NODE_URI}NAME"))
    })
}

fn load(material: &Material, source: Source) -> Result<Loaded, TlsError> {
    let config = match &source {
        Source::Files(config) => config.clone(),
        Source::InMemory { min_version } => TlsConfig::in_memory(*min_version),
    };
    let nameless = || TlsError::NoName { path: config.cert_file.clone() };
    let leaf = material.chain.first().ok_or_else(nameless)?;
    let facts = CertInfo::of(leaf).map_err(|error| TlsError::NotX509 {
        what: "certificate",
        path: config.cert_file.clone(),
        reason: error.reason,
    })?;
    let certified = facts.certified.clone().ok_or_else(nameless)?;
    let roots = store_of(material.roots.iter().cloned());
    let roots = roots.map_err(|source| TlsError::Ca { path: config.ca_file.clone(), source })?;
    let (roots, provider) = (Arc::new(roots), provider());
    // A client that pinned a CA looks for it among what is presented.
    let chain = material.chain.iter().chain(&material.cross_signed).chain(&material.roots).cloned().collect();
    let to_others = PresentedChain { chain, key: &material.key, config: &config, provider: &provider };
    let join = to_others.server(TlsVersion::V1_3, WebPkiClientVerifier::no_client_auth(), &[JOIN_ALPN])?;
    let any_key = Arc::new(AnyKey(provider.signature_verification_algorithms));
    let to_agents = PresentedChain { chain: to_others.chain.clone(), provider: &agents::provider(), ..to_others };
    let agents = to_agents.server(TlsVersion::V1_3, any_key, &agents::AGENT_ALPN)?;
    let to_members = PresentedChain { chain: material.chain.clone(), ..to_others };
    let members = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build();
    let members = members.map_err(|source| TlsError::ClientVerifier { path: config.ca_file.clone(), source })?;
    let server = to_members.server(config.min_version, members, &[])?;
    let client = to_members.client(roots)?;
    let member = Some(MemberConfigs { certified, facts, material: material.clone(), server, agents, client });
    Ok(Loaded { source, join, member })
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
    fn server(
        &self,
        min_version: TlsVersion,
        clients: Arc<dyn ClientCertVerifier>,
        protocols: &[&[u8]],
    ) -> Result<Arc<ServerConfig>, TlsError> {
        let mut server = ServerConfig::builder_with_provider(Arc::clone(self.provider))
            .with_protocol_versions(min_version.and_newer())
            .map_err(|source| TlsError::Version { min_version, source })?
            .with_client_cert_verifier(clients)
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|source| self.unusable(source))?;
        // Connections live for days, or for one request: resumption saves nothing, and a ticket would outlive its certificate.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(server))
    }

    /// The client's end for servers that one of these CAs has certified.
    fn client(&self, roots: Arc<RootCertStore>) -> Result<Arc<ClientConfig>, TlsError> {
        let (min_version, algorithms) = (self.config.min_version, self.provider.signature_verification_algorithms);
        let mut client = ClientConfig::builder_with_provider(Arc::clone(self.provider))
            .with_protocol_versions(min_version.and_newer())
            .map_err(|source| TlsError::Version { min_version, source })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier { trust: Trust::Roots(roots), algorithms }))
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|source| self.unusable(source))?;
        client.resumption = Resumption::disabled();
        Ok(Arc::new(client))
    }

    fn unusable(&self, source: rustls::Error) -> TlsError {
        let (cert, key) = (self.config.cert_file.clone(), self.config.key_file.clone());
        match source {
            rustls::Error::InconsistentKeys(_) => TlsError::KeyMismatch { key, cert },
            source => TlsError::Unusable { cert, key, source },
        }
    }
}
