//! The records of keys and values.

use crate::codec::{DecodeError, Reader};
use crate::indexes::TableIndexes;
use crate::schema::{KEY_BYTES_MAX, KV, TOMBSTONES, Tables};
use crate::{Index, StateError, View};
use heed::RoTxn;

/// A key/value entry. It borrows its data from the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'v> {
    /// The key.
    pub key: &'v [u8],
    /// The value.
    pub value: &'v [u8],
    /// Client flags.
    pub flags: u64,
    /// The fencing token of the lock. It grows each time the key is locked.
    pub lock_index: u64,
    /// The session that holds the lock.
    pub session: Option<[u8; 16]>,
    /// Log index of the creation.
    pub create_index: Index,
    /// Log index of the last change.
    pub modify_index: Index,
}

const RECORD_VERSION: u8 = 1;
/// The version of a record with a stamp between head and value. It is written since cluster version 4.
const STAMPED_RECORD_VERSION: u8 = 2;
/// The version of a record that a restore has staged since cluster version 7, see [`RestoredHead`].
const RESTORED_RECORD_VERSION: u8 = 3;
/// The size of the version, four u64 and the session flag.
const HEAD_BYTES: usize = 34;
const SESSION_BYTES: usize = 16;

/// All fields of an entry except its key and value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntryHead {
    pub(crate) flags: u64,
    pub(crate) create_index: u64,
    pub(crate) modify_index: u64,
    pub(crate) lock_index: u64,
    pub(crate) session: Option<[u8; SESSION_BYTES]>,
}

impl EntryHead {
    /// Returns the head of an entry that is created at `index`.
    pub(crate) fn new(index: Index, flags: u64) -> EntryHead {
        EntryHead { flags, create_index: index.get(), modify_index: index.get(), lock_index: 0, session: None }
    }

    /// Decodes a record, and returns its head and its value. See [`RecordParts::decode`].
    pub(crate) fn decode(record: &[u8], switch_index: u64) -> Result<(EntryHead, &[u8]), DecodeError> {
        let RecordParts { head, value, .. } = RecordParts::decode(record, switch_index)?;
        Ok((head, value))
    }

    /// Encodes the head, which precedes the stamp and the value. Without a stamp, every binary can read the record.
    pub(crate) fn encode(&self, stamp: &[u8]) -> EncodedHead {
        let mut bytes = [0; HEAD_BYTES + SESSION_BYTES];
        bytes[0] = if stamp.is_empty() { RECORD_VERSION } else { STAMPED_RECORD_VERSION };
        bytes[1..9].copy_from_slice(&self.flags.to_le_bytes());
        bytes[9..17].copy_from_slice(&self.create_index.to_le_bytes());
        bytes[17..25].copy_from_slice(&self.modify_index.to_le_bytes());
        bytes[25..33].copy_from_slice(&self.lock_index.to_le_bytes());
        let Some(session) = self.session else {
            return EncodedHead { bytes, len: HEAD_BYTES };
        };
        bytes[33] = 1;
        bytes[HEAD_BYTES..].copy_from_slice(&session);
        EncodedHead { bytes, len: HEAD_BYTES + SESSION_BYTES }
    }
}

/// The head of a restored entry. It is written before the commit of the restore, so it has neither a modify index nor a stamp.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestoredHead {
    pub(crate) flags: u64,
    pub(crate) create_index: u64,
    pub(crate) lock_index: u64,
}

impl RestoredHead {
    const BYTES: usize = 25;

    /// Encodes the head, which precedes the value.
    pub(crate) fn encode(&self) -> [u8; RestoredHead::BYTES] {
        let mut bytes = [RESTORED_RECORD_VERSION; RestoredHead::BYTES];
        let numbers = [self.flags, self.create_index, self.lock_index].map(u64::to_le_bytes);
        bytes[1..].copy_from_slice(numbers.as_flattened());
        bytes
    }

    /// Decodes a restored record, and returns its head and its value.
    pub(crate) fn decode(record: &[u8]) -> Result<(RestoredHead, &[u8]), DecodeError> {
        let mut from = Reader::new(record);
        from.expect_version("kv record version", RESTORED_RECORD_VERSION)?;
        let head = RestoredHead {
            flags: u64::from_le_bytes(from.array("flags")?),
            create_index: u64::from_le_bytes(from.array("create index")?),
            lock_index: u64::from_le_bytes(from.array("lock index")?),
        };
        Ok((head, from.rest()))
    }

