//! Stores a node's identity: `tls/node.pem`, `tls/node.key` and `tls/ca.pem` in its data directory.
//!
//! Each file is replaced atomically, and the three match after a crash at any time. While a certificate is replaced, the key
//! file contains the new key followed by the old one, and loading picks the key that matches the certificate.

use crate::cluster::ca::{CaError, CaRecord, RotationStage, new_key};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use konsul_replication::durable::{self, DurableError};
use konsul_replication::tls::{CertInfo, NotX509, TlsCredentials, warn_if_exposed};
use konsul_state::DecodeError;
use rcgen::{KeyPair, PublicKeyData as _};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sha2::{Digest as _, Sha256};
use std::io;
use std::path::{Path, PathBuf};

/// The advice for a damaged or missing file. The data of the node is intact, and may be the only copy.
pub const LOST_IDENTITY_ADVICE: &str =
    "keep the data directory, and restore the file or see the runbook corrupted-storage";

/// The reason why an identity cannot be stored or loaded.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is not a PEM file; {LOST_IDENTITY_ADVICE}")]
    NotPem { path: PathBuf, source: pem::Error },
    #[error("{path} contains no certificate; {LOST_IDENTITY_ADVICE}")]
    NoCertificate { path: PathBuf },
    #[error("{path}")]
    NotX509 { path: PathBuf, source: NotX509 },
    #[error("{path} does not contain the key of this node's certificate; {LOST_IDENTITY_ADVICE}")]
    NoKey { path: PathBuf },
    #[error("{path} is not a valid key for joining; remove it")]
    InvalidJoiningKey { path: PathBuf, source: rcgen::Error },
    #[error("create a key for joining")]
    GenerateKey(#[source] CaError),
    #[error("{path} is not the record of a certificate authority")]
    InvalidCaRecord { path: PathBuf, source: DecodeError },
    #[error("write this node's identity")]
    Write(#[source] DurableError),
}

/// The identity files of one node.
#[derive(Debug, Clone)]
pub struct IdentityFiles {
    dir: PathBuf,
}

impl IdentityFiles {
    /// Returns the files in this data directory.
    pub fn in_data_dir(data_dir: &Path) -> IdentityFiles {
        IdentityFiles { dir: data_dir.join("tls") }
    }

    /// Returns the directory of the files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn chain_path(&self) -> PathBuf {
        self.dir.join("node.pem")
    }

    fn key_path(&self) -> PathBuf {
        self.dir.join("node.key")
    }

    fn roots_path(&self) -> PathBuf {
        self.dir.join("ca.pem")
    }

    /// Path of the key of a node that is about to join.
    fn joining_key_path(&self) -> PathBuf {
        self.dir.join("joining.key")
    }

    /// Path of the record of a new CA that is not in the replicated state yet. The key in it is sealed.
    fn pending_ca_path(&self) -> PathBuf {
        self.dir.join("founding.ca")
    }

    /// Loads this node's identity; `None`: it has none yet. The caller must check whether the certificate is still valid.
    pub fn load(&self) -> Result<Option<TlsCredentials>, IdentityError> {
        let Some(chain_pem) = read_if_exists(&self.chain_path())? else { return Ok(None) };
        let chain = parse_certificates(&self.chain_path(), &chain_pem)?;
        let roots_path = self.roots_path();
        let roots_pem =
            read_if_exists(&roots_path)?.ok_or_else(|| IdentityError::NoCertificate { path: roots_path.clone() })?;
        let roots = parse_certificates(&roots_path, &roots_pem)?;
        let leaf =
            CertInfo::parse(&chain[0]).map_err(|source| IdentityError::NotX509 { path: self.chain_path(), source })?;
        let key = self.load_key_of(&leaf)?;
        Ok(Some(TlsCredentials { chain, key, roots, cross_signed: Vec::new() }))
    }

    /// Loads the key that matches this certificate. The file has several keys if [`IdentityFiles::store`] was interrupted.
    fn load_key_of(&self, leaf: &CertInfo) -> Result<PrivateKeyDer<'static>, IdentityError> {
        let path = self.key_path();
        let keys_pem = read_if_exists(&path)?.unwrap_or_default();
        let keys = PrivateKeyDer::pem_slice_iter(&keys_pem).collect::<Result<Vec<_>, _>>();
        let keys = keys.map_err(|source| IdentityError::NotPem { path: path.clone(), source })?;
        warn_if_exposed("this node's private key", &path);
        keys.into_iter().find(|key| key_matches(key, leaf)).ok_or(IdentityError::NoKey { path })
    }

    /// Stores the identity of this node, in place of any earlier one.
    pub fn store(&self, credentials: &TlsCredentials) -> Result<(), IdentityError> {
        durable::create_dir_all(&self.dir).map_err(IdentityError::Write)?;
        self.store_roots(&credentials.roots)?;
        let new_key_pem = encode_pem("PRIVATE KEY", credentials.key.secret_der());
        let old_key_pem = read_if_exists(&self.key_path())?.unwrap_or_default();
        // The key file holds both keys while the certificate is replaced, so that one of them matches after a crash.
        let both_keys = [new_key_pem.as_bytes(), &old_key_pem].concat();
        durable::write(&self.key_path(), &both_keys).map_err(IdentityError::Write)?;
        durable::write(&self.chain_path(), certificates_to_pem(&credentials.chain).as_bytes())
            .map_err(IdentityError::Write)?;
        durable::write(&self.key_path(), new_key_pem.as_bytes()).map_err(IdentityError::Write)
    }

    /// Deletes the identity of this node. Its id was lost with its data, and it will get another one when it joins.
    pub fn remove(&self) -> Result<(), IdentityError> {
        let all =
            [self.chain_path(), self.key_path(), self.roots_path(), self.pending_ca_path(), self.joining_key_path()];
        for path in all.iter().filter(|path| path.exists()) {
            durable::remove(path).map_err(IdentityError::Write)?;
        }
        Ok(())
    }

    /// Stores the CAs that this node trusts.
    pub fn store_roots(&self, roots: &[CertificateDer<'static>]) -> Result<(), IdentityError> {
        durable::write(&self.roots_path(), certificates_to_pem(roots).as_bytes()).map_err(IdentityError::Write)
    }

    /// Returns the key to join with, and creates it if there is none. After a crash the node asks with the same key again, so it receives
    /// the membership that it was granted before.
    pub fn load_or_create_joining_key(&self) -> Result<KeyPair, IdentityError> {
        let path = self.joining_key_path();
        if let Some(bytes) = read_if_exists(&path)? {
            let key = PrivateKeyDer::from_pem_slice(&bytes);
            let key = key.map_err(|source| IdentityError::NotPem { path: path.clone(), source })?;
            return KeyPair::try_from(&key).map_err(|source| IdentityError::InvalidJoiningKey { path, source });
        }
        let key = new_key().map_err(IdentityError::GenerateKey)?;
        durable::create_dir_all(&self.dir).map_err(IdentityError::Write)?;
        let text = encode_pem("PRIVATE KEY", key.serialized_der());
        durable::write(&path, text.as_bytes()).map_err(IdentityError::Write)?;
        Ok(key)
    }

    /// Uses the key to join with that these other files contain, if they contain one.
    pub fn copy_joining_key(&self, from: &IdentityFiles) -> Result<(), IdentityError> {
        let Some(key) = read_if_exists(&from.joining_key_path())? else { return Ok(()) };
        durable::create_dir_all(&self.dir).map_err(IdentityError::Write)?;
        durable::write(&self.joining_key_path(), &key).map_err(IdentityError::Write)
    }

    /// Deletes the key to join with, after this node became a member and stored its identity.
    pub fn remove_joining_key(&self) -> Result<(), IdentityError> {
        durable::remove(&self.joining_key_path()).map(drop).map_err(IdentityError::Write)
    }

    /// Stores the record of a new CA until the replicated state contains it.
    pub fn store_pending_ca(&self, record: &CaRecord) -> Result<(), IdentityError> {
        assert_eq!(record.active().stage, RotationStage::Active, "a record has one that signs");
        durable::create_dir_all(&self.dir).map_err(IdentityError::Write)?;
        durable::write(&self.pending_ca_path(), &record.encode()).map_err(IdentityError::Write)
    }

    /// Returns the record of a new CA, if the replicated state does not contain it yet.
    pub fn load_pending_ca(&self) -> Result<Option<CaRecord>, IdentityError> {
        let path = self.pending_ca_path();
        let Some(bytes) = read_if_exists(&path)? else { return Ok(None) };
        CaRecord::decode(&bytes).map(Some).map_err(|source| IdentityError::InvalidCaRecord { path, source })
    }

    /// Deletes that record, because the replicated state contains it.
    pub fn remove_pending_ca(&self) -> Result<(), IdentityError> {
        durable::remove(&self.pending_ca_path()).map(drop).map_err(IdentityError::Write)
    }
}

fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, IdentityError> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(IdentityError::Read { path: path.to_owned(), source }),
    }
}

/// Parses certificates. Returns an error if there is none.
fn parse_certificates(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let certificates = CertificateDer::pem_slice_iter(bytes).collect::<Result<Vec<_>, _>>();
    let certificates = certificates.map_err(|source| IdentityError::NotPem { path: path.to_owned(), source })?;
    if certificates.is_empty() {
        return Err(IdentityError::NoCertificate { path: path.to_owned() });
    }
    Ok(certificates)
}

fn key_matches(key: &PrivateKeyDer<'_>, leaf: &CertInfo) -> bool {
    let public = KeyPair::try_from(key).map(|key| Sha256::digest(key.subject_public_key_info()));
    public.is_ok_and(|hash| hash.as_slice() == leaf.spki_sha256)
}

fn certificates_to_pem(certificates: &[CertificateDer<'_>]) -> String {
    certificates.iter().map(|certificate| encode_pem("CERTIFICATE", certificate)).collect()
}

/// Encodes data as PEM (RFC 7468): base64 in lines of 64 characters.
pub fn encode_pem(label: &str, der: &[u8]) -> String {
    let body = STANDARD.encode(der);
    let mut text = format!("-----BEGIN {label}-----\n");
    for line in body.as_bytes().chunks(64) {
        text.push_str(std::str::from_utf8(line).expect("base64 is ASCII"));
        text.push('\n');
    }
    text.push_str(&format!("-----END {label}-----\n"));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ca::{Ca, IssueTimeAndLifetime, SealingKey, Subject, new_csr};
    use konsul_replication::tls::MemberId;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    fn issue_tls_credentials(ca: &Ca) -> TlsCredentials {
        let (key, csr) = new_csr().unwrap();
        let subject = Subject {
            member: MemberId { cluster_id: [7; 16], node_id: 1 },
            name: "n1".to_owned(),
            extra_host_names: Vec::new(),
        };
        let term = IssueTimeAndLifetime { now_ms: 1_800_000_000_000, lifetime: Duration::from_secs(3600) };
        let chain = vec![ca.issue(&csr, &subject, term).unwrap()];
        TlsCredentials { chain, key: key.into(), roots: vec![ca.certificate().clone()], cross_signed: Vec::new() }
    }

    fn same(a: &TlsCredentials, b: &TlsCredentials) -> bool {
        a.chain == b.chain && a.key.secret_der() == b.key.secret_der() && a.roots == b.roots
    }

    #[test]
    fn an_identity_round_trips_and_its_key_file_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let files = IdentityFiles::in_data_dir(dir.path());
        assert!(files.load().unwrap().is_none());
        let ca = Ca::create([7; 16], 1_800_000_000_000).unwrap();
        for _ in 0..2 {
            let kept = issue_tls_credentials(&ca);
            files.store(&kept).unwrap();
            assert!(same(&files.load().unwrap().unwrap(), &kept));
        }
        let other = IdentityFiles::in_data_dir(&dir.path().join("other"));
        other.store(&issue_tls_credentials(&ca)).unwrap();
        other.remove().unwrap();
        assert!(other.load().unwrap().is_none());
        let mode = std::fs::metadata(files.key_path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let keys = std::fs::read_to_string(files.key_path()).unwrap();
        assert_eq!(keys.matches("BEGIN PRIVATE KEY").count(), 1, "the old key is gone");
    }

    #[test]
    fn a_crash_between_the_files_leaves_the_old_identity_or_the_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let files = IdentityFiles::in_data_dir(dir.path());
        let ca = Ca::create([7; 16], 1_800_000_000_000).unwrap();
        let (old, new) = (issue_tls_credentials(&ca), issue_tls_credentials(&ca));
        files.store(&old).unwrap();
        // The files after the second and after the third step of `store`.
        let both = encode_pem("PRIVATE KEY", new.key.secret_der()) + &encode_pem("PRIVATE KEY", old.key.secret_der());
        std::fs::write(files.key_path(), both).unwrap();
        assert!(same(&files.load().unwrap().unwrap(), &old));
        std::fs::write(files.chain_path(), certificates_to_pem(&new.chain)).unwrap();
        assert!(same(&files.load().unwrap().unwrap(), &new));
        files.store(&old).unwrap();
        assert!(same(&files.load().unwrap().unwrap(), &old));
    }

    #[test]
    fn the_error_names_mismatched_files() {
        let dir = tempfile::tempdir().unwrap();
        let files = IdentityFiles::in_data_dir(dir.path());
        let ca = Ca::create([7; 16], 1_800_000_000_000).unwrap();
        files.store(&issue_tls_credentials(&ca)).unwrap();
        std::fs::write(files.key_path(), encode_pem("PRIVATE KEY", issue_tls_credentials(&ca).key.secret_der()))
            .unwrap();
        let error = files.load().unwrap_err();
        assert!(matches!(error, IdentityError::NoKey { .. }) && error.to_string().contains("node.key"), "{error}");
        std::fs::write(files.roots_path(), "").unwrap();
        assert!(matches!(files.load(), Err(IdentityError::NoCertificate { .. })));
        std::fs::write(files.chain_path(), "-----BEGIN CERTIFICATE-----\nAAAA").unwrap();
        assert!(matches!(files.load(), Err(IdentityError::NotPem { .. })));
    }

    #[test]
    fn a_node_joins_with_the_same_key_until_it_is_a_member() {
        let dir = tempfile::tempdir().unwrap();
        let files = IdentityFiles::in_data_dir(dir.path());
        let key = files.load_or_create_joining_key().unwrap();
        assert_eq!(files.load_or_create_joining_key().unwrap().serialized_der(), key.serialized_der());
        let mode = std::fs::metadata(files.joining_key_path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        files.remove_joining_key().unwrap();
        files.remove_joining_key().unwrap();
        assert_ne!(files.load_or_create_joining_key().unwrap().serialized_der(), key.serialized_der());
    }

    #[test]
    fn a_pending_ca_record_stays_on_disk_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let files = IdentityFiles::in_data_dir(dir.path());
        assert_eq!(files.load_pending_ca().unwrap(), None);
        let ca = Ca::create([7; 16], 1_800_000_000_000).unwrap();
        let sealed = ca.seal([7; 16], (1, RotationStage::Active), &SealingKey::create().unwrap(), None).unwrap();
        let record = CaRecord::for_new_cluster(sealed);
        files.store_pending_ca(&record).unwrap();
        assert_eq!(files.load_pending_ca().unwrap(), Some(record));
        files.remove_pending_ca().unwrap();
        files.remove_pending_ca().unwrap();
        assert_eq!(files.load_pending_ca().unwrap(), None);
    }
}
