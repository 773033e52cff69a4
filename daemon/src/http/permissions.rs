//! Checks the permissions of the client for each request, before it reads or changes anything.
//!
//! A read is checked against the state that it reads. A change is checked against the state that this node knows, and carries the index of
//! that state. If the client's token, roles or policies have changed since then, the state machine refuses the change, and it is checked
//! again. This also applies while access control is off, because this node may not know yet that it was switched on.

use crate::acl::{AclGuard, AclResolver, Caller, Principal, require_token_to_list};
use crate::http::config::{DEFAULT_ADMIN_SOCKET, HostContext};
use crate::http::context::{ApiRequest, MemberContext, NodeState};
use crate::http::protocol::administrator::{has_host_mark, is_from_agent_administrator, sudo_user};
use crate::http::protocol::client::Client;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::headers::name;
use crate::http::protocol::pace::marked_pace;
use crate::http::protocol::query::QueryString;
use crate::http::route::{Handler, Method, RequiredPermission, Route, WritesState};
use crate::link;
use hyper::header::{AUTHORIZATION, CONNECTION, HeaderMap, HeaderValue};
use konsul_replication::raft::{ClientPace, Committed, Consensus, Consistency, Grouping, ProposeError};
use konsul_replication::storage::AclEnforcement;
use konsul_state::{
    ANONYMOUS_ACCESSOR, AclChecked, AclWrite, Attribution, Author, Index, KeepHistory, Level, PermissionBasis,
    Proposal, Resource, StateError, View, is_host_accessor,
};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// The secret of the token that applies to clients without a token. Some clients send it.
const ANONYMOUS_SECRET: &[u8] = b"anonymous";
const TOKEN_HEADER: &str = "x-consul-token";
/// An administrator of an agent may read these without a token. They describe the servers and their CA, which the agent knows anyway.
const PATHS_FOR_AGENT_ADMINS: [&str; 2] = ["/v1/cluster/status", "/v1/cluster/ca"];
/// The public routes of the API that show nothing of the catalog.
const PATHS_FOR_ALL: [&str; 2] = ["/v1/status/leader", "/v1/openapi.json"];
const CATALOG: &[Resource] = &[Resource::Service, Resource::Node];
/// The headers with which reverse proxies name their clients.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];
const BEARER_PREFIX: &[u8] = b"bearer ";

/// How often a change is checked again because the permissions of its client changed at the same time. Before cluster version 5, those of
/// any client count.
const AUTHORIZE_ATTEMPTS_MAX: u32 = 20;
/// How long this node may take to apply the entry that revoked the permissions.
const REVOCATION_APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the client as access control knows it.
pub(crate) fn identify_caller(route: &Route, client: &Client, query: &QueryString<'_>, headers: &HeaderMap) -> Caller {
    let is_local = match client {
        Client::Link(link) => return Caller::via_link(link.spki_hash, link::parse_permissions(headers)),
        Client::Agent(_) => !headers.contains_key(name::NOT_LOCAL),
        Client::PlainTcp(_) | Client::Tls(..) | Client::AdminSocket(_) => is_from_this_host(client, headers),
    };
    // An agent answers some lookups itself, and asks for the permissions of their clients.
    let is_lookup = listed_resources(route) == CATALOG || route.permission == RequiredPermission::AgentConnection;
    let caller = Caller::new(identify_client(client, query, headers), is_local && is_lookup);
    match client.agent() {
        Some(host) if has_host_mark(headers) => caller.acting_for(Arc::clone(&host.name), host.token_id),
        Some(_) | None => caller,
    }
}

/// Returns whether a request began on this host. A reverse proxy on this host also connects from a loopback address.
pub(crate) fn is_from_this_host(client: &Client, headers: &HeaderMap) -> bool {
    client.is_on_this_host() && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}

/// Returns whether a request on an agent acts for the applications of the host. A client that sends a token gets only what that allows.
pub(crate) fn acts_for_host(route: &Route, client: &Client, query: &QueryString<'_>, headers: &HeaderMap) -> bool {
    matches!(client, Client::AdminSocket(_)) && is_data_route(route) && sent_token(query, headers).is_none()
}

