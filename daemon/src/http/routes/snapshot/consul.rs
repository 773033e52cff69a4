//! `/v1/snapshot`: saves all data as an archive in Consul's format, and restores it.
//!
//! Saving packs one view of the state. Restoring verifies the whole archive before the first change, stages the entries through the
//! log, and replaces the old ones at once, so no reader ever sees a partial restore.

use crate::audit::{SuccessRow, event};
use crate::backup::consul::container::{
    self, ArchiveError, Configuration, Meta, Server, UnpackLimits, VerifiedStateFile,
};
use crate::backup::consul::state_file;
use crate::backup::{self, ChunkSender, RestoreFailure, RestoreOutcome, RestoreSignals};
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{self, value};
use crate::http::protocol::upload::{BodyLimit, Upload};
use crate::http::route::{DC, Handler, Method, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder};
use crate::http::routes::snapshot::restore_steps::{restore_signals, run_audited};
use crate::http::routes::snapshot::work_file::io_error_mapper;
use bytes::Bytes;
use konsul_api::number::to_u64;
use konsul_replication::durable::create_unnamed_file;
use konsul_replication::raft::{Consensus, Status};
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::chain;
use konsul_state::{Index, View};
use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/v1/snapshot", "Save the whole state in Consul's format")
        .permission(RequiredPermission::Management)
        .read_params(ReadParamSupport::Consistency)
        .params(&[DC])
        .handler(Handler::OnMember(|context, request, _| Box::pin(save(context, request)))),
    RouteBuilder::write(Method::Put, "/v1/snapshot", "Replace all keys by those of an archive in Consul's format")
        .permission(RequiredPermission::Management)
        .params(&[DC])
        .body(RequestBody::ARCHIVE)
        .handler(Handler::OnMember(|context, request, body| Box::pin(restore(context, request, body)))),
];

/// The number of pieces of a response that wait for a slow client.
const CHUNKS_WAITING_MAX: usize = 4;
const CHUNK_BYTES: usize = 256 * 1024;

/// `GET`: creates and sends a snapshot.
async fn save(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let permit = context.permit(request.options).await?;
    let consensus = context.cluster.consensus.clone();
    let dir = context.host.work_dir.clone();
    let spooled =
        context.tasks.spawn_blocking(move || spool_archive(&consensus.view(&permit)?, &consensus.status(), &dir));
    let (archive, index) = spooled.await??;
    let body = streaming_body(&context.tasks, move |out| io::copy(&mut &archive, out).map(drop));
    let mut response = headers::ok_response(value::MIME_GZIP, body);
    headers::add_query_meta(response.headers_mut(), index, context.leader_contact());
    Ok(response)
}

/// Writes the archive to a temporary file, so that a slow client does not keep the view. Returns it with its index.
fn spool_archive(view: &View, status: &Status, dir: &Path) -> Result<(File, Index), ApiError> {
    view.verify()?;
    let index = view.applied_index()?;
    let meta = snapshot_meta(status, index, state_file::file_bytes(view.kv_entries_after(b"", None)?)?);
    let entries = view.kv_entries_after(b"", None)?.map(|entry| entry.map_err(io::Error::other));
    let mut file = create_unnamed_file(dir).map_err(io_error_mapper("make a temporary file", dir))?;
    let packed = container::pack(&meta, entries, &file).and_then(|()| file.rewind());
    packed.map_err(io_error_mapper("write a temporary file", dir))?;
    Ok((file, index))
}

fn snapshot_meta(status: &Status, index: Index, state_bytes: u64) -> Meta {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let servers = status.members.iter().map(|member| Server {
        suffrage: if member.is_voter { 0 } else { 1 },
        id: member.peer.id.to_string(),
        address: member.peer.info.peer_address.clone(),
    });
    Meta {
        version: 1,
        id: format!("{}-{index}-{}", status.term, since_1970.as_millis()),
        index: index.get(),
        term: status.term,
        peers: None,
        configuration: Configuration { servers: servers.collect() },
        configuration_index: 0,
        size: state_bytes,
        cluster_id: status.cluster_id.map(|id| uuid::Uuid::from_bytes(id).to_string()),
    }
}

