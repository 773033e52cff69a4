//! Forwards requests of clients to a server: from an agent, or from a server to a linked datacenter.
//!
//! Nearly all of them are sent unchanged. Equal blocking queries share one request. Reads that may be stale get their last response while it
//! is kept current, and if no server answers them.

use crate::cluster::identity::CERTIFICATE_FAULT;
use crate::http::config::HostContext;
use crate::http::context::{AgentNode, ApiRequest};
use crate::http::limits::LiveLimits;
use crate::http::protocol::administrator::AdministratorMark;
use crate::http::protocol::body::{self, Body};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::gzip::SharedCompressedBody;
use crate::http::protocol::headers::name;
use crate::http::protocol::query::ReadOptions;
use crate::http::protocol::upload::{self, BodyLimit, Upload};
use crate::http::proxy::coalesce::ResponseReceiver;
use crate::http::proxy::forwarded_read::{ForwardedRead, ReadDigest};
use crate::http::proxy::relay::{BUFFERED_BYTES_MAX, CoalescedResponse, Relay, RelayError};
use crate::http::proxy::response_cache::{CacheHit, FromOtherDatacenter, RESPONSE_BYTES_MAX, response_index};
use crate::http::route::{ErrorFormat, Method, ReadParamSupport, Route};
use crate::http::waiter::WaiterGaugeGuard;
use crate::upstream::difference::SharedDigest;
use crate::upstream::{self, Connectivity};
use hyper::header::HeaderValue;
use hyper::{Request, Response, Uri};
use konsul_api::time::millis;
use konsul_replication::raft::{Consistency, LeaderContact, NotCommitted, ReadError};
use konsul_state::Index;
use std::time::{Duration, Instant};

/// The size up to which this host receives a whole body before it sends the request.
const BUFFERED_BODY_LIMIT: BodyLimit = BodyLimit { bytes_max: 64 << 10, error_advice: "" };
/// While this host stops, a blocking query waits this long for the current data.
const SHUTDOWN_READ_TIMEOUT: Duration = Duration::from_millis(600);
/// The routes whose responses can be kept current.
const REFRESHABLE_PATHS: [&str; 4] = ["/v1/catalog/", "/v1/health/", "/v1/kv/", "/v1/session/"];

/// A host that forwards requests, and where to.
#[derive(Clone, Copy)]
pub(crate) struct Forwarding<'f> {
    pub(crate) host: &'f HostContext,
    pub(crate) relay: &'f Relay,
}

/// Returns the last response to a read, if its client accepts that. A blocking query that already has it waits as for an unchanged one.
pub(crate) async fn last_response(
    via: Forwarding<'_>,
    route: &Route,
    request: &ApiRequest<'_>,
) -> Option<Response<Body>> {
    let read = BlockingOrCachedRead::from_request(via, route, request, Connectivity::NoServer)?;
    if read.cached_if_newer(via).is_none() && read.cached_response(via).is_some() {
        via.relay.shared.stop.run_until_cancelled(tokio::time::sleep(read.options.wait)).await;
    }
    read.cached_response(via)
}