/// Returns the kinds of resources of which a route shows those that the client may see.
pub(crate) fn listed_resources(route: &Route) -> &'static [Resource] {
    match route.permission {
        _ if route.method != Method::Get => &[],
        RequiredPermission::CatalogRead | RequiredPermission::Read(Resource::Query) => CATALOG,
        RequiredPermission::Public if route.is_in_api() && !PATHS_FOR_ALL.contains(&route.template()) => CATALOG,
        RequiredPermission::Read(Resource::Session) => &[Resource::Session],
        RequiredPermission::Read(Resource::Event) => &[Resource::Event],
        _checks_each_name => &[],
    }
}

/// Returns the headers with the mark by which servers recognize that a client of an agent is on another host, if the request needs it.
pub(crate) fn with_remote_mark(node: &NodeState<'_>, client: &Client, headers: &HeaderMap) -> Option<Box<HeaderMap>> {
    if !matches!(node, NodeState::Agent(_)) || is_from_this_host(client, headers) {
        return None;
    }
    let mut headers = Box::new(headers.clone());
    // This header could name the mark as one that is not forwarded.
    headers.remove(CONNECTION);
    headers.insert(name::NOT_LOCAL, HeaderValue::from_static("1"));
    Some(headers)
}

/// Returns the identity of a client in this datacenter.
pub(crate) fn identify_client(client: &Client, query: &QueryString<'_>, headers: &HeaderMap) -> Principal {
    if matches!(client, Client::AdminSocket(_)) {
        return Principal::Administrator;
    }
    match non_anonymous_token(query, headers) {
        Some(token) => Principal::Bearer(hash_secret(token)),
        None => Principal::Anonymous,
    }
}

/// Returns the token that a client sends. The first one counts, in the order parameter, header, bearer token, even if it is invalid.
pub(crate) fn non_anonymous_token<'a>(query: &'a QueryString<'_>, headers: &'a HeaderMap) -> Option<&'a [u8]> {
    sent_token(query, headers).filter(|token| *token != ANONYMOUS_SECRET)
}

fn sent_token<'a>(query: &'a QueryString<'_>, headers: &'a HeaderMap) -> Option<&'a [u8]> {
    if let Some(token) = query.first("token")
        && !token.is_empty()
    {
        return Some(token);
    }
    if let Some(token) = headers.get(TOKEN_HEADER)
        && !token.is_empty()
    {
        return Some(token.as_bytes());
    }
    let authorization = headers.get(AUTHORIZATION)?.as_bytes();
    let (scheme, token) = authorization.split_at_checked(BEARER_PREFIX.len())?;
    let token = token.trim_ascii();
    if scheme.eq_ignore_ascii_case(BEARER_PREFIX) && !token.is_empty() { Some(token) } else { None }
}

/// Returns the headers with the default token of this host, if the request needs it. The clients of an agent have that of the agent.
pub(crate) fn with_default_token(
    node: &NodeState<'_>,
    route: &Route,
    client: &Client,
    query: &QueryString<'_>,
    headers: &HeaderMap,
) -> Option<Box<HeaderMap>> {
    let token = node.host().default_token.load();
    let token = token.as_deref()?;
    let applies = match client {
        Client::PlainTcp(_) | Client::Tls(..) => true,
        // The admin socket of an agent has no permissions for the data of the cluster.
        Client::AdminSocket(_) => matches!(node, NodeState::Agent(_)) && is_data_route(route),
        Client::Agent(_) | Client::Link(_) => false,
    };
    if !applies || sent_token(query, headers).is_some() {
        return None;
    }
    // On the heap, so that the futures of other requests stay small.
    let mut headers = Box::new(headers.clone());
    headers.insert(TOKEN_HEADER, token.clone());
    Some(headers)
}