    /// Returns the head after the commit. An archive of another cluster may have create indexes that this log has not reached, or none.
    fn committed_at(self, index: u64) -> EntryHead {
        let RestoredHead { flags, create_index, lock_index } = self;
        let create_index = if create_index == 0 { index } else { create_index.min(index) };
        EntryHead { flags, create_index, modify_index: index, lock_index, session: None }
    }
}

/// A decoded record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordParts<'t> {
    /// The whole record.
    pub(crate) record: &'t [u8],
    pub(crate) head: EntryHead,
    /// The encoded stamp of the value with its length, see [`super::history`]; empty if the value was written before cluster version 4,
    /// or if the record is a restored one.
    pub(crate) stamp: &'t [u8],
    pub(crate) value: &'t [u8],
}

impl<'t> RecordParts<'t> {
    /// Decodes a record. `switch_index` is that of the last restore; 0 will do where no current key of a restore is read.
    pub(crate) fn decode(record: &'t [u8], switch_index: u64) -> Result<RecordParts<'t>, DecodeError> {
        let mut from = Reader::new(record);
        let version = from.u8("kv record version")?;
        if version == RESTORED_RECORD_VERSION {
            let (head, value) = RestoredHead::decode(record)?;
            return Ok(RecordParts { record, head: head.committed_at(switch_index), stamp: &[], value });
        }
        if ![RECORD_VERSION, STAMPED_RECORD_VERSION].contains(&version) {
            return Err(DecodeError::unknown("kv record version", version, RESTORED_RECORD_VERSION));
        }
        let head = EntryHead {
            flags: u64::from_le_bytes(from.array("flags")?),
            create_index: u64::from_le_bytes(from.array("create index")?),
            modify_index: u64::from_le_bytes(from.array("modify index")?),
            lock_index: u64::from_le_bytes(from.array("lock index")?),
            session: if from.bool("session flag")? { Some(from.array("session")?) } else { None },
        };
        let stamp_and_value = from.rest();
        if version == STAMPED_RECORD_VERSION {
            from.bytes("stamp")?;
        }
        let value = from.rest();
        let stamp = &stamp_and_value[..stamp_and_value.len() - value.len()];
        Ok(RecordParts { record, head, stamp, value })
    }

    /// Whether the record has a [`RestoredHead`], whose meaning ends with the next restore.
    pub(crate) fn is_restored(&self) -> bool {
        self.record.first() == Some(&RESTORED_RECORD_VERSION)
    }
}

/// The encoded head on the stack, so that a write allocates no memory for its record.
pub(crate) struct EncodedHead {
    bytes: [u8; HEAD_BYTES + SESSION_BYTES],
    len: usize,
}

impl EncodedHead {
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Decodes the record of a current key.
pub(super) fn decode_parts<'t>(tables: &Tables, record: &'t [u8]) -> Result<RecordParts<'t>, StateError> {
    RecordParts::decode(record, tables.switch.index).map_err(|e| KV.damaged(e))
}

pub(crate) fn decode<'t>(tables: &Tables, record: &'t [u8]) -> Result<(EntryHead, &'t [u8]), StateError> {
    decode_parts(tables, record).map(|parts| (parts.head, parts.value))
}

pub(crate) fn decode_entry<'t>(key: &'t [u8], record: &'t [u8], switch_index: u64) -> Result<Entry<'t>, StateError> {
    let (head, value) = EntryHead::decode(record, switch_index).map_err(|e| KV.damaged(e))?;
    Ok(Entry {
        key,
        value,
        flags: head.flags,
        lock_index: head.lock_index,
        session: head.session,
        create_index: Index::new(head.create_index),
        modify_index: Index::new(head.modify_index),
    })
}

/// Returns the head and the value of `key`.
pub(crate) fn get<'t>(
    tables: &Tables,
    txn: &'t RoTxn<'_>,
    key: &[u8],
) -> Result<Option<(EntryHead, &'t [u8])>, StateError> {
    tables.at(KV).get(txn, key)?.map(|record| decode(tables, record)).transpose()
}

