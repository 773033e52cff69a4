//! Turns a restored state into the first state of a cluster that continues a lost one. Every index in it is one that no client has seen.
//!
//! Clients of the lost cluster may have seen indexes beyond that of the archive. So the new log begins far beyond it, and every key is
//! written again at the first index of that log, as in a restore into a running cluster.
//!
//! Sessions are not restored, so they end first. That releases their keys, and deletes those that exist only while a session holds them.

use super::registrations::{absent_host_registration, member_hosts};
use super::restore::OwnedKvEntry;
use crate::cluster_settings;
use konsul_state::{
    AdmitMember, AuditEvent, CatalogWrite, Command, DecodeError, ExpireSessions, Index, Outcome, Proposal as _,
    Restore, StateError, Store, VERSION_OF_KEY_SWITCH, WriteClusterRecord,
};

/// Bytes of keys and values that are staged in one transaction.
const STAGE_BYTES_MAX: usize = 4 << 20;
/// Sessions that end in one transaction.
const SESSIONS_PER_TXN: usize = 1_000;

/// The reason why a state could not be carried forward.
#[derive(Debug, thiserror::Error)]
pub enum ReindexError {
    #[error("write the restored state")]
    State(#[from] StateError),
    #[error("read the catalog")]
    DecodeCatalog(#[from] DecodeError),
    #[error("the restored state returns {outcome}; this is a bug in Konsul")]
    UnexpectedOutcome { outcome: String },
}

/// The result of carrying a state forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReindexOutcome {
    /// The id of the node that was admitted.
    pub node_id: u64,
    /// The last index that was used.
    pub last_index: Index,
}

/// Writes every key again, at indexes from `first` on, and admits a node named `name`. `row` is the audit event of the recovery.
pub fn reindex_restored_state(
    store: &Store,
    first: Index,
    name: &str,
    row: AuditEvent<'_>,
) -> Result<ReindexOutcome, ReindexError> {
    let id = *uuid::Uuid::new_v4().as_bytes();
    let mut log = CommandApplier { store, next_index: first };
    log.end_sessions()?;
    log.clear_settings()?;
    // The archive may be older than a withdrawal, or than the theft of a host.
    let mut batch = store.batch()?;
    batch.delete_grants_of_copy()?;
    batch.commit()?;

    // The keys get their new indexes from a restore of the state into itself.
    log.repeat_until_swept(Restore::Begin { id })?;
    let view = store.view()?;
    let key_count = view.key_count()?;
    let mut chunk = Vec::new();
    let mut chunk_bytes = 0;
    view.kv_each(b"", |entry| {
        chunk_bytes += entry.key.len() + entry.value.len();
        chunk.push(OwnedKvEntry::of(&entry));
        if chunk_bytes < STAGE_BYTES_MAX {
            return Ok::<(), ReindexError>(());
        }
        chunk_bytes = 0;
        log.stage_keys(id, &std::mem::take(&mut chunk))
    })?;
    log.stage_keys(id, &chunk)?;
    let members = member_hosts(&view)?;
    let needs_sweep = view.cluster_version()? >= VERSION_OF_KEY_SWITCH;
    drop(view);
    log.apply(&Command::Restore(Restore::Commit { id, entries: key_count }))?;
    if needs_sweep {
        log.repeat_until_swept(Restore::Sweep)?;
    }

    for member in &members {
        if let Some(registration) = absent_host_registration(member)? {
            log.apply(&Command::Catalog(CatalogWrite::Register(registration)))?;
        }
    }
    log.apply(&Command::Audit(vec![row]))?;
    let last_index = log.next_index;
    match log.apply(&Command::Admit(AdmitMember { requested_id: 0, name }))? {
        Outcome::Admitted { node_id } => Ok(ReindexOutcome { node_id, last_index }),
        other => Err(ReindexError::UnexpectedOutcome { outcome: format!("{other:?}") }),
    }
}

/// Applies commands as the log would, each at an index of its own.
struct CommandApplier<'s> {
    store: &'s Store,
    next_index: Index,
}

