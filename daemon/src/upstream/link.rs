//! The connection that all requests of this host share, except its heartbeats: HTTP/2 over TLS.
//!
//! One task opens it, however many requests wait, and no request that gives up abandons the handshake.

use super::http1_pool::{self, Http1Pool};
use super::leader_search::leader_request;
use super::{Body, CONNECT_MAX, RETRY_PAUSE, Upstream, UpstreamError};
use crate::telemetry::chain;
use crate::tls::AgentProtocol;
use futures_util::future::{BoxFuture, FutureExt as _, Shared};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http2};
use hyper::rt::Executor;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use std::error::Error as _;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// The streams that a server accepts on one connection. The limits of an agent add up to less, so no request waits for a stream.
pub const STREAMS_MAX: u32 = 32_768;
/// The unread bytes of one body that its receiver holds.
pub const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The largest head of a message. HTTP/2 counts more bytes for it than the client has sent.
pub const HEADER_LIST_BYTES_MAX: u32 = 128 << 10;
/// The maximum of HTTP/2, so that slow readers never use up the window that all streams share.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
const LIMITS: Limits = Limits { blocking: 20_000, others: 4_096 };

/// The requests of clients that may wait for one server at the same time.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) blocking: usize,
    pub(super) others: usize,
}

/// An attempt to open a link, which fails with the reason of the last server.
pub(super) type Attempt = Shared<BoxFuture<'static, Result<Arc<Link>, String>>>;

/// Carries requests to one server. Its connections close when it is dropped and the last response is complete.
pub(super) struct Link {
    pub(super) server: String,
    pub(super) transport: Transport,
    limits: Limits,
    blocking: Semaphore,
    others: Semaphore,
}

pub(super) enum Transport {
    Http2(http2::SendRequest<Body>),
    /// For a server before 0.5.0.
    Http1(Http1Pool),
}

/// The reason why a request has no response.
pub(super) enum SendFailure {
    /// The link is broken, and this request has not left the host.
    Unsent(Box<Request<Body>>),
    /// The link broke after the request was sent.
    Lost,
    /// Only this request failed, for example because its client disconnected during an upload.
    Reset,
}

impl From<TrySendError<Request<Body>>> for SendFailure {
    fn from(mut failed: TrySendError<Request<Body>>) -> SendFailure {
        if let Some(request) = failed.take_message() {
            return SendFailure::Unsent(Box::new(request));
        }
        let error = failed.into_error();
        let is_reset = error.source().and_then(|cause| cause.downcast_ref()).is_some_and(h2::Error::is_reset);
        if is_reset || error.is_user() { SendFailure::Reset } else { SendFailure::Lost }
    }
}

/// Runs the tasks of an HTTP/2 connection until they end or `stop` is cancelled.
#[derive(Clone)]
pub struct ConnectionTasks {
    pub tracker: TaskTracker,
    pub stop: CancellationToken,
}

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for ConnectionTasks {
    fn execute(&self, task: F) {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }
}

impl Link {
    pub(super) fn new(server: &str, transport: Transport) -> Link {
        let limits = match transport {
            Transport::Http2(_) => LIMITS,
            Transport::Http1(_) => http1_pool::LIMITS,
        };
        let [blocking, others] = [limits.blocking, limits.others].map(Semaphore::new);
        Link { server: server.to_owned(), transport, limits, blocking, others }
    }

    /// Counts a request of a client until the result is dropped.
    pub(super) fn admit(&self, is_blocking: bool) -> Result<SemaphorePermit<'_>, UpstreamError> {
        let (free, max) =
            if is_blocking { (&self.blocking, self.limits.blocking) } else { (&self.others, self.limits.others) };
        free.try_acquire().map_err(|_none_free| UpstreamError::Full { max })
    }

    pub(super) async fn send(
        &self,
        upstream: &Upstream,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, SendFailure> {
        match &self.transport {
            Transport::Http2(requests) => Ok(requests.clone().try_send_request(request).await?),
            // On the heap, because a handshake is large.
            Transport::Http1(pool) => Box::pin(pool.send(upstream, &self.server, request)).await,
        }
    }
}

impl Upstream {
    /// Returns the link to the server in use. Waits for `hold`, and at least until each server could be tried.
    pub(super) async fn link(&self) -> Result<Arc<Link>, UpstreamError> {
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
            let round = servers.iter().map(|_| CONNECT_MAX).sum::<Duration>() + RETRY_PAUSE;
            let why = match timeout(self.hold.saturating_sub(began.elapsed()).max(round), attempt).await {
                Ok(Ok(link)) => return Ok(link),
                Ok(Err(why)) => why,
                Err(_elapsed) => format!("no connection within {} s", began.elapsed().as_secs()),
            };
            if began.elapsed() >= self.hold {
                return Err(UpstreamError::NoServer { why });
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn begin_attempt(&self) -> Attempt {
        let task = self.shared.tasks.spawn_on(Box::pin(self.clone().try_servers()), &self.shared.runtime);
        AbortOnDropHandle::new(task).map(|ended| ended.map_err(|stopped| stopped.to_string())?).boxed().shared()
    }

    /// Tries each server once, beginning with the one in use.
    async fn try_servers(self) -> Result<Arc<Link>, String> {
        let mut why = "no server is known".to_owned();
        let mut untried = self.state().servers.all().len();
        while untried > 0 {
            let (moved, limit) = (self.moved(), self.connect_timeout());
            let Some(server) = self.server() else { break };
            let opened = moved.run_until_cancelled(Box::pin(self.open_link(&server, limit))).await;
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

    async fn open_link(&self, server: &str, limit: Duration) -> io::Result<Transport> {
        let tasks = self.tasks_of(server);
        let stream = match self.handshake(server, AgentProtocol::Http2, limit).await {
            Ok(stream) => stream,
            // A server before 0.5.0 takes this host for a member. A busy server closes the connection instead.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::Unsupported) => {
                return Ok(Transport::Http1(Http1Pool::new(self.connect(server, limit).await?.requests)));
            }
            Err(error) => return Err(error),
        };
        let (mut requests, connection) = http2::Builder::new(tasks.clone())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            // Late responses to abandoned queries would add up to this limit.
            .max_local_error_reset_streams(None)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        tasks.execute(connection);
        // A server that starts or stops may close the connection after the handshake, which would leave the outcome of a write unknown.
        timeout(limit, requests.send_request(leader_request())).await?.map_err(io::Error::other)?;
        Ok(Transport::Http2(requests))
    }
}
