//! Processes one request: parses its path, finds its route, and returns the response.

mod metrics;
mod origin;
mod outpaced;
mod postpone;
mod query;
mod scope;
mod standby;

pub(crate) use crate::http::routes::problems::count_problems;
pub(crate) use metrics::RouteMetrics;
pub(crate) use postpone::make_pending;

use crate::acl::{Caller, Denied, Refusal};
use crate::http::config::{Host, WaitingNode};
use crate::http::context::{AgentNode, ApiRequest, Context, NodeState};
use crate::http::forward::{explained, forward};
use crate::http::protocol::body::Body;
use crate::http::protocol::client::{Client, PortKind};
use crate::http::protocol::error::{ApiError, status};
use crate::http::protocol::headers::{self, name, value};
use crate::http::protocol::query::{QueryString, ReadOptions, check_datacenter};
use crate::http::protocol::upload::{BodyRest, Upload};
use crate::http::protocol::{gzip, path};
use crate::http::read::large::{PIECE_BYTES, Workers};
use crate::http::rights;
use crate::http::route::{Acl, DC, Errors, Handler, Method as RouteMethod, Reads, Route, Writes};
use crate::http::router::{self, Found, Names, ROUTES};
use crate::http::routes::cluster::entry;
use crate::http::routes::issuer;
use crate::raft::Contact;
use crate::telemetry::trace;
use crate::upstream::RENEW_SESSION;
use bytes::Bytes;
use flate2::Compression;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderMap, LOCATION, VARY};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response};
use konsul_api::kv::LITERAL;
use konsul_state::Index;
use std::borrow::Cow;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::SetOnce;

/// The path of the requests that an agent sends itself.
const OF_AGENTS: &str = "/v1/internal/agent/";
/// The request with which the answering host leaves the cluster.
const LEAVE: &str = "/v1/cluster/leave";
const JOIN: &str = "/v1/cluster/join";

/// Answers any request. `rest`: receives the part of the body that is not read.
pub(crate) async fn answer(
    node: NodeState<'_>,
    metrics: &RouteMetrics,
    client: &Client,
    request: Request<Incoming>,
    rest: Option<BodyRest>,
) -> Response<Body> {
    let (parts, body) = request.into_parts();
    let body = Upload::new(body, &node.host().limits, rest);
    answer_parts(node, metrics, client, &parts, body).await
}

/// Answers a request whose body was read before.
pub(crate) async fn answer_whole(
    node: NodeState<'_>,
    metrics: &RouteMetrics,
    client: &Client,
    parts: &Parts,
    body: Bytes,
) -> Response<Body> {
    let body = if body.is_empty() { Upload::none() } else { Upload::of(body) };
    answer_parts(node, metrics, client, parts, body).await
}

async fn answer_parts(
    node: NodeState<'_>,
    metrics: &RouteMetrics,
    client: &Client,
    parts: &Parts,
    body: Upload,
) -> Response<Body> {
    let begun = Instant::now();
    let host = node.host();
    let (route, response) =
        match client.address().map_or(Ok(()), |from| host.limits.ask(from, rate_budget(client, parts).as_ref())) {
            Err(wait) => (None, too_often(host, client, wait)),
            Ok(()) => match trace::request(|| traceparent(&parts.headers)) {
                None => route(node, client, parts, body).await,
                // On the heap, so that requests without tracing stay small.
                Some(traced) => {
                    let answered = Box::pin(traced.scope(route(node, client, parts, body))).await;
                    let (endpoint, method) = metrics::names(answered.0);
                    traced.finish(method, endpoint, answered.1.status().as_u16());
                    answered
                }
            },
        };
    let response = counted(host, (&parts.method, route), response);
    metrics.count(route, response.status().as_u16(), begun.elapsed());
    response
}

/// Returns the name under which the request of an agent counts against the rate limit. Heartbeats and session renewals have a budget of their
/// own, so that a flood of one client ends no session of its host.
fn rate_budget(client: &Client, parts: &Parts) -> Option<Arc<str>> {
    let (host, path) = (&client.agent()?.name, parts.uri.path());
    let keeps_alive = path.strip_prefix(OF_AGENTS) == Some("rows") || path.starts_with(RENEW_SESSION);
    Some(if keeps_alive { format!("{host} keep-alive").into() } else { Arc::clone(host) })
}

