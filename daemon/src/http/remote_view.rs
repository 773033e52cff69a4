//! An agent answers requests about itself from its own rows, and asks a server for everything else.

use crate::acl::{AclGuard, require_token_to_list};
use crate::go_format::object;
use crate::http::agent_api::{AgentApiContext, ApiFuture, HostChange, ServerApi, ServiceOrCheck};
use crate::http::context::{AgentNode, ApiRequest};
use crate::http::forward::no_leader_error;
use crate::http::local_view::members::{agent_member, assemble_agent_self, require_failed_host};
use crate::http::local_view::permissions::PermissionChecker;
use crate::http::permissions::{self, admin_only_error, listed_resources, required_permission};
use crate::http::protocol::client::Client;
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::name;
use crate::http::protocol::upload::{self, Upload};
use crate::http::route::Route;
use crate::http::routes::cluster::membership::{NODE_BODY_LIMIT, removed_agent_response};
use crate::upstream;
use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Method, Response, StatusCode};
use konsul_api::acl::AgentEnforcedPermissions;
use konsul_api::agent::{AgentMember, AgentSelf};
use konsul_api::cluster::{ErrorResponse, MembershipRequest};
use konsul_api::headers::{MISSING_PERMISSION, TOKEN};
use konsul_state::{HostRows, Index, Level, NAME_BYTES_MAX, Resource};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Reports of checks use permissions up to this age, because clients report often.
const PERMISSIONS_AGE_MAX: Duration = Duration::from_secs(30);
/// A change that has to wait is judged within this time.
const AUTHORIZE_TIMEOUT: Duration = Duration::from_secs(1);
const PERMISSIONS_PATH: &str = "/v1/internal/agent/rights";
/// A server without a leader answers this, too, unless it is older than 1.0.
const STALE_PERMISSIONS_PATH: &str = "/v1/internal/agent/rights?stale";

