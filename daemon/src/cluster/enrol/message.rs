//! The requests of nodes without a certificate, and the responses.
//!
//! ```text
//! envelope = version: u8 (1)  body: bytes  proven: bool  proof: 64 bytes if proven
//! ```
//!
//! The proof covers the body and the TLS connection that it is sent on (see `token`), so a recorded envelope is worthless
//! on another connection. A request always has a proof. A response has one if the client could not verify the
//! server's certificate.

use crate::cluster::datacenter::ToldDatacenter;
use crate::cluster::identity::Signed;
use crate::cluster::take_over::ToldFork;
use crate::cluster::token::{Bound, PROOF_BYTES, Signer, verify_proof};
use crate::raft::{ReportedVersion, SupportedVersions};
use konsul_state::{
    Decode, DecodeError, Encode, JoinRole, Reader, Writer, decode_versioned, encode_versioned, encoded, fields,
    variants,
};

const VERSION: u8 = 1;

/// A body with a proof that a node which holds the token sent it on this connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope<'a> {
    pub body: &'a [u8],
    pub proof: Option<[u8; PROOF_BYTES]>,
}

fields!(Envelope<'a> { body, proof });

impl<'a> Envelope<'a> {
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(VERSION, self)
    }

    pub fn decode(bytes: &'a [u8]) -> Result<Envelope<'a>, DecodeError> {
        decode_versioned(VERSION, "enrolment", bytes)
    }

    /// Returns whether the owner of this public key sent the body on the connection with this exporter.
    pub fn is_proven(&self, key: &[u8; 32], signer: Signer, exporter: &[u8; 32]) -> bool {
        let bound = Bound { exporter, request: self.body };
        self.proof.is_some_and(|proof| verify_proof(key, signer, bound, &proof).is_ok())
    }
}

/// A request for membership. If the node wants to form the cluster, it also asks the receiver to promise not to form one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnrolRequest {
    /// Id of the token, in the form that users see.
    pub token: [u8; 8],
    pub name: String,
    /// Address of its peer listener, `host:port`.
    pub rpc: String,
    /// URL of its HTTP API.
    pub http: String,
    /// Whether it forms the cluster if a majority of the nodes that it asks is in none and promises not to form one.
    pub former: bool,
    /// The certificate signing request (DER).
    pub csr: Vec<u8>,
    /// The cluster versions that its binary supports.
    pub understands: SupportedVersions,
    /// The name of the datacenter in its configuration.
    pub datacenter: ToldDatacenter,
}

fields!(EnrolRequest { token, name, rpc, http, former, csr, understands, datacenter });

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
pub struct Granted {
    pub cluster_id: [u8; 16],
    pub epoch: u32,
    pub node_id: u64,
    /// The role of the node once it has caught up.
    pub role: JoinRole,
    /// Its certificate. The bridges may begin at an older CA, which the token pins.
    pub signed: Signed,
    /// Addresses of the members, `host:port`.
    pub contacts: Vec<String>,
    pub cluster_version: ReportedVersion,
    pub datacenter: ToldDatacenter,
    /// Sent only after a datacenter.
    pub fork: ToldFork,
}

/// The response to an [`EnrolRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnrolAnswer {
    /// The node is a member, or the host is served by the cluster.
    Granted(Granted),
    /// The node is in no cluster itself. `promised`: it lets the client form one.
    NotMember { promised: bool },
    /// The node is a member, but not the leader. `rpc` is the leader's address; empty: it is unknown.
    NotLeader { rpc: String },
    /// The node is not admitted, for this reason.
    Refused { code: RefusalCode, why: String },
}

/// The reason why a node is not admitted, as a code for programs. The text beside it is for operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusalCode {
    /// The request cannot be decoded.
    Malformed,
    /// The token is unknown, or the proof is invalid. An unknown client does not learn which.
    Token,
    /// The token was valid, but has expired, was used up or revoked.
    Spent,
    /// The name is invalid, or another running node has it.
    Name,
    /// The certificate signing request is invalid.
    Csr,
    /// There were too many attempts from this address.
    TooMany,
    /// The cluster has no CA of its own, because it uses external certificates.
    NoAuthority,
    /// The node cannot be admitted at the moment. It may try again.
    NotNow,
    /// The binary of the node is too old for commands that the log may contain, or too new.
    Version,
    /// The leader cannot connect to the address of the node.
    Port,
    /// The node is configured with another name of the datacenter.
    Datacenter,
    /// A code from a newer version.
    Other(u8),
}

