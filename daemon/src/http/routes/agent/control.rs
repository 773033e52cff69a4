//! Requests about this node and its cluster: the members, reload, leave, join, force-leave, and setting tokens, as far as they apply to this
//! node.

use super::{change, consul_files, encode_json, mark_if_filtered};
use crate::http::agent_api::{AgentApiContext, PEER_ADDRESS_TAG};
use crate::http::context::ApiRequest;
use crate::http::filter::{Filter, MATCH_TIME_MAX, MEMBER_FIELDS, RegexTimeBudget};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::empty_ok;
use konsul_api::agent::AgentMember;

/// Reloads the configuration, like SIGHUP. Invalid settings are returned as an error; the valid ones take effect. Returns when the
/// services in the files are listed. Without a leader they are registered later.
pub(super) async fn reload(context: AgentApiContext<'_>) -> ApiResult {
    let mut mistakes = consul_files::request_conversion().await;
    mistakes.extend(context.host_checks.request_reload().await.err());
    let are_registered = context.host_checks.wait_until_definitions_registered().await;
    if !mistakes.is_empty() {
        return Err(ApiError::refused_with_500(mistakes.join("\n")));
    }
    Ok(if are_registered { empty_ok() } else { change::queued_response() })
}

/// Removes this node from its cluster and stops it. Fails if the other members need the node.
pub(super) async fn leave(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    context.servers.remove_host(request, None).await?;
    Ok(empty_ok())
}

/// Succeeds if the address or name belongs to a member, because all members know each other already. A new node joins with a token instead.
pub(super) async fn join(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    if request.query.has("wan") {
        return Err(ApiError::bad_request(
            "wan is not supported, because datacenters share no members; use `konsulctl cluster link`",
        ));
    }
    let wanted = String::from_utf8_lossy(request.path_suffix);
    if context.servers.members(request).await?.iter().any(|member| has_name_or_address(member, &wanted)) {
        return Ok(empty_ok());
    }
    Err(ApiError::refused_with_500(format!(
        "{wanted} is not a member of this cluster. Nodes join with a token: run `konsulctl cluster generate-token` \
         here, and `konsulctl cluster join` there"
    )))
}

/// Returns whether `wanted` is the name of this member, or one of its addresses with or without the port.
fn has_name_or_address(member: &AgentMember, wanted: &str) -> bool {
    if member.name.eq_ignore_ascii_case(wanted) {
        return true;
    }
    let wanted_host = wanted.strip_suffix(&format!(":{}", member.port)).unwrap_or(wanted).trim_matches(['[', ']']);
    let mut addresses = std::iter::once(&member.addr).chain(member.tags.get(PEER_ADDRESS_TAG));
    addresses.any(|address| address == wanted || address == wanted_host)
}

/// Handles the request that gives an agent of Consul its own token. A node authenticates with its certificate, which already allows what
/// the agent token is for. That does not hold during a move, because Consul would return with its previous token.
pub(super) async fn set_agent_token(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    if !context.servers.has_access_control(request).await? {
        return Err(ApiError::AclsDisabled);
    }
    if ![&b"agent"[..], b"acl_agent_token"].contains(&request.path_suffix) {
        return Err(ApiError::refused_with_500(
            "nodes identify themselves by certificates and need no token; only clients use tokens. To change the default \
             token, write it into the file of http.default_token_file, and reload. During a migration from Consul, also \
             write it into Consul's file",
        ));
    }
    if consul_files::is_move_unfinished() {
        return Err(ApiError::refused_with_500(
            "the token was not set. Konsul needs none, but `konsulctl migrate back` starts Consul with the token in its \
             files; replace it there, or end the migration with `konsulctl migrate finish`",
        ));
    }
    tracing::warn!(
        "a client has set the token of this agent, which has no effect; nodes identify themselves by certificates"
    );
    Ok(empty_ok())
}

/// Removes a failed member.
pub(super) async fn force_leave(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    // With `wan`, the client wants the member to stay in its own cluster, so the request must not remove it.
    if request.query.has("wan") {
        return Err(ApiError::bad_request(
            "wan is not supported, because datacenters share no members; use `konsulctl cluster unlink`",
        ));
    }
    context.servers.remove_host(request, Some(&String::from_utf8_lossy(request.path_suffix))).await?;
    Ok(empty_ok())
}

pub(super) async fn describe_self(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    Ok(request.respond_json(&context.servers.describe_self().await?))
}

pub(super) async fn list_members(context: AgentApiContext<'_>, request: &ApiRequest<'_>) -> ApiResult {
    let mut members = context.servers.members(request).await?;
    let filter = Filter::from_request(request, MEMBER_FIELDS)?;
    let guard = context.servers.cached_permissions(request).await?;
    members.retain(|member| guard.may_see_node(&member.name));
    // Consul's WAN pool has only servers, whose names end with their datacenter.
    if request.query.has("wan") {
        members.retain(|member| member.tags.get("role").is_some_and(|role| role == "consul"));
        for member in &mut members {
            member.name = format!("{}.{}", member.name, request.datacenter);
        }
    }
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let Some(filter) = filter else { return Ok(mark_if_filtered(request.respond_json(&members), &guard)) };
    let write = move || encode_accepted_members(members, &filter);
    Ok(mark_if_filtered(request.respond_large_json(context.workers, write).await?, &guard))
}

fn encode_accepted_members(members: Vec<AgentMember>, filter: &Filter) -> Result<Vec<u8>, ApiError> {
    let mut budget = RegexTimeBudget::new(MATCH_TIME_MAX);
    let mut accepted = Vec::new();
    for member in members {
        if filter.accepts(&encode_json(&member), &mut budget)? {
            accepted.push(member);
        }
    }
    Ok(encode_json(&accepted))
}
