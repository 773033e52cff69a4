//! Inspects the data of a node that does not run, and makes that node the only voter when a majority is lost for good.
//!
//! The inspection changes nothing. Like every change of members, making a node the only voter is an entry of the log, but no other member
//! is asked. The node saves a vote for a term that no member has used, and appends in that term a membership entry that names only itself.
//! When it starts, it elects itself and commits everything in its log.
//!
//! This module also writes notes for the next start: that the cluster continued without this node, or that its data must be set aside.

use super::identity::Identity;
use super::log;
use super::open_error::OpenError;
use super::recovery::{self, Storage, StorageConfig};
use super::snapshot::{self, SnapshotDir};
use crate::durable::{self, DurableError};
use crate::raft_types::{
    CommittedLeaderId, Entry, EntryPayload, IOFlushed, LeaderId, LogId, Membership, NodeInfo, SnapshotMeta,
    StoredMembership, Vote,
};
use crate::telemetry::chain;
use konsul_state::Store;
use openraft::storage::RaftLogStorage;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// The data that a stopped node has left.
#[derive(Debug, Clone)]
pub struct OfflineNodeSummary {
    /// `None` if the node was never a member.
    pub identity: Option<Identity>,
    pub vote: Option<Vote>,
    /// The last committed entry, as far as this node had recorded it.
    pub committed: Option<LogId>,
    /// The last entry that was purged from the log; entries up to it are only in the snapshot.
    pub last_purged: Option<LogId>,
    /// The last entry, either in the log or in the snapshot.
    pub last: Option<LogId>,
    /// The last entry of the newest undamaged snapshot.
    pub snapshot_last_id: Option<LogId>,
    /// The newest membership that the node knows, committed or not, because nodes act on it as soon as they have it.
    pub membership: StoredMembership,
    /// The reason why the data cannot be used, if it is damaged.
    pub damage: Option<String>,
}

/// The reason why the data of a node could not be inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    #[error("{path} contains no log of a node; is it the data directory (`storage.data_dir`)?")]
    NoNodeData { path: PathBuf },
    #[error("look at {path}")]
    Open {
        path: PathBuf,
        #[source]
        source: OpenError,
    },
}

/// Reads every record of the log, and the snapshots. The node must not run. Damage is reported in the summary, not as an error.
pub fn inspect_node(data_dir: &Path) -> Result<OfflineNodeSummary, InspectError> {
    let path = data_dir.join("raft");
    let failed = |source| InspectError::Open { path: data_dir.to_owned(), source };
    log::check_readable(&path).map_err(failed)?;
    if !log::exists(&path) {
        return Err(InspectError::NoNodeData { path: data_dir.to_owned() });
    }
    let _lock = recovery::lock_data_dir(data_dir).map_err(failed)?;
    // Both read large files completely.
    let (inspected_log, inspected_snapshots) = std::thread::scope(|scope| {
        let snapshots = scope.spawn(|| intact_snapshot(data_dir));
        (log::inspect(&path), snapshots.join())
    });
    let (snapshot, mut damage) = inspected_snapshots.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    let log_summary = match inspected_log {
        Ok(log_summary) => log_summary,
        Err(OpenError::DamagedLog { why, .. }) => {
            return Ok(OfflineNodeSummary {
                identity: None,
                vote: None,
                committed: None,
                last_purged: None,
                last: None,
                snapshot_last_id: None,
                membership: StoredMembership::default(),
                damage: Some(why),
            });
        }
        Err(error) => return Err(failed(error)),
    };
    let snapshot_last_id = snapshot.as_ref().map(|meta| meta.last_log_id).unwrap_or_default();
    let snapshot_membership = snapshot.map(|meta| meta.last_membership).unwrap_or_default();
    let last_purged = log_summary.last_purged;
    if last_purged > snapshot_last_id {
        let purged_index = last_purged.map_or(0, |id| id.index);
        let snapshot_index = snapshot_last_id.map_or(0, |id| id.index);
        damage = Some(format!(
            "the log begins after {purged_index}, but the newest undamaged snapshot ends at {snapshot_index}"
        ));
    }
    let newer_membership = log_summary.membership.filter(|stored| *stored.log_id() > *snapshot_membership.log_id());
    Ok(OfflineNodeSummary {
        membership: newer_membership.unwrap_or(snapshot_membership),
        last: log_summary.last.max(last_purged).max(snapshot_last_id),
        vote: log_summary.vote,
        committed: log_summary.committed.max(snapshot_last_id),
        identity: log_summary.identity,
        snapshot_last_id,
        last_purged,
        damage,
    })
}

