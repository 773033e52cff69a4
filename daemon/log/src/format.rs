//! The bytes of a segment: a header, then batches, each with one checksum over its records.
//!
//! Integers are little-endian and everything is aligned to 8 bytes. The bytes behind the last batch may be anything: a
//! segment is reused without being cleaned. The checksum distinguishes a batch of this segment from any other bytes, because it
//! covers the random salt of the log, the number of the segment and the offset: a client cannot forge a batch inside a value.

use crate::mutant::{self, Mutant};
use crate::number::{to_u64, to_usize};

/// The format of this file. A log of a higher one is refused.
pub(crate) const VERSION: u32 = 1;
/// Writes cover whole blocks, so that a block that left the page cache is not read before it is written.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// Bytes of a segment's header.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;
/// Bytes in front of the records of a batch: checksum, length, number.
pub(crate) const BATCH_HEADER_BYTES: usize = 16;
/// Bytes in front of the body of a record: kind, length, index.
pub(crate) const RECORD_HEADER_BYTES: usize = 16;
/// No body is longer: its length has 4 bytes.
pub(crate) const RECORD_BODY_BYTES_MAX: usize = 1 << 30;

const MAGIC: [u8; 8] = *b"konsullg";
/// Of batches and records.
pub(crate) const ALIGNMENT: usize = 8;

/// The header of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// The number of the segment, as in its name.
    pub(crate) segment_number: u64,
    /// Random, the same for all segments of a log.
    pub(crate) salt: u64,
    /// The number of the first batch in here.
    pub(crate) first_batch_number: u64,
    /// Where the batches of the segment before end.
    pub(crate) previous_segment_end: u64,
}

/// The result of reading the first bytes of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParsedHeader {
    Valid(SegmentHeader),
    /// Written by a newer binary.
    NewerVersion(u32),
    /// No header: a segment that was prepared and never used, or damage.
    Missing,
}

impl SegmentHeader {
    /// The layout is the magic (8 bytes), the version (4), the checksum (4), the four fields (8 each), and zeros.
    pub(crate) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut out = [0; SEGMENT_HEADER_BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        for (n, field) in
            [self.segment_number, self.salt, self.first_batch_number, self.previous_segment_end].iter().enumerate()
        {
            out[16 + 8 * n..24 + 8 * n].copy_from_slice(&field.to_le_bytes());
        }
        let checksum = Self::checksum(&out);
        out[12..16].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> ParsedHeader {
        let Some(bytes) = bytes.first_chunk::<SEGMENT_HEADER_BYTES>() else { return ParsedHeader::Missing };
        if bytes[..8] != MAGIC || u32_at(bytes, 12) != Self::checksum(bytes) {
            return ParsedHeader::Missing;
        }
        match u32_at(bytes, 8) {
            VERSION => ParsedHeader::Valid(SegmentHeader {
                segment_number: u64_at(bytes, 16),
                salt: u64_at(bytes, 24),
                first_batch_number: u64_at(bytes, 32),
                previous_segment_end: u64_at(bytes, 40),
            }),
            version => ParsedHeader::NewerVersion(version),
        }
    }

    /// Of everything but itself.
    fn checksum(bytes: &[u8; SEGMENT_HEADER_BYTES]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..])
    }
}

/// The position of a batch, which its checksum covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BatchPosition {
    pub(crate) salt: u64,
    pub(crate) segment_number: u64,
    pub(crate) offset: u64,
}

impl BatchPosition {
    /// The checksum of a batch here; of `batch` everything but the checksum itself.
    fn checksum(&self, batch: &[u8]) -> u32 {
        let position = if mutant::is_active(Mutant::ChecksumWithoutPosition) {
            [0; 3]
        } else {
            [self.salt, self.segment_number, self.offset]
        };
        let of_place = position.iter().fold(0, |sum, part| crc32c::crc32c_append(sum, &part.to_le_bytes()));
        crc32c::crc32c_append(of_place, &batch[4..])
    }

    /// Fills in the head of a batch whose records are complete.
    pub(crate) fn write_batch_header(&self, batch: &mut [u8], number: u64) {
        let length = u32::try_from(batch.len()).expect("a batch is bounded far below 4 GiB");
        batch[4..8].copy_from_slice(&length.to_le_bytes());
        batch[8..16].copy_from_slice(&number.to_le_bytes());
        let checksum = self.checksum(batch);
        batch[..4].copy_from_slice(&checksum.to_le_bytes());
    }

