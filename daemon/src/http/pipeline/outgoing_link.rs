//! Sends a request with `?dc=` to that datacenter, through the proxy that agents use.
//!
//! The token stays here. The request is rebuilt with the permissions that this cluster grants its client there, and with nothing else that
//! could identify the client. So equal reads of all hosts share one query and one cached response.

use super::difference;
use crate::acl::needs_token;
use crate::http::context::{ApiRequest, MemberContext};
use crate::http::forward::{Forwarding, forward, last_response};
use crate::http::protocol::body::Body;
use crate::http::protocol::error::{ApiError, ApiResult, status};
use crate::http::protocol::query::{QueryString, ReadOptions};
use crate::http::protocol::upload::Upload;
use crate::http::proxy::client_shares::{QUERIES_PER_CLIENT_MAX, ShareGuard};
use crate::http::proxy::forwarded_read::{ForwardedRead, is_blocking_param, without_params};
use crate::http::proxy::relay::Relay;
use crate::http::route::{ErrorFormat, LinkSupport, Method, RequiredPermission, Route};
use crate::http::validity::CacheValidity;
use crate::link::{Access, LinkDown, LinkRoute, RouteError, all_links_topic};
use crate::upstream::difference::{Offer, RequestKey};
use crate::upstream::{LinkGrant, Upstream};
use hyper::header::{AUTHORIZATION, CACHE_CONTROL, HeaderMap, USER_AGENT};
use hyper::{Response, Uri};
use konsul_api::link::LinkState;
use konsul_replication::raft::Consistency;
use konsul_state::{Index, Level, Resource};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Returns the other datacenter that a local client asks for, if the route crosses links. Everything else is refused later.
pub(super) fn requested_datacenter(route: &Route, request: &ApiRequest<'_>) -> Option<String> {
    let named = request.query.datacenters().next().filter(|named| *named != request.datacenter.as_bytes())?;
    let may_cross = route.crosses_links() && !request.caller.is_via_link();
    let is_unambiguous = request.query.datacenters().all(|other| other == named);
    (may_cross && is_unambiguous).then(|| String::from_utf8_lossy(named).into_owned())
}

/// Refuses a linked datacenter on a route that does not cross links, with an error that does not suggest a broken link.
pub(super) fn refuse_local_route(
    context: &MemberContext,
    route: &Route,
    request: &ApiRequest<'_>,
) -> Result<(), ApiError> {
    let Some(named) = request.query.datacenters().find(|named| *named != request.datacenter.as_bytes()) else {
        return Ok(());
    };
    if !route.checks_datacenter() || route.crosses_links() || request.caller.is_via_link() {
        return Ok(());
    }
    let is_linked =
        context.cluster.consensus.state().view()?.linked_datacenters()?.iter().any(|name| name.as_bytes() == named);
    if is_linked {
        return Err(ApiError::refused_with_500(
            "No path to datacenter: links carry only reads of the catalog, and requests for keys",
        ));
    }
    Ok(())
}

/// A request for another datacenter.
#[derive(Clone, Copy)]
struct LinkedRequest<'r> {
    context: &'r MemberContext,
    route: &'r Route,
    request: &'r ApiRequest<'r>,
    datacenter: &'r str,
}

/// The permissions of a client in another datacenter, and the state that grants them.
struct Grant {
    link: LinkRoute,
    state_index: Index,
}

/// Checks the client's permissions in this datacenter, and forwards the request to the linked `datacenter`.
pub(super) async fn handle(
    context: &MemberContext,
    route: &Route,
    request: &ApiRequest<'_>,
    datacenter: &str,
    body: Upload,
) -> ApiResult {
    debug_assert!(route.crosses_links(), "a link reaches only the routes that are marked for it");
    debug_assert!(!request.caller.is_via_link(), "a link is never transitive");
    let linked = LinkedRequest { context, route, request, datacenter };
    let is_read = route.method == Method::Get;
    let options = if is_read { request.query.read_options(request.headers)? } else { ReadOptions::default() };
    // An unknown name is refused at once, also without a leader.
    if context.cluster.consensus.state().view()?.link(datacenter)?.is_none() {
        return Err(RouteError::NotLinked.into());
    }
    // The token is checked in a state that is as current as for the same request to this datacenter. Nothing else needs a leader here.
    let accepts_stale = is_read && linked.accepts_stale(options);
    let checks_token = needs_token(&context.cluster.consensus.state().view()?, &request.caller)?;
    let consistency = if checks_token && !accepts_stale { Consistency::Strong } else { Consistency::Stale };
    context.cluster.consensus.permit(consistency).await?;
    linked.check_named_object()?;
    if is_read {
        let _share = if options.seen_index.is_some() { Some(linked.acquire_share()?) } else { None };
        linked.read(accepts_stale).await
    } else {
        linked.send(&linked.grant()?.link, &without_params(request.uri, is_secret_param), false, body).await
    }
}

