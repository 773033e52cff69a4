//! `/v1/session/*`: sessions, which hold locks on keys.

mod create;
mod end;
pub(crate) mod id;
mod query;

use crate::acl::AclGuard;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::read::Query;
use crate::http::route::{
    DC, Handler, Method, PRETTY, Param, ReadParamSupport, RequestBody, RequiredPermission, Route, RouteBuilder,
};
use crate::http::routes::catalog::lookup::LookupQuery;
use crate::http::routes::catalog::own_node;
use create::NewSession;
use konsul_api::session::{Session, SessionCreated};
use konsul_replication::raft::Consistency;
use konsul_state::{Level, Resource, SessionWrite, VERSION_OF_SAFE_DEFAULTS, View};
use query::SessionLookup;
use std::sync::Arc;
use uuid::Uuid;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::write(Method::Put, "/v1/session/renew/{session}", "Renew a session")
        .permission(RequiredPermission::Write(Resource::Session))
        .read_params(ReadParamSupport::ValidatedOnly)
        .params(&[SESSION, DC, PRETTY])
        .handler(Handler::OnMember(|context, request, _| Box::pin(renew(context, request)))),
    RouteBuilder::write(Method::Put, "/v1/session/create", "Create a session")
        .permission(RequiredPermission::Write(Resource::Session))
        .params(&[DC, PRETTY])
        .body(RequestBody::optional_json::<NewSession>())
        .handler(Handler::OnMember(|context, request, body| Box::pin(create(context, request, body, Uuid::new_v4())))),
    RouteBuilder::write(
        Method::Put,
        "/v1/session/destroy/{session}",
        "End a session, and release or delete the keys that it holds",
    )
    .permission(RequiredPermission::Write(Resource::Session))
    .params(&[SESSION, DC, PRETTY])
    .handler(Handler::OnMember(|context, request, _| Box::pin(destroy(context, request)))),
    read_route("/v1/session/info/{session}", "A session")
        .params(&[SESSION, DC, PRETTY])
        .handler(Handler::StateQuery(info_query)),
    read_route("/v1/session/node/{node}", "List the sessions of a host")
        .params(&[NODE, DC, PRETTY])
        .handler(Handler::StateQuery(node_sessions_query)),
    read_route("/v1/session/list", "List all sessions")
        .params(&[DC, PRETTY])
        .handler(Handler::StateQuery(|request| Ok(session_query(request, SessionLookup::All)))),
];

const SESSION: Param = Param::new("session", "The UUID of the session.");
const NODE: Param = Param::new("node", "Name or id of the host.");

/// A session consists of a few names; the state accepts no more than this.
const BODY_LIMIT: BodyLimit =
    BodyLimit { bytes_max: 64 << 10, error_advice: "A session consists of a name and a few checks." };

const fn read_route(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::get(template, summary)
        .permission(RequiredPermission::Read(Resource::Session))
        .read_params(ReadParamSupport::Blocking)
}

fn info_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    Ok(session_query(request, SessionLookup::One(id::parse_in_path(request.path_param("Missing session")?))))
}

fn node_sessions_query(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let node = String::from_utf8_lossy(request.path_param("Missing node name")?);
    Ok(session_query(request, SessionLookup::OfNode(node.into())))
}

fn session_query(request: &ApiRequest<'_>, lookup: SessionLookup) -> Arc<dyn Query> {
    Arc::new(LookupQuery { lookup, pretty: request.wants_pretty() })
}

/// Checks the permission to change sessions of this host.
fn authorize_write(guard: &AclGuard, node: &str) -> Result<(), ApiError> {
    Ok(guard.require(Resource::Session, node.as_bytes(), Level::Write)?)
}

/// Checks the permission to change a session by its id. `node`: its host; `None`: it does not exist. A client that may change no session
/// does not learn whether a hidden one exists.
fn authorize_write_by_id(guard: &AclGuard, node: Option<&str>) -> Result<(), ApiError> {
    if guard.hides_id(Resource::Session, node) && !guard.allows_writing_any(Resource::Session) {
        authorize_write(guard, "")?;
    }
    match node {
        Some(node) => authorize_write(guard, node),
        None => Ok(()),
    }
}

pub(super) async fn create(context: &MemberContext, request: &ApiRequest<'_>, body: Upload, id: Uuid) -> ApiResult {
    let body = upload::read(body, BODY_LIMIT).await?;
    let wanted = NewSession::parse(&body, request.node_name)?;
    let session =
        wanted.validate(id.into_bytes(), context.cluster.session_ttl_min).map_err(ApiError::refused_with_500)?;
    let is_lease = session.is_lease;
    if is_lease {
        let consensus = &context.cluster.consensus;
        consensus.require_cluster_version(VERSION_OF_SAFE_DEFAULTS).map_err(ApiError::conflict_if_refused)?;
    }
    if wanted.node().eq_ignore_ascii_case(request.node_name) {
        own_node::wait_until_registered(context, request.node_name).await?;
    }
    let may_create = |guard: &AclGuard, _: &View| authorize_write(guard, wanted.node());
    context.client_proposer(request).propose(&SessionWrite::Create(session), may_create).await?;
    Ok(request.respond_json(&SessionCreated { id: id.to_string(), lease: is_lease }))
}

