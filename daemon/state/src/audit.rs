//! The audit: the client, its address, the action and the result. The newest [`AUDIT_ROWS_MAX`] rows are kept.
//!
//! The key of a row is the log index of its command and the row's number within the command. The rows are therefore in the order of
//! the log, and a reader that continues after the last row that it has seen misses none.

use crate::codec::{DecodeError, Reader};
use crate::fields::{decode_versioned, encode_versioned, fields};
use crate::proposal::{LogCommand, expect_no_result, expect_written, proposal};
use crate::schema::AUDIT;
use crate::table::KeyAndValue;
use crate::version::VERSION_MIN;
use crate::writes::Writes;
use crate::{Index, Outcome, StateError, View};
use std::ops::Bound;

/// The largest number of rows. The oldest ones are deleted first. A row has about 200 bytes.
pub const AUDIT_ROWS_MAX: u64 = 10_000;
/// The largest number of events in one command.
pub const AUDIT_BATCH_EVENTS_MAX: usize = 256;
/// The longest text of an event, in bytes.
pub const AUDIT_TEXT_BYTES_MAX: usize = 512;

const RECORD_VERSION: u8 = 1;
const KEY_BYTES: usize = 10;

/// The position of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AuditId {
    /// The log index of the row's command.
    pub index: u64,
    /// The number of the row within its command.
    pub seq: u16,
}

/// An event for the audit. The proposer provides all texts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AuditEvent<'a> {
    /// Milliseconds since 1970.
    pub time_ms: u64,
    /// The kind of event, such as `token.create`.
    pub event: &'a str,
    /// The client that performed or tried the action.
    pub client: &'a str,
    /// The address of the client.
    pub client_address: &'a str,
    /// The object of the action.
    pub target: &'a str,
    /// The result: `ok`, or `refused: ` followed by the reason.
    pub outcome: &'a str,
}

impl<'a> AuditEvent<'a> {
    fn text_fields(&self) -> [&'a str; 5] {
        [self.event, self.client, self.client_address, self.target, self.outcome]
    }
}

fields!(AuditEvent<'a> { time_ms, event, client, client_address, target, outcome });

/// One row of the audit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuditRow<'v> {
    /// The position of the row.
    pub id: AuditId,
    /// The recorded event.
    pub event: AuditEvent<'v>,
}

impl AuditId {
    fn key(self) -> [u8; KEY_BYTES] {
        let mut key = [0; KEY_BYTES];
        key[..8].copy_from_slice(&self.index.to_be_bytes());
        key[8..].copy_from_slice(&self.seq.to_be_bytes());
        key
    }

    fn from_key(key: &[u8]) -> Result<AuditId, DecodeError> {
        let mut from = Reader::new(key);
        let index = u64::from_be_bytes(from.array("audit index")?);
        let seq = u16::from_be_bytes(from.array("audit number")?);
        from.expect_end("audit key")?;
        Ok(AuditId { index, seq })
    }
}

/// Decodes a row.
pub(crate) fn decode<'t>(key: &[u8], record: &'t [u8]) -> Result<AuditRow<'t>, DecodeError> {
    let id = AuditId::from_key(key)?;
    let event = decode_versioned(RECORD_VERSION, "audit record", record)?;
    Ok(AuditRow { id, event })
}

// Adds rows to the audit. Some other commands add their own rows.
proposal!(Vec<AuditEvent<'_>>: 13, "audit", expect_no_result -> (), since VERSION_MIN);

impl<'a> LogCommand<'a> for Vec<AuditEvent<'a>> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        if self.len() > AUDIT_BATCH_EVENTS_MAX {
            return Ok(Outcome::Refused(format!("{} events; at most {AUDIT_BATCH_EVENTS_MAX} at a time", self.len())));
        }
        if let Some(bytes) = self.iter().flat_map(|e| e.text_fields()).map(str::len).find(|n| *n > AUDIT_TEXT_BYTES_MAX)
        {
            let why = format!("a text of an event is {bytes} bytes long; the longest has {AUDIT_TEXT_BYTES_MAX}");
            return Ok(Outcome::Refused(why));
        }
        append(w, index, self)?;
        Ok(Outcome::None)
    }
}

