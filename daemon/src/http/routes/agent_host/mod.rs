//! `/v1/internal/agent/*`: requests of an agent, which runs the services and checks of that host itself. The connection
//! determines the host, so no request names it.

mod rows;

pub(crate) use rows::ca_pin;

use crate::cluster::agent_release;
use crate::dns::{self, DnsOverrides, Protocol, QueryOrigin, RequestingAgent};
use crate::http::agent_api::{ServerApi as _, ServiceOrCheck};
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::route::{Handler, Method, Param, RequestBody, RequiredPermission, Route, RouteBuilder};
use crate::http::routes::cluster::membership;
use crate::upstream::FRAMED_DNS_REPLY_TYPE;
use konsul_api::acl::PermissionDenial;
use konsul_api::upgrade::TOO_OLD_TEXT;
use konsul_replication::raft::Consistency;

pub(crate) const ROUTES: &[Route] = &[
    route(Method::Get, "/v1/internal/agent/rows", "Wait for a change of the host, its services and its checks")
        .params(&[ROWS_HASH, ROWS_VERSION, KNOWN_CLUSTER_INFO, PROCESS_NONCE, PROCESS_AGE_MS])
        .handler(Handler::OnMember(|context, request, _| Box::pin(rows::watch_rows(context, request)))),
    route(Method::Post, "/v1/internal/agent/first", "Wait until the host is known not to be a copy of another one")
        // Not GET: an agent that stops must not send it again to the next server.
        .params(&[PROCESS_NONCE, PROCESS_AGE_MS, ENDED_PROCESSES])
        .handler(Handler::OnMember(|context, request, _| Box::pin(rows::confirm_host_not_cloned(context, request)))),
    route(Method::Put, "/v1/internal/agent/write", "Change the services and checks of the host")
        .params(&[ROWS_VERSION, HAS_CHOSEN_ADDRESS])
        .body(RequestBody::Bytes { description: "A command of the log that changes the catalog." })
        .handler(Handler::OnMember(|context, request, body| Box::pin(rows::write(context, request, body)))),
    route(Method::Get, "/v1/internal/agent/rights", "Read the permissions of a client of the host")
        .params(&[STALE])
        .handler(Handler::OnMember(|context, request, _| Box::pin(read_permissions(context, request)))),
    route(Method::Post, "/v1/internal/agent/refusals", "Record which permissions the clients of the host lacked")
        .body(RequestBody::Bytes { description: "A list as in `GET /v1/acl/refusals`, as JSON." })
        .handler(Handler::OnMember(|context, request, body| Box::pin(record_refusals(context, request, body)))),
    route(
        Method::Get,
        "/v1/internal/agent/members",
        "List the members and the agents that a client of the host may see",
    )
    .handler(Handler::OnMember(|context, request, _| Box::pin(list_members(context, request)))),
    route(Method::Get, "/v1/internal/agent/elsewhere", "Check that no other host has a service or check")
        .params(&[SERVICE, CHECK])
        .handler(Handler::OnMember(|context, request, _| Box::pin(check_id_not_on_other_host(context, request)))),
    route(Method::Post, "/v1/internal/agent/dns", "Answer a DNS query of a client of the host")
        .params(&[TRANSPORT, DNS_SETTINGS, ADDRESSES_MAX, WEIGHTS])
        .body(RequestBody::Bytes { description: "The query." })
        .handler(Handler::OnMember(|context, request, body| {
            Box::pin(resolve_dns_query(context, request, body, QueryOrigin::Local))
        })),
    route(
        Method::Post,
        "/v1/internal/agent/answers",
        "Send the answers to DNS queries, and each one again when it changes",
    )
    .params(&[DNS_SETTINGS, ADDRESSES_MAX, WEIGHTS])
    .body(RequestBody::Bytes { description: "The queries, each preceded by its length as over TCP." })
    .handler(Handler::OnMember(|context, request, body| Box::pin(stream_dns_answers(context, request, body)))),
    route(Method::Post, "/v1/internal/agent/leave", "Remove the host from the cluster")
        .handler(Handler::OnMember(|context, request, _| Box::pin(leave(context, request)))),
];

const ROWS_HASH: Param = Param::new("hash", "The hash of the rows that the host has.");
const ROWS_VERSION: Param = Param::new("version", "The newest cluster version that the host supports.");
const HAS_CHOSEN_ADDRESS: Param =
    Param::flag("chosen", "The host has chosen its address, which may differ from that of the connection.");
const KNOWN_CLUSTER_INFO: Param =
    Param::new("contacts", "Identifies what the host knows of the cluster, as in the last response.");
const PROCESS_NONCE: Param = Param::new("process", "A random number that the process of the host chose at its start.");
const PROCESS_AGE_MS: Param = Param::new("age", "The time since that start, in milliseconds.");
const ENDED_PROCESSES: Param =
    Param::new("ended", "The numbers of the processes before it that have stopped in order, separated by commas.");
const STALE: Param = Param::flag("stale", "Accept the permissions that this server knows, which needs no leader.");
const SERVICE: Param = Param::new("service", "The id of the service.");
const CHECK: Param = Param::new("check", "The id of the check.");
pub(crate) const WEIGHTS: Param = Param::flag("weights", "Required. It shows that the host can read the response.");
pub(crate) const TRANSPORT: Param = Param::new("transport", "The protocol of the client: udp or tcp.");
pub(crate) const DNS_SETTINGS: Param =
    Param::new("settings", "The keys of the section dns that the host sets, in a binary format.");
pub(crate) const ADDRESSES_MAX: Param =
    Param::new("addresses", "`dns.addresses_max` of the host; empty: it is not set.");

