//! TLS connections to a server: trusted CAs and the client's certificate. The environment sets both, as for Consul's clients.

use super::profile;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
};
use serde::{Deserialize, Serialize};
use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Created for the first server whose address begins with `https`.
static CLIENT_CONFIG: OnceLock<Result<Arc<ClientConfig>, String>> = OnceLock::new();
/// Set if all servers are processes on this host.
static LOCAL_ONLY_CLIENT_CERT: OnceLock<Option<ClientCertFiles>> = OnceLock::new();

/// The files of a certificate for clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientCertFiles {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

/// Declares that no connection of this process leaves the host. They then need no more proof than those without TLS, so the certificate
/// of a server need not have its local address. `identity` applies unless the environment names another one.
pub(crate) fn assume_local_connections(identity: Option<ClientCertFiles>) {
    LOCAL_ONLY_CLIENT_CERT.get_or_init(|| identity);
}

/// Returns the first of these variables that is set and not empty.
pub(crate) fn first_set_variable(names: &[&'static str]) -> Option<(&'static str, String)> {
    names.iter().find_map(|name| Some((*name, std::env::var(name).ok().filter(|value| !value.is_empty())?)))
}

/// Returns whether addresses without a scheme mean `https`.
pub(crate) fn is_https_default() -> bool {
    first_set_variable(&["CONSUL_HTTP_SSL"]).is_some_and(|(_, value)| is_true(&value))
}

fn is_true(value: &str) -> bool {
    matches!(value, "1" | "t" | "T" | "true" | "TRUE" | "True")
}

/// Performs the client's side of a TLS handshake.
pub(crate) async fn connect(host: &str, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let config =
        CLIENT_CONFIG.get_or_init(|| client_config_from_env().map(Arc::new)).clone().map_err(io::Error::other)?;
    let name = first_set_variable(&["CONSUL_TLS_SERVER_NAME"]).map_or_else(|| host.to_owned(), |(_, name)| name);
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    TlsConnector::from(config).connect(name, stream).await.map_err(|error| {
        // All CAs of a cluster have the same name, so a client that trusts an earlier CA sees a bad signature, not an unknown issuer.
        let is_unknown_ca = matches!(
            error.get_ref().and_then(|cause| cause.downcast_ref()),
            Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature))
        );
        let hint = if profile::active().is_some() {
            "; the CA in your profile is not that of this server, so ask for a new profile"
        } else {
            "; export the cluster's CA certificate with `konsulctl ca export` and name the file in KONSUL_CACERT"
        };
        if is_unknown_ca { io::Error::new(error.kind(), format!("{error}{hint}")) } else { error }
    })
}

/// Returns whether the HTTPS server at this address of the host refuses a client without a certificate.
pub(crate) async fn needs_client_certificate(address: std::net::SocketAddr) -> anyhow::Result<bool> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    const RESPONSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
    let builder = ClientConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions()?;
    let builder =
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(crypto_provider())));
    let connector = TlsConnector::from(Arc::new(builder.with_no_client_auth()));
    let stream = TcpStream::connect(address).await?;
    // With TLS 1.3, the refusal arrives after the handshake.
    let response = async {
        let mut stream = connector.connect(address.ip().into(), stream).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        stream.read_u8().await
    };
    Ok(tokio::time::timeout(RESPONSE_TIMEOUT, response).await?.is_err())
}

/// Returns the configuration for servers that do not belong to the cluster, such as object stores. It trusts the CAs of this host,
/// whatever the environment says about the cluster.
pub(crate) fn config_for_external_servers() -> Result<Arc<ClientConfig>, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err("this system trusts no certificate authority; install the package ca-certificates".to_owned());
    }
    let versions = ClientConfig::builder_with_provider(crypto_provider());
    let config = versions.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()))
}

