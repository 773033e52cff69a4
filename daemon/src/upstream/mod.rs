//! The connections of a host without a server to the servers of its cluster: HTTP/1.1 over TLS.
//!
//! All requests use the same server until it stops answering, or until another one has a leader and it has none. Apart from that,
//! this module does not depend on the meaning of the requests.

mod connection;
mod freshness;
mod last_answers;
mod leader_search;
mod nearness;
mod reach;
mod servers;
mod watches;

use crate::telemetry::chain;
use crate::tls::AgentTls;
use bytes::Bytes;
use connection::{Connection, Line, Purpose};
pub use freshness::Freshness;
use http_body_util::{BodyExt as _, Either, Full};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST, HeaderValue};
use hyper::http::uri::InvalidUri;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use konsul_api::sync::lock;
use konsul_state::Index;
pub use last_answers::LastAnswers;
pub use leader_search::lacks_leader;
use reach::Heard;
pub use reach::Reach;
use rustix::net::sockopt;
use rustix::time::{ClockId, clock_gettime};
use servers::Servers;
use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OnceCell, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use watches::Watches;

/// The body of a request: bytes of this host, or the body that a client of this host sends.
pub type Body = Either<Full<Bytes>, Incoming>;

/// Time limit for a connection to one server, including the TLS handshake.
const CONNECT_MAX: Duration = Duration::from_secs(1);
/// Time limit for the connection of heartbeats after all servers have failed. Handshakes are slow if many hosts connect, and abandoning and
/// repeating them would make that worse.
const RECONNECT_MAX: Duration = Duration::from_secs(4);
/// A connection is lost if the server acknowledges no data for this time.
const SILENCE_MS_MAX: u32 = 4_000;
/// The server has to confirm an idle connection after this time, and then once per second.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before a waiting request tries all servers again.
const PAUSE: Duration = Duration::from_millis(250);
/// How often a request is sent that servers have not processed.
const TRIES_MAX: usize = 4;
/// Connections that are kept for later requests.
const KEPT_MAX: usize = 32;
/// A connection that no request has used for this time is closed, because each one takes a place and memory on the server.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Requests of this host itself that are sent at the same time. Servers accept 256 connections of one host, and clients use the others.
const OWN_MAX: usize = 64;
/// Connections that are opened at the same time. Servers refuse more than 32 unfinished handshakes of one address.
const CONNECTING_MAX: usize = 12;

/// There is no response.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// No server has processed the request.
    #[error("no server of the cluster answers: {why}")]
    NoServer { why: String },
    /// The connection failed after the request was sent, so a server may have processed it.
    #[error("the connection to the server was lost, so it is unknown whether it has processed the request")]
    Lost,
}

/// Sends requests to the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Upstream {
    shared: Arc<Shared>,
    /// How long a request waits for a server.
    hold: Duration,
    /// Whether the requests wait for a change. They neither delay other requests nor decide which server is used.
    is_watching: bool,
}

struct Shared {
    tls: AgentTls,
    /// Owns the tasks of the connections.
    tasks: TaskTracker,
    pool: Mutex<Pool>,
    own: Semaphore,
    connecting: Semaphore,
    /// Limits the connections that are opened at the same time for requests that wait for a change.
    watches_connecting: Semaphore,
    /// Set as soon as a server has confirmed that this host is no copy of another one.
    no_copy: OnceCell<()>,
    /// Signals that the server in use has no leader.
    leader_lost: Notify,
    /// Signals that this host has changed to a server that has one.
    leader_found: Notify,
}

struct Pool {
    servers: Servers,
    /// SHA-256 of the public key of the cluster's authority.
    pin: [u8; 32],
    /// Connections to the server in use, each with the time of its last use, the newest one last. Some of them still receive a response.
    kept: Vec<(Connection, Duration)>,
    /// For each server: cancelled when it is given up, which ends its connections.
    given_up: HashMap<String, CancellationToken>,
    watches: Watches,
    /// When servers last answered, in the time of [`since_boot`].
    heard: Heard,
    /// The index of the newest change that took rights from clients, as far as servers have reported it.
    revoked: Index,
    /// Identifies the rights of clients without a token; `None`: the server does not report them.
    dns_rights: Option<u64>,
    /// Whether the last attempt to connect failed at every server, and none has answered since.
    is_unconnected: bool,
}

impl Pool {
    /// Returns a connection that is ready for a request: the one that was used last, so that the others become idle.
    fn take(&mut self, purpose: Purpose) -> Option<Connection> {
        self.kept.retain(|(connection, _)| !connection.requests.is_closed());
        let at = self.kept.iter().rposition(|(kept, _)| kept.purpose == purpose && kept.requests.is_ready())?;
        Some(self.kept.remove(at).0)
    }

