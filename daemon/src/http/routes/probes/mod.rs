//! `/health/*` and `/metrics`: liveness, readiness, and the metrics of this process. A separate thread answers these routes
//! (`server::probe_thread`).

use crate::cluster::identity::CERTIFICATE_FAULT;
use crate::http::agent_api::ServerApi as _;
use crate::http::context::{AgentNode, ApiRequest, MemberContext, NodeState};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiResult, status};
use crate::http::protocol::headers::{self, value};
use crate::http::route::{Handler, Route, RouteBuilder};
use crate::problems;
use hyper::Response;
use konsul_api::health::Health;
use konsul_api::number::to_u64;
use std::time::Duration;

/// An agent is ready if a server has answered it within this time.
const SERVER_CONTACT_AGE_MAX: Duration = Duration::from_secs(10);
const STOPPING_MESSAGE: &str = "this node is stopping";

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/health/live", "Check whether this process is alive")
        .with_json_errors()
        // Any response proves that the process is alive.
        .handler(Handler::AboutProcess(|_, request| Ok(respond(request, &health_from_reasons(Vec::new()))))),
    RouteBuilder::get("/health/ready", "Check whether this node is ready")
        .with_json_errors()
        .handler(Handler::AboutProcess(|node, request| Ok(report_readiness(node, request)))),
    RouteBuilder::get("/metrics", "Read the metrics in the OpenMetrics format")
        .handler(Handler::AboutProcess(serve_metrics)),
];

fn report_readiness(node: NodeState<'_>, request: &ApiRequest<'_>) -> Response<Body> {
    match node {
        NodeState::NotYetMember(waiting, _) => {
            respond(request, &health_from_reasons(vec![waiting.non_member_reason()]))
        }
        NodeState::Member(context) => report_member_readiness(context, request),
        NodeState::Agent(agent) => report_agent_readiness(agent, request),
    }
}

fn report_agent_readiness(agent: &AgentNode, request: &ApiRequest<'_>) -> Response<Body> {
    let reasons = agent_unready_reasons(agent);
    let mut warnings = agent.host.faults.warnings();
    warnings.extend(agent.pending_changes.summary());
    warnings.extend(agent.host.datacenter.describe_mismatch());
    let server = Some(agent.upstream.current_server().unwrap_or_default());
    let queued_changes = agent.pending_changes.count();
    respond(request, &Health { warnings, server, queued_changes, ..health_from_reasons(reasons) })
}

/// Returns the reasons why an agent is not ready. It needs a server for nearly every request.
fn agent_unready_reasons(agent: &AgentNode) -> Vec<String> {
    let is_connected = agent.upstream.leader_contact_age().is_some_and(|silence| silence <= SERVER_CONTACT_AGE_MAX);
    let mut reasons = Vec::new();
    if !is_connected {
        let seconds = SERVER_CONTACT_AGE_MAX.as_secs();
        reasons.push(format!("no server with a leader and a current state has answered this host for {seconds} s"));
    }
    reasons.extend(agent.host.faults.not_ready_reasons());
    if agent.stop.is_cancelled() {
        reasons.push(STOPPING_MESSAGE.to_owned());
    }
    reasons
}

fn report_member_readiness(context: &MemberContext, request: &ApiRequest<'_>) -> Response<Body> {
    let mut reasons = context.cluster.consensus.not_ready_reasons();
    reasons.extend(context.cluster.consensus.not_caught_up_reason());
    if context.stop.is_cancelled() {
        reasons.push(STOPPING_MESSAGE.to_owned());
    }
    let mut warnings = context.cluster.certificates.warnings();
    // The faults of the host, which are added next, include this warning. It is removed here so that it appears only once.
    if let Some(certificate_fault) = context.host.faults.cause_of(CERTIFICATE_FAULT) {
        warnings.retain(|warning| *warning != certificate_fault);
    }
    warnings.extend(context.host.faults.warnings());
    warnings.extend(context.cluster.pending_changes.summary());
    respond(
        request,
        &Health { warnings, queued_changes: context.cluster.pending_changes.count(), ..health_from_reasons(reasons) },
    )
}

fn health_from_reasons(reasons: Vec<String>) -> Health {
    Health { ok: reasons.is_empty(), reasons, warnings: Vec::new(), server: None, queued_changes: None }
}

/// Returns 200, or 503 with the reasons.
fn respond(request: &ApiRequest<'_>, health: &Health) -> Response<Body> {
    let mut response = request.respond_json(health);
    if !health.ok {
        *response.status_mut() = status::STATUS_NOT_READY;
    }
    response
}

fn serve_metrics(node: NodeState<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let mut guard = None;
    if let NodeState::Member(context) = node {
        context.update_metrics();
        // The metrics need no token, so a wrong one only hides the names of services.
        guard = context.acl_guard(request).ok();
    }
    let host = node.host();
    host.metrics.http.buffer_bytes.set(to_u64(host.limits.reserved_bytes()));
    // Without a guard, no problem is visible.
    let text = host.metrics.encode_for(|problem| problems::visible_in_metrics(problem, guard.as_ref()?));
    let text = host.limits.reserve_metrics_response(text.into_bytes())?;
    Ok(headers::ok_response(value::MIME_OPENMETRICS, Body::Full(text)))
}
