//! The record of the CAs in the replicated state: certificates, their sealed keys, and the stage of a rotation.
//!
//! The record is stored under [`CA_RECORD_KEY`] and changed by compare-and-set, so two leaders cannot both change it. Its only secrets are
//! sealed with the sealing key, which is not in it.

use super::sealing::SealingKeyId;
use konsul_state::{Decode, DecodeError, Encode, Reader, Writer, decode_versioned, encode_versioned, variants};
use rustls::pki_types::CertificateDer;

/// The record's key in the replicated state.
pub const CA_RECORD_KEY: &str = "ca";
/// The key of the record with the cross-certificates from earlier CAs.
pub const CROSS_CERTS_KEY: &str = "ca-bridges";
const RECORD_VERSION: u8 = 1;
/// The number of earlier CAs from which cross-certificates lead to the present one. A host whose token or agent is older needs a new token.
/// Programs accept at most six certificates between a CA and a node.
pub(super) const CROSS_CERTS_MAX: u8 = 5;

/// The stage of a CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStage {
    /// The CA signs certificates.
    Active,
    /// The CA will sign as soon as all members trust it.
    Next,
    /// The CA no longer signs. It is trusted until no member uses one of its certificates.
    Retiring,
}

/// One CA of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaGeneration {
    /// Sequence number, from 1.
    pub number: u64,
    pub stage: RotationStage,
    pub certificate: CertificateDer<'static>,
    /// The sealed private key, bound to the cluster and the certificate.
    pub sealed_key: Vec<u8>,
    pub sealing_key_id: SealingKeyId,
    /// The chain from the preceding CA to this one, for nodes that trust only the former.
    pub cross_cert: Option<CrossCert>,
}

/// A CA, and the certificate that it signed for its successor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CrossCert {
    pub predecessor: CertificateDer<'static>,
    /// A certificate for the successor's key, signed by the predecessor.
    pub cross_signed: CertificateDer<'static>,
}

/// All CAs of a cluster. One signs; during a rotation a second one is trusted as well.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaRecord {
    generations: Vec<CaGeneration>,
    /// The cross-certificates between earlier CAs, newest first. They are in a record of their own.
    older_cross_certs: Vec<CrossCert>,
}

/// The reason why a step of a rotation is not possible now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RotationError {
    #[error(
        "a rotation is already in progress: CA {number} is {stage:?}; wait for its end, or see `konsulctl ca \
         status`"
    )]
    InProgress { number: u64, stage: RotationStage },
    #[error("no CA is waiting to become active")]
    NoNextCa,
}

impl CaRecord {
    /// Creates the record of a new cluster.
    pub fn for_new_cluster(first: CaGeneration) -> CaRecord {
        assert_eq!(first.stage, RotationStage::Active, "the first CA signs");
        CaRecord { generations: vec![first], older_cross_certs: Vec::new() }
    }

    /// Returns the CA that signs.
    pub fn active(&self) -> &CaGeneration {
        self.in_stage(RotationStage::Active).expect("no record is made or decoded without it")
    }

    /// Returns the CA in this stage, if there is one. There are never two.
    pub fn in_stage(&self, stage: RotationStage) -> Option<&CaGeneration> {
        self.generations.iter().find(|generation| generation.stage == stage)
    }

    /// Returns all CAs, oldest first.
    pub fn generations(&self) -> &[CaGeneration] {
        &self.generations
    }

