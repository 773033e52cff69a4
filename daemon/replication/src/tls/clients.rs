//! TLS for clients of the API: they verify this node, and need a certificate themselves only if the configuration says so.
//!
//! By default a client sees the certificate that the node has of the cluster's own CA. It names the host and its
//! addresses, and it is replaced while the node runs.

use super::files::{read_certs, read_private_key, read_roots, read_valid_certs};
use super::verify::root_store_of;
use super::{CertInfo, PeerTls, TlsError, warn_if_exposed};
use arc_swap::ArcSwap;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// ALPN name of the clients' protocol.
const ALPN: &[u8] = b"http/1.1";

/// Files that people bring for the port of clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertAndKeyFiles {
    /// PEM file with the certificate that clients see, then any intermediates.
    pub cert_file: PathBuf,
    /// PEM file with its private key.
    pub key_file: PathBuf,
}

/// Which certificate clients see, and whether they need one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientTlsConfig {
    /// `None`: the certificate of this node.
    pub files: Option<CertAndKeyFiles>,
    /// PEM file with the CAs that sign the certificates of clients; `None`: a client needs none.
    pub client_ca_file: Option<PathBuf>,
}

/// The server's end of TLS for clients. Cheap to clone; all clones see an exchange.
#[derive(Debug, Clone)]
pub struct ApiServerTls {
    config: ClientTlsConfig,
    /// This node's own.
    node_tls: Option<PeerTls>,
    active: Arc<ArcSwap<ActiveConfig>>,
}

#[derive(Debug, Default)]
struct ActiveConfig {
    /// The certificates that `server_config` shows.
    chain: Vec<CertificateDer<'static>>,
    server_config: Option<Arc<ServerConfig>>,
    /// The CAs that sign the certificates of clients, from the last usable version of the file: the certificate of this
    /// node is replaced every few days, also if a CA of clients has expired meanwhile.
    client_cas: Option<Arc<RootCertStore>>,
}

impl ApiServerTls {
    /// Reads and checks the files, if there are some. `node_tls`: the node's own end of TLS, if it has one. An expired certificate is
    /// accepted, because the other ports of the node have to open.
    pub fn open(config: ClientTlsConfig, node_tls: Option<PeerTls>) -> Result<ApiServerTls, TlsError> {
        let this = ApiServerTls { config, node_tls, active: Arc::default() };
        this.load_files(|path| read_certs("certificate", path))?;
        Ok(this)
    }

    /// Reads the files again, and uses them if all of them are good.
    pub fn reload_files(&self) -> Result<(), TlsError> {
        self.load_files(|path| read_valid_certs("certificate", path))
    }

