//! `/v1/acl/*`: tokens, policies and roles, as in Consul, and the access control mode.

mod body;
mod bootstrap;
mod links;
pub(crate) mod login;
mod mode;
mod named_object;
mod policy;
mod role;
pub(super) mod token;
mod validate;

use crate::acl::{AclGuard, accessor_of_secret};
use crate::audit::event;
use crate::http::audited::AuditedOperation;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers;
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::read::blocking::with_jitter;
use crate::http::route::{
    DC, Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use konsul_api::acl::{ModeRequest, PermissionCheck, Policy, Role};
use konsul_replication::raft::Consistency;
use konsul_state::{AclMode, AclWrite, Index, Level, Resource, StateError, View};
use sha2::{Digest, Sha256};
use uuid::Uuid;

pub(crate) const ROUTES: &[Route] = &[
    write_route(Method::Put, "/v1/acl/bootstrap", "Refused; the admin socket creates the first token")
        .permission(RequiredPermission::OwnToken)
        .params(&[DC, PRETTY])
        .handler(Handler::OnMember(|context, _, _| Box::pin(bootstrap::refuse(context)))),
    blocking_route("/v1/acl/token/{token}", "Read a token by its accessor, or `self`")
        // Every client may read its own token.
        .permission(RequiredPermission::OwnToken)
        .params(&[TOKEN_ACCESSOR, EXPANDED, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(token::read(context, request)))),
    blocking_route("/v1/acl/tokens", "List all tokens; with `acl:write`, also their secrets")
        .params(&[POLICY_FILTER, ROLE_FILTER, TOKEN_METHOD_FILTER, SERVICE_FILTER, HIDE_SECRETS, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(token::list(context, request)))),
    write_route(Method::Put, "/v1/acl/token", "Create a token")
        .params(&[IMPORTED_TOKEN, REFUSE_REVOKED, DC, PRETTY])
        .body(RequestBody::json::<body::TokenBody>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(token::create(context, request, body)))),
    write_route(
        Method::Put,
        "/v1/acl/token/{token}",
        "Change a token; with `/clone` after its accessor, create a copy with the same permissions",
    )
    .params(&[TOKEN_ACCESSOR, DC, PRETTY])
    .body(RequestBody::json::<body::TokenBody>())
    .handler(Handler::OnMember(|context, request, body| Box::pin(token::update(context, request, body)))),
    write_route(Method::Delete, "/v1/acl/token/{token}", "Delete a token; afterwards, every node refuses it")
        .params(&[TOKEN_ACCESSOR, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(token::delete(context, request)))),
    blocking_route("/v1/acl/policy/{policy}", "Read a policy by its id, or by its name after `name/`")
        .params(&[POLICY_ID, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(named_object::read::<Policy>(context, request)))),
    blocking_route("/v1/acl/policies", "List all policies")
        .handler(Handler::OnMember(|context, request, _| Box::pin(named_object::list::<Policy>(context, request)))),
    write_route(Method::Put, "/v1/acl/policy", "Create a policy")
        .params(&[IMPORTED_ID, DC, PRETTY])
        .body(RequestBody::json::<body::PolicyBody>())
        .handler(Handler::OnMember(|context, request, body| {
            Box::pin(named_object::create::<Policy>(context, request, body))
        })),
    write_route(Method::Put, "/v1/acl/policy/{policy}", "Change a policy")
        .params(&[POLICY_ID, DC, PRETTY])
        .body(RequestBody::json::<body::PolicyBody>())
        .handler(Handler::OnMember(|context, request, body| {
            Box::pin(named_object::update::<Policy>(context, request, body))
        })),
    write_route(Method::Delete, "/v1/acl/policy/{policy}", "Delete a policy; tokens lose its permissions")
        .params(&[POLICY_ID, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(named_object::delete::<Policy>(context, request)))),
    blocking_route("/v1/acl/role/{role}", "Read a role by its id, or by its name after `name/`")
        .params(&[ROLE_ID, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(named_object::read::<Role>(context, request)))),
    blocking_route("/v1/acl/roles", "List all roles")
        .params(&[POLICY_FILTER, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(role::list(context, request)))),
    write_route(Method::Put, "/v1/acl/role", "Create a role")
        .params(&[IMPORTED_ID, DC, PRETTY])
        .body(RequestBody::json::<body::RoleBody>())
        .handler(Handler::OnMember(|context, request, body| {
            Box::pin(named_object::create::<Role>(context, request, body))
        })),
    write_route(Method::Put, "/v1/acl/role/{role}", "Change a role")
        .params(&[ROLE_ID, DC, PRETTY])
        .body(RequestBody::json::<body::RoleBody>())
        .handler(Handler::OnMember(|context, request, body| {
            Box::pin(named_object::update::<Role>(context, request, body))
        })),
    write_route(Method::Delete, "/v1/acl/role/{role}", "Delete a role")
        .params(&[ROLE_ID, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(named_object::delete::<Role>(context, request)))),
    RouteBuilder::new(Method::Post, "/v1/internal/acl/authorize", "Check the permissions of the token of this request")
        .permission(RequiredPermission::OwnToken)
        .params(&[DC, PRETTY])
        .body(RequestBody::json::<Vec<PermissionCheck>>())
        .handler(Handler::OnMember(|context, request, body| {
            Box::pin(mode::evaluate_token_permissions(context, request, body))
        })),
    RouteBuilder::new(Method::Post, "/v1/internal/validate/policy", "Check a policy without storing it")
        .permission(RequiredPermission::Read(Resource::Acl))
        .body(RequestBody::json::<body::PolicyBody>())
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, body| Box::pin(validate::check_policy(context, request, body)))),
    RouteBuilder::new(
        Method::Post,
        "/v1/internal/validate/role",
        "Check a role, except for its links, without storing it",
    )
    .permission(RequiredPermission::Read(Resource::Acl))
    .body(RequestBody::json::<body::RoleBody>())
    .with_json_errors()
    .handler(Handler::OnMember(|context, request, body| Box::pin(validate::check_role(context, request, body)))),
    RouteBuilder::get("/v1/acl/mode", "Read whether access control is off, watched or on")
        // Clients and operators use this to find out why a request is refused.
        .permission(RequiredPermission::OwnToken)
        .params(&[PRETTY])
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, _| Box::pin(mode::read(context, request)))),
    write_route(Method::Put, "/v1/acl/mode", "Switch access control off, to watch, or on")
        // The handler also checks where the client connects from.
        .permission(RequiredPermission::OwnToken)
        .params(&[PRETTY])
        .body(RequestBody::json::<ModeRequest>())
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, body| Box::pin(mode::set(context, request, body)))),
    read_route("/v1/acl/who", "List the tokens that allow an operation")
        .params(&[PERMISSION, RESOURCE_NAME, PRETTY])
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, _| Box::pin(token::list_by_permission(context, request)))),
    RouteBuilder::get("/v1/acl/list", "Refused: tokens without policies are not supported")
        // Part of Consul's API until 1.4. Clients request it to see whether access control is on.
        .permission(RequiredPermission::OwnToken)
        .params(&[DC])
        .handler(Handler::OnMember(|context, _, _| Box::pin(legacy_list(context)))),
    read_route("/v1/acl/refusals", "List the requests that the servers and agents refused, or would have refused")
        .params(&[PRETTY])
        .with_json_errors()
        .handler(Handler::OnMember(|context, request, _| Box::pin(mode::list_refusals(context, request)))),
];

