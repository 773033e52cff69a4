//! Implements openraft's state machine: it applies committed entries, answers their callers, and builds and installs snapshots.
//!
//! A single thread applies entries, see [`apply`].
//!
//! If a write has changed only keys, its response is sent before the transaction is committed, and later reads of this
//! node wait for the commit; stale ones for at most 100 ms. While many clients write keys, the transaction also takes
//! the next entries, for at most 20 ms and only until a read waits. The state is written with system calls, because the
//! kernel ends a process that changes a mapped page without space on the disk.

mod apply;
mod install;
mod jobs;

use super::check_point::{CheckPointDigester, IndexedDigest};
use super::cluster_clock::ClusterClock;
use super::cluster_facts::{AclEnforcement, ClusterFactsCache};
use super::codec;
use super::commit_times::EntryTimes;
use super::env::{self, FileSpaceUsage};
use super::generation::{GenerationError, GenerationManager, StateGeneration};
use super::newer_version::newer_version_reason;
use super::session_expiry::SessionExpiryTracker;
use super::snapshot::{SnapshotDir, SnapshotError, VerifiedSnapshot};
use super::snapshot_file::SnapshotFile;
use crate::metrics::{SnapshotOp, StorageMetrics};
use crate::raft_types::{LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::systemd::{ProgressCounters, WatchedThread};
use crate::watch::Watches;
use arc_swap::ArcSwap;
use futures_util::{Stream, StreamExt};
use jobs::JobSender;
use konsul_api::number::to_u64;
use konsul_api::sync::lock;
use konsul_api::time::millis;
use konsul_state::{Reader, StateError, View};
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use std::error::Error;
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant, SystemTime};

/// Upper bounds of one job, because a client that waits for the next index waits for all of it.
const BATCH_ENTRIES_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Pause before a snapshot that did not fit the disk is written or installed again.
const FULL_DISK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state of this node. Any thread may read it; only the apply thread writes it.
pub struct StateStore {
    current: ArcSwap<StateGeneration>,
    generations: GenerationManager,
    snapshots: SnapshotDir,
    newest_snapshot: Mutex<Option<VerifiedSnapshot>>,
    watches: Watches,
    metrics: StorageMetrics,
    digester: CheckPointDigester,
    /// The error about data that only a newer version understands, if there was one.
    newer_version_error: OnceLock<String>,
    /// The times at which entries were applied.
    apply_times: EntryTimes,
    cluster_facts: ClusterFactsCache,
    session_expiry: SessionExpiryTracker,
    /// The progress counters of the apply thread.
    apply_progress: Arc<ProgressCounters>,
}

/// openraft's handle to the state. Clones refer to the same state.
#[derive(Clone)]
pub struct StateMachine {
    store: Arc<StateStore>,
    jobs: JobSender,
}

/// Builds one snapshot from one view of the state.
pub struct SnapshotBuilder {
    store: Arc<StateStore>,
    /// A read transaction may move between threads but must not be shared, and openraft shares builders.
    view: Mutex<Option<Result<View, StateError>>>,
}

impl StateStore {
    pub(super) fn new(
        current: StateGeneration,
        generations: GenerationManager,
        snapshots: SnapshotDir,
        newest: Option<VerifiedSnapshot>,
        watches: Watches,
        digester: CheckPointDigester,
        metrics: StorageMetrics,
    ) -> StateStore {
        StateStore {
            current: ArcSwap::from_pointee(current),
            generations,
            snapshots,
            newest_snapshot: Mutex::new(newest),
            watches,
            metrics,
            digester,
            newer_version_error: OnceLock::new(),
            apply_times: EntryTimes::default(),
            cluster_facts: ClusterFactsCache::unloaded(),
            session_expiry: SessionExpiryTracker::start(),
            apply_progress: ProgressCounters::new("apply"),
        }
    }

    /// Whether clients need permissions, as of the last applied entry. Reads only a cached value.
    pub fn acl_enforcement(&self) -> AclEnforcement {
        self.cluster_facts.acl_enforcement()
    }

    pub(super) fn reload_cluster_facts(&self, view: &View) -> Result<(), StateError> {
        self.cluster_facts.load_from_view(view)
    }

    /// Returns a consistent view of the current state.
    pub fn view(&self) -> Result<View, StateError> {
        self.current.load().store().view()
    }

    /// Whether the node with this id is in the applied membership.
    pub fn has_member(&self, id: u64) -> Result<bool, StateError> {
        let (_, membership) = position_of(&self.view()?)?;
        Ok(membership.nodes().any(|(member, _)| *member == id))
    }

