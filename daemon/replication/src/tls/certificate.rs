//! Reads certificates: their owner, their validity, and the hashes by which operators and tokens name them.

use rustls::CommonState;
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Prefix of a node's URI SAN; its name follows.
pub const NODE_URI_PREFIX: &str = "konsul://node/";
/// Prefix of a member's URI SAN; the cluster's UUID, `/node/` and the node id follow.
const MEMBER_URI_PREFIX: &str = "konsul://cluster/";

/// The owner of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertIdentity {
    /// The node's name, from `konsul://node/NAME`.
    pub name: String,
    /// Which member it is, from `konsul://cluster/UUID/node/ID`. Certificates of the cluster's own CA carry it,
    /// those that people bring need not.
    pub member: Option<MemberId>,
}

/// Whether this can be a node's name: it stands in URIs, in file names and in messages.
pub fn is_node_name(text: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    (1..=63).contains(&text.len()) && text.chars().all(fits)
}

/// A member of one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberId {
    pub cluster_id: [u8; 16],
    pub node_id: u64,
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{MEMBER_URI_PREFIX}{}/node/{}", uuid::Uuid::from_bytes(self.cluster_id), self.node_id)
    }
}

impl MemberId {
    /// The canonical spelling only: two spellings of one member would be two names.
    fn parse(uri: &str) -> Option<MemberId> {
        let (cluster, node) = uri.strip_prefix(MEMBER_URI_PREFIX)?.split_once("/node/")?;
        let cluster_id = uuid::Uuid::try_parse(cluster).ok()?.into_bytes();
        let member = MemberId { cluster_id, node_id: node.parse().ok()? };
        (member.node_id != 0 && member.to_string() == uri).then_some(member)
    }
}

/// From when to when a certificate is valid; milliseconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub not_before_ms: u64,
    pub not_after_ms: u64,
}

impl Validity {
    /// From its first moment to its last.
    pub fn length(self) -> Duration {
        Duration::from_millis(self.not_after_ms.saturating_sub(self.not_before_ms))
    }
}

/// Something that should be a certificate and is not.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not an X.509 certificate: {reason}")]
pub struct NotX509 {
    pub reason: String,
}

/// A certificate's own view of itself; nothing here is verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertInfo {
    /// `None`: no node's, or ambiguous.
    pub identity: Option<CertIdentity>,
    pub validity: Validity,
    /// SHA-256 of the subject's public key (`SubjectPublicKeyInfo`, DER).
    pub spki_sha256: [u8; 32],
    /// Key identifier of the issuer, if the certificate has one.
    pub issuer_key_id: Option<Vec<u8>>,
    /// Identifier of its own key, if the certificate has one.
    pub key_id: Option<Vec<u8>>,
    /// Names and addresses of the host, as clients know it.
    pub hosts: Vec<String>,
}

impl CertInfo {
    /// Whether it names that CA's key as the one that signed it.
    pub fn is_signed_by(&self, ca: &CertInfo) -> bool {
        ca.key_id.is_some() && self.issuer_key_id == ca.key_id
    }

    /// Reads a certificate.
    pub fn parse(certificate: &CertificateDer<'_>) -> Result<CertInfo, NotX509> {
        let parsed = X509Certificate::from_der(certificate);
        let (_, parsed) = parsed.map_err(|error| NotX509 { reason: error.to_string() })?;
        // Before 1970 is long ago, whatever the exact second.
        let ms = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1_000);
        let validity = parsed.validity();
        let mut issuer_key_id = None;
        let mut key_id = None;
        for extension in parsed.extensions() {
            use x509_parser::extensions::ParsedExtension;
            if let ParsedExtension::AuthorityKeyIdentifier(id) = extension.parsed_extension() {
                issuer_key_id = id.key_identifier.as_ref().map(|id| id.0.to_vec());
            }
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                key_id = Some(id.0.to_vec());
            }
        }
        Ok(CertInfo {
            identity: identity_from_sans(&parsed),
            validity: Validity { not_before_ms: ms(validity.not_before), not_after_ms: ms(validity.not_after) },
            spki_sha256: Sha256::digest(parsed.public_key().raw).into(),
            issuer_key_id,
            key_id,
            hosts: san_hosts(&parsed),
        })
    }
}

