//! Replaces the content of a running cluster. The entries are staged through the log, and one log entry puts them in place on all nodes at
//! once. Staging changes nothing that clients see, so it precedes every other change of a restore.
//!
//! A restore brings back only what users store here. The cluster's own records (members, CA, tokens, audit) belong to the running
//! cluster and stay. Sessions are not restored, and those that hold keys now end with the content that is replaced.

use super::held_keys::{EphemeralKeys, read_lock_holders};
use super::restore_changes::{RestoreChanges, RestorePart};
use super::restore_outcome::{CommitOutcome, UnconfirmedCommit};
use crate::audit::SuccessRow;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use konsul_api::archive::INDEX_JUMP_DISTANCE;
use konsul_replication::raft::{self, Consensus, NotCommitted, ProposeError, ReadError};
use konsul_replication::telemetry::{chain, events};
use konsul_state::{
    EndSessionsAndRestore, Entry, Index, NotApplied, Proposal, Restore, StagedEntry, StateError, Store,
    VERSION_OF_SAFE_DEFAULTS,
};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// No log reaches this index in thousands of years, so an archive with a greater one is damaged.
const INDEX_MAX: u64 = 1 << 53;
/// Bytes of keys and values that one log entry stages.
const STAGE_BYTES_MAX: usize = 256 * 1024;
/// Chunks that may wait to be written to the log.
const CHUNKS_WAITING_MAX: usize = 2;
/// The next chunk is replicated while the last one is applied.
const CHUNKS_IN_FLIGHT_MAX: usize = 2;
/// How often a step of the staging is proposed while it gets no confirmation. That outlasts a change of the leader.
const STAGING_ATTEMPTS_MAX: u32 = 5;
/// A step is repeated for this long while the cluster rejects it as overload. The client could only repeat the whole restore.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(60);
/// While a restore writes other things than keys, it takes an empty step this often, so that the leader does not abort it.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the first index of a log that continues after an archive with this index. No client can have seen it.
pub fn first_index_after_jump(archived: u64) -> Index {
    Index::new(archived.saturating_add(INDEX_JUMP_DISTANCE))
}

/// A key and its value on the way into the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnedKvEntry {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub flags: u64,
    pub lock_index: u64,
    pub create_index: u64,
}

impl OwnedKvEntry {
    /// Copies an entry of the state.
    pub(super) fn of(entry: &Entry<'_>) -> OwnedKvEntry {
        OwnedKvEntry {
            key: entry.key.to_vec(),
            value: entry.value.to_vec(),
            flags: entry.flags,
            lock_index: entry.lock_index,
            create_index: entry.create_index.get(),
        }
    }

    /// Raises the lock index above every one that a client has seen. A lock index is never higher than the index of the log entry that set
    /// it, in this cluster or in the archive's, and the log is beyond both.
    fn raise_lock_index(self, reached: Index) -> OwnedKvEntry {
        let lock_index = if self.lock_index == 0 { 0 } else { self.lock_index.max(reached.get()) };
        OwnedKvEntry { lock_index, ..self }
    }

    /// Returns the form that is written to the log.
    pub(super) fn as_staged(&self) -> StagedEntry<'_> {
        StagedEntry {
            key: &self.key,
            value: &self.value,
            flags: self.flags,
            create_index: self.create_index,
            lock_index: self.lock_index,
        }
    }
}

/// The cluster and index of an archive. Clients have seen indexes there, and may come back with them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArchiveOrigin {
    /// `None` if the archive does not name its cluster.
    pub cluster_id: Option<[u8; 16]>,
    pub index: u64,
}

impl ArchiveOrigin {
    /// Returns the index that the log must reach before this archive is restored into the cluster `ours`. For an archive of this cluster,
    /// or one that names no cluster, that is the archive's own index: the log is already beyond every index that its clients have seen. For
    /// another cluster it is much higher, because its clients may have seen indexes from long after the archive was made.
    pub(super) fn required_log_index(&self, ours: [u8; 16]) -> Result<Index, RestoreError> {
        if self.index > INDEX_MAX {
            let why = format!("the archive has the index {}, which no log reaches, so it is damaged", self.index);
            return Err(RestoreError::Refused { why });
        }
        Ok(match self.cluster_id {
            Some(other) if other != ours => first_index_after_jump(self.index),
            Some(_) | None => Index::new(self.index),
        })
    }
}

