//! The cluster's own certificate authority: creates it, seals its key, and signs certificates.  Knows nothing about: the log, the network.
//!
//! Everything here is a function of its arguments and of random numbers; the caller stores the results. The unencrypted
//! private key of the CA exists only in the memory of the member that signs.

mod csr;
mod record;
mod sealing;

pub use csr::{CsrError, VerifiedCsrKey, requested_host_name};
pub use record::{CA_RECORD_KEY, CROSS_CERTS_KEY, CaGeneration, CaRecord, CrossCert, RotationError, RotationStage};
pub use sealing::{SealingError, SealingKey, SealingKeyId, SealingKeys};

use konsul_api::time::millis;
use konsul_replication::tls::{self, CertInfo, MemberId, NODE_URI_PREFIX, Validity, is_node_name};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType, SerialNumber, date_time_ymd,
};
use record::CROSS_CERTS_MAX;
use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::time::Duration;

/// The end of a new CA: 9999-12-31T23:59:59Z, which means "no expiry" (RFC 5280, 4.1.2.5). An expiry would only schedule an outage,
/// because a stolen key needs a rotation at once. The CAs of 0.7.0 and earlier end after ten years.
const NO_EXPIRY_MS: u64 = 253_402_300_799_000;
/// How far certificates are dated back at most. Up to this limit, a certificate is valid for as long before its creation as after
/// it. Hosts whose clocks were ahead when the cluster was formed, or are behind now, therefore accept it as well.
const BACKDATE_PERIOD_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The reason why a CA cannot do what was requested.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("{what}")]
    Crypto { what: &'static str, source: rcgen::Error },
    #[error("the CA certificate")]
    InvalidCertificate(#[source] tls::NotX509),
    #[error("the sealed key does not match the CA certificate")]
    KeyMismatch,
    #[error("{name:?} is not valid in a certificate; a node name has 1 to 63 letters, digits, '-', '_' and '.'")]
    InvalidName { name: String },
    #[error(
        "the certificate authority expired on {not_after}, so its certificates would be rejected; replace it with \
         `konsulctl ca rotate`"
    )]
    Expired { not_after: String },
    #[error(transparent)]
    Csr(#[from] CsrError),
    #[error(transparent)]
    Sealing(#[from] SealingError),
    #[error("the operating system returned no random numbers")]
    NoRandom,
}

/// A CA with its private key, which can sign.
pub struct Ca {
    certificate: CertificateDer<'static>,
    cert_info: CertInfo,
    issuer: Issuer<'static, KeyPair>,
}

/// The node that a certificate is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    pub member: MemberId,
    pub name: String,
    /// Names and addresses by which clients reach the host, in addition to its name and those that every host has.
    pub extra_host_names: Vec<String>,
}

/// The time of signing, and how long the certificate is valid after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IssueTimeAndLifetime {
    pub now_ms: u64,
    pub lifetime: Duration,
}

/// Names and addresses that every host has.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

impl Subject {
    /// Returns the host names and addresses in the certificate, which clients of the API check.
    fn host_names(&self) -> Vec<SanType> {
        let node_in_dns = format!("{}.node.consul", self.name.trim_end_matches('.'));
        let mut names: Vec<&str> = vec![&self.name];
        names.extend(self.extra_host_names.iter().map(String::as_str));
        names.extend(LOOPBACK_NAMES);
        names.extend([node_in_dns.as_str(), "consul.service.consul"]);
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(*name));
        names.into_iter().filter_map(host_alt_name).collect()
    }
}

impl Ca {
    /// Creates a CA with a new key. It does not expire.
    pub fn create(cluster_id: [u8; 16], now_ms: u64) -> Result<Ca, CaError> {
        let key = new_key()?;
        let lifetime = Duration::from_millis(NO_EXPIRY_MS.saturating_sub(now_ms));
        let params = ca_params(cluster_id, IssueTimeAndLifetime { now_ms, lifetime })?;
        let certificate = params.self_signed(&key).map_err(crypto_error("sign the CA certificate"))?;
        Ca::of(certificate.into(), key)
    }