const TOKEN_ACCESSOR: Param = Param::new("token", "The accessor of the token, not its secret.");
const EXPANDED: Param = Param::flag("expanded", "Also return the roles and policies of the token, with their rules.");
const IMPORTED_TOKEN: Param = Param::flag(
    token::IMPORTED_PARAM,
    "The token comes from another cluster, so its secret need not be a UUID, and it keeps its auth method.",
);
const REFUSE_REVOKED: Param =
    Param::flag(token::REFUSE_REVOKED_PARAM, "Refuse the secret of a token that was deleted within the last 30 days.");
const IMPORTED_ID: Param =
    Param::new(IMPORTED_ID_PARAM, "The id that the object has in another cluster, a UUID. Default: a random one.");
const IMPORTED_ID_PARAM: &str = "id";
const PERMISSION: Param = Param::new("right", "A kind of rule and an access level, as in `key:read`.");
const RESOURCE_NAME: Param = Param::new("name", "The key, service, node, … that the permission is for.");
const POLICY_ID: Param = Param::new("policy", "The id of the policy.");
const ROLE_ID: Param = Param::new("role", "The id of the role.");
const POLICY_FILTER: Param = Param::new("policy", "Only those that have the policy with this id.");
const ROLE_FILTER: Param = Param::new("role", "Only those that have the role with this id.");
const TOKEN_METHOD_FILTER: Param = Param::new("authmethod", "Only those from a login with this auth method.");
const SERVICE_FILTER: Param = Param::new("servicename", "Only those that have the identity of this service.");
const HIDE_SECRETS: Param = Param::flag("hide-secrets", "Return no secrets, whatever the client may see.");
const RULE_METHOD_FILTER: Param = Param::new("authmethod", "Only those of this auth method.");
const AUTH_METHOD: Param = Param::new("method", "The name of the auth method.");
const BINDING_RULE_ID: Param = Param::new("rule", "The id of the binding rule.");

const fn read_route(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::get(template, summary).permission(RequiredPermission::Read(Resource::Acl)).params(&[DC, PRETTY])
}

