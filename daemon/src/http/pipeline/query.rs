//! Queries of the replicated state: reads with the requested consistency, at once or after a change.

use super::{difference, failover};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, status};
use crate::http::protocol::gzip::{self, SharedCompressedBody};
use crate::http::protocol::headers::{self, name, value};
use crate::http::read::blocking::with_jitter;
use crate::http::read::large::CollectedList;
use crate::http::read::reader::{CacheLookup, FinishedRead};
use crate::http::read::{Query, QueryResponse, QueryWithCaller};
use crate::http::validity::CacheValidity;
use crate::upstream::difference::{Offer, RequestKey};
use hyper::Response;
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use konsul_replication::raft::{Consistency, ReadPermit};
use std::sync::Arc;
use std::time::Instant;

/// Reads the state, at once or after the wait of a blocking query, and builds the response. A prepared query without instances may fail
/// over to another datacenter. A proxy also learns how long it may cache the response, and may get a difference instead of the whole body.
pub(super) async fn handle(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    query: Arc<dyn Query>,
) -> Result<Response<Body>, ApiError> {
    let reports_last_contact = query.reports_last_contact();
    let caller_query =
        QueryWithCaller { query: Arc::clone(&query), caller: request.caller.clone(), acl: context.cluster.acl.clone() };
    let permit = context.permit(request.options).await?;
    let is_of_proxy = request.client.is_proxy();
    let offer = if is_of_proxy {
        Offer::from_headers(request.headers).map(|offer| (offer, caller_query.clone()))
    } else {
        None
    };
    let began = Instant::now();
    // How long the client's token is still valid.
    let token_ttl = if is_of_proxy || request.options.seen_index.is_some() {
        // Checked here, because the response may come from another client's equal query, and the token may have expired since.
        let guard = caller_query.acl_guard(&context.cluster.consensus.view(&permit)?)?;
        guard.remaining_validity(context.host.clock.wall().as_millis())
    } else {
        None
    };
    let FinishedRead { state_index, index, response: reply } = match request.options.seen_index {
        None => match try_inline_read(context, &caller_query, &permit)? {
            InlineReadOutcome::Finished(finished) => finished,
            InlineReadOutcome::TooLarge => {
                Box::pin(context.large_reader.read_in_steps(caller_query, permit, Arc::default())).await?
            }
        },
        // On the heap, so that requests that do not wait stay small.
        Some(seen) => {
            let wait = with_jitter(request.options.wait);
            // If the token expires while its client waits, the wait ends then, and the permissions are checked again.
            let wait = token_ttl.map_or(wait, |token_ttl| wait.min(token_ttl));
            let finished = tokio::select! {
                biased;
                read = Box::pin(context.blocking_queries.wait_for_change(caller_query, &permit, seen, wait)) => read?,
                error = until_state_too_stale(context, request), if limits_staleness(context, request) => return Err(error),
            };
            if has_age_limit(request) {
                // The state may have become too old during the wait.
                context.permit(request.options).await?;
            }
            finished
        }
    };
    if let Some(name) = query.executed_prepared_query()
        && let Some(mut response) =
            Box::pin(failover::respond(context, request, name, &reply, accepts_stale_read(context, request))).await?
    {
        headers::index(response.headers_mut(), index);
        return Ok(response);
    }
    let mut response = match offer {
        Some((offer, query)) => Box::pin(respond_to_offer(context, request, reply, &query, offer)).await?,
        None => respond(context, request, reply)?,
    };
    headers::index(response.headers_mut(), index);
    if reports_last_contact {
        headers::add_last_contact(response.headers_mut(), context.leader_contact());
    }
    if is_of_proxy {
        let token_ttl = token_ttl.map(|token_ttl| token_ttl.saturating_sub(began.elapsed()));
        CacheValidity { state_index, token_ttl }.write_headers(response.headers_mut());
    }
    Ok(response)
}

fn has_age_limit(request: &ApiRequest<'_>) -> bool {
    request.query.has("max_stale")
}

/// Whether the state of this node can become too stale for the client while it waits.
fn limits_staleness(context: &MemberContext, request: &ApiRequest<'_>) -> bool {
    has_age_limit(request) || !accepts_stale_read(context, request)
}

/// Whether the client accepts the state that this node has now.
pub(super) fn accepts_stale_read(context: &MemberContext, request: &ApiRequest<'_>) -> bool {
    request.options.consistency(context.host.config.default_consistency, || context.leader_contact())
        == Consistency::Stale
}

/// Returns the error for a waiting client when this node misses changes, and the client does not accept that.
async fn until_state_too_stale(context: &MemberContext, request: &ApiRequest<'_>) -> ApiError {
    loop {
        let error = context.blocking_queries.until_leaderless().await;
        if !accepts_stale_read(context, request) {
            return error;
        }
    }
}

