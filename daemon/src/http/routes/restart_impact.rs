//! `/v1/cluster/restart-impact/<node>`: what stops while a host restarts. The rules are in [`konsul_api::availability`].

use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::route::{Handler, Method, PRETTY, Param, ReadParamSupport, RequiredPermission, Route, RouteBuilder};
use crate::http::routes::cluster::describe_cluster;
use crate::restart::reboot::{self, AssessmentRequest};
use crate::restart::reboot_impact::service_impacts;
use konsul_api::availability::Quorum;
use konsul_api::catalog::SHUTDOWN_CHECK_ID;
use konsul_api::cluster::{ClusterStatus, MemberState};
use konsul_api::problems::PEER_PORT_FAULT;
use konsul_api::restart_impact::{QuorumImpact, RestartImpact};
use konsul_replication::raft::MemberFault;
use konsul_state::{Level, Resource, StateError, View};

pub(crate) const ROUTES: &[Route] = &[RouteBuilder::cluster_api(
    Method::Get,
    "/v1/cluster/restart-impact/{node}",
    "Show what stops while a host restarts",
)
.permission(RequiredPermission::CatalogRead)
.read_params(ReadParamSupport::Consistency)
.params(&[NODE, PRETTY])
.handler(Handler::OnMember(|context, request, _| Box::pin(assess(context, request))))];

const NODE: Param = Param::new("node", "Name of the host.");

async fn assess(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let member_disks = context.cluster.consensus.member_disks();
    let (status, faults) = tokio::join!(Box::pin(describe_cluster(context)), Box::pin(member_disks.faults_by_member()));
    let is_closed_port =
        |fault: &MemberFault| matches!(fault, MemberFault::Local { subject, .. } if subject == PEER_PORT_FAULT);
    let has_closed_port = faults.values().flatten().any(is_closed_port);
    let view = context.requested_view(request.options).await?;
    let guard = context.acl_guard(request)?;
    let host = String::from_utf8_lossy(request.path_suffix).into_owned();
    let is_operator = guard.allows(Resource::Operator, b"", Level::Read);
    if !(is_operator || guard.may_see_node(&host)) || host.is_empty() || view.node(&host)?.is_none() {
        return Err(ApiError::not_found("the catalog has no such host that you may see"));
    }
    let now_ms = context.host.clock.wall().as_millis();
    // A service may have thousands of instances.
    let assessed = context.tasks.spawn_blocking(move || {
        let quorum = match quorum_impact(&status, &host, &leaving_members(&view, &status, now_ms)?) {
            QuorumImpact::Kept if has_closed_port => QuorumImpact::AtRisk,
            impact => impact,
        };
        let question = AssessmentRequest { host: &host, now_ms, is_automatic: false, is_complete: false };
        // The sentence names other hosts, services and keys.
        let obstacle = if is_operator { reboot::assess(&view, question)?.obstacle } else { None };
        Ok::<_, StateError>(RestartImpact { quorum, services: service_impacts(&view, &host)?, obstacle })
    });
    let mut impact = assessed.await??;
    impact.services.retain(|service| is_operator || guard.may_see_service(&service.name));
    let response = request.respond_json(&impact);
    Ok(if guard.has_filtered_results() { headers::mark_filtered(response) } else { response })
}

/// Returns the hosts that still answer, but are shutting down or hold the reboot lock.
fn leaving_members(view: &View, status: &ClusterStatus, now_ms: u64) -> Result<Vec<String>, StateError> {
    let turn = reboot::current_turn(view)?.filter(|turn| !turn.is_overdue(now_ms));
    let mut leaving: Vec<String> = turn.into_iter().map(|turn| turn.host.name).collect();
    for member in &status.members {
        if view.check(&member.name, SHUTDOWN_CHECK_ID)?.is_some() {
            leaving.push(member.name.clone());
        }
    }
    Ok(leaving)
}

fn quorum_impact(status: &ClusterStatus, host: &str, leaving: &[String]) -> QuorumImpact {
    let voters: Vec<_> = status.members.iter().filter(|member| member.voter).collect();
    let Some(stopping) = voters.iter().find(|voter| voter.name.eq_ignore_ascii_case(host)) else {
        return QuorumImpact::NoVote;
    };
    if status.leader.is_none() || voters.iter().any(|voter| voter.state.is_none()) {
        return QuorumImpact::Unknown;
    }
    let healthy = voters.iter().filter(|voter| voter.state == Some(MemberState::Alive));
    let healthy: Vec<&str> = healthy.map(|voter| voter.name.as_str()).collect();
    let quorum = Quorum::without(&stopping.name, leaving, &healthy, voters.len());
    if quorum.is_kept() { QuorumImpact::Kept } else { QuorumImpact::Lost }
}
