//! Changes of the services and checks of this host, on servers and agents alike. While no leader can take them, they are stored and
//! acknowledged. They are made as soon as there is one.

use crate::acl::Caller;
use crate::checks::ChecksError;
use crate::http::agent_api::{AgentApiContext, ApiFuture, HostChange};
use crate::http::change::RequestedChange;
use crate::http::context::{AgentNode, ApiRequest, MemberContext};
use crate::http::local_view::permissions::PermissionChecker;
use crate::http::permissions;
use crate::http::protocol::client::{Client, ProcessCredentials};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::query::{QueryString, ReadOptions};
use crate::http::protocol::upload::Upload;
use crate::http::proxy::pending::{EnqueueError, PendingChange, PendingChanges};
use crate::http::proxy::relay::has_leader;
use crate::http::refusal_log;
use crate::http::routes::agent::change;
use crate::upstream::{self, Connectivity};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use hyper::header::{HeaderMap, HeaderValue};
use hyper::{Method, Uri};
use konsul_api::headers::TOKEN;
use konsul_replication::clock::Timestamp;
use konsul_replication::raft::Consistency;
use konsul_replication::requester::Requester;
use konsul_replication::telemetry::chain;
use std::future::ready;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Pause between two attempts to find a server.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A running check learns of a report within this time, which does not include writing it to the catalog.
const CHECK_UPDATE_TIMEOUT: Duration = Duration::from_millis(500);
/// A host that knows its own rows reads them within this time.
const OWN_ROWS_TIMEOUT: Duration = Duration::from_millis(100);
/// For this time after a server has lost its leader, a request waits for the election. Later ones are stored at once.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(5);

/// The steps that differ between a server and an agent.
pub(crate) trait HostChangeBackend: Sync {
    fn context(&self) -> AgentApiContext<'_>;

    fn pending_changes(&self) -> &PendingChanges;

    /// Returns whether it is worth trying a change while its client waits.
    fn should_try_write_now(&self) -> BoxFuture<'_, bool>;

    /// Returns whether the stored changes can be made now.
    fn reaches_leader(&self) -> BoxFuture<'_, bool>;

    /// Refuses a client by its last known permissions. Returns whether they are known.
    fn authorize<'a>(&'a self, request: &'a ApiRequest<'a>, changes: &'a [HostChange<'a>]) -> ApiFuture<'a, bool>;
}

impl HostChangeBackend for AgentNode {
    fn context(&self) -> AgentApiContext<'_> {
        self.agent_api_context()
    }

    fn pending_changes(&self) -> &PendingChanges {
        &self.pending_changes
    }

    fn should_try_write_now(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.catalog.takes_writes_soon().await && expects_leader(self) })
    }

    fn reaches_leader(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { expects_leader(self) || reaches_server(self).await })
    }

    fn authorize<'a>(&'a self, request: &'a ApiRequest<'a>, changes: &'a [HostChange<'a>]) -> ApiFuture<'a, bool> {
        Box::pin(self.authorize_pending_changes(request, changes))
    }
}

impl HostChangeBackend for MemberContext {
    fn context(&self) -> AgentApiContext<'_> {
        self.agent_api_context()
    }

    fn pending_changes(&self) -> &PendingChanges {
        &self.cluster.pending_changes
    }

    fn should_try_write_now(&self) -> BoxFuture<'_, bool> {
        let contact = self.leader_contact();
        let uptime = || self.host.clock.now().since(Timestamp::from_start(Duration::ZERO));
        Box::pin(ready(contact.is_leader_known || contact.since_heard.unwrap_or_else(uptime) < ELECTION_WAIT_MAX))
    }

    fn reaches_leader(&self) -> BoxFuture<'_, bool> {
        // The permit also brings the state up to date, by which the changes are authorized and their rows are found.
        Box::pin(async move { self.leader_contact().is_leader_known && self.view(Consistency::Strong).await.is_ok() })
    }

    fn authorize<'a>(&'a self, request: &'a ApiRequest<'a>, changes: &'a [HostChange<'a>]) -> ApiFuture<'a, bool> {
        Box::pin(async move {
            // A fenced server gets no view, and must not acknowledge anything.
            let host_registrations = self.view(Consistency::Stale).await?;
            let guard = self.cluster.acl.guard_for(&request.caller, &host_registrations)?;
            if !guard.allows_all() {
                PermissionChecker { guard, host_registrations, host: &self.host.node_name }.check(changes)?;
            }
            // A server always knows the permissions, because they are in its state.
            Ok(true)
        })
    }
}

