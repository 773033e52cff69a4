//! Requests between members about certificates and sealing keys. They use a connection on which both members have proven their identity.

use crate::cluster::ca::{SealingKey, SealingKeyId};
use konsul_state::{Decode, DecodeError, Encode, Reader, Writer, decode_versioned, encode_versioned, fields, variants};
use rustls::pki_types::CertificateDer;

const WIRE_VERSION: u8 = 1;

/// A request to a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CaRequest {
    /// Asks the leader for a new certificate, which is always for the node id and name that the connection proves.
    RenewCertificate { csr: Vec<u8> },
    /// Asks a member for a sealing key. Only members receive it.
    GetSealingKey { id: SealingKeyId },
    /// Asks a node for its certificate data and the CAs that it trusts.
    GetTrustState,
    /// Asks the leader to begin a rotation of the CA.
    RotateCa,
    /// Asks the leader which members a rotation waits for.
    GetRotationProgress,
}

/// The response to a [`CaRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CaResponse {
    Signed(SignedChain),
    SealingKey(SealingKey),
    TrustState(TrustState),
    /// The rotation to the CA with this number has begun.
    RotationStarted {
        ca_generation: u64,
    },
    RotationProgress {
        blockers: Vec<RotationBlocker>,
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
pub struct SignedChain {
    /// The certificate, then any intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The CAs to trust.
    pub roots: Vec<CertificateDer<'static>>,
    /// Certificates that lead from an older CA to the one that signed.
    pub cross_certs: Vec<CertificateDer<'static>>,
}

/// A node's certificate data, and the CAs that it trusts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrustState {
    /// Key identifier of the CA that signed its certificate; empty if the certificate has none.
    pub issuer_key_id: Vec<u8>,
    pub not_after_ms: u64,
    /// SHA-256 of each trusted CA.
    pub root_fingerprints: Vec<[u8; 32]>,
    pub sealing_key_ids: Vec<SealingKeyId>,
}

/// A member that a rotation waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RotationBlocker {
    pub node_id: u64,
    pub name: String,
    /// The missing step of the member, or the reason why it did not answer.
    pub why: String,
}

variants!(CaRequest { 1 => RenewCertificate { csr }, 2 => GetSealingKey { id }, 3 => GetTrustState, 4 => RotateCa, 5 => GetRotationProgress });
variants!(CaResponse {
    1 => Signed(signed),
    2 => SealingKey(key),
    3 => TrustState(shown),
    4 => RotationStarted { ca_generation },
    5 => RotationProgress { blockers },
    6 => NotLeader,
    7 => Refused { why },
});
fields!(TrustState { issuer_key_id, not_after_ms, root_fingerprints, sealing_key_ids });
fields!(RotationBlocker { node_id, name, why });

impl Encode for SignedChain {
    fn put(&self, to: &mut Writer) {
        for certificates in [&self.chain, &self.roots, &self.cross_certs] {
            to.usize(certificates.len());
            certificates.iter().for_each(|certificate| to.bytes(certificate));
        }
    }
}

impl Decode<'_> for SignedChain {
    fn get(from: &mut Reader<'_>, name: &'static str) -> Result<SignedChain, DecodeError> {
        let mut certificates = || from.list(name, |from| Ok(CertificateDer::from(from.bytes(name)?.to_vec())));
        Ok(SignedChain { chain: certificates()?, roots: certificates()?, cross_certs: certificates()? })
    }
}

impl CaRequest {
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(WIRE_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<CaRequest, DecodeError> {
        decode_versioned(WIRE_VERSION, "member request", bytes)
    }
}

impl CaResponse {
    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(WIRE_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<CaResponse, DecodeError> {
        let mut from = Reader::new(bytes);
        from.expect_version("version of a member response", WIRE_VERSION)?;
        // Later versions may send more.
        CaResponse::get(&mut from, "member response")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn requests() -> [CaRequest; 5] {
        [
            CaRequest::RenewCertificate { csr: vec![1, 2] },
            CaRequest::GetSealingKey { id: SealingKeyId([3; 8]) },
            CaRequest::GetTrustState,
            CaRequest::RotateCa,
            CaRequest::GetRotationProgress,
        ]
    }

    fn responses() -> [CaResponse; 7] {
        let certificate = |byte| CertificateDer::from(vec![byte]);
        let waiting = RotationBlocker { node_id: 9, name: "n".to_owned(), why: "y".to_owned() };
        [
            CaResponse::Signed(SignedChain {
                chain: vec![certificate(1)],
                roots: vec![certificate(2), certificate(3)],
                cross_certs: Vec::new(),
            }),
            CaResponse::SealingKey(SealingKey::from_bytes([4; 32])),
            CaResponse::TrustState(TrustState {
                issuer_key_id: vec![5],
                not_after_ms: 6,
                root_fingerprints: vec![[7; 32]],
                sealing_key_ids: vec![SealingKeyId([8; 8])],
            }),
            CaResponse::RotationStarted { ca_generation: 2 },
            CaResponse::RotationProgress { blockers: vec![waiting] },
            CaResponse::NotLeader,
            CaResponse::Refused { why: "no".to_owned() },
        ]
    }

    #[test]
    fn messages_round_trip() {
        for request in requests() {
            assert_eq!(CaRequest::decode(&request.encode()), Ok(request));
        }
        for response in responses() {
            assert_eq!(CaResponse::decode(&response.encode()), Ok(response));
        }
    }

    #[test]
    fn the_bytes_of_version_1_do_not_change() {
        let requests = requests().map(|request| request.encode());
        let expected: [&[u8]; 5] = [&[1, 1, 2, 1, 2], &[1, 2, 3, 3, 3, 3, 3, 3, 3, 3], &[1, 3], &[1, 4], &[1, 5]];
        assert_eq!(requests, expected);
        let answers = responses().map(|response| response.encode());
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
            let _ = (CaRequest::decode(&bytes), CaResponse::decode(&bytes));
        }
    }

    #[test]
    fn mangled_messages_are_refused_without_a_panic() {
        let samples: Vec<Vec<u8>> = requests().iter().map(CaRequest::encode).collect();
        crate::mangled::fuzz(&samples, |bytes| drop(CaRequest::decode(bytes)));
        let samples: Vec<Vec<u8>> = responses().iter().map(CaResponse::encode).collect();
        crate::mangled::fuzz(&samples, |bytes| drop(CaResponse::decode(bytes)));
    }
}
