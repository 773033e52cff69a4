//! The identity of a peer: mutual TLS between nodes, certificates exchanged without a restart.  Knows nothing about: Raft, messages.
//!
//! Both sides present a certificate and both are verified against the cluster's CAs. Nodes are dialled by
//! address, so a certificate is not matched with a host name: the chain and its dates are verified by webpki, and whose
//! it is is read from its URIs and compared by whoever knows which node it wanted (see `certificate`).
//!
//! A node may bring a certificate of the operator's CA in files. TLS then proves that one, and the certificate of the cluster's own CA
//! follows it as the proof of membership (see `binding_certificate`).
//!
//! One port serves three kinds of clients, distinguished by ALPN: members, those who want to join, and agents (see `agents`). A joiner's
//! connection is TLS 1.3 only, for its exporter is what proofs are bound to.

mod agents;
mod binding_certificate;
mod certificate;
mod clients;
mod configs;
mod files;
mod outgoing;
mod peer_certificate;
mod secret_file;
mod verify;

pub use agents::{AgentProtocol, AgentTls, DATACENTER_ALPN};
pub use certificate::{
    CertIdentity, CertInfo, MemberId, NODE_URI_PREFIX, NotX509, Validity, fingerprint, is_node_name, peer_identity_of,
};
pub use clients::{ApiServerTls, CertAndKeyFiles, ClientTlsConfig};
pub use files::{TlsConfig, TlsError, skipped_cert_warning};
pub use outgoing::{CheckTls, ServerTrust, connect_to_server};
pub use secret_file::{ExposedSecret, exposed_secret, warn_if_exposed};
pub use verify::{JoinTrust, verify_chain};

use arc_swap::ArcSwap;
use configs::{LoadedConfigs, Sources};
use konsul_api::sync::lock;
use peer_certificate::missing_proof_error;
use rustls::CertificateError::{
    BadSignature, InvalidPurpose, InvalidPurposeContext, UnknownIssuer, UnsupportedSignatureAlgorithmContext,
    UnsupportedSignatureAlgorithmForPublicKeyContext,
};
use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{Acceptor, ClientHello};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, CommonState, ConfigBuilder, SupportedProtocolVersion};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tokio_util::task::AbortOnDropHandle;
use verify::{ServerChainVerifier, Trust};

/// Returns the cryptography of all connections.
#[expect(
    deprecated,
    reason = "the other provider has post-quantum algorithms, but takes minutes to compile and needs CMake on some hosts"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The protocol of hosts that want to join.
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
    /// Returns the content of the node's own certificate.
    pub fn leaf(&self) -> Option<CertInfo> {
        CertInfo::parse(self.chain.first()?).ok()
    }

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
    /// The files and the certificate of the cluster are replaced by different tasks.
    update_lock: Arc<Mutex<()>>,
    /// Set by new files, and by a failed handshake with a peer.
    is_trust_in_doubt: Arc<AtomicBool>,
    /// How many of the cross-certificates, newest first, clients of the API get.
    api_cross_certs_max: Arc<AtomicUsize>,
}

/// Files that were read and found good, and are not in use yet.
#[derive(Debug)]
pub struct StagedTls(TlsConfig, TlsCredentials);

/// The ends of a connection that a certificate has to be valid for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertUsage {
    /// A single node connects to no other one.
    Server,
    ServerAndClient,
}

/// Which peers count as members without a certificate of the cluster's own CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrustedByName {
    /// Each that TLS accepts.
    All,
    /// Those that this node knows as members. It has static peers, and the cluster has issued a join token.
    Members,
    /// None, because agents and removed hosts have certificates of the same CA.
    Nobody,
}

/// The certificate that a host presented when it asked to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinerCertificate {
    /// This node uses no certificate files.
    NotRequired,
    /// It is from the operator's CA.
    Valid {
        name: String,
    },
    /// It is from that CA, and has these DNS names instead of a node's URI.
    ValidForHosts {
        names: Vec<String>,
    },
    Missing,
    Invalid {
        why: String,
    },
}

/// A client that was let in.
#[derive(Debug)]
pub enum AcceptedConnection {
    /// It has a certificate of one of our CAs.
    Peer { stream: tokio_rustls::server::TlsStream<TcpStream>, identity: CertIdentity },
    /// Its certificate is from a CA that the cluster has replaced, and that may be stolen. It may only learn why it is refused.
    FormerMember { stream: tokio_rustls::server::TlsStream<TcpStream> },
    /// It may ask to join and nothing else.
    Joiner {
        stream: tokio_rustls::server::TlsStream<TcpStream>,
        channel_binding: [u8; 32],
        certificate: JoinerCertificate,
    },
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
    /// Reads and checks the files of a node with static peers.
    pub fn open(config: TlsConfig) -> Result<PeerTls, TlsError> {
        PeerTls::open_with_usage(config, CertUsage::ServerAndClient)
    }