/// Returns whether a route concerns the data of the cluster. The others have to work for administrators even with an invalid default token.
fn is_data_route(route: &Route) -> bool {
    matches!(route.handler, Handler::StateQuery(_) | Handler::OnMember(_))
        && !matches!(
            route.permission,
            RequiredPermission::Public | RequiredPermission::AgentConnection | RequiredPermission::Administrator
        )
        && required_permission(route.permission).is_none()
}

/// Returns whether an accessor is that of a client's own token, and so tells clients apart.
fn identifies_token(accessor: &[u8; 16]) -> bool {
    *accessor != ANONYMOUS_ACCESSOR && *accessor != [0; 16]
}

/// Returns the hash by which the state identifies a secret.
pub(crate) fn hash_secret(secret: &[u8]) -> [u8; 32] {
    Sha256::digest(secret).into()
}

/// Returns the permission that a route needs as a whole, or `None` if the permission depends on the request.
pub(crate) fn required_permission(acl: RequiredPermission) -> Option<(Resource, Level)> {
    let (resource, level) = match acl {
        RequiredPermission::Read(resource) => (resource, Level::Read),
        RequiredPermission::Write(resource) => (resource, Level::Write),
        RequiredPermission::Management => (Resource::Acl, Level::Write),
        RequiredPermission::Public
        | RequiredPermission::AgentConnection
        | RequiredPermission::LinkConnection
        | RequiredPermission::Administrator
        | RequiredPermission::OwnToken
        | RequiredPermission::PerOperation
        | RequiredPermission::CatalogRead
        | RequiredPermission::CatalogWrite => {
            return None;
        }
    };
    // Only these three resources are checked for a whole route. For keys, for example, the permission depends on the name.
    matches!(resource, Resource::Acl | Resource::Agent | Resource::Operator).then_some((resource, level))
}

impl MemberContext {
    /// Returns the permissions of the client, as far as this node knows them.
    pub(crate) fn acl_guard(&self, request: &ApiRequest<'_>) -> Result<AclGuard, ApiError> {
        let view = self.cluster.consensus.state().view()?;
        Ok(self.cluster.acl.guard_for(&request.caller, &view)?)
    }

    /// Returns the permissions of the client, including every change of permissions that was acknowledged before this request.
    pub(crate) async fn fresh_acl_guard(&self, request: &ApiRequest<'_>) -> Result<AclGuard, ApiError> {
        // The local state suffices only if it allows everything. An error is ignored, because this node may not know the token yet.
        if let Ok(guard) = self.acl_guard(request)
            && guard.allows_all()
        {
            return Ok(guard);
        }
        let view = self.view(Consistency::Strong).await?;
        Ok(self.cluster.acl.guard_for(&request.caller, &view)?)
    }

    /// Reads the permissions of the client through the leader. Unlike `fresh_acl_guard`, it does so even if access control is off as far as
    /// this node knows, because it may have been switched on since.
    async fn acl_guard_via_leader(&self, route: &Route, request: &ApiRequest<'_>) -> Result<AclGuard, ApiError> {
        // Without a leader, operators must still be able to save the data of this node, with the permissions that it knows.
        if route.writes_state == WritesState::No && !self.leader_contact().is_leader_known {
            return self.acl_guard(request);
        }
        if matches!(request.client, Client::AdminSocket(_)) {
            return self.fresh_acl_guard(request).await;
        }
        match self.cluster.consensus.permit(Consistency::Strong).await {
            Ok(permit) => Ok(self.cluster.acl.guard_for(&request.caller, &self.cluster.consensus.view(&permit)?)?),
            Err(error) => {
                // If access control is off here, the client is admitted, so that requests that only concern this node still work. This is
                // safe, because the cluster cannot change without a leader.
                let guard = self.acl_guard(request)?;
                if guard.allows_all() { Ok(guard) } else { Err(error.into()) }
            }
        }
    }

