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
pub(crate) const BLOCK: usize = 4096;
/// Bytes of a segment's header.
pub(crate) const HEADER: usize = 64;
/// Bytes in front of the records of a batch: checksum, length, number.
pub(crate) const BATCH_HEAD: usize = 16;
/// Bytes in front of the body of a record: kind, length, index.
pub(crate) const RECORD_HEAD: usize = 16;
/// No body is longer: its length has 4 bytes.
pub(crate) const BODY_MAX: usize = 1 << 30;

const MAGIC: [u8; 8] = *b"konsullg";
/// Of batches and records.
pub(crate) const ALIGNMENT: usize = 8;

/// The header of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    /// The number of the segment, as in its name.
    pub(crate) segment: u64,
    /// Random, the same for all segments of a log.
    pub(crate) salt: u64,
    /// The number of the first batch in here.
    pub(crate) first_batch: u64,
    /// Where the batches of the segment before end.
    pub(crate) previous_end: u64,
}

/// The result of reading the first bytes of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ParsedHeader {
    Header(Header),
    /// Written by a newer binary.
    Newer(u32),
    /// No header: a segment that was prepared and never used, or damage.
    None,
}

impl Header {
    pub(crate) fn encode(&self) -> [u8; HEADER] {
        let mut out = [0; HEADER];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        for (n, field) in [self.segment, self.salt, self.first_batch, self.previous_end].iter().enumerate() {
            out[16 + 8 * n..24 + 8 * n].copy_from_slice(&field.to_le_bytes());
        }
        let checksum = Self::checksum(&out);
        out[12..16].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> ParsedHeader {
        let Some(bytes) = bytes.first_chunk::<HEADER>() else { return ParsedHeader::None };
        if bytes[..8] != MAGIC || u32_at(bytes, 12) != Self::checksum(bytes) {
            return ParsedHeader::None;
        }
        match u32_at(bytes, 8) {
            VERSION => ParsedHeader::Header(Header {
                segment: u64_at(bytes, 16),
                salt: u64_at(bytes, 24),
                first_batch: u64_at(bytes, 32),
                previous_end: u64_at(bytes, 40),
            }),
            version => ParsedHeader::Newer(version),
        }
    }

    /// Of everything but itself.
    fn checksum(bytes: &[u8; HEADER]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&bytes[..12]), &bytes[16..])
    }
}

/// The position of a batch, which its checksum covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BatchPosition {
    pub(crate) salt: u64,
    pub(crate) segment: u64,
    pub(crate) offset: u64,
}

impl BatchPosition {
    /// The checksum of a batch here; of `batch` everything but the checksum itself.
    fn checksum(&self, batch: &[u8]) -> u32 {
        let position = if mutant::is_active(Mutant::ChecksumWithoutPosition) {
            [0; 3]
        } else {
            [self.salt, self.segment, self.offset]
        };
        let of_place = position.iter().fold(0, |sum, part| crc32c::crc32c_append(sum, &part.to_le_bytes()));
        crc32c::crc32c_append(of_place, &batch[4..])
    }

    /// Fills in the head of a batch whose records are complete.
    pub(crate) fn seal(&self, batch: &mut [u8], number: u64) {
        let length = u32::try_from(batch.len()).expect("a batch is bounded far below 4 GiB");
        batch[4..8].copy_from_slice(&length.to_le_bytes());
        batch[8..16].copy_from_slice(&number.to_le_bytes());
        let checksum = self.checksum(batch);
        batch[..4].copy_from_slice(&checksum.to_le_bytes());
    }

    /// The valid batch that begins here, if there is one.
    pub(crate) fn batch<'s>(&self, segment: &'s [u8]) -> Option<SealedBatch<'s>> {
        let rest = segment.get(to_usize(self.offset)..)?;
        let (length, number) = batch_head(rest)?;
        let batch = rest.get(..length)?;
        (u32_at(batch, 0) == self.checksum(batch)).then_some(SealedBatch { number, bytes: batch, offset: self.offset })
    }
}

/// Length and number that a batch at the begin of `bytes` would have, if they are possible at all.
pub(crate) fn batch_head(bytes: &[u8]) -> Option<(usize, u64)> {
    let head = bytes.get(..BATCH_HEAD)?;
    let length = usize::try_from(u32_at(head, 4)).ok()?;
    (length >= BATCH_HEAD && length.is_multiple_of(ALIGNMENT)).then(|| (length, u64_at(head, 8)))
}

/// A batch whose checksum is right.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SealedBatch<'s> {
    pub(crate) number: u64,
    /// Offset in the segment.
    pub(crate) offset: u64,
    pub(crate) bytes: &'s [u8],
}

impl<'s> SealedBatch<'s> {
    /// Where the next one begins.
    pub(crate) fn end(&self) -> u64 {
        self.offset + to_u64(self.bytes.len())
    }

    pub(crate) fn records(&self) -> Records<'s> {
        Records { bytes: self.bytes, at: BATCH_HEAD, offset: self.offset }
    }
}

/// The kind of a record, with its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An entry of the log, at this index.
    Entry,
    /// A value that replaces the one before; the index says which.
    Value,
    /// Entries up to this index are committed.
    Committed,
    /// Entries from this index on are gone.
    Truncate,
    /// Entries up to this index are gone.
    Purge,
    /// Everything but the entries, at the head of each segment.
    State,
    /// The log was closed.
    Close,
}

impl Kind {
    /// By their bytes, which are one more than the position here.
    const ALL: [Kind; 7] =
        [Kind::Entry, Kind::Value, Kind::Committed, Kind::Truncate, Kind::Purge, Kind::State, Kind::Close];