    /// Like [`PeerTls::open`], with the usage that later files need.
    pub fn open_with_usage(config: TlsConfig, usage: CertUsage) -> Result<PeerTls, TlsError> {
        let files = Some(files::read_credentials(&config)?);
        PeerTls::from_sources(Sources { files, issued: None, config, has_static_peers: true, dns_name: None, usage })
    }

    /// Reads the files of a host that joins with a token, and checks them as the cluster will.
    pub fn open_for_host(config: TlsConfig, name: &str) -> Result<PeerTls, TlsError> {
        let usage = CertUsage::ServerAndClient;
        let StagedTls(config, files) = StagedTls::read(config, Some(name), usage)?;
        PeerTls::from_sources(Sources::of_host(files, config, Some(name), usage))
    }

    /// From memory; whether the dates are good is for the caller to know.
    pub fn from_credentials(material: &TlsCredentials, min_version: TlsVersion) -> Result<PeerTls, TlsError> {
        PeerTls::from_sources(Sources::in_memory(Some(material.clone()), min_version))
    }

    /// TLS for a node that has no certificate yet: it accepts joining nodes only, with a temporary certificate.
    pub fn without_certificate(min_version: TlsVersion) -> Result<PeerTls, TlsError> {
        PeerTls::from_sources(Sources::in_memory(None, min_version))
    }

    fn from_sources(sources: Sources) -> Result<PeerTls, TlsError> {
        let configs = Arc::new(ArcSwap::from_pointee(sources.build()?));
        Ok(PeerTls {
            configs,
            update_lock: Arc::default(),
            is_trust_in_doubt: Arc::default(),
            api_cross_certs_max: Arc::new(usize::MAX.into()),
        })
    }

    /// Withholds all but the newest cross-certificates from clients of the API, so that they stop trusting a stolen CA.
    pub fn limit_api_cross_certs(&self, count: usize) {
        self.api_cross_certs_max.store(count, Ordering::Relaxed);
    }

    fn update(&self, change: impl FnOnce(&mut Sources)) -> Result<(), TlsError> {
        let _updating = lock(&self.update_lock);
        let mut sources = self.configs.load().sources.clone();
        change(&mut sources);
        self.configs.store(Arc::new(sources.build()?));
        Ok(())
    }

    /// Reads and checks files that may take the place of those in use; uses nothing yet. They have to be this node's.
    pub fn stage(&self, config: TlsConfig) -> Result<StagedTls, TlsError> {
        let sources = &self.configs.load_full().sources;
        let usage = if sources.issued.is_some() { CertUsage::ServerAndClient } else { sources.usage };
        let StagedTls(config, credentials) = StagedTls::read(config, self.name().as_deref(), usage)?;
        // Static peers have no other proof than the URI.
        if sources.has_static_peers && credentials.leaf().is_none_or(|leaf| leaf.identity.is_none()) {
            return Err(TlsError::NoNodeName { path: config.cert_file });
        }
        Ok(StagedTls(config, credentials))
    }

    /// Connections made from now on use this. Whether it is anything new.
    pub fn activate(&self, StagedTls(config, files): StagedTls) -> bool {
        let is_new = self.file_credentials().map(|old| old.fingerprints()) != Some(files.fingerprints());
        let updated = self.update(|sources| (sources.config, sources.files) = (config, Some(files)));
        updated.expect("the files were checked, and the other certificate is in use");
        self.is_trust_in_doubt.fetch_or(is_new, Ordering::Relaxed);
        is_new
    }

    /// Returns whether this node has got new files or has failed a handshake with a peer since the last call. Open connections do not show
    /// whether the members still accept each other then.
    pub fn take_trust_doubt(&self) -> bool {
        self.is_trust_in_doubt.swap(false, Ordering::Relaxed)
    }

    /// The files it reads, if it reads files.
    pub fn file_config(&self) -> Option<TlsConfig> {
        let sources = &self.configs.load().sources;
        sources.files.is_some().then(|| sources.config.clone())
    }

    /// The content of these files.
    pub fn file_credentials(&self) -> Option<TlsCredentials> {
        self.configs.load().sources.files.clone()
    }

    /// Connections made from now on use this certificate of the cluster's own CA.
    pub fn replace_credentials(&self, material: &TlsCredentials) -> Result<(), TlsError> {
        // With files, TLS does not use this key, so it would not notice a wrong one.
        CertifiedKey::from_der(material.chain.clone(), material.key.clone_key(), &crypto_provider())
            .map_err(|source| TlsError::UnusableIssuedCert { source })?;
        self.update(|sources| sources.issued = Some(material.clone()))
    }