    /// The valid batch that begins here, if there is one.
    pub(crate) fn read_valid_batch<'s>(&self, segment: &'s [u8]) -> Option<ValidBatch<'s>> {
        let rest = segment.get(to_usize(self.offset)..)?;
        let (length, number) = parse_batch_header(rest)?;
        let batch = rest.get(..length)?;
        (u32_at(batch, 0) == self.checksum(batch)).then_some(ValidBatch { number, bytes: batch, offset: self.offset })
    }
}

/// Length and number that a batch at the begin of `bytes` would have, if they are possible at all.
pub(crate) fn parse_batch_header(bytes: &[u8]) -> Option<(usize, u64)> {
    let head = bytes.get(..BATCH_HEADER_BYTES)?;
    let length = usize::try_from(u32_at(head, 4)).ok()?;
    (length >= BATCH_HEADER_BYTES && length.is_multiple_of(ALIGNMENT)).then(|| (length, u64_at(head, 8)))
}

/// A batch whose checksum is right.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ValidBatch<'s> {
    pub(crate) number: u64,
    /// Offset in the segment.
    pub(crate) offset: u64,
    pub(crate) bytes: &'s [u8],
}

impl<'s> ValidBatch<'s> {
    /// Where the next one begins.
    pub(crate) fn end_offset(&self) -> u64 {
        self.offset + to_u64(self.bytes.len())
    }

    pub(crate) fn records(&self) -> Records<'s> {
        Records { bytes: self.bytes, read_position: BATCH_HEADER_BYTES, batch_offset: self.offset }
    }
}

/// The kind of a record, with its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// An entry of the log, at this index.
    Entry,
    /// A value that replaces the one before; the index says which.
    SetValue,
    /// Entries up to this index are committed.
    Committed,
    /// Entries from this index on are gone.
    Truncate,
    /// Entries up to this index are gone.
    Purge,
    /// Everything but the entries, at the head of each segment.
    LogState,
    /// The log was closed.
    LogClosed,
}

impl RecordKind {
    /// By their bytes, which are one more than the position here.
    const ALL: [RecordKind; 7] = [
        RecordKind::Entry,
        RecordKind::SetValue,
        RecordKind::Committed,
        RecordKind::Truncate,
        RecordKind::Purge,
        RecordKind::LogState,
        RecordKind::LogClosed,
    ];

    fn from_byte(byte: u8) -> Option<RecordKind> {
        RecordKind::ALL.get(usize::from(byte).checked_sub(1)?).copied()
    }

    const fn to_byte(self) -> u8 {
        match self {
            RecordKind::Entry => 1,
            RecordKind::SetValue => 2,
            RecordKind::Committed => 3,
            RecordKind::Truncate => 4,
            RecordKind::Purge => 5,
            RecordKind::LogState => 6,
            RecordKind::LogClosed => 7,
        }
    }
}

/// One record of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Record<'b> {
    pub(crate) kind: RecordKind,
    pub(crate) index: u64,
    pub(crate) body: &'b [u8],
    /// Where it begins in its segment.
    pub(crate) offset: u64,
}

/// Why bytes with a right checksum are no record: a newer binary wrote them, or the program has a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no known record at offset {offset}")]
pub(crate) struct UnknownRecord {
    pub(crate) offset: u64,
}

/// The records of a batch, in order.
#[derive(Debug)]
pub(crate) struct Records<'b> {
    bytes: &'b [u8],
    read_position: usize,
    batch_offset: u64,
}

impl<'b> Iterator for Records<'b> {
    type Item = Result<Record<'b>, UnknownRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        let rest = &self.bytes[self.read_position..];
        if rest.is_empty() {
            return None;
        }
        let offset = self.batch_offset + to_u64(self.read_position);
        let head = parse_record_header(rest).filter(|(.., body_len)| record_length(*body_len) <= rest.len());
        let Some((kind, index, body_len)) = head else {
            // The start of the next record is unknown, so the iteration ends after this error.
            self.read_position = self.bytes.len();
            return Some(Err(UnknownRecord { offset }));
        };
        self.read_position += record_length(body_len);
        Some(Ok(Record { kind, index, body: &rest[RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + body_len], offset }))
    }
}

/// Reads the head of a record: kind, index, length of the body. `None`: these bytes are not a record.
pub(crate) fn parse_record_header(bytes: &[u8]) -> Option<(RecordKind, u64, usize)> {
    let head = bytes.get(..RECORD_HEADER_BYTES)?;
    let body = usize::try_from(u32_at(head, 4)).ok()?;
    let kind = RecordKind::from_byte(head[0])?;
    (head[1..4] == [0; 3] && body <= RECORD_BODY_BYTES_MAX).then(|| (kind, u64_at(head, 8), body))
}

/// Returns the bytes that a record with a body of this length takes.
pub(crate) fn record_length(body: usize) -> usize {
    (RECORD_HEADER_BYTES + body).next_multiple_of(ALIGNMENT)
}

