//! Forwards requests of clients from an agent to a server.
//!
//! Nearly all of them are sent unchanged. Equal blocking queries share one request. Reads that may be stale get their last response while it
//! is kept current, and if no server answers them.

use crate::http::context::{AgentNode, ApiRequest, SharedAnswer};
use crate::http::limits::LiveLimits;
use crate::http::protocol::body::{self, Body};
use crate::http::protocol::error::{ApiError, ApiResult};
use crate::http::protocol::headers::name;
use crate::http::protocol::query::ReadOptions;
use crate::http::protocol::upload::{self, Limit, Upload};
use crate::http::proxy::forwarded_read::{Digest, ForwardedRead};
use crate::http::proxy::kept_answers::{ANSWER_BYTES_MAX, Aged};
use crate::http::proxy::relay::{NoResponse, Relay, WHOLE_BYTES_MAX};
use crate::http::proxy::shared_question::Place;
use crate::http::route::{Errors, Method, Reads, Route};
use crate::http::waiter::Waiter;
use crate::raft::{Consistency, Contact, NotCommitted, ReadError};
use crate::upstream::{self, Reach};
use hyper::header::HeaderValue;
use hyper::{Request, Response, Uri};
use konsul_api::time::millis;
use std::time::{Duration, Instant};

/// The size up to which this host receives a whole body before it sends the request.
const SHORT: Limit = Limit { bytes_max: 64 << 10, advice: "" };
/// While this host stops, a blocking query waits this long for the current data.
const LAST_READ_TIMEOUT: Duration = Duration::from_millis(600);
/// The routes whose responses can be kept current.
const FOLLOWED: [&str; 4] = ["/v1/catalog/", "/v1/health/", "/v1/kv/", "/v1/session/"];

/// Returns the response of a server, or an equal one.
pub(crate) async fn forward(agent: &AgentNode, route: &Route, request: &ApiRequest<'_>, body: Upload) -> ApiResult {
    let began = Instant::now();
    let failed = |why| error(why, route.method, began.elapsed());
    let reach = agent.upstream.reach();
    let read = Read::of(agent, route, request, reach);
    let known = read.as_ref().and_then(|read| match reach {
        Reach::Leader => read.current(agent),
        Reach::NoLeader => None,
        Reach::Starting | Reach::NoServer => read.news(agent),
    });
    if let Some(known) = known {
        return Ok(known);
    }
    // Programs wait, because the servers may only be restarted. Operators get the reason at once.
    let is_of_operator = route.method == Method::Get && route.errors == Errors::Json && !request.query.has("index");
    if is_of_operator && reach != Reach::Leader && agent.upstream.unconnected().is_some() {
        return Err(failed(NoResponse::NoServer));
    }
    let Some(read) = read else {
        // Another server may have to get the request. A client that sends slowly takes no slot meanwhile.
        let body = if body.is_short(SHORT) { Upload::of(upload::read(body, SHORT).await?) } else { body };
        let request = unchanged(route.method, request, body);
        return agent.relay.send(request, WHOLE_BYTES_MAX, None).await.map_err(failed);
    };
    let answered = match read.waits {
        Waits::Shared | Waits::Alone => blocking(agent, &read).await,
        Waits::No => {
            let request = if reach == Reach::NoLeader {
                read.forwarded.request()
            } else {
                unchanged(route.method, request, body)
            };
            let answer = agent.relay.send(request, ANSWER_BYTES_MAX, read.kept_as).await;
            if reach != Reach::NoLeader && can_be_followed(route, read.request) {
                read.follow(agent);
            }
            answer
        }
    };
    match answered {
        Ok(error) if error.status().is_server_error() => Ok(read.news(agent).unwrap_or(error)),
        Ok(answer) => Ok(answer),
        Err(full @ NoResponse::Full(_)) => Err(failed(full)),
        Err(why) => read.kept(agent).ok_or_else(|| failed(why)),
    }
}

