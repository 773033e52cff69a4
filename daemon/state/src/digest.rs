//! A hash of the whole state. Two states are equal if their digests are equal.

use crate::StreamHash;
use crate::codec::DecodeError;
use crate::fields::fields;
use crate::proposal::{LogCommand, expect_no_result, proposal};
use crate::scan::Record;
use crate::schema::{SM, sm};
use crate::writes::Writes;
use crate::{Index, Outcome, StateError, View};
use std::fmt;
use std::str::FromStr;

/// SHA-256 over every replicated record, ordered by table and key.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Digest(pub [u8; 32]);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

/// Parses 64 hex digits.
impl FromStr for Digest {
    type Err = DecodeError;

    fn from_str(text: &str) -> Result<Digest, DecodeError> {
        let wrong = || DecodeError::Invalid { what: "digest" };
        let text = Some(text).filter(|text| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let text = text.ok_or_else(wrong)?;
        let mut bytes = [0; 32];
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| wrong())?;
        }
        Ok(Digest(bytes))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Calculates a [`Digest`] from a stream of records, which must be ordered by table and key.
#[derive(Debug, Clone, Default)]
pub struct Digester {
    hash: StreamHash,
}

impl Digester {
    /// Adds the next record. The replication position is ignored.
    pub fn add(&mut self, record: &Record<'_>) {
        if is_raft_position(record) {
            return;
        }
        self.hash.update([record.table]);
        // The lengths are hashed first, because the boundary between key and value is a part of the state.
        self.hash.update(u64::try_from(record.key.len()).expect("usize is at most 64 bits").to_le_bytes());
        self.hash.update(u64::try_from(record.value.len()).expect("usize is at most 64 bits").to_le_bytes());
        self.hash.update(record.key);
        self.hash.update(record.value);
    }

    /// Returns the digest of all added records.
    pub fn finish(self) -> Digest {
        Digest(self.hash.sum())
    }
}

/// A point in the log at which every node takes the digest of its state. The digests are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckPoint;

fields!(CheckPoint {});

proposal!(CheckPoint: 16, "check_point", expect_no_result -> ());

impl LogCommand<'_> for CheckPoint {
    fn apply(&self, w: &mut Writes<'_>, _: Index) -> Result<Outcome, StateError> {
        w.at_check_point = true;
        Ok(Outcome::None)
    }
}

impl View {
    /// Returns the digest of this view without the replication position. This reads everything, which takes about 0.3 s per million
    /// entries.
    pub fn digest(&self) -> Result<Digest, StateError> {
        let mut digester = Digester::default();
        self.each_record(|record| {
            digester.add(&record);
            Ok::<(), StateError>(())
        })?;
        Ok(digester.finish())
    }
}

fn is_raft_position(record: &Record<'_>) -> bool {
    record.table == SM.number && [sm::APPLIED_INDEX_KEY, sm::LOG_ID_KEY, sm::MEMBERSHIP_KEY].contains(&record.key)
}
