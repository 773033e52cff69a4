//! The two connections of an agent to a server: one for its heartbeats, and the channel that all other requests share.
//!
//! All requests use the same server until it stops answering, or until another one has a leader and it has none. Apart from that,
//! this module does not depend on the meaning of the requests.

mod channel;
pub mod channel_failure;
mod connection;
mod connectivity;
mod dialer;
pub(crate) mod difference;
mod freshness;
mod last_responses;
mod leader_search;
mod link_grant;
mod nearness;
mod release_probe;
mod request;
mod servers;
mod silent_channels;

use bytes::Bytes;
use channel::ServerChannel;
pub use channel::{HEADER_LIST_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX, limit_unsent_bytes};
use connection::{Http1Connection, SendFailure, SilenceCause};
pub use connectivity::Connectivity;
use connectivity::{LastContact, time_since_boot};
pub use dialer::ConnectionTasks;
use dialer::Dialer;
pub use freshness::Freshness;
use futures_util::future::{self, BoxFuture, FutureExt as _};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::CONNECTION;
use hyper::{Request, Response};
use konsul_api::sync::lock;
use konsul_replication::requester::Requester;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::chain;
use konsul_replication::tls::AgentTls;
use konsul_state::Index;
pub use last_responses::LastResponses;
pub use leader_search::{error_reason, is_no_leader_error, report_missing_leader, seek_channel_with_leader};
pub use link_grant::LinkGrant;
pub use nearness::known_server_count;
pub use release_probe::{FRAMED_DNS_REPLY_TYPE, is_framed_dns_reply, runs_unsupported_release};
pub use request::{Body, LEADER_PATH, RENEW_SESSION_PATH, build_request, clone_if_buffered};
use request::{clone_if_idempotent, leader_address_request, may_replace_data};
use servers::RankedServers;
use silent_channels::SilentChannels;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{Notify, OnceCell, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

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
const SEND_ATTEMPTS_MAX: usize = 4;
/// Requests of this host itself that are sent at the same time.
const OWN_REQUESTS_MAX: usize = 64;

/// There is no response.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// No server has processed the request.
    #[error("no server of the cluster answers: {why}")]
    NoServer { why: String },
    /// The connection failed after the request was sent, so a server may have processed it.
    #[error("the connection to the server was lost, so it is unknown whether it has processed the request")]
    LostAfterSend,
    /// The request was not sent.
    #[error("{max} requests of this host are already waiting for a server")]
    TooManyRequests { max: usize },
}

/// Sends requests to the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Upstream {
    shared: Arc<UpstreamInner>,
    /// How long a request waits for a server.
    server_wait_timeout: Duration,
    /// Whether the requests wait for a change. They have a limit of their own, and their failure does not change the server.
    is_for_blocking_queries: bool,
}

/// An attempt to open a channel, which fails with the reason of the last server.
type ConnectAttempt = future::Shared<BoxFuture<'static, Result<Arc<ServerChannel>, String>>>;

struct UpstreamInner {
    tls: AgentTls,
    /// Owns the tasks of the connections.
    tasks: TaskTracker,
    state: Mutex<ConnectionState>,
    own_request_slots: Semaphore,
    /// Set as soon as a server has shown that it runs a supported release.
    is_release_supported: AtomicBool,
    /// Runs the channel.
    runtime: Handle,
    /// Set as soon as a server has confirmed that this host is no copy of another one.
    confirmed_not_cloned: OnceCell<()>,
    /// Signals that the server in use has no leader.
    leader_lost: Notify,
    /// Signals that this host has changed to a server that has one.
    leader_found: Notify,
}

struct ConnectionState {
    servers: RankedServers,
    /// SHA-256 of the public key of the cluster's CA.
    ca_pin: [u8; 32],
    /// The connection for heartbeats to the server in use, between two of its requests.
    heartbeat_connection: Option<Http1Connection>,
    channel: Option<Arc<ServerChannel>>,
    connect_attempt: Option<ConnectAttempt>,
    /// For each server: cancelled when it is given up, which ends its connections.
    stop_tokens_by_server: HashMap<String, CancellationToken>,
    silent_channels: SilentChannels,
    /// Cancelled when this host uses another server. The former one may have lost its contact to the cluster, and never notice a change.
    server_switch_token: CancellationToken,
    /// When servers last answered, in the time of [`time_since_boot`].
    last_contact: LastContact,
    /// The index of the newest change that took permissions from clients, as far as servers have reported it.
    revocation_index: Index,
    /// Identifies the permissions of clients without a token; `None`: the server does not report them.
    dns_acl_version: Option<u64>,
    /// Whether the last attempt to connect failed at every server, and none has answered since.
    all_connects_failed: bool,
}

