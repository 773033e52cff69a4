//! TLS to servers that are no members of the cluster: health checks.

use super::certificate::CertInfo;
use super::clients::CertAndKeyFiles;
use super::files::{TlsError, read_private_key, read_roots, read_valid_certs};
use crate::telemetry::chain;
use konsul_api::sync::lock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The CAs of the system are read again after this time. Reading them takes some milliseconds.
const SYSTEM_ROOTS_TTL: Duration = Duration::from_secs(300);

static SYSTEM_ROOTS_CACHE: Mutex<Option<(Instant, Arc<TrustStore>)>> = Mutex::new(None);

/// Which servers a client believes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerTrust {
    /// Those with a certificate for their name by a CA that this system trusts.
    System,
    /// Those with a certificate for their name by one of these CAs.
    GivenCas(Vec<CertificateDer<'static>>),
    /// Every one. Neither the certificate nor the signature of the handshake is verified.
    Anyone,
}

/// The files with which checks authenticate and verify servers. They are read for each connection, so a renewed certificate is used at once.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CheckTls {
    /// The certificate for servers that ask for one.
    pub client: Option<CertAndKeyFiles>,
    /// The trusted CAs; `None`: those of the system.
    pub ca_file: Option<PathBuf>,
}

struct ClientCertificate {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl CheckTls {
    /// Does the same as [`connect_to_server`], with these files.
    pub async fn connect(
        &self,
        name: &str,
        stream: TcpStream,
        skips_verification: bool,
        protocol: &'static [u8],
    ) -> io::Result<TlsStream<TcpStream>> {
        let trust = match self.ca_file.clone() {
            _ if skips_verification => ServerTrust::Anyone,
            Some(path) => {
                ServerTrust::GivenCas(read_on_blocking_thread(move || read_roots("CA for checks", &path)).await?)
            }
            None => ServerTrust::System,
        };
        let own = match self.client.clone() {
            Some(files) => Some(read_on_blocking_thread(move || ClientCertificate::read(&files)).await?),
            None => None,
        };
        handshake(name, stream, trust, own, protocol).await.map_err(explain_self_signed)
    }
}

/// rustls has no variant for this error, which the usual certificate of an appliance causes.
fn explain_self_signed(error: io::Error) -> io::Error {
    if !error.to_string().contains("CaUsedAsEndEntity") {
        return error;
    }
    io::Error::new(
        error.kind(),
        "the certificate is self-signed; add it to agent.check_ca_file, or set tls_skip_verify",
    )
}

impl ClientCertificate {
    fn read(files: &CertAndKeyFiles) -> Result<ClientCertificate, TlsError> {
        let chain = read_valid_certs("certificate for checks", &files.cert_file)?;
        Ok(ClientCertificate { chain, key: read_private_key(&files.key_file)? })
    }
}

/// Reads files on a thread that may block.
async fn read_on_blocking_thread<T: Send + 'static>(
    files: impl FnOnce() -> Result<T, TlsError> + Send + 'static,
) -> io::Result<T> {
    let found = tokio::task::spawn_blocking(files).await.map_err(io::Error::other)?;
    found.map_err(|error| io::Error::other(chain(&error)))
}

/// The client's side of a handshake with the server of this name, which is to speak `protocol`; an empty one names none.
pub async fn connect_to_server(
    name: &str,
    stream: TcpStream,
    trust: ServerTrust,
    protocol: &'static [u8],
) -> io::Result<TlsStream<TcpStream>> {
    handshake(name, stream, trust, None, protocol).await
}

async fn handshake(
    name: &str,
    stream: TcpStream,
    trust: ServerTrust,
    own: Option<ClientCertificate>,
    protocol: &'static [u8],
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    let provider = super::crypto_provider();
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?;
    let verifier: Arc<dyn ServerCertVerifier> = match trust {
        ServerTrust::System => system_trust_store().await?,
        ServerTrust::GivenCas(authorities) => Arc::new(TrustStore::new(authorities)),
        ServerTrust::Anyone => Arc::new(AnyServerVerifier),
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut client = match own {
        Some(own) => builder
            .with_client_auth_cert(own.chain, own.key)
            .map_err(|error| io::Error::other(format!("use the certificate for checks with its key: {error}")))?,
        None => builder.with_no_client_auth(),
    };
    client.alpn_protocols = if protocol.is_empty() { Vec::new() } else { vec![protocol.to_vec()] };
    TlsConnector::from(Arc::new(client)).connect(name, stream).await
}

async fn system_trust_store() -> io::Result<Arc<TrustStore>> {
    let kept = lock(&SYSTEM_ROOTS_CACHE).clone();
    if let Some((_, roots)) = kept.filter(|(read, _)| read.elapsed() < SYSTEM_ROOTS_TTL) {
        return Ok(roots);
    }
    let found = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await.map_err(io::Error::other)?;
    let roots = TrustStore::new(found.certs);
    if roots.cas.is_empty() {
        return Err(io::Error::other("this system trusts no certificate authority; install ca-certificates"));
    }
    let roots = Arc::new(roots);
    *lock(&SYSTEM_ROOTS_CACHE) = Some((Instant::now(), Arc::clone(&roots)));
    Ok(roots)
}

/// Accepts a certificate for the server's name that a trusted CA has signed, or that is trusted itself.
#[derive(Debug)]
struct TrustStore {
    cas: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustStore {
    fn new(certificates: Vec<CertificateDer<'static>>) -> TrustStore {
        let mut cas = RootCertStore::empty();
        cas.add_parsable_certificates(certificates.iter().map(|it| CertificateDer::from(it.as_ref())));
        TrustStore { cas, certificates, algorithms: super::crypto_provider().signature_verification_algorithms }
    }

    /// Returns whether exactly this certificate is trusted and valid now. OpenSSL marks self-signed certificates as CAs, which a chain
    /// must not begin with.
    fn contains(&self, certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
        let now_ms = now.as_secs().saturating_mul(1000);
        let is_valid = |CertInfo { validity, .. }| (validity.not_before_ms..=validity.not_after_ms).contains(&now_ms);
        self.certificates.iter().any(|known| **known == **certificate)
            && CertInfo::parse(certificate).is_ok_and(is_valid)
    }
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        if !self.contains(end_entity, now) {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.cas, intermediates, now, self.algorithms.all)?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Accepts every server. A signature proves nothing if any key may make it, and verifying it would reject old certificates and short keys.
#[derive(Debug)]
struct AnyServerVerifier;

impl ServerCertVerifier for AnyServerVerifier {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        use SignatureScheme as S;
        let mut schemes = super::crypto_provider().signature_verification_algorithms.supported_schemes();
        schemes.extend([S::ECDSA_NISTP521_SHA512, S::ED448, S::RSA_PKCS1_SHA1, S::ECDSA_SHA1_Legacy]);
        schemes
    }
}
