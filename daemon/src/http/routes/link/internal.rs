//! `/v1/internal/link/*`: the requests of a linked datacenter for which clients have no route. The connection determines the link.

use crate::dns::QueryOrigin;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::Upload;
use crate::http::route::{
    Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use crate::http::routes::agent_host::{self, ADDRESSES_MAX, DNS_SETTINGS, TRANSPORT, WEIGHTS};
use crate::http::routes::prepared_query::{LIMIT, execute};
use crate::link::{DNS_PATH, HEARTBEAT_PATH};
use crate::prepared_query::parse_for_failover;
use crate::upstream::LinkGrant;
use konsul_api::link::LinkHeartbeat;
use konsul_api::text::hex;
use konsul_replication::raft::{self, Consistency};
use konsul_state::Index;

pub(crate) const ROUTES: &[Route] = &[
    route(Method::Get, HEARTBEAT_PATH, "Read what a linked datacenter has to know of this one")
        .handler(Handler::OnMember(|context, request, _| Box::pin(heartbeat(context, request)))),
    RouteBuilder::catalog_read("/v1/internal/link/query", "Execute a prepared query of a linked datacenter")
        .permission(RequiredPermission::LinkConnection)
        .read_params(ReadParamSupport::Consistency)
        .params(&[DEFINITION, FAILOVERS, LIMIT, PRETTY])
        .handler(Handler::StateQuery(execute::failover_query)),
    route(Method::Post, DNS_PATH, "Answer a DNS query of a client in a linked datacenter")
        .params(&[TRANSPORT, DNS_SETTINGS, ADDRESSES_MAX, WEIGHTS, DEFINITION])
        .body(RequestBody::Bytes { description: "The query." })
        .handler(Handler::OnMember(|context, request, body| Box::pin(resolve_dns_query(context, request, body)))),
];

const DEFINITION: Param = Param::new("definition", "The prepared query that fails over, as JSON.");
const FAILOVERS: Param = Param::new("failovers", "How many datacenters it has asked, including this one.");

const fn route(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::new(method, template, summary).permission(RequiredPermission::LinkConnection)
}

/// Returns the index since which the policy of the link is unchanged.
async fn policy_index(context: &MemberContext, request: &ApiRequest<'_>) -> Result<Index, ApiError> {
    let Client::Link(link) = request.client else { return Err(ApiError::UnknownAgent) };
    let row = context.view(Consistency::Stale).await?.link_from_key(&link.spki_hash)?;
    Ok(row.ok_or(ApiError::UnknownAgent)?.modify_index)
}

async fn heartbeat(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let consensus = &context.cluster.consensus;
    let policy_index = policy_index(context, request).await?.get();
    let members = consensus.status().members.into_iter();
    Ok(request.respond_json(&LinkHeartbeat {
        policy_index,
        datacenter: request.datacenter.to_owned(),
        has_leader: context.leader_contact().is_leader_known && !raft::is_outpaced(consensus),
        ca_pin: hex(&agent_host::ca_pin(context)?),
        addresses: members.map(|member| member.peer.info.peer_address).collect(),
    }))
}

async fn resolve_dns_query(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    // The policy is read first, so that a link that was just removed gets an error instead of an empty DNS reply.
    let grant = LinkGrant::of_policy(policy_index(context, request).await?);
    let failover = match request.query.first(DEFINITION.name) {
        Some(definition) => Some(Box::new(parse_for_failover(definition).map_err(ApiError::bad_request)?)),
        None => None,
    };
    let origin = QueryOrigin::Link { caller: request.caller.clone(), failover };
    let mut response = agent_host::resolve_dns_query(context, request, body, origin).await?;
    grant.write_header(response.headers_mut());
    Ok(response)
}