/// Deletes the audit rows from before this time. Clocks differ, so an older row may follow a newer one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PruneAudit {
    /// Milliseconds since 1970.
    pub before_ms: u64,
}

fields!(PruneAudit { before_ms });

// The outcome is whether there were any such rows.
proposal!(PruneAudit: 32, "audit", expect_written -> bool);

impl LogCommand<'_> for PruneAudit {
    fn apply(&self, w: &mut Writes<'_>, _: Index) -> Result<Outcome, StateError> {
        let mut old = Vec::new();
        for record in w.tables.at(AUDIT).scan_prefix(&w.txn, &[])? {
            let (key, record) = record?;
            if decode(key, record).map_err(|e| AUDIT.damaged(e))?.event.time_ms < self.before_ms {
                old.push(key.to_vec());
            }
        }
        for key in &old {
            w.tables.at(AUDIT).delete(&mut w.txn, key)?;
        }
        Ok(Outcome::Written(!old.is_empty()))
    }
}

/// Appends the rows of the command at `index`, and deletes the oldest ones if there are too many. Commands of a group share an index and
/// therefore the sequence numbers of their rows. The size limit of a log entry keeps the number of rows below the largest sequence number.
pub(crate) fn append(w: &mut Writes<'_>, index: Index, events: &[AuditEvent<'_>]) -> Result<(), StateError> {
    let Some(first) = next_seq(w, index)? else { return Ok(()) };
    for (seq, event) in (first..=u16::MAX).zip(events) {
        let record = encode_versioned(RECORD_VERSION, event);
        w.tables.at(AUDIT).append(&mut w.txn, &AuditId { index: index.get(), seq }.key(), &record)?;
    }
    let mut rows = w.tables.at(AUDIT).len(&w.txn)?;
    while rows > AUDIT_ROWS_MAX {
        let Some((oldest, _)) = w.tables.at(AUDIT).first(&w.txn)? else {
            return Err(AUDIT.damaged(DecodeError::Invalid { what: "number of rows" }));
        };
        let oldest = oldest.to_vec();
        w.tables.at(AUDIT).delete(&mut w.txn, &oldest)?;
        rows -= 1;
    }
    Ok(())
}

/// Returns the reason why texts of another command cannot be added to the audit; `None`: they can.
pub(crate) fn invalid_text_reason(texts: [&str; 2]) -> Option<String> {
    let long = texts.iter().find(|text| text.len() > AUDIT_TEXT_BYTES_MAX)?;
    Some(format!("a text of {} bytes; the longest has {AUDIT_TEXT_BYTES_MAX}", long.len()))
}

fn next_seq(w: &Writes<'_>, index: Index) -> Result<Option<u16>, StateError> {
    let Some((key, _)) = w.tables.at(AUDIT).last(&w.txn)? else { return Ok(Some(0)) };
    let last = AuditId::from_key(key).map_err(|e| AUDIT.damaged(e))?;
    Ok(if last.index == index.get() { last.seq.checked_add(1) } else { Some(0) })
}

fn decode_scanned_row(record: Result<KeyAndValue<'_>, StateError>) -> Result<AuditRow<'_>, StateError> {
    let (key, value) = record?;
    decode(key, value).map_err(|e| AUDIT.damaged(e))
}

impl View {
    /// Returns up to `limit` rows, oldest first: the rows after `after`, or without it the newest ones.
    pub fn audit_rows(&self, after: Option<AuditId>, limit: usize) -> Result<Vec<AuditRow<'_>>, StateError> {
        let table = self.store.tables.at(AUDIT);
        if let Some(after) = after {
            return table
                .scan_prefix_after(&self.txn, &[], Some(after.key().as_slice()))?
                .take(limit)
                .map(decode_scanned_row)
                .collect();
        }
        let newest = table.backwards_from(&self.txn, Bound::Unbounded)?.take(limit).map(decode_scanned_row);
        let mut newest = newest.collect::<Result<Vec<_>, _>>()?;
        newest.reverse();
        Ok(newest)
    }
}
