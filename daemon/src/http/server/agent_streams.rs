//! Serves the HTTP/2 connection that the requests of an agent share.

use super::Server;
use super::abandoned::{ClientSocket as _, WAITED_THRESHOLD, has_backlog};
use super::shared_stream::SharedStream;
use crate::http::pipeline;
use crate::http::protocol::body::Body;
use crate::http::protocol::client::Client;
use crate::http::protocol::error::ApiError;
use crate::upstream::{ConnectionTasks, HEADER_LIST_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use konsul_api::sync::lock;
use konsul_replication::requester::Requester;
use konsul_replication::tasks::TaskTracker;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::server::TlsStream;

/// The unread bytes of all request bodies of one connection.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// A paused agent would hold its responses for ever, because its kernel keeps the connection open. So it has to answer pings.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// While this server stops, it waits this long for the agent to close a connection without requests. The agent may be paused or cut off.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the end of a backlog may take to arrive from the agent's host.
const BACKLOG_TRANSFER_TIME: Duration = Duration::from_millis(500);

/// Delays the writes that have waited while this server was frozen. The agent resets the stream of a client that gives up, or closes the
/// connection, but that news arrives behind the request.
#[derive(Default)]
struct Backlog {
    /// When this server last began to read data that had waited in the kernel.
    read_at: Mutex<Option<Instant>>,
}

impl Backlog {
    /// Runs the connection. Sets `read_at` whenever it is polled after a long pause and finds unread data.
    async fn watch<F: Future>(
        &self,
        stream: &SharedStream<TlsStream<TcpStream>>,
        mut connection: Pin<&mut F>,
    ) -> F::Output {
        let mut polled_at = Instant::now();
        poll_fn(|cx| {
            let now = Instant::now();
            if now - polled_at >= WAITED_THRESHOLD && stream.inspect(|stream| has_backlog(stream.socket())) {
                *lock(&self.read_at) = Some(now);
            }
            polled_at = now;
            connection.as_mut().poll(cx)
        })
        .await
    }

    /// Waits until the HTTP library has had the chance to drop a request that its client gave up. After a recent backlog, the reset of the
    /// stream may still be on its way, so this waits for the rest of the backlog.
    async fn until_settled(&self) {
        let read_at = *lock(&self.read_at);
        match read_at {
            Some(read_at) if read_at.elapsed() < BACKLOG_TRANSFER_TIME => {
                sleep_until(read_at + BACKLOG_TRANSFER_TIME).await
            }
            // The library looks for a reset only after the first poll.
            Some(_) | None => yield_now().await,
        }
    }
}

/// Marks the client of a stream as gone when the library drops its request.
struct GiveUpOnDrop(Requester);

impl Drop for GiveUpOnDrop {
    fn drop(&mut self) {
        self.0.give_up();
    }
}

/// Serves the connection until it ends. `client`: `None` if the cluster does not know the agent. `writes`: owns the writes, which may outlive
/// the connection.
pub(super) async fn serve(
    server: &Arc<Server>,
    stream: TlsStream<TcpStream>,
    client: Option<Client>,
    writes: &TaskTracker,
) {
    let streams = TaskTracker::new();
    let service_server = Arc::clone(server);
    let writes = writes.clone();
    let stream = SharedStream::new(stream, Arc::default());
    let backlog = Arc::<Backlog>::default();
    let service_backlog = Arc::clone(&backlog);
    // On the heap, because the library holds several copies of a future's space.
    let service = service_fn(move |request| {
        Box::pin(handle_request(
            service_server.clone(),
            client.clone(),
            writes.clone(),
            service_backlog.clone(),
            request,
        ))
    });
    let connection =
        http2::Builder::new(ConnectionTasks { tracker: streams.clone(), stop: server.force_close.child_token() })
            .max_concurrent_streams(STREAMS_MAX)
            // An agent abandons all its blocking queries at once when their program ends.
            .max_pending_accept_reset_streams(usize::try_from(STREAMS_MAX).ok())
            .max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            .auto_date_header(false)
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            .serve_connection(TokioIo::new(stream.clone()), service);
    let mut connection = pin!(connection);
    tokio::select! {
        ended = backlog.watch(&stream, connection.as_mut()) => return tracing::debug!(?ended, "the connection of an agent has ended"),
        () = server.stop.cancelled() => {}
    }
    // Requests that are on their way are still answered. The agent sends later ones to another server.
    connection.as_mut().graceful_shutdown();
    streams.close();

    tokio::select! {
        _ended = backlog.watch(&stream, connection) => {}
        () = until_idle(&streams) => {}
        () = server.force_close.cancelled() => {}
    }
}

/// Returns when the connection still has no requests [`CLOSE_TIMEOUT`] after its last one has ended.
async fn until_idle(streams: &TaskTracker) {
    loop {
        streams.wait().await;
        sleep(CLOSE_TIMEOUT).await;
        if streams.is_empty() {
            return;
        }
    }
}

/// Handles one request of an agent. A `GET` runs in this future. Any other request counts as a write, and runs in a task of `writes`.
async fn handle_request(
    server: Arc<Server>,
    client: Option<Client>,
    writes: TaskTracker,
    backlog: Arc<Backlog>,
    request: Request<Incoming>,
) -> io::Result<Response<Body>> {
    let Some(client) = client else { return Ok(ApiError::UnknownAgent.to_response(false)) };
    if request.method() == Method::GET {
        return Ok(pipeline::handle(server.node(), &server.metrics, &client, request, None).await);
    }
    backlog.until_settled().await;
    // The library drops this future when the agent resets the stream, but a write that has started is completed without its client.
    let requester = GiveUpOnDrop(Requester::waiting());
    let write = writes.spawn(requester.0.clone().scope(async move {
        let response = pin!(pipeline::handle(server.node(), &server.metrics, &client, request, None));
        server.force_close.run_until_cancelled(response).await
    }));
    write.await?.ok_or_else(|| io::Error::other("the node is stopping"))
}
