//! Processes one request: parses its path, finds its route, and returns the response.

mod difference;
mod failover;
mod flags;
mod incoming_link;
mod metrics;
mod origin;
mod outgoing_link;
mod outpaced;
mod postpone;
mod query;
mod redirect;
mod scope;
mod standby;

pub(crate) use crate::http::routes::problems::run_problem_counter;
pub(crate) use metrics::RouteMetrics;
pub(crate) use postpone::replay_pending;

use crate::acl::{Denied, Refusal};
use crate::http::config::{HostContext, WaitingNode};
use crate::http::context::{AgentNode, ApiRequest, MemberContext, NodeState};
use crate::http::forward::{Forwarding, forward, with_outage_reason};
use crate::http::host_grants::{with_grant_advice, with_host_mark};
use crate::http::permissions;
use crate::http::protocol::body::Body;
use crate::http::protocol::client::{Client, PortKind};
use crate::http::protocol::error::ApiError;
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::query::{QueryString, ReadOptions, check_datacenter};
use crate::http::protocol::request_body::RequestBody;
use crate::http::protocol::upload::{UnreadBody, Upload};
use crate::http::protocol::{gzip, path};
use crate::http::route::{
    ErrorFormat, Handler, Method as RouteMethod, ReadParamSupport, RequiredPermission, Route, WritesState,
};
use crate::http::router::{self, ROUTES, RouteMatch};
use crate::http::routes::agent_host;
use crate::http::routes::cluster::init_or_join;
use crate::http::routes::issuer;
use crate::http::workers::Workers;
use crate::upstream::RENEW_SESSION_PATH;
use bytes::Bytes;
use flate2::Compression;
use hyper::header::{ALLOW, HeaderMap, VARY};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};
use konsul_replication::raft::{Consistency, LeaderContact};
use konsul_replication::storage::AclEnforcement;
use konsul_replication::telemetry::trace;
use konsul_state::Index;
use redirect::{permanent_redirect, unclean_path_response, with_trailing_slash};
use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::SetOnce;

/// The path of the requests that an agent sends itself.
const INTERNAL_AGENT_PREFIX: &str = "/v1/internal/agent/";
/// The request with which the answering host leaves the cluster.
const LEAVE_PATH: &str = "/v1/cluster/leave";
const JOIN_PATH: &str = "/v1/cluster/join";

/// Answers any request. `rest`: receives the part of the body that is not read.
pub(crate) async fn handle(
    node: NodeState<'_>,
    metrics: &RouteMetrics,
    client: &Client,
    request: Request<impl Into<RequestBody>>,
    rest: Option<UnreadBody>,
) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let body = Upload::new(body.into(), &node.host().limits, rest);
    handle_parts(node, metrics, client, &parts, body).await
}

/// Answers a request whose body was read before.
pub(crate) async fn handle_buffered(
    node: NodeState<'_>,
    metrics: &RouteMetrics,
    client: &Client,
    parts: &Parts,
    body: Bytes,
) -> Response<Body> {
    let body = if body.is_empty() { Upload::empty() } else { Upload::from_bytes(body) };
    handle_parts(node, metrics, client, parts, body).await
}

async fn handle_parts(
    node: NodeState<'_>,
    metrics: &RouteMetrics,
    client: &Client,
    parts: &Parts,
    body: Upload,
) -> Response<Body> {
    let begun = Instant::now();
    let host = node.host();
    let (route, response) = match check_rate(host, client, parts) {
        Err(wait) => (None, rate_limited_response(host, client, wait)),
        Ok(()) => match trace::request(|| traceparent(&parts.headers)) {
            None => route_request(node, client, parts, body).await,
            // On the heap, so that requests without tracing stay small.
            Some(traced) => {
                let (route, response) = Box::pin(traced.scope(route_request(node, client, parts, body))).await;
                let (endpoint, method) = metrics::label_values(route);
                traced.finish(method, endpoint, response.status().as_u16());
                (route, response)
            }
        },
    };
    let response = reserve_response_memory(host, &parts.method, route, response);
    metrics.record_response(route, response.status().as_u16(), begun.elapsed());
    response
}

