//! Requests between members about certificates and sealing keys. They use a connection on which both members have proven their identity.

use crate::cluster::ca::{SealingKey, SealingKeyId};
use konsul_state::{Decode, DecodeError, Encode, Reader, Writer, decode_versioned, encode_versioned, fields, variants};
use rustls::pki_types::CertificateDer;

const VERSION: u8 = 1;

/// A request to a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberRequest {
    /// Asks the leader for a new certificate, which is always for the node id and name that the connection proves.
    Renew { csr: Vec<u8> },
    /// Asks a member for a sealing key. Only members receive it.
    SealingKey { id: SealingKeyId },
    /// Asks a node for its certificate data and the CAs that it trusts.
    Show,
    /// Asks the leader to begin a rotation of the CA.
    Rotate,
    /// Asks the leader which members a rotation waits for.
    Progress,
}

/// The response to a [`MemberRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberAnswer {
    Signed(Signed),
    SealingKey(SealingKey),
    Shown(Shown),
    /// The rotation to the CA with this number has begun.
    Rotating {
        number: u64,
    },
    Progress {
        waiting: Vec<Waiting>,
    },
    /// Only the leader can answer this request.
    NotLeader,
    /// The request was refused, for this reason.
    Refused {
        why: String,
    },
}

/// A certificate, and the CAs that verify it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Signed {
    /// The certificate, then any intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The CAs to trust.
    pub roots: Vec<CertificateDer<'static>>,
    /// Certificates that lead from an older CA to the one that signed.
    pub bridges: Vec<CertificateDer<'static>>,
}

/// A node's certificate data, and the CAs that it trusts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shown {
    /// Key identifier of the CA that signed its certificate; empty if the certificate has none.
    pub issuer: Vec<u8>,
    pub not_after_ms: u64,
    /// SHA-256 of each trusted CA.
    pub roots: Vec<[u8; 32]>,
    pub sealing_keys: Vec<SealingKeyId>,
}

/// A member that a rotation waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    pub node_id: u64,
    pub name: String,
    /// The missing step of the member, or the reason why it did not answer.
    pub why: String,
}

variants!(MemberRequest { 1 => Renew { csr }, 2 => SealingKey { id }, 3 => Show, 4 => Rotate, 5 => Progress });
variants!(MemberAnswer {
    1 => Signed(signed),
    2 => SealingKey(key),
    3 => Shown(shown),
    4 => Rotating { number },
    5 => Progress { waiting },
    6 => NotLeader,
    7 => Refused { why },
});
fields!(Shown { issuer, not_after_ms, roots, sealing_keys });
fields!(Waiting { node_id, name, why });

impl Encode for Signed {
    fn put(&self, to: &mut Writer) {
        for certificates in [&self.chain, &self.roots, &self.bridges] {
            to.usize(certificates.len());
            certificates.iter().for_each(|certificate| to.bytes(certificate));
        }
    }
}

impl Decode<'_> for Signed {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<Signed, DecodeError> {
        let mut certificates = || from.list(name, |from| Ok(CertificateDer::from(from.bytes(name)?.to_vec())));
        Ok(Signed { chain: certificates()?, roots: certificates()?, bridges: certificates()? })
    }
}

impl MemberRequest {
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<MemberRequest, DecodeError> {
        decode_versioned(VERSION, "member request", bytes)
    }
}

impl MemberAnswer {
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<MemberAnswer, DecodeError> {
        let mut from = Reader::new(bytes);
        from.version("version of a member response", VERSION)?;
        // Later versions may send more.
        MemberAnswer::get(&mut from, "member response")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn requests() -> [MemberRequest; 5] {
        [
            MemberRequest::Renew { csr: vec![1, 2] },
            MemberRequest::SealingKey { id: SealingKeyId([3; 8]) },
            MemberRequest::Show,
            MemberRequest::Rotate,
            MemberRequest::Progress,
        ]
    }

    fn answers() -> [MemberAnswer; 7] {
        let certificate = |byte| CertificateDer::from(vec![byte]);
        let waiting = Waiting { node_id: 9, name: "n".to_owned(), why: "y".to_owned() };
        [
            MemberAnswer::Signed(Signed {
                chain: vec![certificate(1)],
                roots: vec![certificate(2), certificate(3)],
                bridges: Vec::new(),
            }),
            MemberAnswer::SealingKey(SealingKey::from_bytes([4; 32])),
            MemberAnswer::Shown(Shown {
                issuer: vec![5],
                not_after_ms: 6,
                roots: vec![[7; 32]],
                sealing_keys: vec![SealingKeyId([8; 8])],
            }),
            MemberAnswer::Rotating { number: 2 },
            MemberAnswer::Progress { waiting: vec![waiting] },
            MemberAnswer::NotLeader,
            MemberAnswer::Refused { why: "no".to_owned() },
        ]
    }

    #[test]
    fn messages_survive_the_wire() {
        for request in requests() {
            assert_eq!(MemberRequest::decode(&request.encode()), Ok(request));
        }
        for answer in answers() {
            assert_eq!(MemberAnswer::decode(&answer.encode()), Ok(answer));
        }
    }

    #[test]
    fn the_bytes_of_version_1_do_not_change() {
        let requests = requests().map(|request| request.encode());
        let expected: [&[u8]; 5] = [&[1, 1, 2, 1, 2], &[1, 2, 3, 3, 3, 3, 3, 3, 3, 3], &[1, 3], &[1, 4], &[1, 5]];
        assert_eq!(requests, expected);
        let answers = answers().map(|answer| answer.encode());
        let shown = [&[1, 3, 1, 5, 6, 1], [7; 32].as_slice(), &[1], &[8; 8]].concat();
        let expected = [
            vec![1, 1, 1, 1, 1, 2, 1, 2, 1, 3, 0],
            [&[1, 2], [4; 32].as_slice()].concat(),
            shown,
            vec![1, 4, 2],
            b"\x01\x05\x01\x09\x01n\x01y".to_vec(),
            vec![1, 6],
            b"\x01\x07\x02no".to_vec(),
        ];
        assert_eq!(answers, expected);
    }

    proptest! {
        #[test]
        fn random_bytes_are_an_error_never_a_panic(bytes: Vec<u8>) {
            let _ = (MemberRequest::decode(&bytes), MemberAnswer::decode(&bytes));
        }
    }

    #[test]
    fn mangled_messages_are_refused_without_a_panic() {
        let samples: Vec<Vec<u8>> = requests().iter().map(MemberRequest::encode).collect();
        crate::mangled::survive(&samples, |bytes| drop(MemberRequest::decode(bytes)));
        let samples: Vec<Vec<u8>> = answers().iter().map(MemberAnswer::encode).collect();
        crate::mangled::survive(&samples, |bytes| drop(MemberAnswer::decode(bytes)));
    }
}