/// Returns the response of a server, or a cached one. A read that accepts stale data may be answered from the cache without asking a
/// server, and falls back to the cache if the server fails.
pub(crate) async fn forward(via: Forwarding<'_>, route: &Route, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let began = Instant::now();
    let failed = |why| no_response_error(why, route.method, began.elapsed());
    let reach = via.relay.upstream.connectivity();
    let read = BlockingOrCachedRead::from_request(via, route, request, reach);
    if let Some(cached) = read.as_ref().and_then(|read| read.cached_instead_of_server(via, reach)) {
        return Ok(cached);
    }
    // Programs wait, because the servers may only be restarted. Operators get the reason at once.
    let is_of_operator =
        route.method == Method::Get && route.error_format == ErrorFormat::Json && !request.query.has("index");
    if is_of_operator
        && reach != Connectivity::ServerWithLeader
        && via.relay.upstream.servers_if_unreachable().is_some()
    {
        return Err(failed(RelayError::NoServer));
    }
    let Some(read) = read else {
        // A write, or a read that neither waits nor is cached, is sent as it is. A small body is buffered first, because another server may
        // have to get the request. A client that sends slowly takes no slot meanwhile.
        let body = if body.is_known_to_fit(BUFFERED_BODY_LIMIT) {
            Upload::from_bytes(upload::read(body, BUFFERED_BODY_LIMIT).await?)
        } else {
            body
        };
        let request = upstream_request(route.method, request, body);
        return Box::pin(via.relay.send(request, BUFFERED_BYTES_MAX, None)).await.map_err(failed);
    };
    let answered = match read.wait_mode {
        WaitMode::Blocking => blocking_query(via, &read).await,
        WaitMode::NonBlocking => read_at_once(via, route, &read, reach).await,
    };
    match answered {
        Ok(response) if response.status().is_server_error() => Ok(read.cached_if_newer(via).unwrap_or(response)),
        Ok(response) => Ok(response),
        Err(full @ RelayError::TooManyInFlight(_)) => Err(failed(full)),
        Err(why) => read.cached_response(via).ok_or_else(|| failed(why)),
    }
}

/// Sends a read that does not wait. If the response is from this datacenter and clients repeat the read, begins to keep the response
/// current. That needs a leader and a route that can be refreshed.
async fn read_at_once(
    via: Forwarding<'_>,
    route: &Route,
    read: &BlockingOrCachedRead<'_>,
    reach: Connectivity,
) -> Result<Response<Body>, RelayError> {
    let request = if reach == Connectivity::NoLeader {
        read.forwarded.request()
    } else {
        // A request whose body is a stream could neither be repeated nor offer differences.
        upstream_request(route.method, read.request, Upload::empty())
    };
    let response = via.relay.send(request, RESPONSE_BYTES_MAX, read.cache_key).await?;
    let is_local = response.extensions().get::<FromOtherDatacenter>().is_none();
    if is_local && reach != Connectivity::NoLeader && is_refreshable(route, read.request) {
        read.start_refresh(via);
    }
    Ok(response)
}

/// Returns the request as the client sent it.
fn upstream_request(method: Method, request: &ApiRequest<'_>, body: Upload) -> Request<upstream::Body> {
    let mut forwarded = Request::new(body.into_body());
    *forwarded.method_mut() = match method {
        Method::Get => hyper::Method::GET,
        Method::Put => hyper::Method::PUT,
        Method::Post => hyper::Method::POST,
        Method::Delete => hyper::Method::DELETE,
    };
    *forwarded.uri_mut() = request.uri.path_and_query().cloned().map_or_else(Uri::default, Uri::from);
    forwarded.headers_mut().clone_from(request.headers);
    if let Some(mark) = AdministratorMark::of(request.client, request.headers) {
        forwarded.extensions_mut().insert(mark);
    }
    forwarded
}

fn no_response_error(why: RelayError, method: Method, waited: Duration) -> ApiError {
    match (why, method) {
        (RelayError::TooManyInFlight(max), _) => {
            ApiError::no_cluster(format!("{max} requests of this kind are already waiting for a server; retry later"))
        }
        (RelayError::ConnectionLost, Method::Put | Method::Post | Method::Delete) => {
            ApiError::Propose(NotCommitted::OutcomeUnknown { waited_ms: millis(waited) })
        }
        (RelayError::ConnectionLost, Method::Get) | (RelayError::NoServer, _) => no_leader_error(waited),
    }
}

/// Adds the reason to the error of a missing leader if this host reaches no server, because its network may be at fault.
pub(crate) fn with_outage_reason(agent: &AgentNode, error: ApiError) -> ApiError {
    if !error.lacks_leader() {
        return error;
    }
    let Some(mut servers) = agent.upstream.servers_if_unreachable() else { return error };
    servers.sort();
    let mut why = format!("this host reaches none of its servers ({})", servers.join(", "));
    if let Some(cause) = agent.host.faults.cause_of(CERTIFICATE_FAULT) {
        why = format!("{why}: {cause}");
    }
    ApiError::NoServerReachable { why }
}