/// Begins a read whose handler calls [`view_after_blocking`].
const fn blocking_route(template: &'static str, summary: &'static str) -> RouteBuilder {
    read_route(template, summary).read_params(ReadParamSupport::Blocking)
}

const fn write_route(method: Method, template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::write(method, template, summary)
        .permission(RequiredPermission::Write(Resource::Acl))
        .params(&[DC, PRETTY])
}

/// Allows a JSON body as large as a row of the state.
const BODY_LIMIT: BodyLimit = BodyLimit { bytes_max: 512 << 10, error_advice: "Create several policies instead." };

/// Returns a response that was read from this view, with the headers of every read.
fn read_response(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    view: &View,
    reply: &impl serde::Serialize,
) -> ApiResult {
    let mut response = request.respond_json(reply);
    headers::add_query_meta(response.headers_mut(), view.acl_index()?, context.leader_contact());
    Ok(response)
}

/// Returns a list that was read from this view, with the headers of every read. It may be long, so the threads for large responses write it.
async fn list_response<T: serde::Serialize>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    view: View,
    list: impl FnOnce(&View) -> Result<Vec<T>, ApiError> + Send + 'static,
) -> ApiResult {
    let index = view.acl_index()?;
    let mut response = context.list_response(request, move || list(&view)).await?;
    headers::add_query_meta(response.headers_mut(), index, context.leader_contact());
    Ok(response)
}

/// A parameter that selects elements of a list; `None`: the request does not have it.
struct ListFilter(Option<String>);

impl ListFilter {
    fn from_param(request: &ApiRequest<'_>, name: &str) -> ListFilter {
        ListFilter(request.query.non_empty(name).map(|value| String::from_utf8_lossy(value).into_owned()))
    }

    /// Returns whether an element with these ids or names is listed.
    fn accepts<'v>(&self, values: impl IntoIterator<Item = &'v String>) -> bool {
        let ListFilter(Some(wanted)) = self else { return true };
        values.into_iter().any(|value| value.eq_ignore_ascii_case(wanted))
    }
}

/// The error for an object that does not exist. Older clients look for its last words, and newer ones for its status.
fn not_found_error(kind: &str) -> ApiError {
    ApiError::not_found(format!("the {kind} does not exist: {}", ApiError::UnknownToken))
}

/// The error for a token that does not exist, other than the client's own. Consul's clients expect 403 here.
fn token_not_found_error() -> ApiError {
    ApiError::forbidden(format!("the token does not exist: {}", ApiError::UnknownToken))
}

/// Deletes the object in the path. `find` returns the command and its description for the audit, or `None` if there is no such object. A
/// missing object counts as a success, so that a client can repeat a deletion.
async fn delete_object<'w>(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    find: impl FnOnce(&View) -> Result<Option<(AclWrite<'w>, String)>, ApiError>,
) -> ApiResult {
    let view = current_view_if_enabled(context).await?;
    let deletion = find(&view);
    let has_found_object = matches!(deletion, Ok(Some(_)));
    // A path with the secret of a token instead of its accessor is an error, because that token stays valid. This precedes an error of
    // `find`.
    if !has_found_object && let Some(accessor) = accessor_of_secret(&view, request.path_suffix)? {
        let accessor = id_text(accessor);
        let text = format!("this id is the secret of a token, and nothing was deleted; its AccessorID is {accessor}");
        return Err(ApiError::not_found(text));
    }
    drop(view);
    if let Some((command, description)) = deletion? {
        propose_change(context, request, &command, description, |_| Ok(true)).await?;
    }
    Ok(request.respond_encoded_json(b"true".to_vec()))
}

/// Returns a view with every acknowledged change. Fails if access control is off; a mode that only reports refusals counts as on.
async fn current_view_if_enabled(context: &MemberContext) -> Result<View, ApiError> {
    require_enabled(context.view(Consistency::Strong).await?)
}

fn require_enabled(view: View) -> Result<View, ApiError> {
    if view.acl_mode()? == AclMode::Off { Err(ApiError::AclsDisabled) } else { Ok(view) }
}

/// Returns a current view for a read, or fails if access control is off. A blocking query first waits for any change of access control.
async fn view_after_blocking(context: &MemberContext, request: &ApiRequest<'_>) -> Result<View, ApiError> {
    let consistency = match request.options.consistency(Consistency::Strong, || context.leader_contact()) {
        Consistency::Leader => Consistency::Leader,
        // Stale reads also go through the leader. On a node that is cut off, a deleted token could read the secrets of other tokens.
        Consistency::Stale | Consistency::Strong => Consistency::Strong,
    };
    let consensus = &context.cluster.consensus;
    if let Some(seen) = request.options.seen_index {
        let permit = consensus.permit(consistency).await?;
        let guard = context.cluster.acl.guard_for(&request.caller, &require_enabled(consensus.view(&permit)?)?)?;
        let mut wait = with_jitter(request.options.wait);
        if let Some(token_lifetime) = guard.remaining_validity(context.host.clock.wall().as_millis()) {
            wait = wait.min(token_lifetime);
        }
        tokio::select! {
            waited = context.blocking_queries.wait_for_acl_change(&permit, seen, wait) => waited?,
            error = context.blocking_queries.until_leaderless() => return Err(error),
        }
    }
    // The permit is new, because this node may have been cut off during the wait.
    require_enabled(context.view(consistency).await?)
}