/// Returns a body that `write` produces while it is sent. A failure truncates it, so that the client cannot mistake it for a complete
/// archive.
pub(super) fn streaming_body(
    tasks: &TaskTracker,
    write: impl FnOnce(&mut BufWriter<ChunkWriter>) -> io::Result<()> + Send + 'static,
) -> Body {
    let (sender, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
    let writing = tasks.spawn_blocking(move || {
        let mut out = BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter { sender: sender.clone() });
        if let Err(error) = write(&mut out).and_then(|()| out.flush()) {
            if error.kind() != io::ErrorKind::BrokenPipe {
                tracing::error!(%error, "archive was cut short");
            }
            // Sending only fails if the client has already disconnected.
            sender.blocking_send(Err(error)).unwrap_or(());
        }
    });
    // The task ends when the archive is complete or the client has disconnected.
    drop(writing);
    Body::Stream(receiver)
}

pub(super) struct ChunkWriter {
    sender: mpsc::Sender<Result<Bytes, io::Error>>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = Bytes::copy_from_slice(bytes);
        self.sender.blocking_send(Ok(chunk)).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// `PUT`: restores a snapshot.
async fn restore(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let signals = restore_signals(context);
    let limits = context.host.limits.current_owned();
    let dir = context.host.work_dir.clone();
    let archive = spool_upload(body, &dir, limits.restore_bytes_max).await?;
    let limits = UnpackLimits { state_bytes_max: limits.restore_bytes_max, value_bytes_max: limits.value_bytes_max };
    let verified = context.tasks.spawn_blocking(move || container::unpack(archive, &dir, limits)).await?;
    let verified = verified.map_err(|error| to_api_error(&error))?;
    let what = format!("{} keys of a snapshot in the form of Consul, in place of all keys", verified.record_count);
    let attempt = AuditedOperation::begin(context, request, event::KV_RESTORE, what);
    let consensus = context.cluster.consensus.clone();
    let tasks = context.tasks.clone();
    let replacing = replace_state(consensus, tasks, verified, signals, attempt.success_row());
    run_audited(context, attempt, replacing).await?;
    Ok(headers::empty_ok())
}

/// Returns the whole chain of causes as one text, with the status 500, as Consul does.
fn to_api_error(error: &ArchiveError) -> ApiError {
    ApiError::refused_with_500(chain(error))
}

/// Writes the body to an unnamed file.
pub(crate) async fn spool_upload(mut body: Upload, dir: &Path, bytes_max: u64) -> Result<File, ApiError> {
    let limit = BodyLimit { bytes_max, error_advice: "Raise `http.restore_bytes_max` to accept it." };
    body.check_content_length(limit)?;
    let file = create_unnamed_file(dir).map_err(io_error_mapper("make a temporary file", dir))?;
    let mut file = tokio::fs::File::from_std(file);
    let mut bytes = 0;
    while let Some(chunk) = body.next_chunk().await? {
        bytes += to_u64(chunk.len());
        if bytes > limit.bytes_max {
            return Err(limit.too_large_error(bytes));
        }
        file.write_all(&chunk).await.map_err(io_error_mapper("write a temporary file", dir))?;
    }
    file.flush().await.map_err(io_error_mapper("write a temporary file", dir))?;
    Ok(file.into_std().await)
}

/// Replaces all data by the verified entries.
async fn replace_state(
    consensus: Consensus,
    tasks: TaskTracker,
    verified: VerifiedStateFile,
    signals: RestoreSignals,
    audit_row: SuccessRow,
) -> Result<RestoreOutcome, RestoreFailure> {
    let entries = verified.record_count;
    let origin = verified.origin;
    let (mut chunker, chunks) = ChunkSender::channel();
    let reading = tasks.spawn_blocking(move || {
        let read = verified.each_entry(|entry| chunker.put(entry));
        chunker.finish(read.map_err(|error| chain(&error)));
    });
    // The task ends when its entries are no longer received.
    drop(reading);
    backup::replace_all_keys(&consensus, origin, entries, chunks, signals, &audit_row).await
}
