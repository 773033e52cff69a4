//! The requests of hosts that want to join, and the responses.
//!
//! ```text
//! envelope = version: u8 (1)  body: bytes  proven: bool  proof: 64 bytes if proven
//! ```
//!
//! The proof covers the body and the TLS connection that it is sent on (see `token`), so a recorded envelope is worthless
//! on another connection. A request to join has a proof. A response has one if the client could not verify the
//! server's certificate.

use crate::cluster::datacenter::ReportedDatacenter;
use crate::cluster::identity::SignedChain;
use crate::cluster::quorum_loss_recovery::ReportedRetainedEntry;
use crate::cluster::token::{PROOF_BYTES, ProofBinding, SignerRole, verify_proof};
use konsul_replication::raft::SupportedVersions;
use konsul_state::{
    Decode, DecodeError, Encode, JoinRole, Reader, Writer, decode_versioned, encode_versioned, encoded, fields,
    variants,
};

const WIRE_VERSION: u8 = 1;

/// A body with a proof that a node which holds the token sent it on this connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenProofEnvelope<'a> {
    pub body: &'a [u8],
    pub proof: Option<[u8; PROOF_BYTES]>,
}

fields!(TokenProofEnvelope<'a> { body, proof });

impl<'a> TokenProofEnvelope<'a> {
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(WIRE_VERSION, self)
    }

    pub fn decode(bytes: &'a [u8]) -> Result<TokenProofEnvelope<'a>, DecodeError> {
        decode_versioned(WIRE_VERSION, "enrolment", bytes)
    }

    /// Returns whether the owner of this public key sent the body on the connection with this exporter.
    pub fn has_valid_proof(&self, key: &[u8; 32], signer: SignerRole, tls_keying_material: &[u8; 32]) -> bool {
        let bound = ProofBinding { tls_keying_material, request: self.body };
        self.proof.is_some_and(|proof| verify_proof(key, signer, bound, &proof).is_ok())
    }
}

/// A request for membership. Without a certificate signing request, it is an inquiry about a bootstrap token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnrolRequest {
    /// Id of the token, in the form that users see.
    pub token_id: [u8; 8],
    pub name: String,
    /// Address of its peer listener, `host:port`.
    pub rpc_address: String,
    /// URL of its HTTP API.
    pub http_url: String,
    /// Always false, and not read. It keeps its place in the format.
    pub wants_to_form_cluster: bool,
    /// The certificate signing request (DER).
    pub csr: Vec<u8>,
    /// The cluster versions that its binary supports.
    pub versions: SupportedVersions,
    /// The name of the datacenter in its configuration.
    pub datacenter: ReportedDatacenter,
    /// Sent only after a datacenter.
    pub link: ReportedLinkOrigin,
}

fields!(EnrolRequest { token_id, name, rpc_address, http_url, wants_to_form_cluster, csr, versions, datacenter, link });

/// The cluster that asks for a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkOrigin {
    pub cluster_id: [u8; 16],
    /// Whether the request is only checked, without using the token.
    pub is_dry_run: bool,
}

fields!(LinkOrigin { cluster_id, is_dry_run });

/// The end of a request; `None`: a host wants to join, and nothing is encoded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReportedLinkOrigin(pub Option<LinkOrigin>);

impl Encode for ReportedLinkOrigin {
    fn put(&self, to: &mut Writer) {
        if let Some(origin) = &self.0 {
            origin.put(to);
        }
    }
}

impl Decode<'_> for ReportedLinkOrigin {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<ReportedLinkOrigin, DecodeError> {
        if from.rest().is_empty() {
            return Ok(ReportedLinkOrigin(None));
        }
        Ok(ReportedLinkOrigin(Some(LinkOrigin::get(from, name)?)))
    }
}

impl EnrolRequest {
    pub fn encode(&self) -> Vec<u8> {
        encoded(self)
    }

    pub fn decode(body: &[u8]) -> Result<EnrolRequest, DecodeError> {
        EnrolRequest::get(&mut Reader::new(body), "enrolment request")
    }
}

/// The granted membership, with everything that a member needs. An agent is no member: its node id is 0, and it gets no
/// certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinGrant {
    pub cluster_id: [u8; 16],
    pub epoch: u32,
    pub node_id: u64,
    /// The role of the node once it has caught up.
    pub role: JoinRole,
    /// Its certificate. The cross-certificates may begin at an older CA, which the token pins.
    pub certificates: SignedChain,
    /// Addresses of the members, `host:port`.
    pub member_addresses: Vec<String>,
    pub cluster_version: u32,
    pub datacenter: ReportedDatacenter,
    /// Sent only after a datacenter.
    pub last_retained_entry: ReportedRetainedEntry,
}

