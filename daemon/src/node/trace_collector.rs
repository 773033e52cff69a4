//! Sends traces to the collector. Each request uses a new connection, because the collector is nearby or the requests are large.

use crate::fetch::{self, Request};
use bytes::Bytes;
use konsul_replication::telemetry::trace::{Collector, CollectorError, TraceConfig};
use konsul_replication::text_file;
use konsul_replication::tls::ServerTrust;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use std::path::{Path, PathBuf};

/// Maximum size of the collector's response. Valid responses are smaller.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The server to which this node sends traces.
#[derive(Debug)]
pub struct TraceCollector {
    url: String,
    trust: ServerTrust,
}

/// The certificate of the collector could never be verified.
#[derive(Debug, thiserror::Error)]
pub enum TraceCollectorError {
    #[error("read telemetry.otlp_ca_file {path}")]
    ReadCaFile { path: PathBuf, source: pem::Error },
    #[error("telemetry.otlp_ca_file {path} holds no certificate that can sign others")]
    NoCaInFile { path: PathBuf },
    #[error(
        "this system trusts no certificate authority (package ca-certificates); install it, or set telemetry.otlp_ca_file"
    )]
    NoSystemRoots,
}

impl TraceCollector {
    /// Reads the CAs for the collector's certificate. Sends no request yet.
    pub fn new(config: &TraceConfig) -> Result<TraceCollector, TraceCollectorError> {
        let trust = match &config.ca_file {
            Some(path) => ServerTrust::GivenCas(read_ca_certificates(path)?),
            None => ServerTrust::System,
        };
        let needs_roots = trust == ServerTrust::System && config.endpoint.starts_with("https:");
        if needs_roots && rustls_native_certs::load_native_certs().certs.is_empty() {
            return Err(TraceCollectorError::NoSystemRoots);
        }
        Ok(TraceCollector { url: format!("{}/v1/traces", config.endpoint), trust })
    }
}

impl Collector for TraceCollector {
    async fn post(&self, body: Bytes) -> Result<(u16, Bytes), CollectorError> {
        let headers = [
            ("content-type", "application/x-protobuf"),
            ("user-agent", concat!("konsuld/", env!("CARGO_PKG_VERSION"))),
        ];
        let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
        let request = Request { method: "POST", url: self.url.clone(), headers, body };
        let reply = fetch::send(request, self.trust.clone(), RESPONSE_BYTES_MAX).await?;
        Ok((reply.status, reply.body))
    }
}

fn read_ca_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TraceCollectorError> {
    let read_failure = |source| TraceCollectorError::ReadCaFile { path: path.to_owned(), source };
    let pem = text_file::read_pem(path).map_err(|error| read_failure(pem::Error::Io(error)))?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>().map_err(read_failure)?;
    let (usable_count, _) = RootCertStore::empty().add_parsable_certificates(certificates.iter().cloned());
    if usable_count == 0 { Err(TraceCollectorError::NoCaInFile { path: path.to_owned() }) } else { Ok(certificates) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fetch::FetchError;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
    use rustls::pki_types::PrivateKeyDer;
    use std::io;
    use std::sync::Arc;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    /// Answers one request over TLS with this status. Returns the bytes of the request.
    async fn serve_one_request(
        listener: TcpListener,
        config: Arc<rustls::ServerConfig>,
        status: &'static str,
    ) -> io::Result<Vec<u8>> {
        let (stream, _) = listener.accept().await?;
        let mut stream = TlsAcceptor::from(config).accept(stream).await?;
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\nspans") {
            if stream.read_buf(&mut request).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").as_bytes()).await?;
        stream.flush().await?;
        Ok(request)
    }

    async fn post_to_test_collector(
        target: impl FnOnce(u16) -> TraceConfig,
        config: &Arc<rustls::ServerConfig>,
        status: &'static str,
    ) -> (Result<u16, CollectorError>, io::Result<Vec<u8>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = TraceCollector::new(&target(listener.local_addr().unwrap().port())).unwrap();
        let post = async { target.post(Bytes::from_static(b"spans")).await.map(|(status, _)| status) };
        tokio::join!(post, serve_one_request(listener, Arc::clone(config), status))
    }

    #[tokio::test]
    async fn a_trace_collector_is_trusted_only_with_the_configured_ca() {
        let dir = tempfile::tempdir().unwrap();
        let ca = |name: &str| {
            let mut params = CertificateParams::new(Vec::new()).unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
            let path = dir.path().join(name);
            std::fs::write(&path, issuer.pem()).unwrap();
            (issuer, path)
        };
        let ((issuer, known), (_, other)) = (ca("ca.pem"), ca("other.pem"));
        let key = KeyPair::generate().unwrap();
        let leaf = CertificateParams::new(vec!["localhost".to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
        let provider = konsul_replication::tls::crypto_provider();
        let server =
            rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let server = server.with_no_client_auth().with_single_cert(vec![leaf.der().clone()], key).unwrap();
        let server = Arc::new(server);
        let config = |ca_file: &Path| {
            let (ca_file, node) = (Some(ca_file.to_owned()), "n1".to_owned());
            move |port| TraceConfig { endpoint: format!("https://localhost:{port}"), sample_ratio: 1.0, ca_file, node }
        };

        let (sent, request) = post_to_test_collector(config(&known), &server, "200 OK").await;
        assert_eq!(sent.unwrap(), 200);
        let request = String::from_utf8(request.unwrap()).unwrap();
        assert!(request.starts_with("POST /v1/traces HTTP/1.1\r\nhost: localhost:"), "{request}");
        let (sent, _) = post_to_test_collector(config(&known), &server, "503 Service Unavailable").await;
        assert_eq!(sent.unwrap(), 503);
        let (sent, heard) = post_to_test_collector(config(&other), &server, "200 OK").await;
        let why = sent.unwrap_err().downcast::<FetchError>().unwrap();
        assert!(matches!(*why, FetchError::Connect { .. }), "{why:?}");
        assert!(heard.is_err(), "it was sent to a stranger");

        let empty = dir.path().join("empty.pem");
        std::fs::write(&empty, "").unwrap();
        let refused = |path: &Path| TraceCollector::new(&config(path)(1)).unwrap_err().to_string();
        assert!(refused(&empty).contains("holds no certificate"), "{}", refused(&empty));
        assert!(refused(&dir.path().join("none.pem")).contains("none.pem"));
    }
}