/// Valid queries with all usual options are smaller.
const DNS_QUERY_LIMIT: BodyLimit = BodyLimit { bytes_max: 4_096, error_advice: "The body is one DNS query." };

/// A host asks for the answers to a thousand queries.
const DNS_QUERY_LIST_LIMIT: BodyLimit = BodyLimit { bytes_max: 1 << 20, error_advice: "Ask for fewer answers." };

/// A host records a limited number of them, each with the name of a resource.
const REFUSALS_LIMIT: BodyLimit = BodyLimit { bytes_max: 4 << 20, error_advice: "Send them in several requests." };

const fn route(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::new(method, template, summary).permission(RequiredPermission::AgentConnection)
}

/// Counts a request of an agent as a sign of life, unless the agent is too old. Such a host has to turn critical, because the results of its
/// checks no longer arrive, and its clients are refused. The routes of this module decide for themselves, because an upgraded agent reports
/// its new release through them.
pub(crate) fn admit_request(context: &MemberContext, route: &Route, request: &ApiRequest<'_>) -> Result<(), ApiError> {
    let Some(host) = request.client.agent() else { return Ok(()) };
    let is_too_old =
        host.was_too_old && agent_release::is_too_old(&context.cluster.consensus.state().view()?, &host.name)?;
    if !is_too_old {
        context.cluster.liveness.record_request_if_alive(&host.name);
    } else if route.permission != RequiredPermission::AgentConnection {
        return Err(too_old_error(request));
    }
    Ok(())
}

async fn read_permissions(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let mut response = if request.query.has(STALE.name) {
        let view = context.view(Consistency::Stale).await?;
        let guard = context.cluster.acl.guard_for(&request.caller, &view)?;
        let mut response = request.respond_json(&guard.agent_permissions());
        // The host may know of a later loss of permissions.
        response.headers_mut().insert(name::REVOCATION_INDEX, view.revocation_index()?.get().into());
        response
    } else {
        request.respond_json(&context.fresh_acl_guard(request).await?.agent_permissions())
    };
    // Without access control, this server answers without a leader, too. A host that looks for a server has to know that.
    headers::add_last_contact(response.headers_mut(), context.leader_contact());
    Ok(response)
}

async fn record_refusals(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let list: Vec<PermissionDenial> = serde_json::from_slice(&upload::read(body, REFUSALS_LIMIT).await?)
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let now_ms = context.host.clock.wall().as_millis();
    context.cluster.acl.refusals().merge(&list, request.client.address(), now_ms);
    Ok(headers::empty_ok())
}

async fn list_members(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let guard = context.acl_guard(request)?;
    let mut members = context.members(request).await?;
    members.retain(|member| guard.may_see_node(&member.name));
    Ok(request.respond_json(&members))
}

async fn check_id_not_on_other_host(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let service = request.query.all_texts("service").next();
    let check = request.query.all_texts("check").next();
    let sought = match (&service, &check) {
        (Some(id), _) => ServiceOrCheck::Service(id),
        (None, Some(id)) => ServiceOrCheck::Check(id),
        (None, None) => return Err(ApiError::bad_request("Missing service or check")),
    };
    context.refuse_if_on_other_host(request, sought).await?;
    Ok(headers::empty_ok())
}

pub(crate) async fn resolve_dns_query(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    body: Upload,
    origin: QueryOrigin,
) -> ApiResult {
    let query = upload::read(body, DNS_QUERY_LIMIT).await?;
    let is_tcp = request.query.all_texts("transport").next().is_some_and(|transport| transport == "tcp");
    let protocol = if is_tcp { Protocol::Tcp } else { Protocol::Udp };
    let host = requesting_agent(request)?;
    let reply = context.cluster.agent_dns.resolve(host, origin, query, protocol).await;
    let reply = reply.map_err(|error| ApiError::no_cluster(error.to_string()))?;
    let reply = reply.ok_or_else(|| ApiError::bad_request("the body is not a DNS query"))?;
    let mut response = headers::ok_response(FRAMED_DNS_REPLY_TYPE, Body::from(reply.body));
    if let Some(grant) = reply.link_grant {
        grant.write_header(response.headers_mut());
    }
    if reply.has_only_drained {
        response.headers_mut().insert(name::ONLY_DRAINED, value::TRUE);
    }
    Ok(response)
}

async fn stream_dns_answers(context: &MemberContext, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let queries = dns::decode_questions(&upload::read(body, DNS_QUERY_LIST_LIMIT).await?);
    let queries = queries.ok_or_else(|| ApiError::bad_request("the body is not a list of up to 1000 DNS queries"))?;
    let frames = context.cluster.agent_dns.subscribe(requesting_agent(request)?, queries, context.stop.clone()).await;
    Ok(headers::ok_response(value::MIME_OCTET_STREAM, Body::Stream(frames)))
}

fn requesting_agent(request: &ApiRequest<'_>) -> Result<RequestingAgent, ApiError> {
    if !request.query.has(WEIGHTS.name) {
        return Err(too_old_error(request));
    }
    let overrides = request.query.first(DNS_SETTINGS.name).map(DnsOverrides::decode).transpose();
    Ok(RequestingAgent {
        name: request.node_name.to_owned(),
        overrides: overrides
            .map_err(|error| ApiError::bad_request(format!("Invalid settings: {error}")))?
            .unwrap_or_default(),
        addresses_max: request.query.text(ADDRESSES_MAX.name).parse().ok(),
    })
}

/// Refuses an agent or a linked datacenter that would misread the responses of this release.
fn too_old_error(request: &ApiRequest<'_>) -> ApiError {
    ApiError::bad_request(format!("{} {TOO_OLD_TEXT}", request.client.audit_name()))
}

async fn leave(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    membership::remove_agent(context, request, request.node_name).await?;
    Ok(headers::empty_ok())
}
