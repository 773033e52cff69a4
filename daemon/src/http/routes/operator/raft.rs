//! `/v1/operator/raft/*`: the Raft members, in Consul's format. Errors are text, and nearly all have the status 500.

use crate::http::audited;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::protocol::query::quoted;
use crate::http::route::{
    DC, Handler, Method, PRETTY, Param, ReadParamSupport, RequiredPermission, Route, RouteBuilder,
};
use crate::http::routes::cluster::membership;
use crate::leader::Report;
use konsul_api::operator::{RaftConfiguration, RaftServer, TransferLeaderResult};
use konsul_replication::raft::{self, MembershipOp, MembershipRequest, node_uuid};
use konsul_state::Resource;
use std::collections::BTreeMap;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::get("/v1/operator/raft/configuration", "List the members, in Consul's format")
        .permission(RequiredPermission::Read(Resource::Operator))
        .read_params(ReadParamSupport::Consistency)
        .params(&[DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(read_configuration(context, request)))),
    RouteBuilder::new(Method::Delete, "/v1/operator/raft/peer", "Remove a member permanently")
        .permission(RequiredPermission::Write(Resource::Operator))
        .params(&[PEER_ID, PEER_ADDRESS, DC])
        .handler(Handler::OnMember(|context, request, _| Box::pin(remove_peer(context, request)))),
    RouteBuilder::new(
        Method::Post,
        "/v1/operator/raft/transfer-leader",
        "Transfer leadership to a named node, or to the best one",
    )
    .permission(RequiredPermission::Write(Resource::Operator))
    .params(&[PEER_ID, DC, PRETTY])
    .handler(Handler::OnMember(|context, request, _| Box::pin(transfer_leader(context, request)))),
];

const PEER_ID: Param = Param::new("id", "UUID of the member, or its node id.");
const PEER_ADDRESS: Param = Param::new("address", "`IP:port` of the member's peer port.");

/// The version of Consul's Raft protocol that clients expect.
const RAFT_PROTOCOL_VERSION: &str = "3";

async fn read_configuration(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    context.permit(request.options).await?;
    let status = context.cluster.consensus.status();
    let last_indexes = last_indexes(context, &status).await;
    let servers = status.members.iter().map(|member| RaftServer {
        id: member_uuid(&status, member.peer.id),
        node: member.peer.info.name.clone(),
        address: member.peer.info.peer_or_client_address().to_owned(),
        leader: member.is_leader,
        protocol_version: RAFT_PROTOCOL_VERSION.to_owned(),
        voter: member.is_voter,
        last_index: last_indexes.get(&member.peer.id).copied().unwrap_or(0),
    });
    Ok(request.respond_json(&RaftConfiguration { servers: servers.collect(), index: status.membership_index }))
}

/// Returns the last log index of each member. The leader computes them from the lag of each member. Any other node takes them from the
/// leader's report; without a report, it knows only its own.
async fn last_indexes(context: &MemberContext, status: &raft::Status) -> BTreeMap<u64, u64> {
    let local_last = status.last_log_index;
    let mut indexes = BTreeMap::new();
    for member in &status.members {
        if let Some(lag) = member.lag_entries {
            indexes.insert(member.peer.id, local_last.saturating_sub(lag));
        }
    }
    if !status.contact.is_leader {
        if let Some(report) = context.cluster.consensus.membership().fetch_autopilot_report().await
            && let Ok(report) = Report::decode(&report)
        {
            indexes.extend(report.servers.iter().map(|server| (server.id, server.last_index)));
        }
        // The leader's report may be slightly outdated.
        let own_entry = indexes.entry(status.node.id).or_default();
        *own_entry = local_last.max(*own_entry);
    }
    indexes
}

/// Returns a UUID for a node id, because Consul's clients expect one.
pub(crate) fn member_uuid(status: &raft::Status, node_id: u64) -> String {
    node_uuid(status.cluster_id.unwrap_or_default(), node_id)
}

/// `DELETE …/peer`: removes a member by id or address. Unlike Consul, refuses a removal that would stop the cluster.
async fn remove_peer(context: &MemberContext, api_request: &ApiRequest<'_>) -> ApiResult {
    let status = context.cluster.consensus.status();
    let member = match (api_request.query.non_empty("id"), api_request.query.non_empty("address")) {
        (Some(id), None) => member_with_id(&status, id)?,
        (None, Some(address)) => member_with_address(&status, address)?,
        (None, None) => {
            return Err(ApiError::bad_request(
                "Bad request: Must specify either ?id with the server's ID or ?address with IP:port of peer to remove",
            ));
        }
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("Bad request: Must specify only one of ?id or ?address"));
        }
    };

    let node_id_or_name = member.peer.id.to_string();
    let request = MembershipRequest { op: MembershipOp::Remove, node_id_or_name, force: false };
    let done = membership::apply_change(context, api_request, request).await;
    done.map_err(|error| ApiError::refused_with_500(error.to_string()).with_reason_of(&error))?;
    Ok(headers::empty_ok())
}

fn member_with_id<'s>(status: &'s raft::Status, id: &[u8]) -> Result<&'s raft::MemberStatus, ApiError> {
    let member = status.members.iter().find(|member| matches_id(status, member, id));
    member.ok_or_else(|| unknown_member_error("id", id))
}

fn member_with_address<'s>(status: &'s raft::Status, address: &[u8]) -> Result<&'s raft::MemberStatus, ApiError> {
    let member = status.members.iter().find(|member| member.peer.info.peer_or_client_address().as_bytes() == address);
    member.ok_or_else(|| unknown_member_error("address", address))
}

fn unknown_member_error(parameter: &str, value: &[u8]) -> ApiError {
    ApiError::refused_with_500(format!("{parameter} {} was not found in the Raft configuration", quoted(value)))
}

/// Returns whether `wanted` is the UUID of this member, or its node id, which only Konsul accepts.
fn matches_id(status: &raft::Status, member: &raft::MemberStatus, wanted: &[u8]) -> bool {
    member_uuid(status, member.peer.id).as_bytes() == wanted || member.peer.id.to_string().as_bytes() == wanted
}

/// `POST …/transfer-leader[?id]`.
async fn transfer_leader(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let to = match request.query.non_empty("id") {
        None => None,
        Some(id) => Some(member_with_id(&context.cluster.consensus.status(), id)?.peer.id.to_string()),
    };
    let moved = audited::transfer_leadership(context, request, to.as_deref()).await;
    moved.map_err(|error| ApiError::refused_with_500(error.to_string()).with_reason_of(&error))?;
    Ok(request.respond_json(&TransferLeaderResult { success: true }))
}
