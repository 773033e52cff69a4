//! Processes one request: parses its path, finds its route, and returns the response.

mod metrics;
mod origin;
mod outpaced;
mod postpone;
mod query;
mod scope;
mod standby;

pub(crate) use crate::http::routes::problems::run_problem_counter;
pub(crate) use metrics::RouteMetrics;
pub(crate) use postpone::replay_pending;

use crate::acl::{Caller, Denied, Refusal};
use crate::http::config::{HostContext, WaitingNode};
use crate::http::context::{AgentNode, ApiRequest, MemberContext, NodeState};
use crate::http::forward::{forward, with_outage_reason};
use crate::http::permissions;
use crate::http::protocol::body::Body;
use crate::http::protocol::client::{Client, PortKind};
use crate::http::protocol::error::{ApiError, status};
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::query::{QueryString, ReadOptions, check_datacenter};
use crate::http::protocol::upload::{UnreadBody, Upload};
use crate::http::protocol::{gzip, path};
use crate::http::route::{
    DC, ErrorFormat, Handler, Method as RouteMethod, ReadParamSupport, RequiredPermission, Route, WritesState,
};
use crate::http::router::{self, PathParamKind, ROUTES, RouteMatch};
use crate::http::routes::cluster::init_or_join;
use crate::http::routes::issuer;
use crate::http::workers::Workers;
use crate::raft::LeaderContact;
use crate::telemetry::trace;
use crate::upstream::RENEW_SESSION_PATH;
use bytes::Bytes;
use flate2::Compression;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderMap, LOCATION, VARY};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};
use konsul_api::kv::LITERAL_KEY_PARAMETER;
use konsul_state::Index;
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
    request: Request<Incoming>,
    rest: Option<UnreadBody>,
) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let body = Upload::new(body, &node.host().limits, rest);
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
    let (route, response) = match client
        .address()
        .map_or(Ok(()), |from| host.limits.check_rate(from, rate_limit_key(client, parts).as_ref()))
    {
        Err(wait) => (None, rate_limited_response(host, client, wait)),
        Ok(()) => match trace::request(|| traceparent(&parts.headers)) {
            None => route_request(node, client, parts, body).await,
            // On the heap, so that requests without tracing stay small.
            Some(traced) => {
                let answered = Box::pin(traced.scope(route_request(node, client, parts, body))).await;
                let (endpoint, method) = metrics::label_values(answered.0);
                traced.finish(method, endpoint, answered.1.status().as_u16());
                answered
            }
        },
    };
    let response = reserve_response_memory(host, (&parts.method, route), response);
    metrics.record_response(route, response.status().as_u16(), begun.elapsed());
    response
}

/// Returns the name under which the request of an agent counts against the rate limit. Heartbeats and session renewals have a budget of their
/// own, so that a flood of one client ends no session of its host.
fn rate_limit_key(client: &Client, parts: &Parts) -> Option<Arc<str>> {
    let (host, path) = (&client.agent()?.name, parts.uri.path());
    let keeps_alive = path.strip_prefix(INTERNAL_AGENT_PREFIX) == Some("rows") || path.starts_with(RENEW_SESSION_PATH);
    Some(if keeps_alive { format!("{host} keep-alive").into() } else { Arc::clone(host) })
}

