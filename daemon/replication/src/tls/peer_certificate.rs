//! Reads what the certificate of a peer proves, after TLS has accepted it.

use super::certificate::{CertIdentity, CertInfo, NODE_URI_PREFIX, peer_identity_of};
use super::configs::{LoadedConfigs, MemberConfigs};
use super::verify::verify_chain;
use super::{JoinerCertificate, binding_certificate};
use rustls::CommonState;
use rustls::pki_types::UnixTime;
use std::io;

impl LoadedConfigs {
    /// Returns the owner of a certificate that TLS has verified. Once the cluster has its own CA, only that can name a member.
    pub(super) fn peer_identity(&self, connection: &CommonState) -> io::Result<CertIdentity> {
        self.proven_identity(connection).ok_or_else(|| missing_proof_error(connection, nameless_message()))
    }

    /// Returns the identity that the peer's certificates prove. Without certificate files, the proof of membership alone decides. With
    /// files, the leaf gives the name, and a proof that the cluster's own CA has issued gives the membership, once that CA exists.
    fn proven_identity(&self, connection: &CommonState) -> Option<CertIdentity> {
        let (leaf, others) = connection.peer_certificates()?.split_first()?;
        let proof = binding_certificate::proof_of_membership(leaf, others);
        let identity_in_proof = || CertInfo::parse(proof).ok()?.identity;
        // Without files, TLS has verified the proof instead of the leaf.
        if self.sources.files.is_none() {
            return identity_in_proof();
        }
        let proven = match &self.sources.issued {
            Some(issued) if verify_chain(proof, others, &issued.roots).is_ok() => identity_in_proof(),
            Some(_) | None => None,
        };
        let CertInfo { identity, hosts, .. } = CertInfo::parse(leaf).ok()?;
        match identity {
            Some(named) if self.sources.issued.is_none() => Some(named),
            Some(named) => Some(CertIdentity { member: proven.and_then(|proven| proven.member), ..named }),
            // Every host of a company has a DNS name, so it counts only together with the proof.
            None => proven.filter(|proven| hosts.contains(&proven.name)),
        }
    }

    /// Returns whether a client that has passed TLS proves its membership only by an earlier CA.
    pub(super) fn has_retired_ca(&self, ends: &MemberConfigs, connection: &CommonState) -> bool {
        let Some((leaf, others)) = connection.peer_certificates().and_then(<[_]>::split_first) else { return false };
        let proof = binding_certificate::proof_of_membership(leaf, others);
        match (&self.sources.files, &self.sources.issued) {
            (None, _) => ends.client_verifier.verify_client_cert(proof, others, UnixTime::now()).is_err(),
            (Some(_), Some(issued)) if !self.sources.has_static_peers => {
                verify_chain(proof, others, &issued.roots).is_err()
                    && verify_chain(proof, others, &issued.cross_signed).is_ok()
            }
            (Some(_), Some(_) | None) => false,
        }
    }

    pub(super) fn joiner_certificate(&self, connection: &CommonState) -> JoinerCertificate {
        if self.sources.files.is_none() {
            return JoinerCertificate::NotRequired;
        }
        let Some(MemberConfigs { client_verifier, .. }) = &self.member else { return JoinerCertificate::NotRequired };
        let Some((leaf, others)) = connection.peer_certificates().and_then(<[_]>::split_first) else {
            return JoinerCertificate::Missing;
        };
        match (client_verifier.verify_client_cert(leaf, others, UnixTime::now()), peer_identity_of(connection)) {
            (Ok(_), Some(CertIdentity { name, .. })) => JoinerCertificate::Valid { name },
            (Ok(_), None) => {
                JoinerCertificate::ValidForHosts { names: CertInfo::parse(leaf).map(|it| it.hosts).unwrap_or_default() }
            }
            (Err(error), _) => JoinerCertificate::Invalid { why: error.to_string() },
        }
    }
}

/// The kind `PermissionDenied` shows that the peer has presented a proof of membership, which this node cannot verify.
pub(super) fn missing_proof_error(connection: &CommonState, text: String) -> io::Error {
    let presented = connection.peer_certificates().and_then(<[_]>::split_first);
    let proof = presented.and_then(|(leaf, others)| binding_certificate::member_certificate(leaf, others));
    io::Error::new(if proof.is_some() { io::ErrorKind::PermissionDenied } else { io::ErrorKind::Other }, text)
}

fn nameless_message() -> String {
    format!(
        "the peer's certificate contains no node name; it needs one URI SAN {NODE_URI_PREFIX}NAME, or \
         its name as a DNS name and a valid proof that it is a server of this cluster"
    )
}
