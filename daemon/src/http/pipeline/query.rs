//! Queries of the replicated state: reads with the requested consistency, at once or after a change.

use crate::http::context::{ApiRequest, Context};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, status};
use crate::http::protocol::gzip;
use crate::http::protocol::headers::{self, value};
use crate::http::read::blocking::with_jitter;
use crate::http::read::reader::{Opened, Recent};
use crate::http::read::{Answer, Query, Question};
use crate::http::validity::Validity;
use crate::raft::{Consistency, ReadPermit};
use hyper::Response;
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use std::sync::Arc;
use std::time::Instant;

pub(super) async fn answer(
    context: &Context,
    request: &ApiRequest<'_>,
    query: Arc<dyn Query>,
) -> Result<Response<Body>, ApiError> {
    let tells_contact = query.tells_contact();
    let question = Question { query, asker: request.asker, access: context.cluster.access.clone() };
    let permit = context.permit(request.options).await?;
    let is_of_agent = request.client.agent().is_some();
    let began = Instant::now();
    // How long the client's token is still valid.
    let left = if is_of_agent || request.options.seen.is_some() {
        // Checked here, because the response may come from another client's equal query, and the token may have expired since.
        let guard = question.guard(&context.cluster.consensus.view(&permit)?)?;
        guard.valid_for(context.host.clock.wall().as_millis())
    } else {
        None
    };
    let Opened { at, index, answer } = match request.options.seen {
        None => match look(context, &question, &permit)? {
            ReadAttempt::Small(opened) => opened,
            ReadAttempt::Large => Box::pin(context.reader.open(question, permit, Arc::default())).await?,
        },
        // On the heap, so that requests that do not wait stay small.
        Some(seen) => {
            let wait = with_jitter(request.options.wait);
            // If the token expires while its client waits, the wait ends then, and the permissions are checked again.
            let wait = left.map_or(wait, |left| wait.min(left));
            let answered = tokio::select! {
                biased;
                answered = Box::pin(context.blocking.answer(question, &permit, seen, wait)) => answered?,
                error = until_outdated(context, request), if has_age_limit(request) || !may_be_stale(context, request) => return Err(error),
            };
            if has_age_limit(request) {
                // The state may have become too old during the wait.
                context.permit(request.options).await?;
            }
            answered
        }
    };
    let mut response = respond(context, request, answer)?;
    headers::index(response.headers_mut(), index);
    if tells_contact {
        headers::contact_meta(response.headers_mut(), context.contact());
    }
    if is_of_agent {
        let left = left.map(|left| left.saturating_sub(began.elapsed()));
        Validity { state: at, left }.put(response.headers_mut());
    }
    Ok(response)
}

fn has_age_limit(request: &ApiRequest<'_>) -> bool {
    request.query.has("max_stale")
}

/// Whether the client accepts the state that this node has now.
pub(super) fn may_be_stale(context: &Context, request: &ApiRequest<'_>) -> bool {
    request.options.consistency(context.host.config.default_consistency, || context.contact()) == Consistency::Stale
}

/// Returns the error for a waiting client when this node misses changes, and the client does not accept that.
async fn until_outdated(context: &Context, request: &ApiRequest<'_>) -> ApiError {
    loop {
        let error = context.blocking.without_leader().await;
        if !may_be_stale(context, request) {
            return error;
        }
    }
}

/// The result of a read on a thread that serves requests.
enum ReadAttempt {
    /// The response, written now or taken from the cache.
    Small(Opened),
    /// The read would take too long for this thread.
    Large,
}

fn look(context: &Context, question: &Question, permit: &ReadPermit) -> Result<ReadAttempt, ApiError> {
    let view = context.cluster.consensus.view(permit)?;
    let at = view.applied()?;
    let guard = question.guard(&view)?;
    let known = match context.reader.recent(question, &view, &guard)? {
        Recent::Answer(index, answer) => return Ok(ReadAttempt::Small(Opened { at, index, answer })),
        Recent::None(known) => known,
    };
    let Some(look) = question.look(&view, &guard, 0, &context.host.limits)? else { return Ok(ReadAttempt::Large) };
    let (index, answer) = look.into_answer();
    context.reader.keep(question, known, &answer);
    Ok(ReadAttempt::Small(Opened { at, index, answer }))
}

fn respond(context: &Context, request: &ApiRequest<'_>, answer: Answer) -> Result<Response<Body>, ApiError> {
    Ok(match answer {
        Answer::Absent => headers::response(status::ABSENT, Body::EMPTY),
        Answer::Json(body) => headers::ok(value::JSON, Body::Whole(body)),
        Answer::Refused(why) => ApiError::refused(String::from(why)).respond(false),
        Answer::Raw(body) => {
            let mut response = headers::response(status::OK, Body::Whole(body));
            // The type of the value is unknown. A browser must neither guess it nor execute the value.
            let headers = response.headers_mut();
            headers.insert(CONTENT_TYPE, value::RAW);
            headers.insert(X_CONTENT_TYPE_OPTIONS, value::NOSNIFF);
            headers.insert(CONTENT_SECURITY_POLICY, value::SANDBOX);
            response
        }
        Answer::Large(moment) => {
            let may_be_shortened = moment.may_be_shortened();
            let response = gzip::stream(request.headers, |packed| context.reader.large.send(moment, packed))?;
            if may_be_shortened { headers::shortened(response) } else { response }
        }
        Answer::Shortened(answer) => headers::shortened(respond(context, request, *answer)?),
    })
}