    /// Refuses a client that lacks the permission for the route as a whole. If the permission depends on names, the handler checks it.
    /// Returns the index of the permissions that were checked, for [`MemberContext::reauthorize_response`].
    pub(crate) async fn admit_to_route(&self, route: &Route, request: &ApiRequest<'_>) -> Result<Index, ApiError> {
        if route.permission == RequiredPermission::AgentConnection && request.client.agent().is_none() {
            return Err(ApiError::forbidden("only an agent may send this request"));
        }
        if route.permission == RequiredPermission::LinkConnection && !request.caller.is_via_link() {
            return Err(ApiError::forbidden("only a linked datacenter may send this request"));
        }
        if route.permission == RequiredPermission::Administrator
            && matches!(request.client, Client::PlainTcp(_) | Client::Tls(..))
        {
            return Err(admin_only_error(&self.host, "do this", ""));
        }
        let listed = listed_resources(route);
        let is_enforced = || matches!(self.cluster.consensus.state().acl_enforcement(), AclEnforcement::On);
        if !listed.is_empty() && request.caller.is_only_anonymous() && is_enforced() {
            require_token_to_list(&self.acl_guard(request)?, listed)?;
        }
        let Some((resource, level)) = required_permission(route.permission) else { return Ok(Index::ZERO) };
        // During an outage, operators must be able to see the condition of the cluster.
        let is_read_without_leader = level == Level::Read && !self.leader_contact().is_leader_known;
        let guard = if is_read_without_leader {
            self.acl_guard(request)?
        } else if resource == Resource::Agent {
            self.fresh_acl_guard(request).await?
        } else {
            self.acl_guard_via_leader(route, request).await?
        };
        self.authorize_route(route, request, &guard)?;
        Ok(guard.index())
    }

    /// Refuses the response to a read if the client has no permission for the route any more. The handler read the data after the client was
    /// admitted. A restore may have switched access control on in between, and the response would show what it protects. The state of this
    /// node is at least as new as the data in the response. `admitted`: the index of the permissions that were checked before.
    pub(crate) fn reauthorize_response(
        &self,
        route: &Route,
        request: &ApiRequest<'_>,
        admitted: Index,
    ) -> Result<(), ApiError> {
        // The client of a change needs its result, and changes are checked again when they are applied.
        if route.method != Method::Get || required_permission(route.permission).is_none() {
            return Ok(());
        }
        let guard = self.acl_guard(request)?;
        if guard.index() == admitted { Ok(()) } else { self.authorize_route(route, request, &guard) }
    }

    /// Checks the permission for the route as a whole.
    fn authorize_route(&self, route: &Route, request: &ApiRequest<'_>, guard: &AclGuard) -> Result<(), ApiError> {
        let Some((resource, level)) = required_permission(route.permission) else { return Ok(()) };
        if PATHS_FOR_AGENT_ADMINS.contains(&route.template())
            && is_from_agent_administrator(request.client, request.headers)
        {
            return Ok(());
        }
        let name = if resource == Resource::Agent { request.node_name } else { "" };
        if level == Level::Write && !matches!(request.client, Client::AdminSocket(_)) {
            // Administration is never open: without access control, nothing but the admin socket identifies an administrator.
            if guard.allows_all() {
                return Err(self.admin_only_error(request, "do this", ""));
            }
            guard.require_even_in_watch_mode(resource, name.as_bytes(), level)?;
        }
        if resource == Resource::Acl {
            // This is enforced in watch mode, too. Join tokens and restores could also be used to gain permissions later.
            guard.require_acl_permission(level)?;
        } else {
            guard.require(resource, name.as_bytes(), level)?;
        }
        Ok(())
    }

    /// Returns the error for a client that is no administrator of this node. A client of an agent has to use a server.
    pub(crate) fn admin_only_error(&self, request: &ApiRequest<'_>, action: &str, alternative: &str) -> ApiError {
        if request.client.agent().is_none() {
            return admin_only_error(&self.host, action, alternative);
        }
        let advice = format!("run it on a server, for example {}, with sudo", self.host.node_name);
        ApiError::forbidden(format!(
            "Permission denied: only administrators of a server may {action}; {advice}{alternative}"
        ))
    }