    fn from_byte(byte: u8) -> Option<Kind> {
        Kind::ALL.get(usize::from(byte).checked_sub(1)?).copied()
    }

    const fn to_byte(self) -> u8 {
        match self {
            Kind::Entry => 1,
            Kind::Value => 2,
            Kind::Committed => 3,
            Kind::Truncate => 4,
            Kind::Purge => 5,
            Kind::State => 6,
            Kind::Close => 7,
        }
    }
}

/// One record of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Record<'b> {
    pub(crate) kind: Kind,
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
    at: usize,
    offset: u64,
}

impl<'b> Iterator for Records<'b> {
    type Item = Result<Record<'b>, UnknownRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        let rest = &self.bytes[self.at..];
        if rest.is_empty() {
            return None;
        }
        let offset = self.offset + to_u64(self.at);
        let head = record_head(rest).filter(|(.., body)| record_length(*body) <= rest.len());
        let Some((kind, index, body)) = head else {
            self.at = self.bytes.len();
            return Some(Err(UnknownRecord { offset }));
        };
        self.at += record_length(body);
        Some(Ok(Record { kind, index, body: &rest[RECORD_HEAD..RECORD_HEAD + body], offset }))
    }
}

/// Reads the head of a record: kind, index, length of the body. `None`: these bytes are not a record.
pub(crate) fn record_head(bytes: &[u8]) -> Option<(Kind, u64, usize)> {
    let head = bytes.get(..RECORD_HEAD)?;
    let body = usize::try_from(u32_at(head, 4)).ok()?;
    let kind = Kind::from_byte(head[0])?;
    (head[1..4] == [0; 3] && body <= BODY_MAX).then(|| (kind, u64_at(head, 8), body))
}

/// Returns the bytes that a record with a body of this length takes.
pub(crate) fn record_length(body: usize) -> usize {
    (RECORD_HEAD + body).next_multiple_of(ALIGNMENT)
}

/// Appends a record whose body `write` appends.
pub(crate) fn put_record(out: &mut Vec<u8>, kind: Kind, index: u64, write: impl FnOnce(&mut Vec<u8>)) {
    let begin = out.len();
    out.extend_from_slice(&[kind.to_byte(), 0, 0, 0, 0, 0, 0, 0]);
    out.extend_from_slice(&index.to_le_bytes());
    write(out);
    let body = out.len() - begin - RECORD_HEAD;
    assert!(body <= BODY_MAX, "a record of {body} bytes; callers bound theirs far below");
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

    const POSITION: BatchPosition = BatchPosition { salt: 7, segment: 3, offset: 64 };

    fn segment_with_a_batch() -> Vec<u8> {
        let mut batch = vec![0; BATCH_HEAD];
        put_record(&mut batch, Kind::Entry, 9, |out| out.extend_from_slice(b"an entry"));
        put_record(&mut batch, Kind::Value, 1, |out| out.extend_from_slice(b"odd"));
        POSITION.seal(&mut batch, 5);
        [vec![0xee; HEADER], batch, vec![0xee; 40]].concat()
    }

    #[test]
    fn a_header_survives_encoding_and_any_changed_byte_is_detected() {
        let header = Header { segment: 3, salt: 7, first_batch: 5, previous_end: 4096 };
        let bytes = header.encode();
        assert_eq!(Header::decode(&bytes), ParsedHeader::Header(header));
        for at in 0..HEADER {
            let mut changed = bytes;
            changed[at] ^= 0x10;
            assert_eq!(Header::decode(&changed), ParsedHeader::None, "byte {at}");
        }
        assert_eq!(Header::decode(&bytes[..HEADER - 1]), ParsedHeader::None);
    }

    #[test]
    fn a_header_of_a_newer_format_is_recognised() {
        let mut bytes = Header { segment: 3, salt: 7, first_batch: 5, previous_end: 4096 }.encode();
        bytes[8] = 9;
        let checksum = Header::checksum(&bytes);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(Header::decode(&bytes), ParsedHeader::Newer(9));
    }

    #[test]
    fn a_batch_is_valid_only_at_its_own_position() {
        let segment = segment_with_a_batch();
        let batch = POSITION.batch(&segment).unwrap();
        let records: Vec<_> = batch.records().map(Result::unwrap).collect();
        let expected = [
            Record { kind: Kind::Entry, index: 9, body: b"an entry", offset: 80 },
            Record { kind: Kind::Value, index: 1, body: b"odd", offset: 104 },
        ];
        assert_eq!((batch.number, batch.end(), records.as_slice()), (5, 128, expected.as_slice()));
        for other in [
            BatchPosition { salt: 8, ..POSITION },
            BatchPosition { segment: 4, ..POSITION },
            BatchPosition { offset: 72, ..POSITION },
        ] {
            assert!(other.batch(&segment).is_none(), "{other:?}");
        }
        let moved = [vec![0xee; 8], segment].concat();
        assert!(BatchPosition { offset: 72, ..POSITION }.batch(&moved).is_none());
    }

    #[test]
    fn each_kind_has_a_byte_of_its_own() {
        for kind in Kind::ALL {
            assert_eq!(Kind::from_byte(kind.to_byte()), Some(kind));
        }
        assert_eq!((Kind::from_byte(0), Kind::from_byte(8)), (None, None));
    }

    #[test]
    fn a_batch_with_any_changed_byte_is_invalid() {
        let segment = segment_with_a_batch();
        for at in HEADER..128 {
            let mut changed = segment.clone();
            changed[at] ^= 1;
            assert!(POSITION.batch(&changed).is_none(), "byte {at}");
        }
    }
}
