//! Opens the storage before any port is bound: verifies the data, and decides whether to trust or rebuild the state.
//!
//! The Raft log is durable. It is read completely, and the checksum of every record is verified. The state is used if it can be trusted
//! (see `generation`). Otherwise it begins empty, and openraft fills it from the newest verified snapshot and the log. A follower that is
//! far behind is updated in the same way, so this path is exercised regularly.
//!
//! A torn batch at the end of the log was never acknowledged, and is discarded. Any other damage means that the node may have forgotten a
//! vote. The node then asks the leader to commit an entry using only the other voters, which proves that a majority has the data.
//! Afterwards the node moves its files to `damaged-*`, and joins under a new id.

use super::check_point::CheckPointDigester;
use super::env::EnvOptions;
use super::fence::{FENCE_FILE, Fence};
use super::generation::{DistrustReason, GenerationManager, StateGeneration, disown_state, is_damage};
use super::identity::Identity;
use super::log::{self, LogConfig, LogStore, OpenedLog};
use super::open_error::{OpenError, file_error};
use super::snapshot::{self, SnapshotDir, SnapshotError, VerifiedSnapshot};
use super::state_machine::{StateMachine, StateStore, position_of};
use crate::durable;
use crate::metrics::StorageMetrics;
use crate::raft_types::{LogId, SnapshotMeta};
use crate::telemetry::{chain, events};
use crate::watch::Watches;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A change can end all blocking queries at once, and each large list keeps a view until it is sent. A slot takes 64 bytes once it is used.
const READERS_MAX: u32 = 128 << 10;

/// The directory of the state in the data directory.
pub(super) const STATE_DIR: &str = "state";

/// The locations and limits of the storage.
#[derive(Debug, Clone)]
pub struct StorageConfig {
    /// The directory of the log, the snapshots, the state and the identity.
    pub data_dir: PathBuf,
    /// Upper bound of each environment.
    pub map_bytes_max: usize,
    /// Bytes of the log that are written ahead of use, which is the size of two segments.
    pub prezero_bytes: u64,
    /// Upper bound of the newest log entries kept in memory.
    pub tail_bytes_max: usize,
    /// Upper bound of the entries in one replication message, in bytes.
    pub payload_bytes_max: usize,
    /// Descriptors of the state's directory that an earlier process of this node opened and the service manager kept open.
    pub held_state_dir_fds: Vec<Arc<OwnedFd>>,
}

/// The findings of a start, for the journal, the metrics and the health report.
#[derive(Debug, Clone, Default)]
pub struct StartupReport {
    /// The number of log entries that were checked.
    pub verified_log_entries: u64,
    /// The reason why the state was rebuilt, if it was.
    pub rebuild_reason: Option<String>,
    /// Damaged snapshots that were set aside.
    pub damaged_snapshots: Vec<String>,
}

/// The opened storage of one node.
pub struct Storage {
    pub log: LogStore,
    pub state: StateMachine,
    pub identity: Option<Identity>,
    pub startup_report: StartupReport,
    pub fence: Fence,
    /// The directory of the state, if no descriptor of it was kept open.
    state_dir_for_fd_store: Option<PathBuf>,
    /// Held while the process lives, because two daemons with one directory would destroy it.
    _lock: File,
}