fn san_hosts(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return Vec::new() };
    let host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => ip_from_octets(bytes).map(|address| address.to_string()),
        _ => None,
    };
    names.value.general_names.iter().filter_map(host).collect()
}

fn ip_from_octets(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = || <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from);
    v4().or_else(|| <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from))
}

/// Returns the identity in the URIs of the subject alternative names. They must have exactly one node name, and at most one member id,
/// because two would let one node act as another.
fn identity_from_sans(certificate: &X509Certificate<'_>) -> Option<CertIdentity> {
    let names = certificate.subject_alternative_name().ok()??;
    let uris = || {
        names.value.general_names.iter().filter_map(|name| match name {
            GeneralName::URI(uri) => Some(*uri),
            _ => None,
        })
    };
    let mut nodes = uris().filter_map(|uri| uri.strip_prefix(NODE_URI_PREFIX));
    let name = match (nodes.next(), nodes.next()) {
        (Some(name), None) if !name.is_empty() => name.to_owned(),
        (Some(_), _) | (None, _) => return None,
    };
    let mut members = uris().filter(|uri| uri.starts_with(MEMBER_URI_PREFIX));
    let member = match (members.next(), members.next()) {
        (None, _) => None,
        // A name that begins like a member's and is invalid must not pass as "not a member".
        (Some(uri), None) => Some(MemberId::parse(uri)?),
        (Some(_), Some(_)) => return None,
    };
    Some(CertIdentity { name, member })
}

/// Returns the owner of the certificate that the peer presented.
pub fn peer_identity_of(connection: &CommonState) -> Option<CertIdentity> {
    CertInfo::parse(connection.peer_certificates()?.first()?).ok()?.identity
}

/// SHA-256 of a whole certificate: what people compare.
pub fn fingerprint(certificate: &CertificateDer<'_>) -> [u8; 32] {
    Sha256::digest(certificate).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, SanType};

    fn cert_info_with_uris(uris: &[&str]) -> CertInfo {
        let mut params = CertificateParams::default();
        params.subject_alt_names = uris.iter().map(|uri| SanType::URI((*uri).try_into().unwrap())).collect();
        CertInfo::parse(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).unwrap()
    }

    #[test]
    fn a_certificate_names_one_node_and_at_most_one_member() {
        let member = "konsul://cluster/07070707-0707-0707-0707-070707070707/node/9";
        let id = MemberId { cluster_id: [7; 16], node_id: 9 };
        assert_eq!(id.to_string(), member);
        let own = CertIdentity { name: "a".to_owned(), member: Some(id) };
        assert_eq!(cert_info_with_uris(&["konsul://node/a", member]).identity, Some(own));
        let brought = CertIdentity { name: "a".to_owned(), member: None };
        assert_eq!(cert_info_with_uris(&["konsul://node/a", "https://else.where/"]).identity, Some(brought));
        for refused in [
            &[member][..],
            &["konsul://node/a", "konsul://node/b"],
            &["konsul://node/a", member, "konsul://cluster/07070707-0707-0707-0707-070707070707/node/8"],
            &["konsul://node/a", "konsul://cluster/07070707-0707-0707-0707-070707070707/node/0"],
            &["konsul://node/a", "konsul://cluster/07070707-0707-0707-0707-070707070707/node/09"],
            &["konsul://node/a", "konsul://cluster/07070707070707070707070707070707/node/9"],
            &["konsul://node/a", "konsul://cluster/x/node/9"],
        ] {
            assert_eq!(cert_info_with_uris(refused).identity, None, "{refused:?}");
        }
    }

    #[test]
    fn invalid_certificates_are_errors() {
        assert!(CertInfo::parse(&CertificateDer::from(b"text".as_slice())).is_err());
    }
}