/// Counts the request against the rate limit of its client. The error is the time until the next one is allowed.
fn check_rate(host: &HostContext, client: &Client, parts: &Parts) -> Result<(), Duration> {
    let Some(address) = client.address() else { return Ok(()) };
    host.limits.check_rate(address, rate_limit_key(client, parts).as_ref())
}

/// Returns the name under which the request of an agent or a link counts against the rate limit. Heartbeats and session renewals have a budget of their
/// own, so that a flood of one client ends no session of its host.
fn rate_limit_key(client: &Client, parts: &Parts) -> Option<Arc<str>> {
    let host = if let Client::Link(link) = client { &link.label } else { &client.agent()?.name };
    let path = parts.uri.path();
    let keeps_alive = path.strip_prefix(INTERNAL_AGENT_PREFIX) == Some("rows")
        || path.starts_with(RENEW_SESSION_PATH)
        || matches!(client, Client::Link(_)) && incoming_link::is_probe(path);
    Some(if keeps_alive { format!("{host} keep-alive").into() } else { Arc::clone(host) })
}

/// Counts a response that was written for this request alone in the memory for responses. While that memory is full, reads are refused.
/// Changes are not refused: they were already made, and their clients need the result.
fn reserve_response_memory(
    host: &HostContext,
    method: &Method,
    route: Option<usize>,
    response: Response<Body>,
) -> Response<Body> {
    let (head, body) = response.into_parts();
    let body = match body {
        Body::FullUnbudgeted(reply) if *method == Method::GET => match host.limits.reserve_response(reply) {
            Ok(reply) => Body::Full(reply),
            Err(full) => {
                host.refusal_metrics().memory_limit.inc();
                let is_json = route.is_some_and(|at| ROUTES[at].error_format == ErrorFormat::Json);
                let refusal = ApiError::MemoryFull(full).to_response(is_json);
                // Passing `PUT` counts the refusal like the response to a change, so that it is not refused itself.
                return reserve_response_memory(host, &Method::PUT, route, refusal);
            }
        },
        Body::FullUnbudgeted(reply) => Body::Full(host.limits.force_reserve_response(reply)),
        body @ (Body::Full(_) | Body::Stream(_)) => body,
    };
    Response::from_parts(head, body)
}

/// Returns the trace context. A repeated header is ignored.
fn traceparent(headers: &HeaderMap) -> Option<&[u8]> {
    let mut text = headers.get_all("traceparent").iter();
    let first = text.next()?;
    text.next().is_none().then_some(first.as_bytes())
}

fn rate_limited_response(host: &HostContext, client: &Client, wait: Duration) -> Response<Body> {
    host.refusal_metrics().rate_limit.inc();
    let wait_s = u32::try_from(wait.as_secs()).unwrap_or(u32::MAX).saturating_add(1);
    let per_second = host.limits.current().rate.times;
    let client = client.rate_limit_key();
    ApiError::RateLimited { client, per_second, wait_s }.to_response(false)
}