    /// Returns the paths of all files.
    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        let files = self.config.files.iter().flat_map(|files| [&files.cert_file, &files.key_file]);
        files.chain(&self.config.client_ca_file)
    }

    /// Returns whether clients see the certificate of this node, and not one from `cert_file`.
    pub fn shows_node_certificate(&self) -> bool {
        self.config.files.is_none()
    }

    /// Returns the certificates from `cert_file` that are in use.
    pub fn file_chain(&self) -> Vec<CertificateDer<'static>> {
        self.config.files.as_ref().map(|_| self.active.load().chain.clone()).unwrap_or_default()
    }

    /// The server's side of a handshake.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        TlsAcceptor::from(self.server_config()?).accept(stream).await
    }

    /// Returns the configuration for the next handshake. With `cert_file`, it is the one that was loaded. Without, it presents the
    /// certificate of this node, and is built again whenever that chain has changed.
    fn server_config(&self) -> io::Result<Arc<ServerConfig>> {
        let loaded = self.active.load();
        if let (Some(server), Some(_)) = (&loaded.server_config, &self.config.files) {
            return Ok(Arc::clone(server));
        }
        let credentials = self.node_tls.as_ref().and_then(PeerTls::presented_credentials).ok_or_else(|| {
            io::Error::other("this node has no certificate yet: join a cluster, or set https.cert_file")
        })?;
        // A client that was given an older CA finds the way to the newest by the cross-certificates. The older CAs themselves would mislead
        // Java, which also accepts only ten certificates.
        let is_signed_by_other_ca = |certificate: &CertificateDer<'_>| {
            CertInfo::parse(certificate).is_ok_and(|it| it.issuer_key_id.is_some() && !it.is_signed_by(&it))
        };
        let count_max = self.node_tls.as_ref().map_or(0, |tls| tls.api_cross_certs_max.load(Ordering::Relaxed));
        let cross_signed = credentials.cross_signed.into_iter().filter(is_signed_by_other_ca).take(count_max);
        let chain: Vec<_> = credentials.chain.into_iter().chain(cross_signed).collect();
        if let Some(server) = &loaded.server_config
            && loaded.chain == chain
        {
            return Ok(Arc::clone(server));
        }
        let client_cas = loaded.client_cas.clone();
        let server =
            self.build_server_config(chain.clone(), credentials.key, client_cas.as_ref()).map_err(io::Error::other)?;
        self.active.store(Arc::new(ActiveConfig { chain, server_config: Some(Arc::clone(&server)), client_cas }));
        Ok(server)
    }

    fn load_files(
        &self,
        read_chain: fn(&Path) -> Result<Vec<CertificateDer<'static>>, TlsError>,
    ) -> Result<(), TlsError> {
        let client_cas = self.client_cas()?.map(Arc::new);
        let Some(files) = &self.config.files else {
            // The rest is made with the next connection.
            self.active.store(Arc::new(ActiveConfig { client_cas, ..ActiveConfig::default() }));
            return Ok(());
        };
        let chain = read_chain(&files.cert_file)?;
        let key = read_private_key(&files.key_file)?;
        warn_if_exposed("the private key", &files.key_file);
        let server =
            self.build_server_config(chain.clone(), key, client_cas.as_ref()).map_err(|source| match source {
                BuildError::Tls(error) => error,
                BuildError::UnusableCertOrKey(rustls::Error::InconsistentKeys(_)) => {
                    TlsError::KeyMismatch { key: files.key_file.clone(), cert: files.cert_file.clone() }
                }
                BuildError::UnusableCertOrKey(source) => {
                    TlsError::UnusableCertOrKey { cert: files.cert_file.clone(), key: files.key_file.clone(), source }
                }
            })?;
        self.active.store(Arc::new(ActiveConfig { chain, server_config: Some(server), client_cas }));
        Ok(())
    }

    fn client_cas(&self) -> Result<Option<RootCertStore>, TlsError> {
        let Some(path) = &self.config.client_ca_file else { return Ok(None) };
        let roots = root_store_of(read_roots("authority", path)?);
        roots.map(Some).map_err(|source| TlsError::UnusableCa { path: path.clone(), source })
    }

    fn build_server_config(
        &self,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        clients: Option<&Arc<RootCertStore>>,
    ) -> Result<Arc<ServerConfig>, BuildError> {
        let provider = super::crypto_provider();
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .map_err(BuildError::UnusableCertOrKey)?;
        let builder = match (clients, &self.config.client_ca_file) {
            (Some(roots), Some(path)) => {
                let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider).build();
                let failed = |source| TlsError::BuildClientVerifier { path: path.clone(), source };
                builder.with_client_cert_verifier(verifier.map_err(failed)?)
            }
            _ => builder.with_no_client_auth(),
        };
        let mut server = builder.with_single_cert(chain, key).map_err(BuildError::UnusableCertOrKey)?;
        server.alpn_protocols = vec![ALPN.to_vec()];
        Ok(Arc::new(server))
    }
}

#[derive(Debug, thiserror::Error)]
enum BuildError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("use the certificate")]
    UnusableCertOrKey(#[source] rustls::Error),
}