/// Returns the error of a member without a leader: as there, another attempt is safe.
pub(crate) fn no_leader_error(waited: Duration) -> ApiError {
    ApiError::Read(ReadError::NoLeader { waited_ms: millis(waited) })
}

/// Whether a read waits for a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitMode {
    NonBlocking,
    Blocking,
}

/// A read that waits, or whose response is cached.
struct BlockingOrCachedRead<'r> {
    request: &'r ApiRequest<'r>,
    options: ReadOptions,
    forwarded: ForwardedRead,
    wait_mode: WaitMode,
    /// Identifies the cached response. `None`: the client accepts none.
    cache_key: Option<ReadDigest>,
}

impl<'r> BlockingOrCachedRead<'r> {
    /// Returns `None` for a request that does not wait, and whose response is not cached.
    fn from_request(
        via: Forwarding<'_>,
        route: &Route,
        request: &'r ApiRequest<'r>,
        reach: Connectivity,
    ) -> Option<BlockingOrCachedRead<'r>> {
        if route.method != Method::Get || route.read_params != ReadParamSupport::Blocking {
            return None;
        }
        // Servers refuse invalid parameters.
        let options = request.query.read_options(request.headers).ok()?;
        let consistency = effective_consistency(via, request, options, Duration::ZERO);
        let wait_mode = if options.seen_index.is_some() { WaitMode::Blocking } else { WaitMode::NonBlocking };
        let accepts_stale = consistency == Consistency::Stale;
        if wait_mode == WaitMode::NonBlocking && !accepts_stale {
            return None;
        }
        let forwarded = ForwardedRead::from_request(request.uri, request.headers);
        let cache_key = accepts_stale.then(|| forwarded.non_blocking().digest());
        // The server does not know that `?cached` or the default of this host accept stale data.
        let needs_stale_param = accepts_stale && reach == Connectivity::NoLeader;
        let with_stale_param = if needs_stale_param { forwarded.with_stale_param() } else { None };
        Some(BlockingOrCachedRead {
            request,
            options,
            forwarded: with_stale_param.unwrap_or(forwarded),
            wait_mode,
            cache_key,
        })
    }

    /// Returns the cached response if the client gets it without a request to a server.
    fn cached_instead_of_server(&self, via: Forwarding<'_>, reach: Connectivity) -> Option<Response<Body>> {
        match reach {
            Connectivity::ServerWithLeader => self.cached_if_fresh(via),
            Connectivity::NoLeader => None,
            Connectivity::Starting | Connectivity::NoServer => self.cached_if_newer(via),
        }
    }

    /// Returns the last response of a server, if the client accepts its age, and has not seen a later one through another host.
    fn cached_response(&self, via: Forwarding<'_>) -> Option<Response<Body>> {
        let cached =
            via.relay.shared.cache.find(&self.cache_key?, via.relay.upstream.revocation_index(), Instant::now())?;
        let is_current_enough =
            |response: &Response<Body>| response_index(response.headers()) >= self.options.seen_index.map(Index::new);
        self.response_if_age_accepted(via, cached).filter(is_current_enough)
    }

    /// Returns the same, unless the client knows this response. If it waits for a change, it would ask again at once.
    fn cached_if_newer(&self, via: Forwarding<'_>) -> Option<Response<Body>> {
        let cached = self.cached_response(via)?;
        let is_known_to_client = self
            .options
            .seen_index
            .is_some_and(|seen| cached.headers().get(name::INDEX) == Some(&HeaderValue::from(seen)));
        if is_known_to_client { None } else { Some(cached) }
    }

    /// Returns the response that this host keeps current, if the client accepts its age.
    fn cached_if_fresh(&self, via: Forwarding<'_>) -> Option<Response<Body>> {
        if self.wait_mode != WaitMode::NonBlocking {
            return None;
        }
        let Relay { upstream, shared, .. } = via.relay;
        let cached = shared.cache.find_fresh(
            &self.cache_key?,
            upstream.revocation_index(),
            upstream.leader_contact_age(),
            Instant::now(),
        )?;
        self.response_if_age_accepted(via, cached)
    }

    fn response_if_age_accepted(&self, via: Forwarding<'_>, cached: CacheHit) -> Option<Response<Body>> {
        let accepts_stale = effective_consistency(via, self.request, self.options, cached.age) == Consistency::Stale;
        (accepts_stale && self.options.age_max.is_none_or(|max| cached.age <= max)).then(|| cached.into_response())
    }

    /// Begins to keep the response current if clients repeat this read.
    fn start_refresh(&self, via: Forwarding<'_>) {
        let refresher = self.cache_key.and_then(|read| via.relay.shared.cache.start_refresh(read, Instant::now()));
        if let Some(refresher) = refresher {
            let following = via.relay.clone().keep_response_current(self.forwarded.non_blocking(), refresher);
            via.relay.shared.tasks.spawn(via.relay.shared.stop.clone().run_until_cancelled_owned(following));
        }
    }
}

