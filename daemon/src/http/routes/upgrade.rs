//! `/v1/cluster/upgrade`: shows the version of every member, and raises the cluster version when an upgrade is complete. The members take
//! turns to restart with `/v1/cluster/restart-turn`.

use crate::audit::event;
use crate::cluster::clock_skew;
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::route::{Handler, Method, Route, RouteBuilder};
use crate::http::routes::settings;
use crate::restart::restart_lock::{self, RestartLockError};
use konsul_api::cluster::RestartPermit;
use konsul_api::time::rfc3339;
use konsul_api::upgrade::{FinalizeResponse, UpgradeMember, UpgradeStatus};
use konsul_replication::raft::{self, MemberBinary, UpgradeError};
use konsul_state::{VERSION_OF_SAFE_DEFAULTS, version_features};
use std::collections::BTreeMap;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::cluster_api(
        Method::Get,
        "/v1/cluster/upgrade",
        "Read the version of every member, and whether an upgrade is complete",
    )
    .handler(Handler::OnMember(|context, request, _| Box::pin(status(context, request)))),
    RouteBuilder::cluster_api_write(
        Method::Post,
        "/v1/cluster/upgrade",
        "Raise the cluster version to the newest that all members support",
    )
    .handler(Handler::OnMember(|context, request, _| Box::pin(finalize(context, request)))),
    RouteBuilder::cluster_api(Method::Post, "/v1/cluster/restart-turn", "Take the restart lock")
        .handler(Handler::OnMember(|context, request, _| Box::pin(take_restart_lock(context, request)))),
];

async fn status(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let consensus = &context.cluster.consensus;
    let (state, skews) = tokio::join!(
        raft::upgrade_state(consensus),
        clock_skew::measure_skew_ms_by_node(consensus, context.host.clock)
    );
    let state = state?;
    let current = state.cluster_version;
    let newest = state.newest_supported_version();
    Ok(request.respond_json(&UpgradeStatus {
        cluster_version: current,
        newest,
        brings: (current + 1..=newest).filter_map(version_features).map(str::to_owned).collect(),
        blocked: state.blockers(),
        members: state.members.into_iter().map(|program| member_to_api(program, &skews)).collect(),
    }))
}

fn member_to_api(MemberBinary { peer, is_voter, binary }: MemberBinary, skews: &BTreeMap<u64, u64>) -> UpgradeMember {
    let (binary, why) = match binary {
        Ok(binary) => (Some(binary), None),
        Err(why) => (None, Some(why)),
    };
    let supported = binary.as_ref().map(|binary| binary.supported_versions);
    UpgradeMember {
        id: peer.id,
        name: peer.info.name,
        voter: is_voter,
        version: binary.map(|binary| binary.version),
        oldest: supported.map(|(oldest, _)| oldest),
        newest: supported.map(|(_, newest)| newest),
        clock_skew_ms: skews.get(&peer.id).copied(),
        why,
    }
}

/// Raises the cluster version. The audit records the attempt, unless it succeeds without changing the version.
async fn finalize(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let state = raft::upgrade_state(&context.cluster.consensus).await?;
    if state.cluster_version < VERSION_OF_SAFE_DEFAULTS && state.blockers().is_empty() {
        Box::pin(settings::import::before_finalization(context, request)).await?;
    }
    let mut attempt = AuditedOperation::begin(context, request, event::CLUSTER_UPGRADE, "cluster version".to_owned());
    let finalized = raft::finalize_upgrade(&context.cluster.consensus).await;
    match &finalized {
        Ok((from, to)) if from == to => attempt.discard(),
        Ok((from, to)) => {
            attempt.set_description(format!("cluster version {from} to {to}"));
            attempt.record_result(&finalized);
        }
        Err(_) => attempt.record_result(&finalized),
    }
    let (from, to) = finalized.map_err(|error| match error {
        UpgradeError::StateUnreadable { source } => ApiError::from(source),
        UpgradeError::Propose(error) => ApiError::from(error),
        UpgradeError::Blocked { .. } => ApiError::conflict(error.to_string()),
    })?;
    Ok(request.respond_json(&FinalizeResponse { from, to }))
}

/// Reserves the restart for this node, so that no other node restarts at the same time.
async fn take_restart_lock(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let now_ms = context.host.clock.wall().as_millis();
    let turn = restart_lock::acquire(&context.cluster.consensus, now_ms).await?;
    Ok(request.respond_json(&RestartPermit { node: turn.name, until: rfc3339(turn.expires_at_ms) }))
}

impl From<RestartLockError> for ApiError {
    fn from(error: RestartLockError) -> ApiError {
        match error {
            RestartLockError::State(source) => source.into(),
            RestartLockError::Read(source) => source.into(),
            RestartLockError::Propose(source) => source.into(),
            RestartLockError::HeldByOtherNode { .. } | RestartLockError::TooManyContenders => {
                ApiError::conflict(error.to_string())
            }
        }
    }
}