/// Counts a response that was written for this request alone in the memory for responses. While that memory is full, reads are refused.
/// Changes are not refused: they were already made, and their clients need the result.
fn counted(host: &Host, asked: (&Method, Option<usize>), response: Response<Body>) -> Response<Body> {
    let (head, body) = response.into_parts();
    let (method, route) = asked;
    let body = match body {
        Body::New(answer) if *method == Method::GET => match host.limits.count(answer) {
            Ok(answer) => Body::Whole(answer),
            Err(full) => {
                host.refused().memory.inc();
                let is_json = route.is_some_and(|at| ROUTES[at].errors == Errors::Json);
                let refusal = ApiError::Memory(full).respond(is_json);
                return counted(host, (&Method::PUT, route), refusal);
            }
        },
        Body::New(answer) => Body::Whole(host.limits.count_final(answer)),
        body @ (Body::Whole(_) | Body::Stream(_)) => body,
    };
    Response::from_parts(head, body)
}

/// Returns the trace context. A repeated header is ignored.
fn traceparent(headers: &HeaderMap) -> Option<&[u8]> {
    let mut said = headers.get_all("traceparent").iter();
    let first = said.next()?;
    said.next().is_none().then_some(first.as_bytes())
}

fn too_often(host: &Host, client: &Client, wait: Duration) -> Response<Body> {
    host.refused().rate.inc();
    let wait_s = u32::try_from(wait.as_secs()).unwrap_or(u32::MAX).saturating_add(1);
    let per_second = host.limits.now().rate.times;
    let client = client.limited_as();
    ApiError::TooOften { client, per_second, wait_s }.respond(false)
}

/// Returns the response, and the index of its route in the table.
async fn route(node: NodeState<'_>, client: &Client, parts: &Parts, body: Upload) -> (Option<usize>, Response<Body>) {
    if let Err(error) = standby::check(client, &parts.headers).and_then(|()| origin::check(&node, client, parts)) {
        return (None, error.respond(false));
    }
    let Some(decoded) = path::unescape(parts.uri.path().as_bytes(), false) else {
        return (None, ApiError::BadPath.respond(false));
    };
    // If a tenant has its own host name, only the tenant's routes are served there.
    let decoded = match origin::tenant(&node, &parts.headers) {
        Some(name) => Cow::Owned([b"/t/", name.as_bytes(), &decoded].concat()),
        None => decoded,
    };
    if let Some(response) = unclean(node.host().config.strict_paths, parts, &decoded) {
        return (None, response);
    }
    let is_of_issuer = decoded.starts_with(b"/t/") || decoded.starts_with(b"/.well-known/");
    if matches!(client, Client::Encrypted(_, PortKind::Issuers)) && !is_of_issuer {
        return (None, ApiError::UnknownPath.respond(false));
    }
    let found = router::find(&parts.method, &decoded);
    if found == Found::Slash {
        return (None, moved(parts, &with_slash(&decoded)));
    }
    if found == Found::Unknown {
        return (None, ApiError::UnknownPath.respond(false));
    }
    let (at, mut response) = match QueryString::parse(parts.uri.query()) {
        Ok(query) => respond(node, client, parts, query, found, body).await,
        Err(error) => (None, error.respond(false)),
    };
    response.headers_mut().insert(VARY, value::ACCEPT_ENCODING);
    if let Some(bytes) = gzip::worth_it(&parts.headers, &response) {
        match (node, bytes.len() > PIECE_BYTES) {
            // On the heap, so that the future of a small response stays small.
            (NodeState::Member(context), true) => {
                Box::pin(compress(&context.reader.large.workers, &mut response, bytes)).await;
            }
            (NodeState::Agent(agent), true) => Box::pin(compress(&agent.workers, &mut response, bytes)).await,
            (NodeState::Member(_) | NodeState::Agent(_) | NodeState::Waiting(..), _) => {
                gzip::replace(&mut response, gzip::packed(&bytes, Compression::fast()));
            }
        }
    }
    (at, response)
}

/// Compresses a response on the threads for large responses. While the node stops, the response is sent uncompressed.
async fn compress(workers: &Workers, response: &mut Response<Body>, bytes: Bytes) {
    if let Some(packed) = workers.run(&mut workers.turn(), move || gzip::packed(&bytes, Compression::fast())).await {
        gzip::replace(response, packed);
    }
}

