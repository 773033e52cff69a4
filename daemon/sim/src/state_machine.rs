//! The replicated state of one incarnation of a node. It uses konsul-state with files that are deleted when the incarnation ends, as after
//! a power cut.

use crate::disk::Disk;
use crate::event::Event;
use crate::mutant::Mutant;
use crate::oracle::Oracle;
use crate::runtime::{SimInstant, time_on_machine};
use crate::types::{LogId, Records, SimTypes, SnapshotMeta, StoredMembership, now};
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use heed::{EnvFlags, EnvOpenOptions};
use konsul_replication::clock::Timestamp;
use konsul_replication::storage::{ClusterTime, SessionExpiryQueue};
use konsul_state::{
    AclMode, Command, CommandTimes, Digest, Index, KvWrite, Outcome, Record, RecordLoader, SessionChange, StateError,
    Store, View, prepend_times,
};
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use tempfile::TempDir;

pub(crate) type Raft = openraft::Raft<SimTypes, SimStateMachine>;
type Payload = openraft::alias::EntryPayloadOf<SimTypes>;
type SimSnapshot = openraft::alias::SnapshotOf<SimTypes, Arc<Records>>;

/// Size of the memory map, which is enough for every run. It reserves addresses, not memory.
const MAP_BYTES: usize = 64 << 20;
/// The key that clients without a token write.
pub(crate) const ANONYMOUS_WRITE_KEY: &[u8] = b"without a token";

struct Inner {
    store: Store,
    applied: Option<LogId>,
    membership: StoredMembership,
    time: ClusterTime,
    /// The expiry times of sessions, with the term in which this node leads.
    term_and_sessions: Option<(u64, SessionExpiryQueue)>,
    /// The directory of `store`, which is deleted when this value is dropped.
    _dir: TempDir,
}

/// The state of a node. Cloned handles refer to the same one.
#[derive(Clone)]
pub(crate) struct SimStateMachine {
    node: u64,
    inner: Arc<Mutex<Inner>>,
    disk: Disk,
    oracle: Oracle,
    mutant: Mutant,
    started_at: SimInstant,
}

/// Returns whether a client without a token sent this command.
fn is_anonymous_write(payload: &Payload) -> bool {
    let EntryPayload::Normal(proposal) = payload else { return false };
    proposal.0.windows(ANONYMOUS_WRITE_KEY.len()).any(|part| part == ANONYMOUS_WRITE_KEY)
}

impl Inner {
    fn new(
        (store, dir): (Store, TempDir),
        applied: Option<LogId>,
        membership: StoredMembership,
        now: Timestamp,
    ) -> io::Result<Inner> {
        let times = store.view().and_then(|view| view.last_command_times()).map_err(io::Error::other)?;
        let mut time = ClusterTime::default();
        time.advance_to(times.cluster_ms, now);
        Ok(Inner { store, applied, membership, time, term_and_sessions: None, _dir: dir })
    }
}

fn open_temp_store() -> io::Result<(Store, TempDir)> {
    let dir = tempfile::tempdir()?;
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    options.map_size(MAP_BYTES).max_dbs(64);
    #[expect(unsafe_code, reason = "heed cannot know that no other process maps the file")]
    // SAFETY: the directory is new and belongs to this process, so no other process or environment maps these files. NO_SYNC only
    // matters if the machine stops, and this directory is not read again then.
    let env = unsafe { options.flags(EnvFlags::NO_SYNC).open(dir.path()) }.map_err(io::Error::other)?;
    Ok((Store::open(env).map_err(io::Error::other)?, dir))
}

fn store_from_records(records: &Records) -> io::Result<(Store, TempDir)> {
    let (store, dir) = open_temp_store()?;
    let mut loader = RecordLoader::new(&store).map_err(io::Error::other)?;
    for (table, key, value) in records {
        loader.put(Record { table: *table, key, value }).map_err(io::Error::other)?;
    }
    loader.finish().map_err(io::Error::other)?;
    Ok((store, dir))
}