/// The response to an [`EnrolRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnrolResponse {
    /// The node is a member, or the host is served by the cluster.
    Granted(JoinGrant),
    /// The node is in no cluster, and too old to form one with this node. No supported release sends this.
    NotMember,
    /// The node is a member, but not the leader. `leader_address` is the leader's address; empty: it is unknown.
    NotLeader { leader_address: String },
    /// The node is not admitted, for this reason.
    Refused { code: RefusalCode, why: String },
    /// The node has accepted an invitation, and is a member with this id.
    Joined { node_id: u64 },
}

/// The reason why a node is not admitted, as a code for programs. The text beside it is for operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusalCode {
    /// The request cannot be decoded.
    Malformed,
    /// The token is unknown, or the proof is invalid. An unknown client does not learn which.
    InvalidToken,
    /// The token was valid, but has expired, was used up or revoked.
    TokenNoLongerValid,
    /// The name is invalid, or another running node has it.
    NameInvalidOrTaken,
    /// The certificate signing request is invalid.
    InvalidCsr,
    /// There were too many attempts from this address.
    TooManyAttempts,
    /// The cluster has no CA of its own, because its static peers do not require TLS.
    NoCa,
    /// The node cannot be admitted at the moment. It may try again.
    TryLater,
    /// The binary of the node is too old for commands that the log may contain, or too new.
    IncompatibleVersion,
    /// The leader cannot connect to the address of the node.
    PeerPortUnreachable,
    /// The node is configured with another name of the datacenter.
    DatacenterMismatch,
    /// The hosts of the cluster bring certificates, and this one has none that fits.
    InvalidCertificate,
    /// A code from a newer version.
    Other(u8),
}

impl RefusalCode {
    fn byte(self) -> u8 {
        match self {
            RefusalCode::Malformed => 1,
            RefusalCode::InvalidToken => 2,
            RefusalCode::TokenNoLongerValid => 3,
            RefusalCode::NameInvalidOrTaken => 4,
            RefusalCode::InvalidCsr => 5,
            RefusalCode::TooManyAttempts => 6,
            RefusalCode::NoCa => 7,
            RefusalCode::TryLater => 8,
            RefusalCode::IncompatibleVersion => 9,
            RefusalCode::PeerPortUnreachable => 10,
            RefusalCode::DatacenterMismatch => 11,
            RefusalCode::InvalidCertificate => 12,
            RefusalCode::Other(byte) => byte,
        }
    }

    fn from_byte(byte: u8) -> RefusalCode {
        match byte {
            1 => RefusalCode::Malformed,
            2 => RefusalCode::InvalidToken,
            3 => RefusalCode::TokenNoLongerValid,
            4 => RefusalCode::NameInvalidOrTaken,
            5 => RefusalCode::InvalidCsr,
            6 => RefusalCode::TooManyAttempts,
            7 => RefusalCode::NoCa,
            8 => RefusalCode::TryLater,
            9 => RefusalCode::IncompatibleVersion,
            10 => RefusalCode::PeerPortUnreachable,
            11 => RefusalCode::DatacenterMismatch,
            12 => RefusalCode::InvalidCertificate,
            other => RefusalCode::Other(other),
        }
    }
}

impl Encode for RefusalCode {
    fn put(&self, to: &mut Writer) {
        to.u8(self.byte());
    }
}

impl Decode<'_> for RefusalCode {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<RefusalCode, DecodeError> {
        from.u8(name).map(RefusalCode::from_byte)
    }
}

variants!(EnrolResponse {
    1 => Granted(granted),
    2 => NotMember,
    3 => NotLeader { leader_address },
    4 => Refused { code, why },
    5 => Joined { node_id },
});

impl EnrolResponse {
    pub fn encode(&self) -> Vec<u8> {
        encoded(self)
    }

    pub fn decode(body: &[u8]) -> Result<EnrolResponse, DecodeError> {
        EnrolResponse::get(&mut Reader::new(body), "enrolment response")
    }
}