impl Storage {
    /// Opens everything below `config.data_dir`, and creates it if it is new. A state that cannot be trusted is replaced by an empty one,
    /// which is later rebuilt from the newest snapshot and the log.
    pub fn open(config: &StorageConfig, watches: Watches, metrics: &StorageMetrics) -> Result<Storage, OpenError> {
        durable::create_dir_all(&config.data_dir)
            .map_err(|error| file_error("make directory", &config.data_dir)(io::Error::other(error)))?;
        let lock = lock_data_dir(&config.data_dir)?;
        let mut startup_report = StartupReport::default();
        let log = log::open(config.log_config(), metrics.clone())?;
        startup_report.verified_log_entries = log.verified_entries;

        let snapshots = SnapshotDir::open(config.data_dir.join("snap"));
        let snapshots = snapshots.map_err(|source| OpenError::Snapshots { source })?;
        check_snapshots_fit_log(&snapshots, &log)?;
        let options =
            EnvOptions { map_bytes_max: config.map_bytes_max, readers_max: READERS_MAX, syncs_each_commit: false };
        let state_failed = |source| OpenError::State { source };
        let generations = GenerationManager::new(config.state_dir(), options).map_err(state_failed)?;
        discard_state_if_kept_elsewhere(config).map_err(file_error("discard the state in", &config.data_dir))?;
        let generations = generations.with_held_fds(config.held_state_dir_fds.clone());
        let state_dir_for_fd_store = (!generations.is_held_open().map_err(state_failed)?).then(|| config.state_dir());
        let opened =
            generations.full_disk_retrier().retry_startup_step(|| generations.open(metrics)).map_err(state_failed)?;

        let (generation, newest) = match opened.and_then(|generation| check_position(generation, &log)) {
            // The state is complete, so the snapshots are verified later and do not delay the start.
            Ok(generation) => (generation, peek_snapshot(&snapshots)?),
            Err(why) => {
                let newest = verified_snapshot(&snapshots, &mut startup_report, metrics)?;
                check_no_gap(config, &log.last_purged, newest.as_ref())?;
                let looks_new = why == DistrustReason::Absent && log.last_purged.is_none() && newest.is_none();
                if !looks_new {
                    startup_report.rebuild_reason = Some(describe_distrust(&why));
                }
                generations.remove_others(None).map_err(state_failed)?;
                let create_empty = || generations.sync_and_activate(generations.create_empty(None)?);
                let empty = generations.full_disk_retrier().retry_startup_step(create_empty).map_err(state_failed)?;
                (empty, newest)
            }
        };
        let check_points = CheckPointDigester::start();
        let check_points = check_points.map_err(file_error("start the digest thread of", &config.data_dir))?;
        let state = StateStore::new(generation, generations, snapshots, newest, watches, check_points, metrics.clone());
        state
            .view()
            .and_then(|view| state.reload_cluster_facts(&view))
            .map_err(|source| OpenError::ReadAppliedPosition { source })?;
        snapshot_if_ahead_of_log(&state, log.last)?;
        let state =
            StateMachine::start(Arc::new(state)).map_err(file_error("start the apply thread of", &config.data_dir))?;
        let identity = log.identity;
        let fence = Fence::open(&config.data_dir).map_err(file_error("look for a fence in", &config.data_dir))?;
        Ok(Storage { log: log.store, state, identity, startup_report, fence, state_dir_for_fd_store, _lock: lock })
    }

    /// Verifies the snapshot that is offered to followers, and sets damaged ones aside. Returns `false` if a new one has to be built. Until
    /// then the lost snapshot is still offered, although its transfer fails. The reason is that the log may not continue an older one, and
    /// that openraft stops if there is none.
    pub fn check_snapshots(state: &StateStore, metrics: &StorageMetrics) -> Result<bool, SnapshotError> {
        let offered_position = state.newest_snapshot().map(|offered| offered.meta.last_log_id);
        let mut is_intact = true;
        let found = state.snapshots().newest_intact(None, |error| {
            tracing::error!(message_id = events::SNAPSHOT_DAMAGED, %error, "a damaged snapshot was moved aside; a new one is built");
            metrics.snapshot_damaged.inc();
            is_intact = false;
        })?;
        let found_position = found.as_ref().map(|found| found.meta.last_log_id);
        // After a start, the checksum of the offered snapshot is unknown, so the verified one takes its place. A newer file is not offered,
        // because it is still being built or installed.
        if let Some(found) = found
            && found_position == offered_position
        {
            state.set_newest_snapshot(found);
        }
        Ok(is_intact && found_position >= offered_position)
    }

    /// Opens the directory of the state, so that the descriptor can be kept for the next process. Returns `None` if one is kept already.
    /// While the descriptor is open, the file system stays mounted.
    pub fn open_state_dir_for_fd_store(&self) -> Option<io::Result<OwnedFd>> {
        self.state_dir_for_fd_store.as_ref().map(|dir| File::open(dir).map(OwnedFd::from))
    }

    /// Whether nothing was ever written to the log.
    pub fn is_empty(&self) -> bool {
        self.log.is_empty()
    }

