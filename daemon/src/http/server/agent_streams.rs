//! Serves the HTTP/2 connection that the requests of an agent share.

use super::Server;
use crate::http::pipeline;
use crate::http::protocol::body::Body;
use crate::http::protocol::client::Client;
use crate::http::protocol::error::ApiError;
use crate::tasks::TaskTracker;
use crate::upstream::{ConnectionTasks, HEADER_LIST_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_rustls::server::TlsStream;

/// The unread bytes of all request bodies of one connection.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// A paused agent would hold its responses for ever, because its kernel keeps the connection open. So it has to answer pings.
const PING_INTERVAL: Duration = Duration::from_secs(30);
/// While this server stops, it waits this long for the agent to close a connection without requests. The agent may be paused or cut off.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves the connection until it ends. `client`: `None` if the cluster does not know the agent. `writes`: owns the writes, which may outlive
/// the connection.
pub(super) async fn serve(
    server: &Arc<Server>,
    stream: TlsStream<TcpStream>,
    client: Option<Client>,
    writes: &TaskTracker,
) {
    let streams = TaskTracker::new();
    let (shared, writes) = (Arc::clone(server), writes.clone());
    // On the heap, because the library holds several copies of a future's space.
    let service =
        service_fn(move |request| Box::pin(handle_request(shared.clone(), client.clone(), writes.clone(), request)));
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
            .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => return tracing::debug!(?ended, "the connection of an agent has ended"),
        () = server.stop.cancelled() => {}
    }
    // Requests that are on their way are still answered. The agent sends later ones to another server.
    connection.as_mut().graceful_shutdown();
    streams.close();
    let idle = async {
        loop {
            streams.wait().await;
            sleep(CLOSE_TIMEOUT).await;
            if streams.is_empty() {
                return;
            }
        }
    };
    tokio::select! {
        _ended = connection => {}
        () = idle => {}
        () = server.force_close.cancelled() => {}
    }
}

async fn handle_request(
    server: Arc<Server>,
    client: Option<Client>,
    writes: TaskTracker,
    request: Request<Incoming>,
) -> io::Result<Response<Body>> {
    let Some(client) = client else { return Ok(ApiError::UnknownAgent.to_response(false)) };
    if request.method() == Method::GET {
        return Ok(pipeline::handle(server.node(), &server.metrics, &client, request, None).await);
    }
    // The library drops this future when the agent resets the stream, but a write is completed without its client.
    let write = writes.spawn(async move {
        let response = pin!(pipeline::handle(server.node(), &server.metrics, &client, request, None));
        server.force_close.run_until_cancelled(response).await
    });
    write.await?.ok_or_else(|| io::Error::other("the node is stopping"))
}