async fn respond(
    node: NodeState<'_>,
    client: &Client,
    parts: &Parts,
    query: QueryString<'_>,
    found: Found<'_>,
    body: Upload,
) -> (Option<usize>, Response<Body>) {
    match found {
        Found::Route { at, rest } => {
            let route = &ROUTES[at];
            let options = ReadOptions::default();
            let Host { datacenter, node_name, .. } = node.host();
            let node_name = client.agent().map_or(node_name.as_str(), |host| &host.name);
            let datacenter = &datacenter.name();
            let with_token = rights::with_default_token(&node, route, client, &query, &parts.headers);
            let (uri, headers) = (&parts.uri, with_token.as_deref().unwrap_or(&parts.headers));
            let asker = Caller::of(rights::who(client, &query, headers));
            let mut request = ApiRequest { client, asker, uri, headers, rest, query, datacenter, node_name, options };
            let answered = dispatch(node, route, &mut request, body).await;
            let mut response = answered.unwrap_or_else(|error| {
                count_refused(node, client, &request, &error);
                error.respond(route.errors == Errors::Json)
            });
            if route.tells_consistency
                && let NodeState::Member(context) = node
            {
                tell_consistency(context, &request, &mut response);
            }
            if let NodeState::Member(context) = node
                && route.errors == Errors::Json
            {
                // Without a leader, the data may be old regardless of the requested consistency. Consul's own endpoints have Consul's
                // headers.
                headers::contact_meta(response.headers_mut(), context.contact());
            }
            (Some(at), response)
        }
        Found::Options { allow } => {
            let mut response = headers::nothing();
            response.headers_mut().insert(ALLOW, headers::text_value(&allow));
            (None, response)
        }
        Found::OtherMethod { allow, errors } => {
            let error = ApiError::Method { method: parts.method.to_string(), allow };
            (None, error.respond(errors == Errors::Json))
        }
        Found::Slash | Found::Unknown => (None, ApiError::UnknownPath.respond(false)),
    }
}

async fn dispatch(
    node: NodeState<'_>,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    // The protocols of other servers have their own parameters.
    if route.template().starts_with("/v1/") {
        scope::check(&request.query, request.headers)?;
    }
    match node {
        NodeState::Waiting(waiting, context) => Box::pin(before_member(waiting, context, route, request, body)).await,
        NodeState::Member(context) => member(context, route, request, body).await,
        NodeState::Agent(agent) => {
            let answered = Box::pin(without_server(agent, route, request, body)).await;
            answered.map_err(|error| explained(agent, error))
        }
    }
}

/// Counts a refused request, and records the permission that its client lacks.
fn count_refused(node: NodeState<'_>, client: &Client, request: &ApiRequest<'_>, error: &ApiError) {
    match error {
        ApiError::SlowBody { .. } => node.host().refused().slow_body.inc(),
        ApiError::Memory(_) => node.host().refused().memory.inc(),
        ApiError::UnknownToken => {
            // A missing policy causes the same error.
            if let NodeState::Member(context) = node
                && context.guard(request).is_err()
            {
                context.cluster.access.refused_unknown(client.address());
            }
            node.host().refused().unknown_token.inc()
        }
        ApiError::Denied { denied, .. } => {
            match node {
                NodeState::Member(context) => context.cluster.access.refused(denied, client.address()),
                NodeState::Agent(agent) => {
                    let Denied { accessor, missing } = denied.clone();
                    let refusal = Refusal { accessor, from: None, missing };
                    agent.rights.refusals.note(refusal, agent.host.clock.wall().as_millis());
                }
                NodeState::Waiting(..) => {}
            }
            node.host().refused().no_right.inc()
        }
        ApiError::DeniedByServer { .. } => node.host().refused().no_right.inc(),
        _other => 0,
    };
}

/// Adds the headers that catalog responses have in addition to those of every read. Consul also sends them with failed reads, where they
/// say that there is no leader.
fn tell_consistency(context: &Context, request: &ApiRequest<'_>, response: &mut Response<Body>) {
    let has_failed = response.status().is_server_error();
    let headers = response.headers_mut();
    if has_failed {
        return headers::read_meta(headers, Index::ZERO, Contact::default());
    }
    if headers.contains_key(name::INDEX) {
        let consistency = request.options.consistency(context.host.config.default_consistency, || context.contact());
        headers.insert(name::EFFECTIVE_CONSISTENCY, headers::consistency(consistency));
        if request.query.has("cached") {
            headers.insert(name::CACHE, value::MISS);
        }
    }
}