#[expect(
    deprecated,
    reason = "the other provider has post-quantum algorithms, but takes minutes to compile and needs CMake on some hosts"
)]
fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn client_config_from_env() -> Result<ClientConfig, String> {
    let provider = crypto_provider();
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .map_err(|error| error.to_string())?;
    let is_verification_off =
        first_set_variable(&["CONSUL_HTTP_SSL_VERIFY"]).is_some_and(|(_, value)| !is_true(&value));
    let are_servers_local = LOCAL_ONLY_CLIENT_CERT.get().is_some();
    let builder = if is_verification_off || are_servers_local {
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider)))
    } else {
        builder.with_root_certificates(load_root_cas()?)
    };
    let Some([cert, key]) = client_cert_and_key()? else { return Ok(builder.with_no_client_auth()) };
    let secret = PrivateKeyDer::from_pem_slice(&read_pem(key.setting, &key.path)?);
    let secret = secret.map_err(|error| format!("{}={}: {error}", key.setting, key.path.display()))?;
    builder
        .with_client_auth_cert(read_certificates(cert.setting, &cert.path)?, secret)
        .map_err(|error| error.to_string())
}

/// A file, with the variable or key that names it, for errors.
struct ConfiguredFile {
    setting: &'static str,
    path: PathBuf,
}

impl ConfiguredFile {
    fn from_variables(names: &[&'static str]) -> Option<Self> {
        first_set_variable(names).map(|(setting, path)| Self { setting, path: path.into() })
    }
}

/// Returns the files with which this client identifies itself, if there are any.
fn client_cert_and_key() -> Result<Option<[ConfiguredFile; 2]>, String> {
    let cert = ConfiguredFile::from_variables(&["KONSUL_CLIENT_CERT", "CONSUL_CLIENT_CERT"]);
    let key = ConfiguredFile::from_variables(&["KONSUL_CLIENT_KEY", "CONSUL_CLIENT_KEY"]);
    match (cert, key) {
        (Some(cert), Some(key)) => Ok(Some([cert, key])),
        (Some(cert), None) => Err(format!("{} is set, but not KONSUL_CLIENT_KEY, its key", cert.setting)),
        (None, Some(key)) => Err(format!("{} is set, but not KONSUL_CLIENT_CERT, its certificate", key.setting)),
        (None, None) => {
            let Some(ClientCertFiles { cert, key }) = LOCAL_ONLY_CLIENT_CERT.get().cloned().flatten() else {
                return Ok(None);
            };
            Ok(Some([
                ConfiguredFile { setting: "cert_file", path: cert },
                ConfiguredFile { setting: "key_file", path: key },
            ]))
        }
    }
}

/// Returns the configured CAs, otherwise those of this host.
fn load_root_cas() -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let found = if let Some((name, path)) = first_set_variable(&["KONSUL_CACERT", "CONSUL_CACERT"]) {
        read_certificates(name, Path::new(&path))?
    } else if let Some((name, path)) = first_set_variable(&["CONSUL_CAPATH"]) {
        let files = std::fs::read_dir(&path).map_err(|error| format!("{name}={path}: {error}"))?;
        let files: Vec<PathBuf> =
            files.filter_map(|file| Some(file.ok()?.path())).filter(|file| file.is_file()).collect();
        files.iter().filter_map(|file| read_certificates(name, file).ok()).flatten().collect()
    } else if let Some(profile) = profile::active()
        && let Some(pem) = &profile.content.ca
    {
        parse_certificates(pem.as_bytes()).map_err(|why| format!("the ca in {}: {why}", profile.path.display()))?
    } else {
        rustls_native_certs::load_native_certs().certs
    };
    // The CAs of a host may include malformed ones, which other programs ignore as well.
    let (usable_count, malformed_count) = roots.add_parsable_certificates(found);
    if usable_count == 0 && malformed_count > 0 {
        return Err("none of the configured certificate authorities can be used".to_owned());
    }
    Ok(roots)
}

fn read_pem(variable: &str, path: &Path) -> Result<Vec<u8>, String> {
    let wrong = |why: &dyn std::fmt::Display| format!("{variable}={}: {why}", path.display());
    konsul_api::text::decode_pem_file(&std::fs::read(path).map_err(|error| wrong(&error))?)
        .map_err(|error| wrong(&error))
}

fn read_certificates(variable: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    parse_certificates(&read_pem(variable, path)?).map_err(|why| format!("{variable}={}: {why}", path.display()))
}

fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let found: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(|error| error.to_string())?;
    if found.is_empty() { Err("the file contains no PEM certificate".to_owned()) } else { Ok(found) }
}

/// Accepts every certificate of a server, for `CONSUL_HTTP_SSL_VERIFY=false` and on the own host.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
