//! Replaces the whole content. The new content is staged beside the old one, and then one command replaces it.
//!
//! A restore never lowers an index. Every entry and the table get the log index of the commit, and so does every list, even if it is
//! empty. Clients that wait for a change are therefore always notified. Flags and create indexes are kept. The new lock index of a key is
//! higher than its lock index in this cluster and in the archive. A client that has held a lock since before the restore can therefore
//! be distinguished from one that acquires it afterwards.

use crate::codec::{DecodeError, Reader, Writer};
use crate::fields::{Encode, fields, variants};
use crate::kv::{self, EntryHead, tombstone};
use crate::proposal::{LogCommand, TAG_GROUP, encoded_command};
use crate::schema::{KEYS_BY_SESSION, KV, LOCK_INDEXES, SM, STAGED, sm};
use crate::table::TableId;
use crate::version::{self, VERSION_MIN, VERSION_OF_SESSIONS};
use crate::writes::Writes;
use crate::{AclChecked, Index, NotApplied, Outcome, Proposal, SessionWrite, StateError, View, lock};

const RECORD_VERSION: u8 = 1;
/// The amount of data that is copied at a time during the commit, which limits the memory for the copy.
const COPY_CHUNK_ENTRIES: usize = 1_000;
const COPY_CHUNK_BYTES: usize = 4 << 20;
/// Roughly what the commit adds to an entry: a longer head, and the stamp for the history.
const HEAD_GROWTH_BYTES: u64 = 40;

/// An entry of an archive that is being restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are those of the HTTP API")]
pub struct StagedEntry<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub flags: u64,
    pub create_index: u64,
    pub lock_index: u64,
}

/// Replaces the whole content: the entries of the archive are staged beside it, and then replace it at once.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the field names are those of the HTTP API")]
pub enum Restore<'a> {
    /// Starts staging, and deletes the staged entries of an earlier, unfinished restore.
    Begin { id: [u8; 16] },
    /// Stages entries.
    Stage { id: [u8; 16], entries: Vec<StagedEntry<'a>> },
    /// Replaces the content with the staged entries, if exactly `entries` were staged under `id`.
    /// Every entry gets the log index of this command as its modify index, so no index ever decreases.
    Commit { id: [u8; 16], entries: u64 },
    /// Deletes the entries that were staged under `id`.
    Abort { id: [u8; 16] },
}

impl Restore<'_> {
    /// Whether the step makes the state larger, or needs space for a copy of it.
    pub(crate) fn adds_data(&self) -> bool {
        match self {
            Restore::Stage { .. } | Restore::Commit { .. } => true,
            Restore::Begin { .. } | Restore::Abort { .. } => false,
        }
    }
}

fields!(StagedEntry<'a> { key, value, flags, create_index, lock_index });
variants!(Restore<'a> { 6 => Begin { id }, 7 => Stage { id, entries }, 8 => Commit { id, entries }, 9 => Abort { id } });

/// The outcome is the number of entries that are staged, or in place, after this step.
impl Proposal for Restore<'_> {
    type Outcome = u64;
    const COMMAND_TAG: Option<u8> = None;
    const METRIC_LABELS: &'static [&'static str] = &["restore"];
    const CLUSTER_VERSION_MIN: u32 = VERSION_MIN;

    fn convert_outcome(reply: Outcome) -> Result<u64, NotApplied> {
        if let Outcome::Restored { entries } = reply { Ok(entries) } else { Err(reply.into()) }
    }
}

/// The size of the entries that a restore stages.
#[derive(Debug, Clone, Copy)]
pub struct StagedSize {
    /// The number of entries.
    pub entries: u64,
    /// The pages that several entries share.
    pub tree_bytes: u64,
    /// The pages of large values.
    pub overflow_bytes: u64,
}

fields!(StagedSize { entries, tree_bytes, overflow_bytes });

impl StagedSize {
    /// Estimates by how much the commit grows a file with this many bytes in free pages.
    pub fn file_growth(self, free_bytes: u64) -> u64 {
        // A large value needs consecutive pages, and the free ones may be scattered.
        self.overflow_bytes + (self.tree_bytes + self.entries * HEAD_GROWTH_BYTES).saturating_sub(free_bytes)
    }
}

