//! The file `<cluster>/e<epoch>/log-end` in a backup directory: the index of the last entry that was archived there.
//!
//! A lost last segment leaves no gap, and only the archiving server knows that index. A record in the cluster could not replace the file,
//! because the same path may be one shared directory or a local one on each host. A bucket needs none: its archiving server tests it.

use super::{listing::StoredArchive, location::BackupLocation, pending_archive::PendingArchive};
use crate::{
    exit::{Exit, ExitError},
    output::Output,
};
use anyhow::Context as _;
use konsul_api::archive::SegmentInfo;
use std::{fs, io};

fn name(cluster_id: &str, epoch: u32) -> String {
    format!("{cluster_id}/e{epoch}/log-end")
}

/// Records a segment after it was stored, so the file is never ahead of the log.
pub(crate) async fn write(destination: &BackupLocation, segment: &SegmentInfo, output: Output) -> anyhow::Result<()> {
    if destination.path().is_none() {
        return Ok(());
    }
    let mut draft =
        PendingArchive::for_destination(destination, name(&segment.cluster_id, segment.epoch), output).await?;
    draft.write(format!("{}\n", segment.last).as_bytes())?;
    draft.finish().await.map(drop)
}

/// Returns the index for the epoch of this archive, or 0 if none was recorded.
pub(crate) fn read(destination: &BackupLocation, archive: &StoredArchive) -> anyhow::Result<u64> {
    let Some(dir) = destination.path() else { return Ok(0) };
    let file = dir.join(name(&archive.cluster_id, archive.epoch));
    let bytes = match fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        read => read.with_context(|| format!("read {}", file.display()))?,
    };
    let damaged = || ExitError::with_code(Exit::DamagedArchive, format!("{} is damaged; remove it", file.display()));
    String::from_utf8_lossy(&bytes).trim_end().parse().ok().ok_or_else(damaged)
}