/// The reason why a step of a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("the log cannot continue after the indexes of the archive: {why}")]
    AdvanceLogIndex { why: String },
    #[error("too few servers have space for the restore; {advice}")]
    TooLittleSpace { advice: String },
    #[error("the restore was aborted on request")]
    Aborted,
    #[error("write a step of the restore")]
    Propose { source: ProposeError },
    #[error("{why}")]
    Refused { why: String },
    #[error("read the entries to restore: {why}")]
    ReadArchive { why: String },
    #[error("find the sessions that hold keys")]
    ReadLockHolders(#[from] ReadError),
}

/// A restore that has failed, with what it has changed until then.
#[derive(Debug)]
pub struct RestoreFailure {
    pub cause: RestoreError,
    pub changes: RestoreChanges,
}

impl RestoreFailure {
    /// Returns a failure that has changed nothing.
    pub fn before_any_change(cause: RestoreError) -> RestoreFailure {
        RestoreFailure { cause, changes: RestoreChanges::default() }
    }
}

/// The result of a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreOutcome {
    pub key_count: u64,
    /// The index of the log entry that replaced the content. It is the modify index of every key.
    pub index: Index,
}

/// The receiver of the entries was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiverDropped;

/// Collects entries into chunks for the log. It blocks, so it runs on a thread that may block.
#[derive(Debug)]
pub struct ChunkSender {
    sender: mpsc::Sender<Result<Vec<OwnedKvEntry>, String>>,
    chunk: Vec<OwnedKvEntry>,
    chunk_bytes: usize,
}

/// The receiving end: chunks of entries, or the error that ended them.
pub type ChunkReceiver = mpsc::Receiver<Result<Vec<OwnedKvEntry>, String>>;

impl ChunkSender {
    /// Returns a chunker and its receiving end.
    pub fn channel() -> (ChunkSender, ChunkReceiver) {
        let (sender, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
        (ChunkSender { sender, chunk: Vec::new(), chunk_bytes: 0 }, receiver)
    }

    pub fn put(&mut self, entry: OwnedKvEntry) -> Result<(), ReceiverDropped> {
        self.chunk_bytes += entry.key.len() + entry.value.len();
        self.chunk.push(entry);
        if self.chunk_bytes < STAGE_BYTES_MAX { Ok(()) } else { self.send() }
    }

    fn send(&mut self) -> Result<(), ReceiverDropped> {
        self.chunk_bytes = 0;
        self.sender.blocking_send(Ok(std::mem::take(&mut self.chunk))).map_err(|_| ReceiverDropped)
    }

    /// Sends the last chunk, or the error that ended the reading.
    pub fn finish(mut self, read: Result<(), String>) {
        let sent = match read {
            Ok(()) if self.chunk.is_empty() => Ok(()),
            Ok(()) => self.send(),
            Err(why) => self.sender.blocking_send(Err(why)).map_err(|_| ReceiverDropped),
        };
        match sent {
            // The receiver has already reported why it accepts no more.
            Ok(()) | Err(ReceiverDropped) => {}
        }
    }
}

/// Sends every entry of a restored state, except [`EphemeralKeys`].
pub fn send_entries(store: &Store, mut to: ChunkSender) {
    /// The walk also ends early when the receiver was dropped, which is not an error of the state.
    enum ScanError {
        State(StateError),
        ReceiverDropped,
    }
    impl From<StateError> for ScanError {
        fn from(error: StateError) -> ScanError {
            ScanError::State(error)
        }
    }
    let walked = store.view().map_err(ScanError::State).and_then(|view| {
        let ephemeral = EphemeralKeys::find_in(&view)?;
        view.kv_each(b"", |entry| {
            if ephemeral.contains(&entry) {
                return Ok(());
            }
            to.put(OwnedKvEntry::of(&entry)).map_err(|ReceiverDropped| ScanError::ReceiverDropped)
        })
    });
    match walked {
        Ok(()) => to.finish(Ok(())),
        Err(ScanError::State(error)) => to.finish(Err(chain(&error))),
        Err(ScanError::ReceiverDropped) => {}
    }
}

/// The signals that reach a running restore.
#[derive(Debug)]
pub struct RestoreSignals {
    /// Changes when a client asks to abort. The restore obeys until its keys are staged, because until then it has changed nothing.
    pub abort: watch::Receiver<()>,
    /// Cancelled when the node stops. The restore continues, but no longer waits for an outcome that it does not know.
    pub stop: CancellationToken,
}

impl RestoreSignals {
    fn check_not_aborted(&self) -> Result<(), RestoreError> {
        if self.abort.has_changed().unwrap_or(false) { Err(RestoreError::Aborted) } else { Ok(()) }
    }
}

/// Replaces all keys of the cluster with these entries, and changes nothing else. `entries` is their number.
pub async fn replace_all_keys(
    consensus: &Consensus,
    origin: ArchiveOrigin,
    entries: u64,
    chunks: ChunkReceiver,
    signals: RestoreSignals,
    audit_row: &SuccessRow,
) -> Result<RestoreOutcome, RestoreFailure> {
    let keys = StagedKeys::stage(consensus, origin, entries, chunks, signals).await?;
    keys.commit(RestoreChanges::default(), audit_row).await
}

/// The keys of a restore, staged beside the current ones. A majority is able to put them in place.
#[must_use = "the keys stay staged until they are committed or abandoned"]
pub struct StagedKeys<'c> {
    consensus: &'c Consensus,
    id: [u8; 16],
    entries: u64,
    /// The log index of the last step of the staging.
    staged_index: Index,
    signals: RestoreSignals,
}