/// Handles a request on a node that is not a member yet. A restarted node becomes one shortly, so a request that needs a member waits for
/// that.
async fn before_member(
    waiting: &WaitingNode,
    context: &SetOnce<Context>,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    match route.handler {
        Handler::Process(answer) => return answer(NodeState::Waiting(waiting, context), request),
        Handler::Node { waiting: answer, .. } => return answer(waiting, request, body).await,
        Handler::Query(_) | Handler::Member(_) | Handler::Agent(_) | Handler::Change => {}
    }
    match waiting.member(context).await {
        Some(context) => member(context, route, request, body).await,
        None => Err(ApiError::no_cluster(waiting.why_no_member())),
    }
}

async fn member(
    context: &Context,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    if let Some(host) = request.client.agent() {
        context.cluster.liveness.heard(&host.name);
    }
    // If the body decides whether a request writes, the handler performs the checks that depend on it.
    if route.writes == Writes::Yes
        && let Some(elsewhere) = context.send_elsewhere(request)?
    {
        return Ok(elsewhere);
    }
    read_parameters(route, request)?;
    request.asker = context.cluster.access.seen_from(request.asker, request.client.address());
    let response = pin!(admitted(context, route, request, body));
    if request.client.agent().is_none() {
        return response.await;
    }
    outpaced::for_agent(context, outpaced::is_current_read(context, route, request), response).await
}

/// Checks the permissions of the client, and runs the handler.
async fn admitted(
    context: &Context,
    route: &Route,
    request: &ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    let admitted = context.admit(route, request).await?;
    let response = match route.handler {
        Handler::Query(query) => query::answer(context, request, query(request)?).await,
        Handler::Member(answer) | Handler::Node { member: answer, .. } => answer(context, request, body).await,
        // These requests are about the host that answers them, which is not that of the client.
        Handler::Agent(_) | Handler::Change if request.client.agent().is_some() => {
            Err(ApiError::forbidden("only the host itself answers requests about it"))
        }
        Handler::Agent(answer) => answer(context.of_agent(), request, body).await,
        Handler::Change => Box::pin(postpone::answer(context, request, body)).await,
        Handler::Process(answer) => answer(NodeState::Member(context), request),
    }?;
    context.admit_answer(route, request, admitted)?;
    Ok(response)
}

/// Handles a request on an agent: those about the host here, and all others on a server.
async fn without_server(
    agent: &AgentNode,
    route: &Route,
    request: &mut ApiRequest<'_>,
    body: Upload,
) -> Result<Response<Body>, ApiError> {
    // By these requests the host acts for itself, so its clients must not send them in its name.
    if route.template().starts_with(OF_AGENTS) {
        return Err(ApiError::forbidden("only the host itself may send this request"));
    }
    // A server cannot distinguish the clients of an agent.
    if route.acl == Acl::Administrator && !matches!(request.client, Client::Local(_)) {
        return Err(rights::only_for_administrators(&agent.host, "do this", ""));
    }
    // All but `forward` are on the heap, so that a blocking query stays small.
    match route.handler {
        Handler::Process(answer) => answer(NodeState::Agent(agent), request),
        Handler::Agent(answer) => {
            read_parameters(route, request)?;
            Box::pin(agent.admit(route, request)).await?;
            answer(agent.of_agent(), request, body).await
        }
        Handler::Change => Box::pin(postpone::answer(agent, request, body)).await,
        // A server would leave the cluster itself.
        Handler::Member(_) if route.template() == LEAVE => {
            Box::pin(agent.admit(route, request)).await?;
            Box::pin(agent.leave(request, body)).await
        }
        Handler::Member(_) if issuer::receives_secret(route) && request.client.sends_clear_text() => {
            Ok(issuer::refuse_clear_text())
        }
        // These form or join a cluster.
        Handler::Node { .. } if route.template() == JOIN => {
            Box::pin(entry::join_from_agent(agent, route, request, body)).await
        }
        Handler::Node { .. } if route.method != RouteMethod::Get => Err(entry::uses_cluster()),
        Handler::Query(_) | Handler::Member(_) | Handler::Node { .. } => forward(agent, route, request, body).await,
    }
}

