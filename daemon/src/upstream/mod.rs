//! The two connections of an agent to a server: one for its heartbeats, and the link that all other requests share.
//!
//! All requests use the same server until it stops answering, or until another one has a leader and it has none. Apart from that,
//! this module does not depend on the meaning of the requests.

mod connection;
mod dialer;
mod freshness;
mod http1_pool;
mod last_responses;
mod leader_search;
mod link;
mod nearness;
mod reach;
mod servers;

use crate::telemetry::chain;
use crate::tls::AgentTls;
use bytes::Bytes;
use connection::{Connection, SendFailure, SilenceCause};
pub use dialer::ConnectionTasks;
use dialer::Dialer;
pub use freshness::Freshness;
use futures_util::future::{self, BoxFuture, FutureExt as _};
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HOST, HeaderValue};
use hyper::http::uri::InvalidUri;
use hyper::{Method, Request, Response};
use konsul_api::sync::lock;
use konsul_state::Index;
pub use last_responses::LastResponses;
pub use leader_search::lacks_leader;
pub use link::{HEADER_LIST_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX, limit_unsent};
use link::{Link, Transport};
use reach::LastContact;
pub use reach::Reach;
use rustix::time::{ClockId, clock_gettime};
use servers::Servers;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, OnceCell, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// The body of a request: bytes of this host, or the body that a client of this host sends.
pub type Body = Either<Full<Bytes>, Incoming>;

/// Time limit for a connection to one server, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for a connection after all servers have failed. Handshakes are slow if many hosts connect, and abandoning and
/// repeating them would make that worse.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Pause before a waiting request tries all servers again.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long connections stay open after a pause of this host.
const RESUME_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// How often a request is sent that servers have not processed.
const TRIES_MAX: usize = 4;
/// Requests of this host itself that are sent at the same time.
const OWN_REQUESTS_MAX: usize = 64;
/// The only write that may be processed twice.
pub const RENEW_SESSION: &str = "/v1/session/renew/";

/// There is no response.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// No server has processed the request.
    #[error("no server of the cluster answers: {why}")]
    NoServer { why: String },
    /// The connection failed after the request was sent, so a server may have processed it.
    #[error("the connection to the server was lost, so it is unknown whether it has processed the request")]
    Lost,
    /// The request was not sent.
    #[error("{max} requests of this host are already waiting for a server")]
    Full { max: usize },
}

/// Sends requests to the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Upstream {
    shared: Arc<Shared>,
    /// How long a request waits for a server.
    server_wait: Duration,
    /// Whether the requests wait for a change. They have a limit of their own, and their failure does not change the server.
    is_watching: bool,
}

/// An attempt to open a link, which fails with the reason of the last server.
type Attempt = future::Shared<BoxFuture<'static, Result<Arc<Link>, String>>>;

struct Shared {
    tls: AgentTls,
    /// Owns the tasks of the connections.
    tasks: TaskTracker,
    state: Mutex<State>,
    own_permits: Semaphore,
    /// Runs the link.
    runtime: Handle,
    /// Set as soon as a server has confirmed that this host is no copy of another one.
    confirmed_original: OnceCell<()>,
    /// Signals that the server in use has no leader.
    leader_lost: Notify,
    /// Signals that this host has changed to a server that has one.
    leader_found: Notify,
}

struct State {
    servers: Servers,
    /// SHA-256 of the public key of the cluster's CA.
    pin: [u8; 32],
    /// The connection for heartbeats to the server in use, between two of its requests.
    heartbeats: Option<Connection>,
    link: Option<Arc<Link>>,
    attempt: Option<Attempt>,
    /// For each server: cancelled when it is given up, which ends its connections.
    given_up: HashMap<String, CancellationToken>,
    /// Cancelled when this host uses another server. The former one may have lost its contact to the cluster, and never notice a change.
    switched: CancellationToken,
    /// When servers last answered, in the time of [`since_boot`].
    last_contact: LastContact,
    /// The index of the newest change that took permissions from clients, as far as servers have reported it.
    revoked: Index,
    /// Identifies the permissions of clients without a token; `None`: the server does not report them.
    dns_acl_version: Option<u64>,
    /// Whether the last attempt to connect failed at every server, and none has answered since.
    is_unconnected: bool,
}