/// Returns the request as the client sent it.
fn unchanged(method: Method, request: &ApiRequest<'_>, body: Upload) -> Request<upstream::Body> {
    let mut forwarded = Request::new(body.into_body());
    *forwarded.method_mut() = match method {
        Method::Get => hyper::Method::GET,
        Method::Put => hyper::Method::PUT,
        Method::Post => hyper::Method::POST,
        Method::Delete => hyper::Method::DELETE,
    };
    *forwarded.uri_mut() = request.uri.path_and_query().cloned().map_or_else(Uri::default, Uri::from);
    forwarded.headers_mut().clone_from(request.headers);
    forwarded
}

fn error(why: NoResponse, method: Method, waited: Duration) -> ApiError {
    match (why, method) {
        (NoResponse::Full(max), _) => {
            ApiError::no_cluster(format!("{max} requests of this kind are already waiting for a server; retry later"))
        }
        (NoResponse::Lost, Method::Put | Method::Post | Method::Delete) => {
            ApiError::Propose(NotCommitted::OutcomeUnknown { waited_ms: millis(waited) })
        }
        (NoResponse::Lost, Method::Get) | (NoResponse::NoServer, _) => no_leader(waited),
    }
}

/// Adds the reason to the error of a missing leader if this host reaches no server, because its network may be at fault.
pub(crate) fn explained(agent: &AgentNode, error: ApiError) -> ApiError {
    match agent.upstream.unconnected().filter(|_| error.lacks_leader()) {
        Some(mut servers) => {
            servers.sort();
            ApiError::NoServer { why: format!("this host reaches none of its servers ({})", servers.join(", ")) }
        }
        None => error,
    }
}

/// Returns the error of a member without a leader: as there, another attempt is safe.
pub(crate) fn no_leader(waited: Duration) -> ApiError {
    ApiError::Read(ReadError::NoLeader { waited_ms: millis(waited) })
}

/// Whether a read waits for a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Waits {
    No,
    Alone,
    /// Equal reads can share the response.
    Shared,
}

/// A read that waits, or whose response is cached.
struct Read<'r> {
    request: &'r ApiRequest<'r>,
    options: ReadOptions,
    forwarded: ForwardedRead,
    waits: Waits,
    /// Identifies the cached response. `None`: the client accepts none.
    kept_as: Option<Digest>,
    /// The limit of the header `Cache-Control`.
    age_max: Option<Duration>,
}

impl<'r> Read<'r> {
    /// Returns `None` for a request that does not wait, and whose response is not cached.
    fn of(agent: &AgentNode, route: &Route, request: &'r ApiRequest<'r>, reach: Reach) -> Option<Read<'r>> {
        if route.method != Method::Get || route.reads != Reads::Blocking {
            return None;
        }
        // Servers refuse invalid parameters.
        let options = request.query.read_options(request.headers).ok()?;
        let waits = match consistency(agent, request, options, Duration::ZERO) {
            _ if options.seen.is_none() => Waits::No,
            Consistency::Strong => Waits::Alone,
            Consistency::Leader | Consistency::Stale => Waits::Shared,
        };
        let is_kept = consistency(agent, request, options, Duration::ZERO) == Consistency::Stale;
        if waits == Waits::No && !is_kept {
            return None;
        }
        let forwarded = ForwardedRead::of(request.uri, request.headers);
        let kept_as = is_kept.then(|| forwarded.at_once().digest());
        // The server does not know that `?cached` or the default of this host accept stale data.
        let stale = if is_kept && reach == Reach::NoLeader { forwarded.stale() } else { None };
        // As in Consul, the header does not apply to routes whose responses an agent can keep current.
        let age_max = options.age_max.filter(|_| !is_followed_family(route));
        Some(Read { request, options, forwarded: stale.unwrap_or(forwarded), waits, kept_as, age_max })
    }

    /// Returns the last response of a server, if the client accepts its age.
    fn kept(&self, agent: &AgentNode) -> Option<Response<Body>> {
        self.accepted(agent, agent.relay.kept.find(&self.kept_as?, agent.upstream.revoked(), Instant::now())?)
    }

    /// Returns the same, unless the client knows this response. If it waits for a change, it would ask again at once.
    fn news(&self, agent: &AgentNode) -> Option<Response<Body>> {
        let seen = self.options.seen.map(HeaderValue::from);
        self.kept(agent).filter(|kept| seen.is_none() || kept.headers().get(name::INDEX) != seen.as_ref())
    }

    /// Returns the response that this host keeps current, if the client accepts its age.
    fn current(&self, agent: &AgentNode) -> Option<Response<Body>> {
        let read = self.kept_as.filter(|_| self.waits == Waits::No)?;
        let upstream = &agent.upstream;
        self.accepted(agent, agent.relay.kept.current(&read, upstream.revoked(), upstream.silence(), Instant::now())?)
    }

    fn accepted(&self, agent: &AgentNode, kept: Aged) -> Option<Response<Body>> {
        let accepts_stale = consistency(agent, self.request, self.options, kept.age) == Consistency::Stale;
        (accepts_stale && self.age_max.is_none_or(|max| kept.age <= max)).then(|| kept.into_response())
    }

    /// Begins to keep the response current if clients repeat this read.
    fn follow(&self, agent: &AgentNode) {
        let follower = self.kept_as.and_then(|read| agent.relay.kept.follow(read, Instant::now()));
        if let Some(follower) = follower {
            let following = agent.relay.clone().follow(self.forwarded.at_once(), follower);
            agent.relay.tasks.spawn(agent.stop.clone().run_until_cancelled_owned(following));
        }
    }
}