    /// Returns the certificates of the trusted CAs.
    pub fn roots(&self) -> Vec<CertificateDer<'static>> {
        self.generations.iter().map(|generation| generation.certificate.clone()).collect()
    }

    /// Returns the certificates that lead a joining node, or an agent that was off, from an older CA to the one that signs.
    pub fn cross_cert_chain(&self) -> Vec<CertificateDer<'static>> {
        let cross_signed = self.all_cross_certs().map(|cross_cert| &cross_cert.cross_signed);
        let predecessors = self.all_cross_certs().map(|cross_cert| &cross_cert.predecessor);
        // The self-signed predecessors come last: OpenSSL follows the first issuer that matches, and one of them would end its path.
        cross_signed.chain(predecessors).cloned().collect()
    }

    /// Returns the cross-certificates for the active CA and for earlier ones, newest first.
    fn all_cross_certs(&self) -> impl Iterator<Item = &CrossCert> {
        let newest = self.active().cross_cert.as_ref();
        let older = self.older_cross_certs.iter().filter(move |cross_cert| Some(*cross_cert) != newest);
        newest.into_iter().chain(older).take(CROSS_CERTS_MAX.into())
    }

    /// Encodes the cross-certificates for the record that outlives the next rotation.
    pub fn encode_cross_certs(&self) -> Vec<u8> {
        encode_versioned(RECORD_VERSION, &self.all_cross_certs().cloned().collect::<Vec<CrossCert>>())
    }

    /// Adds the cross-certificates between earlier CAs, which [`CaRecord::encode_cross_certs`] has encoded.
    pub fn with_cross_certs(self, bytes: &[u8]) -> Result<CaRecord, DecodeError> {
        Ok(CaRecord {
            older_cross_certs: decode_versioned(RECORD_VERSION, "record of the bridges between CAs", bytes)?,
            ..self
        })
    }

    /// Returns the number for a new CA.
    pub fn next_generation_number(&self) -> u64 {
        self.generations.iter().map(|generation| generation.number).max().unwrap_or(0) + 1
    }

    /// Adds the next CA, which begins a rotation.
    pub fn with_next(&self, next: CaGeneration) -> Result<CaRecord, RotationError> {
        assert_eq!(next.stage, RotationStage::Next, "it does not sign yet");
        if let Some(other) = self.generations.iter().find(|generation| generation.stage != RotationStage::Active) {
            return Err(RotationError::InProgress { number: other.number, stage: other.stage });
        }
        let mut generations = self.generations.clone();
        generations.push(next);
        Ok(CaRecord { generations, older_cross_certs: self.older_cross_certs.clone() })
    }

    /// Makes the next CA the active one. The old one is still trusted, but no longer signs.
    pub fn with_next_active(&self) -> Result<CaRecord, RotationError> {
        if self.in_stage(RotationStage::Next).is_none() {
            return Err(RotationError::NoNextCa);
        }
        let mut generations = self.generations.clone();
        for generation in &mut generations {
            generation.stage = match generation.stage {
                RotationStage::Active | RotationStage::Retiring => RotationStage::Retiring,
                RotationStage::Next => RotationStage::Active,
            };
        }
        Ok(CaRecord { generations, older_cross_certs: self.older_cross_certs.clone() })
    }

    /// Removes all CAs but the active one. That completes a rotation, or aborts it if the next one does not sign yet.
    pub fn with_active_only(&self) -> CaRecord {
        CaRecord { generations: vec![self.active().clone()], older_cross_certs: self.older_cross_certs.clone() }
    }

    /// Returns whether no rotation is under way.
    pub fn is_rotation_idle(&self) -> bool {
        self.generations.len() == 1
    }

    pub fn encode(&self) -> Vec<u8> {
        encode_versioned(RECORD_VERSION, &self.generations)
    }

    pub fn decode(bytes: &[u8]) -> Result<CaRecord, DecodeError> {
        let generations: Vec<CaGeneration> = decode_versioned(RECORD_VERSION, "record of the CAs", bytes)?;
        let count = |stage| generations.iter().filter(|generation| generation.stage == stage).count();
        if count(RotationStage::Active) != 1 || count(RotationStage::Next) > 1 || count(RotationStage::Retiring) > 1 {
            return Err(DecodeError::Invalid { what: "stages of the CAs" });
        }
        Ok(CaRecord { generations, older_cross_certs: Vec::new() })
    }
}

variants!(RotationStage { 1 => Active, 2 => Next, 3 => Retiring });

impl Encode for CrossCert {
    fn put(&self, to: &mut Writer) {
        to.bytes(&self.predecessor);
        to.bytes(&self.cross_signed);
    }
}

impl Decode<'_> for CrossCert {
    fn get(from: &mut Reader<'_>, _: &'static str) -> Result<CrossCert, DecodeError> {
        Ok(CrossCert {
            predecessor: decode_certificate(from, "preceding CA")?,
            cross_signed: decode_certificate(from, "cross certificate")?,
        })
    }
}

impl Encode for CaGeneration {
    fn put(&self, to: &mut Writer) {
        let CaGeneration { number, stage, certificate, sealed_key, sealing_key_id, cross_cert } = self;
        (*number, *stage).put(to);
        to.bytes(certificate);
        sealed_key.put(to);
        sealing_key_id.put(to);
        cross_cert.put(to);
    }
}

impl Decode<'_> for CaGeneration {
    fn get(from: &mut Reader<'_>, _: &'static str) -> Result<CaGeneration, DecodeError> {
        Ok(CaGeneration {
            number: from.u64("CA number")?,
            stage: RotationStage::get(from, "stage")?,
            certificate: decode_certificate(from, "CA certificate")?,
            sealed_key: Decode::get(from, "sealed key")?,
            sealing_key_id: SealingKeyId::get(from, "sealing key id")?,
            cross_cert: Decode::get(from, "bridge")?,
        })
    }
}