/// Destroys a session. Also returns true if it does not exist, as Consul does.
async fn destroy(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let given = request.path_param("Missing session")?;
    // An id in quotes matches no session. The response would be `true`, although the session that the client means still exists.
    if id::has_surrounding_text(given) {
        return Err(ApiError::bad_request("Invalid session: remove the quotes or other characters around its id"));
    }
    let id = id::parse_in_path(given);
    let may_end = |guard: &AclGuard, view: &View| {
        let session = view.session(id)?.map(|row| row.value);
        authorize_write_by_id(guard, session.as_ref().map(|session| session.node))?;
        session.map_or(Ok(()), |session| end::authorize(&context.cluster.acl, guard, view, &session))
    };
    if context.target_exists(request, |view| Ok(view.session(id)?.is_some())).await? {
        if depends_on_held_keys(context, request, id)? {
            // This node may not know yet which keys the session has locked.
            drop(context.view(Consistency::Strong).await?);
        }
        context.client_proposer(request).propose(&SessionWrite::End { id, is_expired: false }, may_end).await?;
    } else {
        // The permission is still checked, so that the response does not reveal whether a hidden session exists.
        authorize_write_by_id(&context.acl_guard(request)?, None)?;
    }
    Ok(request.respond_encoded_json(b"true".to_vec()))
}

/// Returns whether the keys of a session decide if the client may end it.
fn depends_on_held_keys(context: &MemberContext, request: &ApiRequest<'_>, id: [u8; 16]) -> Result<bool, ApiError> {
    let view = context.cluster.consensus.state().view()?;
    // This node may not know the token yet.
    let Ok(guard) = context.cluster.acl.guard_for(&request.caller, &view) else { return Ok(true) };
    let session = view.session(id)?;
    Ok(session.is_some_and(|row| !end::is_creator_or_unrestricted(&guard, &row.value)))
}

/// Renews a session and returns it.
async fn renew(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let given = request.path_param("Missing session")?;
    let id = id::parse_in_path(given);
    let consensus = &context.cluster.consensus;
    // A node that is behind may wait long for the current state. Its old state may allow the renewal meanwhile, but never refuses it.
    let authorize_in_current_state =
        async { authorize_renewal(context, request, &context.view(Consistency::Strong).await?, id) };
    let session = tokio::select! {
        biased;
        session = authorize_in_current_state => session?,
        Some(session) = authorize_renewal_while_behind(context, request, id) => Some(session),
    };
    let not_found = || ApiError::not_found(format!("Session id '{}' not found", String::from_utf8_lossy(given)));
    let RenewableSession { session, has_ttl } = session.ok_or_else(not_found)?;
    if has_ttl {
        let still_exists = consensus.session_renewer().renew(id).await?;
        if !still_exists {
            return Err(not_found());
        }
    }
    Ok(request.respond_json(&[session]))
}

/// A session that the client may renew.
struct RenewableSession {
    session: Session,
    has_ttl: bool,
}

/// Returns the session if it exists, or an error if the client may not renew it.
fn authorize_renewal(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    view: &View,
    id: [u8; 16],
) -> Result<Option<RenewableSession>, ApiError> {
    let row = view.session(id)?;
    let guard = context.cluster.acl.guard_for(&request.caller, view)?;
    authorize_write_by_id(&guard, row.as_ref().map(|row| row.value.node))?;
    Ok(row.map(|row| RenewableSession { session: query::to_api(&row), has_ttl: row.value.ttl_ms != 0 }))
}

/// Checks a renewal against the old state of a node that is behind, so that its clients keep their locks. The leader confirms the
/// permissions here, and the session when it renews it. Returns `None` if only the current state can decide.
async fn authorize_renewal_while_behind(
    context: &MemberContext,
    request: &ApiRequest<'_>,
    id: [u8; 16],
) -> Option<RenewableSession> {
    let leader_revocation_index = context.cluster.consensus.session_renewer().revocation_index_once_behind().await;
    let view = context.view(Consistency::Stale).await.ok()?;
    if view.revocation_index().ok()? < leader_revocation_index {
        return None;
    }
    authorize_renewal(context, request, &view, id).ok()?.filter(|session| session.has_ttl)
}
