//! Reports backups to the cluster, and reads these reports.

use crate::{client::ApiRequest, context::Context, duration::now_ms, exit::Exit, output};
use anyhow::Context as _;
use konsul_api::archive::{BackupDone, BackupKind, BackupReport, BackupStatus};

const BACKUP: &str = "/v1/cluster/backup";

/// Reports a backup or a trial restore that has succeeded to the cluster, whose metrics then show it.
pub(super) async fn tell(report: &BackupReport, context: &Context) -> anyhow::Result<()> {
    send(report, context).await.context("the operation succeeded, but the report to the cluster failed")
}

/// Reports a failure to the answering node, which counts it. If the report fails too, the caller still prints the original failure.
pub(super) async fn tell_failure(kind: BackupKind, context: &Context) {
    let report = BackupReport { kind, failed: true, index: 0, bytes: 0, took_ms: 0, on_shelf: false };
    if let Err(error) = send(&report, context).await {
        context.output.note(&format!("the failure could not be reported to the node: {error:#}"));
    }
}

async fn send(report: &BackupReport, context: &Context) -> anyhow::Result<()> {
    let _told: BackupStatus = context.client.json(&ApiRequest::put(BACKUP).json(report)?).await?;
    Ok(())
}

/// Returns the previous reports.
pub(super) async fn told(context: &Context) -> anyhow::Result<BackupStatus> {
    Ok(context.client.get(BACKUP).await?)
}

pub(super) async fn status(context: &Context) -> anyhow::Result<Exit> {
    let done = |done: &Option<BackupDone>| match done {
        Some(done) => {
            format!("{}, index {}, {} bytes", output::with_age(&done.time, now_ms()), done.index, done.bytes)
        }
        None => "never reported".to_owned(),
    };
    let text =
        |status: &BackupStatus| output::fields(&[("Saved", done(&status.saved)), ("Verified", done(&status.verified))]);
    context.show(&ApiRequest::get(BACKUP), text).await
}
