//! `/v1/internal/reboot/*`: the requests of `konsulctl reboot`. Only administrators of a host may send them. The connection determines the
//! host, so an agent needs no token, and acts only for itself. The rules are in [`crate::restart::reboot`].

use crate::audit::{Event, Outcome, event};
use crate::http::agent_api::AgentApiContext;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::route::{Handler, Method, Param, RequiredPermission, Route, RouteBuilder};
use crate::restart::reboot::{self, AssessmentRequest, BootRequest};
use konsul_api::reboot::{DrainResponse, RebootCancellation, TIME_LIMIT_MS_MAX};
use konsul_replication::raft::Consistency;
use konsul_state::NAME_BYTES_MAX;

pub(crate) const ROUTES: &[Route] = &[
    route(Method::Get, "/v1/internal/reboot/turn", "Check whether the host may reboot")
        .params(&[IS_COMPLETE, IS_AUTOMATIC])
        .handler(Handler::OnMember(|context, request, _| Box::pin(assess(context, request)))),
    route(Method::Post, "/v1/internal/reboot/turn", "Take the reboot lock, if the host may")
        .params(&[BOOT_ID, TIME_LIMIT_MS, IS_AUTOMATIC])
        .handler(Handler::OnMember(|context, request, _| Box::pin(take_turn(context, request)))),
    route(Method::Delete, "/v1/internal/reboot/turn", "Release a host's reboot lock, and end its wait for it")
        .params(&[HOST, ONLY_BOOT_ID])
        .handler(Handler::OnMember(|context, request, _| Box::pin(cancel(context, request)))),
    route(Method::Put, "/v1/internal/reboot/boot", "Report the present boot of the host")
        .params(&[BOOT_ID, NEEDS_REBOOT])
        .handler(Handler::OnMember(|context, request, _| Box::pin(report_boot(context, request)))),
    route(Method::Put, "/v1/internal/reboot/drain", "Mark this host as shutting down until konsuld starts again")
        .handler(Handler::AgentApi(|context, request, _| Box::pin(drain(context, request)))),
];

const IS_COMPLETE: Param = Param::flag("complete", "Name the services even while another host holds the lock.");
const BOOT_ID: Param = Param::new("boot", "The kernel's boot id.");
const ONLY_BOOT_ID: Param =
    Param::new("boot", "Release only a lock that was taken during this boot, and keep the wait.");
const TIME_LIMIT_MS: Param = Param::new("limit", "The milliseconds after which the reboot is a problem.");
const IS_AUTOMATIC: Param = Param::flag("automatic", "Apply the stricter rules of the timer.");
const HOST: Param = Param::new("host", "Another host; only on a server.");
const NEEDS_REBOOT: Param = Param::boolean("required", "Whether the host waits for the lock: `true` or `false`.");

const BOOT_ID_BYTES_MAX: usize = 64;

const fn route(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::new(method, template, summary).permission(RequiredPermission::Administrator).with_json_errors()
}

fn boot_request<'r>(context: &MemberContext, request: &'r ApiRequest<'_>) -> Result<BootRequest<'r>, ApiError> {
    if let Some(boot_id) = request.query.non_empty(BOOT_ID.name)
        && boot_id.len() <= BOOT_ID_BYTES_MAX
        && let Ok(boot_id) = str::from_utf8(boot_id)
    {
        return Ok(BootRequest { host: request.node_name, boot_id, now_ms: context.host.clock.wall().as_millis() });
    }
    Err(ApiError::bad_request("boot has to be the kernel's boot id"))
}

fn audit(context: &MemberContext, request: &ApiRequest<'_>, kind: &'static str, target: String) {
    let actor = context.audit_name(request);
    let client_address = request.client.to_string();
    context.cluster.audit.record(Event { kind, actor, client_address, target, outcome: Outcome::Done });
}

/// Returns whether this host may reboot now. Without a leader, reads the local state and reports the missing leader as the obstacle, so
/// that `cluster can-restart` still gets a response. Taking the lock checks everything again.
async fn assess(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let has_leader = context.leader_contact().is_leader_known;
    let view = context.view(if has_leader { Consistency::Strong } else { Consistency::Stale }).await?;
    let host = request.node_name.to_owned();
    let is_complete = request.query.has(IS_COMPLETE.name);
    let is_automatic = request.query.has(IS_AUTOMATIC.name);
    let now_ms = context.host.clock.wall().as_millis();
    // A service may have thousands of instances.
    let assessed = context.tasks.spawn_blocking(move || {
        reboot::assess(&view, AssessmentRequest { host: &host, now_ms, is_automatic, is_complete })
    });
    let mut assessment = assessed.await??;
    if !has_leader {
        assessment.obstacle = Some("the cluster has no leader".to_owned());
    }
    Ok(request.respond_json(&assessment))
}

async fn take_turn(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let boot = boot_request(context, request)?;
    let limit_ms = request.query.uint(TIME_LIMIT_MS.name)?.filter(|limit_ms| *limit_ms <= TIME_LIMIT_MS_MAX);
    let limit_ms =
        limit_ms.ok_or_else(|| ApiError::bad_request(format!("limit has to be 0 to {TIME_LIMIT_MS_MAX}")))?;
    let is_automatic = request.query.has(IS_AUTOMATIC.name);
    let (assessment, has_begun) = reboot::take_turn(&context.cluster.consensus, boot, limit_ms, is_automatic).await?;
    if has_begun {
        audit(context, request, event::REBOOT_BEGIN, boot.host.to_owned());
    }
    Ok(request.respond_json(&assessment))
}

/// Releases the reboot lock of a host, and forgets that the host waits for a reboot. With `boot`, only releases a lock of that boot.
async fn cancel(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let consensus = &context.cluster.consensus;
    let host = request.query.all_texts(HOST.name).next().unwrap_or_else(|| request.node_name.to_owned());
    if request.client.agent().is_some() && !host.eq_ignore_ascii_case(request.node_name) {
        return Err(context.admin_only_error(request, "cancel the reboot of another host", ""));
    }
    if host.is_empty() || host.len() > NAME_BYTES_MAX || context.view(Consistency::Strong).await?.node(&host)?.is_none()
    {
        return Err(ApiError::not_found(format!("the cluster has no host {host:?}; `konsulctl nodes` lists them")));
    }
    let boot_id = request.query.first(ONLY_BOOT_ID.name);
    let had_turn = reboot::end_turn(consensus, &host, |_, turn| match boot_id {
        Some(boot_id) => Ok(boot_id == turn.host.boot_id.as_bytes()),
        None => Ok(true),
    })
    .await?;
    if had_turn {
        audit(context, request, event::REBOOT_CANCEL, host.clone());
    }
    let was_waiting = if boot_id.is_some() { false } else { reboot::end_wait(consensus, &host).await? };
    Ok(request.respond_json(&RebootCancellation { host, had_turn, was_waiting }))
}

async fn report_boot(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let needs_reboot = request.query.boolean(NEEDS_REBOOT.name)?;
    let boot = boot_request(context, request)?;
    Ok(request.respond_json(&reboot::report_boot(&context.cluster.consensus, boot, needs_reboot).await?))
}

async fn drain(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    Ok(request.respond_json(&DrainResponse { instances: context.host_checks.drain().await? }))
}
