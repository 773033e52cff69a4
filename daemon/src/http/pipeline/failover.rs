//! Executes a prepared query in other datacenters, because this one has no instance for it that stays.
//!
//! The response has no validity for caches, so no host ever returns instances of a datacenter that it cannot reach. An error is marked as
//! that of a link, so that no agent replaces it with local instances that have failed since.

use super::outgoing_link::link_relay;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, status};
use crate::http::protocol::headers::name;
use crate::http::proxy::forwarded_read::filter_params;
use crate::http::proxy::relay::BUFFERED_BYTES_MAX;
use crate::http::read::QueryResponse;
use crate::link::{FailoverOutcome, LinkRoute, first_with_instances};
use crate::prepared_query::{caller_of_stored_token, failover_parameter, find_and_render};
use crate::upstream::{self, LinkGrant};
use bytes::Bytes;
use hyper::{Method, Response};
use konsul_state::Index;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::time::Duration;
use tokio::time::timeout;

/// A datacenter that takes longer is skipped. An election there takes less.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// A longer response has instances, and is not parsed.
const EMPTY_RESPONSE_BYTES_MAX: usize = 16 << 10;
/// The parameters of the client that apply in the other datacenter.
const FORWARDED_PARAMS: [&[u8]; 7] =
    [b"limit", b"pretty", b"stale", b"consistent", b"leader", b"consistency", b"max_stale"];

/// Runs a prepared query in its failover datacenters, if the `local` response has no instances or only drained ones. Returns the response
/// of another datacenter, or `None` if the local one applies. `accepts_stale`: the client has got a stale read here.
pub(super) async fn respond(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    name: &str,
    local: &QueryResponse,
    accepts_stale: bool,
) -> Result<Option<Response<Body>>, ApiError> {
    let (query, routes) = {
        let view = context.cluster.consensus.state().view()?;
        let lacks_instances = || local.has_only_drained() || local.json_body().is_some_and(has_no_instances);
        if view.linked_datacenters()?.is_empty() || !lacks_instances() {
            return Ok(None);
        }
        let query = find_and_render(name, &view)?;
        let caller = caller_of_stored_token(&query).unwrap_or_else(|| request.caller.clone());
        let routes = context.cluster.links.failover_routes(&view, &query.service.failover, &caller)?;
        (query, routes)
    };
    let forwarded = filter_params(request.uri, |name| FORWARDED_PARAMS.contains(&name));
    // The other datacenter does not know the default of this one.
    let stale = if accepts_stale && !request.query.has("stale") { "&stale" } else { "" };
    let parameters = &format!("{}&{forwarded}{stale}", failover_parameter(&query));
    let attempts = routes.iter().zip(1..).map(|(link, failovers)| {
        let path = format!("/v1/internal/link/query?failovers={failovers}&{parameters}");
        execute_in(context, link, path, accepts_stale)
    });
    let mut response = match first_with_instances(attempts.collect()).await {
        Some(FailoverOutcome::Found(response)) => response,
        None => return Ok(None),
        // The drained instances of this datacenter are better than any of the remaining outcomes.
        Some(_) if local.has_only_drained() => return Ok(None),
        Some(FailoverOutcome::OnlyDrained(response) | FailoverOutcome::NoInstances(response)) => response,
        Some(FailoverOutcome::Unknown(datacenter)) => {
            let why = format!("the query has found no instance, and {datacenter} cannot be asked");
            ApiError::refused_with_500(format!("Remote DC has no server currently reachable: {why}")).to_response(false)
        }
    };
    response.headers_mut().remove(name::ONLY_DRAINED);
    LinkGrant::of_policy(Index::ZERO).write_header(response.headers_mut());
    Ok(Some(response))
}

/// Runs the query in one linked datacenter. An error, a timeout and any status except 200 count as an unknown outcome.
async fn execute_in(
    context: &MemberContext,
    link: &LinkRoute,
    path: String,
    accepts_stale: bool,
) -> FailoverOutcome<Response<Body>> {
    let send = async {
        let relay = link_relay(context, link.upstream_for_request(accepts_stale).ok()?);
        let mut request = upstream::build_request(Method::GET, &path, Bytes::new()).ok()?;
        request.headers_mut().clone_from(&link.headers);
        relay.send(request, BUFFERED_BYTES_MAX, None).await.ok().filter(|response| response.status() == status::OK)
    };
    let Ok(Some(response)) = timeout(RESPONSE_TIMEOUT, send).await else {
        return FailoverOutcome::Unknown(link.datacenter().to_owned());
    };
    match response.body() {
        _ if response.headers().contains_key(name::ONLY_DRAINED) => FailoverOutcome::OnlyDrained(response),
        Body::Full(json) | Body::FullUnbudgeted(json) if has_no_instances(json) => {
            FailoverOutcome::NoInstances(response)
        }
        Body::Full(_) | Body::FullUnbudgeted(_) | Body::Stream(_) => FailoverOutcome::Found(response),
    }
}

fn has_no_instances(json: &Bytes) -> bool {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Execution {
        nodes: Vec<IgnoredAny>,
    }
    json.len() <= EMPTY_RESPONSE_BYTES_MAX
        && serde_json::from_slice(json).is_ok_and(|it: Execution| it.nodes.is_empty())
}
