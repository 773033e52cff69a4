//! Sessions. A client needs a session to hold a lock, and loses the lock when the session ends.
//!
//! A session ends when its client ends it, when it expires, or when something that it depends on fails: its host is removed, or a check
//! turns critical or is removed. The same command releases or deletes all keys that it held.

mod end;

pub(crate) use end::{end, end_holders_on_node, end_lock_holders, end_sessions_of_check, end_sessions_of_node};

use crate::changes::{SessionChange, SessionEndReason, WatchKind};
use crate::check::{Check, CheckStatus};
use crate::codec::Writer;
use crate::fields::{Encode, variants};
use crate::limits::RowLimit;
use crate::proposal::{
    ChangeScope, ChangedRows, LogCommand, TAG_GROUP, expect_none_or_written, expect_written, put_group,
};
use crate::rows::{self, Row, invalid_name_reason, too_large_reason};
use crate::schema::{CHECKS, KEYS_BY_SESSION, NODES, SESSIONS, SESSIONS_BY_CHECK, SESSIONS_BY_NODE};
use crate::session_record::{Session, SessionBehavior, SessionCreator};
use crate::version::{self, VERSION_OF_SAFE_DEFAULTS};
use crate::writes::Writes;
use crate::{Entry, Index, NotApplied, Outcome, Proposal, StateError, View};

/// A change of a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionWrite<'a> {
    /// Creates a session. The outcome is [`crate::Outcome::None`].
    Create(Session<'a>),
    /// Ends a session and releases its locks. The outcome is [`crate::Outcome::Written`]: whether the session existed.
    End {
        /// The session.
        id: [u8; 16],
        /// Whether the session ends because it was not renewed in time.
        is_expired: bool,
    },
}

impl SessionWrite<'_> {
    pub(crate) fn adds_data(&self) -> bool {
        matches!(self, SessionWrite::Create(_))
    }
}

variants!(SessionWrite<'a> { 23 => Create(session), 24 => End { id, is_expired } });

/// The outcome is whether the session to end existed.
impl Proposal for SessionWrite<'_> {
    type Outcome = bool;
    const COMMAND_TAG: Option<u8> = None;
    const METRIC_LABELS: &'static [&'static str] = &["session_create", "session_end"];
    const GROUPABLE: bool = true;

    fn metric_label_position(&self) -> usize {
        match self {
            SessionWrite::Create(_) => 0,
            SessionWrite::End { .. } => 1,
        }
    }

    fn convert_outcome(reply: Outcome) -> Result<bool, NotApplied> {
        expect_none_or_written(reply)
    }
}

impl<'a> LogCommand<'a> for SessionWrite<'a> {
    fn apply(&self, w: &mut Writes<'_>, index: Index) -> Result<Outcome, StateError> {
        match self {
            SessionWrite::Create(session) => create(w, index, session),
            SessionWrite::End { id, is_expired } => {
                let why = if *is_expired { SessionEndReason::Expired } else { SessionEndReason::DestroyedByClient };
                Ok(Outcome::Written(end(w, index, *id, why)?))
            }
        }
    }

    fn changed_rows(&self) -> Option<ChangedRows<'a>> {
        let (extent, id) = match self {
            SessionWrite::Create(session) => (ChangeScope::SingleRow, session.id),
            SessionWrite::End { id, .. } => (ChangeScope::EndedSession, *id),
        };
        Some(ChangedRows::Known(extent, vec![(SESSIONS, id.to_vec().into())]))
    }
}

/// Ends expired sessions, all in one log entry.
#[derive(Debug, Clone, Copy)]
pub struct ExpireSessions<'a>(pub &'a [[u8; 16]]);

impl Encode for ExpireSessions<'_> {
    fn put(&self, to: &mut Writer) {
        put_group(self.0.iter().map(|id| SessionWrite::End { id: *id, is_expired: true }), to);
    }
}

impl Proposal for ExpireSessions<'_> {
    type Outcome = ();
    const COMMAND_TAG: Option<u8> = Some(TAG_GROUP);
    const METRIC_LABELS: &'static [&'static str] = &["session_end"];

    fn convert_outcome(reply: Outcome) -> Result<(), NotApplied> {
        let Outcome::Group(each) = reply else { return Err(reply.into()) };
        each.into_iter().try_for_each(|outcome| expect_written(outcome).map(drop))
    }
}