impl<'c> StagedKeys<'c> {
    /// Stages these entries. `entries` is their number. No client meets an index again that it has seen in this cluster or in the
    /// archive's.
    pub async fn stage(
        consensus: &'c Consensus,
        origin: ArchiveOrigin,
        entries: u64,
        chunks: ChunkReceiver,
        signals: RestoreSignals,
    ) -> Result<StagedKeys<'c>, RestoreFailure> {
        let id = *uuid::Uuid::new_v4().as_bytes();
        let mut keys = StagedKeys { consensus, id, entries, staged_index: Index::ZERO, signals };
        keys.continue_log_after(origin).await.map_err(RestoreFailure::before_any_change)?;
        let mut abort = keys.signals.abort.clone();
        let staged = tokio::select! {
            biased;
            Ok(()) = abort.changed() => Err(RestoreError::Aborted),
            staged = keys.stage_and_check(chunks) => staged,
        };
        match staged {
            Ok(staged_index) => Ok(StagedKeys { staged_index, ..keys }),
            Err(cause) => Err(keys.abandon(cause, RestoreChanges::default()).await),
        }
    }

    /// Does other work of the restore, and shows the leader meanwhile that the restore is alive.
    pub async fn keep_alive_during<T>(&self, work: impl Future<Output = T>) -> T {
        let keep_alive = async {
            loop {
                sleep(KEEP_ALIVE_INTERVAL).await;
                // The work or the commit reports the cause of a failure.
                drop(self.propose_empty_step().await);
            }
        };
        tokio::select! {
            done = work => done,
            never = keep_alive => never,
        }
    }

    /// Puts the staged entries in place. `changes`: what the restore has changed since they were staged.
    pub async fn commit(
        self,
        mut changes: RestoreChanges,
        audit_row: &SuccessRow,
    ) -> Result<RestoreOutcome, RestoreFailure> {
        match self.switch_keys(&mut changes, audit_row).await {
            Ok(index) => {
                let message_id = events::RESTORED;
                let entries = self.entries;
                tracing::info!(
                    message_id,
                    entries,
                    index = index.get(),
                    "the state was replaced by that of an archive"
                );
                Ok(RestoreOutcome { key_count: entries, index })
            }
            Err(cause) => Err(self.abandon(cause, changes).await),
        }
    }

    /// Gives up the staged entries after a failure.
    pub async fn abandon(self, cause: RestoreError, mut changes: RestoreChanges) -> RestoreFailure {
        match propose_step(self.consensus, &Restore::Abort { id: self.id }).await {
            // The entries were still staged, so a commit without a response has had no effect, and will have none.
            Ok(_) => changes.end(RestorePart::Keys, false),
            // The restore has not begun, or has already ended.
            Err(RestoreError::Refused { .. }) => {}
            Err(error) => tracing::warn!(error = chain(&error), "the staged keys stay until the leader deletes them"),
        }
        if changes.may_have_replaced_keys() {
            tracing::warn!(error = chain(&cause), %changes, "the outcome of the restore is unknown");
        } else {
            tracing::warn!(error = chain(&cause), %changes, "the restore failed");
        }
        RestoreFailure { cause, changes }
    }

    /// Continues the log beyond the archive's. This changes the voters, so an abort does not interrupt it.
    async fn continue_log_after(&self, origin: ArchiveOrigin) -> Result<(), RestoreError> {
        self.signals.check_not_aborted()?;
        let required_index = origin.required_log_index(self.consensus.identity().cluster_id)?;
        if self.consensus.watches().applied_index() < required_index {
            // This step is refused, but its entry has a time. So the archived log proves the state of every time before the restore.
            drop(propose_step(self.consensus, &Restore::Stage { id: self.id, entries: Vec::new() }).await);
        }
        // The log jumps twice as far as needed, so that the next archive from the same cluster needs no jump if it is not much newer.
        let advanced =
            raft::ensure_log_beyond(self.consensus, required_index, first_index_after_jump(required_index.get())).await;
        advanced.map_err(|error| RestoreError::AdvanceLogIndex { why: chain(&error) })
    }

    /// Begins to stage, as soon as no key of an earlier restore is left. Returns the index that the log has reached.
    async fn begin(&mut self) -> Result<Index, RestoreError> {
        let mut attempt = 1;
        loop {
            match propose_step(self.consensus, &Restore::Begin { id: self.id }).await {
                Ok((0, reached)) => {
                    tracing::info!(entries = self.entries, "the restore stages the keys");
                    return Ok(reached);
                }
                Ok((_earlier_keys, _)) => attempt = 1,
                Err(error) if self.should_repeat(&error, attempt) => {
                    attempt += 1;
                    // The unconfirmed step may still arrive. With the same id, it could make this restore look unfinished after its commit.
                    self.id = *uuid::Uuid::new_v4().as_bytes();
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Stages all entries, and checks that their commit is possible. Returns the index of the last step.
    async fn stage_and_check(&mut self, mut chunks: ChunkReceiver) -> Result<Index, RestoreError> {
        let entries = self.entries;
        let reached = self.begin().await?;
        let steps = stream::poll_fn(move |cx| chunks.poll_recv(cx))
            .map(|chunk| self.stage_chunk(chunk, reached))
            .buffered(CHUNKS_IN_FLIGHT_MAX);
        // Each step returns the total that is staged so far. Chunks may overtake each other, so the largest total counts.
        let staged = steps.try_fold(0, |staged, total| std::future::ready(Ok(total.max(staged)))).await?;
        if staged != entries {
            return Err(RestoreError::Refused { why: format!("{staged} entries are staged instead of {entries}") });
        }
        self.propose_empty_step().await
    }

    /// Returns the number of all entries that are staged now. `reached`: the index of the log when the staging began.
    async fn stage_chunk(&self, chunk: Result<Vec<OwnedKvEntry>, String>, reached: Index) -> Result<u64, RestoreError> {
        let chunk = chunk.map_err(|why| RestoreError::ReadArchive { why })?;
        let chunk: Vec<OwnedKvEntry> = chunk.into_iter().map(|entry| entry.raise_lock_index(reached)).collect();
        let entries = chunk.iter().map(OwnedKvEntry::as_staged).collect();
        let (total, _) = self.propose_staging(entries).await?;
        Ok(total)
    }

    /// This step is refused whenever the commit would be: the leader has lost its reserve, or another restore has begun.
    async fn propose_empty_step(&self) -> Result<Index, RestoreError> {
        let (_, index) = self.propose_staging(Vec::new()).await?;
        Ok(index)
    }

    /// Stages entries, and repeats that without a confirmation. A key that is staged twice only replaces itself, and a step that arrives after
    /// the commit is refused.
    async fn propose_staging(&self, entries: Vec<StagedEntry<'_>>) -> Result<(u64, Index), RestoreError> {
        let step = Restore::Stage { id: self.id, entries };
        let mut attempt = 1;
        loop {
            match propose_step(self.consensus, &step).await {
                Err(error) if self.should_repeat(&error, attempt) => attempt += 1,
                result => return result,
            }
        }
    }

    /// Decides whether a step of the staging is proposed again after this attempt, and logs that.
    fn should_repeat(&self, error: &RestoreError, attempt: u32) -> bool {
        let RestoreError::Propose { source: ProposeError::NotCommitted(cause) } = error else { return false };
        let is_unconfirmed = matches!(cause, NotCommitted::OutcomeUnknown { .. } | NotCommitted::NoLeader { .. });
        if !is_unconfirmed || attempt >= STAGING_ATTEMPTS_MAX || self.signals.stop.is_cancelled() {
            return false;
        }
        tracing::warn!(attempt, "a step of the restore is not confirmed, and is repeated");
        true
    }

    /// Replaces the keys with the staged ones, and ends the sessions that hold keys. Returns the index of the commit.
    async fn switch_keys(&self, changes: &mut RestoreChanges, audit_row: &SuccessRow) -> Result<Index, RestoreError> {
        let StagedKeys { consensus, id, entries, .. } = *self;
        // Since version 8, the commit itself finds these sessions.
        let needs_holders = consensus.state().cluster_clock().cluster_version() < VERSION_OF_SAFE_DEFAULTS;
        let ending = if needs_holders { read_lock_holders(consensus).await? } else { Vec::new() };
        if !ending.is_empty() {
            changes.begin(RestorePart::LockHolders);
        }
        changes.begin(RestorePart::Keys);
        let commit = Restore::AuditedCommit { id, entries, event: audit_row.to_state_event() };
        let proposed = if ending.is_empty() {
            propose_step(consensus, &commit).await
        } else {
            propose_step(consensus, &EndSessionsAndRestore { session_ids: &ending, step: &commit }).await
        };
        let error = match proposed {
            Ok((_, index)) => return Ok(index),
            Err(error) => error,
        };
        match self.outcome_after(&error).await {
            CommitOutcome::Committed(index) => Ok(index),
            CommitOutcome::Discarded => {
                changes.end(RestorePart::Keys, false);
                Err(error)
            }
            CommitOutcome::Unknown => Err(error),
        }
    }

    /// Finds out what became of a commit that has ended with this error.
    async fn outcome_after(&self, error: &RestoreError) -> CommitOutcome {
        if !is_outcome_unknown(error) {
            return CommitOutcome::Discarded;
        }
        let commit = UnconfirmedCommit { id: self.id, confirmed_index: self.staged_index };
        Box::pin(commit.settle(self.consensus, &self.signals.stop)).await
    }
}

fn is_outcome_unknown(error: &RestoreError) -> bool {
    let RestoreError::Propose { source } = error else { return false };
    matches!(source, ProposeError::NotCommitted(NotCommitted::OutcomeUnknown { .. }) | ProposeError::NotApplied(_))
}

/// Executes one step of the restore. Returns the number of entries after it, and its log index.
async fn propose_step<P: Proposal<Outcome = u64>>(
    consensus: &Consensus,
    step: &P,
) -> Result<(u64, Index), RestoreError> {
    let started = Instant::now();
    loop {
        match consensus.propose(step).await {
            Ok(committed) => return Ok((committed.outcome, committed.index)),
            Err(ProposeError::NotApplied(NotApplied::Refused(why))) => return Err(RestoreError::Refused { why }),
            Err(ProposeError::NotCommitted(NotCommitted::Busy { retry_after_s, .. }))
                if started.elapsed() < BUSY_WAIT_MAX =>
            {
                sleep(Duration::from_secs(retry_after_s.into())).await;
            }
            Err(source) => return Err(RestoreError::Propose { source }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minimum_log_index_depends_on_the_origin_of_the_archive() {
        let origin = |cluster_id| ArchiveOrigin { cluster_id, index: 70 };
        assert_eq!(origin(Some([1; 16])).required_log_index([1; 16]).unwrap(), Index::new(70));
        assert_eq!(origin(None).required_log_index([1; 16]).unwrap(), Index::new(70));
        assert_eq!(origin(Some([2; 16])).required_log_index([1; 16]).unwrap(), first_index_after_jump(70));
    }
}
