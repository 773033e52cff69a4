//! Everything that the log holds beside its entries: small values, of which the newest counts.

use crate::format::{Kind, put_record, u64_at};
use crate::number::to_u64;

/// Values that a log can hold, numbered from 0.
const VALUES_MAX: usize = 8;

/// An index, and what the owner of the log keeps with it: the id of the entry there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    /// The index.
    pub index: u64,
    /// The owner's bytes.
    pub id: Vec<u8>,
}

/// The log without its entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// Up to here entries are committed. They are in the log, or purged.
    pub committed: Option<Position>,
    /// Up to here entries are purged.
    pub purged: Option<Position>,
    /// The index of the next entry.
    pub next: u64,
    values: [Option<Vec<u8>>; VALUES_MAX],
}

impl State {
    /// The value with this number.
    pub fn value(&self, number: u8) -> Option<&[u8]> {
        self.values.get(usize::from(number))?.as_deref()
    }

    pub(crate) fn set_value(&mut self, number: u64, bytes: &[u8]) -> bool {
        match usize::try_from(number).ok().and_then(|number| self.values.get_mut(number)) {
            Some(value) => *value = Some(bytes.to_owned()),
            None => return false,
        }
        true
    }

    /// The lowest index that is not purged.
    pub(crate) fn first(&self) -> u64 {
        self.purged.as_ref().map_or(0, |position| position.index + 1)
    }

    /// The record at the head of each segment: with it, older segments can be deleted.
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_record(out, Kind::State, self.next, |out| {
            for position in [&self.committed, &self.purged] {
                put_optional(out, position.as_ref().map(|position| position.id.as_slice()));
                out.extend_from_slice(&position.as_ref().map_or(0, |position| position.index).to_le_bytes());
            }
            for value in &self.values {
                put_optional(out, value.as_deref());
            }
        });
    }

    /// The state in the body of such a record.
    pub(crate) fn read(next: u64, mut body: &[u8]) -> Option<State> {
        let [committed, purged] = [position(&mut body)?, position(&mut body)?];
        let mut values = [const { None }; VALUES_MAX];
        for value in &mut values {
            *value = optional(&mut body)?.map(<[u8]>::to_owned);
        }
        body.is_empty().then_some(State { committed, purged, next, values })
    }
}

/// Length and one, then the bytes; 0 for nothing.
fn put_optional(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    out.extend_from_slice(&bytes.map_or(0, |bytes| to_u64(bytes.len()) + 1).to_le_bytes());
    out.extend_from_slice(bytes.unwrap_or_default());
}

/// `None`: no such bytes; `Some(None)`: no value.
fn optional<'b>(from: &mut &'b [u8]) -> Option<Option<&'b [u8]>> {
    let length = integer(from)?;
    if length == 0 {
        return Some(None);
    }
    let (value, rest) = from.split_at_checked(usize::try_from(length - 1).ok()?)?;
    *from = rest;
    Some(Some(value))
}

fn position(from: &mut &[u8]) -> Option<Option<Position>> {
    let id = optional(from)?.map(<[u8]>::to_owned);
    let index = integer(from)?;
    Some(id.map(|id| Position { index, id }))
}

fn integer(from: &mut &[u8]) -> Option<u64> {
    let (bytes, rest) = from.split_at_checked(8)?;
    *from = rest;
    Some(u64_at(bytes, 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{RECORD_HEAD, record_head};

    #[test]
    fn a_state_survives_encoding_and_a_shorter_one_is_refused() {
        let mut state = State { next: 12, purged: Some(Position { index: 4, id: b"id".to_vec() }), ..State::default() };
        assert!(state.set_value(0, b"") && state.set_value(7, b"vote") && !state.set_value(8, b"none"));
        let mut out = Vec::new();
        state.put(&mut out);
        let (kind, next, length) = record_head(&out).unwrap();
        let body = &out[RECORD_HEAD..RECORD_HEAD + length];
        assert_eq!((kind, State::read(next, body)), (Kind::State, Some(state.clone())));
        assert_eq!((state.value(0), state.value(1), state.value(7)), (Some(&b""[..]), None, Some(&b"vote"[..])));
        for length in 0..body.len() {
            assert_eq!(State::read(next, &body[..length]), None, "{length} bytes");
        }
    }
}
