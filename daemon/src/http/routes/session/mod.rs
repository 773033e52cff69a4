//! `/v1/session/*`: sessions, which hold locks on keys.

mod create;
pub(crate) mod id;
mod query;

use crate::acl::Guard;
use crate::http::context::{ApiRequest, Context};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::upload::{self, Limit, Upload};
use crate::http::read::Query;
use crate::http::route::{Acl, DC, Handler, Method, PRETTY, Param, ReadParams, RequestBody, Route, RouteBuilder};
use crate::http::routes::catalog::lookup::LookupQuery;
use crate::http::routes::catalog::own_node;
use crate::raft::Consistency;
use create::NewSession;
use konsul_api::session::{Session, SessionCreated};
use konsul_state::{Level, Resource, SessionWrite, View};
use query::SessionLookup;
use std::sync::Arc;
use uuid::Uuid;

pub(crate) const ROUTES: &[Route] = &[
    RouteBuilder::write(Method::Put, "/v1/session/renew/{session}", "Renew a session")
        .acl(Acl::Write(Resource::Session))
        .reads(ReadParams::ValidatedOnly)
        .params(&[SESSION, DC, PRETTY])
        .handler(Handler::Member(|context, request, _| Box::pin(renew(context, request)))),
    RouteBuilder::write(Method::Put, "/v1/session/create", "Create a session")
        .acl(Acl::Write(Resource::Session))
        .params(&[DC, PRETTY])
        .body(RequestBody::optional_json::<NewSession>())
        .handler(Handler::Member(|context, request, body| Box::pin(create(context, request, body, Uuid::new_v4())))),
    RouteBuilder::write(
        Method::Put,
        "/v1/session/destroy/{session}",
        "End a session, and release or delete the keys that it holds",
    )
    .acl(Acl::Write(Resource::Session))
    .params(&[SESSION, DC, PRETTY])
    .handler(Handler::Member(|context, request, _| Box::pin(destroy(context, request)))),
    read("/v1/session/info/{session}", "A session").params(&[SESSION, DC, PRETTY]).handler(Handler::Query(info)),
    read("/v1/session/node/{node}", "List the sessions of a host")
        .params(&[NODE, DC, PRETTY])
        .handler(Handler::Query(node_sessions)),
    read("/v1/session/list", "List all sessions")
        .params(&[DC, PRETTY])
        .handler(Handler::Query(|request| Ok(query(request, SessionLookup::All)))),
];

const SESSION: Param = Param::new("session", "The UUID of the session.");
const NODE: Param = Param::new("node", "Name of the host.");

/// A session consists of a few names; the state accepts no more than this.
const BODY_LIMIT: Limit = Limit { bytes_max: 64 << 10, advice: "A session consists of a name and a few checks." };

const fn read(template: &'static str, summary: &'static str) -> RouteBuilder {
    RouteBuilder::get(template, summary).acl(Acl::Read(Resource::Session)).reads(ReadParams::Blocking)
}

fn info(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let which = id::parse(request.path_param("Missing session")?);
    Ok(query(request, which.map_or_else(|why| SessionLookup::InvalidId(why.into()), SessionLookup::One)))
}

fn node_sessions(request: &ApiRequest<'_>) -> Result<Arc<dyn Query>, ApiError> {
    let node = String::from_utf8_lossy(request.path_param("Missing node name")?);
    Ok(query(request, SessionLookup::OfNode(node.into())))
}

fn query(request: &ApiRequest<'_>, lookup: SessionLookup) -> Arc<dyn Query> {
    Arc::new(LookupQuery { lookup, pretty: request.pretty() })
}

/// Checks the permission to change sessions of this host.
fn may_write(guard: &Guard, node: &str) -> Result<(), ApiError> {
    Ok(guard.require(Resource::Session, node.as_bytes(), Level::Write)?)
}

pub(super) async fn create(context: &Context, request: &ApiRequest<'_>, body: Upload, id: Uuid) -> ApiResult {
    let body = upload::read(body, BODY_LIMIT).await?;
    let wanted = NewSession::parse(&body, request.node_name)?;
    let session = wanted.validate(id.into_bytes(), context.cluster.session_ttl_min).map_err(ApiError::refused)?;
    if wanted.node().eq_ignore_ascii_case(request.node_name) {
        own_node::wait(context, request.node_name).await?;
    }
    let may_create = |guard: &Guard, _: &View| may_write(guard, wanted.node());
    context.client_proposer(request).propose(&SessionWrite::Create(session), may_create).await?;
    Ok(request.respond_json(&SessionCreated { id: id.to_string() }))
}

/// Destroys a session. Also returns true if it does not exist, as Consul does.
async fn destroy(context: &Context, request: &ApiRequest<'_>) -> ApiResult {
    let id = id::parse(request.path_param("Missing session")?).map_err(ApiError::refused)?;
    let may_end = |guard: &Guard, view: &View| match view.session(id)? {
        Some(session) => may_write(guard, session.value.node),
        None => Ok(()),
    };
    if context.target_exists(request, |view| Ok(view.session(id)?.is_some())).await? {
        context.client_proposer(request).propose(&SessionWrite::End { id, is_expired: false }, may_end).await?;
    }
    Ok(request.json(b"true".to_vec()))
}

async fn renew(context: &Context, request: &ApiRequest<'_>) -> ApiResult {
    let given = request.path_param("Missing session")?;
    let id = id::parse(given).map_err(ApiError::refused)?;
    let consensus = &context.cluster.consensus;
    let current = async { renewable(context, request, &context.view(Consistency::Leader).await?, id) };
    let session = tokio::select! {
        biased;
        session = current => session?,
        Some(session) = renewable_while_behind(context, request, id) => Some(session),
    };
    let renewed = match session {
        Some(Renewable { session: shown, has_ttl }) if !has_ttl || consensus.sessions().renew(id).await? => Some(shown),
        Some(_) | None => None,
    };
    let absent = || ApiError::not_found(format!("Session id '{}' not found", String::from_utf8_lossy(given)));
    Ok(request.respond_json(&[renewed.ok_or_else(absent)?]))
}

/// A session that the client may renew.
struct Renewable {
    session: Session,
    has_ttl: bool,
}

/// Returns the session if it exists, or an error if the client may not renew it.
fn renewable(
    context: &Context,
    request: &ApiRequest<'_>,
    view: &View,
    id: [u8; 16],
) -> Result<Option<Renewable>, ApiError> {
    let Some(row) = view.session(id)? else { return Ok(None) };
    may_write(&context.cluster.access.guard(request.caller, view)?, row.value.node)?;
    Ok(Some(Renewable { session: query::to_api(&row), has_ttl: row.value.ttl_ms != 0 }))
}

/// Checks a renewal against the old state of a node that is behind, so that its clients keep their locks. The leader confirms the
/// permissions here, and the session when it renews it. Returns `None` if only the current state can decide.
async fn renewable_while_behind(context: &Context, request: &ApiRequest<'_>, id: [u8; 16]) -> Option<Renewable> {
    let taken = context.cluster.consensus.sessions().revocation_if_behind().await;
    let view = context.view(Consistency::Stale).await.ok()?;
    if view.revocation_index().ok()? < taken {
        return None;
    }
    renewable(context, request, &view, id).ok()?.filter(|session| session.has_ttl)
}
