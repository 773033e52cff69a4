//! Sends an archive to the cluster, which verifies it and replaces its state.

use super::{
    ARCHIVE_TIMEOUT,
    archive::{age::ArchiveFile, consul, format::ArchiveFormat},
    save::map_leaderless_error,
};
use crate::{
    client::{ApiRequest, ApiResponse, ClientError, path},
    context::Context,
    exit::{Exit, ExitError, precondition_error},
    host::interrupt::StopSignals,
};
use anyhow::Context as _;
use konsul_api::archive::RestoreResponse;
use serde::{
    Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use std::{path::Path, time::Duration};

const ARCHIVE_PATH: &str = "/v1/cluster/archive";
const ABORT_PATH: &str = "/v1/cluster/restore";
/// The request to abort is repeated, because it may overtake the restore.
const ABORT_INTERVAL: Duration = Duration::from_millis(500);

/// The confirmation and safety options of a restore.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestoreOptions {
    pub(crate) yes: bool,
    pub(crate) dry_run: bool,
    pub(crate) allow_cluster_change: bool,
    pub(crate) allow_datacenter_change: bool,
}

impl RestoreOptions {
    /// Returns the options that a suggested command repeats, each after a space. Another state needs a new confirmation.
    pub(crate) fn options_for_hints(self) -> String {
        let mut options = String::new();
        if self.allow_datacenter_change {
            options.push_str(" --allow-datacenter-change");
        }
        if self.dry_run {
            options.push_str(" --dry-run");
        }
        options
    }
}

/// The archive that replaced the state of the cluster.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum RestoredArchive {
    Konsul(Box<RestoreResponse>),
    Consul(consul::VerifiedArchive),
}

/// Replaces the state of the cluster without asking for confirmation.
pub(crate) async fn replace_state(
    from: &ArchiveFile,
    how: RestoreOptions,
    context: &Context,
) -> anyhow::Result<RestoredArchive> {
    Ok(match from.format()? {
        ArchiveFormat::Konsul => {
            RestoredArchive::Konsul(Box::new(Box::pin(send_full_archive(from, how, context)).await?))
        }
        ArchiveFormat::Consul => {
            let archive = consul::verify(from)?;
            upload("/v1/snapshot".into(), &from.path(), archive.file_bytes, how, context).await?.bytes().await?;
            RestoredArchive::Consul(archive)
        }
    })
}

/// Sends an archive that replaces all keys.
pub(crate) async fn send_full_archive(
    archive: &ArchiveFile,
    how: RestoreOptions,
    context: &Context,
) -> anyhow::Result<RestoreResponse> {
    send(ARCHIVE_PATH.into(), archive, how, context).await
}

pub(crate) async fn send<T: DeserializeOwned>(
    path: path::Path,
    archive: &ArchiveFile,
    how: RestoreOptions,
    context: &Context,
) -> anyhow::Result<T> {
    let path = path
        .with_flag("dry-run", how.dry_run)
        .with_flag("allow-cluster-change", how.allow_cluster_change)
        .with_flag("allow-datacenter-change", how.allow_datacenter_change);
    let file = archive.path();
    let length = std::fs::metadata(&file).with_context(|| format!("read {}", file.display()))?.len();
    let response = upload(path, &file, length, how, context).await.map_err(|error| match error.downcast() {
        Ok(error) => explain_failure(error, how),
        Err(other) => other,
    })?;
    Ok(response.json().await?)
}

/// Sends an archive to the cluster, and shows the progress. If a signal arrives after the upload of a full restore, the server is asked to
/// abort that restore.
async fn upload<'a>(
    path: path::Path,
    file: &Path,
    length: u64,
    how: RestoreOptions,
    context: &'a Context,
) -> anyhow::Result<ApiResponse<'a>> {
    // A dry run and a partial restore stage nothing, so their abort could only hit the restore of another client.
    let stages_keys = !how.dry_run && !path.has_param("only");
    let bar = context.output.progress_bar(Some(length));
    let request = ApiRequest::put(path).file(file.to_owned(), length, bar.clone()).extend_timeout(ARCHIVE_TIMEOUT);
    let mut restore = Box::pin(async {
        let response = context.client.send_expecting_success(&request).await;
        bar.finish_and_clear();
        response
    });
    if !stages_keys {
        return Ok(restore.await?);
    }
    let mut signals = StopSignals::listen()?;
    tokio::select! {
        response = &mut restore => return Ok(response?),
        () = signals.recv() => {}
    }
    let is_uploaded = bar.position() >= length;
    bar.finish_and_clear();
    if !is_uploaded {
        return Err(ExitError::with_code(Exit::Interrupted, "interrupted during the upload; nothing was changed"));
    }
    abort_and_wait(restore, signals, context).await
}

/// Asks the server to abort a restore, and waits for its outcome. It may already be too late for that.
async fn abort_and_wait<'a>(
    restore: impl Future<Output = Result<ApiResponse<'a>, ClientError>>,
    mut signals: StopSignals,
    context: &Context,
) -> anyhow::Result<ApiResponse<'a>> {
    context.output.note("Aborting the restore, unless it has begun to change data; waiting for its outcome");
    // Repeats the request, and never completes: only the response to the restore or a second signal ends the wait.
    let abort = async {
        loop {
            if let Err(error) = context.client.send_for_json::<IgnoredAny>(&ApiRequest::delete(ABORT_PATH)).await {
                context.output.warn(&format!("The restore cannot be aborted, and continues: {error}"));
                break;
            }
            tokio::time::sleep(ABORT_INTERVAL).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        response = restore => response.map_err(|error| match error.status() {
            Some(409) => ExitError::with_code(Exit::Interrupted, error.to_string()),
            Some(_) | None => error.into(),
        }),
        never = abort => never,
        () = signals.recv() => {
            let text = "interrupted again, so the outcome of the restore is unknown; `konsulctl audit` will show it";
            Err(ExitError::with_code(Exit::Interrupted, text))
        }
    }
}

fn explain_failure(error: ClientError, how: RestoreOptions) -> anyhow::Error {
    if !how.dry_run && matches!(error, ClientError::Timeout { .. } | ClientError::ConnectionLost { .. }) {
        let advice = "the outcome of the restore is unknown, and it may still be running. Repeat the command only if \
                      `konsulctl audit` does not show this restore as ok";
        return anyhow::Error::from(error).context(advice);
    }
    match error.status() {
        Some(400) => ExitError::with_code(Exit::DamagedArchive, error.to_string()),
        Some(409) => precondition_error(error.to_string()),
        Some(_) | None => map_leaderless_error(error, ""),
    }
}
