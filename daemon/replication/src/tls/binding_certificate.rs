//! Ties a certificate of the operator's CA to the key by which the cluster knows a host.
//!
//! That certificate proves a name, and neither a role nor that the host was admitted. So the host also presents a binding certificate: one
//! that the key of its membership has signed, whose common name is the fingerprint of the operator's certificate. TLS proves that the host
//! holds the key of the latter, so a copy of the binding certificate is of no use to another host.
//!
//! No list of names is needed, so a node that was off accepts a leader that has joined meanwhile. The operator's
//! certificate and the cluster's are renewed independently, because a host signs a new binding certificate itself. A
//! node without static peers accepts no member without the proof of the cluster's CA.

use super::certificate::{CertInfo, NODE_URI_PREFIX, fingerprint};
use konsul_api::text::hex;
use rcgen::{CertificateParams, DnType, KeyPair, SanType};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Creates the binding certificate from `key` to `leaf`, for the host with this name.
pub(super) fn create(
    key: &KeyPair,
    name: &str,
    leaf: &CertificateDer<'_>,
) -> Result<CertificateDer<'static>, rcgen::Error> {
    self_signed(key, name, &hex(&fingerprint(leaf)))
}

/// Creates a certificate for the host with this name, which its own key signs.
pub(super) fn self_signed(
    key: &KeyPair,
    name: &str,
    common_name: &str,
) -> Result<CertificateDer<'static>, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.subject_alt_names = vec![SanType::URI(format!("{NODE_URI_PREFIX}{name}").try_into()?)];
    Ok(params.self_signed(key)?.into())
}

/// Returns the binding certificate to `leaf` among the other certificates of a peer, if its signature is valid.
pub(super) fn find(leaf: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Option<CertInfo> {
    let wanted = hex(&fingerprint(leaf));
    // Only the first candidate counts, so that a peer cannot make this node verify many signatures.
    let (der, binding) = others.iter().find_map(|der| {
        let (_, parsed) = X509Certificate::from_der(der).ok()?;
        let names_leaf = parsed.subject().iter_common_name().any(|name| name.as_str() == Ok(&wanted));
        names_leaf.then_some((der, parsed))
    })?;
    binding.verify_signature(None).ok()?;
    CertInfo::parse(der).ok()
}

/// Returns the certificate of a member whose key has signed the binding certificate to `leaf`. The caller verifies who has issued it.
pub(super) fn member_certificate<'c, 'd>(
    leaf: &CertificateDer<'_>,
    others: &'c [CertificateDer<'d>],
) -> Option<&'c CertificateDer<'d>> {
    let key = find(leaf, others)?.spki_sha256;
    let is_of_member = |cert: CertInfo| cert.spki_sha256 == key && cert.identity.is_some_and(|of| of.member.is_some());
    others.iter().find(|der| CertInfo::parse(der).is_ok_and(is_of_member))
}

/// Returns the certificate that the cluster's CA must have issued if the peer is a member. Servers with and without certificate files accept
/// both kinds, so a running cluster can change between them.
pub(super) fn proof_of_membership<'c, 'd>(
    leaf: &'c CertificateDer<'d>,
    others: &'c [CertificateDer<'d>],
) -> &'c CertificateDer<'d> {
    member_certificate(leaf, others).unwrap_or(leaf)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binding_is_valid_only_for_its_certificate_and_with_its_signature() {
        let leaf = |name| self_signed(&KeyPair::generate().unwrap(), name, name).unwrap();
        let (own, other) = (leaf("n1"), leaf("n1"));
        let binding = create(&KeyPair::generate().unwrap(), "n1", &own).unwrap();
        let presented = [other.clone(), binding.clone()];
        assert_eq!(find(&own, &presented), CertInfo::parse(&binding).ok());
        assert_eq!(find(&other, &presented), None);
        assert_eq!(member_certificate(&own, &presented), None);

        let (from, to) = (hex(&fingerprint(&own)), hex(&fingerprint(&other)));
        let at = binding.windows(from.len()).enumerate().filter(|(_, bytes)| *bytes == from.as_bytes());
        let mut altered = binding.to_vec();
        at.for_each(|(at, _)| altered[at..at + to.len()].copy_from_slice(to.as_bytes()));
        assert_eq!(find(&other, &[altered.into()]), None);
    }
}
