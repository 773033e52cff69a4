//! Admits the requests of a linked datacenter. They then run like any others, with the permissions of the link and of its client.

use crate::http::config::HostContext;
use crate::http::context::ApiRequest;
use crate::http::limits::Reservation;
use crate::http::protocol::body::Body;
use crate::http::protocol::client::LinkClient;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::route::{Method, RequiredPermission, Route};
use crate::link::HEARTBEAT_PATH;
use crate::upstream::LEADER_PATH;
use bytes::Bytes;
use hyper::Response;
use hyper::header::CONTENT_LENGTH;
use tokio::sync::SemaphorePermit;

/// The part of its quota that a request holds.
pub(super) struct Admission<'l> {
    _slot: SemaphorePermit<'l>,
    _body: Reservation,
}

/// Returns whether a linked server asks this to judge a server. No limit of its clients applies, because a busy link is not down.
pub(super) fn is_probe(path: &str) -> bool {
    [HEARTBEAT_PATH, LEADER_PATH].contains(&path)
}

/// Refuses a route that does not cross links, and a request beyond the quota. Returns the share of the quota that the request holds, or
/// `None` for a probe, which needs none.
pub(super) fn admit<'l>(
    host: &HostContext,
    link: &'l LinkClient,
    route: &Route,
    request: &ApiRequest<'_>,
) -> Result<Option<Admission<'l>>, ApiError> {
    if is_probe(route.template()) {
        return Ok(None);
    }
    if !route.crosses_links() && route.permission != RequiredPermission::LinkConnection {
        return Err(ApiError::forbidden("Permission denied: a linked datacenter cannot use this route"));
    }
    let slot =
        link.quota.request_slot(request.query.has("index"), host.limits.current().watches_max).map_err(|max| {
            ApiError::too_many_requests(format!(
                "{} already has {max} such requests in progress; retry later",
                link.label
            ))
        })?;
    // Without `Content-Length`, a `GET` or `DELETE` reserves nothing, and any other request the size of the largest transaction.
    let stated = request.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let is_read = route.method == Method::Get || route.method == Method::Delete;
    let unstated = if is_read { 0 } else { usize::try_from(host.limits.current().txn_bytes_max).unwrap_or(usize::MAX) };
    let body = link.quota.reserve(stated.unwrap_or(unstated), host.limits.memory_bytes_max())?;
    Ok(Some(Admission { _slot: slot, _body: body }))
}

/// Counts the response to a read in the quota until it is sent, which may take long over a slow link.
pub(super) fn finish(host: &HostContext, link: &LinkClient, route: &Route, response: ApiResult) -> ApiResult {
    // An unknown token means that the link was removed during the request. Its client must not conclude that its own token was deleted.
    let response =
        response.map_err(|error| if let ApiError::UnknownToken = error { ApiError::UnknownAgent } else { error })?;
    if route.method != Method::Get || is_probe(route.template()) {
        return Ok(response);
    }
    let count_in_quota = |bytes: Bytes| {
        link.quota.reserve(bytes.len(), host.limits.memory_bytes_max()).map(|reservation| reservation.attach(bytes))
    };
    let (head, body) = response.into_parts();
    let body = match body {
        Body::Full(bytes) => Body::Full(count_in_quota(bytes)?),
        Body::FullUnbudgeted(bytes) => Body::FullUnbudgeted(count_in_quota(bytes)?),
        Body::Stream(pieces) => Body::Stream(pieces),
    };
    Ok(Response::from_parts(head, body))
}