fn decode_certificate(from: &mut Reader<'_>, what: &'static str) -> Result<CertificateDer<'static>, DecodeError> {
    from.bytes(what).map(|bytes| CertificateDer::from(bytes.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;

    fn generation(number: u64, stage: RotationStage) -> CaGeneration {
        let cross_cert = (number > 1).then(|| CrossCert {
            predecessor: CertificateDer::from(vec![9; 3]),
            cross_signed: CertificateDer::from(vec![8; 2]),
        });
        let (certificate, sealed_key) = (CertificateDer::from(vec![7; 4]), vec![6; 5]);
        CaGeneration { number, stage, certificate, sealed_key, sealing_key_id: SealingKeyId([5; 8]), cross_cert }
    }

    fn stages(record: &CaRecord) -> Vec<(u64, RotationStage)> {
        record.generations().iter().map(|generation| (generation.number, generation.stage)).collect()
    }

    #[test]
    fn a_rotation_always_has_exactly_one_signer() {
        let first = CaRecord::for_new_cluster(generation(1, RotationStage::Active));
        assert_eq!((first.is_rotation_idle(), first.next_generation_number()), (true, 2));
        assert_eq!(first.with_next_active(), Err(RotationError::NoNextCa));
        let both = first.with_next(generation(2, RotationStage::Next)).unwrap();
        assert_eq!(stages(&both), [(1, RotationStage::Active), (2, RotationStage::Next)]);
        let again = both.with_next(generation(3, RotationStage::Next));
        assert_eq!(again, Err(RotationError::InProgress { number: 2, stage: RotationStage::Next }));
        assert_eq!(stages(&both.with_active_only()), [(1, RotationStage::Active)], "given up before it signed");
        let turned = both.with_next_active().unwrap();
        assert_eq!(stages(&turned), [(1, RotationStage::Retiring), (2, RotationStage::Active)]);
        assert_eq!((turned.roots().len(), turned.cross_cert_chain().len()), (2, 2));
        assert!(turned.with_next(generation(3, RotationStage::Next)).is_err());
        assert_eq!(stages(&turned.with_active_only()), [(2, RotationStage::Active)]);
    }

    #[test]
    fn records_round_trip_and_version_1_stays_readable() {
        let record = CaRecord::for_new_cluster(generation(1, RotationStage::Active))
            .with_next(generation(2, RotationStage::Next))
            .unwrap();
        assert_eq!(CaRecord::decode(&record.encode()), Ok(record));
        let first: Vec<u8> = [[1, 1, 1, 1, 4].as_slice(), &[7; 4], &[5], &[6; 5], &[5; 8], &[0]].concat();
        assert_eq!(CaRecord::decode(&first), Ok(CaRecord::for_new_cluster(generation(1, RotationStage::Active))));
    }

    #[test]
    fn cross_certs_of_earlier_cas_outlive_a_rotation_up_to_a_limit() {
        let bridge = |byte| CrossCert {
            predecessor: CertificateDer::from(vec![byte, 1]),
            cross_signed: CertificateDer::from(vec![byte, 2]),
        };
        let mut record = CaRecord::for_new_cluster(generation(1, RotationStage::Active));
        for number in 2..9 {
            let kept = record.encode_cross_certs();
            let next =
                CaGeneration { cross_cert: Some(bridge(number)), ..generation(number.into(), RotationStage::Next) };
            record = record
                .with_next(next)
                .unwrap()
                .with_next_active()
                .unwrap()
                .with_active_only()
                .with_cross_certs(&kept)
                .unwrap();
            // The record of the cross-certificates is written before the rotation begins, and also read while the same CA is active.
            let again = record.clone().with_cross_certs(&record.encode_cross_certs()).unwrap();
            assert_eq!(again.cross_cert_chain(), record.cross_cert_chain());
        }
        let predecessors: Vec<u8> = record.cross_cert_chain().iter().skip(5).map(|bytes| bytes[0]).collect();
        assert_eq!(predecessors, [8, 7, 6, 5, 4]);
        fuzz(&[record.encode_cross_certs()], |bytes| drop(record.clone().with_cross_certs(bytes)));
    }

    #[test]
    fn an_inconsistent_record_is_refused() {
        let good = CaRecord::for_new_cluster(generation(1, RotationStage::Active)).encode();
        for at in 0..good.len() {
            assert!(CaRecord::decode(&good[..at]).is_err(), "cut at {at}");
        }
        assert!(CaRecord::decode(&[good.as_slice(), &[0]].concat()).is_err());
        for stages in [vec![], vec![RotationStage::Next], vec![RotationStage::Active, RotationStage::Active]] {
            let generations = (1..).zip(stages).map(|(n, stage)| generation(n, stage)).collect();
            let record = CaRecord { generations, older_cross_certs: Vec::new() };
            assert!(CaRecord::decode(&record.encode()).is_err(), "{record:?}");
        }
    }

    #[test]
    fn a_mangled_record_is_refused_without_a_panic() {
        let record = CaRecord::for_new_cluster(generation(1, RotationStage::Active))
            .with_next(generation(2, RotationStage::Next))
            .unwrap();
        fuzz(&[record.encode()], |bytes| drop(CaRecord::decode(bytes)));
    }
}