impl State {
    /// Ends the blocking queries at the former server. Its connections close when their other requests are complete.
    fn switch_server(&mut self) {
        (self.heartbeats, self.link) = (None, None);
        std::mem::take(&mut self.switched).cancel();
    }

    /// Records that a server with a leader answers, and closes the idle connections.
    fn confirm(&mut self, now: Duration) {
        self.last_contact.with_leader = Some(now);
        self.is_unconnected = false;
        if let Some(Transport::Http1(connections)) = self.link.as_ref().map(|link| &link.transport) {
            connections.close_idle(now);
        }
    }

    /// Stops using a broken link. Returns `false` if another request has noticed it first.
    fn discard(&mut self, broken: &Arc<Link>) -> bool {
        self.link.take_if(|link| Arc::ptr_eq(link, broken)).is_some()
    }

    fn connect_timeout(&self) -> Duration {
        if self.is_unconnected { RECONNECT_TIMEOUT } else { CONNECT_TIMEOUT }
    }

    fn leave(&mut self, server: &str) {
        if self.servers.leave(server) {
            self.switch_server();
        }
    }

    /// Uses one of these servers. Returns whether the server in use has changed.
    fn prefer(&mut self, servers: &BTreeSet<String>) -> bool {
        let before = self.servers.current().map(str::to_owned);
        self.servers.prefer(servers);
        let has_changed = self.servers.current() != before.as_deref();
        if has_changed {
            self.switch_server();
        }
        has_changed
    }

    /// Leaves a server that does not answer any more, and closes its connections, so that their requests can be sent to another one.
    fn give_up(&mut self, server: &str) {
        self.leave(server);
        if let Some(connections) = self.given_up.remove(server) {
            connections.cancel();
        }
    }
}

impl Upstream {
    /// Uses these servers (`host:port`). `pin`: SHA-256 of the public key of their CA. `runtime`: the one that serves clients.
    pub fn new(tls: AgentTls, pin: [u8; 32], servers: Vec<String>, tasks: TaskTracker, runtime: Handle) -> Upstream {
        let state = State {
            servers: Servers::new(servers, &mut rand::rng()),
            pin,
            heartbeats: None,
            link: None,
            attempt: None,
            given_up: HashMap::new(),
            switched: CancellationToken::new(),
            last_contact: LastContact::default(),
            revoked: Index::ZERO,
            dns_acl_version: None,
            is_unconnected: false,
        };
        let own_permits = Semaphore::new(OWN_REQUESTS_MAX);
        let shared = Shared {
            tls,
            tasks,
            state: Mutex::new(state),
            own_permits,
            runtime,
            confirmed_original: OnceCell::new(),
            leader_lost: Notify::new(),
            leader_found: Notify::new(),
        };
        Upstream { shared: Arc::new(shared), server_wait: Duration::ZERO, is_watching: false }
    }

    /// Returns a handle whose requests wait for a server up to this time.
    pub fn with_wait(&self, server_wait: Duration) -> Upstream {
        Upstream { server_wait, ..self.clone() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.shared.state)
    }

    /// Returns the server in use.
    pub fn server(&self) -> Option<String> {
        self.state().servers.current().map(str::to_owned)
    }

    /// Uses another server for the next requests. Requests in progress are completed.
    pub fn leave_server(&self) {
        if let Some(server) = self.server() {
            self.skip_server(&server);
        }
    }

    /// Uses another server than this one for the next requests.
    pub fn skip_server(&self, server: &str) {
        self.state().leave(server);
    }

    /// Closes the connections to all servers.
    pub fn disconnect(&self) {
        self.leave_server();
        self.state().attempt = None;
        self.state().given_up.drain().for_each(|(_, connections)| connections.cancel());
    }

    /// Replaces the list of servers and the key of their CA. Returns whether anything has changed.
    pub fn set_servers(&self, pin: [u8; 32], servers: Vec<String>) -> bool {
        let mut state = self.state();
        let before = state.servers.current().map(str::to_owned);
        let has_changed = state.servers.replace(servers) || state.pin != pin;
        state.pin = pin;
        if state.servers.current() != before.as_deref() {
            state.switch_server();
        }
        has_changed
    }

    /// Adds addresses that may belong to servers, after the known ones.
    pub fn add_servers(&self, found: Vec<String>) {
        self.state().servers.add(found);
    }

    /// Returns the place where this host remembers that it is no copy of another one, and so may change the catalog.
    pub fn confirmed_original(&self) -> &OnceCell<()> {
        &self.shared.confirmed_original
    }

