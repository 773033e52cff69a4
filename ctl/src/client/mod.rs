//! Sends requests to the API over HTTP/1.1. The first server that can be reached answers.
//!
//! The client tries the next server only if a connection fails. Once a request has been sent, its outcome is unknown, and only the caller
//! knows whether repeating it is harmless. This module does not interpret or print the responses.

pub(crate) mod bearer;
pub(crate) mod connection;
mod error;
pub(crate) mod path;
pub(crate) mod profile;
mod response;
pub(crate) mod server;
pub(crate) mod tls;

pub(crate) use error::{ClientError, is_transient};
pub(crate) use response::ApiResponse;

use crate::format::duration;
use anyhow::Context as _;
use bytes::Bytes;
use connection::ConnectionTask;
use error::{RequestInfo, io_reason};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    Method, StatusCode,
    body::Frame,
    client::conn::http1::SendRequest,
    header::{self, HeaderValue},
};
use indicatif::ProgressBar;
use konsul_api::{error::root_cause_text, headers, number::to_u64, sync::lock};
use path::Path;
use serde::{Serialize, de::DeserializeOwned};
use server::{AddressOrigin, ServerAddress};
use std::{
    collections::HashMap,
    io,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{io::AsyncReadExt as _, time};

/// Timeout of one connection attempt. A server that is up accepts at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pauses between two attempts.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Bytes of a file that are read at a time.
const FILE_CHUNK_BYTES: usize = 64 * 1024;

type Body = UnsyncBoxBody<Bytes, io::Error>;
/// Returns the reason if the process that has the port must not get requests.
type PortOwnerCheck = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// The body of a request.
#[derive(Debug, Clone)]
enum Payload {
    Bytes(Bytes),
    /// A file of `length` bytes, sent while it is read.
    File {
        path: PathBuf,
        length: u64,
        bar: ProgressBar,
    },
}

/// A request to send.
#[derive(Debug, Clone)]
pub(crate) struct ApiRequest {
    method: Method,
    path: Path,
    payload: Payload,
    /// Time added to the client's timeout: blocking queries and restores take longer.
    extra_timeout: Duration,
}

impl ApiRequest {
    fn new(method: Method, path: impl Into<Path>) -> Self {
        Self { method, path: path.into(), payload: Payload::Bytes(Bytes::new()), extra_timeout: Duration::ZERO }
    }

    pub(crate) fn get(path: impl Into<Path>) -> Self {
        Self::new(Method::GET, path)
    }

    pub(crate) fn put(path: impl Into<Path>) -> Self {
        Self::new(Method::PUT, path)
    }

    pub(crate) fn post(path: impl Into<Path>) -> Self {
        Self::new(Method::POST, path)
    }

    pub(crate) fn delete(path: impl Into<Path>) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// Sends this value as JSON.
    pub(crate) fn json(self, value: &impl Serialize) -> anyhow::Result<Self> {
        Ok(self.bytes(serde_json::to_vec(value).context("encode the request")?))
    }

    /// Sends these bytes.
    pub(crate) fn bytes(self, bytes: impl Into<Bytes>) -> Self {
        Self { payload: Payload::Bytes(bytes.into()), ..self }
    }

    /// Sends a file of `length` bytes while it is read, and shows the progress on `bar`.
    pub(crate) fn file(self, path: PathBuf, length: u64, bar: ProgressBar) -> Self {
        Self { payload: Payload::File { path, length, bar }, ..self }
    }

    /// Makes the query wait until the index has passed `after`, for up to `wait`; 0: it does not wait.
    pub(crate) fn blocking(self, after: u64, wait: Duration) -> Self {
        if after == 0 {
            return self;
        }
        let path = self.path.with_param("index", &after).with_param("wait", &duration::to_query_value(wait));
        // A server extends the wait by up to a sixteenth, so that not all watchers return at the same time.
        Self { path, extra_timeout: wait + wait / 16, ..self }
    }

    /// Extends the timeout by `extra_timeout`.
    pub(crate) fn extend_timeout(self, extra_timeout: Duration) -> Self {
        Self { extra_timeout, ..self }
    }

    fn request_info(&self, server: &ServerAddress) -> RequestInfo {
        RequestInfo { server: server.clone(), method: self.method.clone(), path: self.path.without_query().to_owned() }
    }
}

/// An open connection.
struct Connection {
    server_index: usize,
    sender: SendRequest<Body>,
    _driver: ConnectionTask,
}

/// A request that has not been answered yet.
#[derive(Debug, Clone)]
pub(crate) struct PendingRequest {
    pub(crate) sent_at: Instant,
    /// The method and the path, for messages.
    pub(crate) description: String,
    /// Whether this is a blocking query, which is expected to wait for a change.
    pub(crate) is_blocking: bool,
    /// The timeout of the whole request.
    pub(crate) timeout: Duration,
}

/// The parameters that a client adds to its requests.
#[derive(Debug, Clone, Default)]
struct RequestScope {
    /// Whether each read accepts stale data.
    allows_stale_reads: bool,
    /// The datacenter that `--datacenter` names.
    datacenter: Option<String>,
}

/// Sends requests to one of several servers.
pub(crate) struct Client {
    servers: Vec<ServerAddress>,
    source: AddressOrigin,
    timeout: Duration,
    /// Sent in place of the configured token.
    token_override: Option<HeaderValue>,
    port_owner_check: Option<PortOwnerCheck>,
    scope: RequestScope,
    /// Idle connections: at most as many as there were requests at the same time.
    idle_connections: Mutex<Vec<Connection>>,
    /// Position of the server that was reached last.
    last_server_index: AtomicUsize,
    /// Whether a server is a Consul agent, by its position in the list. Contains only servers that were checked.
    is_consul_by_server: Mutex<HashMap<usize, bool>>,
    pending_request: Mutex<Option<PendingRequest>>,
    /// Whether the last response that reported the state of the leader reported none.
    is_leaderless: AtomicBool,
    /// Whether a response omitted entries that the client's token may not read.
    was_acl_filtered: AtomicBool,
}

impl Client {
    /// Creates a client. `servers` must not be empty.
    pub(crate) fn new(servers: Vec<ServerAddress>, timeout: Duration) -> Self {
        assert!(!servers.is_empty(), "a client needs a server");
        Self {
            servers,
            source: AddressOrigin::Flag,
            timeout,
            token_override: None,
            port_owner_check: None,
            scope: RequestScope::default(),
            idle_connections: Mutex::default(),
            last_server_index: AtomicUsize::new(0),
            is_consul_by_server: Mutex::default(),
            pending_request: Mutex::default(),
            is_leaderless: AtomicBool::new(false),
            was_acl_filtered: AtomicBool::new(false),
        }
    }

    /// Sets where the servers are configured. The client writes to a Consul agent only if the command line names it.
    pub(crate) fn with_address_origin(self, source: AddressOrigin) -> Self {
        Self { source, ..self }
    }

    /// Sends this token, if there is one, in place of the configured one. With an empty one, the client sends none.
    pub(crate) fn with_token(self, token_override: Option<HeaderValue>) -> Self {
        Self { token_override, ..self }
    }

    /// Runs `guard` before and after each connection is opened, because the port may change hands in between.
    pub(crate) fn with_port_owner_check(self, guard: PortOwnerCheck) -> Self {
        Self { port_owner_check: Some(guard), ..self }
    }

    /// Adds `?stale` to each read, so that a server without a leader responds.
    pub(crate) fn with_stale_reads(self) -> Self {
        Self { scope: RequestScope { allows_stale_reads: true, ..self.scope }, ..self }
    }

    /// Sends each request to this datacenter. Servers refuse those that cannot cross a link.
    pub(crate) fn with_datacenter(self, datacenter: Option<String>) -> Self {
        Self { scope: RequestScope { datacenter, ..self.scope }, ..self }
    }

    pub(crate) fn datacenter(&self) -> Option<&str> {
        self.scope.datacenter.as_deref()
    }

    /// Returns a client for these servers, some or all of the current ones.
    pub(crate) fn with_servers(&self, servers: Vec<ServerAddress>, timeout: Duration) -> Self {
        Self {
            port_owner_check: self.port_owner_check.clone(),
            source: self.source,
            scope: RequestScope { allows_stale_reads: false, ..self.scope.clone() },
            ..Self::new(servers, timeout.min(self.timeout))
        }
    }

    /// Returns a new client for the same servers. If none was configured, the default server is determined again.
    pub(crate) fn recreate(&self) -> Self {
        let servers = if self.source == AddressOrigin::Default {
            vec![ServerAddress::of_this_host()]
        } else {
            self.servers.clone()
        };
        self.with_servers(servers, self.timeout)
    }

    /// Begins with another server for the next request, because the last one did not answer.
    pub(crate) fn switch_to_next_server(&self) {
        self.last_server_index.fetch_add(1, Ordering::Relaxed);
        lock(&self.idle_connections).clear();
    }

    /// Returns the request that waits for its response: the latest one, if there are several.
    pub(crate) fn pending_request(&self) -> Option<PendingRequest> {
        lock(&self.pending_request).clone()
    }

    /// Returns whether the last response that reported the state of the leader reported none.
    pub(crate) fn saw_no_leader(&self) -> bool {
        self.is_leaderless.load(Ordering::Relaxed)
    }

    /// Returns whether a response omitted entries that the client's token may not read.
    pub(crate) fn was_acl_filtered(&self) -> bool {
        self.was_acl_filtered.load(Ordering::Relaxed)
    }

    /// Returns an error that names the Consul agent which answered in place of Konsul, unless the command line names that agent.
    pub(crate) fn unexpected_consul_error(&self) -> Option<ClientError> {
        if self.source == AddressOrigin::Flag {
            return None;
        }
        let consuls = lock(&self.is_consul_by_server);
        let (at, _) = consuls.iter().find(|(_, is_consul)| **is_consul)?;
        Some(ClientError::ServerIsConsul {
            server: self.servers[*at].clone(),
            address_source: self.source,
            is_write_withheld: false,
        })
    }

    /// Returns an error if a server is a Consul agent that the command line does not name. For commands that write over their own
    /// connections.
    pub(crate) async fn reject_unintended_consul(&self) -> Result<(), ClientError> {
        for at in 0..self.servers.len() {
            self.check_not_consul(at, &Method::PUT).await?;
        }
        Ok(())
    }

    /// Refuses any method but GET if the server `at` is a Consul agent, unless the command line names it or it is a Unix socket.
    async fn check_not_consul(&self, at: usize, method: &Method) -> Result<(), ClientError> {
        let is_meant = self.source == AddressOrigin::Flag || matches!(self.servers[at], ServerAddress::Unix(_));
        if is_meant {
            return Ok(());
        }
        // A GET also runs the check, because `unexpected_consul_error` uses the stored result.
        let is_consul = self.is_consul(at).await;
        if !is_consul || method == Method::GET {
            return Ok(());
        }
        Err(ClientError::ServerIsConsul {
            server: self.servers[at].clone(),
            address_source: self.source,
            is_write_withheld: true,
        })
    }

    /// Returns whether the server that was reached last is a Consul agent.
    pub(crate) async fn reaches_consul(&self) -> bool {
        self.is_consul(self.last_server_index.load(Ordering::Relaxed) % self.servers.len()).await
    }

    /// Returns whether this server is a Consul agent. It is checked once per run, because both answer reads and writes of keys alike.
    async fn is_consul(&self, at: usize) -> bool {
        if let Some(known) = lock(&self.is_consul_by_server).get(&at) {
            return *known;
        }
        let found = is_consul(&self.servers[at], CONNECT_TIMEOUT.min(self.timeout)).await;
        lock(&self.is_consul_by_server).insert(at, found);
        found
    }

    pub(crate) fn servers(&self) -> &[ServerAddress] {
        &self.servers
    }

    /// Returns whether the command line names the servers.
    pub(crate) fn is_named_by_flag(&self) -> bool {
        self.source == AddressOrigin::Flag
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sends a request and returns the response, whatever its status. After a 403, the request is repeated if there is a newer token.
    pub(crate) async fn send(&self, request: &ApiRequest) -> Result<ApiResponse<'_>, ClientError> {
        *lock(&self.pending_request) = Some(PendingRequest {
            sent_at: Instant::now(),
            description: format!("{} {}", request.method, request.path.without_query()),
            is_blocking: request.path.has_param("index"),
            timeout: self.timeout + request.extra_timeout,
        });
        let response = loop {
            let sent_token = bearer::token();
            let response = self.send_to_any(request).await;
            // A refused request has had no effect. Another request may have found the new token meanwhile.
            let is_refused = response.as_ref().is_ok_and(|response| response.status == StatusCode::FORBIDDEN);
            if !is_refused {
                break response;
            }
            let has_new_token = bearer::reread() || bearer::token() != sent_token;
            if !has_new_token {
                break response;
            }
        };
        *lock(&self.pending_request) = None;
        response
    }

    /// Sends the request on an idle connection, or else on a new one. It tries the next connection only if the request was certainly not
    /// sent.
    async fn send_to_any(&self, request: &ApiRequest) -> Result<ApiResponse<'_>, ClientError> {
        while let Some(idle) = self.take_idle() {
            if idle.sender.is_closed() || !idle.sender.is_ready() {
                continue;
            }
            self.check_not_consul(idle.server_index, &request.method).await?;
            if let Some(response) = self.send_on_connection(idle, request).await? {
                return Ok(response);
            }
        }
        let connection = self.connect().await?;
        self.check_not_consul(connection.server_index, &request.method).await?;
        let call = request.request_info(&self.servers[connection.server_index]);
        let closed = || ClientError::ConnectionLost { call, reason: "closed before the request".to_owned() };
        self.send_on_connection(connection, request).await?.ok_or_else(closed)
    }

    /// Returns the response if its status is 2xx, otherwise an error with the server's message.
    pub(crate) async fn send_expecting_success(&self, request: &ApiRequest) -> Result<ApiResponse<'_>, ClientError> {
        self.send_allowing_status(request, StatusCode::OK).await
    }

    /// Returns the response if its status is 2xx or `valid`, otherwise an error with the server's message.
    pub(crate) async fn send_allowing_status(
        &self,
        request: &ApiRequest,
        valid: StatusCode,
    ) -> Result<ApiResponse<'_>, ClientError> {
        let response = self.send(request).await?;
        if response.status.is_success() || response.status == valid {
            Ok(response)
        } else {
            Err(response.into_error().await)
        }
    }

    /// Reads an object of the API.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: impl Into<Path>) -> Result<T, ClientError> {
        self.send_for_json(&ApiRequest::get(path)).await
    }

    /// Reads a list of keys or entries. Status 404 means an empty list.
    pub(crate) async fn list<T: DeserializeOwned>(&self, path: impl Into<Path>) -> Result<Vec<T>, ClientError> {
        self.send_allowing_status(&ApiRequest::get(path), StatusCode::NOT_FOUND).await?.list().await
    }

    /// Returns the decoded body of the response.
    pub(crate) async fn send_for_json<T: DeserializeOwned>(&self, request: &ApiRequest) -> Result<T, ClientError> {
        self.send_expecting_success(request).await?.json().await
    }

    /// Sends a request that is safe to repeat. After a transient error it retries with growing pauses, for up to `timeout`.
    pub(crate) async fn json_with_retry<T: DeserializeOwned>(
        &self,
        request: &ApiRequest,
        timeout: Duration,
    ) -> Result<T, ClientError> {
        let end = Instant::now() + timeout;
        let mut pause = RETRY_DELAY_MIN;
        loop {
            match self.send_for_json(request).await {
                Err(error) if error.is_transient() && Instant::now() + pause < end => time::sleep(pause).await,
                response => return response,
            }
            pause = (pause * 2).min(RETRY_DELAY_MAX);
        }
    }

    fn take_idle(&self) -> Option<Connection> {
        lock(&self.idle_connections).pop()
    }

    /// Connects to the first server that accepts, beginning with the one that was reached last.
    async fn connect(&self) -> Result<Connection, ClientError> {
        let first = self.last_server_index.load(Ordering::Relaxed);
        let mut attempts = Vec::new();
        for n in 0..self.servers.len() {
            let server_index = (first + n) % self.servers.len();
            match self.open_checked_connection(&self.servers[server_index]).await {
                Ok((sender, _driver)) => {
                    self.last_server_index.store(server_index, Ordering::Relaxed);
                    return Ok(Connection { server_index, sender, _driver });
                }
                Err(reason) => attempts.push((self.servers[server_index].clone(), reason)),
            }
        }
        Err(ClientError::Unreachable(attempts))
    }

    async fn open_checked_connection(
        &self,
        server: &ServerAddress,
    ) -> Result<(SendRequest<Body>, ConnectionTask), String> {
        self.check_port_owner()?;
        let opened = open_connection(server, CONNECT_TIMEOUT.min(self.timeout)).await?;
        self.check_port_owner()?;
        Ok(opened)
    }

    fn check_port_owner(&self) -> Result<(), String> {
        match &self.port_owner_check {
            Some(check) => check(),
            None => Ok(()),
        }
    }

    /// Returns `None` if the connection was already closed, so that the request was certainly not sent.
    async fn send_on_connection(
        &self,
        mut connection: Connection,
        api_request: &ApiRequest,
    ) -> Result<Option<ApiResponse<'_>>, ClientError> {
        let server = &self.servers[connection.server_index];
        let call = api_request.request_info(server);
        let request = build_http_request(server, api_request, self).await?;
        let timeout = self.timeout + api_request.extra_timeout;
        match time::timeout(timeout, connection.sender.try_send_request(request)).await {
            Err(_) => Err(ClientError::Timeout { call, waited: timeout }),
            Ok(Ok(response)) => {
                let (head, body) = response.into_parts();
                if let Some(known) = head.headers.get(headers::KNOWN_LEADER) {
                    self.is_leaderless.store(known == "false", Ordering::Relaxed);
                }
                let body = body.into_data_stream();
                let reply = ApiResponse { status: head.status, head, body, call, connection, client: self };
                self.was_acl_filtered.fetch_or(reply.is_acl_filtered(), Ordering::Relaxed);
                Ok(Some(reply))
            }
            // hyper returns the request if it has not begun to send it.
            Ok(Err(e)) if e.message().is_some() => Ok(None),
            Ok(Err(e)) => Err(ClientError::ConnectionLost { call, reason: root_cause_text(e.error()) }),
        }
    }
}