/// Counts a response that was written for this request alone in the memory for responses. While that memory is full, reads are refused.
/// Changes are not refused: they were already made, and their clients need the result.
fn reserve_response_memory(
    host: &HostContext,
    requested: (&Method, Option<usize>),
    response: Response<Body>,
) -> Response<Body> {
    let (head, body) = response.into_parts();
    let (method, route) = requested;
    let body = match body {
        Body::FullUnbudgeted(reply) if *method == Method::GET => match host.limits.reserve_response(reply) {
            Ok(reply) => Body::Full(reply),
            Err(full) => {
                host.refusal_metrics().memory_limit.inc();
                let is_json = route.is_some_and(|at| ROUTES[at].error_format == ErrorFormat::Json);
                let refusal = ApiError::MemoryFull(full).to_response(is_json);
                return reserve_response_memory(host, (&Method::PUT, route), refusal);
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

/// Compresses a response, unless another client has the same one. While the node stops, a large response is sent uncompressed.
async fn compress(node: NodeState<'_>, response: &mut Response<Body>, bytes: Bytes) {
    let workers: Option<&Workers> = match node {
        NodeState::Member(context) => Some(&context.large_reader.large_responses.workers),
        NodeState::Agent(agent) => Some(&agent.workers),
        NodeState::NotYetMember(..) => None,
    };
    let body_bytes = bytes.len();
    let work = move || Bytes::from(gzip::compress(&bytes, Compression::fast()));
    let run = || async move {
        match workers {
            Some(workers) => workers.run_unless_small(body_bytes, work).await.ok_or_else(ApiError::stopping),
            None => Ok(work()),
        }
    };
    let gzip::SharedCompressedBody(shared) = response.extensions_mut().remove().unwrap_or_default();
    if let Ok(compressed) = shared.get_or_try_init(run).await {
        gzip::replace_body(response, compressed.clone());
    }
}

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
            let options = ReadOptions::default();
            let HostContext { datacenter, node_name, .. } = node.host();
            let node_name = client.agent().map_or(node_name.as_str(), |host| &host.name);
            let datacenter = &datacenter.name();
            let with_token = permissions::with_default_token(&node, route, client, &query, &parts.headers);
            let (uri, headers) = (&parts.uri, with_token.as_deref().unwrap_or(&parts.headers));
            let caller = Caller::without_address(permissions::identify_client(client, &query, headers));
            let mut request =
                ApiRequest { client, caller, uri, headers, path_suffix: suffix, query, datacenter, node_name, options };
            let answered = dispatch_by_node_state(node, route, &mut request, body).await;
            let answered =
                if is_cut_off_by_stop(node.host(), route, &request) { Err(ApiError::stopping()) } else { answered };
            let mut response = answered.unwrap_or_else(|error| {
                record_refused_request(node, client, &request, &error);
                error.to_response(route.error_format == ErrorFormat::Json)
            });
            if route.reports_consistency
                && let NodeState::Member(context) = node
            {
                add_consistency_headers(context, &request, &mut response);
            }
            if let NodeState::Member(context) = node
                && route.error_format == ErrorFormat::Json
            {
                // Without a leader, the data may be old regardless of the requested consistency. Consul's own endpoints have Consul's
                // headers.
                headers::add_last_contact(response.headers_mut(), context.leader_contact());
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
        && request.client.agent().is_none()
        && (route.method, route.error_format) == (RouteMethod::Get, ErrorFormat::Text)
        && (request.query.has("index") || request.query.has("hash"))
}

async fn dispatch_by_node_state(
    node: NodeState<'_>,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    // The protocols of other servers have their own parameters.
    if route.template().starts_with("/v1/") {
        scope::require_default_scope(&request.query, request.headers)?;
    }
    match node {
        NodeState::NotYetMember(waiting, context) => {
            Box::pin(handle_before_join(waiting, context, route, request, body)).await
        }
        NodeState::Member(context) => handle_on_member(context, route, request, body).await,
        NodeState::Agent(agent) => {
            let answered = Box::pin(handle_on_agent(agent, route, request, body)).await;
            answered.map_err(|error| with_outage_reason(agent, error))
        }
    }
}

/// Counts a refused request, and records the permission that its client lacks.
fn record_refused_request(node: NodeState<'_>, client: &Client, request: &ApiRequest<'_>, error: &ApiError) {
    match error {
        ApiError::SlowBody { .. } => node.host().refusal_metrics().slow_body.inc(),
        ApiError::MemoryFull(_) => node.host().refusal_metrics().memory_limit.inc(),
        ApiError::UnknownToken => {
            // So does a login with an auth method that does not exist.
            if let NodeState::Member(context) = node
                && context.acl_guard(request).is_err()
            {
                context.cluster.acl.record_unknown_token(client.address());
            }
            node.host().refusal_metrics().unknown_token.inc()
        }
        ApiError::Denied(denied) => {
            match node {
                NodeState::Member(context) => context.cluster.acl.record_denial(denied, client.address()),
                NodeState::Agent(agent) => {
                    let Denied { accessor, missing } = denied.clone();
                    let refusal = Refusal { accessor, client_address: None, missing };
                    agent.permissions.unreported_refusals.record(refusal, agent.host.clock.wall().as_millis());
                }
                NodeState::NotYetMember(..) => {}
            }
            node.host().refusal_metrics().permission_denied.inc()
        }
        ApiError::DeniedByServer { .. } => node.host().refusal_metrics().permission_denied.inc(),
        _other => 0,
    };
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
        let consistency =
            request.options.consistency(context.host.config.default_consistency, || context.leader_contact());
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
        Handler::AboutProcess(response) => return response(NodeState::NotYetMember(waiting, context), request),
        Handler::OnAnyNode { before_join: response, .. } => return response(waiting, request, body).await,
        Handler::StateQuery(_) | Handler::OnMember(_) | Handler::AgentApi(_) | Handler::QueueableChange => {}
    }
    match waiting.wait_for_membership(context).await {
        Some(context) => handle_on_member(context, route, request, body).await,
        None => Err(ApiError::no_cluster(waiting.non_member_reason())),
    }
}

async fn handle_on_member(
    context: &MemberContext,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    if let Some(host) = request.client.agent() {
        context.cluster.liveness.record_request_if_alive(&host.name);
    }
    // If the body decides whether a request writes, the handler performs the checks that depend on it.
    if route.writes_state == WritesState::Yes
        && let Some(elsewhere) = context.leader_redirect(request)?
    {
        return Ok(elsewhere);
    }
    parse_common_parameters(route, request)?;
    request.caller = context.cluster.acl.add_address_in_watch_mode(request.caller, request.client.address());
    let response = pin!(authorize_and_run(context, route, request, body));
    if request.client.agent().is_none() {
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
            forward(agent, route, request, body).await
        }
    }
}

/// Checks the parameters that several routes have.
fn parse_common_parameters(route: &Route, request: &mut ApiRequest<'_>) -> Result<(), ApiError> {
    if route.read_params != ReadParamSupport::Ignored && route.writes_state != WritesState::DependsOnBody {
        request.options = request.query.read_options(request.headers)?;
    }
    // Newer versions of Consul know both names.
    let has_dc = route.checks_datacenter();
    for named in [DC.name, "datacenter"].iter().filter(|_| has_dc).filter_map(|name| request.query.first(name)) {
        check_datacenter(named, request.datacenter)?;
    }
    Ok(())
}

/// Returns Consul's response to a path that contains `//`, `.` or `..`, or non-printable characters. Returns `None` if the path is clean,
/// or if it contains a key literally.
fn unclean_path_response(strict: bool, parts: &Parts, decoded: &[u8]) -> Option<Response<Body>> {
    let refused = strict && !path::is_printable(decoded);
    let clean = path::clean_if_needed(decoded);
    if (!refused && clean.is_none()) || skips_path_cleaning(parts, decoded) {
        return None;
    }
    match clean {
        Some(clean) if !refused => Some(permanent_redirect(parts, &clean)),
        Some(_) | None => Some(ApiError::BadPath.to_response(false)),
    }
}

/// Returns whether the path is used unchanged. Keys from a transaction or an import may contain any characters, and so may ids and
/// names of the catalog, which are set in bodies. Consul redirects an escaped slash in a key, so keys need a parameter for this.
fn skips_path_cleaning(parts: &Parts, decoded: &[u8]) -> bool {
    match router::path_param_kind(decoded) {
        PathParamKind::None => false,
        PathParamKind::Keys => {
            QueryString::parse(parts.uri.query()).is_ok_and(|query| query.has(LITERAL_KEY_PARAMETER))
        }
        PathParamKind::IdOrName => path::clean_if_needed(parts.uri.path().as_bytes()).is_none(),
    }
}

/// Adds the final slash to a path. That of the web page becomes relative, because a proxy may add a path.
fn with_trailing_slash(path: &[u8]) -> Vec<u8> {
    let path = if path == b"/ui" { &path[1..] } else { path };
    [path, &b"/"[..]].concat()
}

/// Returns a 301 to the cleaned path, with the short HTML page that Go's mux sends with it.
fn permanent_redirect(parts: &Parts, path: &[u8]) -> Response<Body> {
    let mut location = path::escape_path(path);
    if let Some(query) = parts.uri.query() {
        location = format!("{location}?{query}");
    }
    let reads = parts.method == Method::GET;
    let page = || format!("<a href=\"{}\">Moved Permanently</a>.\n\n", escape_html(&location));
    let body = if reads { Body::from(page().into_bytes()) } else { Body::EMPTY };
    let mut response = headers::response(status::REDIRECT_TO_CLEAN_PATH, body);
    if reads || parts.method == Method::HEAD {
        response.headers_mut().insert(CONTENT_TYPE, value::MIME_HTML);
    }
    response.headers_mut().insert(LOCATION, headers::text_value(&location));
    response
}

fn escape_html(text: &str) -> String {
    let pairs = [("&", "&amp;"), ("<", "&lt;"), (">", "&gt;"), ("\"", "&#34;"), ("'", "&#39;")];
    pairs.into_iter().fold(text.to_owned(), |text, (raw, escaped)| text.replace(raw, escaped))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request_parts(method: &str, uri: &str) -> Parts {
        Request::builder().method(method).uri(uri).body(()).unwrap().into_parts().0
    }

    fn body_text(response: Response<Body>) -> String {
        let (Body::Full(bytes) | Body::FullUnbudgeted(bytes)) = response.into_body() else { panic!("a stream") };
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn a_non_canonical_path_is_redirected_like_in_go() {
        let response = permanent_redirect(&request_parts("GET", "/v1/kv/ckv/../ckv/a?x=1&y='"), b"/v1/kv/ckv/a");
        assert_eq!(response.status(), status::REDIRECT_TO_CLEAN_PATH);
        assert_eq!(response.headers()[LOCATION], "/v1/kv/ckv/a?x=1&y='");
        assert_eq!(response.headers()[CONTENT_TYPE], "text/html; charset=utf-8");
        let page = "<a href=\"/v1/kv/ckv/a?x=1&amp;y=&#39;\">Moved Permanently</a>.\n\n";
        assert_eq!(body_text(response), page);
        let response = permanent_redirect(&request_parts("PUT", "/v1/kv/ckv//dbl"), b"/v1/kv/ckv/dbl");
        assert!(!response.headers().contains_key(CONTENT_TYPE));
        assert_eq!(body_text(response), "");
        assert_eq!(with_trailing_slash(b"/v1/kv"), b"/v1/kv/");
        let response = permanent_redirect(&request_parts("GET", "/ui"), &with_trailing_slash(b"/ui"));
        assert_eq!(response.headers()[LOCATION], "ui/", "relative, for proxies that add a path");
    }

    #[test]
    fn paths_with_escaped_ids_or_the_literal_parameter_are_not_normalized() {
        let status = |strict, uri| {
            let parts = request_parts("GET", uri);
            let decoded = path::unescape(parts.uri.path().as_bytes(), false).unwrap();
            unclean_path_response(strict, &parts, &decoded).map(|response| response.status().as_u16())
        };
        let table = [
            ("/v1/kv/a/b", None),
            ("/v1/kv/a//b", Some(301)),
            ("/v1/kv/%2Fetc%2Fmotd", Some(301)),
            ("/v1/kv/a%C2%A0b", Some(400)),
            ("/v1/kv/a%C2%A0b//", Some(400)),
            ("/v1/kv/a//b?literal", None),
            ("/v1/kv/%2Fetc%2Fmotd?raw&literal", None),
            ("/v1/kv/up%2F..%2Fdown?literal=", None),
            ("/v1/kv/a%C2%A0b?literal", None),
            ("/v1/kv/a//b?literal&%zz", Some(301)),
            ("/v1//kv/a?literal", Some(301)),
            ("/v1/cluster/../kv/a?literal", Some(301)),
            ("/v1/agent/service/deregister/a%2F%2Fb", None),
            ("/v1/agent/service/deregister/%2F..%2Fb%E2%80%A8", None),
            ("/v1/agent/service/deregister//b", Some(301)),
            ("/v1/agent//services", Some(301)),
        ];
        for (uri, expected) in table {
            assert_eq!(status(true, uri), expected, "{uri}");
        }
        assert_eq!(status(false, "/v1/kv/a%C2%A0b"), None);
    }
}