    /// Records the index of the newest change that took permissions from clients.
    pub fn learn_revoked(&self, newest: Index) {
        let mut state = self.state();
        // Another server may be behind.
        state.revoked = state.revoked.max(newest);
    }

    /// Returns the index of the newest such change that this host knows.
    pub fn revoked(&self) -> Index {
        self.state().revoked
    }

    /// Records what identifies the permissions of clients without a token.
    pub fn set_dns_acl_version(&self, permissions: Option<u64>) {
        self.state().dns_acl_version = permissions;
    }

    /// Returns a number that changes whenever clients without a token may have lost a permission.
    pub fn dns_acl_version(&self) -> u64 {
        let state = self.state();
        state.dns_acl_version.unwrap_or_else(|| state.revoked.get())
    }

    /// Records that a server answers that has a leader.
    pub fn confirm(&self) {
        self.state().confirm(since_boot());
    }

    /// Records that a server answers that has not shown a leader.
    pub fn record_contact(&self) {
        self.state().last_contact.without_leader = Some(since_boot());
    }

    /// Returns the time since a server with a leader last answered; `None`: none has since the start.
    pub fn silence(&self) -> Option<Duration> {
        self.state().last_contact.with_leader.map(|at| since_boot().saturating_sub(at))
    }

    /// Returns what this host reaches of its cluster.
    pub fn reach(&self) -> Reach {
        self.state().last_contact.reach(since_boot())
    }

    /// Returns whether this host reaches no server that has a leader.
    pub fn is_cut_off(&self) -> bool {
        self.reach() != Reach::Leader
    }

    /// Returns the addresses of the servers if the last attempt to connect failed at all of them.
    pub fn unconnected(&self) -> Option<Vec<String>> {
        let state = self.state();
        state.is_unconnected.then(|| state.servers.all())
    }

    /// Sends a request of this host itself, and reads the whole response. Only a limited number of these requests is sent at the same time.
    pub async fn call(&self, request: Request<Body>) -> Result<Response<Bytes>, UpstreamError> {
        let _place = self.shared.own_permits.acquire().await.expect("the semaphore is never closed");
        read_whole(self.exchange(request, false).await?).await
    }

    /// Sends a request that is answered when something has changed, however long that takes. Does not wait for other requests.
    ///
    /// Returns `None` if the server is silent, or if this host uses another one by now, whose silence it would not notice otherwise. Leaves a
    /// server that is silent or fails, but not one that only lacks a leader.
    pub async fn long_poll(&self, mut request: Request<Body>) -> Option<Result<Response<Bytes>, UpstreamError>> {
        let (server, mut connection) = match Box::pin(self.heartbeat_connection()).await {
            Ok(found) => found,
            Err(error) => return Some(Err(error)),
        };
        let moved = Notify::new();
        let silent = connection.stream.clone().send_heartbeats(&mut request, || {
            self.confirm();
            // Not before a confirmation: if the former server hangs, its connections have to be closed.
            if self.state().servers.current() != Some(&server) {
                moved.notify_one();
            }
        });
        let answered = async {
            let response = connection.requests.send_request(request).await.map_err(|_lost| UpstreamError::Lost)?;
            self.keep_connection(&server, connection, &response);
            read_whole(response).await
        };
        let reply = tokio::select! {
            biased;
            // After a pause of this host, the response may be old.
            silence = silent => match silence {
                SilenceCause::Server => None,
                SilenceCause::OwnPause => {
                    self.resume(&server);
                    return None;
                }
            },
            reply = answered => Some(reply),
            () = moved.notified() => return None,
            () = self.shared.leader_found.notified() => return None,
        };
        match &reply {
            Some(Ok(response)) if response.status().is_success() => {}
            Some(Ok(response)) if lacks_leader(response) => {
                self.record_contact();
                self.shared.leader_lost.notify_waiters();
            }
            Some(Ok(_) | Err(_)) => self.skip_server(&server),
            None => self.state().give_up(&server),
        }
        reply
    }

    /// Leaves the server after a pause of this host. The writes that clients sent meanwhile are on their way now, and get a moment to complete.
    fn resume(&self, server: &str) {
        self.skip_server(server);
        let Some(connections) = self.state().given_up.remove(server) else { return };
        self.shared.tasks.spawn(sleep(RESUME_GRACE_PERIOD).map(move |()| connections.cancel()));
    }

