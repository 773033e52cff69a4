//! Replaces the whole content. The new content is staged beside the old one, and then one command replaces it.
//!
//! A restore never lowers an index. Every entry and the table get the log index of the commit, and so does every list, even if it is
//! empty. Clients that wait for a change are therefore always notified. Flags and create indexes are kept. The new lock index of a key is
//! higher than its lock index in this cluster and in the archive. A client that has held a lock since before the restore can therefore
//! be distinguished from one that acquires it afterwards.

mod copy;
mod switch;

use crate::codec::{DecodeError, Writer};
use crate::fields::{Encode, fields, variants};
use crate::kv::{self, tombstone};
use crate::proposal::{LogCommand, TAG_GROUP, encoded_command};
use crate::schema::{KEYS_BY_SESSION, KV, SM, STAGED, sm};
use crate::table::TableId;
use crate::version::{self, VERSION_OF_KEY_SWITCH, VERSION_OF_SAFE_DEFAULTS};
use crate::writes::Writes;
use crate::{
    AclChecked, AuditEvent, Index, NotApplied, Outcome, Proposal, SessionWrite, StateError, View, audit, lock_delay,
    session,
};

/// Roughly what a written or copied entry has more than a staged one: a longer head, and the stamp for the history.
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
    /// Ends an unfinished restore, and starts staging. Since cluster version 7, it has to be repeated until its outcome is 0: until then it
    /// only does the work of [`Restore::Sweep`].
    Begin { id: [u8; 16] },
    /// Stages entries.
    Stage { id: [u8; 16], entries: Vec<StagedEntry<'a>> },
    /// Replaces the content with the staged entries, if exactly `entries` were staged under `id`.
    /// Every entry gets the log index of this command as its modify index, so no index ever decreases.
    /// Since cluster version 8, it also ends the sessions that hold keys.
    Commit { id: [u8; 16], entries: u64 },
    /// Commits, and adds a row to the audit if that succeeds, so that no crash can separate the two. The row gets the time of this step.
    AuditedCommit { id: [u8; 16], entries: u64, event: AuditEvent<'a> },
    /// Ends the restore with this id. Before cluster version 7, it also deletes the staged entries.
    Abort { id: [u8; 16] },
    /// Deletes some of the entries that a restore has replaced or abandoned. The outcome is the number of those that are left.
    Sweep,
}

impl Restore<'_> {
    /// Whether the step makes the state larger, or needs space for a copy of it.
    pub(crate) fn adds_data(&self) -> bool {
        match self {
            Restore::Stage { .. } | Restore::Commit { .. } | Restore::AuditedCommit { .. } => true,
            Restore::Begin { .. } | Restore::Abort { .. } | Restore::Sweep => false,
        }
    }
}

fields!(StagedEntry<'a> { key, value, flags, create_index, lock_index });
variants!(Restore<'a> {
    6 => Begin { id },
    7 => Stage { id, entries },
    8 => Commit { id, entries },
    9 => Abort { id },
    38 => Sweep,
    39 => AuditedCommit { id, entries, event },
});

/// The outcome is the number of entries that are staged, or in place, after this step.
impl Proposal for Restore<'_> {
    type Outcome = u64;
    const COMMAND_TAG: Option<u8> = None;
    const METRIC_LABELS: &'static [&'static str] = &["restore"];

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

/// A restore that has begun, and is neither committed nor aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ActiveRestore {
    /// The id in its steps.
    pub id: [u8; 16],
    /// The number of staged entries.
    pub entries: u64,
    /// The log index of its last step; `None`: it began before cluster version 7, so its commit copies the entries.
    pub last_step_index: Option<Index>,
}

