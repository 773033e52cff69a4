//! The signing keys of one tenant: the next one, the active one, and the retired ones. Verifiers know the next key long before it signs,
//! so no token is rejected because of a rotation.
//!
//! The published key set depends on this record only, never on a clock, so every node publishes the same bytes.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use konsul_state::{DecodeError, decode_versioned, encode_versioned, fields, variants};
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use std::time::Duration;

const RECORD_VERSION: u8 = 1;
/// How long one key signs. The next key is published for as long before it signs.
pub(super) const ROTATION_INTERVAL: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long a retired key stays published: longer than any token is valid.
const RETIRED_KEY_RETENTION: Duration = Duration::from_secs(25 * 3600);
/// How long a new key is published before it may sign. Verifiers fetch the keys at least this often.
const PROPAGATION_DELAY: Duration = Duration::from_secs(3600);

/// The stage in the life of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SigningKeyStage {
    /// The key is published, so that verifiers learn it, but signs nothing yet.
    Next,
    /// The key signs new tokens.
    Active,
    /// The key no longer signs. Its existing tokens are still accepted.
    Retired,
}

/// A signing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSigningKey {
    /// Sequence number, from 1.
    pub sequence_number: u64,
    pub stage: SigningKeyStage,
    /// When the key entered its stage.
    pub stage_since_ms: u64,
    /// Modulus, big-endian.
    pub modulus: Vec<u8>,
    pub exponent: Vec<u8>,
    /// The sealed private key; empty once the key is retired.
    pub(super) sealed_private_key: Vec<u8>,
}

variants!(SigningKeyStage { 1 => Active, 2 => Next, 3 => Retired });
fields!(StoredSigningKey { sequence_number, stage, stage_since_ms, modulus, exponent, sealed_private_key });

/// A new key that is not part of a set yet: its public numbers and its sealed private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NewKey {
    pub(super) modulus_and_exponent: (Vec<u8>, Vec<u8>),
    pub(super) sealed_private_key: Vec<u8>,
}

/// The keys of a tenant, in the order of their numbers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeySet(Vec<StoredSigningKey>);

/// A key in the format that verifiers read (RFC 7517).
#[derive(Serialize)]
struct Jwk {
    kty: &'static str,
    #[serde(rename = "use")]
    purpose: &'static str,
    alg: &'static str,
    kid: String,
    n: String,
    e: String,
}

