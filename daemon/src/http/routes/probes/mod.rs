//! `/health/*` and `/metrics`: liveness, readiness, and the metrics of this process. A separate thread answers these routes
//! (`server::probe_thread`).

use crate::http::context::{AgentNode, ApiRequest, Context, NodeState};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiResult, status};
use crate::http::protocol::headers::{self, value};
use crate::http::route::{Handler, Route, RouteBuilder};
use crate::http::servers::Servers as _;
use hyper::Response;
use konsul_api::health::Health;
use konsul_api::number::to_u64;
use std::time::Duration;

/// An agent is ready if a server has answered it within this time.
const SERVER_CONTACT_AGE_MAX: Duration = Duration::from_secs(10);
const STOPPING: &str = "this node is stopping";

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/health/live", "Check whether this process is alive")
        .with_json_errors()
        // Any response proves that the process is alive.
        .handler(Handler::Process(|_, request| Ok(respond(request, &health(Vec::new()))))),
    RouteBuilder::get("/health/ready", "Check whether this node is ready")
        .with_json_errors()
        .handler(Handler::Process(|node, request| Ok(ready(node, request)))),
    RouteBuilder::get("/metrics", "Read the metrics in the OpenMetrics format")
        .handler(Handler::Process(|node, _| metrics(node))),
];

fn ready(node: NodeState<'_>, request: &ApiRequest<'_>) -> Response<Body> {
    match node {
        NodeState::Waiting(waiting, _) => respond(request, &health(vec![waiting.non_member_reason()])),
        NodeState::Member(context) => member_ready(context, request),
        NodeState::Agent(agent) => {
            let reasons = agent_not_ready(agent);
            let warnings = agent.pending.summary().into_iter().chain(agent.host.datacenter.mismatch()).collect();
            let server = Some(agent.upstream.server().unwrap_or_default());
            respond(request, &Health { warnings, server, queued_changes: agent.pending.count(), ..health(reasons) })
        }
    }
}

/// Returns the reasons why an agent is not ready. It needs a server for nearly every request.
fn agent_not_ready(agent: &AgentNode) -> Vec<String> {
    let is_connected = agent.upstream.silence().is_some_and(|silence| silence <= SERVER_CONTACT_AGE_MAX);
    let silent = || {
        format!(
            "no server with a leader and a current state has answered this host for {} s",
            SERVER_CONTACT_AGE_MAX.as_secs()
        )
    };
    let stopping = agent.stop.is_cancelled().then(|| STOPPING.to_owned());
    (!is_connected).then(silent).into_iter().chain(stopping).collect()
}

fn member_ready(context: &Context, request: &ApiRequest<'_>) -> Response<Body> {
    let mut reasons = context.cluster.consensus.not_ready_reasons();
    reasons.extend(context.cluster.consensus.not_caught_up_reason());
    if context.stop.is_cancelled() {
        reasons.push(STOPPING.to_owned());
    }
    reasons.extend(context.cluster.certificates.not_ready());
    let mut warnings = context.cluster.certificates.warnings();
    warnings.extend(context.cluster.pending.summary());
    respond(request, &Health { warnings, queued_changes: context.cluster.pending.count(), ..health(reasons) })
}

fn health(reasons: Vec<String>) -> Health {
    Health { ok: reasons.is_empty(), reasons, warnings: Vec::new(), server: None, queued_changes: None }
}

/// Returns 200, or 503 with the reasons.
fn respond(request: &ApiRequest<'_>, health: &Health) -> Response<Body> {
    let mut response = request.respond_json(health);
    if !health.ok {
        *response.status_mut() = status::NOT_READY;
    }
    response
}

fn metrics(node: NodeState<'_>) -> ApiResult {
    if let NodeState::Member(context) = node {
        context.update_metrics();
    }
    let host = node.host();
    host.metrics.http.buffer_bytes.set(to_u64(host.limits.reserved()));
    let text = host.limits.reserve_metrics(host.metrics.encode().into_bytes())?;
    Ok(headers::ok(value::OPENMETRICS, Body::Full(text)))
}