/// Returns the response, and the index of its route in the table.
async fn route_request(
    node: NodeState<'_>,
    client: &Client,
    parts: &Parts,
    body: Upload,
) -> (Option<usize>, Response<Body>) {
    if let Err(error) = standby::refuse_while_consul_serves(client, &parts.headers)
        .and_then(|()| origin::check_browser_request(&node, client, parts))
    {
        return (None, error.to_response(false));
    }
    let Some(decoded) = path::unescape(parts.uri.path().as_bytes(), false) else {
        return (None, ApiError::BadPath.to_response(false));
    };
    // If a tenant has its own host name, only the tenant's routes are served there.
    let decoded = match origin::tenant_for_host_header(&node, &parts.headers) {
        Some(name) => Cow::Owned([b"/t/", name.as_bytes(), &decoded].concat()),
        None => decoded,
    };
    if let Some(response) = unclean_path_response(node.host().config.strict_paths, parts, &decoded) {
        return (None, response);
    }
    let is_of_issuer = decoded.starts_with(b"/t/") || decoded.starts_with(b"/.well-known/");
    if matches!(client, Client::Tls(_, PortKind::TokenIssuers)) && !is_of_issuer {
        return (None, ApiError::UnknownPath.to_response(false));
    }
    let found = router::find(&parts.method, &decoded);
    if found == RouteMatch::MissingTrailingSlash {
        return (None, permanent_redirect(parts, &with_trailing_slash(&decoded)));
    }
    if found == RouteMatch::UnknownPath {
        return (None, ApiError::UnknownPath.to_response(false));
    }
    let (at, mut response) = match QueryString::parse(parts.uri.query()) {
        Ok(query) => handle_route_match(node, client, parts, query, found, body).await,
        Err(error) => (None, error.to_response(false)),
    };
    response.headers_mut().insert(VARY, value::VARY_ACCEPT_ENCODING);
    if let Some(bytes) = gzip::compressible_body(&parts.headers, &response) {
        // On the heap, so that the future of a small response stays small.
        Box::pin(compress(node, &mut response, bytes)).await;
    }
    (at, response)
}

/// Replaces the body of a response by `bytes` in compressed form. Clients that get the same response share one compression. While the node
/// stops, a large response stays uncompressed.
async fn compress(node: NodeState<'_>, response: &mut Response<Body>, bytes: Bytes) {
    let workers: Option<&Workers> = match node {
        NodeState::Member(context) => Some(&context.large_reader.large_responses.workers),
        NodeState::Agent(agent) => Some(&agent.workers),
        NodeState::NotYetMember(..) => None,
    };
    let body_bytes = bytes.len();
    let compress_body = move || Bytes::from(gzip::compress(&bytes, Compression::fast()));
    let run_compression = || async move {
        match workers {
            Some(workers) => workers.run_unless_small(body_bytes, compress_body).await.ok_or_else(ApiError::stopping),
            None => Ok(compress_body()),
        }
    };
    let gzip::SharedCompressedBody(shared) = response.extensions_mut().remove().unwrap_or_default();
    if let Ok(compressed) = shared.get_or_try_init(run_compression).await {
        gzip::replace_body(response, compressed.clone());
    }
}

/// Runs the handler of the matched route, or reports the allowed methods. Returns the index of the route that ran, and the response.
async fn handle_route_match(
    node: NodeState<'_>,
    client: &Client,
    parts: &Parts,
    query: QueryString<'_>,
    found: RouteMatch<'_>,
    body: Upload,
) -> (Option<usize>, Response<Body>) {
    match found {
        RouteMatch::Matched { index, suffix } => {
            let route = &ROUTES[index];
            let target = match flags::without_false_flags(route, &parts.uri, &query) {
                Ok(target) => target,
                Err(error) => return (Some(index), error.to_response(route.error_format == ErrorFormat::Json)),
            };
            let uri = target.as_deref().unwrap_or(&parts.uri);
            let query = match target {
                Some(_) => QueryString::parse(uri.query()).expect("a part of a valid query is valid"),
                None => query,
            };
            let options = ReadOptions::default();
            let HostContext { datacenter, node_name, .. } = node.host();
            let node_name = client.agent().map_or(node_name.as_str(), |host| &host.name);
            let datacenter = &datacenter.name();
            let with_token = permissions::with_default_token(&node, route, client, &query, &parts.headers);
            let headers = with_token.as_deref().unwrap_or(&parts.headers);
            let marked = permissions::with_remote_mark(&node, client, headers);
            let headers = marked.as_deref().unwrap_or(headers);
            let for_host = match node {
                NodeState::Agent(_) => {
                    with_host_mark(headers, permissions::acts_for_host(route, client, &query, &parts.headers))
                }
                NodeState::Member(_) | NodeState::NotYetMember(..) => None,
            };
            let headers = for_host.as_deref().unwrap_or(headers);
            let caller = permissions::identify_caller(route, client, &query, headers);
            let mut request =
                ApiRequest { client, caller, uri, headers, path_suffix: suffix, query, datacenter, node_name, options };
            let answered = dispatch_by_node_state(node, route, &mut request, body).await;
            let answered =
                if is_cut_off_by_stop(node.host(), route, &request) { Err(ApiError::stopping()) } else { answered };
            let mut response = answered.unwrap_or_else(|error| {
                record_refused_request(node, client, &request, &error);
                with_grant_advice(error, &request).to_response(route.error_format == ErrorFormat::Json)
            });
            if let NodeState::Member(context) = node {
                add_leader_headers(context, route, &request, &mut response);
            }
            (Some(index), response)
        }
        RouteMatch::Options { allowed_methods } => {
            let mut response = headers::empty_ok();
            response.headers_mut().insert(ALLOW, headers::text_value(&allowed_methods));
            (None, response)
        }
        RouteMatch::WrongMethod { allowed_methods, error_format } => {
            let error = ApiError::MethodNotAllowed { method: parts.method.to_string(), allowed_methods };
            (None, error.to_response(error_format == ErrorFormat::Json))
        }
        RouteMatch::MissingTrailingSlash | RouteMatch::UnknownPath => (None, ApiError::UnknownPath.to_response(false)),
    }
}

