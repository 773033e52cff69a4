//! Handles the requests of one connection that the HTTP library serves.

use super::abandoned::{self, ClientSocket};
use super::head_memory::HeadMemory;
use super::shared_stream::SharedStream;
use super::{AllowedRequests, Server, direct, half_close, probe_thread};
use crate::http::limits::MemoryFull;
use crate::http::pipeline;
use crate::http::protocol::body::Body;
use crate::http::protocol::client::Client;
use crate::http::protocol::error::ApiError;
use crate::http::protocol::pace::PaceMeter;
use crate::http::protocol::request_body::RequestBody;
use crate::http::protocol::upload::{self, UnreadBody};
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, EXPECT, HeaderValue};
use hyper::{Request, Response};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

pub(super) struct RequestHandler<'c, S> {
    server: &'c Server,
    client: &'c Client,
    stream: &'c SharedStream<S>,
    pub(super) head_memory: Arc<HeadMemory>,
    allowed_requests: AllowedRequests,
    /// Whether a part of the last request's body may be unread.
    has_unread_body: AtomicBool,
    pace: PaceMeter,
}

impl<'c, S: AsyncRead + AsyncWrite + Unpin + ClientSocket + Send + 'static> RequestHandler<'c, S> {
    pub(super) fn new(
        server: &'c Server,
        client: &'c Client,
        stream: &'c SharedStream<S>,
        allowed_requests: AllowedRequests,
    ) -> RequestHandler<'c, S> {
        RequestHandler {
            server,
            client,
            stream,
            head_memory: Arc::new(HeadMemory::new(server.host().limits.clone())),
            allowed_requests,
            has_unread_body: AtomicBool::new(false),
            pace: PaceMeter::default(),
        }
    }

    /// Answers one request, unless it is a write whose client has given up. Sets `Connection: close` if no further request can follow.
    pub(super) async fn handle(&self, mut request: Request<Incoming>) -> Response<Body> {
        let _busy = self.stream.begin_request().await;
        let is_write = !request.method().is_safe();
        let has_body = !request.body().is_end_stream();
        let has_waited = is_write && self.stream.inspect(|stream| stream.has_request_waited());
        if has_waited && self.stream.inspect(S::has_input_ended) {
            tracing::debug!(client = %self.client, "a request was not started, because its client has given up");
            let mut response = ApiError::given_up().to_response(false);
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            self.has_unread_body.store(has_body, Ordering::Relaxed);
            return response;
        }
        let may_wait = !has_body && half_close::is_blocking_query(request.uri());
        let is_last = self.allowed_requests == AllowedRequests::Probes && !probe_thread::is_probe(request.uri().path());
        // Reading the body would ask the client to send it.
        let expects_continue = request.headers().contains_key(EXPECT);
        let unread_body = has_body.then(UnreadBody::default);
        let method = request.method().clone();
        self.pace.mark_request(&method, request.headers_mut());
        let check = (is_write && has_body).then(|| abandoned::check_at_end_of_body(self.stream.clone(), has_waited));
        let request = request.map(|body| RequestBody::new(body, check));
        let reply =
            pin!(pipeline::handle(self.server.node(), &self.server.metrics, self.client, request, unread_body.clone()));
        let mut response = if is_write {
            abandoned::watch_write(|| self.stream.inspect(S::has_input_ended), reply).await
        } else if may_wait {
            half_close::respond_while_connected(reply, self.stream.closed()).await
        } else {
            reply.await
        };
        self.pace.record_response(&method);
        // The body of a refused request may still be on its way. The next request on this connection begins after it.
        let is_unread = match unread_body.and_then(|unread_body| unread_body.take()) {
            Some(unread_body) => expects_continue || !Box::pin(upload::drain_body(unread_body)).await,
            None => false,
        };
        let is_refused = has_body && !response.status().is_success();
        self.has_unread_body.store(is_unread || is_refused, Ordering::Relaxed);
        if is_last || is_unread || self.head_memory.is_reserved() || self.server.stop.is_cancelled() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Lets the client receive its last response after the library has ended the connection. `is_malformed`: the library could not parse
    /// the last request.
    pub(super) async fn finish(&self, is_malformed: bool) {
        if let Some(full) = self.head_memory.refusal() {
            self.server.refusal_metrics().memory_limit.inc();
            let limit = self.server.host().limits.current().transfer_timeout;
            // The connection is closed in any case.
            drop(timeout(limit, Box::pin(refuse_head(self.stream.clone(), full))).await);
        } else if is_malformed || self.has_unread_body.load(Ordering::Relaxed) {
            self.stream.linger().await;
        }
    }
}

/// Answers a request whose head got no memory. The library cannot do that, because it has not parsed the request.
async fn refuse_head<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: SharedStream<S>,
    full: MemoryFull,
) -> io::Result<()> {
    // The refusal would become a part of the previous response.
    if stream.is_sending() {
        return Ok(());
    }
    let error = ApiError::MemoryFull(full);
    let mut message = direct::encode_head(&error.to_response(false), true)?;
    message.extend_from_slice(error.to_string().as_bytes());
    stream.write_all(&message).await?;
    stream.shutdown().await?;
    stream.linger().await;
    Ok(())
}