impl SimStateMachine {
    /// Starts with the snapshot on the disk, or with an empty state.
    pub(crate) fn start(node: u64, disk: Disk, oracle: Oracle, mutant: Mutant) -> io::Result<SimStateMachine> {
        let inner = match disk.snapshot() {
            Some((meta, records)) => {
                Inner::new(store_from_records(&records)?, meta.last_log_id, meta.last_membership, Timestamp::default())?
            }
            None => Inner::new(open_temp_store()?, None, StoredMembership::default(), Timestamp::default())?,
        };
        Ok(SimStateMachine { node, inner: Arc::new(Mutex::new(inner)), disk, oracle, mutant, started_at: now() })
    }

    /// Returns the time since this incarnation of the node began.
    fn now(&self) -> Timestamp {
        Timestamp::from_start(time_on_machine(self.node) - self.started_at)
    }

    /// Returns the log entry for a command that this node accepts now. The clocks of the nodes differ by hours.
    pub(crate) fn timestamped_entry(&self, command: &[u8]) -> Bytes {
        let now = self.now();
        let times = CommandTimes {
            wall_ms: now.as_millis() + self.node * 3_600_000,
            cluster_ms: self.lock().time.cluster_ms_at(now),
        };
        Bytes::from(prepend_times(times, command))
    }

    /// Returns the sessions that were not renewed in time. `term`: the term in which this node leads; `None`: it does not lead.
    pub(crate) fn expired_sessions(&self, term: Option<u64>, sessions_max: usize) -> Result<Vec<[u8; 16]>, StateError> {
        let now = self.now();
        let mut inner = self.lock();
        let Some(term) = term else {
            inner.term_and_sessions = None;
            return Ok(Vec::new());
        };
        if inner.term_and_sessions.as_ref().is_none_or(|(of, _)| *of != term) {
            let mut queue = SessionExpiryQueue::default();
            let view = inner.store.view()?;
            view.sessions()?.iter().for_each(|session| queue.add(session.value.id, session.value.ttl_ms, now));
            inner.term_and_sessions = Some((term, queue));
        }
        Ok(inner.term_and_sessions.as_mut().map_or_else(Vec::new, |(_, queue)| queue.take_expired(now, sessions_max)))
    }

    /// Renews a session on the leader. Returns whether the session exists.
    pub(crate) fn renew_session(&self, session: [u8; 16]) -> bool {
        let now = self.now();
        self.lock().term_and_sessions.as_mut().is_some_and(|(_, queue)| queue.renew(session, now))
    }