    /// Records that a server with a leader answers, and closes the idle connections.
    fn confirm(&mut self, now: Duration) {
        self.heard.with_leader = Some(now);
        self.is_unconnected = false;
        self.kept.retain(|(_, used)| now.saturating_sub(*used) < IDLE_MAX);
    }

    fn leave(&mut self, server: &str) {
        if self.servers.leave(server) {
            self.kept.clear();
            self.watches.move_on();
        }
    }

    /// Uses one of these servers. Returns whether the server in use has changed.
    fn prefer(&mut self, servers: &BTreeSet<String>) -> bool {
        let before = self.servers.current().map(str::to_owned);
        self.servers.prefer(servers);
        let has_changed = self.servers.current() != before.as_deref();
        if has_changed {
            self.kept.clear();
            self.watches.move_on();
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
    /// Uses these servers (`host:port`). `pin`: SHA-256 of the public key of their authority.
    pub fn new(tls: AgentTls, pin: [u8; 32], servers: Vec<String>, tasks: TaskTracker) -> Upstream {
        let pool = Pool {
            servers: Servers::new(servers, &mut rand::rng()),
            pin,
            kept: Vec::new(),
            given_up: HashMap::new(),
            watches: Watches::default(),
            heard: Heard::default(),
            revoked: Index::ZERO,
            dns_rights: None,
            is_unconnected: false,
        };
        let [connecting, watches_connecting] = [(); 2].map(|()| Semaphore::new(CONNECTING_MAX));
        let own = Semaphore::new(OWN_MAX);
        let shared = Shared {
            tls,
            tasks,
            pool: Mutex::new(pool),
            own,
            connecting,
            watches_connecting,
            no_copy: OnceCell::new(),
            leader_lost: Notify::new(),
            leader_found: Notify::new(),
        };
        Upstream { shared: Arc::new(shared), hold: Duration::ZERO, is_watching: false }
    }

    /// Returns a handle whose requests wait for a server up to this time.
    pub fn holding(&self, hold: Duration) -> Upstream {
        Upstream { hold, ..self.clone() }
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        lock(&self.shared.pool)
    }

    /// Returns the server in use.
    pub fn server(&self) -> Option<String> {
        self.pool().servers.current().map(str::to_owned)
    }

    /// Uses another server for the next requests. Requests in progress are completed.
    pub fn leave_server(&self) {
        if let Some(server) = self.server() {
            self.pass_over(&server);
        }
    }

    /// Uses another server than this one for the next requests.
    pub fn pass_over(&self, server: &str) {
        self.pool().leave(server);
    }

    /// Closes the connections to all servers.
    pub fn disconnect(&self) {
        self.leave_server();
        self.pool().given_up.drain().for_each(|(_, connections)| connections.cancel());
    }

    /// Replaces the list of servers and the key of their authority. Returns whether anything has changed.
    pub fn learn(&self, pin: [u8; 32], servers: Vec<String>) -> bool {
        let mut pool = self.pool();
        let before = pool.servers.current().map(str::to_owned);
        let has_changed = pool.servers.learn(servers, &mut rand::rng()) || pool.pin != pin;
        pool.pin = pin;
        if pool.servers.current() != before.as_deref() {
            pool.kept.clear();
            pool.watches.move_on();
        }
        has_changed
    }

    /// Adds addresses that may belong to servers, after the known ones.
    pub fn add_servers(&self, found: Vec<String>) {
        self.pool().servers.add(found);
    }

    /// Returns the place where this host remembers that it is no copy of another one, and so may change the catalog.
    pub fn no_copy(&self) -> &OnceCell<()> {
        &self.shared.no_copy
    }

    /// Records how many connections of this host the server in use accepts.
    pub fn learn_connections(&self, most: usize) {
        self.pool().watches.learn(most);
    }

    /// Records the index of the newest change that took rights from clients.
    pub fn learn_revoked(&self, newest: Index) {
        let mut pool = self.pool();
        // Another server may be behind.
        pool.revoked = pool.revoked.max(newest);
    }

    /// Returns the index of the newest such change that this host knows.
    pub fn revoked(&self) -> Index {
        self.pool().revoked
    }

    /// Records what identifies the rights of clients without a token.
    pub fn learn_dns_rights(&self, rights: Option<u64>) {
        self.pool().dns_rights = rights;
    }

    /// Returns a number that changes whenever clients without a token may have lost a right.
    pub fn dns_rights(&self) -> u64 {
        let pool = self.pool();
        pool.dns_rights.unwrap_or_else(|| pool.revoked.get())
    }

    /// Records that a server answers that has a leader.
    pub fn confirm(&self) {
        self.pool().confirm(since_boot());
    }

    /// Records that a server answers that has not shown a leader.
    pub fn answered(&self) {
        self.pool().heard.without_leader = Some(since_boot());
    }

    /// Returns the time since a server with a leader last answered; `None`: none has since the start.
    pub fn silence(&self) -> Option<Duration> {
        self.pool().heard.with_leader.map(|at| since_boot().saturating_sub(at))
    }

    /// Returns what this host reaches of its cluster.
    pub fn reach(&self) -> Reach {
        self.pool().heard.reach(since_boot())
    }

    /// Returns whether this host reaches no server that has a leader.
    pub fn is_cut_off(&self) -> bool {
        self.reach() != Reach::Leader
    }

    /// Returns the addresses of the servers if the last attempt to connect failed at all of them.
    pub fn unconnected(&self) -> Option<Vec<String>> {
        let pool = self.pool();
        pool.is_unconnected.then(|| pool.servers.all())
    }

    /// Sends a request of this host itself, and reads the whole response. Only a limited number of these requests is sent at the same time.
    pub async fn ask(&self, request: Request<Body>) -> Result<Response<Bytes>, UpstreamError> {
        let _place = self.shared.own.acquire().await.expect("the semaphore is never closed");
        whole(self.send(request).await?).await
    }

    /// Sends a request that is answered when something has changed, however long that takes. Does not wait for other requests.
    ///
    /// Returns `None` if the server is silent, or if this host uses another one by now, whose silence it would not notice otherwise. Leaves a
    /// server that is silent or fails, but not one that only lacks a leader.
    pub async fn ask_for_change(&self, mut request: Request<Body>) -> Option<Result<Response<Bytes>, UpstreamError>> {
        let (server, mut connection) = match self.connection(Purpose::Heartbeats).await {
            Ok(found) => found,
            Err(error) => return Some(Err(error)),
        };
        let moved = Notify::new();
        let silent = connection.line.clone().until_silent(&mut request, || {
            self.confirm();
            // Not before a confirmation: if the former server hangs, its connections have to be closed.
            if self.pool().servers.current() != Some(&server) {
                moved.notify_one();
            }
        });
        let answered = async {
            let response = connection.requests.send_request(request).await.map_err(|_lost| UpstreamError::Lost)?;
            self.keep(&server, connection, &response);
            whole(response).await
        };
        let answer = tokio::select! {
            biased;
            // After a pause of this host, the answer may be old.
            () = silent => None,
            answer = answered => Some(answer),
            () = moved.notified() => return None,
            () = self.shared.leader_found.notified() => return None,
        };
        match &answer {
            Some(Ok(response)) if response.status().is_success() => {}
            Some(Ok(response)) if lacks_leader(response) => {
                self.answered();
                self.shared.leader_lost.notify_waiters();
            }
            Some(Ok(_) | Err(_)) => self.pass_over(&server),
            None => self.pool().give_up(&server),
        }
        answer
    }

    /// Returns a handle for requests that wait for a change.
    pub fn watching(&self) -> Upstream {
        Upstream { is_watching: true, ..self.clone() }
    }

    /// Carries out a request that waits for a change. Returns `None` if there is no place for it within this time, or if this host uses
    /// another server before the answer is there.
    pub async fn watch<T>(&self, place_within: Duration, request: impl Future<Output = T>) -> Option<T> {
        let Watches { ended, places, .. } = self.pool().watches.clone();
        let carried_out = ended.run_until_cancelled(async {
            let _place = timeout(place_within, places.acquire()).await.ok()?;
            Some(request.await)
        });
        carried_out.await.flatten()
    }

    /// Sends a request. If no server has processed it, another server gets it. If its connection was lost, it is sent once more if it is a
    /// `GET` without a body.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, UpstreamError> {
        let mut again = repeatable(&request);
        let mut request = request;
        for _ in 0..TRIES_MAX {
            let (server, mut connection) = self.connection(Purpose::Others).await?;
            let sent = connection.requests.try_send_request(request).await;
            let mut error = match sent {
                Ok(response) => {
                    self.keep(&server, connection, &response);
                    return Ok(response);
                }
                Err(error) => error,
            };
            self.leave(&server);
            let unprocessed = error.take_message().or_else(|| again.take());
            request = unprocessed.ok_or(UpstreamError::Lost)?;
        }
        Err(UpstreamError::NoServer { why: "the servers close the connections of this host".to_owned() })
    }

    /// Uses another server, because this one does not answer.
    fn leave(&self, server: &str) {
        if !self.is_watching {
            self.pool().leave(server);
        }
    }

    /// Keeps the connection for later requests. A server that closes it is stopping.
    fn keep(&self, server: &str, connection: Connection, response: &Response<Incoming>) {
        let mut pool = self.pool();
        if self.shared.tasks.is_closed() {
            // This host stops, and waits until all connections have ended. Servers do not close idle ones.
            return;
        }
        let has_room = pool.kept.len() < KEPT_MAX || connection.purpose == Purpose::Heartbeats;
        if response.headers().get(CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close")) {
            pool.leave(server);
        } else if pool.servers.current() == Some(server) && has_room {
            pool.kept.push((connection, since_boot()));
        }
    }

    /// Returns a connection that is not in use, and its server.
    fn kept(&self, purpose: Purpose) -> Option<(String, Connection)> {
        let mut pool = self.pool();
        let server = pool.servers.current()?.to_owned();
        Some((server, pool.take(purpose)?))
    }

    /// Returns a connection, and its server.
    async fn connection(&self, purpose: Purpose) -> Result<(String, Connection), UpstreamError> {
        let began = Instant::now();
        // Limits the connections that are opened at the same time.
        let turns = match purpose {
            Purpose::Heartbeats => None,
            Purpose::Others if self.is_watching => Some(&self.shared.watches_connecting),
            Purpose::Others => Some(&self.shared.connecting),
        };
        loop {
            if let Some(kept) = self.kept(purpose) {
                return Ok(kept);
            }
            let turn = match turns {
                Some(turns) => {
                    let left = self.hold.saturating_sub(began.elapsed()).max(CONNECT_MAX);
                    let turn = timeout(left, turns.acquire()).await.map_err(|_elapsed| UpstreamError::NoServer {
                        why: format!("{CONNECTING_MAX} other requests of this host try to connect"),
                    })?;
                    // A connection may be free by now.
                    if let Some(kept) = self.kept(purpose) {
                        return Ok(kept);
                    }
                    Some(turn)
                }
                None => None,
            };
            let mut why = "no server is known".to_owned();
            let servers = self.pool().servers.all();
            let is_patient = purpose == Purpose::Heartbeats && self.pool().is_unconnected;
            let limit = if is_patient { RECONNECT_MAX } else { CONNECT_MAX };
            for server in servers {
                let connected = timeout(limit, self.connect(&server, purpose)).await;
                why = match connected {
                    Ok(Ok(connection)) => {
                        self.pool().is_unconnected = false;
                        return Ok((server, connection));
                    }
                    Ok(Err(error)) => format!("{server}: {}", chain(&error)),
                    Err(_elapsed) => format!("{server}: no connection within {} s", limit.as_secs()),
                };
                self.leave(&server);
            }
            drop(turn);
            self.pool().is_unconnected = true;
            if began.elapsed() >= self.hold {
                return Err(UpstreamError::NoServer { why });
            }
            sleep(PAUSE).await;
        }
    }

    async fn connect(&self, server: &str, purpose: Purpose) -> io::Result<Connection> {
        let (pin, given_up) = {
            let mut pool = self.pool();
            (pool.pin, pool.given_up.entry(server.to_owned()).or_default().clone())
        };
        // The kernel of the server accepts at once, however busy the server is.
        let stream = timeout(CONNECT_MAX, TcpStream::connect(server)).await??;
        set_options(&stream)?;
        let address = stream.peer_addr()?.ip();
        let line = Line::new(self.shared.tls.connect(address, stream, pin).await?);
        let (requests, connection) = http1::handshake(TokioIo::new(line.clone())).await.map_err(io::Error::other)?;
        let server = server.to_owned();
        self.shared.tasks.spawn(given_up.run_until_cancelled_owned(async move {
            if let Err(error) = connection.await {
                tracing::debug!(server, %error, "the connection to a server has ended");
            }
        }));
        Ok(Connection { requests, line, purpose })
    }
}

/// Reads the whole response.
async fn whole(response: Response<Incoming>) -> Result<Response<Bytes>, UpstreamError> {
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

/// Returns a copy of a request that may be processed twice.
fn repeatable(request: &Request<Body>) -> Option<Request<Body>> {
    if request.method() != Method::GET || !request.body().is_end_stream() {
        return None;
    }
    let mut copy = Request::new(Either::Left(Full::default()));
    *copy.uri_mut() = request.uri().clone();
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

/// Returns the time since the start of this host. It includes the time in which the host was suspended.
fn since_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::try_from(now).expect("this clock starts at zero")
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_user_timeout(stream, SILENCE_MS_MAX)?;
    Ok(())
}

#[cfg(test)]
mod tests;