/// Appends a record whose body `write` appends.
pub(crate) fn put_record(out: &mut Vec<u8>, kind: RecordKind, index: u64, write: impl FnOnce(&mut Vec<u8>)) {
    let begin = out.len();
    // The kind, three reserved bytes, and four for the length, which is filled in once the body is written.
    out.extend_from_slice(&[kind.to_byte(), 0, 0, 0, 0, 0, 0, 0]);
    out.extend_from_slice(&index.to_le_bytes());
    write(out);
    let body = out.len() - begin - RECORD_HEADER_BYTES;
    assert!(body <= RECORD_BODY_BYTES_MAX, "a record of {body} bytes; callers bound theirs far below");
    let length = u32::try_from(body).expect("it is at most BODY_MAX");
    out[begin + 4..begin + 8].copy_from_slice(&length.to_le_bytes());
    out.resize(begin + record_length(body), 0);
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("the caller has checked the length"))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("the caller has checked the length"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_POSITION: BatchPosition = BatchPosition { salt: 7, segment_number: 3, offset: 64 };

    fn segment_with_a_batch() -> Vec<u8> {
        let mut batch = vec![0; BATCH_HEADER_BYTES];
        put_record(&mut batch, RecordKind::Entry, 9, |out| out.extend_from_slice(b"an entry"));
        put_record(&mut batch, RecordKind::SetValue, 1, |out| out.extend_from_slice(b"odd"));
        SAMPLE_POSITION.write_batch_header(&mut batch, 5);
        [vec![0xee; SEGMENT_HEADER_BYTES], batch, vec![0xee; 40]].concat()
    }

    #[test]
    fn a_header_survives_encoding_and_any_changed_byte_is_detected() {
        let header = SegmentHeader { segment_number: 3, salt: 7, first_batch_number: 5, previous_segment_end: 4096 };
        let bytes = header.encode();
        assert_eq!(SegmentHeader::decode(&bytes), ParsedHeader::Valid(header));
        for at in 0..SEGMENT_HEADER_BYTES {
            let mut changed = bytes;
            changed[at] ^= 0x10;
            assert_eq!(SegmentHeader::decode(&changed), ParsedHeader::Missing, "byte {at}");
        }
        assert_eq!(SegmentHeader::decode(&bytes[..SEGMENT_HEADER_BYTES - 1]), ParsedHeader::Missing);
    }

    #[test]
    fn a_header_of_a_newer_format_is_recognised() {
        let mut bytes =
            SegmentHeader { segment_number: 3, salt: 7, first_batch_number: 5, previous_segment_end: 4096 }.encode();
        bytes[8] = 9;
        let checksum = SegmentHeader::checksum(&bytes);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&bytes), ParsedHeader::NewerVersion(9));
    }

    #[test]
    fn a_batch_is_valid_only_at_its_own_position() {
        let segment = segment_with_a_batch();
        let batch = SAMPLE_POSITION.read_valid_batch(&segment).unwrap();
        let records: Vec<_> = batch.records().map(Result::unwrap).collect();
        let expected = [
            Record { kind: RecordKind::Entry, index: 9, body: b"an entry", offset: 80 },
            Record { kind: RecordKind::SetValue, index: 1, body: b"odd", offset: 104 },
        ];
        assert_eq!((batch.number, batch.end_offset(), records.as_slice()), (5, 128, expected.as_slice()));
        for other in [
            BatchPosition { salt: 8, ..SAMPLE_POSITION },
            BatchPosition { segment_number: 4, ..SAMPLE_POSITION },
            BatchPosition { offset: 72, ..SAMPLE_POSITION },
        ] {
            assert!(other.read_valid_batch(&segment).is_none(), "{other:?}");
        }
        let moved = [vec![0xee; 8], segment].concat();
        assert!(BatchPosition { offset: 72, ..SAMPLE_POSITION }.read_valid_batch(&moved).is_none());
    }

    #[test]
    fn record_kinds_round_trip_and_unknown_kind_bytes_are_refused() {
        for kind in RecordKind::ALL {
            assert_eq!(RecordKind::from_byte(kind.to_byte()), Some(kind));
        }
        assert_eq!((RecordKind::from_byte(0), RecordKind::from_byte(8)), (None, None));
    }

    #[test]
    fn a_batch_with_any_changed_byte_is_invalid() {
        let segment = segment_with_a_batch();
        for at in SEGMENT_HEADER_BYTES..128 {
            let mut changed = segment.clone();
            changed[at] ^= 1;
            assert!(SAMPLE_POSITION.read_valid_batch(&changed).is_none(), "byte {at}");
        }
    }
}
