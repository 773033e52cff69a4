//! Executes a prepared query in other datacenters, because this one has no instance for it.
//!
//! The response has no validity for caches, so no host ever returns instances of a datacenter that it cannot reach.

use super::outgoing_link::link_relay;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, status};
use crate::http::protocol::headers::{name, value};
use crate::http::proxy::forwarded_read::filter_params;
use crate::http::proxy::relay::BUFFERED_BYTES_MAX;
use crate::http::read::QueryResponse;
use crate::link::{FailoverOutcome, LinkRoute, first_with_instances};
use crate::prepared_query::{caller_of_stored_token, failover_parameter, find_and_render};
use crate::upstream;
use bytes::Bytes;
use hyper::{Method, Response};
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

/// Returns the response of another datacenter, or `None` if the local one applies.
pub(super) async fn respond(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    name: &str,
    local: &QueryResponse,
) -> Result<Option<Response<Body>>, ApiError> {
    let (query, routes) = {
        let view = context.cluster.consensus.state().view()?;
        if view.linked_datacenters()?.is_empty() || !local.json_body().is_some_and(has_no_instances) {
            return Ok(None);
        }
        let query = find_and_render(name, &view)?;
        let caller = caller_of_stored_token(&query).unwrap_or_else(|| request.caller.clone());
        let routes = context.cluster.links.failover_routes(&view, &query.service.failover, &caller)?;
        (query, routes)
    };
    let forwarded = filter_params(request.uri, |name| FORWARDED_PARAMS.contains(&name));
    let parameters = &format!("{}&{forwarded}", failover_parameter(&query));
    let attempts = routes.iter().zip(1..).map(|(link, failovers)| {
        let path = format!("/v1/internal/link/query?failovers={failovers}&{parameters}");
        execute_in(context, link, path)
    });
    let mut response = match first_with_instances(attempts.collect()).await {
        None => return Ok(None),
        Some(FailoverOutcome::Found(response) | FailoverOutcome::NoInstances(response)) => response,
        Some(FailoverOutcome::Unknown(datacenter)) => {
            return Err(ApiError::refused_with_500(format!(
                "Remote DC has no server currently reachable: the query has found no instance, and {datacenter} cannot be asked"
            )));
        }
    };
    response.headers_mut().insert(name::FROM_OTHER_DATACENTER, value::TRUE);
    Ok(Some(response))
}

/// Needs a leader there even for a stale read, because the last server of a lost site would keep naming its instances.
async fn execute_in(context: &MemberContext, link: &LinkRoute, path: String) -> FailoverOutcome<Response<Body>> {
    let send = async {
        let relay = link_relay(context, link.upstream_for_request(false).ok()?);
        let mut request = upstream::build_request(Method::GET, &path, Bytes::new()).ok()?;
        request.headers_mut().clone_from(&link.headers);
        relay.send(request, BUFFERED_BYTES_MAX, None).await.ok().filter(|response| response.status() == status::OK)
    };
    let Ok(Some(response)) = timeout(RESPONSE_TIMEOUT, send).await else {
        return FailoverOutcome::Unknown(link.datacenter().to_owned());
    };
    match response.body() {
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
