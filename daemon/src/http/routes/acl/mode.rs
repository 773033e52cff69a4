//! The access control mode, the recorded refusals, and the permissions of a token.

use super::{BODY_LIMIT, current_view_if_enabled};
use crate::acl::api_mode;
use crate::acl::{AclGuard, Caller, Principal, without_secrets};
use crate::audit::event;
use crate::cluster::forming::access::{confirm_open, is_confirmed_open};
use crate::cluster::refusals::{ClusterRefusals, RecordedRefusals, clear_on_other_members, collect_from_members};
use crate::go_format::object::{self, FieldVisitor, Object};
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::permissions;
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::{name, text_value};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use hyper::header::HeaderValue;
use konsul_api::acl::{Mode, ModeRequest, ModeResponse, PermissionCheck};
use konsul_api::text::hex;
use konsul_api::time::rfc3339;
use konsul_replication::raft::Consistency;
use konsul_state::{ANONYMOUS_ACCESSOR, AclMode, AclToken, AclWrite, EnableAcl, Level, Proposal, Resource, View};
use sha2::{Digest as _, Sha256};

const REQUEST_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 4096, error_advice: "The body consists of a mode and a few settings." };

impl Object<'_> for ModeRequest {
    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        let modes = [Mode::Off, Mode::Watch, Mode::On].map(|mode| (mode.as_str(), mode));
        list.enum_field("mode", &mut self.mode, &modes, "What happens to a request that lacks a permission.");
        list.field("local_lookup", &mut self.local_lookup, "Whether DNS and clients on loopback may look up services.");
        list.field("key_list", &mut self.key_list, "Whether a list of keys requires the level `list`.");
        list.require(&["mode"]);
    }
}

impl Object<'_> for PermissionCheck {
    const IGNORES_UNKNOWN: bool = true;

    fn visit_fields(&mut self, list: &mut FieldVisitor<'_>) {
        list.field(
            "Resource",
            &mut self.resource,
            "The kind of resource: key, service, node, …; key_prefix stands for every key below the segment.",
        );
        list.schema_only_enum_field("Access", &mut self.access, &["read", "list", "write"], "The level of access.");
        list.field("Segment", &mut self.segment, "The name of the resource.");
    }
}

/// Returns the newest state, or without a leader the state of this node. Operators look around during an outage, too.
async fn consistent_or_local_view(context: &MemberContext) -> Result<View, ApiError> {
    let consistency = if context.leader_contact().is_leader_known { Consistency::Strong } else { Consistency::Stale };
    context.view(consistency).await
}

async fn mode_response(context: &MemberContext) -> Result<ModeResponse, ApiError> {
    let view = consistent_or_local_view(context).await?;
    let cluster = Sha256::digest(context.cluster.consensus.identity().cluster_id);
    Ok(ModeResponse {
        mode: api_mode(view.acl_mode()?),
        bootstrapped: view.acl_bootstrap_index()?.is_some(),
        local_lookup: view.acl_allows_local_lookup()?,
        open_confirmed: is_confirmed_open(&view)?,
        key_list: view.acl_needs_list_level()?,
        cluster_mark: hex(&cluster[..8]),
    })
}

pub(super) async fn read(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    Ok(request.respond_json(&mode_response(context).await?))
}

/// Stores the settings that the request names, and then the mode, each as its own audited change. Any request for `watch`, and a change
/// from `off` to `on`, clears the recorded refusals.
pub(super) async fn set(context: &MemberContext, api_request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let text = upload::read(body, REQUEST_LIMIT).await?;
    let request: ModeRequest = object::parse_konsul_body(&text)
        .map_err(|error| ApiError::bad_request(format!("{error}; send {{\"mode\": \"off\", \"watch\" or \"on\"}}")))?;
    let before = mode_response(context).await?;
    let stays_off = before.mode == Mode::Off && request.mode == Mode::Off;
    if stays_off && before.open_confirmed && request.local_lookup.is_none() && request.key_list.is_none() {
        return Ok(api_request.respond_json(&before));
    }
    authorize_mode_change(context, api_request, before.mode).await?;
    let mode = match request.mode {
        Mode::Off => AclMode::Off,
        Mode::Watch => AclMode::Watch,
        Mode::On => AclMode::On,
    };
    if let Some(local_lookup) = request.local_lookup
        && local_lookup != before.local_lookup
    {
        let description = format!("local_lookup={local_lookup}");
        propose_and_audit(context, api_request, &AclWrite::LocalLookup(local_lookup), description).await?;
    }
    if let Some(key_list) = request.key_list {
        propose_and_audit(context, api_request, &AclWrite::RequireListLevel(key_list), format!("key_list={key_list}"))
            .await?;
    }
    if mode == AclMode::Off && !before.open_confirmed {
        confirm_open(&context.cluster.consensus).await?;
    }
    let description = format!("mode={}", request.mode.as_str());
    if mode == AclMode::Off || before.bootstrapped || has_anonymous_row(context)? {
        propose_and_audit(context, api_request, &AclWrite::Mode(mode), description).await?;
    } else {
        propose_and_audit(context, api_request, &EnableAcl { mode, token: AclToken::anonymous() }, description).await?;
    }
    let restarts_refusal_record = request.mode == Mode::Watch || (before.mode == Mode::Off && request.mode == Mode::On);
    // This read waits until this node has applied the new mode.
    let after = mode_response(context).await?;
    if restarts_refusal_record {
        context.cluster.acl.refusals().clear(context.host.clock.wall().as_millis());
        clear_on_other_members(&context.cluster.consensus).await;
    }
    Ok(api_request.respond_json(&after))
}

