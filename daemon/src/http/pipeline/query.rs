//! Queries of the replicated state: reads with the requested consistency, at once or after a change.

use crate::http::context::{ApiRequest, Context};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, status};
use crate::http::protocol::gzip;
use crate::http::protocol::headers::{self, value};
use crate::http::read::blocking::with_jitter;
use crate::http::read::reader::{CacheLookup, FinishedRead};
use crate::http::read::{CallerQuery, Query, QueryResponse};
use crate::http::validity::Validity;
use crate::raft::{Consistency, ReadPermit};
use hyper::Response;
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use std::sync::Arc;
use std::time::Instant;

pub(super) async fn handle(
    context: &Context,
    request: &ApiRequest<'_>,
    query: Arc<dyn Query>,
) -> Result<Response<Body>, ApiError> {
    let tells_contact = query.reports_last_contact();
    let caller_query = CallerQuery { query, caller: request.caller, access: context.cluster.access.clone() };
    let permit = context.permit(request.options).await?;
    let is_of_agent = request.client.agent().is_some();
    let began = Instant::now();
    // How long the client's token is still valid.
    let token_ttl = if is_of_agent || request.options.seen_index.is_some() {
        // Checked here, because the response may come from another client's equal query, and the token may have expired since.
        let guard = caller_query.guard(&context.cluster.consensus.view(&permit)?)?;
        guard.valid_for(context.host.clock.wall().as_millis())
    } else {
        None
    };
    let FinishedRead { state_index, index, response: reply } = match request.options.seen_index {
        None => match try_inline_read(context, &caller_query, &permit)? {
            ReadAttempt::Small(opened) => opened,
            ReadAttempt::Large => Box::pin(context.reader.open(caller_query, permit, Arc::default())).await?,
        },
        // On the heap, so that requests that do not wait stay small.
        Some(seen) => {
            let wait = with_jitter(request.options.wait);
            // If the token expires while its client waits, the wait ends then, and the permissions are checked again.
            let wait = token_ttl.map_or(wait, |token_ttl| wait.min(token_ttl));
            let answered = tokio::select! {
                biased;
                answered = Box::pin(context.blocking.wait_for_change(caller_query, &permit, seen, wait)) => answered?,
                error = until_outdated(context, request), if has_age_limit(request) || !may_be_stale(context, request) => return Err(error),
            };
            if has_age_limit(request) {
                // The state may have become too old during the wait.
                context.permit(request.options).await?;
            }
            answered
        }
    };
    let mut response = respond(context, request, reply)?;
    headers::index(response.headers_mut(), index);
    if tells_contact {
        headers::add_last_contact(response.headers_mut(), context.leader_contact());
    }
    if is_of_agent {
        let token_ttl = token_ttl.map(|token_ttl| token_ttl.saturating_sub(began.elapsed()));
        Validity { state_index, token_ttl }.write_headers(response.headers_mut());
    }
    Ok(response)
}

fn has_age_limit(request: &ApiRequest<'_>) -> bool {
    request.query.has("max_stale")
}

/// Whether the client accepts the state that this node has now.
pub(super) fn may_be_stale(context: &Context, request: &ApiRequest<'_>) -> bool {
    request.options.consistency(context.host.config.default_consistency, || context.leader_contact())
        == Consistency::Stale
}

/// Returns the error for a waiting client when this node misses changes, and the client does not accept that.
async fn until_outdated(context: &Context, request: &ApiRequest<'_>) -> ApiError {
    loop {
        let error = context.blocking.until_leaderless().await;
        if !may_be_stale(context, request) {
            return error;
        }
    }
}

/// The result of a read on a thread that serves requests.
enum ReadAttempt {
    /// The response, written now or taken from the cache.
    Small(FinishedRead),
    /// The read would take too long for this thread.
    Large,
}

fn try_inline_read(
    context: &Context,
    caller_query: &CallerQuery,
    permit: &ReadPermit,
) -> Result<ReadAttempt, ApiError> {
    let view = context.cluster.consensus.view(permit)?;
    let state_index = view.applied_index()?;
    let guard = caller_query.guard(&view)?;
    let known = match context.reader.cached(caller_query, &view, &guard)? {
        CacheLookup::Hit(index, response) => {
            return Ok(ReadAttempt::Small(FinishedRead { state_index, index, response }));
        }
        CacheLookup::Miss(known) => known,
    };
    let Some(look) = caller_query.read_inline(&view, &guard, 0, &context.host.limits)? else {
        return Ok(ReadAttempt::Large);
    };
    let (index, response) = look.into_response();
    context.reader.cache(caller_query, known, &response);
    Ok(ReadAttempt::Small(FinishedRead { state_index, index, response }))
}

fn respond(context: &Context, request: &ApiRequest<'_>, reply: QueryResponse) -> Result<Response<Body>, ApiError> {
    Ok(match reply {
        QueryResponse::Absent => headers::response(status::ABSENT, Body::EMPTY),
        QueryResponse::Json(body) => headers::ok(value::JSON, Body::Full(body)),
        QueryResponse::Refused(why) => ApiError::refused(String::from(why)).respond(false),
        QueryResponse::Raw(body) => {
            let mut response = headers::response(status::OK, Body::Full(body));
            // The type of the value is unknown. A browser must neither guess it nor execute the value.
            let headers = response.headers_mut();
            headers.insert(CONTENT_TYPE, value::RAW);
            headers.insert(X_CONTENT_TYPE_OPTIONS, value::NOSNIFF);
            headers.insert(CONTENT_SECURITY_POLICY, value::SANDBOX);
            response
        }
        QueryResponse::Large(moment) => {
            let may_be_shortened = moment.may_be_filtered();
            let response = gzip::stream(request.headers, |packed| context.reader.large_responses.send(moment, packed))?;
            if may_be_shortened { headers::mark_filtered(response) } else { response }
        }
        QueryResponse::Filtered(reply) => headers::mark_filtered(respond(context, request, *reply)?),
    })
}