impl View {
    /// Measures the staged entries.
    pub fn staged_size(&self) -> Result<StagedSize, StateError> {
        self.size_of_table(STAGED)
    }

    /// Estimates the size of the keys of this state when a restore has staged them.
    pub fn size_of_keys_if_staged(&self) -> Result<StagedSize, StateError> {
        let size = self.size_of_table(KV)?;
        Ok(StagedSize { tree_bytes: size.tree_bytes.saturating_sub(size.entries * HEAD_GROWTH_BYTES), ..size })
    }

    fn size_of_table(&self, id: TableId) -> Result<StagedSize, StateError> {
        let table = self.store.tables.at(id);
        let page_bytes = u64::from(self.store.env.unnamed_database_stat().page_size);
        let overflow_bytes = table.overflow_page_count(&self.txn)? * page_bytes;
        let tree_bytes = table.page_count(&self.txn)? * page_bytes - overflow_bytes;
        Ok(StagedSize { entries: table.len(&self.txn)?, tree_bytes, overflow_bytes })
    }
}

/// Ends the sessions that hold keys, and then takes a step of the restore, in one log entry. With two entries, other sessions could lock the
/// released keys in between, and would lose them unnoticed. The outcome is that of the step.
#[derive(Debug, Clone, Copy)]
pub struct EndSessionsAndRestore<'a> {
    /// The sessions.
    pub session_ids: &'a [[u8; 16]],
    /// The step.
    pub step: &'a Restore<'a>,
}

impl Encode for EndSessionsAndRestore<'_> {
    fn put(&self, to: &mut Writer) {
        let ending = |id: &[u8; 16]| {
            let end = SessionWrite::End { id: *id, is_expired: false };
            // The node checked the permission to restore, which includes this. Leaders refuse changes of sessions without a check of
            // permissions.
            encoded_command(&AclChecked {
                known_revocation_index: Index::new(u64::MAX),
                basis: None,
                attribution: None,
                proposal: &end,
            })
        };
        self.session_ids.iter().map(ending).chain([encoded_command(self.step)]).collect::<Vec<_>>().put(to);
    }
}

impl Proposal for EndSessionsAndRestore<'_> {
    type Outcome = u64;
    const COMMAND_TAG: Option<u8> = Some(TAG_GROUP);
    const METRIC_LABELS: &'static [&'static str] = &["restore"];
    const CLUSTER_VERSION_MIN: u32 = VERSION_OF_SESSIONS;

    fn convert_outcome(reply: Outcome) -> Result<u64, NotApplied> {
        let Outcome::Group(each) = reply else { return Err(reply.into()) };
        each.into_iter().next_back().map_or_else(|| Err(Outcome::None.into()), Restore::convert_outcome)
    }
}

impl<'a> LogCommand<'a> for Restore<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        match self {
            Restore::Begin { id } => begin(w, id),
            Restore::Stage { id, .. } | Restore::Commit { id, .. } | Restore::Abort { id }
                if !is_active_restore(w, id)? =>
            {
                let why = "this restore is no longer in progress, because another one has started, or it has ended; start \
                           it again";
                Ok(Outcome::Refused(why.to_owned()))
            }
            Restore::Stage { entries, .. } => stage(w, entries),
            Restore::Commit { entries, .. } => commit(w, index, *entries),
            Restore::Abort { .. } => {
                clear_staging(w)?;
                Ok(Outcome::Restored { entries: 0 })
            }
        }
    }
}

fn begin(w: &mut Writes<'_>, id: &[u8; 16]) -> Result<Outcome, StateError> {
    w.tables.at(STAGED).clear(&mut w.txn)?;
    w.tables.at(SM).put(&mut w.txn, sm::ACTIVE_RESTORE_ID_KEY, id)?;
    Ok(Outcome::Restored { entries: 0 })
}