fields!(JoinGrant {
    cluster_id,
    epoch,
    node_id,
    role,
    certificates,
    member_addresses,
    cluster_version,
    datacenter,
    last_retained_entry
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::quorum_loss_recovery::LastRetainedEntry;
    use proptest::prelude::*;
    use rustls::pki_types::CertificateDer;

    fn request() -> EnrolRequest {
        let (name, rpc_address, http_url) = ("n4".to_owned(), "h:1".to_owned(), "http://h:2".to_owned());
        let versions = SupportedVersions { oldest: 1, newest: 2 };
        let datacenter = ReportedDatacenter(None);
        EnrolRequest {
            token_id: *b"abcdefgh",
            name,
            rpc_address,
            http_url,
            wants_to_form_cluster: true,
            csr: vec![1, 2, 3],
            versions,
            datacenter,
            link: ReportedLinkOrigin(None),
        }
    }

    fn responses() -> Vec<EnrolResponse> {
        let certificate = |byte| CertificateDer::from(vec![byte; 2]);
        let granted = JoinGrant {
            cluster_id: [7; 16],
            epoch: 3,
            node_id: 9,
            role: JoinRole::Learner,
            certificates: SignedChain {
                chain: vec![certificate(1)],
                roots: vec![certificate(2), certificate(3)],
                cross_certs: vec![certificate(4)],
            },
            member_addresses: vec!["h:1".to_owned()],
            cluster_version: 3,
            datacenter: ReportedDatacenter(None),
            last_retained_entry: ReportedRetainedEntry(None),
        };
        let codes =
            (1..=13).map(|byte| EnrolResponse::Refused { code: RefusalCode::from_byte(byte), why: "no".to_owned() });
        let others = [
            EnrolResponse::Granted(granted),
            EnrolResponse::NotMember,
            EnrolResponse::NotLeader { leader_address: String::new() },
            EnrolResponse::NotLeader { leader_address: "h:1".to_owned() },
        ];
        others.into_iter().chain(codes).chain([EnrolResponse::Joined { node_id: 4 }]).collect()
    }

    #[test]
    fn messages_round_trip() {
        let body = request().encode();
        for proof in [None, Some([5; PROOF_BYTES])] {
            let envelope = TokenProofEnvelope { body: &body, proof };
            assert_eq!(TokenProofEnvelope::decode(&envelope.encode()), Ok(envelope));
        }
        assert_eq!(EnrolRequest::decode(&body), Ok(request()));
        for response in responses() {
            assert_eq!(EnrolResponse::decode(&response.encode()), Ok(response));
        }
    }

    #[test]
    fn the_bytes_of_version_1_do_not_change() {
        let body = b"abcdefgh\x02n4\x03h:1\x0ahttp://h:2\x01\x03\x01\x02\x03";
        assert_eq!(request().encode(), [body.as_slice(), &[1, 2]].concat());
        let length = u8::try_from(body.len()).unwrap();
        let envelope = [&[1, length], body.as_slice(), &[1], &[5; PROOF_BYTES]].concat();
        assert_eq!(TokenProofEnvelope { body, proof: Some([5; PROOF_BYTES]) }.encode(), envelope);
        let granted =
            [&[1], [7; 16].as_slice(), &[3, 9, 2, 1, 2, 1, 1, 2, 2, 2, 2, 2, 3, 3, 1, 2, 4, 4, 1, 3], b"h:1"].concat();
        assert_eq!(responses()[0].encode(), [granted.as_slice(), &[3]].concat());
        assert_eq!(EnrolResponse::decode(&[2, 1]), Ok(EnrolResponse::NotMember));
        assert_eq!(responses()[3].encode(), b"\x03\x03h:1");
        assert_eq!(responses()[4].encode(), b"\x04\x01\x02no");
    }

    #[test]
    fn the_datacenter_is_encoded_after_the_versions() {
        let datacenter = ReportedDatacenter(Some("eu1".to_owned()));
        let named = EnrolRequest { datacenter: datacenter.clone(), ..request() };
        assert_eq!(named.encode(), [request().encode().as_slice(), b"\x03eu1"].concat());
        assert_eq!(EnrolRequest::decode(&named.encode()), Ok(named));
        let EnrolResponse::Granted(granted) = responses().remove(0) else { panic!("not granted") };
        let named = EnrolResponse::Granted(JoinGrant { datacenter, ..granted });
        assert_eq!(named.encode(), [responses()[0].encode().as_slice(), b"\x03eu1"].concat());
        assert_eq!(EnrolResponse::decode(&named.encode()), Ok(named));
    }

    #[test]
    fn the_fork_point_is_encoded_after_the_datacenter() {
        let EnrolResponse::Granted(granted) = responses().remove(0) else { panic!("not granted") };
        let last_retained_entry = ReportedRetainedEntry(Some(LastRetainedEntry { ended_epoch: 2, term: 4, index: 9 }));
        let reported = EnrolResponse::Granted(JoinGrant {
            datacenter: ReportedDatacenter(Some("eu1".to_owned())),
            last_retained_entry,
            ..granted
        });
        assert_eq!(reported.encode(), [responses()[0].encode().as_slice(), b"\x03eu1\x02\x04\x09"].concat());
        assert_eq!(EnrolResponse::decode(&reported.encode()), Ok(reported));
    }

    proptest! {
        #[test]
        fn random_bytes_are_an_error_never_a_panic(bytes: Vec<u8>) {
            let _ = (TokenProofEnvelope::decode(&bytes), EnrolRequest::decode(&bytes), EnrolResponse::decode(&bytes));
        }
    }

    #[test]
    fn mangled_messages_are_refused_without_a_panic() {
        let body = request().encode();
        let envelope = TokenProofEnvelope { body: &body, proof: Some([5; PROOF_BYTES]) }.encode();
        crate::mangled::fuzz(&[body, envelope], |bytes| {
            let _ = (TokenProofEnvelope::decode(bytes), EnrolRequest::decode(bytes));
        });
        let samples: Vec<Vec<u8>> = responses().iter().map(EnrolResponse::encode).collect();
        crate::mangled::fuzz(&samples, |bytes| drop(EnrolResponse::decode(bytes)));
    }
}
