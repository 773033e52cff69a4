//! Restores an archive on trial, to learn what it holds before anything changes.

use crate::backup::{Archive, ArchiveError, EphemeralKeys, RestoredState, restore_check};
use konsul_api::archive::ArchiveInfo;
use konsul_replication::storage::RestoreDemand;
use std::fs::File;
use std::path::Path;

/// An archive that was restored on trial.
pub(super) struct TrialRestore {
    pub(super) archive_info: ArchiveInfo,
    pub(super) cluster_id: [u8; 16],
    pub(super) created_ms: u64,
    pub(super) restored: RestoredState,
    /// The number of its keys that are not restored.
    pub(super) skipped_key_count: u64,
    pub(super) demand: RestoreDemand,
}

impl TrialRestore {
    pub(super) fn run(file: File, dir: &Path, bytes_max: u64) -> Result<TrialRestore, ArchiveError> {
        let mut archive = Archive::open(file)?;
        let restored = archive.test_restore(dir, bytes_max)?;
        let unreadable = |source| ArchiveError::LoadRecords { source };
        let view = restored.store().view().map_err(unreadable)?;
        let skipped_key_count = EphemeralKeys::find_in(&view).map_err(unreadable)?.count();
        let demand = restore_check::measure_demand(&view).map_err(unreadable)?;
        Ok(TrialRestore {
            archive_info: archive.info(),
            cluster_id: archive.header.cluster_id,
            created_ms: archive.header.created_ms,
            restored,
            skipped_key_count,
            demand,
        })
    }
}