impl CommandApplier<'_> {
    /// Repeats a step until no key of an earlier restore is left.
    fn repeat_until_swept(&mut self, step: Restore<'_>) -> Result<(), ReindexError> {
        let command = Command::Restore(step);
        while matches!(self.apply(&command)?, Outcome::Restored { entries: 1.. }) {}
        Ok(())
    }

    fn stage_keys(&mut self, id: [u8; 16], chunk: &[OwnedKvEntry]) -> Result<(), ReindexError> {
        let entries = chunk.iter().map(OwnedKvEntry::as_staged).collect();
        self.apply(&Command::Restore(Restore::Stage { id, entries })).map(drop)
    }

    /// The new cluster has the id of the archived one, and may be a drill. It must not use that cluster's bucket or receiver.
    fn clear_settings(&mut self) -> Result<(), ReindexError> {
        for key in [cluster_settings::RECORD_KEY, cluster_settings::TRIAL_RECORD_KEY] {
            let index = self.store.view()?.cluster_record(key)?.map(|(_, index)| index.get());
            if let Some(index) = index {
                self.apply(&Command::Record(WriteClusterRecord { key, value: &[], index }))?;
            }
        }
        Ok(())
    }

    fn end_sessions(&mut self) -> Result<(), ReindexError> {
        let view = self.store.view()?;
        let sessions: Vec<[u8; 16]> = view.sessions()?.iter().map(|session| session.value.id).collect();
        drop(view);
        for batch in sessions.chunks(SESSIONS_PER_TXN) {
            let mut command = Vec::new();
            ExpireSessions(batch).encode(&mut command);
            self.apply_encoded(&command)?;
        }
        Ok(())
    }

    fn apply(&mut self, command: &Command<'_>) -> Result<Outcome, ReindexError> {
        let mut bytes = Vec::new();
        command.encode(&mut bytes);
        self.apply_encoded(&bytes)
    }

    fn apply_encoded(&mut self, command: &[u8]) -> Result<Outcome, ReindexError> {
        let mut batch = self.store.batch()?;
        let outcome = batch.apply(self.next_index, command)?;
        batch.commit()?;
        self.next_index = Index::new(self.next_index.get() + 1);
        match outcome {
            Outcome::Refused(why) => Err(ReindexError::UnexpectedOutcome { outcome: why }),
            done => Ok(done),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_replication::storage::ScratchState;
    use konsul_state::{
        FormCluster, LockWrite, Node, Registration, Session, SessionBehavior, SessionWrite, VERSION_OF_SESSIONS,
    };

    #[test]
    fn carrying_a_state_forward_drops_all_sessions_and_their_ephemeral_keys() {
        let dir = tempfile::tempdir().unwrap();
        let scratch = ScratchState::create(dir.path()).unwrap();
        let mut log = CommandApplier { store: scratch.store(), next_index: Index::new(1) };
        log.apply(&Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_OF_SESSIONS })).unwrap();
        let node = Node { name: "host", address: "10.0.0.1", ..Node::default() };
        let registration = Registration { node, ..Registration::default() };
        log.apply(&Command::Catalog(CatalogWrite::Register(registration))).unwrap();
        for (key, behavior) in [("job", SessionBehavior::Release), ("leader", SessionBehavior::Delete)] {
            let id = *uuid::Uuid::new_v4().as_bytes();
            let session = Session { id, node: "host", behavior, ..Session::default() };
            log.apply(&Command::Session(SessionWrite::Create(session))).unwrap();
            let lock = LockWrite { acquire: true, key: key.as_bytes(), value: b"v", flags: 0, session: id };
            assert_eq!(log.apply(&Command::Lock(lock)).unwrap(), Outcome::Written(true));
        }
        let row = AuditEvent {
            time_ms: 1,
            event: "kv.restore",
            client: "test",
            client_address: "",
            target: "",
            outcome: "ok",
        };
        reindex_restored_state(scratch.store(), Index::new(1_000), "n1", row).unwrap();
        let view = scratch.store().view().unwrap();
        assert_eq!((view.session_count().unwrap(), view.key_count().unwrap()), (0, 1));
        assert_eq!(view.kv_get(b"job").unwrap().0.map(|entry| entry.session), Some(None));
    }
}
