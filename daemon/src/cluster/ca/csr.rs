//! Checks certificate signing requests. Only the key is used, after the request has proven that the client holds its private half.
//! Names, uses and dates in the request are ignored, because the CA knows from elsewhere who the certificate is for. A member may
//! ask for the full name of its host, which only that host knows.

use rcgen::{PKCS_ECDSA_P256_SHA256, PublicKeyData, SubjectPublicKeyInfo};
use rustls::pki_types::DnsName;
use sha2::{Digest as _, Sha256};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;

/// Longest request. One for a P-256 key has about 250 bytes.
const CSR_BYTES_MAX: usize = 4 << 10;

/// The reason why a request is not signed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CsrError {
    #[error("the certificate signing request has {bytes} bytes, more than {CSR_BYTES_MAX}")]
    TooLong { bytes: usize },
    #[error("the certificate signing request is malformed: {reason}")]
    Malformed { reason: String },
    #[error("the certificate signing request is not signed by its own key")]
    BadSignature,
    #[error("the certificate signing request has a key of another kind than ECDSA P-256")]
    UnsupportedKeyType,
}

/// A public key whose private half the client has proven to hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedCsrKey(SubjectPublicKeyInfo);

impl VerifiedCsrKey {
    /// Checks a certificate signing request (DER) and returns its key.
    pub fn of_csr(csr: &[u8]) -> Result<VerifiedCsrKey, CsrError> {
        if csr.len() > CSR_BYTES_MAX {
            return Err(CsrError::TooLong { bytes: csr.len() });
        }
        let malformed = |reason: String| CsrError::Malformed { reason };
        let (rest, request) = X509CertificationRequest::from_der(csr).map_err(|error| malformed(error.to_string()))?;
        if !rest.is_empty() {
            return Err(malformed(format!("{} bytes follow it", rest.len())));
        }
        let key = SubjectPublicKeyInfo::from_der(request.certification_request_info.subject_pki.raw);
        let key = key.map_err(|_| CsrError::UnsupportedKeyType)?;
        if key.algorithm() != &PKCS_ECDSA_P256_SHA256 {
            return Err(CsrError::UnsupportedKeyType);
        }
        request.verify_signature().map_err(|_| CsrError::BadSignature)?;
        Ok(VerifiedCsrKey(key))
    }

    pub(super) fn public_key(&self) -> &SubjectPublicKeyInfo {
        &self.0
    }

    /// Returns the SHA-256 of the key's `SubjectPublicKeyInfo`.
    pub fn spki_sha256(&self) -> [u8; 32] {
        Sha256::digest(self.0.subject_public_key_info()).into()
    }
}

/// Returns the first name in a request, if it is a plain host name with a domain.
pub fn requested_host_name(csr: &[u8]) -> Option<String> {
    let (_, request) = X509CertificationRequest::from_der(csr).ok()?;
    let ParsedExtension::SubjectAlternativeName(names) = request.requested_extensions()?.next()? else { return None };
    let GeneralName::DNSName(name) = names.general_names.first()? else { return None };
    let is_host_name = name.contains('.') && DnsName::try_from(*name).is_ok();
    is_host_name.then(|| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    fn csr(key: &KeyPair) -> Vec<u8> {
        CertificateParams::default().serialize_request(key).unwrap().der().to_vec()
    }

    #[test]
    fn only_a_plain_host_name_with_a_domain_can_be_requested() {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        assert_eq!(requested_host_name(&csr(&key)), None);
        for (name, is_granted) in
            [("n1.example.net", true), ("n2", false), ("*.example.net", false), ("10.0.0.1", false)]
        {
            let request = crate::cluster::ca::csr_with_host_name(&key, Some(name)).unwrap();
            assert_eq!(requested_host_name(&request).as_deref(), is_granted.then_some(name));
        }
    }

    #[test]
    fn a_key_is_accepted_only_with_proof_of_possession() {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let good = csr(&key);
        let taken = VerifiedCsrKey::of_csr(&good).unwrap();
        let expected: [u8; 32] = Sha256::digest(key.subject_public_key_info()).into();
        assert_eq!(taken.spki_sha256(), expected);

        // The key of another node in a request: each bit of the key and of the signature counts.
        let spki = key.subject_public_key_info();
        let at = good.windows(spki.len()).position(|window| window == spki).unwrap() + spki.len() - 1;
        let mut foreign = good.clone();
        let other = csr(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
        let their = X509CertificationRequest::from_der(&other).unwrap().1.certification_request_info.subject_pki.raw;
        foreign[at + 1 - spki.len()..=at].copy_from_slice(their);
        assert_eq!(VerifiedCsrKey::of_csr(&foreign), Err(CsrError::BadSignature));
        let mut damaged = good.clone();
        *damaged.last_mut().unwrap() ^= 1;
        assert_eq!(VerifiedCsrKey::of_csr(&damaged), Err(CsrError::BadSignature));
    }

    #[test]
    fn malformed_or_oversized_csrs_and_unsupported_key_types_are_refused() {
        let good = csr(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
        let mut longer = good.clone();
        longer.push(0);
        assert!(matches!(VerifiedCsrKey::of_csr(&longer), Err(CsrError::Malformed { .. })));
        assert!(matches!(VerifiedCsrKey::of_csr(&good[..good.len() - 1]), Err(CsrError::Malformed { .. })));
        assert!(matches!(VerifiedCsrKey::of_csr(b""), Err(CsrError::Malformed { .. })));
        assert_eq!(
            VerifiedCsrKey::of_csr(&[0; CSR_BYTES_MAX + 1]),
            Err(CsrError::TooLong { bytes: CSR_BYTES_MAX + 1 })
        );
        for other in [&PKCS_ECDSA_P384_SHA384, &PKCS_ED25519] {
            let key = KeyPair::generate_for(other).unwrap();
            assert_eq!(VerifiedCsrKey::of_csr(&csr(&key)), Err(CsrError::UnsupportedKeyType));
        }
    }
}
