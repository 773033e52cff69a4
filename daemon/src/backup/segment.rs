//! A log segment holds the entries that were committed after a base archive, or after another segment. It has the frame of an archive. It
//! names the previous segment, so that a missing or exchanged one is detected.
//!
//! The header has the kind 2, the cluster id, the epoch, the SHA-256 of the previous segment, the first and last index, the end time, and
//! the sizes and SHA-256 of the content. The content is a zstd stream of the applied log entries, each length-prefixed.

use super::archive::{
    ArchiveError, FORMAT_VERSION, HEADER_BYTES_MAX, PREAMBLE_BYTES, ZSTD_LEVEL, damage_error, frame_header,
};
use super::point_in_time::{AcceptTime, EntryIndexAndTime};
use bytes::Bytes;
use konsul_api::archive::{MAGIC, SegmentInfo};
use konsul_api::number::to_u64;
use konsul_api::time::rfc3339;
use konsul_replication::raft_types::{Entry, EntryPayload};
use konsul_replication::storage::codec;
use konsul_state::{Digest, Reader, Writer, decode_versioned, encode_versioned, fields, times_of_entry};
use sha2::{Digest as _, Sha256};
use std::io;

/// The kind of archive, which is stored after the length of the header.
const KIND_SEGMENT: u8 = 2;
/// Upper bound of the unpacked content. A segment is closed long before it reaches this.
const UNCOMPRESSED_BYTES_MAX: u64 = 1 << 30;

/// The cluster that a segment belongs to, and the segment before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lineage {
    pub cluster_id: [u8; 16],
    /// Identifies the last recovery of the cluster, see [`konsul_api::epoch`].
    pub epoch: u32,
    /// The SHA-256 that identifies the previous segment; zeros for the first segment.
    pub previous_segment_id: [u8; 32],
}

/// The identity of a segment and the range of its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentSummary {
    pub lineage: Lineage,
    /// SHA-256 of the head, which includes the hash of the content.
    pub id: [u8; 32],
    pub first_index: u64,
    pub last_index: u64,
}

/// Creates the file of a segment with these entries. There must be at least one.
pub fn create_segment(lineage: Lineage, entries: &[Entry]) -> io::Result<(Vec<u8>, SegmentInfo)> {
    let mut plain = Writer::new();
    for entry in entries {
        let mut record = Writer::new();
        codec::put_entry(&mut record, entry);
        plain.bytes(&record.into_vec());
    }
    let plain = plain.into_vec();
    let content = zstd::encode_all(plain.as_slice(), ZSTD_LEVEL)?;
    let (first_index, last_index) = index_range(entries);
    let header = Header {
        lineage,
        first_index,
        last_index,
        latest_time_ms: latest_time_ms(entries),
        uncompressed_bytes: to_u64(plain.len()),
        content_bytes: to_u64(content.len()),
        content_sha256: Sha256::digest(&content).into(),
    };
    let (mut file, id) = frame_header(&encode_versioned(KIND_SEGMENT, &header));
    file.extend_from_slice(&content);
    let info = SegmentInfo {
        id: Digest(id).to_string(),
        cluster_id: uuid::Uuid::from_bytes(lineage.cluster_id).to_string(),
        epoch: lineage.epoch,
        first: first_index,
        last: last_index,
        until: rfc3339(header.latest_time_ms),
        bytes: to_u64(file.len()),
    };
    Ok((file, info))
}

/// Returns the entries of a segment, which have no gap. Reads all of it and checks the hashes.
pub(super) fn read_segment(file: &[u8]) -> Result<Vec<Entry>, ArchiveError> {
    let (_, header, content) = split_head_and_content(file)?;
    let sum: [u8; 32] = Sha256::digest(content).into();
    if to_u64(content.len()) != header.content_bytes || sum != header.content_sha256 {
        return Err(damage_error("the content of a segment does not match its SHA-256".to_owned()));
    }
    unpack_entries(&header, content)
}

/// Reads only the head, which has a hash of its own.
pub(super) fn read_segment_summary(file: &[u8]) -> Result<SegmentSummary, ArchiveError> {
    split_head_and_content(file).map(|(summary, _, _)| summary)
}