impl AgentNode {
    /// Returns the parts for handlers of requests about this host.
    pub(crate) fn agent_api_context(&self) -> AgentApiContext<'_> {
        let AgentNode { host, host_checks, workers, stop, .. } = self;
        AgentApiContext { host, host_checks, servers: self, workers, stop }
    }

    /// Refuses a client that lacks the permission for the route as a whole. If the permission depends on names, the handler checks it.
    /// Without access control, only administrators of this host may control it, because nothing else distinguishes them from other clients.
    pub(crate) async fn admit_to_route(&self, route: &Route, request: &ApiRequest<'_>) -> Result<(), ApiError> {
        let listed = listed_resources(route);
        if !listed.is_empty() && request.caller.is_only_anonymous() {
            let permissions = self.permissions_of(request, PERMISSIONS_AGE_MAX, STALE_PERMISSIONS_PATH).await?;
            require_token_to_list(&self.guard_with(&permissions), listed)?;
        }
        let Some((resource, level)) = required_permission(route.permission) else { return Ok(()) };
        let guard = self.acl_guard(request, Duration::ZERO).await?;
        let name = if resource == Resource::Agent { request.node_name } else { "" };
        if level != Level::Write || matches!(request.client, Client::AdminSocket(_)) {
            return Ok(guard.require(resource, name.as_bytes(), level)?);
        }
        // The request is a write by a client that is no administrator.
        if !guard.allows_all() {
            return Ok(guard.require_even_in_watch_mode(resource, name.as_bytes(), level)?);
        }
        Err(admin_only_error(&self.host, "do this", ""))
    }

    /// Returns what the client may do. `age_max`: how old the response of a server may be.
    async fn acl_guard(&self, request: &ApiRequest<'_>, age_max: Duration) -> Result<AclGuard, ApiError> {
        if matches!(request.client, Client::AdminSocket(_)) {
            return Ok(AclGuard::ALLOW_ALL);
        }
        let permissions = self.permissions_of(request, age_max, PERMISSIONS_PATH).await?;
        Ok(self.guard_with(&permissions))
    }

    fn guard_with(&self, permissions: &AgentEnforcedPermissions) -> AclGuard {
        AclGuard::for_agent_client(permissions, &self.permissions.unreported_refusals, self.host.clock)
    }

    /// Returns the permissions for a read of this service. Outside watch mode, cached permissions of any age suffice if they allow the
    /// read, because this host learns of every revocation. If they hide the service, a server is asked, because a permission may have been
    /// granted since.
    async fn guard_to_read(&self, request: &ApiRequest<'_>, service: &str) -> Result<AclGuard, ApiError> {
        if matches!(request.client, Client::AdminSocket(_)) {
            return Ok(AclGuard::ALLOW_ALL);
        }
        let known = self.permissions_of(request, Duration::MAX, STALE_PERMISSIONS_PATH).await?;
        let guard = self.guard_with(&known);
        let age_max = if known.watched {
            // Watch mode refuses nothing, but old permissions would report a permission as missing that was granted since.
            PERMISSIONS_AGE_MAX
        } else if guard.hides(Resource::Service, service) {
            Duration::ZERO
        } else {
            return Ok(guard);
        };
        let permissions = self.permissions_of(request, age_max, STALE_PERMISSIONS_PATH).await?;
        Ok(self.guard_with(&permissions))
    }

    /// Checks whether the client may make these changes later. Returns `false` if this host learns neither the permissions of the client
    /// nor its own rows soon, because no server answers.
    pub(crate) async fn authorize_pending_changes(
        &self,
        request: &ApiRequest<'_>,
        changes: &[HostChange<'_>],
    ) -> Result<bool, ApiError> {
        match timeout(AUTHORIZE_TIMEOUT, self.check_permissions(request, PERMISSIONS_AGE_MAX, changes)).await {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) if !error.may_succeed_later() => Err(error),
            Ok(Err(_)) | Err(_) => Ok(false),
        }
    }

    /// Refuses a client that lacks a permission for one of these changes. `age_max`: as for [`AgentNode::acl_guard`].
    async fn check_permissions(
        &self,
        request: &ApiRequest<'_>,
        age_max: Duration,
        changes: &[HostChange<'_>],
    ) -> Result<(), ApiError> {
        let guard = self.acl_guard(request, age_max).await?;
        if guard.allows_all() {
            return Ok(());
        }
        PermissionChecker { guard, host_registrations: self.own_catalog_rows().await?, host: &self.host.node_name }
            .check(changes)
    }

    /// Returns the permissions of the token in the request. While no server answers, the last known ones count.
    async fn permissions_of(
        &self,
        request: &ApiRequest<'_>,
        age_max: Duration,
        path: &str,
    ) -> Result<Arc<AgentEnforcedPermissions>, ApiError> {
        let client = &request.caller;
        // Read before the request is sent, because clients may lose permissions in the meantime.
        let revoked = self.upstream.revocation_index();
        let cached = self.permissions.get(client, revoked, self.host.clock.wall().as_millis());
        if let Some((permissions, age)) = &cached
            && (*age <= age_max || self.upstream.is_leader_unreachable())
        {
            return Ok(Arc::clone(permissions));
        }
        let began = Instant::now();
        let response = self.call_server(request, Method::GET, path, Bytes::new()).await;
        match response {
            Ok(response) if response.status() == StatusCode::OK && !predates(&response, revoked) => {
                let permissions = Arc::new(parse_json_response::<AgentEnforcedPermissions>(&response)?);
                self.permissions.insert(client, Arc::clone(&permissions), revoked);
                Ok(permissions)
            }
            Ok(response) if response.status() == StatusCode::FORBIDDEN => {
                self.permissions.remove(client);
                Err(ApiError::UnknownToken)
            }
            // A busy server has not judged the token, which may have been deleted since.
            Ok(_) if !self.upstream.is_leader_unreachable() => Err(no_leader_error(began.elapsed())),
            Ok(_) | Err(_) => match cached {
                Some((permissions, _)) => Ok(permissions),
                None => Err(no_leader_error(began.elapsed())),
            },
        }
    }

    /// Sends a request of this host to a server, with the token of the client. Does not wait if no server answers.
    async fn call_server(
        &self,
        request: &ApiRequest<'_>,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Response<Bytes>, ApiError> {
        let server_request = upstream::build_request(method, path, body);
        let mut server_request = server_request.map_err(|too_long| ApiError::bad_request(too_long.to_string()))?;
        if let Some(token) = permissions::non_anonymous_token(&request.query, request.headers) {
            let token = HeaderValue::from_bytes(token).map_err(|_invalid| ApiError::UnknownToken)?;
            server_request.headers_mut().insert(TOKEN, token);
        }
        if !request.caller.is_local_lookup() {
            server_request.headers_mut().insert(name::NOT_LOCAL, HeaderValue::from_static("1"));
        }
        let began = Instant::now();
        let response = self.upstream.with_server_wait_timeout(Duration::ZERO).send_own_request(server_request).await;
        response.map_err(|_no_response| no_leader_error(began.elapsed()))
    }

    /// Returns the rows of this host.
    async fn own_catalog_rows(&self) -> Result<HostRows, ApiError> {
        Ok(self.catalog.host(&self.host.node_name).await?)
    }

    async fn build_agent_self(&self) -> Result<AgentSelf, ApiError> {
        let rows = self.own_catalog_rows().await?;
        let node = rows.node()?.map(|row| row.value).unwrap_or_default();
        let member = agent_member(&self.host.node_name, &node, &self.host.datacenter.name());
        let consul_stats = BTreeMap::from([
            ("server".to_owned(), "false".to_owned()),
            ("known_servers".to_owned(), upstream::known_server_count(&self.upstream).to_string()),
        ]);
        let stats = BTreeMap::from([("consul".to_owned(), consul_stats)]);
        let is_server = false;
        Ok(assemble_agent_self(&self.host, is_server, member, stats, &node))
    }

    /// Removes this host from the cluster. Its process stops when it learns of that.
    pub(crate) async fn leave(&self, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
        let text = upload::read(body, NODE_BODY_LIMIT).await?;
        let MembershipRequest { node, .. } = object::parse_konsul_body(&text)
            .map_err(|why| ApiError::bad_request(format!("membership request: {why}; send it without a node")))?;
        let name = &self.host.node_name;
        if node.is_some_and(|node| node != *name) {
            let text = format!("this request only removes {name}, the host that answers it; ask a server for others");
            return Err(ApiError::conflict(text));
        }
        self.remove_host(request, None).await?;
        Ok(request.respond_json(&removed_agent_response(name.clone())))
    }
}