/// Returns whether clients without a token may have been granted permissions, which an empty anonymous token would replace.
fn has_anonymous_row(context: &MemberContext) -> Result<bool, ApiError> {
    Ok(context.cluster.consensus.state().view()?.acl_token(&ANONYMOUS_ACCESSOR)?.is_some())
}

async fn propose_and_audit(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    write: &(impl Proposal<Outcome = bool> + Sync),
    description: String,
) -> Result<(), ApiError> {
    let attempt = AuditedOperation::begin(context, request, event::ACL_MODE, description);
    let committed = context.cluster.consensus.propose(write).await;
    attempt.record_result(&committed);
    committed?;
    Ok(())
}

/// While access control is off, there are no tokens, so only an administrator on a host may switch it on. Otherwise the first client that
/// finds the port could take control of the cluster.
async fn authorize_mode_change(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    current_mode: Mode,
) -> Result<(), ApiError> {
    if matches!(request.client, Client::AdminSocket(_)) {
        return Ok(());
    }
    if current_mode != Mode::Off {
        return Ok(context.fresh_acl_guard(request).await?.require_acl_permission(Level::Write)?);
    }
    Err(context.admin_only_error(request, "change access control", ""))
}

pub(super) async fn list_refusals(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    drop(current_view_if_enabled(context).await?);
    let refusals = context.cluster.acl.refusals();
    let of_this_node = RecordedRefusals {
        refusals: refusals.to_api(),
        forgotten: refusals.evicted_count(),
        since_ms: refusals.cleared_at_ms(),
    };
    let ClusterRefusals { mut recorded, unreached_members } =
        collect_from_members(&context.cluster.consensus, of_this_node).await;
    let state = context.cluster.consensus.state();
    for refusal in &mut recorded.refusals {
        refusal.missing = without_secrets(state.view(), &refusal.missing);
        refusal.name = without_secrets(state.view(), &refusal.name);
    }
    let mut response = request.respond_json(&recorded.refusals);
    response.headers_mut().insert(name::DROPPED_REFUSAL_COUNT, HeaderValue::from(recorded.forgotten));
    response.headers_mut().insert(name::UNREACHED_MEMBERS, text_value(&unreached_members.join(", ")));
    if let Some(since_ms) = recorded.since_ms {
        response.headers_mut().insert(name::REFUSALS_RECORDED_SINCE, text_value(&rfc3339(since_ms)));
    }
    Ok(response)
}

/// Parses a permission such as `key` and `read`.
pub(super) fn parse_permission(resource: &str, access: &str) -> Result<(Resource, Level), ApiError> {
    let unknown = |what: &str, word: &str| ApiError::bad_request(format!("{what} {word:?} is unknown"));
    let kind = Resource::from_keyword(resource).ok_or_else(|| unknown("Resource", resource))?;
    Ok((kind, Level::from_keyword(access).ok_or_else(|| unknown("Access", access))?))
}

/// Returns whether the client has this access to every key with the prefix. In watch mode, every client has.
fn allows_key_tree(guard: &AclGuard, prefix: &[u8], level: Level) -> bool {
    let guard = guard.without_recording();
    if level == Level::Write {
        return guard.require_delete_tree(prefix).is_ok();
    }
    guard.may_see_tree(prefix) && guard.allows(Resource::Key, prefix, level)
}

/// Reports which of the listed permissions a token has. Consul's web interface calls this.
pub(super) async fn evaluate_token_permissions(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    body: Upload,
) -> ApiResult {
    let view = consistent_or_local_view(context).await?;
    if view.acl_mode()? == AclMode::Off {
        return Err(ApiError::AclsDisabled);
    }
    // If the request has a token, its permissions are checked, even for an administrator on a host who asks about the permissions of
    // another client.
    let caller = match permissions::non_anonymous_token(&request.query, request.headers) {
        Some(token) => Caller::without_address(Principal::Bearer(permissions::hash_secret(token))),
        None => request.caller.clone(),
    };
    let guard = context.cluster.acl.guard_for(&caller, &view)?;
    drop(view);
    let text = upload::read(body, BODY_LIMIT).await?;
    let mut checks: Vec<PermissionCheck> = object::parse_body(&text)
        .map_err(|error| ApiError::bad_request(format!("Failed to decode request body: {error}")))?;
    for check in &mut checks {
        // The service mesh does not exist here, so nothing about it is allowed.
        if ["intention", "mesh", "peering"].contains(&check.resource.as_str()) {
            check.allow = false;
        } else if check.resource == "key_prefix" {
            let (_, level) = parse_permission("key", &check.access)?;
            check.allow = allows_key_tree(&guard, check.segment.as_bytes(), level);
        } else {
            let (resource, level) = parse_permission(&check.resource, &check.access)?;
            check.allow = guard.allows(resource, check.segment.as_bytes(), level);
        }
    }
    Ok(request.respond_json(&checks))
}