    fn of(certificate: CertificateDer<'static>, key: KeyPair) -> Result<Ca, CaError> {
        let cert_info = CertInfo::parse(&certificate).map_err(CaError::InvalidCertificate)?;
        if spki_sha256(&key) != cert_info.spki_sha256 {
            return Err(CaError::KeyMismatch);
        }
        let issuer = Issuer::from_ca_cert_der(&certificate, key).map_err(crypto_error("read the CA certificate"))?;
        Ok(Ca { certificate, cert_info, issuer })
    }

    /// Opens the CA in a record with the sealing key.
    pub fn unseal(cluster_id: [u8; 16], generation: &CaGeneration, sealing_key: &SealingKey) -> Result<Ca, CaError> {
        let bound_to = associated_data(cluster_id, &generation.certificate);
        let key = sealing_key.unseal(&generation.sealed_key, &bound_to)?;
        let key = PrivatePkcs8KeyDer::from(key);
        let key = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ECDSA_P256_SHA256);
        Ca::of(generation.certificate.clone(), key.map_err(crypto_error("read the CA key"))?)
    }

    /// Seals the CA for its record. `predecessor` signs a cross-certificate for it, for nodes that trust only the old one.
    pub fn seal(
        &self,
        cluster_id: [u8; 16],
        (number, stage): (u64, RotationStage),
        sealing_key: &SealingKey,
        predecessor: Option<&Ca>,
    ) -> Result<CaGeneration, CaError> {
        let sealed_key =
            sealing_key.seal(self.issuer.key().serialized_der(), &associated_data(cluster_id, &self.certificate))?;
        let cross_cert = predecessor.map(|predecessor| predecessor.cross_sign(self, cluster_id)).transpose()?;
        let certificate = self.certificate.clone();
        Ok(CaGeneration { number, stage, certificate, sealed_key, sealing_key_id: sealing_key.id(), cross_cert })
    }

    /// Signs the key of `successor` with this CA, so that clients that trust only this CA accept the certificates of the successor. The
    /// cross-certificate expires with the first of the two CAs.
    fn cross_sign(&self, successor: &Ca, cluster_id: [u8; 16]) -> Result<CrossCert, CaError> {
        let validity = successor.cert_info.validity;
        let until_ms = validity.not_after_ms.min(self.cert_info.validity.not_after_ms);
        let lifetime = Duration::from_millis(until_ms.saturating_sub(validity.not_before_ms));
        let mut params = ca_params(cluster_id, IssueTimeAndLifetime { now_ms: validity.not_before_ms, lifetime })?;
        params.use_authority_key_identifier_extension = true;
        let cross_signed = params.signed_by(successor.issuer.key(), &self.issuer);
        let cross_signed = cross_signed.map_err(crypto_error("sign the certificate of the next CA"))?;
        Ok(CrossCert { predecessor: self.certificate.clone(), cross_signed: cross_signed.into() })
    }

    /// Returns the certificate of the CA.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Returns the SHA-256 of the CA's `SubjectPublicKeyInfo`, which join tokens pin.
    pub fn public_key_pin(&self) -> [u8; 32] {
        self.cert_info.spki_sha256
    }

    /// Signs a certificate. Only the key is taken from the request; `subject` says who the certificate is for.
    pub fn issue(
        &self,
        csr: &[u8],
        subject: &Subject,
        term: IssueTimeAndLifetime,
    ) -> Result<CertificateDer<'static>, CaError> {
        let key = VerifiedCsrKey::of_csr(csr)?;
        if !is_node_name(&subject.name) {
            return Err(CaError::InvalidName { name: subject.name.clone() });
        }
        let ca_ends_ms = self.cert_info.validity.not_after_ms;
        if term.now_ms >= ca_ends_ms {
            return Err(CaError::Expired { not_after: tls::format_date(ca_ends_ms) });
        }
        let ca_time_left = Duration::from_millis(ca_ends_ms - term.now_ms);
        let lifetime = term.lifetime.min(ca_time_left);
        let mut params = base_cert_params(&subject.name, IssueTimeAndLifetime { lifetime, ..term })?;
        let name_uri = uri_alt_name(&format!("{NODE_URI_PREFIX}{}", subject.name))?;
        let member_uri = uri_alt_name(&subject.member.to_string())?;
        params.subject_alt_names = vec![name_uri, member_uri];
        params.subject_alt_names.extend(subject.host_names());
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let signed = params.signed_by(key.public_key(), &self.issuer);
        Ok(signed.map_err(crypto_error("sign the node's certificate"))?.into())
    }
}