impl ConnectionState {
    /// Ends the blocking queries at the former server. Its connections close when their other requests are complete.
    fn switch_server(&mut self) {
        self.heartbeat_connection = None;
        self.channel = None;
        std::mem::take(&mut self.server_switch_token).cancel();
    }

    /// Stops using a broken channel. Returns `false` if another request has noticed it first.
    fn discard_channel(&mut self, broken: &Arc<ServerChannel>) -> bool {
        self.channel.take_if(|channel| Arc::ptr_eq(channel, broken)).is_some()
    }

    fn connect_timeout(&self) -> Duration {
        if self.all_connects_failed { RECONNECT_TIMEOUT } else { CONNECT_TIMEOUT }
    }

    fn switch_away_from(&mut self, server: &str) {
        if self.servers.switch_away_from(server) {
            self.switch_server();
        }
    }

    /// Uses one of these servers. Returns whether the server in use has changed.
    fn prefer_servers(&mut self, servers: &BTreeSet<String>) -> bool {
        let before = self.servers.current().map(str::to_owned);
        self.servers.prefer(servers);
        let has_changed = self.servers.current() != before.as_deref();
        if has_changed {
            self.switch_server();
        }
        has_changed
    }

    /// Leaves a server that does not answer any more, and closes its connections, so that their requests can be sent to another one.
    fn abandon_server(&mut self, server: &str) {
        self.switch_away_from(server);
        if let Some(connections) = self.stop_tokens_by_server.remove(server) {
            connections.cancel();
        }
    }
}

impl Upstream {
    /// Uses these servers (`host:port`). `ca_pin`: SHA-256 of the public key of their CA. `runtime`: the one that serves clients.
    pub fn new(tls: AgentTls, ca_pin: [u8; 32], servers: Vec<String>, tasks: TaskTracker, runtime: Handle) -> Upstream {
        let state = ConnectionState {
            servers: RankedServers::new(servers, &mut rand::rng()),
            ca_pin,
            heartbeat_connection: None,
            channel: None,
            connect_attempt: None,
            stop_tokens_by_server: HashMap::new(),
            silent_channels: SilentChannels::default(),
            server_switch_token: CancellationToken::new(),
            last_contact: LastContact::default(),
            revocation_index: Index::ZERO,
            dns_acl_version: None,
            all_connects_failed: false,
        };
        let own_request_slots = Semaphore::new(OWN_REQUESTS_MAX);
        let shared = UpstreamInner {
            tls,
            tasks,
            state: Mutex::new(state),
            own_request_slots,
            is_release_supported: AtomicBool::new(false),
            runtime,
            confirmed_not_cloned: OnceCell::new(),
            leader_lost: Notify::new(),
            leader_found: Notify::new(),
        };
        Upstream { shared: Arc::new(shared), server_wait_timeout: Duration::ZERO, is_for_blocking_queries: false }
    }

    /// Returns a handle whose requests wait for a server up to this time.
    pub fn with_server_wait_timeout(&self, server_wait_timeout: Duration) -> Upstream {
        Upstream { server_wait_timeout, ..self.clone() }
    }

