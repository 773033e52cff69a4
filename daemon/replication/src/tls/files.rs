//! Certificates that people bring as files: read, checked, and named when they cannot be used.

use super::certificate::{CertInfo, NODE_URI_PREFIX};
use super::secret_file::warn_if_exposed;
use super::{TlsCredentials, TlsVersion};
use crate::text_file;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::VerifierBuilderError;
use std::io;
use std::path::{Path, PathBuf};

/// The marks of an encrypted key, in PKCS #8 and in the older format of OpenSSL.
const ENCRYPTED_KEY_MARKERS: [&str; 2] = ["-----BEGIN ENCRYPTED PRIVATE KEY-----", "Proc-Type: 4,ENCRYPTED"];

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
    #[error("read {file_kind} {path}; check that the file exists and that this process may read it")]
    Read { file_kind: &'static str, path: PathBuf, source: io::Error },
    #[error("{file_kind} {path} is not PEM; convert it with `openssl`")]
    NotPem { file_kind: &'static str, path: PathBuf, source: pem::Error },
    #[error("{file_kind} {path} does not contain a PEM block `{block}`")]
    MissingPemBlock { file_kind: &'static str, path: PathBuf, block: &'static str },
    #[error("key {path} is encrypted; write it without a passphrase: openssl pkey -in {path} -out FILE")]
    EncryptedKey { path: PathBuf },
    #[error("{file_kind} {path} is not an X.509 certificate: {reason}")]
    NotX509 { file_kind: &'static str, path: PathBuf, reason: String },
    #[error("{file_kind} {path} expired on {not_after}; renew it")]
    Expired { file_kind: &'static str, path: PathBuf, not_after: String },
    #[error("{file_kind} {path} is not valid before {not_before}; check this host's clock")]
    NotYetValid { file_kind: &'static str, path: PathBuf, not_before: String },
    #[error(
        "the first certificate in {path} contains no node name; put this host's certificate first, and issue it with exactly \
         one URI SAN {NODE_URI_PREFIX}NAME or, with join tokens, with the node's name as a DNS name"
    )]
    NoNodeName { path: PathBuf },
    #[error(
        "certificate {path} is for {names}, but this node is {node}; issue it with exactly that DNS name or, before the host joins, set \
         node.name to one of its names"
    )]
    OtherDnsNames { path: PathBuf, names: String, node: String },
    #[error("certificate {path} belongs to node {found}, but this node is {expected}; use this node's own certificate")]
    WrongNodeName { path: PathBuf, found: String, expected: String },
    #[error(
        "certificate {cert} is not signed by a CA in {ca}; append its intermediate certificates to it, or add its root to that file, where it must not have expired"
    )]
    NotSignedByCa { cert: PathBuf, ca: PathBuf, source: rustls::Error },
    #[error(
        "the chain of certificate {cert} is invalid, or uses an algorithm or extension that own-certificates.md excludes"
    )]
    UnverifiableChain { cert: PathBuf, source: rustls::Error },
    #[error(
        "the chain of certificate {cert} has a signature that Konsul cannot verify, such as ECDSA with SHA-512 or P-521, or \
         RSA-PSS with a salt longer than its hash; sign it with SHA-256 or SHA-384"
    )]
    UnsupportedSignature { cert: PathBuf },
    #[error(
        "certificate {cert} is not valid for both ends of a connection; issue it with the extended key usages serverAuth and clientAuth"
    )]
    WrongKeyUsage { cert: PathBuf },
    #[error("key {key} does not belong to certificate {cert}; use the key of the first certificate in that file")]
    KeyMismatch { key: PathBuf, cert: PathBuf },
    #[error(
        "use certificate {cert} with key {key}, which has to be Ed25519, RSA of 2,048 to 4,096 bits, or P-256 or \
         P-384 with a named curve and its public part"
    )]
    UnusableCertOrKey { cert: PathBuf, key: PathBuf, source: rustls::Error },
    #[error("use the CAs in {path}")]
    UnusableCa { path: PathBuf, source: rustls::Error },
    #[error("verify clients against the CAs in {path}")]
    BuildClientVerifier { path: PathBuf, source: VerifierBuilderError },
    #[error("use TLS {min_version:?} and newer")]
    UnsupportedVersion { min_version: TlsVersion, source: rustls::Error },
    #[error("create the temporary certificate of a node that has not joined a cluster")]
    CreateTemporaryCert { source: rcgen::Error },
    #[error("use the certificate that the cluster has issued")]
    UnusableIssuedCert { source: rustls::Error },
    #[error("create the certificate of this host from its own key")]
    CreateCertFromOwnKey { source: rcgen::Error },
}

