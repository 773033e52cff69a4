//! Small internal records of the cluster. Each record belongs to one component, and only that one parses it.
//!
//! A record is written only if its modify index has the expected value, so that two writers at the same time do not overwrite each
//! other's decision.

use crate::codec::{DecodeError, Reader};
use crate::fields::fields;
use crate::proposal::{LogCommand, expect_written, proposal};
use crate::schema::{KEY_BYTES_MAX, RECORDS};
use crate::version::VERSION_MIN;
use crate::writes::Writes;
use crate::{Index, Outcome, StateError, View};

/// The largest size of a record in bytes.
pub const RECORD_BYTES_MAX: usize = 256 << 10;

const RECORD_VERSION: u8 = 1;

/// Decodes the value of a record and its modify index.
pub(crate) fn decode(record: &[u8]) -> Result<(&[u8], Index), DecodeError> {
    let mut from = Reader::new(record);
    from.expect_version("cluster record version", RECORD_VERSION)?;
    let modify_index = u64::from_le_bytes(from.array("modify index")?);
    Ok((from.rest(), Index::new(modify_index)))
}

/// Writes a record.
pub(crate) fn put(w: &mut Writes<'_>, index: Index, key: &[u8], value: &[u8]) -> Result<(), StateError> {
    let parts: [&[u8]; 3] = [&[RECORD_VERSION], &index.get().to_le_bytes(), value];
    w.tables.at(RECORDS).put_parts(&mut w.txn, key, &parts)
}

/// Writes one of the cluster's internal records, if it has not changed since `index`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteClusterRecord<'a> {
    /// The name of the record.
    pub key: &'a [u8],
    /// The content of the record. The state machine does not parse it.
    pub value: &'a [u8],
    /// The expected modify index; 0: the record must be absent.
    pub index: u64,
}

fields!(WriteClusterRecord<'a> { key, value, index });

// The outcome is whether the record had the expected index and was therefore written.
proposal!(WriteClusterRecord<'_>: 14, "record", expect_written -> bool, since VERSION_MIN);

impl<'a> LogCommand<'a> for WriteClusterRecord<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        let WriteClusterRecord { key, value, index: expected } = *self;
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Ok(Outcome::Refused(format!(
                "the name of a record has 1 to {KEY_BYTES_MAX} bytes, not {}",
                key.len()
            )));
        }
        if value.len() > RECORD_BYTES_MAX {
            let why = format!("a record of {} bytes; the largest has {RECORD_BYTES_MAX}", value.len());
            return Ok(Outcome::Refused(why));
        }
        let old = w.tables.at(RECORDS).get(&w.txn, key)?.map(decode).transpose().map_err(|e| RECORDS.damaged(e))?;
        if old.map_or(0, |(_, modified)| modified.get()) != expected {
            return Ok(Outcome::Written(false));
        }
        put(w, index, key, value)?;
        w.changes.affects_cluster_metadata = true;
        Ok(Outcome::Written(true))
    }
}

/// The name and the value of a record, and the index of its last change.
type NamedRecord<'v> = (&'v [u8], &'v [u8], Index);

impl View {
    /// Returns the internal record with this name, and the index of its last change.
    pub fn cluster_record(&self, key: &[u8]) -> Result<Option<(&[u8], Index)>, StateError> {
        let record = self.store.tables.at(RECORDS).get(&self.txn, key)?;
        record.map(decode).transpose().map_err(|e| RECORDS.damaged(e))
    }

    /// Returns the records whose names begin with `prefix`, ordered by name.
    pub fn cluster_records_under<'v>(
        &'v self,
        prefix: &'v [u8],
    ) -> Result<impl Iterator<Item = Result<NamedRecord<'v>, StateError>>, StateError> {
        let records = self.store.tables.at(RECORDS).scan_prefix(&self.txn, prefix)?;
        Ok(records.map(|record| {
            let (key, record) = record?;
            let (value, index) = decode(record).map_err(|e| RECORDS.damaged(e))?;
            Ok((key, value, index))
        }))
    }
}