    /// The name in this node's own certificate, if it has one.
    pub fn name(&self) -> Option<String> {
        self.configs.load().member.as_ref().map(|ends| ends.identity.name.clone())
    }

    /// This node's certificate of the cluster's own CA, if it has one.
    pub fn own_cert(&self) -> Option<CertInfo> {
        self.configs.load().sources.issued.as_ref()?.leaf()
    }

    /// The generations of the cluster's own CA that this node believes.
    pub fn roots(&self) -> Vec<CertificateDer<'static>> {
        self.credentials().map(|issued| issued.roots).unwrap_or_default()
    }

    /// All that this node has of the cluster's own CA.
    pub fn credentials(&self) -> Option<TlsCredentials> {
        self.configs.load().sources.issued.clone()
    }

    /// The certificate that TLS proves: that in the files, or else that of the cluster's own CA.
    pub fn presented_credentials(&self) -> Option<TlsCredentials> {
        self.configs.load().sources.presented().cloned()
    }

    /// Returns which peers need no proof of membership.
    pub fn trusted_by_name(&self) -> TrustedByName {
        let Sources { files, issued, has_static_peers, .. } = &self.configs.load().sources;
        match (files, issued, has_static_peers) {
            (None, _, _) | (Some(_), None, true) => TrustedByName::All,
            (Some(_), Some(_), true) => TrustedByName::Members,
            (Some(_), _, false) => TrustedByName::Nobody,
        }
    }

    /// Returns whether this node has static peers, and its cluster has never issued a join token.
    pub fn lacks_join_tokens(&self) -> bool {
        let sources = &self.configs.load().sources;
        sources.has_static_peers && sources.issued.is_none()
    }

    /// The server's side of a handshake. The protocol that the client offers (ALPN) shows whether it is a joining node, an agent or a
    /// linked datacenter; any other client must be a member. Before anything is computed for a joining node or an agent, `takes_joiner` or
    /// `takes_agent` is asked: strangers must not be able to keep this node busy. `takes_agent` returns the runtime for that handshake,
    /// because thousands of them at once would delay consensus.
    pub async fn accept(
        &self,
        stream: TcpStream,
        takes_joiner: impl FnOnce() -> Result<(), &'static str>,
        takes_agent: impl FnOnce() -> Result<Handle, &'static str>,
    ) -> io::Result<AcceptedConnection> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let loaded = self.configs.load_full();
        if offers_only(&handshake.client_hello(), JOIN_ALPN) {
            takes_joiner().map_err(io::Error::other)?;
            let stream = handshake.into_stream(Arc::clone(&loaded.join_server)).await?;
            let channel_binding = export_channel_binding(|out| {
                stream.get_ref().1.export_keying_material(out, JOIN_EXPORTER_LABEL, None)
            })?;
            let certificate = loaded.joiner_certificate(stream.get_ref().1);
            return Ok(AcceptedConnection::Joiner { stream, channel_binding, certificate });
        }
        let Some(member_configs) = &loaded.member else {
            return Err(io::Error::other(
                "this node has no certificate yet, so it only accepts responses about joining",
            ));
        };
        let offers_one_of = |names: [&[u8]; 2]| names.iter().any(|name| offers_only(&handshake.client_hello(), name));
        let is_agent = offers_one_of(agents::AGENT_ALPN);
        if is_agent || offers_one_of(DATACENTER_ALPN) {
            let config = if is_agent { &member_configs.agent_server } else { &member_configs.datacenter_server };
            let runtime = takes_agent().map_err(io::Error::other)?;
            let config = Arc::clone(config);
            // `into_stream` computes the key exchange before it returns its future.
            let stream =
                AbortOnDropHandle::new(runtime.spawn(async move { handshake.into_stream(config).await })).await??;
            let (name, spki_sha256) =
                agents::claimed_name_and_key_hash(stream.get_ref().1, is_agent && loaded.sources.files.is_some())?;
            return Ok(AcceptedConnection::Agent { stream, name, spki_sha256 });
        }
        let stream = handshake.into_stream(Arc::clone(&member_configs.server)).await;
        let stream = stream.inspect_err(|error| {
            // rustls reports its own errors and the peer's alerts with this kind.
            self.is_trust_in_doubt.fetch_or(error.kind() == io::ErrorKind::InvalidData, Ordering::Relaxed);
        })?;
        if loaded.has_retired_ca(member_configs, stream.get_ref().1) {
            return Ok(AcceptedConnection::FormerMember { stream });
        }
        let identity = loaded.peer_identity(stream.get_ref().1)?;
        Ok(AcceptedConnection::Peer { stream, identity })
    }

    /// The client's side of a handshake. The server's chain is verified; which node it is, is for the caller to check. The error has the
    /// kind `PermissionDenied` if the server presents a proof of membership that this node cannot verify.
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
        let certified = loaded.peer_identity(stream.get_ref().1)?;
        if certified.member.is_none() && self.trusted_by_name() == TrustedByName::Nobody {
            return Err(missing_proof_error(stream.get_ref().1, missing_proof_message(&certified.name)));
        }
        Ok((stream, certified))
    }
}