    /// Returns a handle for requests that wait for a change.
    pub fn watching(&self) -> Upstream {
        Upstream { is_watching: true, ..self.clone() }
    }

    /// Returns whether the server in use is older than 0.5.0.
    pub fn lacks_http2(&self) -> bool {
        self.state().link.as_ref().is_some_and(|link| matches!(link.transport, Transport::Http1(_)))
    }

    /// Returns a token that is cancelled when this host uses another server, so that blocking queries follow it.
    pub fn switched(&self) -> CancellationToken {
        self.state().switched.clone()
    }

    /// Sends a request of a client. If no server has processed it, another server gets it. If its connection was lost, it is sent once more if
    /// that does no harm.
    pub fn send(&self, request: Request<Body>) -> impl Future<Output = Result<Response<Incoming>, UpstreamError>> {
        self.exchange(request, true)
    }

    async fn exchange(
        &self,
        mut request: Request<Body>,
        is_limited: bool,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let mut again = repeatable(&request);
        for _ in 0..TRIES_MAX {
            let link = self.link().await?;
            let _counted = if is_limited { Some(link.admit(self.is_watching).await?) } else { None };
            request = match link.send(request, self.is_watching).await {
                Ok(response) => {
                    if closes_connection(&response) {
                        self.skip_server(&link.server);
                    }
                    return Ok(response);
                }
                Err(SendFailure::Unsent(request)) => {
                    self.state().discard(&link);
                    *request
                }
                Err(SendFailure::Lost) => {
                    if self.state().discard(&link) && !self.is_watching {
                        self.skip_server(&link.server);
                    }
                    again.take().ok_or(UpstreamError::Lost)?
                }
                Err(SendFailure::Reset) => again.take().ok_or(UpstreamError::Lost)?,
            };
        }
        Err(UpstreamError::NoServer { why: "the servers close the connections of this host".to_owned() })
    }