    /// Applies changes of sessions to their expiry times.
    fn apply_session_changes(&self, inner: &mut Inner, changes: &[SessionChange]) -> Result<(), StateError> {
        let now = self.now();
        for change in changes {
            let queue = inner.term_and_sessions.as_mut().map(|(_, queue)| queue);
            match *change {
                SessionChange::Created { id, ttl_ms } => queue.into_iter().for_each(|queue| queue.add(id, ttl_ms, now)),
                SessionChange::Ended { id, .. } => {
                    queue.into_iter().for_each(|queue| queue.remove(id));
                    let view = inner.store.view()?;
                    let mut holds = 0;
                    view.kv_each(b"lock", |entry| {
                        holds += usize::from(entry.session == Some(id));
                        Ok::<(), StateError>(())
                    })?;
                    let [a, b, c, d, e, f, g, h, ..] = id;
                    let session = u64::from_be_bytes([a, b, c, d, e, f, g, h]);
                    self.oracle.record(Event::SessionEnded { node: self.node, session, holds });
                }
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("nothing panics while it holds the lock")
    }

    pub(crate) fn view(&self) -> Result<View, StateError> {
        self.lock().store.view()
    }

    /// Returns whether this node has applied the log entry that made it a member.
    pub(crate) fn has_joined(&self) -> bool {
        self.lock().membership.membership().get_node(&self.node).is_some()
    }

    /// Returns the number that a key has on this node, or 0 if the key does not exist.
    pub(crate) fn read_key_as_number(&self, key: &str) -> io::Result<u64> {
        let view = self.view().map_err(io::Error::other)?;
        let (entry, _) = view.kv_get(key.as_bytes()).map_err(io::Error::other)?;
        let Some(entry) = entry else { return Ok(0) };
        let text = std::str::from_utf8(entry.value).map_err(io::Error::other)?;
        text.parse().map_err(io::Error::other)
    }

    /// Returns the last applied index, and the digest of the state at that index.
    pub(crate) fn digest(&self) -> io::Result<(u64, Digest)> {
        let applied = self.lock().applied.map_or(0, |id| id.index);
        Ok((applied, self.view().and_then(|view| view.digest()).map_err(io::Error::other)?))
    }

    fn apply_one(&self, id: LogId, payload: &Payload) -> Result<Outcome, StateError> {
        let mut inner = self.lock();
        let index = Index::new(id.index);
        let mut hash = DefaultHasher::new();
        let mut batch = inner.store.batch()?;
        let mut membership = None;
        let outcome = match payload {
            EntryPayload::Normal(proposal) => {
                proposal.0.hash(&mut hash);
                batch.apply(index, &proposal.0)?
            }
            EntryPayload::Blank if self.mutant == Mutant::AppliesByNode && self.node == 2 => {
                let mut command = Vec::new();
                Command::Kv(KvWrite::Set { key: b"of node 2", value: b"", flags: id.index }).encode(&mut command);
                batch.apply(index, &command)?
            }
            EntryPayload::Blank => Outcome::None,
            EntryPayload::Membership(members) => {
                membership = Some(StoredMembership::new(Some(id), members.clone()));
                Outcome::None
            }
        };
        let by = id.committed_leader_id();
        let leader = (by.term, by.node_id);
        batch.set_raft_position(index, &leader.0.to_be_bytes(), None)?;
        let cluster_ms = batch.last_command_times().cluster_ms;
        let changes = batch.commit()?;
        if outcome == Outcome::Written(true) && is_anonymous_write(payload) {
            let is_guarded = inner.store.view()?.acl_mode()? == AclMode::On;
            self.oracle.record(Event::WrittenWithoutToken { node: self.node, index: id.index, is_guarded });
        }
        inner.time.advance_to(cluster_ms, self.now());
        self.apply_session_changes(&mut inner, &changes.sessions)?;
        inner.applied = Some(id);
        if let Some(membership) = membership {
            inner.membership = membership;
        }
        drop(inner);
        self.oracle.record(Event::Applied { node: self.node, index: id.index, leader, content: hash.finish() });
        Ok(outcome)
    }

    fn take_snapshot(&self) -> Result<(SnapshotMeta, Arc<Records>), StateError> {
        let (view, meta) = {
            let inner = self.lock();
            let meta = SnapshotMeta { last_log_id: inner.applied, last_membership: inner.membership.clone() };
            (inner.store.view()?, meta)
        };
        let mut records = Records::new();
        view.each_record(|record| {
            records.push((record.table, record.key.to_vec(), record.value.to_vec()));
            Ok::<(), StateError>(())
        })?;
        Ok((meta, Arc::new(records)))
    }
}

impl RaftStateMachine<SimTypes> for SimStateMachine {
    type SnapshotData = Arc<Records>;
    type SnapshotBuilder = SimSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let inner = self.lock();
        Ok((inner.applied, inner.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<SimTypes>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let outcome = self.apply_one(entry.log_id, &entry.payload).map_err(io::Error::other)?;
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SimSnapshotBuilder {
        SimSnapshotBuilder { disk: self.disk.clone(), snapshot: self.take_snapshot().map_err(|e| e.to_string()) }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, records: Arc<Records>) -> Result<(), io::Error> {
        let fresh =
            Inner::new(store_from_records(&records)?, meta.last_log_id, meta.last_membership.clone(), self.now())?;
        self.disk.put_snapshot(meta.clone(), records);
        *self.lock() = fresh;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SimSnapshot>, io::Error> {
        Ok(self.disk.snapshot().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

/// Builds a snapshot of the state at the time of the request.
pub(crate) struct SimSnapshotBuilder {
    disk: Disk,
    snapshot: Result<(SnapshotMeta, Arc<Records>), String>,
}

impl RaftSnapshotBuilder<SimTypes> for SimSnapshotBuilder {
    type SnapshotData = Arc<Records>;

    async fn build_snapshot(&mut self) -> Result<SimSnapshot, io::Error> {
        let (meta, snapshot) = self.snapshot.clone().map_err(io::Error::other)?;
        self.disk.put_snapshot(meta.clone(), Arc::clone(&snapshot));
        Ok(Snapshot { meta, snapshot })
    }
}
