//! `/v1/cluster/log`: the committed log in segments, which are stored beside the archives.

use crate::backup::{Lineage, create_segment};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::query::parse_nanos;
use crate::http::route::{Handler, Method, Param, RequiredPermission, Route, RouteBuilder};
use konsul_replication::raft::applied_entries_after;
use konsul_replication::raft_types::{Entry, EntryPayload};
use konsul_state::{Digest, Index, times_of_entry};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

pub(crate) const ROUTES: &[Route] =
    &[RouteBuilder::cluster_api(Method::Get, "/v1/cluster/log", "Read the next log segment; waits for new entries")
        .permission(RequiredPermission::Management)
        .params(&[AFTER_INDEX, EPOCH, PREVIOUS_SEGMENT, ARCHIVED_INDEX, SEGMENT_INTERVAL])
        .handler(Handler::OnMember(|context, request, _| Box::pin(serve_next_segment(context, request))))];

const AFTER_INDEX: Param = Param::new("after", "The last log entry that the client already has.");
const EPOCH: Param = Param::new("epoch", "The recovery epoch of the cluster at that entry.");
const PREVIOUS_SEGMENT: Param = Param::new("previous", "The id of the segment before this one.");
const ARCHIVED_INDEX: Param =
    Param::new("kept", "The last log entry that is stored with the backups, for the metrics.");
const SEGMENT_INTERVAL: Param = Param::new("every", "A segment is closed after this time. Default: 10s.");

/// The size at which a segment is closed, regardless of its age.
const SEGMENT_BYTES: usize = 4 << 20;
const SEGMENT_INTERVAL_DEFAULT: Duration = Duration::from_secs(10);
const SEGMENT_INTERVAL_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn entry_bytes(entry: &Entry) -> usize {
    if let EntryPayload::Normal(proposal) = &entry.payload { proposal.0.len() } else { 0 }
}

/// Returns the entries after `after` as one segment, or an empty body if no entry is applied within the segment interval.
async fn serve_next_segment(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let after = request.query.uint("after")?.unwrap_or(0);
    let every = parse_segment_interval(request)?;
    let previous_segment_id = parse_previous_segment_id(request)?;
    if let Some(archived) = request.query.uint("kept")?.filter(|archived| *archived > 0) {
        update_lag_metric(context, archived).await?;
    }
    let consensus = &context.cluster.consensus;
    let identity = consensus.identity();
    // Entries that the recovery has lost may be in earlier segments.
    if request.query.uint("epoch")?.is_some_and(|epoch| epoch != u64::from(identity.epoch)) {
        return Err(ApiError::not_found("the cluster was recovered after this entry; save an archive"));
    }
    // Writes of keys are answered before the state is committed, and the segment ends where the state does.
    consensus.watches().until_acked_writes_visible().await;
    let next_entry = consensus.watches().until_applied(Index::new(after + 1));
    let is_next_applied = tokio::select! {
        waited = timeout(every, next_entry) => waited.is_ok(),
        () = context.stop.cancelled() => false,
    };
    if !is_next_applied && consensus.watches().applied_index().get() <= after {
        return Ok(headers::ok_response(value::MIME_OCTET_STREAM, Body::EMPTY));
    }
    let entries = collect_segment_entries(context, after, every).await?;
    let lineage = Lineage { cluster_id: identity.cluster_id, epoch: identity.epoch, previous_segment_id };
    let packed = context.tasks.spawn_blocking(move || create_segment(lineage, &entries));
    let (file, info) = packed.await?.map_err(|error| ApiError::refused_with_500(format!("pack the log: {error}")))?;
    let mut response = headers::ok_response(value::MIME_OCTET_STREAM, Body::from(file));
    let info_json = serde_json::to_string(&info).expect("strings and numbers are JSON");
    response.headers_mut().insert(name::LOG_SEGMENT_INFO, headers::text_value(&info_json));
    Ok(response)
}

fn parse_segment_interval(request: &ApiRequest<'_>) -> Result<Duration, ApiError> {
    let Some(text) = request.query.first("every") else { return Ok(SEGMENT_INTERVAL_DEFAULT) };
    if let Some(nanos) = parse_nanos(text)
        && let Ok(interval) = u64::try_from(nanos).map(Duration::from_nanos)
        && interval <= SEGMENT_INTERVAL_MAX
    {
        return Ok(interval);
    }
    Err(ApiError::bad_request("every: a duration up to 60s, as in 10s"))
}

/// Returns zeros if the client names no segment.
fn parse_previous_segment_id(request: &ApiRequest<'_>) -> Result<[u8; 32], ApiError> {
    let text = request.query.first("previous").unwrap_or_default();
    if text.is_empty() {
        return Ok([0; 32]);
    }
    if let Ok(text) = std::str::from_utf8(text)
        && let Ok(Digest(id)) = text.parse()
    {
        return Ok(id);
    }
    Err(ApiError::bad_request("previous: 64 hex digits, the id of a segment"))
}

async fn read_entries(context: &MemberContext, after: u64, bytes_max: usize) -> Result<Option<Vec<Entry>>, ApiError> {
    let consensus = context.cluster.consensus.clone();
    let read = context.tasks.spawn_blocking(move || applied_entries_after(&consensus, after, bytes_max)).await;
    read?.map_err(|error| ApiError::refused_with_500(format!("read the log: {error}")))
}

/// Collects entries until the segment is large or old enough, or the node stops.
async fn collect_segment_entries(context: &MemberContext, after: u64, every: Duration) -> Result<Vec<Entry>, ApiError> {
    let began = Instant::now();
    let mut entries = Vec::<Entry>::new();
    let mut bytes = 0;
    loop {
        // Each round reads only the new entries, because the log is busy enough with the writes of clients.
        let last = entries.last().map_or(after, |entry| entry.log_id.index);
        let more = match read_entries(context, last, SEGMENT_BYTES).await? {
            Some(more) => more,
            // A restore may have continued the log at a higher index. The next request reports that.
            None if !entries.is_empty() => return Ok(entries),
            None => return Err(ApiError::not_found(format!("log entry {} was removed; save an archive", last + 1))),
        };
        bytes += more.iter().map(entry_bytes).sum::<usize>();
        entries.extend(more);
        let is_large = bytes >= SEGMENT_BYTES / 2;
        if is_large || began.elapsed() >= every || context.stop.is_cancelled() {
            return Ok(entries);
        }
        tokio::select! {
            () = sleep(POLL_INTERVAL.min(every)) => {}
            () = context.stop.cancelled() => {}
        }
    }
}

/// Updates the metric with the time until which the log is archived. That is the time of the entry after `archived`, or the current time if
/// there is no such entry or it has no time.
async fn update_lag_metric(context: &MemberContext, archived: u64) -> Result<(), ApiError> {
    let unarchived = read_entries(context, archived, 1).await?.unwrap_or_default();
    let next_entry_times = unarchived.first().and_then(|entry| match &entry.payload {
        EntryPayload::Normal(proposal) => times_of_entry(&proposal.0),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    });
    let archived_until_ms = match next_entry_times {
        Some(times) => times.wall_ms,
        None => context.host.clock.wall().as_millis(),
    };
    context.host.metrics.backup.record_archived_log(archived, archived_until_ms);
    Ok(())
}
