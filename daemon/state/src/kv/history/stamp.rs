//! The stamp of a value: when and by whom it was written. It is a part of the record of a key since cluster version 4.

use super::super::record::RecordParts;
use crate::codec::{DecodeError, Reader, Writer};
use crate::fields::{Decode, Encode, encoded};
use crate::schema::Tables;
use crate::writes::Writes;
use crate::{Author, CommandTimes, Index};

/// A stamp is seldom longer.
const TYPICAL_STAMP_BYTES: usize = 64;

/// The stamp of a value.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteStamp<'a> {
    /// The log index of the change. Before cluster version 8, all writes of a series have the index of the first one.
    pub(super) change_index: u64,
    /// The times at which the value was written.
    pub(super) times: CommandTimes,
    /// The encoded author. Most commands only compare it.
    pub(super) author: &'a [u8],
}

impl<'a> WriteStamp<'a> {
    /// Decodes a stamp with its length; `None`: the value has none.
    pub(super) fn decode(stamp: &'a [u8]) -> Result<Option<WriteStamp<'a>>, DecodeError> {
        if stamp.is_empty() {
            return Ok(None);
        }
        let mut from = Reader::new(Reader::new(stamp).bytes("stamp")?);
        let change_index = from.u64("index of the change")?;
        let times = CommandTimes::get(&mut from, "times")?;
        Ok(Some(WriteStamp { change_index, times, author: from.rest() }))
    }

    /// Encodes the stamp with its length.
    pub(super) fn encode(&self) -> Vec<u8> {
        // Each write of a key encodes a stamp, so neither buffer grows step by step.
        let mut fields = Writer::from_buffer(Vec::with_capacity(TYPICAL_STAMP_BYTES));
        fields.u64(self.change_index);
        self.times.put(&mut fields);
        fields.raw(self.author);
        let mut to = Writer::from_buffer(Vec::with_capacity(TYPICAL_STAMP_BYTES));
        to.bytes(&fields.into_vec());
        to.into_vec()
    }

    pub(super) fn author(&self) -> Result<Author<'a>, DecodeError> {
        let mut from = Reader::new(self.author);
        let author = Author::get(&mut from, "author")?;
        from.expect_end("author")?;
        Ok(author)
    }
}

/// Checks that this binary can read the record of a key with its stamp.
pub(crate) fn check_record_readable(record: &[u8]) -> Result<(), DecodeError> {
    let stamp = WriteStamp::decode(RecordParts::decode(record, 0)?.stamp)?;
    stamp.map_or(Ok(()), |stamp| stamp.author().map(drop))
}

/// Returns the encoded stamp of a value that a restore writes at `index`; empty before cluster version 4.
pub(crate) fn stamp_for_restored_value(w: &Writes<'_>, index: Index) -> Vec<u8> {
    if !w.history.is_on {
        return Vec::new();
    }
    restore_stamp(index.get(), w.times)
}

fn restore_stamp(change_index: u64, times: CommandTimes) -> Vec<u8> {
    WriteStamp { change_index, times, author: &encoded(&Author::Restore) }.encode()
}

/// Returns the encoded stamp of a current key.
pub(crate) fn stamp_of(tables: &Tables, current: &RecordParts<'_>) -> Vec<u8> {
    if !current.is_restored() {
        return current.stamp.to_vec();
    }
    let switch = &tables.switch;
    restore_stamp(switch.index, CommandTimes { wall_ms: switch.wall_ms, cluster_ms: switch.cluster_ms })
}

/// Returns the record of a current key in a form that a later restore does not affect.
pub(super) fn record_to_keep(tables: &Tables, current: &RecordParts<'_>) -> Vec<u8> {
    if !current.is_restored() {
        return current.record.to_vec();
    }
    let stamp = stamp_of(tables, current);
    [current.head.encode(&stamp).bytes(), &stamp, current.value].concat()
}