/// Returns the metadata of the newest undamaged snapshot, or the reason why the snapshots cannot be listed.
fn intact_snapshot(data_dir: &Path) -> (Option<SnapshotMeta>, Option<String>) {
    let dir = data_dir.join("snap");
    if !dir.is_dir() {
        return (None, None);
    }
    let listed = SnapshotDir::read_only(dir).list();
    let list = match listed {
        Ok(list) => list,
        Err(error) => return (None, Some(chain(&error))),
    };
    for path in list {
        match snapshot::verify(&path, None) {
            Ok(verified) => return (Some(verified.meta), None),
            // Start-up sets a damaged snapshot aside and uses the previous one. The log shows whether that one suffices.
            Err(error) => tracing::warn!(error = %chain(&error), "a snapshot was skipped"),
        }
    }
    (None, None)
}

impl Storage {
    /// Makes this node the only voter of its cluster, in this recovery epoch. Returns the id of the membership entry, which is durable by
    /// then.
    pub async fn make_only_voter(&mut self, epoch: u32, info: NodeInfo) -> io::Result<LogId> {
        let not_a_member = || io::Error::other("this node is not a member of a cluster");
        let identity = self.identity.clone().ok_or_else(not_a_member)?;
        let log_state = self.log.get_log_state().await?;
        let (applied, _) = self.state.store().applied_position().map_err(io::Error::other)?;
        let in_snapshot = self.state.store().newest_snapshot().and_then(|v| v.meta.last_log_id);
        let last = log_state.last_log_id.max(applied).max(in_snapshot);
        if last > log_state.last_log_id
            && let Some(last) = last
        {
            // The state or the snapshot is ahead of the log, so the log continues after it, as it does after a start.
            self.log.purge(last).await?;
        }
        let voted_term = self.log.vote().map_or(0, |vote| vote.leader_id.term);
        let term = voted_term.max(last.map_or(0, |id| id.committed_leader_id().term)) + 1;
        let node_id = identity.node_id;
        let entry_id = LogId::new(CommittedLeaderId { term, node_id }, last.map_or(0, |id| id.index + 1));
        let alone = Membership::new(vec![BTreeSet::from([node_id])], BTreeMap::from([(node_id, info)]));
        let alone = alone.map_err(io::Error::other)?;
        self.log.save_vote(&Vote { leader_id: LeaderId { term, node_id }, committed: false }).await?;
        debug_assert!(Some(entry_id) > last, "a recovery continues after everything that this node has");
        let entry = Entry { log_id: entry_id, payload: EntryPayload::Membership(alone) };
        self.log.append([entry], IOFlushed::noop()).await?;
        // The identity follows the entry in the writer's queue. So when it is durable, the entry is as well.
        let identity = Identity { epoch, is_founder: false, ..identity };
        self.become_member(identity).await?;
        Ok(entry_id)
    }

    /// Makes `store`, whose last entry has this term and index, the first state of a node that is the only member of its cluster. The
    /// storage must be new. Everything is durable when this returns.
    pub async fn bootstrap_from(
        &mut self,
        store: &Store,
        identity: Identity,
        info: NodeInfo,
        (term, index): (u64, u64),
    ) -> io::Result<()> {
        if self.identity.is_some() || !self.is_empty() {
            return Err(io::Error::other("the storage is not new"));
        }
        let node_id = identity.node_id;
        let last = LogId::new(CommittedLeaderId { term, node_id }, index);
        let alone = Membership::new(vec![BTreeSet::from([node_id])], BTreeMap::from([(node_id, info)]));
        let last_membership = StoredMembership::new(Some(last), alone.map_err(io::Error::other)?);
        let meta = SnapshotMeta { last_log_id: Some(last), last_membership };
        let view = store.view().map_err(io::Error::other)?;
        self.state.store().snapshots().write_for_bootstrap(&meta, &view).map_err(io::Error::other)?;
        drop(view);
        self.log.save_vote(&Vote { leader_id: LeaderId { term, node_id }, committed: false }).await?;
        // The identity is written last: without it, the directory belongs to no node.
        self.become_member(identity).await
    }