/// Reads the files; their certificates are valid now.
pub(super) fn read_credentials(config: &TlsConfig) -> Result<TlsCredentials, TlsError> {
    let chain = read_valid_certs("certificate", &config.cert_file)?;
    let key = read_private_key(&config.key_file)?;
    warn_if_exposed("the private key", &config.key_file);
    let roots = read_roots("authority", &config.ca_file)?;
    Ok(TlsCredentials { chain, key, roots, cross_signed: Vec::new() })
}

fn read(file_kind: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    text_file::read_pem(path).map_err(|source| TlsError::Read { file_kind, path: path.to_owned(), source })
}

/// At least one certificate, all parseable and valid now.
pub(super) fn read_valid_certs(file_kind: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates = read_certs(file_kind, path)?;
    for (at, certificate) in certificates.iter().enumerate() {
        check_dates(if at == 0 { file_kind } else { "a further certificate in" }, path, certificate)?;
    }
    Ok(certificates)
}

/// Returns the CAs that have not expired, and fails if there is none. A bundle often contains former roots, and the next one before its
/// time.
pub(super) fn read_roots(file_kind: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let mut roots = Vec::new();
    let mut expired = None;
    for root in read_certs(file_kind, path)? {
        match check_dates(file_kind, path, &root) {
            Ok(()) | Err(TlsError::NotYetValid { .. }) => roots.push(root),
            Err(error @ TlsError::Expired { .. }) => expired = Some(error),
            Err(error) => return Err(error),
        }
    }
    match expired {
        Some(error) if roots.is_empty() => Err(error),
        Some(_) | None => Ok(roots),
    }
}

pub(super) fn read_certs(file_kind: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = read(file_kind, path)?;
    let certificates = CertificateDer::pem_slice_iter(&bytes)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|source| TlsError::NotPem { file_kind, path: path.to_owned(), source })?;
    if certificates.is_empty() {
        return Err(TlsError::MissingPemBlock { file_kind, path: path.to_owned(), block: "CERTIFICATE" });
    }
    if has_skipped_certs(&bytes, certificates.len()) {
        tracing::warn!("{}", skipped_message(path));
    }
    Ok(certificates)
}

/// Returns a warning if the file has a certificate that is skipped. The node still starts, because the others may suffice.
pub fn skipped_cert_warning(path: &Path) -> Option<String> {
    let bytes = text_file::read_pem(path).ok()?;
    has_skipped_certs(&bytes, CertificateDer::pem_slice_iter(&bytes).count()).then(|| skipped_message(path))
}

/// Looks for the marks of more certificates than were parsed: indented, incomplete, in UTF-16, or in DER.
fn has_skipped_certs(bytes: &[u8], parsed: usize) -> bool {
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

fn check_dates(file_kind: &'static str, path: &Path, certificate: &CertificateDer<'_>) -> Result<(), TlsError> {
    let path = path.to_owned();
    let facts = match CertInfo::parse(certificate) {
        Ok(facts) => facts,
        Err(error) => return Err(TlsError::NotX509 { file_kind, path, reason: error.reason }),
    };
    let now = x509_parser::time::ASN1Time::now();
    let validity = facts.validity;
    let now_ms = u64::try_from(now.timestamp()).unwrap_or(0).saturating_mul(1_000);
    if now_ms > validity.not_after_ms {
        return Err(TlsError::Expired { file_kind, path, not_after: super::format_date(validity.not_after_ms) });
    }
    if now_ms < validity.not_before_ms {
        return Err(TlsError::NotYetValid { file_kind, path, not_before: super::format_date(validity.not_before_ms) });
    }
    Ok(())
}

pub(super) fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let file_kind = "key";
    let bytes = read(file_kind, path)?;
    let is_encrypted = ENCRYPTED_KEY_MARKERS.iter().any(|mark| String::from_utf8_lossy(&bytes).contains(mark));
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|source| match source {
        _ if is_encrypted => TlsError::EncryptedKey { path: path.to_owned() },
        pem::Error::NoItemsFound => {
            TlsError::MissingPemBlock { file_kind, path: path.to_owned(), block: "PRIVATE KEY" }
        }
        source => TlsError::NotPem { file_kind, path: path.to_owned(), source },
    })
}