    /// Whether an earlier node has left its state or a snapshot, but not its log. A state that is ahead of the log is in a snapshot by now.
    pub fn has_data_without_log(&self) -> bool {
        self.identity.is_none() && self.state.store().newest_snapshot().is_some()
    }

    /// Moves all data of this node except its configuration aside, so that the node may join again under another id.
    pub fn quarantine(config: &StorageConfig, name: &str) -> Result<PathBuf, OpenError> {
        let aside = config.data_dir.join(name);
        durable::ensure_private_dir(&aside).map_err(file_error("make directory", &aside))?;
        let state = &config.state_dir();
        if state.exists() {
            remove_contents(state).map_err(file_error("empty", state))?;
        }
        // The state and the snapshots go before the log, because a node does not start with them alone.
        for part in ["snap", "raft", FENCE_FILE] {
            let from = config.data_dir.join(part);
            if from.exists() {
                std::fs::rename(&from, aside.join(part)).map_err(file_error("move aside", &from))?;
            }
        }
        let synced = durable::sync_dir(&config.data_dir);
        synced.map_err(|error| file_error("sync", &config.data_dir)(io::Error::other(error)))?;
        Ok(aside)
    }

    /// Writes the identity of this node, once.
    pub async fn become_member(&mut self, identity: Identity) -> io::Result<()> {
        self.log.put_identity(&identity).await?;
        self.identity = Some(identity);
        Ok(())
    }
}

impl StorageConfig {
    /// Returns the directory of the state, which can be rebuilt from the snapshot and the log.
    pub fn state_dir(&self) -> PathBuf {
        self.data_dir.join(STATE_DIR)
    }

    fn log_config(&self) -> LogConfig {
        LogConfig {
            path: self.data_dir.join("raft"),
            prealloc_bytes: self.prezero_bytes,
            tail_bytes_max: self.tail_bytes_max,
            payload_bytes_max: self.payload_bytes_max,
        }
    }
}

/// Empties a directory, which may be a mount point. A directory that the file system keeps for itself stays.
fn remove_contents(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            std::fs::remove_file(entry.path())?;
        } else if entry.file_name() != "lost+found" {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

pub(super) fn lock_data_dir(data_dir: &Path) -> Result<File, OpenError> {
    let path = data_dir.join("LOCK");
    // Other users must not be able to open the file: a process that can open it can also lock it, which would keep this node from starting.
    let opened = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    let file = opened.map_err(file_error("open", &path))?;
    durable::restrict_mode(&path, 0o600).map_err(file_error("restrict", &path))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::DataDirInUse { path: data_dir.to_owned() }),
        Err(e) => Err(file_error("lock", &path)(e.into())),
    }
}

/// Discards the state in the data directory if 1.1.0 used one elsewhere, which it marked with a file. A state that is here nevertheless is
/// older, and may even belong to another log. Without the file, 1.1.0 in turn discards its own state after a rollback.
fn discard_state_if_kept_elsewhere(config: &StorageConfig) -> io::Result<()> {
    let mark = config.data_dir.join("state-id");
    if mark.try_exists()? {
        disown_state(&config.state_dir())?;
        durable::remove(&mark).map_err(io::Error::other)?;
    }
    Ok(())
}

fn describe_distrust(why: &DistrustReason) -> String {
    match why {
        DistrustReason::Absent => "no usable state exists".to_owned(),
        DistrustReason::UncleanShutdown => {
            "the host stopped, the file system was mounted again, or the files were copied, without a clean \
                              shutdown"
                .to_owned()
        }
        DistrustReason::NewerThanLog => "the log was replaced by an older copy".to_owned(),
        DistrustReason::Damaged(why) => format!("it is damaged: {why}"),
    }
}

/// Returns whether data that ends with this entry cannot have come from this log. A member saves its vote for a term before it accepts
/// anything of that term, so no crash leads to this. An older copy of the log does, because each election or recovery begins a new term.
fn is_newer_than_log(last: Option<LogId>, log: &OpenedLog) -> bool {
    let voted_term = log.store.vote().map_or(0, |vote| vote.leader_id.term);
    // Without a log, that data may be the last copy.
    log.identity.is_some() && last.is_some_and(|last| last.committed_leader_id().term > voted_term)
}