fn is_active_restore(w: &Writes<'_>, id: &[u8; 16]) -> Result<bool, StateError> {
    Ok(w.tables.at(SM).get(&w.txn, sm::ACTIVE_RESTORE_ID_KEY)?.is_some_and(|current| current == id))
}

fn stage(w: &mut Writes<'_>, entries: &[StagedEntry<'_>]) -> Result<Outcome, StateError> {
    if let Some(why) = entries.iter().find_map(|entry| kv::invalid_key_reason(entry.key)) {
        return Ok(Outcome::Refused(why));
    }
    for entry in entries {
        let head = StagedHead { flags: entry.flags, create_index: entry.create_index, lock_index: entry.lock_index };
        w.put(STAGED, entry.key, &[&head.encode(), entry.value])?;
    }
    Ok(Outcome::Restored { entries: w.tables.at(STAGED).len(&w.txn)? })
}

fn commit(w: &mut Writes<'_>, index: Index, entries: u64) -> Result<Outcome, StateError> {
    let staged = w.tables.at(STAGED).len(&w.txn)?;
    if staged != entries {
        let why =
            format!("{staged} entries are staged, but the archive has {entries}: nothing was restored; start again");
        return Ok(Outcome::Refused(why));
    }
    raise_lock_indexes(w)?;
    w.tables.at(KV).clear(&mut w.txn)?;
    // No session holds a key after the restore.
    w.tables.at(KEYS_BY_SESSION).clear(&mut w.txn)?;
    lock::extend_lock_delays(w)?;
    tombstone::clear(w)?;
    copy_staged(w, index)?;
    clear_staging(w)?;
    w.indexes.set(KV, index.get());
    w.changes.affects_everything = true;
    Ok(Outcome::Restored { entries })
}

fn clear_staging(w: &mut Writes<'_>) -> Result<(), StateError> {
    w.tables.at(STAGED).clear(&mut w.txn)?;
    w.tables.at(SM).delete(&mut w.txn, sm::ACTIVE_RESTORE_ID_KEY).map(|_was_there| ())
}

/// Sets the lock index of each staged key to the highest of three values: that in the archive, that of the existing key, and that of a
/// deleted key.
fn raise_lock_indexes(w: &mut Writes<'_>) -> Result<(), StateError> {
    raise_lock_indexes_from(w, KV, |record| Ok(EntryHead::decode(record)?.0.lock_index))?;
    raise_lock_indexes_from(w, LOCK_INDEXES, lock::decode_lock_index)
}

fn raise_lock_indexes_from(
    w: &mut Writes<'_>,
    table: TableId,
    lock_index_of: fn(&[u8]) -> Result<u64, DecodeError>,
) -> Result<(), StateError> {
    let mut after: Option<Vec<u8>> = None;
    loop {
        let chunk = next_lock_index_chunk(w, table, lock_index_of, after.as_deref())?;
        let Some((last, _)) = chunk.last() else { return Ok(()) };
        after = Some(last.clone());
        for (key, lock_index) in &chunk {
            let Some(staged) = w.tables.at(STAGED).get(&w.txn, key)?.map(<[u8]>::to_vec) else { continue };
            let (head, value) = decode(&staged).map_err(|e| STAGED.damaged(e))?;
            let head = StagedHead { lock_index: head.lock_index.max(*lock_index), ..head };
            w.put(STAGED, key, &[&head.encode(), value])?;
        }
    }
}

/// Returns the next keys after `after` that were ever locked, with their lock indexes. The number of keys per call is limited.
fn next_lock_index_chunk(
    w: &Writes<'_>,
    table: TableId,
    lock_index_of: fn(&[u8]) -> Result<u64, DecodeError>,
    after: Option<&[u8]>,
) -> Result<Vec<(Vec<u8>, u64)>, StateError> {
    let mut chunk = Vec::new();
    for record in w.tables.at(table).scan_prefix_after(&w.txn, &[], after)? {
        let (key, record) = record?;
        let lock_index = lock_index_of(record).map_err(|e| table.damaged(e))?;
        if lock_index > 0 {
            chunk.push((key.to_vec(), lock_index));
        }
        if chunk.len() == COPY_CHUNK_ENTRIES {
            break;
        }
    }
    Ok(chunk)
}

