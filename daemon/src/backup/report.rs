//! The results of backups, as the program that stores the archives reports them: a record in the replicated state, and metrics of it on
//! every node.
//!
//! The cluster cannot know whether an archive that it made was stored, or whether it can be restored. The program that stores and verifies
//! the archives reports it.

use crate::metrics::{BackupEvent, BackupMetrics};
use konsul_replication::raft::{Consensus, ProposeError};
use konsul_replication::telemetry::chain;
use konsul_state::{Decode, StateError, View, WriteClusterRecord, decode_versioned, encode_versioned, fields};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The key of the record about the last archives.
const LAST_REPORTS_KEY: &[u8] = b"backup";
/// The key of the record about the last archive in the cluster's own archive directory. It is a separate record, because nodes of earlier
/// versions accept no further field in the first one.
const DESTINATION_REPORT_KEY: &[u8] = b"backup-shelf";
const RECORD_VERSION: u8 = 1;
/// Interval at which the metrics are updated from the record. Backups are far less frequent.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Attempts to write a report when concurrent reports change the record first.
const ATTEMPTS_MAX: usize = 10;

/// One backup or verification of an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupRun {
    /// The time, by the clock of the node that received the report.
    pub reported_at_ms: u64,
    /// The log index of the archive.
    pub index: u64,
    pub bytes: u64,
    pub took_ms: u64,
}

/// The last report of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LastBackupRuns {
    pub saved: Option<BackupRun>,
    pub verified: Option<BackupRun>,
    /// The last archive that was saved among the cluster's own archives, and not into another file.
    pub saved_in_destination: Option<BackupRun>,
}

/// The reason why a report was not written.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    #[error("read the previous reports")]
    State(#[from] StateError),
    #[error("write the report")]
    Propose(#[from] ProposeError),
    #[error("too many reports at once; try again")]
    TooManyConflicts,
}

fields!(BackupRun { reported_at_ms, index, bytes, took_ms });

/// The content of a record. The record of the cluster's own archives leaves `verified` empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ReportRecord {
    saved: Option<BackupRun>,
    verified: Option<BackupRun>,
}

fields!(ReportRecord { saved, verified });

/// Decodes a record about backups. A missing one has the default value.
pub(crate) fn decode_or_default<'r, T: Decode<'r> + Default>(
    version: u8,
    record: Option<&'r [u8]>,
) -> Result<T, StateError> {
    let Some(record) = record else { return Ok(T::default()) };
    decode_versioned(version, "report of backups", record)
        .map_err(|source| StateError::DamagedRecord { table: "records", source })
}

impl ReportRecord {
    fn read(view: &View, key: &[u8]) -> Result<ReportRecord, StateError> {
        decode_or_default(RECORD_VERSION, view.cluster_record(key)?.map(|(record, _)| record))
    }
}

impl LastBackupRuns {
    /// Reads the last reports from a view.
    pub fn read(view: &View) -> Result<LastBackupRuns, StateError> {
        let ReportRecord { saved, verified } = ReportRecord::read(view, LAST_REPORTS_KEY)?;
        let ReportRecord { saved: saved_in_destination, .. } = ReportRecord::read(view, DESTINATION_REPORT_KEY)?;
        Ok(LastBackupRuns { saved, verified, saved_in_destination })
    }
}

/// Records a backup or a verification.
pub(super) async fn record_backup_run(
    consensus: &Consensus,
    kind: BackupEvent,
    run: BackupRun,
    in_destination: bool,
) -> Result<(), ReportError> {
    if in_destination && kind == BackupEvent::Saved {
        write_report(consensus, DESTINATION_REPORT_KEY, kind, run).await?;
    }
    write_report(consensus, LAST_REPORTS_KEY, kind, run).await
}

async fn write_report(consensus: &Consensus, key: &[u8], kind: BackupEvent, run: BackupRun) -> Result<(), ReportError> {
    update_record(consensus, key, |record| {
        let mut last: ReportRecord = decode_or_default(RECORD_VERSION, record)?;
        match kind {
            BackupEvent::Saved => last.saved = Some(run),
            BackupEvent::Verified => last.verified = Some(run),
        }
        Ok(Some(encode_versioned(RECORD_VERSION, &last)))
    })
    .await
}

/// Replaces a record by the result of `change`, unless that is `None`. Begins again if another report has changed the record first.
pub(crate) async fn update_record(
    consensus: &Consensus,
    key: &[u8],
    change: impl Fn(Option<&[u8]>) -> Result<Option<Vec<u8>>, StateError>,
) -> Result<(), ReportError> {
    for _ in 0..ATTEMPTS_MAX {
        let Some((value, index)) = changed_record(consensus, key, &change)? else { return Ok(()) };
        let written = consensus.propose(&WriteClusterRecord { key, value: &value, index }).await?;
        // This node may not have applied the write yet, nor a concurrent report that came first.
        tokio::time::timeout(POLL_INTERVAL, consensus.watches().until_applied(written.index)).await.unwrap_or(());
        if written.outcome {
            return Ok(());
        }
    }
    Err(ReportError::TooManyConflicts)
}

/// Returns the new value of a record, and the index of the version that it replaces; `None`: the record stays as it is.
fn changed_record(
    consensus: &Consensus,
    key: &[u8],
    change: impl Fn(Option<&[u8]>) -> Result<Option<Vec<u8>>, StateError>,
) -> Result<Option<(Vec<u8>, u64)>, StateError> {
    let view = consensus.state().view()?;
    let (record, index) = match view.cluster_record(key)? {
        Some((record, index)) => (Some(record), index.get()),
        None => (None, 0),
    };
    Ok(change(record)?.map(|value| (value, index)))
}

/// Updates the metrics of this node from the record, until `stop`.
pub async fn update_metrics(consensus: Consensus, metrics: BackupMetrics, stop: CancellationToken) {
    while !stop.is_cancelled() {
        match consensus.state().view().and_then(|view| LastBackupRuns::read(&view)) {
            Ok(LastBackupRuns { saved, verified, saved_in_destination: _ }) => {
                for (kind, run) in [(BackupEvent::Saved, saved), (BackupEvent::Verified, verified)] {
                    if let Some(run) = run {
                        metrics.record_success(kind, (run.reported_at_ms, run.took_ms), run.index, run.bytes);
                    }
                }
            }
            Err(error) => tracing::warn!(error = %chain(&error), "cannot read the reports of backups"),
        }
        stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_survives_encoding() {
        let done = BackupRun { reported_at_ms: 1_800_000_000_000, index: 508, bytes: 12_345, took_ms: 17 };
        let other = BackupRun { index: 400, ..done };
        for (saved, verified) in [(None, None), (Some(done), None), (Some(done), Some(other))] {
            let last = ReportRecord { saved, verified };
            assert_eq!(decode_versioned(RECORD_VERSION, "report", &encode_versioned(RECORD_VERSION, &last)), Ok(last));
        }
    }
}