    /// Returns whether a request has something to change, such as an object to delete. If this node does not find it, looks again in a state
    /// with every acknowledged change. So a request without an effect adds no entry to the log.
    pub(crate) async fn target_exists(
        &self,
        request: &ApiRequest<'_>,
        exists_in: impl Fn(&View) -> Result<bool, StateError>,
    ) -> Result<bool, ApiError> {
        if exists_in(&self.cluster.consensus.state().view()?)? {
            return Ok(true);
        }
        let view = self.view(Consistency::Strong).await?;
        // An unknown token is refused even if the request has no effect.
        self.cluster.acl.guard_for(&request.caller, &view)?;
        Ok(exists_in(&view)?)
    }

    /// Describes the client for the audit.
    pub(crate) fn audit_name(&self, request: &ApiRequest<'_>) -> String {
        let accessor = self.acl_guard(request).ok().and_then(|guard| guard.accessor());
        match accessor.filter(identifies_token) {
            Some(accessor) => request.with_person(format!("token {}", Uuid::from_bytes(accessor))),
            None => request.with_person(request.client.audit_name()),
        }
    }

    /// Returns a proposer for the changes of this client.
    pub(crate) fn client_proposer(&self, request: &ApiRequest<'_>) -> ClientProposer {
        let consensus = self.cluster.consensus.clone();
        let acl = self.cluster.acl.clone();
        let origin = if let Some(name) = request.person() {
            ClientOrigin::Person { name: name.into(), is_administrator: request.client.agent().is_none() }
        } else {
            match request.client {
                Client::AdminSocket(process) => ClientOrigin::AdminSocketUser(process.uid),
                Client::Agent(host) => ClientOrigin::ReceivingHost(Arc::clone(&host.name)),
                Client::Link(link) => ClientOrigin::ReceivingHost(Arc::clone(&link.label)),
                Client::PlainTcp(_) | Client::Tls(..) => ClientOrigin::ReceivingHost(request.node_name.into()),
            }
        };
        let caller = request.caller.clone();
        let pace = marked_pace(request.headers);
        ClientProposer { consensus, acl, caller, origin, pace, keep_history: KeepHistory::BestEffort }
    }
}

impl ApiRequest<'_> {
    /// Returns the person who has used `sudo`, with the host: `anna@web7`.
    fn person(&self) -> Option<String> {
        sudo_user(self.client, self.headers).map(|user| format!("{user}@{}", self.node_name))
    }

    /// Adds the person to the description of the client in the audit.
    pub(crate) fn with_person(&self, client: String) -> String {
        match self.person() {
            Some(person) => format!("{person} ({client})"),
            None => client,
        }
    }
}

/// Returns the error for a client that does not use the admin socket, and explains how to use it. An address proves nothing: health checks
/// and proxies also connect from 127.0.0.1.
pub(crate) fn admin_only_error(host: &HostContext, action: &str, alternative: &str) -> ApiError {
    let advice = match host.admin_sockets().next().map(|socket| socket.address.as_str()) {
        Some(DEFAULT_ADMIN_SOCKET) => "run it there with sudo".to_owned(),
        Some(path) => format!("run it there as root or as the user of konsuld, with `--server unix://{path}`"),
        None => "this node has no admin socket, see `http.admin_socket`".to_owned(),
    };
    ApiError::forbidden(format!("Permission denied: only administrators of a node may {action}; {advice}{alternative}"))
}

/// Proposes changes on behalf of a client, if it has the permissions for them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClientProposer {
    consensus: Consensus,
    acl: AclResolver,
    caller: Caller,
    origin: ClientOrigin,
    pace: ClientPace,
    /// Whether the history keeps the old values of keys.
    keep_history: KeepHistory,
}

/// What is known of a client besides its token.
#[derive(Debug, Clone)]
enum ClientOrigin {
    /// The user id of a process on the admin socket.
    AdminSocketUser(u32),
    /// The host that received the request, or the link over which it came.
    ReceivingHost(Arc<str>),
    /// A person who has used `sudo`, on a member or on an agent.
    Person { name: Arc<str>, is_administrator: bool },
}

/// The result of a check of permissions.
struct Authorization {
    /// The index of the newest change that revoked permissions.
    revocation_index: Index,
    /// The data that the check depends on; `None`: any revocation outdates it.
    basis: Option<PermissionBasis>,
    /// The accessor of the client's token.
    accessor: Option<[u8; 16]>,
}

