//! The record of one entry, which is the same in both formats of the log.

use crate::raft_types::{Entry, EntryPayload, StoredMembership};
use crate::storage::codec;
use bytes::Bytes;
use konsul_state::Writer;
use std::io;

/// Appends the record: the entry's bytes, then their checksum, which covers the index as well.
pub(super) fn put_record(out: &mut Vec<u8>, entry: &Entry) {
    let begin = out.len();
    let mut writer = Writer::from_buffer(std::mem::take(out));
    codec::put_entry(&mut writer, entry);
    *out = writer.into_vec();
    let crc = record_crc(entry.log_id.index, &out[begin..]);
    out.extend_from_slice(&crc.to_le_bytes());
}

fn record_crc(index: u64, entry: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&index.to_be_bytes()), entry)
}

/// The reason why a log record cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    #[error("log record {index} is damaged: checksum {found:08x}, expected {expected:08x}")]
    ChecksumMismatch { index: u64, found: u32, expected: u32 },
    #[error("log record {index} cannot be decoded")]
    Decode {
        index: u64,
        #[source]
        source: konsul_state::DecodeError,
    },
}

impl From<RecordError> for io::Error {
    fn from(error: RecordError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// Returns the bytes of the entry, if their checksum is correct.
pub(super) fn checked_record(index: u64, record: &[u8]) -> Result<&[u8], RecordError> {
    let Some((body, crc)) = record.split_last_chunk::<4>() else {
        return Err(RecordError::ChecksumMismatch { index, found: 0, expected: record_crc(index, &[]) });
    };
    let expected = record_crc(index, body);
    let found = u32::from_le_bytes(*crc);
    if expected == found { Ok(body) } else { Err(RecordError::ChecksumMismatch { index, found, expected }) }
}

pub(super) fn parse_record(index: u64, record: &[u8]) -> Result<Entry, RecordError> {
    let body = checked_record(index, record)?;
    codec::decode_entry(index, &Bytes::copy_from_slice(body)).map_err(|source| RecordError::Decode { index, source })
}

/// Returns the membership in this record, if it has one.
pub(super) fn membership_in(index: u64, record: &[u8]) -> Result<Option<StoredMembership>, RecordError> {
    if !codec::has_membership(record) {
        return Ok(None);
    }
    let entry = parse_record(index, record)?;
    Ok(match entry.payload {
        EntryPayload::Membership(found) => Some(StoredMembership::new(Some(entry.log_id), found)),
        EntryPayload::Blank | EntryPayload::Normal(_) => None,
    })
}
