//! Everything that the log holds beside its entries: small values, of which the newest counts.

use crate::format::{RecordKind, put_record, u64_at};
use crate::number::to_u64;

/// Values that a log can hold, numbered from 0.
const VALUE_SLOT_COUNT: usize = 8;

/// An index, and what the owner of the log keeps with it: the id of the entry there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryPosition {
    /// The index.
    pub index: u64,
    /// The owner's bytes.
    pub id: Vec<u8>,
}

/// The log without its entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogMetadata {
    /// Up to here entries are committed. They are in the log, or purged.
    pub committed: Option<EntryPosition>,
    /// Up to here entries are purged.
    pub purged: Option<EntryPosition>,
    /// The index of the next entry.
    pub next_index: u64,
    value_slots: [Option<Vec<u8>>; VALUE_SLOT_COUNT],
}

impl LogMetadata {
    /// The value with this number.
    pub fn value_slot(&self, number: u8) -> Option<&[u8]> {
        self.value_slots.get(usize::from(number))?.as_deref()
    }

    pub(crate) fn set_value_slot(&mut self, number: u64, bytes: &[u8]) -> bool {
        match usize::try_from(number).ok().and_then(|number| self.value_slots.get_mut(number)) {
            Some(value) => *value = Some(bytes.to_owned()),
            None => return false,
        }
        true
    }

    /// The lowest index that is not purged.
    pub(crate) fn first_index(&self) -> u64 {
        self.purged.as_ref().map_or(0, |position| position.index + 1)
    }

    /// The record at the head of each segment: with it, older segments can be deleted.
    pub(crate) fn encode_record(&self, out: &mut Vec<u8>) {
        put_record(out, RecordKind::LogState, self.next_index, |out| {
            for position in [&self.committed, &self.purged] {
                put_optional(out, position.as_ref().map(|position| position.id.as_slice()));
                out.extend_from_slice(&position.as_ref().map_or(0, |position| position.index).to_le_bytes());
            }
            for value in &self.value_slots {
                put_optional(out, value.as_deref());
            }
        });
    }

    /// The state in the body of such a record.
    pub(crate) fn decode_record(next_index: u64, mut body: &[u8]) -> Option<LogMetadata> {
        let [committed, purged] = [read_position(&mut body)?, read_position(&mut body)?];
        let mut value_slots = [const { None }; VALUE_SLOT_COUNT];
        for value in &mut value_slots {
            *value = read_optional(&mut body)?.map(<[u8]>::to_owned);
        }
        body.is_empty().then_some(LogMetadata { committed, purged, next_index, value_slots })
    }
}

/// Length and one, then the bytes; 0 for nothing.
fn put_optional(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    out.extend_from_slice(&bytes.map_or(0, |bytes| to_u64(bytes.len()) + 1).to_le_bytes());
    out.extend_from_slice(bytes.unwrap_or_default());
}

/// `None`: no such bytes; `Some(None)`: no value.
fn read_optional<'b>(from: &mut &'b [u8]) -> Option<Option<&'b [u8]>> {
    let length = read_u64(from)?;
    if length == 0 {
        return Some(None);
    }
    let (value, rest) = from.split_at_checked(usize::try_from(length - 1).ok()?)?;
    *from = rest;
    Some(Some(value))
}

fn read_position(from: &mut &[u8]) -> Option<Option<EntryPosition>> {
    let id = read_optional(from)?.map(<[u8]>::to_owned);
    let index = read_u64(from)?;
    Some(id.map(|id| EntryPosition { index, id }))
}

fn read_u64(from: &mut &[u8]) -> Option<u64> {
    let (bytes, rest) = from.split_at_checked(8)?;
    *from = rest;
    Some(u64_at(bytes, 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{RECORD_HEADER_BYTES, parse_record_header};

    #[test]
    fn a_log_state_record_round_trips_and_a_truncated_one_is_refused() {
        let mut state = LogMetadata {
            next_index: 12,
            purged: Some(EntryPosition { index: 4, id: b"id".to_vec() }),
            ..LogMetadata::default()
        };
        assert!(state.set_value_slot(0, b"") && state.set_value_slot(7, b"vote") && !state.set_value_slot(8, b"none"));
        let mut out = Vec::new();
        state.encode_record(&mut out);
        let (kind, next, length) = parse_record_header(&out).unwrap();
        let body = &out[RECORD_HEADER_BYTES..RECORD_HEADER_BYTES + length];
        assert_eq!((kind, LogMetadata::decode_record(next, body)), (RecordKind::LogState, Some(state.clone())));
        assert_eq!(
            (state.value_slot(0), state.value_slot(1), state.value_slot(7)),
            (Some(&b""[..]), None, Some(&b"vote"[..]))
        );
        for length in 0..body.len() {
            assert_eq!(LogMetadata::decode_record(next, &body[..length]), None, "{length} bytes");
        }
    }
}