fn create(w: &mut Writes<'_>, index: Index, session: &Session<'_>) -> Result<Outcome, StateError> {
    let refusal =
        invalid_name_reason("the name of the node", session.node).or_else(|| too_large_reason("the session", session));
    if let Some(why) = refusal {
        return Ok(Outcome::Refused(why));
    }
    if let Some(why) = RowLimit::Sessions.refusal_unless_stored(w, &session.id)? {
        return Ok(Outcome::Refused(why));
    }
    if w.tables.at(NODES).get(&w.txn, &rows::key(&[session.node]))?.is_none() {
        return Ok(Outcome::Refused("Missing node registration".to_owned()));
    }
    let checks = session.all_checks();
    for id in &checks {
        let check = rows::get::<Check<'_>>(&w.tables, &w.txn, CHECKS, &rows::key(&[session.node, id]))?;
        let Some(Row { value: check, .. }) = check else {
            return Ok(Outcome::Refused(format!("Missing check '{id}' registration")));
        };
        if check.status == CheckStatus::Critical {
            return Ok(Outcome::Refused(format!("Check '{id}' is in critical state")));
        }
    }
    let keeps_creator = version::current(w)? >= VERSION_OF_SAFE_DEFAULTS;
    let creator = if keeps_creator { w.history.current_author().into() } else { SessionCreator::Unknown };
    rows::put(w, index, SESSIONS, &session.id, &Session { creator, ..session.clone() })?;
    w.put(SESSIONS_BY_NODE, &dependency_key(&[session.node], session.id), &[])?;
    for check in checks {
        w.put(SESSIONS_BY_CHECK, &dependency_key(&[session.node, check], session.id), &[])?;
    }
    record_session_change(w, index, session.id);
    w.changes.sessions.push(SessionChange::Created { id: session.id, ttl_ms: session.ttl_ms });
    Ok(Outcome::None)
}

fn record_session_change(w: &mut Writes<'_>, index: Index, id: [u8; 16]) {
    w.indexes.set(SESSIONS, index.get());
    w.changes.rows.push((WatchKind::Sessions, id.into()));
}

/// Returns the key for a session in a table that lists sessions by the objects that they depend on.
fn dependency_key(names: &[&str], id: [u8; 16]) -> Vec<u8> {
    let mut key = rows::prefix(names);
    key.extend(id);
    key
}

impl View {
    /// Returns the session with this id.
    pub fn session(&self, id: [u8; 16]) -> Result<Option<Row<Session<'_>>>, StateError> {
        self.row(SESSIONS, &id)
    }

    /// Returns all sessions, ordered by id.
    pub fn sessions(&self) -> Result<Vec<Row<Session<'_>>>, StateError> {
        self.rows(SESSIONS, &[])
    }

    /// Returns the sessions after the id `after` one at a time, ordered by id; `None`: from the first one.
    pub fn sessions_after(
        &self,
        after: Option<&[u8; 16]>,
    ) -> Result<impl Iterator<Item = Result<Row<Session<'_>>, StateError>>, StateError> {
        let after = after.map(<[u8; 16]>::as_slice);
        let records = self.store.tables.at(SESSIONS).scan_prefix_after(&self.txn, &[], after)?;
        Ok(records.map(|record| rows::decode(record?.1).map_err(|e| SESSIONS.damaged(e))))
    }

    /// Returns up to `keys_max` keys that a session holds, in key order.
    pub fn keys_of_session(&self, id: [u8; 16], keys_max: usize) -> Result<Vec<Entry<'_>>, StateError> {
        let mut held = Vec::new();
        for record in self.store.tables.at(KEYS_BY_SESSION).scan_prefix(&self.txn, &id)? {
            // The session may have lost the lock on this key since.
            let (entry, _) = self.kv_get(&record?.0[id.len()..])?;
            held.extend(entry.filter(|entry| entry.session == Some(id)));
            if held.len() >= keys_max {
                break;
            }
        }
        Ok(held)
    }

    /// Returns the ids of the sessions that hold a key, in their order.
    pub fn lock_holders(&self) -> Result<Vec<[u8; 16]>, StateError> {
        end::lock_holders(&self.store.tables, &self.txn)
    }

    /// Returns the sessions of a host, ordered by id.
    pub fn sessions_of_node(&self, node: &str) -> Result<Vec<Row<Session<'_>>>, StateError> {
        let mut sessions = Vec::new();
        for id in end::dependent_sessions(&self.store.tables, &self.txn, SESSIONS_BY_NODE, &rows::prefix(&[node]))? {
            sessions.extend(self.session(id)?);
        }
        Ok(sessions)
    }

    /// Returns the number of sessions.
    pub fn session_count(&self) -> Result<u64, StateError> {
        self.store.tables.at(SESSIONS).len(&self.txn)
    }

    /// Returns the index of the newest change of any session.
    pub fn session_index(&self) -> Result<Index, StateError> {
        self.table_index(SESSIONS)
    }
}