/// Fails if a snapshot is newer than the log. The node would take it for the progress of this log, and apply nothing any more.
fn check_snapshots_fit_log(snapshots: &SnapshotDir, log: &OpenedLog) -> Result<(), OpenError> {
    for path in snapshots.list().map_err(|source| OpenError::Snapshots { source })? {
        let is_newer =
            snapshot::read_unverified(&path).is_ok_and(|found| is_newer_than_log(found.meta.last_log_id, log));
        // A damaged snapshot may name any term, and is set aside later.
        if is_newer && snapshot::verify(&path, None).is_ok() {
            return Err(OpenError::SnapshotNewerThanLog { path });
        }
    }
    Ok(())
}

/// Distrusts a state whose position cannot be read, or is newer than the log.
fn check_position(generation: StateGeneration, log: &OpenedLog) -> Result<StateGeneration, DistrustReason> {
    match generation.store().view().and_then(|view| position_of(&view)) {
        Err(error) if is_damage(&error) => Err(DistrustReason::Damaged(chain(&error))),
        Ok((applied, _)) if is_newer_than_log(applied, log) => Err(DistrustReason::NewerThanLog),
        // Any other error is returned by a later step of the start, which reads the state again.
        Ok(_) | Err(_) => Ok(generation),
    }
}

fn peek_snapshot(snapshots: &SnapshotDir) -> Result<Option<VerifiedSnapshot>, OpenError> {
    let list = snapshots.list().map_err(|source| OpenError::Snapshots { source })?;
    for path in list {
        // Only the header and the trailer are read here; `check_snapshots` verifies the content in the background. A follower that needs
        // the snapshot earlier receives it a little later.
        match snapshot::read_unverified(&path) {
            Ok(found) => return Ok(Some(found)),
            Err(error) => tracing::warn!(%error, "a snapshot was skipped"),
        }
    }
    Ok(None)
}

fn verified_snapshot(
    snapshots: &SnapshotDir,
    report: &mut StartupReport,
    metrics: &StorageMetrics,
) -> Result<Option<VerifiedSnapshot>, OpenError> {
    let newest = snapshots.newest_intact(Some(metrics), |error| {
        let message_id = events::SNAPSHOT_DAMAGED;
        tracing::error!(message_id, %error, "a damaged snapshot was moved aside; the previous one is used");
        metrics.snapshot_damaged.inc();
        report.damaged_snapshots.push(error.to_string());
    });
    newest.map_err(|source| OpenError::Snapshots { source })
}

fn check_no_gap(
    config: &StorageConfig,
    purged_index: &Option<LogId>,
    newest: Option<&VerifiedSnapshot>,
) -> Result<(), OpenError> {
    let purged_index = purged_index.map_or(0, |id| id.index);
    let snapshot_index = newest.and_then(|v| v.meta.last_log_id).map_or(0, |id| id.index);
    if purged_index > snapshot_index {
        return Err(OpenError::GapAfterSnapshot { path: config.data_dir.clone(), purged_index, snapshot_index });
    }
    Ok(())
}

/// Saves entries that only the unsynced state holds in a snapshot. A leader may apply entries that a quorum of others holds before its own
/// disk does. After a crash the state is then ahead of the log, and openraft lets the log begin after it.
fn snapshot_if_ahead_of_log(state: &StateStore, last: Option<LogId>) -> Result<(), OpenError> {
    let (applied, membership) = state.applied_position().map_err(|source| OpenError::ReadAppliedPosition { source })?;
    let covered = last.max(state.newest_snapshot().and_then(|v| v.meta.last_log_id));
    if applied <= covered {
        return Ok(());
    }
    let view = state.view().map_err(|source| OpenError::ReadAppliedPosition { source })?;
    let meta = SnapshotMeta { last_log_id: applied, last_membership: membership };
    let written = state.snapshots().write(&meta, &view).map_err(|source| OpenError::Snapshots { source })?;
    tracing::info!(
        index = applied.map(|id| id.index),
        "the state contains more entries than the log: saved it in a snapshot"
    );
    state.set_newest_snapshot(written);
    Ok(())
}