/// Makes the changes that a request describes. If no server can take them, they wait.
pub(super) async fn apply_or_queue(node: &impl HostChangeBackend, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let body = change::read_body(body).await?;
    let result = apply_or_queue_body(node, request, &body).await;
    if let Err(error) = &result
        && request.path_suffix.is_empty()
        && request.uri.path().ends_with("/register")
    {
        refusal_log::log_registration(node.context().host, request, &body, error);
    }
    result
}

async fn apply_or_queue_body(node: &impl HostChangeBackend, request: &ApiRequest<'_>, body: &[u8]) -> ApiResult {
    let mut changes = RequestedChange::from_request(request.uri, body)?;
    if !permissions::is_from_this_host(request.client, request.headers) {
        changes.iter_mut().for_each(RequestedChange::mark_as_from_other_host);
    }
    if let Some(result) = try_apply_now(node, request, &changes).await {
        return result;
    }
    // The changes are checked before they are queued, because their client cannot be refused later.
    let wanted: Vec<HostChange<'_>> = changes.iter().map(HostChange::ServiceOrCheck).collect();
    let is_judged = node.authorize(request, &wanted).await?;
    change::require_runnable(node.context(), &changes)?;
    // A waiting deregistration may free an id. A host that does not know its rows yet finds a conflict only when it makes the change.
    if is_judged
        && !node.pending_changes().has_deregistration()
        && let Ok(Err(conflict @ (ChecksError::CheckIdTaken(_) | ChecksError::DefinedByFile(_)))) =
            timeout(OWN_ROWS_TIMEOUT, change::refuse_conflicts(node.context(), &changes)).await
    {
        return Err(conflict.into());
    }
    if Requester::current().has_given_up() {
        return Err(ApiError::given_up());
    }
    let token = permissions::non_anonymous_token(&request.query, request.headers);
    let token = token.map(|token| String::from_utf8_lossy(token).into_owned());
    let is_local = matches!(request.client, Client::AdminSocket(_));
    let pending = changes.into_iter().map(|change| PendingChange { change, token: token.clone(), is_local, is_judged });
    if let Err(error) = node.pending_changes().add(pending.collect()).await {
        if let EnqueueError::WriteFile(_) = error {
            tracing::warn!(error = chain(&error), "a change was refused: no server answers, and it was not stored");
        }
        return Err(ApiError::NotQueued { why: error.to_string() });
    }
    Ok(change::queued_response())
}

/// Returns the final result of the changes, or `None` if they have to be queued.
async fn try_apply_now(
    node: &impl HostChangeBackend,
    request: &ApiRequest<'_>,
    changes: &[RequestedChange],
) -> Option<ApiResult> {
    // Older changes of the same service come first, so new ones are queued whenever others wait.
    let is_queue_empty = node.pending_changes().is_empty();
    let result = if is_queue_empty && node.should_try_write_now().await {
        change::apply(node.context(), request, changes).await
    } else if let [RequestedChange::Report { .. }] = changes {
        // A report is passed to its running check in any case, so that the check's time limit does not expire during the outage.
        timeout(CHECK_UPDATE_TIMEOUT, change::apply(node.context(), request, changes)).await.ok()?
    } else {
        return None;
    };
    let may_succeed_later = matches!(&result, Err(error) if error.may_succeed_later());
    // If other changes wait, a report is queued even after a success, so that it is applied after them.
    if is_queue_empty && !may_succeed_later { Some(result) } else { None }
}

/// Returns whether it is worth waiting for a server that can make a change.
fn expects_leader(agent: &AgentNode) -> bool {
    match agent.upstream.connectivity() {
        Connectivity::Starting | Connectivity::ServerWithLeader => true,
        Connectivity::NoLeader | Connectivity::NoServer => false,
    }
}

