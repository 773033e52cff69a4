//! `/v1/cluster/sessions`: information about sessions that Consul's API does not have: their expiry, and the keys that they hold.

use crate::http::context::{ApiRequest, MemberContext};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::route::{Handler, Method, PRETTY, Param, ReadParamSupport, Route, RouteBuilder};
use crate::http::routes::session::id;
use konsul_api::session::{BlockedKey, HeldLock, SessionPage, SessionStatus};
use konsul_api::time::millis;
use konsul_api::time::rfc3339;
use konsul_state::{Session, StateError, View};
use std::time::Duration;

pub(crate) const ROUTES: &[Route] = &[RouteBuilder::cluster_api(
    Method::Get,
    "/v1/cluster/sessions",
    "List sessions, when they expire, and the keys that they hold",
)
.read_params(ReadParamSupport::Consistency)
.params(&[ID, AFTER_SESSION, NODE, PRETTY])
.handler(Handler::OnMember(|context, request, _| Box::pin(list(context, request))))];

const ID: Param = Param::new("id", "Only the session with this UUID.");
const AFTER_SESSION: Param = Param::new("after", "Only sessions after this UUID, the last one of the previous page.");
const NODE: Param = Param::new("node", "Only sessions of this host.");

/// Replaces the name of a key that the client may not read.
const HIDDEN_KEY_PLACEHOLDER: &str = "<hidden>";

const SESSIONS_PER_PAGE_MAX: usize = 1_000;
/// The most locks that are listed per session.
const LOCKS_PER_SESSION_MAX: usize = 100;
/// A page also ends after this many locks.
const LOCKS_PER_PAGE_MAX: usize = 5_000;
/// The most blocked keys that are listed.
const BLOCKED_KEYS_MAX: usize = 1_000;

async fn list(context: &MemberContext, request: &ApiRequest<'_>) -> ApiResult {
    let view = context.requested_view(request.options).await?;
    let id = session_id_param(request, "id")?;
    let after = session_id_param(request, "after")?;
    let node = request.query.non_empty("node");
    let node = node.map(String::from_utf8_lossy);
    let mut page = match id {
        Some(id) => SessionPage { sessions: find_session(&view, id)?, ..SessionPage::default() },
        None => read_page(&view, after, node.as_deref())?,
    };
    if after.is_none() && node.is_none() {
        let cluster_ms = context.cluster.consensus.state().cluster_clock().now().cluster_ms;
        page.blocked = view.blocked_keys(cluster_ms, id, BLOCKED_KEYS_MAX)?.iter().map(describe_block).collect();
    }
    drop(view);
    let guard = context.acl_guard(request)?;
    let held = page.sessions.iter_mut().flat_map(|session| &mut session.locks).map(|lock| &mut lock.key);
    for key in held.chain(page.blocked.iter_mut().map(|block| &mut block.key)) {
        if !guard.may_see_key(key.as_bytes()) {
            HIDDEN_KEY_PLACEHOLDER.clone_into(key);
        }
    }
    // Without a leader, no session expires and none is renewed.
    if context.leader_contact().is_leader_known {
        add_expiry_times(context, &mut page).await;
    }
    Ok(request.respond_json(&page))
}

/// Adds to each session the time at which it expires, which only the leader knows.
async fn add_expiry_times(context: &MemberContext, page: &mut SessionPage) {
    let ids: Vec<[u8; 16]> = page.sessions.iter().filter_map(|session| id::parse(session.id.as_bytes()).ok()).collect();
    let now_ms = context.host.clock.wall().as_millis();
    // The leader may have changed meanwhile. The list is useful even without the times.
    let ttls = context.cluster.consensus.session_renewer().remaining_ttls(&ids).await.unwrap_or_default();
    for (session, ttl) in page.sessions.iter_mut().zip(ttls) {
        session.expires_in_ms = ttl.map(millis);
        session.expires_at = session.expires_in_ms.map(|left_ms| rfc3339(now_ms.saturating_add(left_ms)));
    }
}

fn session_id_param(request: &ApiRequest<'_>, name: &str) -> Result<Option<[u8; 16]>, ApiError> {
    let Some(text) = request.query.non_empty(name) else { return Ok(None) };
    let id = id::parse(text).map_err(|_| ApiError::bad_request(format!("{name} is not a UUID")))?;
    Ok(Some(id))
}

fn find_session(view: &View, id: [u8; 16]) -> Result<Vec<SessionStatus>, StateError> {
    view.session(id)?.iter().map(|row| describe_session(view, &row.value)).collect()
}

/// Returns one page of the sessions that follow the id `after`. With `node`, returns only the sessions of that host.
fn read_page(view: &View, after: Option<[u8; 16]>, node: Option<&str>) -> Result<SessionPage, StateError> {
    let mut page = SessionPage::default();
    let mut locks = 0;
    for session in view.sessions_after(after.as_ref())? {
        let session = session?.value;
        if node.is_some_and(|node| !node.eq_ignore_ascii_case(session.node)) {
            continue;
        }
        if page.sessions.len() == SESSIONS_PER_PAGE_MAX || locks >= LOCKS_PER_PAGE_MAX {
            page.more = true;
            break;
        }
        let status = describe_session(view, &session)?;
        locks += status.locks.len();
        page.sessions.push(status);
    }
    Ok(page)
}

fn describe_block(block: &konsul_state::BlockedKey<'_>) -> BlockedKey {
    BlockedKey {
        key: String::from_utf8_lossy(block.key).into_owned(),
        session: id::to_text(block.session),
        ends_in_ms: block.left_ms,
    }
}

fn describe_session(view: &View, session: &Session<'_>) -> Result<SessionStatus, StateError> {
    let locks = view
        .keys_of_session(session.id, LOCKS_PER_SESSION_MAX)?
        .into_iter()
        .map(|entry| HeldLock { key: String::from_utf8_lossy(entry.key).into_owned(), lock_index: entry.lock_index });
    Ok(SessionStatus {
        id: id::to_text(session.id),
        name: session.name.to_owned(),
        node: session.node.to_owned(),
        ttl: if session.ttl_ms == 0 { String::new() } else { session.ttl.to_owned() },
        expires_at: None,
        expires_in_ms: None,
        behavior: session.behavior.api_name().to_owned(),
        lock_delay_ms: millis(Duration::from_nanos(session.lock_delay_ns)),
        checks: session.all_checks().into_iter().map(str::to_owned).collect(),
        locks: locks.collect(),
    })
}