async fn legacy_list(context: &MemberContext) -> ApiResult {
    drop(current_view_if_enabled(context).await?);
    Err(ApiError::not_found("tokens have policies; use /v1/acl/tokens"))
}

async fn read_body(context: &MemberContext, body: Upload) -> Result<Bytes, ApiError> {
    // If access control is off, the request fails before its body is read.
    drop(current_view_if_enabled(context).await?);
    upload::read(body, BODY_LIMIT).await
}

/// Whether a write creates its object or changes an existing one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteKind {
    Create,
    Update,
}

impl WriteKind {
    /// Returns the word for it in the audit.
    fn audit_word(self) -> &'static str {
        match self {
            WriteKind::Create => "created",
            WriteKind::Update => "changed",
        }
    }
}

/// Proposes the change if the client may manage access control and `target_exists` finds the object to change. Returns the index of the
/// object's last change. A repeated write enters neither the log nor the audit.
async fn propose_change(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    write: &AclWrite<'_>,
    description: String,
    target_exists: impl Fn(&View) -> Result<bool, StateError>,
) -> Result<Index, ApiError> {
    let unchanged_since = context.view(Consistency::Strong).await?.index_if_unchanged_by(write)?;
    if let Some(index) = unchanged_since {
        return Ok(index);
    }
    let attempt = AuditedOperation::begin(context, request, event::ACL_CHANGE, description);
    let allows = |guard: &AclGuard, view: &View| {
        guard.require_acl_permission(Level::Write)?;
        if target_exists(view)? { Ok(()) } else { Err(ApiError::UnknownToken) }
    };
    let changed = context.client_proposer(request).propose_acl_change(write, allows).await;
    attempt.record_result(&changed);
    changed.map(|changed| changed.index)
}

/// Formats an id as Consul does.
fn id_text(id: [u8; 16]) -> String {
    Uuid::from_bytes(id).to_string()
}

fn parse_id(text: &[u8]) -> Option<[u8; 16]> {
    Uuid::try_parse_ascii(text).ok().map(Uuid::into_bytes)
}

/// The error for an id that is not a UUID. It has no status 404, which some clients do not report as an error.
fn invalid_id_error(kind: &str) -> ApiError {
    ApiError::forbidden(format!("the id of a {kind} is a UUID: {}", ApiError::UnknownToken))
}

/// Parses the id of an object of this kind in a path.
fn id_in_path(request: &ApiRequest<'_>, kind: &str) -> Result<[u8; 16], ApiError> {
    parse_id(request.path_suffix).ok_or_else(|| invalid_id_error(kind))
}

/// Returns the id that the request names for a new object. Consul has no such parameter, and refuses an id in the body.
fn imported_id(
    request: &ApiRequest<'_>,
    is_taken: impl FnOnce([u8; 16]) -> Result<bool, StateError>,
) -> Result<Option<[u8; 16]>, ApiError> {
    let Some(text) = request.query.first(IMPORTED_ID_PARAM) else { return Ok(None) };
    let id = Uuid::try_parse_ascii(text).map_err(|_syntax| ApiError::bad_request("the parameter id is not a UUID"))?;
    if is_taken(id.into_bytes())? {
        return Err(ApiError::refused_with_500(format!("the id {id} is already in use")));
    }
    Ok(Some(id.into_bytes()))
}

/// Returns a hash of the content, so that clients can detect changes without comparing all of it.
fn content_hash(content: &impl serde::Serialize) -> String {
    let text = serde_json::to_vec(content).expect("wire types have string keys only");
    STANDARD.encode(Sha256::digest(text))
}

/// Checks the name of a policy or role by Consul's rule.
fn check_name(kind: &str, name: &str) -> Result<(), ApiError> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if name.is_empty() {
        return Err(ApiError::refused_with_500(format!("Invalid {kind}: no Name is set")));
    }
    if name.len() > 128 || !name.chars().all(is_valid) {
        let rule = "Only alphanumeric characters, '-' and '_' are allowed";
        return Err(ApiError::refused_with_500(format!("Invalid {kind}: invalid Name. {rule}")));
    }
    Ok(())
}