fn is_secret_param(name: &[u8]) -> bool {
    name == b"token"
}

impl LinkedRequest<'_> {
    fn accepts_stale(&self, options: ReadOptions) -> bool {
        let default = self.context.host.config.default_consistency;
        let default = if self.request.query.has("cached") { Consistency::Stale } else { default };
        options.consistency(default, || self.context.leader_contact()) == Consistency::Stale
    }

    /// Checks the permission for the key, service or host in the path. The other datacenter does so too, but only this one knows the
    /// token, and can record what it lacks.
    fn check_named_object(&self) -> Result<(), ApiError> {
        let LinkedRequest { context, route, request, datacenter } = *self;
        let LinkSupport::Crosses { path_names: Some(resource) } = route.link_support else { return Ok(()) };
        let view = context.cluster.consensus.state().view()?;
        let guard = context.cluster.acl.guard_in_datacenter(&request.caller, Some(datacenter), &view)?;
        let level = if route.method == Method::Get { Level::Read } else { Level::Write };
        let checked = guard.require(resource, request.path_suffix, level);
        // A list is filtered instead of refused, so the result of the check is ignored.
        let is_list = route.method == Method::Get
            && (resource != Resource::Key || request.query.has("recurse") || request.query.has("keys"));
        if is_list { Ok(()) } else { Ok(checked?) }
    }

    /// Counts a blocking query in the share of its client.
    fn acquire_share(&self) -> Result<ShareGuard, ApiError> {
        let LinkedRequest { context, request, datacenter, .. } = *self;
        let client = (datacenter, request.client.rate_limit_key(), &request.caller);
        let query = ForwardedRead::from_request(request.uri, request.headers).digest();
        context.link_relays.link_shares.acquire(client, query).ok_or_else(|| {
            context.host.limits.count_refused_link_request();
            ApiError::too_many_requests(format!(
                "this host already has {QUERIES_PER_CLIENT_MAX} different blocking queries for {datacenter} with this token; retry later"
            ))
        })
    }

    fn grant(&self) -> Result<Grant, ApiError> {
        let access = match (self.route.method, self.route.permission) {
            (Method::Get, RequiredPermission::CatalogRead) => Access::ReadCatalog,
            (Method::Get, _) => Access::ReadKeys,
            (Method::Put | Method::Post | Method::Delete, _) => Access::WriteKeys,
        };
        let view = self.context.cluster.consensus.state().view()?;
        let link = self.context.cluster.links.route(&view, self.datacenter, &self.request.caller, access)?;
        Ok(Grant { link, state_index: view.applied_index()? })
    }

    fn token_ttl(&self, link: &LinkRoute) -> Option<Duration> {
        let now_ms = self.context.host.clock.wall().as_millis();
        (link.token_expires_ms != 0).then(|| Duration::from_millis(link.token_expires_ms.saturating_sub(now_ms)))
    }

    /// Reads with the permissions that the client has when the response arrives. If they change meanwhile, or if the link goes down or up, the
    /// read is repeated without waiting.
    async fn read(&self, accepts_stale: bool) -> ApiResult {
        let mut changes = self.context.cluster.consensus.watches().subscribe(vec![all_links_topic()]);
        let mut target = without_params(self.request.uri, is_secret_param);
        loop {
            let Grant { link, .. } = self.grant()?;
            let mut watched = link.clone();
            let has_same_permissions = |grant: &Grant| grant.link.headers == link.headers;
            let revoked = async {
                while self.grant().is_ok_and(|grant| has_same_permissions(&grant)) {
                    changes.changed().await;
                }
            };
            let response = tokio::select! {
                biased;
                response = self.send(&link, &target, accepts_stale, Upload::empty()) => Some(response),
                () = revoked => None,
                () = watched.until_outdated() => None,
                () = sleep(self.token_ttl(&link).unwrap_or(Duration::MAX)) => None,
            };
            let grant = self.grant()?;
            if let Some(response) = response
                && has_same_permissions(&grant)
            {
                return self.finish_read(response?, &grant, &target).await;
            }
            target = without_params(&target, is_blocking_param);
        }
    }

    /// Prepares the response to a read for an agent: adds the headers that say how long the agent may cache it, and encodes it as a
    /// difference if possible. The headers have an index of this cluster, because the agent compares it with the revocations here.
    async fn finish_read(&self, mut response: Response<Body>, grant: &Grant, target: &Uri) -> ApiResult {
        if self.request.client.agent().is_none() {
            return Ok(response);
        }
        // An agent makes an offer with each read that it may cache.
        let Some(offer) = Offer::from_headers(self.request.headers) else { return Ok(response) };
        let validity = CacheValidity { state_index: grant.state_index, token_ttl: self.token_ttl(&grant.link) };
        validity.write_headers(response.headers_mut());
        let key =
            || Some(RequestKey::of(&ForwardedRead::from_request(target, &grant.link.headers).non_blocking().digest()));
        let digest = response.extensions_mut().remove().unwrap_or_default();
        difference::encode(self.context, self.request, &mut response, offer, digest, key).await;
        Ok(response)
    }

    /// Returns the response of the other datacenter. If the link is down, that error becomes a response, too. Both get a header with the
    /// index of the link's policy, from which an agent learns whether it may still use its cached response.
    async fn send(&self, link: &LinkRoute, target: &Uri, accepts_stale: bool, body: Upload) -> ApiResult {
        let mut response = match self.exchange(link, target, accepts_stale, body).await {
            Err(down @ ApiError::LinkDown(_)) => down.to_response(self.route.error_format == ErrorFormat::Json),
            response => response?,
        };
        if response.status() == status::OVER_LIMIT {
            self.context.host.limits.count_refused_link_request();
        }
        // The response may already follow a policy that no heartbeat has reported yet.
        let read_at_index = response.extensions().get::<CacheValidity>().map(|validity| validity.state_index);
        LinkGrant::of_policy(read_at_index.unwrap_or_else(|| link.policy_index())).write_header(response.headers_mut());
        Ok(response)
    }

    /// Forwards the request with the headers of the link instead of the client's secrets. While the link is down, returns the last response
    /// to this request, if the client may still have it.
    async fn exchange(&self, link: &LinkRoute, target: &Uri, accepts_stale: bool, body: Upload) -> ApiResult {
        let LinkedRequest { context, route, request, .. } = *self;
        let headers = linked_headers(link, request);
        let request = &ApiRequest {
            caller: request.caller.clone(),
            uri: target,
            headers: &headers,
            query: QueryString::parse(target.query())?,
            ..*request
        };
        debug_assert!(
            !request.query.has("token")
                && !headers.contains_key(AUTHORIZATION)
                && !headers.contains_key("x-consul-token"),
            "no client's secret crosses a link"
        );
        let relay = match link.upstream_for_request(accepts_stale) {
            Ok(upstream) => link_relay(context, upstream),
            Err(down) => {
                let upstream = link.upstream_of_last_responses().ok_or_else(|| down.clone())?;
                let via = Forwarding { host: &context.host, relay: &link_relay(context, upstream) };
                return last_response(via, route, request).await.ok_or_else(|| down.into());
            }
        };
        let link_down_error = |state| ApiError::from(LinkDown { datacenter: link.datacenter().to_owned(), state });
        match forward(Forwarding { host: &context.host, relay: &relay }, route, request, body).await {
            Ok(response) if response.status() == status::KEY_UNKNOWN => Err(link_down_error(LinkState::Removed)),
            Err(error) if error.lacks_leader() => Err(link_down_error(LinkState::Unreachable)),
            Err(error) if error.is_unavailable() => {
                context.host.limits.count_refused_link_request();
                Err(error)
            }
            response => response,
        }
    }
}

pub(super) fn link_relay(context: &MemberContext, upstream: Upstream) -> Relay {
    Relay { upstream, shared: Arc::clone(&context.link_relays), crosses_link: true }
}

/// Returns the headers for the other datacenter. Of those of the client, it gets two that cannot contain a secret.
fn linked_headers(link: &LinkRoute, request: &ApiRequest<'_>) -> HeaderMap {
    let mut headers = link.headers.clone();
    for name in [CACHE_CONTROL, USER_AGENT] {
        headers.extend(request.headers.get(&name).map(|value| (name.clone(), value.clone())));
    }
    headers
}