impl StoredSigningKey {
    /// Returns the key id that tokens name: the thumbprint of RFC 7638.
    pub fn id(&self) -> String {
        let e = URL_SAFE_NO_PAD.encode(&self.exponent);
        let n = URL_SAFE_NO_PAD.encode(&self.modulus);
        URL_SAFE_NO_PAD.encode(Sha256::digest(format!(r#"{{"e":"{e}","kty":"RSA","n":"{n}"}}"#)))
    }
}

impl KeySet {
    /// Creates the keys of a new tenant, or of one whose keys were stolen: the first key signs at once.
    pub(super) fn new(first: u64, [active, next]: [NewKey; 2], now_ms: u64) -> KeySet {
        KeySet(vec![
            key_in_stage(first, SigningKeyStage::Active, active, now_ms),
            key_in_stage(first + 1, SigningKeyStage::Next, next, now_ms),
        ])
    }

    /// Creates a set from keys that are in the order of their numbers.
    pub(super) fn from_sorted(keys: Vec<StoredSigningKey>) -> KeySet {
        KeySet(keys)
    }

    pub fn keys(&self) -> &[StoredSigningKey] {
        &self.0
    }

    /// Returns the key that signs.
    pub fn active(&self) -> Option<&StoredSigningKey> {
        self.0.iter().find(|key| key.stage == SigningKeyStage::Active)
    }

    /// Returns the number for a new key.
    pub(super) fn next_sequence_number(&self) -> u64 {
        self.0.iter().map(|key| key.sequence_number).max().unwrap_or(0) + 1
    }

    /// Returns the keys after a rotation: the next key signs from now on, and `fresh` becomes the next key.
    pub(super) fn rotated(&self, fresh: NewKey, now_ms: u64) -> KeySet {
        let number = self.next_sequence_number();
        let mut keys: Vec<StoredSigningKey> = self.0.iter().map(|key| key.to_next_stage(now_ms)).collect();
        keys.push(key_in_stage(number, SigningKeyStage::Next, fresh, now_ms));
        KeySet(keys)
    }

    /// Returns the keys after both were replaced because no node can open the old ones. Tokens that the old keys signed are still accepted.
    pub(super) fn with_lost_keys_replaced(&self, fresh: [NewKey; 2], now_ms: u64) -> KeySet {
        let mut keys: Vec<StoredSigningKey> = self.0.iter().map(|key| key.to_retired(now_ms)).collect();
        keys.extend(KeySet::new(self.next_sequence_number(), fresh, now_ms).0);
        KeySet(keys)
    }

    /// Returns the keys without those whose tokens have all expired; `None`: no key is that old.
    pub(super) fn without_expired(&self, now_ms: u64) -> Option<KeySet> {
        let kept: Vec<StoredSigningKey> = self.0.iter().filter(|key| !key.is_expired(now_ms)).cloned().collect();
        if kept.len() < self.0.len() { Some(KeySet(kept)) } else { None }
    }

    /// Returns for how long the next rotation has been due.
    pub(super) fn rotation_overdue_by(&self, now_ms: u64) -> Option<Duration> {
        self.active()?.time_in_stage(now_ms).checked_sub(ROTATION_INTERVAL)
    }

    /// Returns how long the next key must still wait, because verifiers may have fetched the keys before it was published.
    pub(super) fn propagation_time_left(&self, now_ms: u64) -> Option<Duration> {
        // Before the first rotation, verifiers have no older set of keys.
        if self.0.iter().all(|key| key.stage != SigningKeyStage::Retired) {
            return None;
        }
        let next = self.0.iter().find(|key| key.stage == SigningKeyStage::Next)?;
        PROPAGATION_DELAY.checked_sub(next.time_in_stage(now_ms)).filter(|left| !left.is_zero())
    }

    /// Returns the key set that verifiers fetch (JWKS).
    pub fn to_jwks(&self) -> String {
        let keys: Vec<Jwk> = self.0.iter().map(StoredSigningKey::to_jwk).collect();
        serde_json::json!({ "keys": keys }).to_string()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode_versioned(RECORD_VERSION, &self.0)
    }

    /// Decodes a key record. An empty record is that of a deleted tenant.
    pub(super) fn decode(record: &[u8]) -> Result<KeySet, DecodeError> {
        if record.is_empty() {
            return Ok(KeySet::default());
        }
        decode_versioned(RECORD_VERSION, "record of signing keys", record).map(KeySet)
    }
}

impl StoredSigningKey {
    fn time_in_stage(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.stage_since_ms))
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        self.stage == SigningKeyStage::Retired && self.time_in_stage(now_ms) >= RETIRED_KEY_RETENTION
    }

    fn to_jwk(&self) -> Jwk {
        Jwk {
            kty: "RSA",
            purpose: "sig",
            alg: "RS256",
            kid: self.id(),
            n: URL_SAFE_NO_PAD.encode(&self.modulus),
            e: URL_SAFE_NO_PAD.encode(&self.exponent),
        }
    }

    fn to_retired(&self, now_ms: u64) -> StoredSigningKey {
        match self.stage {
            SigningKeyStage::Retired => self.clone(),
            SigningKeyStage::Active | SigningKeyStage::Next => StoredSigningKey {
                stage: SigningKeyStage::Retired,
                stage_since_ms: now_ms,
                sealed_private_key: Vec::new(),
                ..self.clone()
            },
        }
    }

    fn to_next_stage(&self, now_ms: u64) -> StoredSigningKey {
        match self.stage {
            SigningKeyStage::Next => {
                StoredSigningKey { stage: SigningKeyStage::Active, stage_since_ms: now_ms, ..self.clone() }
            }
            SigningKeyStage::Active | SigningKeyStage::Retired => self.to_retired(now_ms),
        }
    }
}

fn key_in_stage(sequence_number: u64, stage: SigningKeyStage, fresh: NewKey, now_ms: u64) -> StoredSigningKey {
    let NewKey { modulus_and_exponent: (modulus, exponent), sealed_private_key } = fresh;
    StoredSigningKey { sequence_number, stage, stage_since_ms: now_ms, modulus, exponent, sealed_private_key }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mangled::fuzz;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    fn new_key(byte: u8) -> NewKey {
        NewKey { modulus_and_exponent: (vec![byte; 4], vec![1, 0, 1]), sealed_private_key: vec![byte, 9] }
    }

    fn stages(keys: &KeySet) -> Vec<(u64, SigningKeyStage)> {
        keys.keys().iter().map(|key| (key.sequence_number, key.stage)).collect()
    }

    #[test]
    fn a_key_is_published_from_one_rotation_before_it_signs_until_a_day_after_it_retires() {
        let first = KeySet::new(1, [new_key(1), new_key(2)], DAY_MS);
        assert_eq!(stages(&first), [(1, SigningKeyStage::Active), (2, SigningKeyStage::Next)]);
        assert_eq!(
            (first.rotation_overdue_by(30 * DAY_MS), first.rotation_overdue_by(31 * DAY_MS)),
            (None, Some(Duration::ZERO))
        );
        let second = first.rotated(new_key(3), 31 * DAY_MS);
        assert_eq!(
            stages(&second),
            [(1, SigningKeyStage::Retired), (2, SigningKeyStage::Active), (3, SigningKeyStage::Next)]
        );
        assert_eq!(second.keys()[0].sealed_private_key, b"", "what signs no more is not kept");
        assert_eq!(second.rotation_overdue_by(60 * DAY_MS), None);
        assert_eq!((first.propagation_time_left(DAY_MS), second.propagation_time_left(32 * DAY_MS)), (None, None));
        assert_eq!(second.propagation_time_left(31 * DAY_MS + 600_000), Some(Duration::from_secs(3000)));
        assert_eq!(second.without_expired(32 * DAY_MS), None);
        let third = second.without_expired(33 * DAY_MS).unwrap();
        assert_eq!(stages(&third), [(2, SigningKeyStage::Active), (3, SigningKeyStage::Next)]);
        // A clock that was set back makes no rotation due.
        assert_eq!((second.rotation_overdue_by(0), second.without_expired(0)), (None, None));
    }

    #[test]
    fn lost_signing_keys_are_replaced_and_their_public_keys_stay_published() {
        let lost = KeySet::new(1, [new_key(1), new_key(2)], DAY_MS)
            .with_lost_keys_replaced([new_key(3), new_key(4)], 2 * DAY_MS);
        let expected = [
            (1, SigningKeyStage::Retired),
            (2, SigningKeyStage::Retired),
            (3, SigningKeyStage::Active),
            (4, SigningKeyStage::Next),
        ];
        assert_eq!(stages(&lost), expected);
        assert_eq!(lost.keys().iter().filter(|key| !key.sealed_private_key.is_empty()).count(), 2);
    }

    #[test]
    fn the_jwks_contains_only_public_keys() {
        let set = KeySet::new(1, [new_key(1), new_key(2)], DAY_MS);
        let shown: serde_json::Value = serde_json::from_str(&set.to_jwks()).unwrap();
        let first = &shown["keys"][0];
        assert_eq!((&first["n"], &first["e"], &first["use"]), (&"AQEBAQ".into(), &"AQAB".into(), &"sig".into()));
        assert_eq!(shown["keys"].as_array().unwrap().len(), 2);
        assert_eq!(first.as_object().unwrap().len(), 6);
    }

    /// The example of RFC 7638, section 3.1.
    #[test]
    fn a_key_id_is_the_thumbprint_of_the_key() {
        let n = "0vx7agoebGcQSuuPiLJXZptN9nndrQmbXEps2aiAFbWhM78LhWx4cbbfAAtVT86zwu1RK7aPFFxuhDR1L6tSoc_BJECPebWKRXjBZCiFV4n3oknjhMstn64tZ_2W-5JsGY4Hc5n9yBXArwl93lqt7_RN5w6Cf0h4QyQ5v-65YGjQR0_FDW2QvzqY368QQMicAtaSqzs8KJZgnYb9c7d0zgdAZHzu6qMQvRL5hajrn1n91CbOpbISD08qNLyrdkt-bFTWhAI4vMQFh6WeZu0fM4lFd2NcRwr3XPksINHaQ-G_xBniIqbw0Ls1jF44-csFCur-kEgU8awapJzKnqDKgw";
        let modulus_and_exponent = (URL_SAFE_NO_PAD.decode(n).unwrap(), vec![1, 0, 1]);
        let key = key_in_stage(
            1,
            SigningKeyStage::Active,
            NewKey { modulus_and_exponent, sealed_private_key: Vec::new() },
            0,
        );
        assert_eq!(key.id(), "NzbLsXh8uDCcd-6MNwXF4W_7noWXFZAfHkxZsRGC9Xs");
    }

    #[test]
    fn records_round_trip_and_version_1_stays_readable() {
        let set = KeySet::new(1, [new_key(1), new_key(2)], 7);
        assert_eq!(KeySet::decode(&set.encode()), Ok(set.clone()));
        assert_eq!(KeySet::decode(&[]), Ok(KeySet::default()));
        let first: &[u8] = &[1, 1, 1, 1, 7, 4, 1, 1, 1, 1, 3, 1, 0, 1, 2, 1, 9];
        assert_eq!(KeySet::decode(first), Ok(KeySet(vec![key_in_stage(1, SigningKeyStage::Active, new_key(1), 7)])));
        fuzz(&[set.encode()], |bytes| drop(KeySet::decode(bytes)));
    }
}