/// Returns whether a blocking query gets an error instead of its response. After a response, a client such as fabio reads the details, and
/// would treat each refused connection as a missing service. Agents change their server instead.
fn is_cut_off_by_stop(host: &HostContext, route: &Route, request: &ApiRequest<'_>) -> bool {
    host.are_ports_closing.load(Ordering::Relaxed)
        && !request.client.is_proxy()
        && route.method == RouteMethod::Get
        && route.error_format == ErrorFormat::Text
        && (request.query.has("index") || request.query.has("hash"))
}

async fn dispatch_by_node_state(
    node: NodeState<'_>,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    // The protocols of other servers have their own parameters.
    if route.is_in_api() {
        scope::require_default_scope(&request.query, request.headers)?;
    }
    match node {
        NodeState::NotYetMember(waiting, context) => {
            Box::pin(handle_before_join(waiting, context, route, request, body)).await
        }
        NodeState::Member(context) => match request.client {
            Client::Link(link) => {
                let _slot = incoming_link::admit(&context.host, link, route, request)?;
                let response = Box::pin(handle_on_member(context, route, request, body)).await;
                incoming_link::finish(&context.host, link, route, response)
            }
            _ => handle_on_member(context, route, request, body).await,
        },
        NodeState::Agent(agent) => {
            let answered = Box::pin(handle_on_agent(agent, route, request, body)).await;
            answered.map_err(|error| with_outage_reason(agent, error))
        }
    }
}

/// Counts a refused request, and records the permission that its client lacks.
fn record_refused_request(node: NodeState<'_>, client: &Client, request: &ApiRequest<'_>, error: &ApiError) {
    match error {
        ApiError::SlowBody { .. } => {
            node.host().refusal_metrics().slow_body.inc();
        }
        ApiError::MemoryFull(_) => {
            node.host().refusal_metrics().memory_limit.inc();
        }
        ApiError::UnknownToken => {
            // The token is checked again, because a login with an auth method that does not exist has the same error.
            if let NodeState::Member(context) = node
                && context.acl_guard(request).is_err()
            {
                context.cluster.acl.record_unknown_token(client.address());
            }
            node.host().refusal_metrics().unknown_token.inc();
        }
        ApiError::Denied(denied) => {
            record_missing_permission(node, client, denied);
            node.host().refusal_metrics().permission_denied.inc();
        }
        ApiError::DeniedByServer { .. } => {
            node.host().refusal_metrics().permission_denied.inc();
        }
        _other => {}
    }
}