    /// Closes the storage after such a change.
    pub async fn close(&self) -> io::Result<()> {
        self.log.close().await?;
        self.state.store().close().map_err(io::Error::other)
    }
}

/// The file that keeps a node from starting after its cluster continued without it.
const EXCLUDED_BY_RECOVERY_FILE: &str = "LEFT_BEHIND";

/// Returns the reason why the node of this data directory must not start, if there is one.
pub fn recovery_exclusion_reason(data_dir: &Path) -> io::Result<Option<String>> {
    read_marker(&data_dir.join(EXCLUDED_BY_RECOVERY_FILE))
}

/// Returns `None` if the file does not exist.
fn read_marker(path: &Path) -> io::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Keeps the node of this data directory from starting again.
pub fn mark_excluded_by_recovery(data_dir: &Path, why: &str) -> Result<(), DurableError> {
    durable::write(&data_dir.join(EXCLUDED_BY_RECOVERY_FILE), why.as_bytes())
}

/// Lets the node of this data directory start again.
pub fn clear_recovery_exclusion(data_dir: &Path) -> Result<(), DurableError> {
    durable::remove(&data_dir.join(EXCLUDED_BY_RECOVERY_FILE)).map(drop)
}

/// The file that records that the disk of this node was restored to an older state.
const ROLLBACK_MARKER: &str = "PUT_BACK";

/// Records that the disk of this node was restored to an older state, so that the node knows it after a restart as well.
pub fn mark_disk_rollback(data_dir: &Path, how: &str) -> Result<(), DurableError> {
    durable::write(&data_dir.join(ROLLBACK_MARKER), how.as_bytes())
}

/// Returns how it was detected that the disk of this node was restored to an older state, if it was.
pub fn disk_rollback_reason(data_dir: &Path) -> io::Result<Option<String>> {
    read_marker(&data_dir.join(ROLLBACK_MARKER))
}

/// The file that makes the next start set the data of this node aside, because its cluster cannot use it.
const QUARANTINE_MARKER: &str = "SET_ASIDE";
/// The certificates that the cluster issued to this node. They name its id, which is lost with its data.
const TLS_DIR: &str = "tls";

/// Makes the next start set the data of this node aside.
pub fn quarantine_at_next_start(data_dir: &Path, why: &str) -> Result<(), DurableError> {
    durable::write(&data_dir.join(QUARANTINE_MARKER), why.as_bytes())
}

/// Moves the data of this node into a directory with this name, if that was requested. Returns its path and the reason.
pub fn quarantine_if_requested(config: &StorageConfig, name: &str) -> Result<Option<(PathBuf, String)>, OpenError> {
    let failed = |op, path: &Path| {
        let path = path.to_owned();
        move |source| OpenError::FileIo { op, path, source }
    };
    let marker = config.data_dir.join(QUARANTINE_MARKER);
    let Some(why) = read_marker(&marker).map_err(failed("read", &marker))? else { return Ok(None) };
    let _lock = recovery::lock_data_dir(&config.data_dir)?;
    let aside = Storage::quarantine(config, name)?;
    for part in [TLS_DIR, ROLLBACK_MARKER] {
        let from = config.data_dir.join(part);
        if from.exists() {
            std::fs::rename(&from, aside.join(part)).map_err(failed("move aside", &from))?;
        }
    }
    // The request is removed last, so that the next start completes what a crash interrupted.
    durable::remove(&marker).map_err(|error| failed("remove", &marker)(io::Error::other(error)))?;
    Ok(Some((aside, why)))
}