    /// Returns the clock that assigns times to commands.
    pub fn cluster_clock(&self) -> &ClusterClock {
        &self.cluster_facts.clock
    }

    /// Returns the expiry times of sessions, which are kept while this node leads.
    pub fn session_expiry(&self) -> &SessionExpiryTracker {
        &self.session_expiry
    }

    /// Returns the watches, which wake clients that wait for changes of this state.
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    /// Returns the directory of the snapshots, which also receives those of other nodes.
    pub fn snapshots(&self) -> &SnapshotDir {
        &self.snapshots
    }

    /// Returns the newest snapshot, if there is one.
    pub fn newest_snapshot(&self) -> Option<VerifiedSnapshot> {
        lock(&self.newest_snapshot).clone()
    }

    /// Returns the period in which this entry was applied, if it is known.
    pub fn apply_period_of(&self, index: u64) -> Option<(SystemTime, SystemTime)> {
        self.apply_times.period_of(index)
    }

    /// Returns how much of the file is in use.
    pub fn file_use(&self) -> Result<FileSpaceUsage, StateError> {
        let current = self.current.load();
        let pages = current.store().view()?.pages_in_use()?;
        Ok(env::file_use(current.store().env(), pages))
    }

    /// Adapts the read-ahead of the kernel to the current sizes of the state and the memory.
    pub fn adapt_read_ahead(&self) {
        self.current.load().adapt_read_ahead();
    }

    /// Returns the size at which the node stops accepting writes that add data.
    pub fn bytes_max(&self) -> u64 {
        to_u64(self.generations.bytes_max())
    }

    /// Returns the highest number of concurrent views so far.
    pub fn peak_readers(&self) -> u64 {
        u64::from(self.current.load().store().env().info().number_of_readers)
    }

    /// Returns whether committed entries or a snapshot wait for space on the disk of the state.
    pub fn waits_for_space(&self) -> bool {
        self.generations.full_disk_retrier().waits_for_space()
    }

    /// Returns the digest at the newest check point that this node has applied since its start.
    pub fn newest_digest(&self) -> Option<IndexedDigest> {
        self.digester.newest()
    }

    /// Returns the error about data that only a newer version understands, if there was one. Nothing is wrong with the data then.
    pub fn newer_version_error(&self) -> Option<&str> {
        self.newer_version_error.get().map(String::as_str)
    }

    /// Returns the reason why this state must no longer be used, if there is one. The node must stop, and rebuilds the state at its next
    /// start.
    pub fn distrust_reason(&self) -> Option<&str> {
        self.generations.distrust_if_damaged(&self.current.load());
        self.generations.distrust_reason()
    }

    /// Syncs the environment and returns I/O errors. After such an error the state is no longer trusted.
    pub fn sync(&self) -> Result<(), GenerationError> {
        self.generations.sync(&self.current.load())
    }

    /// Syncs the state after the last apply, so that it survives a stop of the machine.
    pub fn close(&self) -> Result<(), GenerationError> {
        self.generations.close(&self.current.load())
    }

    /// Sets the snapshot that is offered to followers and named in the log's metadata.
    pub(super) fn set_newest_snapshot(&self, newest: VerifiedSnapshot) {
        let index = |verified: &VerifiedSnapshot| verified.meta.last_log_id.map(|id| id.index);
        let mut known = lock(&self.newest_snapshot);
        // A snapshot that took long to build may be finished after a newer one was received.
        if known.as_ref().is_none_or(|known| index(known) <= index(&newest)) {
            *known = Some(newest);
        }
    }

    pub(super) fn applied_position(&self) -> Result<(Option<LogId>, StoredMembership), StateError> {
        position_of(&self.view()?)
    }