/// Records the permission that a client lacks. An agent keeps it until it is reported to a server.
fn record_missing_permission(node: NodeState<'_>, client: &Client, denied: &Denied) {
    match node {
        NodeState::Member(context) => context.cluster.acl.record_denial(denied, client.address()),
        NodeState::Agent(agent) => {
            let Denied { accessor, missing } = denied.clone();
            let refusal = Refusal { accessor, client_address: None, missing };
            agent.permissions.unreported_refusals.record(refusal, agent.host.clock.wall().as_millis());
        }
        NodeState::NotYetMember(..) => {}
    }
}

/// Adds the headers about this node's contact to its leader. A response from another datacenter keeps the headers of that datacenter,
/// unless it is a server error. Only a proxy gets the header that marks such a response.
fn add_leader_headers(context: &MemberContext, route: &Route, request: &ApiRequest<'_>, response: &mut Response<Body>) {
    if response.headers().contains_key(name::FROM_OTHER_DATACENTER) {
        if !request.client.is_proxy() {
            response.headers_mut().remove(name::FROM_OTHER_DATACENTER);
        }
        if !response.status().is_server_error() {
            return;
        }
    }
    if route.reports_consistency {
        add_consistency_headers(context, request, response);
    }
    if route.error_format == ErrorFormat::Json {
        // Without a leader, the data may be old regardless of the requested consistency. Consul's own endpoints have Consul's headers.
        headers::add_last_contact(response.headers_mut(), context.leader_contact());
    }
}

/// Adds the headers that catalog responses have in addition to those of every read. Consul also sends them with failed reads, where they
/// say that there is no leader.
fn add_consistency_headers(context: &MemberContext, request: &ApiRequest<'_>, response: &mut Response<Body>) {
    let has_failed = response.status().is_server_error();
    let headers = response.headers_mut();
    if has_failed {
        return headers::add_query_meta(headers, Index::ZERO, LeaderContact::default());
    }
    if headers.contains_key(name::INDEX) {
        // Consul's clients know the default mode as `leader`, whose guarantee a strong read includes.
        let default = context.host.config.default_consistency.min(Consistency::Leader);
        let consistency = request.options.consistency(default, || context.leader_contact());
        headers.insert(name::EFFECTIVE_CONSISTENCY, headers::consistency_value(consistency));
        if request.query.has("cached") {
            headers.insert(name::CACHE_STATUS, value::CACHE_MISS);
        }
    }
}

/// Handles a request on a node that is not a member yet. A restarted node becomes one shortly, so a request that needs a member waits for
/// that.
async fn handle_before_join(
    waiting: &WaitingNode,
    context: &SetOnce<MemberContext>,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    match route.handler {
        Handler::AboutProcess(handler) => return handler(NodeState::NotYetMember(waiting, context), request),
        Handler::OnAnyNode { before_join: handler, .. } => return handler(waiting, request, body).await,
        Handler::StateQuery(_) | Handler::OnMember(_) | Handler::AgentApi(_) | Handler::QueueableChange => {}
    }
    match waiting.wait_for_membership(context).await {
        Some(context) => handle_on_member(context, route, request, body).await,
        None => Err(ApiError::no_cluster(waiting.non_member_reason())),
    }
}

/// Handles a request on a member: sends it to a linked datacenter, redirects a write to the leader, or runs its handler here.
async fn handle_on_member(
    context: &MemberContext,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    agent_host::admit_request(context, route, request)?;
    if matches!(context.cluster.consensus.state().acl_enforcement(), AclEnforcement::Watch) {
        request.caller.set_address(request.client.address());
    }
    if let Some(datacenter) = outgoing_link::requested_datacenter(route, request) {
        return Box::pin(outgoing_link::handle(context, route, request, &datacenter, body)).await;
    }
    // If the body decides whether a request writes, the handler performs the checks that depend on it.
    if route.writes_state == WritesState::Yes
        && let Some(elsewhere) = context.leader_redirect(request)?
    {
        return Ok(elsewhere);
    }
    outgoing_link::refuse_local_route(context, route, request)?;
    parse_common_parameters(route, request)?;
    debug_assert!(
        !route.checks_datacenter() || request.query.datacenters().all(|named| named == request.datacenter.as_bytes()),
        "a request for another datacenter crosses a link or is refused"
    );
    let response = pin!(authorize_and_run(context, route, request, body));
    if !request.client.is_proxy() {
        return response.await;
    }
    outpaced::respond_unless_outpaced(context, outpaced::is_retryable_fresh_read(context, route, request), response)
        .await
}