impl ServerApi for AgentNode {
    fn cached_permissions<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, AclGuard> {
        Box::pin(self.acl_guard(request, PERMISSIONS_AGE_MAX))
    }

    fn permissions_to_read<'a>(&'a self, request: &'a ApiRequest<'a>, service: &'a str) -> ApiFuture<'a, AclGuard> {
        Box::pin(self.guard_to_read(request, service))
    }

    fn fresh_permissions<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, AclGuard> {
        Box::pin(self.acl_guard(request, Duration::ZERO))
    }

    fn has_access_control<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, bool> {
        Box::pin(async move { Ok(!self.permissions_of(request, PERMISSIONS_AGE_MAX, PERMISSIONS_PATH).await?.open) })
    }

    fn authorize_changes<'a>(
        &'a self,
        request: &'a ApiRequest<'a>,
        changes: &'a [HostChange<'a>],
    ) -> ApiFuture<'a, ()> {
        let is_report = changes.iter().all(|change| change.is_status_report());
        let age_max = if is_report { PERMISSIONS_AGE_MAX } else { Duration::ZERO };
        Box::pin(self.check_permissions(request, age_max, changes))
    }

    fn refuse_if_on_other_host<'a>(
        &'a self,
        request: &'a ApiRequest<'a>,
        target: ServiceOrCheck<'a>,
    ) -> ApiFuture<'a, ()> {
        Box::pin(async move {
            let (kind, id) = target.kind_and_id();
            // No service or check has such an id, and the path of the request has a maximum length.
            if id.len() > NAME_BYTES_MAX {
                return Ok(());
            }
            let id = utf8_percent_encode(id, NON_ALPHANUMERIC);
            let path = format!("/v1/internal/agent/elsewhere?{kind}={id}");
            error_for_status(self.call_server(request, Method::GET, &path, Bytes::new()).await?).map(drop)
        })
    }

    fn describe_self(&self) -> ApiFuture<'_, AgentSelf> {
        Box::pin(self.build_agent_self())
    }

    fn members<'a>(&'a self, request: &'a ApiRequest<'a>) -> ApiFuture<'a, Vec<AgentMember>> {
        Box::pin(async move {
            let response = self.call_server(request, Method::GET, "/v1/internal/agent/members", Bytes::new()).await?;
            parse_json_response(&error_for_status(response)?)
        })
    }

    fn remove_host<'a>(&'a self, request: &'a ApiRequest<'a>, member: Option<&'a str>) -> ApiFuture<'a, ()> {
        Box::pin(async move {
            let (path, body) = match member {
                Some(name) => {
                    // The route for operators also removes a host that is alive.
                    require_failed_host(&self.members(request).await?, name)?;
                    let removal = MembershipRequest { node: Some(name.to_owned()), ..MembershipRequest::default() };
                    ("/v1/cluster/remove", serde_json::to_vec(&removal).expect("a request is JSON"))
                }
                None => ("/v1/internal/agent/leave", Vec::new()),
            };
            // The flag is set before the call, because this host may learn of its removal before the response arrives. A failure resets it.
            self.is_leaving.store(member.is_none(), Ordering::Relaxed);
            let response = self.call_server(request, Method::POST, path, body.into()).await.and_then(error_for_status);
            self.is_leaving.store(member.is_none() && response.is_ok(), Ordering::Relaxed);
            response.map(drop)
        })
    }

    /// Servers have the metrics of the cluster.
    fn update_metrics(&self) {}
}