/// Checks the parameters that several routes have.
fn read_parameters(route: &Route, request: &mut ApiRequest<'_>) -> Result<(), ApiError> {
    if route.reads != Reads::Nothing && route.writes != Writes::BodyDecides {
        request.options = request.query.read_options(request.headers)?;
    }
    if let Some(named) = request.query.first(DC.name).filter(|_| route.takes(DC)) {
        check_datacenter(named, request.datacenter)?;
    }
    Ok(())
}

/// Returns Consul's response to a path that contains `//`, `.` or `..`, or non-printable characters. Returns `None` if the path is clean,
/// or if it contains a key literally.
fn unclean(strict: bool, parts: &Parts, decoded: &[u8]) -> Option<Response<Body>> {
    let refused = strict && !path::printable(decoded);
    let clean = path::cleaned(decoded);
    if (!refused && clean.is_none()) || is_literal(parts, decoded) {
        return None;
    }
    match clean {
        Some(clean) if !refused => Some(moved(parts, &clean)),
        Some(_) | None => Some(ApiError::BadPath.respond(false)),
    }
}

/// Returns whether the path is used unchanged. Keys from a transaction or an import may contain any characters, and so may ids and
/// names of the catalog, which are set in bodies. Consul redirects an escaped slash in a key, so keys need a parameter for this.
fn is_literal(parts: &Parts, decoded: &[u8]) -> bool {
    match router::names(decoded) {
        Names::None => false,
        Names::Keys => QueryString::parse(parts.uri.query()).is_ok_and(|query| query.has(LITERAL)),
        Names::Others => path::cleaned(parts.uri.path().as_bytes()).is_none(),
    }
}

/// Adds the final slash to a path. That of the web page becomes relative, because a proxy may add a path.
fn with_slash(path: &[u8]) -> Vec<u8> {
    let path = if path == b"/ui" { &path[1..] } else { path };
    [path, &b"/"[..]].concat()
}

/// Returns a 301 to the cleaned path, with the short HTML page that Go's mux sends with it.
fn moved(parts: &Parts, path: &[u8]) -> Response<Body> {
    let mut location = path::escape_path(path);
    if let Some(query) = parts.uri.query() {
        location = format!("{location}?{query}");
    }
    let reads = parts.method == Method::GET;
    let page = || format!("<a href=\"{}\">Moved Permanently</a>.\n\n", escape_html(&location));
    let body = if reads { Body::from(page().into_bytes()) } else { Body::EMPTY };
    let mut response = headers::response(status::MOVED, body);
    if reads || parts.method == Method::HEAD {
        response.headers_mut().insert(CONTENT_TYPE, value::HTML);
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

    fn parts(method: &str, uri: &str) -> Parts {
        Request::builder().method(method).uri(uri).body(()).unwrap().into_parts().0
    }

    fn text(response: Response<Body>) -> String {
        let (Body::Whole(bytes) | Body::New(bytes)) = response.into_body() else { panic!("a stream") };
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[test]
    fn a_path_that_is_not_clean_is_moved_as_go_moves_it() {
        let response = moved(&parts("GET", "/v1/kv/ckv/../ckv/a?x=1&y='"), b"/v1/kv/ckv/a");
        assert_eq!(response.status(), status::MOVED);
        assert_eq!(response.headers()[LOCATION], "/v1/kv/ckv/a?x=1&y='");
        assert_eq!(response.headers()[CONTENT_TYPE], "text/html; charset=utf-8");
        let page = "<a href=\"/v1/kv/ckv/a?x=1&amp;y=&#39;\">Moved Permanently</a>.\n\n";
        assert_eq!(text(response), page);
        let response = moved(&parts("PUT", "/v1/kv/ckv//dbl"), b"/v1/kv/ckv/dbl");
        assert!(!response.headers().contains_key(CONTENT_TYPE));
        assert_eq!(text(response), "");
        assert_eq!(with_slash(b"/v1/kv"), b"/v1/kv/");
        let response = moved(&parts("GET", "/ui"), &with_slash(b"/ui"));
        assert_eq!(response.headers()[LOCATION], "ui/", "relative, for proxies that add a path");
    }

    #[test]
    fn ids_and_keys_that_are_named_literally_are_not_cleaned() {
        let status = |strict, uri| {
            let parts = parts("GET", uri);
            let decoded = path::unescape(parts.uri.path().as_bytes(), false).unwrap();
            unclean(strict, &parts, &decoded).map(|response| response.status().as_u16())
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