/// Returns every entry under `prefix`, in key order.
pub(crate) fn entries_under<'t, 'p>(
    tables: &Tables,
    txn: &'t RoTxn<'_>,
    prefix: &'p [u8],
) -> Result<impl Iterator<Item = Result<Entry<'t>, StateError>> + use<'t, 'p>, StateError> {
    let switch_index = tables.switch.index;
    let records = tables.at(KV).scan_prefix(txn, prefix)?;
    Ok(records.map(move |record| record.and_then(|(key, value)| decode_entry(key, value, switch_index))))
}

/// Returns the index of the newest write or deletion of any key.
pub(crate) fn newest_kv_index(indexes: &TableIndexes) -> u64 {
    indexes.get(KV).max(indexes.get(TOMBSTONES)).max(indexes.reaped_tombstone_index)
}

/// Returns the index of a list under `prefix` whose newest entry or tombstone has the index `newest`. It never decreases: the floor stands
/// for tombstones that were reaped without folding, and an empty list has the index of the table, like the list of all keys.
pub(crate) fn list_index(
    tables: &Tables,
    txn: &RoTxn<'_>,
    prefix: &[u8],
    newest: Option<u64>,
) -> Result<Index, StateError> {
    let indexes = TableIndexes::load(tables, txn)?;
    let index = match newest {
        Some(newest) if !prefix.is_empty() => newest.max(indexes.reaped_tombstone_index),
        Some(_) | None => newest_kv_index(&indexes),
    };
    Ok(Index::new(index.max(1)))
}

/// Returns the reason why a key is invalid; `None`: it is valid. The HTTP API checks this first, but log entries are permanent, so the
/// state machine must also refuse such a key.
pub(crate) fn invalid_key_reason(key: &[u8]) -> Option<String> {
    match key.len() {
        0 => Some("Must provide key".to_owned()),
        1..=KEY_BYTES_MAX => None,
        n => Some(format!("key is {n} bytes long; the longest has {KEY_BYTES_MAX}")),
    }
}

impl View {
    /// Returns the number of keys.
    pub fn key_count(&self) -> Result<u64, StateError> {
        self.store.tables.at(KV).len(&self.txn)
    }

    /// Returns the entry, and the index for the next blocking query of a client: the modify index of the entry if it exists, else the index
    /// of the whole table; at least 1.
    pub fn kv_get(&self, key: &[u8]) -> Result<(Option<Entry<'_>>, Index), StateError> {
        if let Some((key, record)) = self.store.tables.at(KV).get_pair(&self.txn, key)? {
            let entry = decode_entry(key, record, self.store.tables.switch.index)?;
            return Ok((Some(entry), entry.modify_index));
        }
        let table = newest_kv_index(&TableIndexes::load(&self.store.tables, &self.txn)?);
        Ok((None, Index::new(table.max(1))))
    }

    /// Calls `each` for every entry under a prefix in key order, for callers that cannot hold all entries in memory.
    pub fn kv_each<E: From<StateError>>(
        &self,
        prefix: &[u8],
        mut each: impl FnMut(Entry<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        entries_under(&self.store.tables, &self.txn, prefix)?.try_for_each(|entry| each(entry?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_round_trips_with_and_without_a_session() {
        for session in [None, Some([7; SESSION_BYTES])] {
            let head = EntryHead { flags: u64::MAX, create_index: 3, modify_index: 9, lock_index: 2, session };
            for stamp in [&b""[..], b"\x02st"] {
                let record = [head.encode(stamp).bytes(), stamp, b"value"].concat();
                assert_eq!(EntryHead::decode(&record, 0), Ok((head, &b"value"[..])));
                assert_eq!(RecordParts::decode(&record, 0).unwrap().stamp, stamp);
            }
        }
    }

    #[test]
    fn a_record_of_a_newer_version_is_refused() {
        let mut record = EntryHead::new(Index::new(1), 0).encode(b"").bytes().to_vec();
        record[0] = 4;
        let unknown = DecodeError::Unknown { what: "kv record version", found: 4, known_max: 3 };
        assert_eq!(EntryHead::decode(&record, 0), Err(unknown));
    }

    #[test]
    fn a_key_has_1_to_1024_bytes() {
        assert!(invalid_key_reason(b"").is_some());
        assert!(invalid_key_reason(&[b'k'; KEY_BYTES_MAX]).is_none());
        assert!(invalid_key_reason(&[b'k'; KEY_BYTES_MAX + 1]).is_some());
    }
}