/// Makes the changes that wait, whenever a server answers, until this future is dropped.
pub(crate) async fn replay_pending(node: &impl HostChangeBackend) {
    loop {
        let changes = node.pending_changes().next_batch().await;
        let count = changes.len();
        let mut settled = Vec::new();
        if node.reaches_leader().await {
            let are_settled = join_all(changes.iter().map(|change| try_replay(node, change))).await;
            // Those without a result are repeated, which has no other effect.
            for (change, is_settled) in changes.into_iter().zip(are_settled) {
                if is_settled {
                    settled.push(change);
                }
            }
        }
        let is_complete = settled.len() == count;
        if !settled.is_empty() {
            node.pending_changes().remove_applied(settled).await;
        }
        if !is_complete {
            sleep(RETRY_DELAY.mul_f64(rand::random_range(0.75..1.25))).await;
        }
    }
}

/// Makes a change. Returns `false` if it has to be repeated, because no server has decided on it.
async fn try_replay(node: &impl HostChangeBackend, pending: &PendingChange) -> bool {
    match replay_change(node, pending).await {
        Ok(_) => true,
        Err(error) if error.may_succeed_later() || error.is_unavailable() => false,
        Err(error) => {
            // An unknown id may be a secret. The change and the text of the error contain it, so both are left out of the log.
            let (change, error) = if has_unknown_id(node, &pending.change).await {
                ("a change of an unknown service or check".to_owned(), error.status().to_string())
            } else {
                (pending.change.to_string(), chain(&error))
            };
            tracing::warn!(change, error, "a change that waited for a server was refused and dropped");
            true
        }
    }
}

/// Returns whether a change has an id from the path of its request, and nothing on this host is known to have it.
async fn has_unknown_id(node: &impl HostChangeBackend, change: &RequestedChange) -> bool {
    let id = match change {
        RequestedChange::RegisterService { .. } | RequestedChange::RegisterCheck(_) => return false,
        RequestedChange::DeregisterService(id)
        | RequestedChange::DeregisterCheck(id)
        | RequestedChange::Report { check_id: id, .. } => id,
    };
    let Ok(own) = node.context().host_checks.agent_managed_rows().await else { return true };
    let services = own.services().into_iter().flatten().map(|row| row.value.id);
    let checks = own.checks().into_iter().flatten().map(|row| row.value.id);
    !services.chain(checks).any(|known| known.eq_ignore_ascii_case(id))
}

/// Returns whether a server that has a leader answers again, and records that contact. This matters because a host that is cut off applies
/// the last known permissions of clients, which may have been revoked since.
async fn reaches_server(agent: &AgentNode) -> bool {
    let request = upstream::build_request(Method::GET, "/v1/internal/agent/rights", Bytes::new());
    let Ok(request) = request else { return false };
    let response = agent.upstream.with_server_wait_timeout(Duration::ZERO).send_own_request(request).await;
    let is_found = response.is_ok_and(|response| has_leader(&response.into_parts().0));
    if is_found {
        agent.upstream.record_leader_contact();
    }
    is_found
}

/// Makes a change as if its client requested it now.
async fn replay_change(node: &impl HostChangeBackend, pending: &PendingChange) -> ApiResult {
    let client = if pending.is_local {
        Client::AdminSocket(ProcessCredentials { uid: 0, gid: 0, pid: None })
    } else {
        Client::PlainTcp(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
    };
    let mut headers = HeaderMap::new();
    if let Some(token) = &pending.token {
        let token = HeaderValue::from_bytes(token.as_bytes()).map_err(|_invalid| ApiError::UnknownToken)?;
        headers.insert(TOKEN, token);
    }
    let query = QueryString::parse(None)?;
    let request = ApiRequest {
        client: &client,
        caller: Caller::without_address(permissions::identify_client(&client, &query, &headers)),
        uri: &Uri::default(),
        headers: &headers,
        path_suffix: b"",
        query,
        datacenter: &node.context().host.datacenter.name(),
        node_name: &node.context().host.node_name,
        options: ReadOptions::default(),
    };
    change::apply(node.context(), &request, std::slice::from_ref(&pending.change)).await
}