    /// Records the error if it only means that a newer version is needed.
    fn record_version_error(&self, error: &(dyn Error + 'static)) {
        if let Some(what) = newer_version_reason(error) {
            self.newer_version_error.get_or_init(|| what);
        }
    }

    /// Writes a snapshot of this view.
    fn build_snapshot(&self, view: View) -> Result<VerifiedSnapshot, SnapshotError> {
        let started = Instant::now();
        let (last_log_id, last_membership) = position_of(&view)?;
        let meta = SnapshotMeta { last_log_id, last_membership };
        let written = self.snapshots.write(&meta, &view);
        self.metrics.snapshots.record_operation(SnapshotOp::Build, written.is_ok(), started.elapsed());
        let verified = written?;
        drop(view);
        self.snapshots.prune()?;
        tracing::info!(
            index = meta.last_log_id.map(|id| id.index),
            records = verified.record_count,
            bytes = verified.file.len,
            took_ms = millis(started.elapsed()),
            "snapshot built"
        );
        self.set_newest_snapshot(verified.clone());
        Ok(verified)
    }
}

impl StateMachine {
    /// Starts the apply thread; it ends when the last handle is dropped.
    pub(super) fn start(store: Arc<StateStore>) -> io::Result<StateMachine> {
        let applier = Arc::clone(&store);
        let jobs = JobSender::start(Arc::clone(&store.apply_progress), move |jobs| applier.run_apply_loop(jobs))?;
        store.watches.set_apply_thread(jobs.thread().clone());
        Ok(StateMachine { store, jobs })
    }

    /// Returns the state that this handle refers to.
    pub fn store(&self) -> &Arc<StateStore> {
        &self.store
    }

    /// Returns a handle with which the supervisor checks that the apply thread makes progress.
    pub fn watched_thread(&self) -> WatchedThread {
        self.jobs.watched_thread()
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        self.store.applied_position().map_err(io::Error::other)
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut run = Vec::new();
        let mut bytes = 0;
        while let Some(next) = entries.next().await {
            let next = next?;
            bytes += super::log::memory_bytes(&next.0);
            run.push(next);
            if run.len() >= BATCH_ENTRIES_MAX || bytes >= BATCH_BYTES_MAX {
                self.jobs.apply(std::mem::take(&mut run)).await?;
                bytes = 0;
            }
        }
        if run.is_empty() { Ok(()) } else { self.jobs.apply(run).await }
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<SnapshotBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // If this fails, the node stops, and the view has the last state that was committed.
        drop(self.jobs.until_committed().await);
        // The view is taken now, and entries are applied further while the file is written.
        SnapshotBuilder { store: Arc::clone(&self.store), view: Mutex::new(Some(self.store.view())) }
    }

    /// Waits while the disk is full, because openraft would stop the node after an error here.
    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        self.jobs.until_committed().await?;
        let store = Arc::clone(&self.store);
        let meta = meta.clone();
        let verified = run_blocking(move || store.verify_and_publish(&meta, snapshot)).await?;
        loop {
            let store = Arc::clone(&self.store);
            let verified = verified.clone();
            if run_blocking(move || store.install_if_space(verified)).await? {
                return Ok(());
            }
            tokio::time::sleep(FULL_DISK_RETRY_DELAY).await;
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<CurrentSnapshot>, io::Error> {
        Ok(self.store.newest_snapshot().map(|v| Snapshot { meta: v.meta, snapshot: v.file }))
    }
}

type CurrentSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotFile>;

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    /// Waits while the disk is full, because openraft would stop the node after an error here.
    async fn build_snapshot(&mut self) -> Result<CurrentSnapshot, io::Error> {
        let mut view = self.view.get_mut().expect("nothing panics while it holds the lock").take();
        let verified = loop {
            let store = Arc::clone(&self.store);
            // Only the first attempt has the prepared view. A retry opens a new one.
            let taken = view.take();
            let built = run_blocking(move || {
                let view = taken.unwrap_or_else(|| store.view()).map_err(io::Error::other)?;
                Ok(store.build_snapshot(view))
            });
            match built.await? {
                Ok(verified) => break verified,
                Err(error) if error.is_disk_unwritable() => {
                    self.store.snapshots.record_disk_full(&error);
                    tokio::time::sleep(FULL_DISK_RETRY_DELAY).await;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        };
        Ok(Snapshot { meta: verified.meta, snapshot: verified.file })
    }
}

/// Returns the position of a view in the log, and the membership there.
pub fn position_of(view: &View) -> Result<(Option<LogId>, StoredMembership), StateError> {
    let Some((log_id, membership)) = view.raft_position()? else { return Ok((None, StoredMembership::default())) };
    let damaged = |source| StateError::DamagedRecord { table: "sm", source };
    let log_id = codec::read_log_id(&mut Reader::new(log_id)).map_err(damaged)?;
    let membership = if membership.is_empty() {
        StoredMembership::default()
    } else {
        codec::read_stored_membership(&mut Reader::new(membership)).map_err(damaged)?
    };
    Ok((Some(log_id), membership))
}

/// Runs file operations outside the runtime's own threads.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::other("the storage work was cancelled")),
    }
}