impl View {
    /// Returns the restore that is staging, if there is one.
    pub fn active_restore(&self) -> Result<Option<ActiveRestore>, StateError> {
        let tables = &self.store.tables;
        let Some(id) = tables.at(SM).get(&self.txn, sm::ACTIVE_RESTORE_ID_KEY)? else { return Ok(None) };
        let step = tables.at(SM).get(&self.txn, sm::RESTORE_STEP_INDEX_KEY)?;
        let damaged = |_| SM.damaged(DecodeError::Invalid { what: "active restore" });
        let step = step.map(<[u8; 8]>::try_from).transpose().map_err(damaged)?;
        Ok(Some(ActiveRestore {
            id: id.try_into().map_err(damaged)?,
            entries: tables.at(STAGED).len(&self.txn)?,
            last_step_index: step.map(u64::from_le_bytes).map(Index::new),
        }))
    }

    /// Whether keys that a restore has replaced or abandoned wait for [`Restore::Sweep`].
    pub fn has_keys_to_sweep(&self) -> Result<bool, StateError> {
        Ok(self.store.tables.at(STAGED).len(&self.txn)? > 0 && self.active_restore()?.is_none())
    }

    /// Returns the id of the last restore that began since cluster version 7 and was committed, and the log index of its commit.
    pub fn last_key_switch(&self) -> Option<([u8; 16], Index)> {
        let switch = &self.store.tables.switch;
        (switch.index > 0).then_some((switch.restore_id, Index::new(switch.index)))
    }

    /// Measures the entries that are not current: staged ones, or those that wait for [`Restore::Sweep`].
    pub fn staged_size(&self) -> Result<StagedSize, StateError> {
        self.size_of_table(STAGED)
    }

    /// Estimates the size of the keys of this state when a restore has staged them.
    pub fn size_of_keys_if_staged(&self) -> Result<StagedSize, StateError> {
        let size = self.size_of_table(KV)?;
        if self.last_key_switch().is_some() {
            // Most keys may still have their staged form.
            return Ok(size);
        }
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

/// Ends these sessions, and then takes a step of the restore, in one log entry. The outcome is that of the step.
///
/// This is how a commit ends the sessions that hold keys before cluster version 8. It misses a lock that is acquired after the sessions were read.
#[derive(Debug, Clone, Copy)]
pub struct EndSessionsAndRestore<'a> {
    /// The sessions.
    pub session_ids: &'a [[u8; 16]],
    /// The step.
    pub step: &'a Restore<'a>,
}

impl Encode for EndSessionsAndRestore<'_> {
    fn put(&self, to: &mut Writer) {
        let mut commands: Vec<_> = self.session_ids.iter().map(encoded_session_end).collect();
        commands.push(encoded_command(self.step));
        commands.put(to);
    }
}

/// Returns the command that ends a session. The node checked the permission to restore, which includes this. Leaders refuse changes of
/// sessions without a check of permissions.
fn encoded_session_end(id: &[u8; 16]) -> Vec<u8> {
    let end = SessionWrite::End { id: *id, is_expired: false };
    encoded_command(&AclChecked {
        known_revocation_index: Index::new(u64::MAX),
        basis: None,
        attribution: None,
        proposal: &end,
    })
}

impl Proposal for EndSessionsAndRestore<'_> {
    type Outcome = u64;
    const COMMAND_TAG: Option<u8> = Some(TAG_GROUP);
    const METRIC_LABELS: &'static [&'static str] = &["restore"];

    fn convert_outcome(reply: Outcome) -> Result<u64, NotApplied> {
        let Outcome::Group(each) = reply else { return Err(reply.into()) };
        each.into_iter().next_back().map_or_else(|| Err(Outcome::None.into()), Restore::convert_outcome)
    }
}

