//! Replaces a large response by its difference to one that the agent or the linked server already has.

use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::upstream::difference::{Offer, ReadKind, RequestKey, SharedDigest, mark_as_difference};
use hyper::Response;

pub(super) fn read_kind(request: &ApiRequest<'_>) -> ReadKind {
    if request.query.has("index") { ReadKind::Watch } else { ReadKind::Single }
}

/// Replaces the body with a difference, if it fits into the memory of both nodes. `key` returns the key under which the responses to this
/// request are remembered.
pub(super) async fn encode(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    response: &mut Response<Body>,
    offer: Offer,
    digest: SharedDigest,
    key: impl FnOnce() -> Option<RequestKey>,
) {
    let budget = context.host.limits.difference_budget();
    if let Body::Full(body) | Body::FullUnbudgeted(body) = response.body()
        && offer.applies_to(body.len(), read_kind(request), budget)
        && let Some(key) = key()
    {
        let body = body.clone();
        let body_bytes = body.len();
        let sender = context.differences.clone();
        let encode = move || sender.encode(key, offer, &body, &digest, budget);
        let workers = &context.large_reader.large_responses.workers;
        if let Some(difference) = workers.run_unless_small(body_bytes, encode).await {
            *response.body_mut() = Body::FullUnbudgeted(difference);
            mark_as_difference(response.headers_mut());
        }
    }
}
