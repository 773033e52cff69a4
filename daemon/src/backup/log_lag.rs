//! Notices that a host no longer archives the log. `konsul-archive` reports its own failures, but not that it was stopped.
//!
//! The server records this like a failure of that service, so every node reports it, and the service ends it when it starts.

use super::failures::{BackupJobFailure, JobResult, read_failures, record_result};
use super::report::ReportError;
use super::status::read_backup_status;
use crate::metrics::BackupMetrics;
use konsul_api::archive::{BackupOperation, BackupStatus};
use konsul_replication::clock::Clock;
use konsul_replication::raft::Consensus;
use konsul_replication::telemetry::chain;
use std::time::{Duration, Instant};

/// As the alert KonsulLogNotKept. The service reports its progress every few seconds, also while nothing is written.
const SILENCE_THRESHOLD: Duration = Duration::from_secs(5 * 60);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const CAUSE: &str = "konsul-archive is stopped or hangs; run `sudo systemctl restart konsul-archive` on each server";

/// Records a failure if this host has to archive the log and its `konsul-archive` has been silent for too long, and resolves it when the
/// service reports again. Never returns.
pub async fn watch_archived_log(consensus: Consensus, metrics: BackupMetrics, clock: Clock) {
    let mut reports = metrics.archived_log_reports();
    let mut silent_since = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let previous_reports = reports;
        reports = metrics.archived_log_reports();
        let has_reported = reports != previous_reports;
        if has_reported || !is_writer(&consensus) {
            silent_since = Instant::now();
        }
        let updated = if has_reported {
            resolve_silences(&consensus).await
        } else if silent_since.elapsed() > SILENCE_THRESHOLD {
            record_silence(&consensus, clock.wall().as_millis()).await
        } else {
            Ok(())
        };
        if let Err(error) = updated {
            tracing::warn!(error = chain(&error), "cannot record whether the log is archived");
        }
    }
}

/// Returns whether this node leads, or follows a leader and keeps its own backups.
fn is_writer(consensus: &Consensus) -> bool {
    if consensus.status().contact.is_leader {
        return true;
    }
    let status = consensus.state().view().and_then(|view| read_backup_status(&view, consensus));
    consensus.leader().is_some() && status.is_ok_and(|status| has_own_copy(&status, &consensus.identity().name))
}

fn has_own_copy(status: &BackupStatus, node: &str) -> bool {
    status.copies.by_server.iter().any(|copy| copy.node == node)
}

/// Records a failure of the job that archives the log, if this node is expected to run that job and no such failure of it is known yet.
async fn record_silence(consensus: &Consensus, now_ms: u64) -> Result<(), ReportError> {
    let identity = consensus.identity();
    let status = read_backup_status(&consensus.state().view()?, consensus)?;
    if !is_expected_to_archive(&status, &identity.name) {
        return Ok(());
    }
    let cause = CAUSE.to_owned();
    let failure = BackupJobFailure { node_id: identity.node_id, first_reported_ms: now_ms, cause, is_leader_job: true };
    record_result(consensus, BackupOperation::Log, &JobResult::Failed(failure)).await
}

/// Ends the silence of this member, and those of former leaders that have written to the same destination.
async fn resolve_silences(consensus: &Consensus) -> Result<(), ReportError> {
    let failures = read_failures(&consensus.state().view()?)?;
    for (kind, failure) in failures.into_iter().filter(|(_, failure)| failure.cause == CAUSE) {
        let status = read_backup_status(&consensus.state().view()?, consensus)?;
        let is_other_copy = failure.node_id != consensus.identity().node_id
            && consensus.member(failure.node_id).is_some_and(|member| has_own_copy(&status, &member.info.name));
        if !is_other_copy {
            record_result(consensus, kind, &JobResult::ResolvedOnNode { node_id: failure.node_id }).await?;
        }
    }
    Ok(())
}

/// Returns whether the service on this host archives the cluster's log, and no known failure explains its silence. If the
/// host has other settings, another one may do that.
fn is_expected_to_archive(status: &BackupStatus, leader: &str) -> bool {
    let has_failed =
        status.failures.iter().any(|failure| failure.kind == BackupOperation::Log && failure.node == leader);
    let Some(settings) = status.settings_of(leader) else { return false };
    !has_failed && !settings.own_copy && settings.log.is_some() && settings.log == status.destination
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn silence_is_a_failure_only_where_the_service_has_reported_the_clusters_destination() {
        let bucket = json!({ "location": "s3://b", "encryption": "" });
        let other = json!({ "location": "/other", "encryption": "" });
        let failure = |node| json!([{ "kind": "log", "node": node, "since": "", "cause": "denied" }]);
        for (log, own_copy, failures, is_expected) in [
            (&bucket, false, json!([]), true),
            (&bucket, false, failure("n2"), true),
            (&bucket, false, failure("n1"), false),
            (&bucket, true, json!([]), false),
            (&other, false, json!([]), false),
            // The service never ran there, or `snapshot report log --resolved` has said that it is off.
            (&json!(null), false, json!([]), false),
        ] {
            let server =
                json!({ "id": 1, "node": "n1", "voter": true, "must_report": true, "log": log, "own_copy": own_copy });
            let status = json!({ "destination": bucket, "servers": [server], "failures": failures });
            let parsed = serde_json::from_value(status.clone()).unwrap();
            assert_eq!(is_expected_to_archive(&parsed, "n1"), is_expected, "{status}");
        }
    }
}