/// Copies the staged entries. They are already in key order and are therefore appended, because random puts cost ten times as much.
fn copy_staged(w: &mut Writes<'_>, index: Index) -> Result<(), StateError> {
    let keeps_lock_indexes = version::current(w)? >= VERSION_OF_SESSIONS;
    let mut after: Option<Vec<u8>> = None;
    loop {
        let chunk = staged_chunk(w, after.as_deref(), index)?;
        let Some((last, _)) = chunk.last() else { return Ok(()) };
        after = Some(last.clone());
        for (key, record) in &chunk {
            w.tables.at(KV).append(&mut w.txn, key, record)?;
            let (head, _) = EntryHead::decode(record).map_err(|e| KV.damaged(e))?;
            if keeps_lock_indexes && head.lock_index > 0 {
                lock::store_lock_index(w, key, head.lock_index)?;
            }
        }
    }
}

/// A key and its record.
type KeyAndRecord = (Vec<u8>, Vec<u8>);

/// Returns up to [`COPY_CHUNK_ENTRIES`] entries after a key, as records of the table `kv`.
fn staged_chunk(w: &Writes<'_>, after: Option<&[u8]>, index: Index) -> Result<Vec<KeyAndRecord>, StateError> {
    let mut chunk = Vec::with_capacity(COPY_CHUNK_ENTRIES);
    let mut bytes = 0;
    let stamp = kv::history::stamp_for_restored_value(w, index);
    for record in w.tables.at(STAGED).scan_prefix_after(&w.txn, &[], after)? {
        let (key, staged) = record?;
        let (head, value) = decode(staged).map_err(|e| STAGED.damaged(e))?;
        let entry = [head.into_entry_head(index).encode(&stamp).bytes(), &stamp, value].concat();
        bytes += key.len() + entry.len();
        chunk.push((key.to_vec(), entry));
        if chunk.len() == COPY_CHUNK_ENTRIES || bytes >= COPY_CHUNK_BYTES {
            break;
        }
    }
    Ok(chunk)
}

/// The head of a staged entry, which precedes its value.
#[derive(Debug, Clone, Copy)]
struct StagedHead {
    flags: u64,
    create_index: u64,
    lock_index: u64,
}

impl StagedHead {
    const BYTES: usize = 25;

    fn encode(&self) -> [u8; StagedHead::BYTES] {
        let mut bytes = [RECORD_VERSION; StagedHead::BYTES];
        let numbers = [self.flags, self.create_index, self.lock_index].map(u64::to_le_bytes);
        bytes[1..].copy_from_slice(numbers.as_flattened());
        bytes
    }

    /// Returns the head after the restore. An archive of another cluster may have create indexes that this log has not reached, or none.
    fn into_entry_head(self, index: Index) -> EntryHead {
        let create_index = match self.create_index {
            0 => index.get(),
            known => known.min(index.get()),
        };
        let lock_index = if self.lock_index == 0 { 0 } else { self.lock_index.saturating_add(1) };
        EntryHead { create_index, lock_index, ..EntryHead::new(index, self.flags) }
    }
}

fn decode(staged: &[u8]) -> Result<(StagedHead, &[u8]), DecodeError> {
    let mut from = Reader::new(staged);
    from.expect_version("staged record version", RECORD_VERSION)?;
    let head = StagedHead {
        flags: u64::from_le_bytes(from.array("flags")?),
        create_index: u64::from_le_bytes(from.array("create index")?),
        lock_index: u64::from_le_bytes(from.array("lock index")?),
    };
    Ok((head, from.rest()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_pages_count_only_for_small_values() {
        let staged = StagedSize { entries: 100, tree_bytes: 8_192, overflow_bytes: 1 << 20 };
        assert_eq!(staged.file_growth(0), (1 << 20) + 12_192);
        assert_eq!(staged.file_growth(1 << 30), 1 << 20);
    }
}