    fn state(&self) -> MutexGuard<'_, ConnectionState> {
        lock(&self.shared.state)
    }

    /// Returns the server in use.
    pub fn current_server(&self) -> Option<String> {
        self.state().servers.current().map(str::to_owned)
    }

    /// Uses another server for the next requests. Requests in progress are completed.
    pub fn switch_to_next_server(&self) {
        if let Some(server) = self.current_server() {
            self.switch_away_from(&server);
        }
    }

    /// Uses another server than this one for the next requests.
    pub fn switch_away_from(&self, server: &str) {
        self.state().switch_away_from(server);
    }

    /// Closes the connections to all servers.
    pub fn disconnect(&self) {
        self.switch_to_next_server();
        self.state().connect_attempt = None;
        self.state().stop_tokens_by_server.drain().for_each(|(_, connections)| connections.cancel());
    }

    /// Replaces the list of servers and the key of their CA. Returns whether anything has changed.
    pub fn set_servers(&self, pin: [u8; 32], servers: Vec<String>) -> bool {
        let mut state = self.state();
        let before = state.servers.current().map(str::to_owned);
        let has_changed = state.servers.replace(servers) || state.ca_pin != pin;
        state.ca_pin = pin;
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
    pub fn confirmed_not_cloned(&self) -> &OnceCell<()> {
        &self.shared.confirmed_not_cloned
    }

    /// Records the index of the newest change that took permissions from clients.
    pub fn record_revocation_index(&self, newest: Index) {
        let mut state = self.state();
        // Another server may be behind.
        state.revocation_index = state.revocation_index.max(newest);
    }

    /// Returns the index of the newest such change that this host knows.
    pub fn revocation_index(&self) -> Index {
        self.state().revocation_index
    }

    /// Records what identifies the permissions of clients without a token.
    pub fn set_dns_acl_version(&self, permissions: Option<u64>) {
        self.state().dns_acl_version = permissions;
    }

    /// Returns a number that changes whenever clients without a token may have lost a permission.
    pub fn dns_acl_version(&self) -> u64 {
        let state = self.state();
        state.dns_acl_version.unwrap_or_else(|| state.revocation_index.get())
    }

    /// Records that a server answers that has a leader.
    pub fn record_leader_contact(&self) {
        let mut state = self.state();
        state.last_contact.with_leader = Some(time_since_boot());
        state.all_connects_failed = false;
    }

    /// Records that a server answers that has not shown a leader.
    pub fn record_leaderless_contact(&self) {
        self.state().last_contact.without_leader = Some(time_since_boot());
    }

    /// Returns the time since a server with a leader last answered; `None`: none has since the start.
    pub fn leader_contact_age(&self) -> Option<Duration> {
        self.state().last_contact.with_leader.map(|at| time_since_boot().saturating_sub(at))
    }

    /// Returns what this host reaches of its cluster.
    pub fn connectivity(&self) -> Connectivity {
        self.state().last_contact.connectivity(time_since_boot())
    }

    /// Returns whether this host reaches no server that has a leader.
    pub fn is_leader_unreachable(&self) -> bool {
        self.connectivity() != Connectivity::ServerWithLeader
    }

    /// Returns the addresses of the servers if the last attempt to connect failed at all of them.
    pub fn servers_if_unreachable(&self) -> Option<Vec<String>> {
        let state = self.state();
        state.all_connects_failed.then(|| state.servers.all())
    }

    /// Sends a request of this host itself, and reads the whole response. Only a limited number of these requests is sent at the same time.
    pub async fn send_own_request(&self, request: Request<Body>) -> Result<Response<Bytes>, UpstreamError> {
        let _place = self.shared.own_request_slots.acquire().await.expect("the semaphore is never closed");
        read_full_response(self.send_with_retries(request, false).await?).await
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
        let until_silent = connection.stream.clone().send_heartbeats(&mut request, || {
            self.record_leader_contact();
            // A switch of servers ends the poll only after a confirmation: if the former server hangs, its connections have to be closed.
            if self.state().servers.current() != Some(&server) {
                moved.notify_one();
            }
        });
        let answered = async {
            let response =
                connection.requests.send_request(request).await.map_err(|_lost| UpstreamError::LostAfterSend)?;
            self.save_heartbeat_connection(&server, connection, &response);
            read_full_response(response).await
        };
        let reply = tokio::select! {
            biased;
            // Silence is checked first, because the response may be old after a pause of this host.
            silence = until_silent => match silence {
                SilenceCause::ServerUnresponsive => None,
                SilenceCause::LocalHostPaused => {
                    self.switch_after_host_pause(&server);
                    return None;
                }
            },
            reply = answered => Some(reply),
            () = moved.notified() => return None,
            () = self.shared.leader_found.notified() => return None,
        };
        match &reply {
            Some(Ok(response)) if response.status().is_success() => {}
            Some(Ok(response)) if is_no_leader_error(response) => report_missing_leader(self),
            Some(Ok(_) | Err(_)) => self.switch_away_from(&server),
            None => self.state().abandon_server(&server),
        }
        reply
    }

    /// Leaves the server after a pause of this host. The writes that clients sent meanwhile are on their way now, and get a moment to complete.
    fn switch_after_host_pause(&self, server: &str) {
        self.switch_away_from(server);
        let Some(connections) = self.state().stop_tokens_by_server.remove(server) else { return };
        self.shared.tasks.spawn(sleep(RESUME_GRACE_PERIOD).map(move |()| connections.cancel()));
    }

    /// Returns a handle for requests that wait for a change.
    pub fn for_blocking_queries(&self) -> Upstream {
        Upstream { is_for_blocking_queries: true, ..self.clone() }
    }

    /// Returns a token that is cancelled when this host uses another server, so that blocking queries follow it.
    pub fn server_switch_token(&self) -> CancellationToken {
        self.state().server_switch_token.clone()
    }

    /// Sends a request of a client. If no server has processed it, another server gets it. If its connection was lost or this host has left
    /// its server, it is sent once more if that does no harm. A write is sent only to a server that this host hears, and only while its
    /// client waits.
    pub fn send(&self, request: Request<Body>) -> impl Future<Output = Result<Response<Incoming>, UpstreamError>> {
        self.send_with_retries(request, true)
    }

    /// Retries as [`Upstream::send`] describes. `is_limited`: whether the request needs a slot of the channel.
    async fn send_with_retries(
        &self,
        mut request: Request<Body>,
        is_limited: bool,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let mut spare_copy = clone_if_idempotent(&request);
        let is_write = spare_copy.is_none() && may_replace_data(&request);
        let requester = if is_write { Requester::current() } else { Requester::default() };
        let given_up = || UpstreamError::NoServer { why: "the client has given up waiting".to_owned() };
        for _ in 0..SEND_ATTEMPTS_MAX {
            let channel = requester.unless_given_up(self.channel()).await.ok_or_else(given_up)??;
            let _slot = if is_limited { Some(channel.acquire_slot(self.is_for_blocking_queries)?) } else { None };
            if is_write && !requester.unless_given_up(channel.is_server_heard()).await.ok_or_else(given_up)? {
                self.state().discard_channel(&channel);
                continue;
            }
            // A repeatable request is abandoned when this host switches servers, because a server that is cut off would hold it for
            // `raft.hold`. Blocking queries follow this host by themselves.
            let may_follow = spare_copy.is_some() && !self.is_for_blocking_queries;
            let sent = if may_follow {
                let moved = self.server_switch_token();
                moved.run_until_cancelled(channel.send(request)).await.unwrap_or(Err(SendFailure::StreamReset))
            } else {
                // Dropping the request resets its stream, from which the server learns that the client has given up.
                requester.unless_given_up(channel.send(request)).await.ok_or(UpstreamError::LostAfterSend)?
            };
            request = match sent {
                Ok(response) => {
                    if closes_connection(&response) {
                        self.switch_away_from(&channel.server);
                    }
                    return Ok(response);
                }
                Err(SendFailure::Unsent(request)) => {
                    self.state().discard_channel(&channel);
                    *request
                }
                Err(SendFailure::LostAfterSend) => {
                    let is_first_to_notice = self.state().discard_channel(&channel);
                    if is_first_to_notice && !self.is_for_blocking_queries {
                        self.switch_away_from(&channel.server);
                    }
                    spare_copy.take().ok_or(UpstreamError::LostAfterSend)?
                }
                Err(SendFailure::StreamReset) => spare_copy.take().ok_or(UpstreamError::LostAfterSend)?,
            };
        }
        Err(UpstreamError::NoServer { why: "the servers close the connections of this host".to_owned() })
    }

    /// Returns the channel to the server in use. Waits for `server_wait_timeout`, and at least until each server could be tried.
    async fn channel(&self) -> Result<Arc<ServerChannel>, UpstreamError> {
        let began = Instant::now();
        loop {
            let (attempt, servers) = {
                let mut state = self.state();
                if let Some(channel) = &state.channel {
                    return Ok(Arc::clone(channel));
                }
                let attempt = state.connect_attempt.clone().unwrap_or_else(|| self.spawn_connect_attempt());
                // Requests share the attempt, unless the host is stopping: it waits for its tasks, so the attempt has to end with its
                // request.
                state.connect_attempt = if self.shared.tasks.is_closed() { None } else { Some(attempt.clone()) };
                (attempt, state.servers.all())
            };
            let time_for_all_servers = servers.iter().map(|_| CONNECT_TIMEOUT).sum::<Duration>() + RETRY_DELAY;
            let limit = self.server_wait_timeout.saturating_sub(began.elapsed()).max(time_for_all_servers);
            let why = match timeout(limit, attempt).await {
                Ok(Ok(channel)) => return Ok(channel),
                Ok(Err(why)) => why,
                Err(_elapsed) => format!("no connection within {} s", began.elapsed().as_secs()),
            };
            if began.elapsed() >= self.server_wait_timeout {
                return Err(UpstreamError::NoServer { why });
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// One task opens the channel, however many requests wait, so a request that gives up does not abandon the handshake.
    fn spawn_connect_attempt(&self) -> ConnectAttempt {
        let task = self.shared.tasks.spawn_on(self.clone().try_servers(), &self.shared.runtime);
        AbortOnDropHandle::new(task).map(|ended| ended.map_err(|stopped| stopped.to_string())?).boxed().shared()
    }

    /// Opens a channel. Tries each server once, beginning with the one in use. The error describes the last failure.
    async fn try_servers(self) -> Result<Arc<ServerChannel>, String> {
        let mut why = "no server is known".to_owned();
        let mut untried = self.state().servers.all().len();
        while untried > 0 {
            let moved = self.server_switch_token();
            let limit = self.state().connect_timeout();
            let Some(server) = self.current_server() else { break };
            let opened = moved.run_until_cancelled(Box::pin(open_channel(&self, &server, limit))).await;
            let mut state = self.state();
            // The heartbeats have chosen another server.
            if moved.is_cancelled() {
                continue;
            }
            let Some(opened) = opened else { continue };
            match opened {
                Ok(channel) => {
                    let channel = Arc::new(channel);
                    state.channel = if self.shared.tasks.is_closed() { None } else { Some(Arc::clone(&channel)) };
                    state.connect_attempt = None;
                    state.all_connects_failed = false;
                    return Ok(channel);
                }
                Err(error) => {
                    why = format!("{server}: {}", chain(&error));
                    state.switch_away_from(&server);
                    untried -= 1;
                }
            }
        }
        let mut state = self.state();
        state.connect_attempt = None;
        state.all_connects_failed = true;
        Err(why)
    }

    /// Keeps the connection for the next heartbeats, unless this host stops: it waits until all connections have ended.
    fn save_heartbeat_connection(&self, server: &str, connection: Http1Connection, response: &Response<Incoming>) {
        let mut state = self.state();
        if closes_connection(response) {
            state.switch_away_from(server);
        } else if state.servers.current() == Some(server) && !self.shared.tasks.is_closed() {
            state.heartbeat_connection = Some(connection);
        }
    }

    /// Returns the connection for heartbeats, and its server.
    async fn heartbeat_connection(&self) -> Result<(String, Http1Connection), UpstreamError> {
        let (servers, kept) = {
            let mut state = self.state();
            (state.servers.all(), state.heartbeat_connection.take())
        };
        if let (Some(server), Some(mut kept)) = (servers.first(), kept)
            && let Ok(Ok(())) = timeout(CONNECT_TIMEOUT, kept.requests.ready()).await
        {
            return Ok((server.clone(), kept));
        }
        let limit = self.state().connect_timeout();
        let mut why = "no server is known".to_owned();
        for server in servers {
            match self.dialer(&server).connect(limit).await {
                Ok(connection) => {
                    self.state().all_connects_failed = false;
                    return Ok((server, connection));
                }
                Err(error) => why = format!("{server}: {}", chain(&error)),
            }
            self.switch_away_from(&server);
        }
        self.state().all_connects_failed = true;
        Err(UpstreamError::NoServer { why })
    }

    fn dialer(&self, server: &str) -> Dialer {
        let mut state = self.state();
        let stop = state.stop_tokens_by_server.entry(server.to_owned()).or_default().clone();
        let tasks = ConnectionTasks { tracker: self.shared.tasks.clone(), stop };
        Dialer { server: server.to_owned(), tls: self.shared.tls.clone(), ca_pin: state.ca_pin, tasks }
    }
}

async fn open_channel(upstream: &Upstream, server: &str, limit: Duration) -> std::io::Result<ServerChannel> {
    let notified = upstream.clone();
    let silent = server.to_owned();
    ServerChannel::open(upstream.dialer(server), limit, move || notified.avoid_server(&silent)).await
}

/// Returns whether the server closes the connection after this response, because it is stopping.
fn closes_connection(response: &Response<Incoming>) -> bool {
    response.headers().get(CONNECTION).is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"close"))
}

/// Opens the channel, unless it is open.
pub async fn connect(upstream: &Upstream) -> Result<(), UpstreamError> {
    upstream.channel().await.map(drop)
}

/// Reads the whole response.
pub async fn read_full_response(response: Response<Incoming>) -> Result<Response<Bytes>, UpstreamError> {
    let (head, body) = response.into_parts();
    let body = body.collect().await.map_err(|_lost| UpstreamError::LostAfterSend)?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

#[cfg(test)]
mod tests;