impl ClientProposer {
    /// Sets whether the history keeps the old values of keys.
    pub(crate) fn with_history(self, keep_history: KeepHistory) -> ClientProposer {
        ClientProposer { keep_history, ..self }
    }

    /// Describes the client for the history of keys, and decides whether old values are kept.
    fn history_attribution(&self, accessor: Option<[u8; 16]>) -> Attribution<'_> {
        let author = match (accessor.filter(identifies_token), &self.origin) {
            (accessor, ClientOrigin::Person { name, is_administrator }) => {
                Author::Person { name, accessor, is_administrator: *is_administrator }
            }
            (Some(accessor), _) => Author::Token(accessor),
            (None, ClientOrigin::AdminSocketUser(id)) => Author::UnixUser(*id),
            (None, ClientOrigin::ReceivingHost(name)) => Author::AnonymousViaNode(name),
        };
        // When disk space is short, old values are kept only if that is required, so that deletions free space.
        let lacks_space =
            self.keep_history == KeepHistory::BestEffort && !self.consensus.member_disks().has_space_for_key_history();
        let keep_history = if lacks_space { KeepHistory::Never } else { self.keep_history };
        Attribution { author, keep_history }
    }

    /// Allows the change for any client, because the request contains its own proof.
    pub(crate) fn with_anonymous_caller(self) -> ClientProposer {
        ClientProposer { caller: Caller::without_address(Principal::Anonymous), ..self }
    }

    /// Proposes a change. `allows` checks whether the client may make it in the given state.
    pub(crate) async fn propose<P: Proposal>(
        &self,
        proposal: &P,
        allows: impl Fn(&AclGuard, &View) -> Result<(), ApiError>,
    ) -> Result<Committed<P::Outcome>, ApiError> {
        self.check_and_propose(proposal, Grouping::Shared(self.pace), None, allows).await
    }

    /// Proposes a change of access control. `allows` also applies to administrators, and again if the object of the change is deleted
    /// meanwhile: a change that is based on older data must not restore it.
    pub(crate) async fn propose_acl_change(
        &self,
        change: &AclWrite<'_>,
        allows: impl Fn(&AclGuard, &View) -> Result<(), ApiError>,
    ) -> Result<Committed<bool>, ApiError> {
        self.check_and_propose(change, Grouping::Shared(self.pace), Some(change), allows).await
    }

    /// `may_share` allows the command to share its log entry with those of other clients, if it supports that.
    pub(crate) async fn propose_with_grouping<P: Proposal, E: From<ApiError> + From<ProposeError>>(
        &self,
        proposal: &P,
        may_share: bool,
        allows: impl Fn(&AclGuard, &View) -> Result<(), E>,
    ) -> Result<Committed<P::Outcome>, E> {
        let grouping = if may_share { Grouping::Shared(self.pace) } else { Grouping::Alone };
        self.check_and_propose(proposal, grouping, None, allows).await
    }

    /// Checks the permissions of the client in the state of this node, and proposes the change together with the basis of that check. The
    /// state machine skips the change if the permissions were revoked in between. Both steps are then repeated.
    ///
    /// `acl_change`: the proposal, if it changes access control.
    async fn check_and_propose<P: Proposal, E: From<ApiError> + From<ProposeError>>(
        &self,
        proposal: &P,
        grouping: Grouping,
        acl_change: Option<&AclWrite<'_>>,
        allows: impl Fn(&AclGuard, &View) -> Result<(), E>,
    ) -> Result<Committed<P::Outcome>, E> {
        let mut authorization = match self.consensus.state().acl_enforcement() {
            AclEnforcement::Off { revocation_index } if acl_change.is_none() && !self.caller.is_via_link() => {
                Ok(Authorization { revocation_index, basis: None, accessor: None })
            }
            _ => self.authorize(&self.consensus.state().view().map_err(ApiError::from)?, acl_change, &allows),
        };
        for _ in 0..AUTHORIZE_ATTEMPTS_MAX {
            if authorization.is_err() {
                // A refusal is checked again in the newest state: this node may not know yet which permissions the client was granted.
                let permit = self.consensus.permit(Consistency::Strong).await.map_err(ApiError::from)?;
                authorization =
                    self.authorize(&self.consensus.view(&permit).map_err(ApiError::from)?, acl_change, &allows);
            }
            let Authorization { revocation_index, basis, accessor } = authorization?;
            let checked = AclChecked {
                known_revocation_index: revocation_index,
                basis,
                attribution: Some(self.history_attribution(accessor)),
                proposal,
            };
            let Committed { index, outcome } = self.consensus.propose_with_grouping(&checked, grouping).await?;
            if let Some(outcome) = outcome {
                return Ok(Committed { index, outcome });
            }
            // The change was skipped. The next check needs a state that contains the revocation.
            let applied = self.consensus.watches().until_applied(index);
            tokio::time::timeout(REVOCATION_APPLY_TIMEOUT, applied).await.unwrap_or(());
            authorization =
                self.authorize(&self.consensus.state().view().map_err(ApiError::from)?, acl_change, &allows);
        }
        let text = "the permissions of clients change repeatedly; nothing was changed, try again".to_owned();
        Err(ApiError::conflict(text).into())
    }

    /// Checks the permissions of the client with `allows`, and returns what the state machine needs to detect a later revocation. A client
    /// that may do everything skips `allows`, except for a change of access control.
    fn authorize<E: From<ApiError>>(
        &self,
        view: &View,
        acl_change: Option<&AclWrite<'_>>,
        allows: &impl Fn(&AclGuard, &View) -> Result<(), E>,
    ) -> Result<Authorization, E> {
        let guard = self.acl.guard_for(&self.caller, view).map_err(ApiError::from)?;
        if acl_change.is_some() || !guard.allows_all() {
            allows(&guard, view)?;
        }
        let revocation_index = view.revocation_index().map_err(ApiError::from)?;
        let accessor = guard.accessor();
        // A basis covers neither the policy of a link, nor the token that a host has in addition to its own.
        let basis = if self.caller.is_via_link() || accessor.is_some_and(|accessor| is_host_accessor(&accessor)) {
            None
        } else {
            Some(view.permission_basis(accessor, acl_change).map_err(ApiError::from)?)
        };
        Ok(Authorization { revocation_index, basis, accessor })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::protocol::client::ProcessCredentials;

    #[test]
    fn the_token_is_taken_from_parameter_then_header_then_bearer() {
        let remote = Client::PlainTcp(([10, 0, 0, 1], 1).into());
        let bearer = |token: &[u8]| Principal::Bearer(hash_secret(token));
        type Headers = &'static [(&'static str, &'static str)];
        let table: [(&str, Headers, Principal); 9] = [
            ("", &[], Principal::Anonymous),
            ("token=a", &[("x-consul-token", "b")], bearer(b"a")),
            ("token=", &[("x-consul-token", "b"), ("authorization", "Bearer c")], bearer(b"b")),
            ("", &[("authorization", "Bearer c")], bearer(b"c")),
            ("", &[("authorization", "bearer  c ")], bearer(b"c")),
            ("", &[("authorization", "Basic c")], Principal::Anonymous),
            ("", &[("authorization", "Bearer")], Principal::Anonymous),
            ("token=anonymous", &[("x-consul-token", "b")], Principal::Anonymous),
            ("stale", &[("x-consul-token", "")], Principal::Anonymous),
        ];
        for (query, lines, expected) in table {
            let headers = lines.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            let found = identify_client(&remote, &QueryString::parse(Some(query)).unwrap(), &headers);
            assert_eq!(found, expected, "{query} {lines:?}");
        }
        let local = Client::AdminSocket(ProcessCredentials { uid: 0, gid: 0, pid: None });
        let query = QueryString::parse(Some("token=a")).unwrap();
        assert_eq!(identify_client(&local, &query, &HeaderMap::new()), Principal::Administrator);
    }
}