/// Returns whether a blocking query reports each change of the response. On other routes, responses also depend on the time or are in random
/// order. `near` causes a new order for each response, so that clients use all instances.
fn can_be_followed(route: &Route, request: &ApiRequest<'_>) -> bool {
    is_followed_family(route) && !request.query.has("near")
}

fn is_followed_family(route: &Route) -> bool {
    FOLLOWED.iter().any(|family| route.template().starts_with(family))
}

/// Returns the consistency that a client asks for, if the data of this host has this age.
fn consistency(agent: &AgentNode, request: &ApiRequest<'_>, options: ReadOptions, age: Duration) -> Consistency {
    let default = if request.query.has("cached") { Consistency::Stale } else { agent.host.config.default_consistency };
    options.consistency(default, || Contact::with_age(false, age))
}

/// Sends a read for several clients. A long response is not shared.
async fn ask_for_all(relay: Relay, read: ForwardedRead, kept_as: Option<Digest>, limits: LiveLimits) -> SharedAnswer {
    let answer = body::copy(&relay.current(&read, kept_as).await?);
    // Counted once, regardless of the number of clients.
    Ok(answer.map(|answer| answer.map(|body| limits.count_final(body))))
}

/// Returns the response to a blocking query. When this host stops, that is the current data.
async fn blocking(agent: &AgentNode, read: &Read<'_>) -> Result<Response<Body>, NoResponse> {
    let _counted = Waiter::count(&agent.host.metrics.http.blocking_queries);
    let answered = async {
        let answer = if read.waits == Waits::Shared {
            shared(agent, read).await
        } else {
            let watching = Box::pin(agent.relay.clone().watch(read.forwarded.clone(), read.kept_as));
            agent.stop.run_until_cancelled(watching).await
        };
        match answer {
            Some(answer) => answer,
            None => agent.relay.current(&read.forwarded, read.kept_as).await,
        }
    };
    let overdue = async {
        agent.stop.cancelled().await;
        tokio::time::sleep(LAST_READ_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        answer = answered => answer,
        () = overdue => Err(NoResponse::NoServer),
    }
}

/// Returns the response that clients with equal queries share. Returns `None` if it is too long for that, or if this host stops.
async fn shared(agent: &AgentNode, read: &Read<'_>) -> Option<Result<Response<Body>, NoResponse>> {
    let relay = &agent.relay;
    let place = agent.questions.ask(
        read.forwarded.digest(),
        relay.clone().watch(read.forwarded.clone(), read.kept_as),
        ask_for_all(relay.clone(), read.forwarded.clone(), read.kept_as, agent.host.limits.clone()),
    );
    match place {
        Place::First(answer) => answer.await.ok(),
        Place::InGroup(mut answer) => {
            let answer = answer.wait_for(Option::is_some).await.ok().and_then(|answer| answer.clone());
            answer.and_then(Result::transpose).map(|answer| answer.map(|whole| whole.map(Body::Whole)))
        }
    }
}