impl RefusalCode {
    fn byte(self) -> u8 {
        match self {
            RefusalCode::Malformed => 1,
            RefusalCode::Token => 2,
            RefusalCode::Spent => 3,
            RefusalCode::Name => 4,
            RefusalCode::Csr => 5,
            RefusalCode::TooMany => 6,
            RefusalCode::NoAuthority => 7,
            RefusalCode::NotNow => 8,
            RefusalCode::Version => 9,
            RefusalCode::Port => 10,
            RefusalCode::Datacenter => 11,
            RefusalCode::Other(byte) => byte,
        }
    }

    fn from_byte(byte: u8) -> RefusalCode {
        match byte {
            1 => RefusalCode::Malformed,
            2 => RefusalCode::Token,
            3 => RefusalCode::Spent,
            4 => RefusalCode::Name,
            5 => RefusalCode::Csr,
            6 => RefusalCode::TooMany,
            7 => RefusalCode::NoAuthority,
            8 => RefusalCode::NotNow,
            9 => RefusalCode::Version,
            10 => RefusalCode::Port,
            11 => RefusalCode::Datacenter,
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

variants!(EnrolAnswer {
    1 => Granted(granted),
    2 => NotMember { promised },
    3 => NotLeader { rpc },
    4 => Refused { code, why },
});

impl EnrolAnswer {
    pub fn encode(&self) -> Vec<u8> {
        encoded(self)
    }

    pub fn decode(body: &[u8]) -> Result<EnrolAnswer, DecodeError> {
        EnrolAnswer::get(&mut Reader::new(body), "enrolment response")
    }
}

fields!(Granted { cluster_id, epoch, node_id, role, signed, contacts, cluster_version, datacenter, fork });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::take_over::Fork;
    use proptest::prelude::*;
    use rustls::pki_types::CertificateDer;

    fn request() -> EnrolRequest {
        let (name, rpc, http) = ("n4".to_owned(), "h:1".to_owned(), "http://h:2".to_owned());
        let understands = SupportedVersions { oldest: 1, newest: 2 };
        let datacenter = ToldDatacenter(None);
        EnrolRequest { token: *b"abcdefgh", name, rpc, http, former: true, csr: vec![1, 2, 3], understands, datacenter }
    }

    fn answers() -> Vec<EnrolAnswer> {
        let certificate = |byte| CertificateDer::from(vec![byte; 2]);
        let granted = Granted {
            cluster_id: [7; 16],
            epoch: 3,
            node_id: 9,
            role: JoinRole::Learner,
            signed: Signed {
                chain: vec![certificate(1)],
                roots: vec![certificate(2), certificate(3)],
                bridges: vec![certificate(4)],
            },
            contacts: vec!["h:1".to_owned()],
            cluster_version: ReportedVersion(3),
            datacenter: ToldDatacenter(None),
            fork: ToldFork(None),
        };
        let codes =
            (1..=12).map(|byte| EnrolAnswer::Refused { code: RefusalCode::from_byte(byte), why: "no".to_owned() });
        let others = [
            EnrolAnswer::Granted(granted),
            EnrolAnswer::NotMember { promised: true },
            EnrolAnswer::NotLeader { rpc: String::new() },
            EnrolAnswer::NotLeader { rpc: "h:1".to_owned() },
        ];
        others.into_iter().chain(codes).collect()
    }

    #[test]
    fn messages_survive_the_wire() {
        let body = request().encode();
        for proof in [None, Some([5; PROOF_BYTES])] {
            let envelope = Envelope { body: &body, proof };
            assert_eq!(Envelope::decode(&envelope.encode()), Ok(envelope));
        }
        assert_eq!(EnrolRequest::decode(&body), Ok(request()));
        for answer in answers() {
            assert_eq!(EnrolAnswer::decode(&answer.encode()), Ok(answer));
        }
    }

    #[test]
    fn the_bytes_of_version_1_do_not_change() {
        let body = b"abcdefgh\x02n4\x03h:1\x0ahttp://h:2\x01\x03\x01\x02\x03";
        assert_eq!(
            EnrolRequest::decode(body),
            Ok(EnrolRequest { understands: SupportedVersions::LEGACY, ..request() })
        );
        // Later fields follow these bytes.
        assert_eq!(request().encode(), [body.as_slice(), &[1, 2]].concat());
        let length = u8::try_from(body.len()).unwrap();
        let envelope = [&[1, length], body.as_slice(), &[1], &[5; PROOF_BYTES]].concat();
        assert_eq!(Envelope { body, proof: Some([5; PROOF_BYTES]) }.encode(), envelope);
        let granted =
            [&[1], [7; 16].as_slice(), &[3, 9, 2, 1, 2, 1, 1, 2, 2, 2, 2, 2, 3, 3, 1, 2, 4, 4, 1, 3], b"h:1"].concat();
        assert_eq!(answers()[0].encode(), [granted.as_slice(), &[3]].concat());
        let EnrolAnswer::Granted(told) = EnrolAnswer::decode(&granted).unwrap() else { panic!("not granted") };
        assert_eq!(
            told.cluster_version,
            ReportedVersion(konsul_state::VERSION_MIN),
            "an older program does not send it"
        );
        assert_eq!(answers()[1].encode(), [2, 1]);
        assert_eq!(answers()[3].encode(), b"\x03\x03h:1");
        assert_eq!(answers()[4].encode(), b"\x04\x01\x02no");
    }

    #[test]
    fn the_datacenter_follows_the_bytes_that_older_versions_read() {
        let datacenter = ToldDatacenter(Some("eu1".to_owned()));
        let named = EnrolRequest { datacenter: datacenter.clone(), ..request() };
        assert_eq!(named.encode(), [request().encode().as_slice(), b"\x03eu1"].concat());
        assert_eq!(EnrolRequest::decode(&named.encode()), Ok(named));
        let EnrolAnswer::Granted(granted) = answers().remove(0) else { panic!("not granted") };
        let named = EnrolAnswer::Granted(Granted { datacenter, ..granted });
        assert_eq!(named.encode(), [answers()[0].encode().as_slice(), b"\x03eu1"].concat());
        assert_eq!(EnrolAnswer::decode(&named.encode()), Ok(named));
    }

    #[test]
    fn the_fork_follows_the_datacenter() {
        let EnrolAnswer::Granted(granted) = answers().remove(0) else { panic!("not granted") };
        let fork = ToldFork(Some(Fork { epoch: 2, term: 4, index: 9 }));
        let told =
            EnrolAnswer::Granted(Granted { datacenter: ToldDatacenter(Some("eu1".to_owned())), fork, ..granted });
        assert_eq!(told.encode(), [answers()[0].encode().as_slice(), b"\x03eu1\x02\x04\x09"].concat());
        assert_eq!(EnrolAnswer::decode(&told.encode()), Ok(told));
    }

    proptest! {
        #[test]
        fn random_bytes_are_an_error_never_a_panic(bytes: Vec<u8>) {
            let _ = (Envelope::decode(&bytes), EnrolRequest::decode(&bytes), EnrolAnswer::decode(&bytes));
        }
    }

    #[test]
    fn mangled_messages_are_refused_without_a_panic() {
        let body = request().encode();
        let envelope = Envelope { body: &body, proof: Some([5; PROOF_BYTES]) }.encode();
        crate::mangled::survive(&[body, envelope], |bytes| {
            let _ = (Envelope::decode(bytes), EnrolRequest::decode(bytes));
        });
        let samples: Vec<Vec<u8>> = answers().iter().map(EnrolAnswer::encode).collect();
        crate::mangled::survive(&samples, |bytes| drop(EnrolAnswer::decode(bytes)));
    }
}