/// Checks the permissions of the client, and runs the handler.
async fn authorize_and_run(
    context: &MemberContext,
    route: &Route,
    request: &ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    let admitted = context.admit_to_route(route, request).await?;
    let response = match route.handler {
        Handler::StateQuery(query) => query::handle(context, request, query(request)?).await,
        Handler::OnMember(reply) | Handler::OnAnyNode { on_member: reply, .. } => reply(context, request, body).await,
        // These requests are about the host that answers them, which is not that of the client.
        Handler::AgentApi(_) | Handler::QueueableChange if request.client.agent().is_some() => {
            Err(ApiError::forbidden("only the host itself answers requests about it"))
        }
        Handler::AgentApi(reply) => reply(context.agent_api_context(), request, body).await,
        Handler::QueueableChange => Box::pin(postpone::apply_or_queue(context, request, body)).await,
        Handler::AboutProcess(reply) => reply(NodeState::Member(context), request),
    }?;
    context.reauthorize_response(route, request, admitted)?;
    Ok(response)
}

/// Handles a request on an agent: those about the host here, and all others on a server.
async fn handle_on_agent(
    agent: &AgentNode,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    // By these requests the host acts for itself, so its clients must not send them in its name.
    if route.template().starts_with(INTERNAL_AGENT_PREFIX) {
        return Err(ApiError::forbidden("only the host itself may send this request"));
    }
    // A server cannot distinguish the clients of an agent.
    if route.permission == RequiredPermission::Administrator && !matches!(request.client, Client::AdminSocket(_)) {
        return Err(permissions::admin_only_error(&agent.host, "do this", ""));
    }
    if route.template() == JOIN_PATH || route.template() == LEAVE_PATH {
        parse_common_parameters(route, request)?;
    }
    // All but `forward` are on the heap, so that a blocking query stays small.
    match route.handler {
        Handler::AboutProcess(response) => response(NodeState::Agent(agent), request),
        Handler::AgentApi(response) => {
            parse_common_parameters(route, request)?;
            Box::pin(agent.admit_to_route(route, request)).await?;
            response(agent.agent_api_context(), request, body).await
        }
        Handler::QueueableChange => Box::pin(postpone::apply_or_queue(agent, request, body)).await,
        // A server would leave the cluster itself.
        Handler::OnMember(_) if route.template() == LEAVE_PATH => {
            Box::pin(agent.admit_to_route(route, request)).await?;
            Box::pin(agent.leave(request, body)).await
        }
        Handler::OnMember(_) if issuer::is_token_endpoint(route) && request.client.sends_clear_text() => {
            Ok(issuer::refuse_clear_text())
        }
        // These form or join a cluster.
        Handler::OnAnyNode { .. } if route.template() == JOIN_PATH => {
            Box::pin(init_or_join::join_from_agent(agent, request, body)).await
        }
        Handler::OnAnyNode { .. } if route.method != RouteMethod::Get => Err(init_or_join::already_joined_error()),
        Handler::StateQuery(_) | Handler::OnMember(_) | Handler::OnAnyNode { .. } => {
            forward(Forwarding { host: &agent.host, relay: &agent.relay }, route, request, body).await
        }
    }
}

/// Checks the parameters that several routes have.
fn parse_common_parameters(route: &Route, request: &mut ApiRequest<'_>) -> Result<(), ApiError> {
    if route.read_params != ReadParamSupport::Ignored && route.writes_state != WritesState::DependsOnBody {
        request.options = request.query.read_options(request.headers)?;
    }
    if route.checks_datacenter() {
        for named in request.query.datacenters() {
            check_datacenter(named, request.datacenter)?;
        }
    }
    Ok(())
}