impl<'a> LogCommand<'a> for Restore<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        let active = w.tables.at(SM).get(&w.txn, sm::ACTIVE_RESTORE_ID_KEY)?;
        match self {
            Restore::Begin { id } => begin(w, index, id),
            Restore::Stage { id, .. }
            | Restore::Commit { id, .. }
            | Restore::AuditedCommit { id, .. }
            | Restore::Abort { id }
                if active != Some(id) =>
            {
                let why = "this restore is no longer in progress, because another one has started, or it has ended; read \
                           `konsulctl audit` before you start it again";
                Ok(Outcome::Refused(why.to_owned()))
            }
            Restore::Stage { entries, .. } => stage(w, index, entries),
            Restore::Commit { id, entries } => commit(w, index, *id, *entries),
            Restore::AuditedCommit { id, entries, event } => {
                let outcome = commit(w, index, *id, *entries)?;
                if matches!(outcome, Outcome::Restored { .. }) {
                    audit::append(w, index, &[AuditEvent { time_ms: w.times.wall_ms, ..*event }])?;
                }
                Ok(outcome)
            }
            Restore::Abort { .. } => {
                end_staging(w)?;
                if version::current(w)? < VERSION_OF_KEY_SWITCH {
                    w.tables.at(STAGED).clear(&mut w.txn)?;
                }
                Ok(Outcome::Restored { entries: 0 })
            }
            // Nothing is swept while a restore is in progress.
            Restore::Sweep if active.is_some() => Ok(Outcome::Restored { entries: 0 }),
            Restore::Sweep => Ok(Outcome::Restored { entries: switch::sweep(w)? }),
        }
    }
}

/// Ends any unfinished restore, and starts staging once the staging table is empty. The outcome is the number of old keys that are left
/// there: unless it is 0, staging has not started and the command has to be repeated.
///
/// The cluster version at this step decides how the whole restore works, because the upgrade may be finalized in the middle of it.
fn begin(w: &mut Writes<'_>, index: Index, id: &[u8; 16]) -> Result<Outcome, StateError> {
    end_staging(w)?;
    if version::current(w)? < VERSION_OF_KEY_SWITCH {
        w.tables.at(STAGED).clear(&mut w.txn)?;
    } else {
        let left = switch::sweep(w)?;
        if left > 0 {
            return Ok(Outcome::Restored { entries: left });
        }
        switch::record_step(w, index)?;
    }
    w.put(SM, sm::ACTIVE_RESTORE_ID_KEY, &[id])?;
    Ok(Outcome::Restored { entries: 0 })
}

fn stage(w: &mut Writes<'_>, index: Index, entries: &[StagedEntry<'_>]) -> Result<Outcome, StateError> {
    if let Some(why) = entries.iter().find_map(|entry| kv::invalid_key_reason(entry.key)) {
        return Ok(Outcome::Refused(why));
    }
    if switch::is_staging(w)? {
        switch::stage(w, entries)?;
        switch::record_step(w, index)?;
    } else {
        copy::stage(w, entries)?;
    }
    Ok(Outcome::Restored { entries: w.tables.at(STAGED).len(&w.txn)? })
}

fn commit(w: &mut Writes<'_>, index: Index, id: [u8; 16], entries: u64) -> Result<Outcome, StateError> {
    let staged = w.tables.at(STAGED).len(&w.txn)?;
    if staged != entries {
        let why =
            format!("{staged} entries are staged, but the archive has {entries}: nothing was restored; start again");
        return Ok(Outcome::Refused(why));
    }
    if version::current(w)? >= VERSION_OF_SAFE_DEFAULTS {
        // Their clients notice that, and no other session gets these keys while they may still be working.
        session::end_lock_holders(w, index)?;
    }
    if switch::is_staging(w)? {
        switch::switch_tables(w, index, id)?;
    } else {
        copy::replace_keys(w, index)?;
    }
    debug_assert_eq!(w.tables.at(KV).len(&w.txn)?, entries, "a restore leaves exactly the staged keys");
    end_staging(w)?;
    // No session holds a key after the restore.
    w.tables.at(KEYS_BY_SESSION).clear(&mut w.txn)?;
    lock_delay::extend_for_restore(w)?;
    tombstone::clear(w)?;
    w.indexes.set(KV, index.get());
    w.changes.affects_everything = true;
    Ok(Outcome::Restored { entries })
}

fn end_staging(w: &mut Writes<'_>) -> Result<(), StateError> {
    w.delete(SM, sm::ACTIVE_RESTORE_ID_KEY)?;
    w.delete(SM, sm::RESTORE_STEP_INDEX_KEY).map(|_was_there| ())
}