/// Verifies and decodes the head of a segment, and returns it with the unverified content. The file consists of the magic (8 bytes), the
/// format version (1), the length of the header (4), the header, the SHA-256 of all these (32), and the content.
fn split_head_and_content(file: &[u8]) -> Result<(SegmentSummary, Header, &[u8]), ArchiveError> {
    let cut_off_error = || damage_error("a segment is cut off".to_owned());
    let preamble = file.get(..PREAMBLE_BYTES).ok_or_else(cut_off_error)?;
    if preamble[..8] != MAGIC {
        return Err(ArchiveError::NotAnArchive);
    }
    let header_len =
        usize::try_from(u32::from_le_bytes(preamble[9..].try_into().expect("four bytes"))).expect("32 bits fit");
    if header_len > HEADER_BYTES_MAX {
        return Err(damage_error(format!("the header of a segment has {header_len} bytes")));
    }
    let head = file.get(..PREAMBLE_BYTES + header_len).ok_or_else(cut_off_error)?;
    let (stored_id, content) = file[head.len()..].split_first_chunk::<32>().ok_or_else(cut_off_error)?;
    let id: [u8; 32] = Sha256::digest(head).into();
    if id != *stored_id {
        return Err(damage_error("the head of a segment does not match its SHA-256".to_owned()));
    }
    if head[8] != FORMAT_VERSION {
        return Err(ArchiveError::UnsupportedFormat { found: head[8] });
    }
    let header: Header = decode_versioned(KIND_SEGMENT, "kind of archive", &head[PREAMBLE_BYTES..])
        .map_err(|source| ArchiveError::DecodeHeader { source })?;
    let summary =
        SegmentSummary { lineage: header.lineage, id, first_index: header.first_index, last_index: header.last_index };
    Ok((summary, header, content))
}

struct Header {
    lineage: Lineage,
    first_index: u64,
    last_index: u64,
    /// For users and for the name of the file. Each entry has its own time.
    latest_time_ms: u64,
    uncompressed_bytes: u64,
    content_bytes: u64,
    content_sha256: [u8; 32],
}

fields!(Lineage { cluster_id, epoch, previous_segment_id });
fields!(Header { lineage, first_index, last_index, latest_time_ms, uncompressed_bytes, content_bytes, content_sha256 });

fn unpack_entries(header: &Header, content: &[u8]) -> Result<Vec<Entry>, ArchiveError> {
    if header.uncompressed_bytes > UNCOMPRESSED_BYTES_MAX {
        return Err(ArchiveError::TooLarge { bytes: header.uncompressed_bytes, max: UNCOMPRESSED_BYTES_MAX });
    }
    let capacity = usize::try_from(header.uncompressed_bytes).map_err(|_| content_error("is too long"))?;
    let plain = zstd::bulk::decompress(content, capacity)
        .map_err(|error| content_error(&format!("cannot be unpacked: {error}")))?;
    let plain = Bytes::from(plain);
    let mut from = Reader::new(&plain);
    let mut entries = Vec::new();
    for index in header.first_index..=header.last_index {
        let record = from.bytes("entry").map_err(|_| content_error("ends too soon"))?;
        let record = plain.slice_ref(record);
        entries.push(codec::decode_entry(index, &record).map_err(|source| ArchiveError::DecodeHeader { source })?);
    }
    from.expect_end("segment").map_err(|_| content_error("is longer than its header says"))?;
    Ok(entries)
}

fn content_error(why: &str) -> ArchiveError {
    damage_error(format!("the content of a segment {why}"))
}

/// Returns the command of an entry, or `None` for an internal entry of Raft.
pub(super) fn command_of(entry: &Entry) -> Option<&Bytes> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => Some(&proposal.0),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    }
}

/// Returns the index and time of an entry, which the search for a point in time needs.
pub(super) fn index_and_time_of(entry: &Entry) -> EntryIndexAndTime {
    let accept_time = match command_of(entry) {
        Some(command) => times_of_entry(command).map_or(AcceptTime::Unknown, AcceptTime::At),
        None => AcceptTime::RaftInternalEntry,
    };
    EntryIndexAndTime { index: entry.log_id.index, accept_time }
}

/// Returns the latest time of the commands, which is not that of the last one if the next leader's clock is behind.
fn latest_time_ms(entries: &[Entry]) -> u64 {
    let times = entries.iter().filter_map(|entry| times_of_entry(command_of(entry)?));
    times.map(|times| times.wall_ms).max().unwrap_or(0)
}

fn index_range(entries: &[Entry]) -> (u64, u64) {
    let index = |entry: Option<&Entry>| entry.map_or(0, |entry| entry.log_id.index);
    (index(entries.first()), index(entries.last()))
}

#[cfg(test)]
mod tests;
