//! Reports backups and their failures to the cluster, and reads these reports. The cluster decides which of them are problems.

use super::{
    archive::age::Recipients,
    destination::{local_disk::is_on_local_disk, location::BackupLocation},
};
use crate::{backup_conf::BackupConf, client::ApiRequest, cluster::host_settings::BACKUP_PATH, context::Context};
use anyhow::Context as _;
use konsul_api::{
    archive::{BackupOperation, BackupReport, BackupStatus, DestinationObservation, RestorablePeriod},
    cluster::ClusterStatus,
};

/// Even if JSON escapes every character, a report with such a cause is within the limit of the server.
const CAUSE_CHARS_MAX: usize = 500;

/// Reports a backup or a test restore that has succeeded.
pub(crate) async fn send_success(report: &BackupReport, context: &Context) -> anyhow::Result<()> {
    let reported = async {
        let is_second_copy = report.on_shelf && host_keeps_second_copy(context).await?;
        if !is_second_copy {
            return send(report, context).await;
        }
        // Other hosts do not look for the newest archive in a second copy, so its success must not end their failures. Only this host's
        // failure is cleared.
        send(&BackupReport { on_shelf: false, ..report.clone() }, context).await?;
        clear_failure(report.kind, context).await
    };
    reported.await.context("the operation succeeded, but the report to the cluster failed")
}

/// Returns whether this host keeps backups in addition to those of the leader.
pub(crate) async fn host_keeps_second_copy(context: &Context) -> anyhow::Result<bool> {
    if !BackupConf::read().keeps_own_backups() {
        return Ok(false);
    }
    let status: ClusterStatus = context.client.get("/v1/cluster/status").await?;
    Ok(status.leader.is_none_or(|leader| leader.id != status.node.id))
}

/// Reports a failure to the answering node, which counts it. With an error, it is also a problem until the job succeeds: that suits the
/// backup destination, but no single file. If the report fails too, the caller still prints the original failure.
pub(crate) async fn send_failure(kind: BackupOperation, error: Option<&anyhow::Error>, context: &Context) {
    let cause = error.map(|error| format!("{error:#}")).unwrap_or_default();
    if let Err(error) = send_failure_cause(kind, &cause, context).await {
        context.output.warn(&format!("the failure could not be reported to the node: {error:#}"));
    }
}

pub(crate) async fn send_failure_cause(kind: BackupOperation, cause: &str, context: &Context) -> anyhow::Result<()> {
    // The success of another server says nothing about a destination that only this host has.
    let conf = BackupConf::read();
    let destination = BackupLocation::scheduled_destination(&conf);
    let is_local = destination.as_ref().and_then(BackupLocation::path).is_some_and(is_on_local_disk);
    let is_of_leader =
        matches!(kind, BackupOperation::Saved | BackupOperation::Verified) && !is_local && !conf.keeps_own_backups();
    let cause = cause.chars().take(CAUSE_CHARS_MAX).collect();
    send(&BackupReport { kind, failed: true, cause, on_shelf: is_of_leader, ..BackupReport::default() }, context).await
}

/// Ends the failure of a job on the answering node.
pub(crate) async fn clear_failure(kind: BackupOperation, context: &Context) -> anyhow::Result<()> {
    send(&BackupReport { kind, resolved: true, ..BackupReport::default() }, context).await
}

/// Reports a failure with these causes. An empty list ends the failure.
pub(crate) async fn set_failure_causes(
    kind: BackupOperation,
    causes: &[String],
    context: &Context,
) -> anyhow::Result<()> {
    if causes.is_empty() {
        clear_failure(kind, context).await
    } else {
        send_failure_cause(kind, &causes.join("; "), context).await
    }
}

/// Reports what is left of the tested period in this host's destination.
pub(super) async fn send_period(
    period: RestorablePeriod,
    destination: &BackupLocation,
    context: &Context,
) -> anyhow::Result<()> {
    let report = BackupReport {
        kind: BackupOperation::Log,
        on_shelf: !host_keeps_second_copy(context).await?,
        destination: Some(destination.to_report(&Recipients::default())),
        restorable: Some(period),
        ..BackupReport::default()
    };
    send(&report, context).await
}

/// Reports facts about the destination.
pub(crate) async fn send_observation(observed: DestinationObservation, context: &Context) -> anyhow::Result<()> {
    let report = BackupReport { kind: BackupOperation::Settings, observed: Some(observed), ..BackupReport::default() };
    send(&report, context).await
}

async fn send(report: &BackupReport, context: &Context) -> anyhow::Result<()> {
    context.client.send_for_json::<BackupStatus>(&ApiRequest::put(BACKUP_PATH).json(report)?).await?;
    Ok(())
}

/// Returns the previous reports.
pub(crate) async fn cluster_status(context: &Context) -> anyhow::Result<BackupStatus> {
    Ok(context.client.get(BACKUP_PATH).await?)
}

/// Returns the reports that the answering node has, also without a leader.
pub(crate) async fn local_status(context: &Context) -> anyhow::Result<BackupStatus> {
    Ok(context.client.get("/v1/cluster/backup?stale").await?)
}