/// The result of a read on a thread that serves requests.
enum InlineReadOutcome {
    /// The response, written now or taken from the cache.
    Finished(FinishedRead),
    /// The read would take too long for this thread.
    TooLarge,
}

/// Returns the cached response, or reads it on this thread and offers it to the cache. Returns `TooLarge` if the read would take too long.
fn try_inline_read(
    context: &MemberContext,
    caller_query: &QueryWithCaller,
    permit: &ReadPermit,
) -> Result<InlineReadOutcome, ApiError> {
    let view = context.cluster.consensus.view(permit)?;
    let state_index = view.applied_index()?;
    let guard = caller_query.acl_guard(&view)?;
    let miss = match context.large_reader.cached(caller_query, &view, &guard)? {
        CacheLookup::Hit(index, response) => {
            return Ok(InlineReadOutcome::Finished(FinishedRead { state_index, index, response }));
        }
        CacheLookup::Miss(miss) => miss,
    };
    let Some(result) = caller_query.read_inline(&view, &guard, 0, &context.host.limits)? else {
        return Ok(InlineReadOutcome::TooLarge);
    };
    let (index, response) = result.into_response();
    context.large_reader.store_in_cache(caller_query, miss, &response);
    Ok(InlineReadOutcome::Finished(FinishedRead { state_index, index, response }))
}

/// Returns a large response as a difference, if it fits into the memory of both nodes.
async fn respond_to_offer(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    mut reply: QueryResponse,
    query: &QueryWithCaller,
    offer: Offer,
) -> Result<Response<Body>, ApiError> {
    // A difference needs the whole body, so a list that would be streamed is collected first. It is kept until the difference is encoded.
    let collection;
    if let QueryResponse::Large(view) = &reply {
        let bytes_max = context.host.limits.difference_budget().body_bytes_max();
        collection =
            context.large_reader.large_responses.collect(view, bytes_max, difference::read_kind(request)).await;
        if let Some(CollectedList { json, digest, .. }) =
            collection.list().filter(|list| list.json.len() <= offer.body_bytes_max)
        {
            let whole = QueryResponse::Json(json.clone(), SharedCompressedBody::default(), digest.clone());
            reply = if view.may_be_filtered() { QueryResponse::FilteredByAcls(Box::new(whole)) } else { whole };
        }
    }
    let digest = reply.shared_digest();
    let mut response = respond(context, request, reply)?;
    difference::encode(context, request, &mut response, offer, digest, || request_key(context, query)).await;
    Ok(response)
}

/// Returns the key under which the responses to a query are remembered, or `None` if the client's token has just become invalid. It contains
/// the client's own rules, because the index of all permissions changes with each login of any client.
fn request_key(context: &MemberContext, query: &QueryWithCaller) -> Option<RequestKey> {
    let view = context.cluster.consensus.state().view().ok()?;
    if let Some(shared) = query.for_equal_tokens(&view).ok()? {
        return Some(RequestKey::of(&shared));
    }
    let guard = query.acl_guard(&view).ok()?;
    let permissions = serde_json::to_vec(&guard.agent_permissions()).expect("permissions are JSON");
    Some(RequestKey::of(&(query, permissions)))
}

fn respond(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    reply: QueryResponse,
) -> Result<Response<Body>, ApiError> {
    Ok(match reply {
        QueryResponse::Absent => headers::response(status::STATUS_ABSENT, Body::EMPTY),
        QueryResponse::Json(body, compressed, _) => {
            let mut response = headers::ok_response(value::MIME_JSON, Body::Full(body));
            if gzip::compressible_body(request.headers, &response).is_some() {
                response.extensions_mut().insert(compressed);
            }
            response
        }
        QueryResponse::InvalidQuery(why) => ApiError::refused_with_500(String::from(why)).to_response(false),
        QueryResponse::Raw(body) => {
            let mut response = headers::response(status::OK, Body::Full(body));
            // The type of the value is unknown. A browser must neither guess it nor execute the value.
            let headers = response.headers_mut();
            headers.insert(CONTENT_TYPE, value::MIME_RAW_VALUE);
            headers.insert(X_CONTENT_TYPE_OPTIONS, value::NOSNIFF);
            headers.insert(CONTENT_SECURITY_POLICY, value::CSP_SANDBOX);
            response
        }
        QueryResponse::Large(view) => {
            let may_be_filtered = view.may_be_filtered();
            let response = gzip::streamed_json_response(request.headers, |is_compressed| {
                context.large_reader.large_responses.stream_body(view, is_compressed)
            })?;
            if may_be_filtered { headers::mark_filtered(response) } else { response }
        }
        QueryResponse::FilteredByAcls(reply) => headers::mark_filtered(respond(context, request, *reply)?),
        QueryResponse::OnlyDrained(reply) => {
            let mut response = respond(context, request, *reply)?;
            if let Client::Link(_) = request.client {
                response.headers_mut().insert(name::ONLY_DRAINED, value::TRUE);
            }
            response
        }
    })
}