    /// Returns the link to the server in use. Waits for `server_wait`, and at least until each server could be tried.
    async fn link(&self) -> Result<Arc<Link>, UpstreamError> {
        let began = Instant::now();
        loop {
            let (attempt, servers) = {
                let mut state = self.state();
                if let Some(link) = &state.link {
                    return Ok(Arc::clone(link));
                }
                let attempt = state.attempt.clone().unwrap_or_else(|| self.begin_attempt());
                // A host that stops waits for its tasks, so the attempt has to end with its request.
                state.attempt = Some(attempt.clone()).filter(|_| !self.shared.tasks.is_closed());
                (attempt, state.servers.all())
            };
            let round = servers.iter().map(|_| CONNECT_TIMEOUT).sum::<Duration>() + RETRY_DELAY;
            let why = match timeout(self.server_wait.saturating_sub(began.elapsed()).max(round), attempt).await {
                Ok(Ok(link)) => return Ok(link),
                Ok(Err(why)) => why,
                Err(_elapsed) => format!("no connection within {} s", began.elapsed().as_secs()),
            };
            if began.elapsed() >= self.server_wait {
                return Err(UpstreamError::NoServer { why });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// One task opens the link, however many requests wait, so a request that gives up does not abandon the handshake.
    fn begin_attempt(&self) -> Attempt {
        let task = self.shared.tasks.spawn_on(Box::pin(self.clone().try_servers()), &self.shared.runtime);
        AbortOnDropHandle::new(task).map(|ended| ended.map_err(|stopped| stopped.to_string())?).boxed().shared()
    }

    /// Tries each server once, beginning with the one in use.
    async fn try_servers(self) -> Result<Arc<Link>, String> {
        let mut why = "no server is known".to_owned();
        let mut untried = self.state().servers.all().len();
        while untried > 0 {
            let (moved, limit) = (self.switched(), self.state().connect_timeout());
            let Some(server) = self.server() else { break };
            let opened = moved.run_until_cancelled(Box::pin(Transport::open(self.dialer(&server), limit))).await;
            let mut state = self.state();
            match opened.filter(|_| !moved.is_cancelled()) {
                Some(Ok(transport)) => {
                    let link = Arc::new(Link::new(&server, transport));
                    state.link = Some(Arc::clone(&link)).filter(|_| !self.shared.tasks.is_closed());
                    (state.attempt, state.is_unconnected) = (None, false);
                    return Ok(link);
                }
                Some(Err(error)) => {
                    why = format!("{server}: {}", chain(&error));
                    state.leave(&server);
                    untried -= 1;
                }
                // The heartbeats have chosen another server.
                None => {}
            }
        }
        let mut state = self.state();
        (state.attempt, state.is_unconnected) = (None, true);
        Err(why)
    }

    /// Keeps the connection for the next heartbeats, unless this host stops: it waits until all connections have ended.
    fn keep_connection(&self, server: &str, connection: Connection, response: &Response<Incoming>) {
        let mut state = self.state();
        if closes_connection(response) {
            state.leave(server);
        } else if state.servers.current() == Some(server) && !self.shared.tasks.is_closed() {
            state.heartbeats = Some(connection);
        }
    }

    /// Returns the connection for heartbeats, and its server.
    async fn heartbeat_connection(&self) -> Result<(String, Connection), UpstreamError> {
        let (servers, kept) = {
            let mut state = self.state();
            (state.servers.all(), state.heartbeats.take())
        };
        if let (Some(server), Some(mut kept)) = (servers.first(), kept)
            && let Ok(Ok(())) = timeout(CONNECT_TIMEOUT, kept.requests.ready()).await
        {
            return Ok((server.clone(), kept));
        }
        let (limit, mut why) = (self.state().connect_timeout(), "no server is known".to_owned());
        for server in servers {
            match self.dialer(&server).connect(limit).await {
                Ok(connection) => {
                    self.state().is_unconnected = false;
                    return Ok((server, connection));
                }
                Err(error) => why = format!("{server}: {}", chain(&error)),
            }
            self.skip_server(&server);
        }
        self.state().is_unconnected = true;
        Err(UpstreamError::NoServer { why })
    }

    fn dialer(&self, server: &str) -> Dialer {
        let mut state = self.state();
        let stop = state.given_up.entry(server.to_owned()).or_default().clone();
        let tasks = ConnectionTasks { tracker: self.shared.tasks.clone(), stop };
        Dialer { server: server.to_owned(), tls: self.shared.tls.clone(), pin: state.pin, tasks }
    }
}

/// Returns whether the server closes the connection after this response, because it is stopping.
fn closes_connection(response: &Response<Incoming>) -> bool {
    response.headers().get(CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"))
}

/// Reads the whole response.
async fn read_whole(response: Response<Incoming>) -> Result<Response<Bytes>, UpstreamError> {
    let (head, body) = response.into_parts();
    let body = body.collect().await.map_err(|_lost| UpstreamError::Lost)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

/// Creates a request of this host itself. `path`: the encoded path, with its query. A client may have chosen a part of it, so it may be too
/// long.
pub fn request(method: Method, path: &str, body: impl Into<Bytes>) -> Result<Request<Body>, InvalidUri> {
    let mut request = Request::new(Either::Left(Full::new(body.into())));
    *request.method_mut() = method;
    *request.uri_mut() = path.parse()?;
    // HTTP requires this header. The name has no meaning, because TLS identifies the server.
    request.headers_mut().insert(HOST, HeaderValue::from_static("konsul"));
    Ok(request)
}

/// Asks for the address of the leader, which may be empty. It needs no token and does not wait.
fn leader_request() -> Request<Body> {
    request(Method::GET, "/v1/status/leader", Bytes::new()).expect("the path is valid")
}

/// Returns a copy of a request that may be processed twice.
fn repeatable(request: &Request<Body>) -> Option<Request<Body>> {
    let is_read = request.method() == Method::GET && request.body().is_end_stream();
    if is_read || request.uri().path().starts_with(RENEW_SESSION) { copied(request) } else { None }
}

/// Returns a copy of a request whose body is there. A long body is sent while the client sends it, and only once.
pub fn copied(request: &Request<Body>) -> Option<Request<Body>> {
    let Either::Left(body) = request.body() else { return None };
    let mut copy = Request::new(Either::Left(body.clone()));
    copy.method_mut().clone_from(request.method());
    copy.uri_mut().clone_from(request.uri());
    copy.headers_mut().clone_from(request.headers());
    Some(copy)
}

/// Returns the time since the start of this host. It includes the time in which the host was suspended.
fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::try_from(now).expect("this clock starts at zero")
}

#[cfg(test)]
mod tests;
