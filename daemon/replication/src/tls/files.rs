//! Certificates that people bring as files: read, checked, and named when they cannot be used.

use super::certificate::{CertInfo, NODE_URI};
use super::secret_file::warn_if_exposed;
use super::{Material, TlsVersion};
use crate::text_file;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::VerifierBuilderError;
use std::io;
use std::path::{Path, PathBuf};

/// The marks of an encrypted key, in PKCS #8 and in the older format of OpenSSL.
const ENCRYPTED: [&str; 2] = ["-----BEGIN ENCRYPTED PRIVATE KEY-----", "Proc-Type: 4,ENCRYPTED"];

/// Files and rules of the encryption between nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsConfig {
    /// PEM file with this node's certificate, then any intermediates. It carries the URI `konsul://node/NAME` and is
    /// good for both server and client authentication.
    pub cert_file: PathBuf,
    /// PEM file with the private key of the certificate.
    pub key_file: PathBuf,
    /// PEM file with the certificates of the CAs that sign the nodes' certificates.
    pub ca_file: PathBuf,
    /// Oldest TLS version accepted.
    pub min_version: TlsVersion,
}

impl TlsConfig {
    /// Stands in messages for data that never was a file, or is a file of this node itself.
    pub(super) fn in_memory(min_version: TlsVersion) -> TlsConfig {
        let place = || PathBuf::from("(this node's own)");
        TlsConfig { cert_file: place(), key_file: place(), ca_file: place(), min_version }
    }
}

/// TLS files that cannot be used. The loaded ones stay in use.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("read {what} {path}; check that the file exists and that this process may read it")]
    Read { what: &'static str, path: PathBuf, source: io::Error },
    #[error("{what} {path} is not PEM; convert it with `openssl`")]
    NotPem { what: &'static str, path: PathBuf, source: pem::Error },
    #[error("{what} {path} does not contain a PEM block `{block}`")]
    Empty { what: &'static str, path: PathBuf, block: &'static str },
    #[error("key {path} is encrypted; write it without a passphrase: openssl pkey -in {path} -out FILE")]
    Encrypted { path: PathBuf },
    #[error("{what} {path} is not an X.509 certificate: {reason}")]
    NotX509 { what: &'static str, path: PathBuf, reason: String },
    #[error("{what} {path} expired on {not_after}; renew it")]
    Expired { what: &'static str, path: PathBuf, not_after: String },
    #[error("{what} {path} is not valid before {not_before}; check this host's clock")]
    NotYetValid { what: &'static str, path: PathBuf, not_before: String },
    #[error("certificate {path} contains no node name; issue it with exactly one URI SAN {NODE_URI}NAME")]
    NoName { path: PathBuf },
    #[error("certificate {path} belongs to node {found}, but this node is {expected}; use this node's own certificate")]
    OtherNode { path: PathBuf, found: String, expected: String },
    #[error(
        "certificate {cert} is not signed by a CA in {ca}, or not valid for servers; add its CA to that \
         file"
    )]
    NotSigned { cert: PathBuf, ca: PathBuf, source: rustls::Error },
    #[error("key {key} does not belong to certificate {cert}; use the key of this certificate")]
    KeyMismatch { key: PathBuf, cert: PathBuf },
    #[error("use certificate {cert} with key {key}")]
    Unusable { cert: PathBuf, key: PathBuf, source: rustls::Error },
    #[error("use the CAs in {path}")]
    Ca { path: PathBuf, source: rustls::Error },
    #[error("verify clients against the CAs in {path}")]
    ClientVerifier { path: PathBuf, source: VerifierBuilderError },
    #[error("use TLS {min_version:?} and newer")]
    Version { min_version: TlsVersion, source: rustls::Error },
    #[error("create the temporary certificate of a node that has not joined a cluster")]
    TemporaryCert { source: rcgen::Error },
    #[error("create the certificate of this host from its own key")]
    OwnKey { source: rcgen::Error },
}

/// Reads the files; their certificates are valid now.
pub(super) fn read_all(config: &TlsConfig) -> Result<Material, TlsError> {
    let chain = certificates("certificate", &config.cert_file)?;
    let key = private_key(&config.key_file)?;
    warn_if_exposed("the private key", &config.key_file);
    let roots = certificates("authority", &config.ca_file)?;
    Ok(Material { chain, key, roots, cross_signed: Vec::new() })
}

fn read(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    text_file::read_pem(path).map_err(|source| TlsError::Read { what, path: path.to_owned(), source })
}

/// At least one certificate, all parseable and valid now.
pub(super) fn certificates(what: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = read(what, path)?;
    let certificates = CertificateDer::pem_slice_iter(&bytes)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|source| TlsError::NotPem { what, path: path.to_owned(), source })?;
    if certificates.is_empty() {
        return Err(TlsError::Empty { what, path: path.to_owned(), block: "CERTIFICATE" });
    }
    if has_skipped(&bytes, certificates.len()) {
        tracing::warn!("{}", skipped_message(path));
    }
    certificates.iter().try_for_each(|certificate| check_dates(what, path, certificate))?;
    Ok(certificates)
}

/// Returns a warning if the file has a certificate that is skipped. The node still starts, because the others may suffice.
pub fn skipped_cert_warning(path: &Path) -> Option<String> {
    let bytes = text_file::read_pem(path).ok()?;
    has_skipped(&bytes, CertificateDer::pem_slice_iter(&bytes).count()).then(|| skipped_message(path))
}

/// Looks for the marks of more certificates than were parsed: indented, incomplete, in UTF-16, or in DER.
fn has_skipped(bytes: &[u8], parsed: usize) -> bool {
    let text = String::from_utf8_lossy(bytes).replace('\0', "");
    let marks = text.lines().filter(|line| !line.starts_with('#') && line.contains("CERTIFICATE-----")).count();
    marks > 2 * parsed || text.contains("0\u{fffd}")
}

fn skipped_message(path: &Path) -> String {
    format!(
        "{} has a certificate that is not a plain PEM block, and is skipped; convert it with `openssl x509`",
        path.display()
    )
}

fn check_dates(what: &'static str, path: &Path, certificate: &CertificateDer<'_>) -> Result<(), TlsError> {
    let path = path.to_owned();
    let facts = match CertInfo::of(certificate) {
        Ok(facts) => facts,
        Err(error) => return Err(TlsError::NotX509 { what, path, reason: error.reason }),
    };
    let now = x509_parser::time::ASN1Time::now();
    let (validity, now_ms) = (facts.validity, u64::try_from(now.timestamp()).unwrap_or(0).saturating_mul(1_000));
    if now_ms > validity.not_after_ms {
        return Err(TlsError::Expired { what, path, not_after: super::date(validity.not_after_ms) });
    }
    if now_ms < validity.not_before_ms {
        return Err(TlsError::NotYetValid { what, path, not_before: super::date(validity.not_before_ms) });
    }
    Ok(())
}

pub(super) fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let what = "key";
    let bytes = read(what, path)?;
    let is_encrypted = ENCRYPTED.iter().any(|mark| String::from_utf8_lossy(&bytes).contains(mark));
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|source| match source {
        _ if is_encrypted => TlsError::Encrypted { path: path.to_owned() },
        pem::Error::NoItemsFound => TlsError::Empty { what, path: path.to_owned(), block: "PRIVATE KEY" },
        source => TlsError::NotPem { what, path: path.to_owned(), source },
    })
}