/// Returns whether the server is a Consul agent, which does not know Konsul's own paths. A Konsul node answers OPTIONS at once in any
/// state.
async fn is_consul(server: &ServerAddress, within: Duration) -> bool {
    let client = Client::new(vec![server.clone()], within);
    // Boxed, because each request may begin with this check.
    let status = async |request| Box::pin(client.send(&request)).await.ok().map(|response| response.status);
    status(ApiRequest::new(Method::OPTIONS, "/v1/cluster/leader")).await == Some(StatusCode::NOT_FOUND)
        && status(ApiRequest::get("/v1/status/leader")).await == Some(StatusCode::OK)
}

async fn open_connection(
    server: &ServerAddress,
    within: Duration,
) -> Result<(SendRequest<Body>, ConnectionTask), String> {
    let stream = server.connect(within).await.map_err(|e| io_reason(&e))?;
    connection::start_http(stream).await.map_err(|e| root_cause_text(&e))
}

async fn build_http_request(
    server: &ServerAddress,
    api_request: &ApiRequest,
    client: &Client,
) -> Result<hyper::Request<Body>, ClientError> {
    let is_stale = client.scope.allows_stale_reads && api_request.method == Method::GET;
    let path = api_request.path.clone().with_flag("stale", is_stale).with_optional_param("dc", client.datacenter());
    let mut builder = hyper::Request::builder()
        .method(api_request.method.clone())
        .uri(path.as_str())
        .header(header::HOST, server.authority())
        .header(header::USER_AGENT, concat!("konsulctl/", env!("CARGO_PKG_VERSION")));
    // An invalid token was already reported when the program started.
    if let Some(token) = client.token_override.clone().or_else(|| bearer::token_for(server))
        && !token.is_empty()
    {
        builder = builder.header(headers::TOKEN, token);
    }
    if let ServerAddress::Unix(_) = server
        && let Some(person) = bearer::sudo_user()
    {
        builder = builder.header(header::PROXY_AUTHORIZATION, person);
    }
    let body = match &api_request.payload {
        Payload::Bytes(bytes) => Full::new(bytes.clone()).map_err(|e| match e {}).boxed_unsync(),
        Payload::File { path, length, bar } => {
            builder = builder.header(header::CONTENT_LENGTH, *length);
            file_body(path, bar).await?
        }
    };
    builder.body(body).map_err(|source| ClientError::InvalidRequest { call: api_request.request_info(server), source })
}

/// Returns a request body that reads the file in chunks, and advances the progress bar.
async fn file_body(path: &PathBuf, bar: &ProgressBar) -> Result<Body, ClientError> {
    let file = tokio::fs::File::open(path)
        .await
        .map_err(|source| ClientError::PayloadUnreadable { path: path.clone(), source })?;
    let bar = bar.clone();
    let chunks = futures_util::stream::try_unfold(file, move |mut file| {
        let bar = bar.clone();
        async move {
            let mut chunk = vec![0; FILE_CHUNK_BYTES];
            let n = file.read(&mut chunk).await?;
            chunk.truncate(n);
            bar.inc(to_u64(n));
            Ok((n > 0).then(|| (Frame::data(Bytes::from(chunk)), file)))
        }
    });
    Ok(StreamBody::new(chunks).boxed_unsync())
}