/// Describes a peer that has only a certificate of the operator's CA.
pub fn missing_proof_message(name: &str) -> String {
    format!(
        "{name} has a certificate of your CA, but no valid proof that it is a server of this cluster: a new or removed \
         host needs a join token; on a server, check the clock"
    )
}

impl StagedTls {
    /// Reads and checks the files. `name`: the node that the certificate has to name.
    pub fn read(config: TlsConfig, name: Option<&str>, usage: CertUsage) -> Result<StagedTls, TlsError> {
        let files = files::read_credentials(&config)?;
        let sources = Sources::of_host(files.clone(), config.clone(), name, usage);
        let member = sources.build()?.member.expect("there are files");
        // The chain is verified here, because peers trust the same CAs and would reject this node.
        let leaf = &files.chain[0];
        let intermediates = &files.chain[1..];
        let verified = verify_chain(leaf, intermediates, &files.roots).and_then(|()| match usage {
            CertUsage::Server => Ok(()),
            CertUsage::ServerAndClient => {
                member.client_verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).map(drop)
            }
        });
        let cert = config.cert_file.clone();
        let ca = config.ca_file.clone();
        verified.map_err(|source| match source {
            rustls::Error::InvalidCertificate(InvalidPurpose | InvalidPurposeContext { .. }) => {
                TlsError::WrongKeyUsage { cert }
            }
            rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => {
                TlsError::NotSignedByCa { cert, ca, source }
            }
            rustls::Error::InvalidCertificate(
                UnsupportedSignatureAlgorithmContext { .. } | UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
            ) => TlsError::UnsupportedSignature { cert },
            source => TlsError::UnverifiableChain { cert, source },
        })?;
        let found = member.identity.name;
        match name.filter(|own| *own != found) {
            Some(own) => Err(TlsError::WrongNodeName { path: config.cert_file, found, expected: own.to_owned() }),
            None => Ok(StagedTls(config, files)),
        }
    }
}

/// The client's side of a handshake with a node one wants to join. `files`: the certificate of this host, if it brings one. The error
/// has the kind `PermissionDenied` if the server's certificate does not fit these files.
pub async fn connect_to_join(
    address: IpAddr,
    stream: TcpStream,
    trust: &JoinTrust,
    files: Option<&TlsCredentials>,
) -> io::Result<JoinStream> {
    let builder = join_client_builder(trust, crypto_provider())?;
    let client = match files {
        Some(own) => builder.with_client_auth_cert(own.chain.clone(), own.key.clone_key()).map_err(io::Error::other)?,
        None => builder.with_no_client_auth(),
    };
    let stream = connect_with_alpn(client, JOIN_ALPN, address, stream).await?;
    let connection = stream.get_ref().1;
    check_server_against_files(connection, files)?;
    let channel_binding =
        export_channel_binding(|out| connection.export_keying_material(out, JOIN_EXPORTER_LABEL, None))?;
    let member_identity = connection.peer_certificates().and_then(<[_]>::split_first).and_then(|(leaf, others)| {
        CertInfo::parse(binding_certificate::member_certificate(leaf, others)?).ok()?.identity
    });
    let server_identity = member_identity.or_else(|| peer_identity_of(connection));
    Ok(JoinStream { stream, channel_binding, server_identity })
}

/// A host with certificate files only talks to servers that have a certificate of the same CAs.
fn check_server_against_files(connection: &CommonState, files: Option<&TlsCredentials>) -> io::Result<()> {
    let Some(files) = files else { return Ok(()) };
    let presented = connection.peer_certificates().and_then(<[_]>::split_first);
    let verified = presented.ok_or(rustls::Error::NoCertificatesPresented);
    verified.and_then(|(leaf, others)| verify_chain(leaf, others, &files.roots)).map_err(|error| {
        let text = format!(
            "its certificate is not valid for the CAs in tls.ca_file of this host ({error}); either all hosts of a \
             cluster bring certificates of the same CA, or none sets tls.cert_file"
        );
        io::Error::new(io::ErrorKind::PermissionDenied, text)
    })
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
    // A node that does not confirm the protocol has taken this client for a member without a certificate.
    if stream.get_ref().1.alpn_protocol() != Some(protocol) {
        let protocol = String::from_utf8_lossy(protocol);
        let text = format!("the node does not support {protocol}");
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