/// Returns whether a blocking query reports each change of the response. On other routes, responses also depend on the time or are in random
/// order. `near` causes a new order for each response, so that clients use all instances.
fn is_refreshable(route: &Route, request: &ApiRequest<'_>) -> bool {
    REFRESHABLE_PATHS.iter().any(|family| route.template().starts_with(family)) && !request.query.has("near")
}

/// Returns the consistency that a client asks for, if the data of this host has this age.
fn effective_consistency(
    via: Forwarding<'_>,
    request: &ApiRequest<'_>,
    options: ReadOptions,
    age: Duration,
) -> Consistency {
    let default = if request.query.has("cached") { Consistency::Stale } else { via.host.config.default_consistency };
    options.consistency(default, || LeaderContact::with_staleness(false, age))
}

/// Sends a read for several clients. A long response is not shared.
async fn send_coalesced_read(
    relay: Relay,
    read: ForwardedRead,
    cache_key: Option<ReadDigest>,
    limits: LiveLimits,
) -> CoalescedResponse {
    let response = body::clone_unless_streamed(&relay.read_without_blocking(&read, cache_key).await?);
    // Counted, compressed and compared with the previous response once, regardless of the number of clients.
    Ok(response.map(|mut response| {
        response.extensions_mut().insert(SharedCompressedBody::default());
        response.extensions_mut().insert(SharedDigest::default());
        response.map(|body| limits.force_reserve_response(body))
    }))
}

/// Returns the response to a blocking query. When this host stops, that is the current data.
async fn blocking_query(via: Forwarding<'_>, read: &BlockingOrCachedRead<'_>) -> Result<Response<Body>, RelayError> {
    let _counted = WaiterGaugeGuard::register(&via.host.metrics.http.blocking_queries);
    let answered = async {
        match coalesced_query(via, read).await {
            Some(response) => response,
            // This host stops, or the shared response was too long.
            None => via.relay.read_without_blocking(&read.forwarded, read.cache_key).await,
        }
    };
    let overdue = async {
        via.relay.shared.stop.cancelled().await;
        tokio::time::sleep(SHUTDOWN_READ_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        response = answered => response,
        () = overdue => Err(RelayError::NoServer),
    }
}

/// Returns the response that clients with equal queries share. Returns `None` if it is too long for that, or if this host stops.
async fn coalesced_query(
    via: Forwarding<'_>,
    read: &BlockingOrCachedRead<'_>,
) -> Option<Result<Response<Body>, RelayError>> {
    let relay = via.relay;
    let receiver = relay.shared.coalescer.subscribe(
        read.forwarded.digest(),
        relay.clone().run_blocking_query(read.forwarded.clone(), read.cache_key),
        send_coalesced_read(relay.clone(), read.forwarded.clone(), read.cache_key, via.host.limits.clone()),
    );
    match receiver {
        ResponseReceiver::FirstClient(response) => response.await.ok(),
        ResponseReceiver::InGroup(mut response) => {
            let shared = response.wait_for(Option::is_some).await.ok()?.clone()?;
            match shared {
                Ok(Some(whole)) => Some(Ok(whole.map(Body::Full))),
                Ok(None) => None,
                Err(error) => Some(Err(error)),
            }
        }
    }
}