/// Returns whether a server has answered from a state that lacks this loss of permissions.
fn predates(response: &Response<Bytes>, revoked: Index) -> bool {
    let known = response.headers().get(name::REVOCATION_INDEX).and_then(|index| index.to_str().ok()?.parse().ok());
    known.is_some_and(|known| Index::new(known) < revoked)
}

/// Returns the response of a server, or its error.
fn error_for_status(response: Response<Bytes>) -> Result<Response<Bytes>, ApiError> {
    if response.status().is_success() {
        return Ok(response);
    }
    // Routes about the cluster return errors as JSON, and all others as text.
    let text = match parse_json_response::<ErrorResponse>(&response) {
        Ok(ErrorResponse { error }) => error,
        Err(_) => String::from_utf8_lossy(response.body()).into_owned(),
    };
    let error = match response.status() {
        StatusCode::NOT_FOUND => ApiError::not_found(text),
        StatusCode::FORBIDDEN => {
            let missing_permission =
                response.headers().get(MISSING_PERMISSION).and_then(|right| right.to_str().ok()).map(str::to_owned);
            ApiError::DeniedByServer { text, missing_permission, reason: None }
        }
        StatusCode::CONFLICT => ApiError::conflict(text),
        _other => ApiError::refused_with_500(text),
    };
    Err(error.with_reason(upstream::error_reason(&response)))
}

fn parse_json_response<T: DeserializeOwned>(response: &Response<Bytes>) -> Result<T, ApiError> {
    serde_json::from_slice(response.body()).map_err(|error| ApiError::Unexpected { what: error.to_string() })
}
