//! Installs snapshots: those of other nodes, and those of this node after which its log continues at a higher index.

use super::{StateStore, position_of};
use crate::metrics::SnapshotOp;
use crate::raft_types::SnapshotMeta;
use crate::storage::codec;
use crate::storage::snapshot::{self, SnapshotError, VerifiedSnapshot};
use crate::storage::snapshot_file::SnapshotFile;
use konsul_state::{Batch, Changes, Index, StateError, Writer};
use std::io;
use std::sync::Arc;
use std::time::Instant;

impl StateStore {
    /// Verifies a snapshot and gives its file the final name.
    pub(super) fn verify_and_publish(&self, meta: &SnapshotMeta, file: SnapshotFile) -> io::Result<VerifiedSnapshot> {
        let path = file.path.clone();
        let read = if self.is_index_jump_snapshot(&file)? {
            // This process has just written and synced the file.
            snapshot::read_unverified(&path).map(|peeked| VerifiedSnapshot { file, ..peeked })
        } else {
            snapshot::verify(&path, Some(&self.metrics))
        };
        let mut verified = read.map_err(io::Error::other)?;
        if verified.meta != *meta {
            let why = "it differs from the announced snapshot".to_owned();
            return Err(io::Error::other(SnapshotError::Damaged { path, why }));
        }
        verified.file = self.snapshots.publish_received(&verified).map_err(io::Error::other)?;
        Ok(verified)
    }

    /// Whether the snapshot was written from the current state, and differs from it only in what continuing the log changes.
    fn is_index_jump_snapshot(&self, file: &SnapshotFile) -> io::Result<bool> {
        let position = self.view().and_then(|view| position_of(&view)).map_err(io::Error::other)?.0;
        Ok(position.is_some() && file.index_jump_from == position)
    }

    /// Replaces the content with that of a verified snapshot. After a crash, either the old or the new content is in use.
    fn install(&self, verified: &VerifiedSnapshot) -> io::Result<()> {
        let index = verified.meta.last_log_id.map_or(Index::ZERO, |id| Index::new(id.index));
        if self.is_index_jump_snapshot(&verified.file)? {
            self.jump_to_index(index, &verified.meta).map_err(io::Error::other)?;
        } else {
            self.replace_from_snapshot(verified)?;
        }
        self.reload_cluster_facts(&self.view().map_err(io::Error::other)?).map_err(io::Error::other)?;
        self.watches.publish(index, &Changes { affects_everything: true, ..Changes::default() });
        Ok(())
    }

    /// Changes the current state to that of the snapshot, which continues it. Large states are thus not written twice.
    fn jump_to_index(&self, index: Index, meta: &SnapshotMeta) -> Result<(), StateError> {
        let current = self.current.load_full();
        let mut batch = current.store().batch()?;
        batch.raise_lock_indexes(index)?;
        commit_at_snapshot_position(batch, meta)
    }

    /// Fills a new state with the content of the snapshot, and uses it instead of the current one.
    fn replace_from_snapshot(&self, verified: &VerifiedSnapshot) -> io::Result<()> {
        let old = self.current.load_full();
        let fresh = self.generations.create_empty(Some(&old)).map_err(io::Error::other)?;
        snapshot::load(verified, fresh.store(), &self.metrics).map_err(|error| {
            self.record_version_error(&error);
            io::Error::other(error)
        })?;
        fresh
            .store()
            .batch()
            .and_then(|batch| commit_at_snapshot_position(batch, &verified.meta))
            .map_err(io::Error::other)?;
        let fresh = self.generations.sync_and_activate(fresh).map_err(io::Error::other)?;
        let keep = self.generations.path_of(&fresh);
        self.current.store(Arc::new(fresh));
        // Views of the old content may still be open. Its files are unlinked, but the pages remain until the last view is closed.
        self.generations.remove_others(Some(&keep)).map_err(io::Error::other)
    }

    /// Installs a verified snapshot, and offers it to followers. Returns `false` if the disk has no space for it beside the old content.
    pub(super) fn install_if_space(&self, verified: VerifiedSnapshot) -> io::Result<bool> {
        let started = Instant::now();
        let installed = self.install(&verified);
        let full_disk = self.generations.full_disk_retrier();
        // After a failed flush only a restart helps.
        if let Err(error) = &installed
            && self.distrust_reason().is_none()
            && full_disk.record_if_unwritable(error)
        {
            // Incomplete content must not occupy the disk that it did not fit.
            let current = self.current.load();
            current.trim_data_file();
            self.generations.remove_others(Some(&self.generations.path_of(&current))).map_err(io::Error::other)?;
            return Ok(false);
        }
        full_disk.clear_waiting();
        self.metrics.snapshots.record_operation(SnapshotOp::Install, installed.is_ok(), started.elapsed());
        installed?;
        self.set_newest_snapshot(verified);
        self.snapshots.prune().map_err(io::Error::other)?;
        Ok(true)
    }
}

/// Commits the batch with the position of the snapshot.
fn commit_at_snapshot_position(mut batch: Batch<'_>, meta: &SnapshotMeta) -> Result<(), StateError> {
    let Some(last) = meta.last_log_id else { return Ok(()) };
    let mut id = Writer::new();
    codec::put_log_id(&mut id, &last);
    let mut membership = Writer::new();
    codec::put_stored_membership(&mut membership, &meta.last_membership);
    batch.set_raft_position(Index::new(last.index), &id.into_vec(), Some(&membership.into_vec()))?;
    batch.commit().map(drop)
}