/// Returns how long a certificate of [`Ca::issue`] is valid from its creation, without the time that it was dated back.
pub fn lifetime_of(validity: Validity) -> Duration {
    let whole = validity.length();
    whole.saturating_sub(BACKDATE_PERIOD_MAX).max(whole / 2)
}

/// Creates a key for a node, and the request for its certificate (DER).
pub fn new_csr() -> Result<(KeyPair, Vec<u8>), CaError> {
    let key = new_key()?;
    let csr = csr_for(&key)?;
    Ok((key, csr))
}

/// Returns the SHA-256 of the key's public half, as `SubjectPublicKeyInfo`.
pub fn spki_sha256(key: &KeyPair) -> [u8; 32] {
    Sha256::digest(rcgen::PublicKeyData::subject_public_key_info(key)).into()
}

/// Returns a request for a certificate of this key (DER).
pub fn csr_for(key: &KeyPair) -> Result<Vec<u8>, CaError> {
    csr_with_host_name(key, None)
}

/// Returns a request that also asks for a name of the host. Earlier versions ignore the name.
pub fn csr_with_host_name(key: &KeyPair, host_name: Option<&str>) -> Result<Vec<u8>, CaError> {
    let mut params = CertificateParams::default();
    params.subject_alt_names.extend(host_name.and_then(host_alt_name));
    // This name is ignored: the CA knows who it signs for.
    params.distinguished_name.push(DnType::CommonName, "konsul");
    let csr = params.serialize_request(key).map_err(crypto_error("write a certificate signing request"))?;
    Ok(csr.der().to_vec())
}

/// Creates a key for a node.
pub fn new_key() -> Result<KeyPair, CaError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(crypto_error("make a key"))
}

fn crypto_error(what: &'static str) -> impl FnOnce(rcgen::Error) -> CaError {
    move |source| CaError::Crypto { what, source }
}

/// Converts an IP address or a DNS name for a certificate; `None`: the text is neither.
fn host_alt_name(host: &str) -> Option<SanType> {
    match host.parse() {
        Ok(address) => Some(SanType::IpAddress(address)),
        Err(_) => host.try_into().ok().map(SanType::DnsName),
    }
}

fn uri_alt_name(uri: &str) -> Result<SanType, CaError> {
    Ok(SanType::URI(uri.try_into().map_err(crypto_error("write the node's URI"))?))
}

/// Binds a sealed key to its certificate and cluster: it cannot be opened for others.
fn associated_data(cluster_id: [u8; 16], certificate: &CertificateDer<'_>) -> Vec<u8> {
    [b"konsul ca key v1".as_slice(), &cluster_id, &tls::fingerprint(certificate)].concat()
}

fn ca_params(cluster_id: [u8; 16], term: IssueTimeAndLifetime) -> Result<CertificateParams, CaError> {
    let mut params = base_cert_params(&format!("Konsul CA {}", uuid::Uuid::from_bytes(cluster_id)), term)?;
    // Each CA cross-signs its successor, which may do the same.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(CROSS_CERTS_MAX));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn base_cert_params(common_name: &str, term: IssueTimeAndLifetime) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let mut serial = [0; 16];
    SystemRandom::new().fill(&mut serial).map_err(|_| CaError::NoRandom)?;
    // The serial number must be positive and have its full length in DER.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    // Certificates contain times in whole seconds.
    let to_date = |ms: u64| date_time_ymd(1970, 1, 1) + Duration::from_secs(ms / 1_000);
    let backdated = BACKDATE_PERIOD_MAX.min(term.lifetime);
    params.not_before = to_date(term.now_ms.saturating_sub(millis(backdated)));
    params.not_after = to_date(term.now_ms.saturating_add(millis(term.lifetime)));
    Ok(params)
}

#[cfg(test)]
mod tests;
