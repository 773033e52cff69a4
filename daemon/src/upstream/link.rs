//! The connection that all requests of this host share, except its heartbeats: HTTP/2 over TLS.

use super::connection::SendFailure;
use super::dialer::Dialer;
use super::http1_pool::Http1Pool;
use super::{Body, UpstreamError, leader_address_request};
use crate::tls::AgentProtocol;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::rt::Executor as _;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// The streams that a server accepts on one connection. The limits of an agent add up to less, so no request waits for a stream.
pub const STREAMS_MAX: u32 = 32_768;
/// The unread bytes of one body that its receiver holds.
pub const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The largest head of a message. HTTP/2 counts more bytes for it than the client has sent.
pub const HEADER_LIST_BYTES_MAX: u32 = 128 << 10;
/// The maximum of HTTP/2, so that slow readers never use up the window that all streams share.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The bytes that wait in the kernel to be sent. Streams take turns only in front of that buffer, which otherwise holds seconds of a slow link.
const UNSENT_BYTES_MAX: u32 = 16 << 10;
const HTTP2_LIMITS: ConcurrencyLimits =
    ConcurrencyLimits { blocking_queries_max: 20_000, other_requests_max: 4_096, queue_timeout: Duration::ZERO };
/// A server before 0.5.0 accepts 2,048 connections of one host. The rest is for the requests of the host itself.
const HTTP1_LIMITS: ConcurrencyLimits =
    ConcurrencyLimits { blocking_queries_max: 1_856, other_requests_max: 128, queue_timeout: Duration::from_secs(7) };

/// The requests of clients that may wait for one server at the same time.
#[derive(Clone, Copy)]
struct ConcurrencyLimits {
    blocking_queries_max: usize,
    other_requests_max: usize,
    /// A further request waits this long for one of them to end.
    queue_timeout: Duration,
}

/// Carries requests to one server. Its connections close when it is dropped and the last response is complete.
pub(super) struct ServerLink {
    pub(super) server: String,
    pub(super) transport: Transport,
    limits: ConcurrencyLimits,
    blocking_query_slots: Semaphore,
    other_request_slots: Semaphore,
}

pub(super) enum Transport {
    Http2(http2::SendRequest<Body>),
    /// For a server before 0.5.0.
    Http1(Http1Pool),
}

impl ServerLink {
    pub(super) fn new(server: &str, transport: Transport) -> ServerLink {
        let limits = match transport {
            Transport::Http2(_) => HTTP2_LIMITS,
            Transport::Http1(_) => HTTP1_LIMITS,
        };
        let [blocking_query_slots, other_request_slots] =
            [limits.blocking_queries_max, limits.other_requests_max].map(Semaphore::new);
        ServerLink { server: server.to_owned(), transport, limits, blocking_query_slots, other_request_slots }
    }

    /// Counts a request of a client until the result is dropped.
    pub(super) async fn acquire_slot(&self, is_blocking: bool) -> Result<SemaphorePermit<'_>, UpstreamError> {
        let (free, max) = if is_blocking {
            (&self.blocking_query_slots, self.limits.blocking_queries_max)
        } else {
            (&self.other_request_slots, self.limits.other_requests_max)
        };
        let permit = match free.try_acquire() {
            Ok(permit) => Some(permit),
            Err(_none_free) => timeout(self.limits.queue_timeout, free.acquire()).await.ok().and_then(Result::ok),
        };
        permit.ok_or(UpstreamError::TooManyRequests { max })
    }

    pub(super) async fn send(
        &self,
        request: Request<Body>,
        is_blocking: bool,
    ) -> Result<Response<Incoming>, SendFailure> {
        match &self.transport {
            Transport::Http2(requests) => Ok(requests.clone().try_send_request(request).await?),
            // On the heap, because a handshake is large.
            Transport::Http1(pool) => Box::pin(pool.send(request, is_blocking)).await,
        }
    }
}

/// Prevents a long body from delaying the other streams on this socket.
pub fn limit_unsent_bytes(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
}

impl Transport {
    pub(super) async fn open(dialer: Dialer, limit: Duration) -> io::Result<Transport> {
        let stream = match dialer.handshake(AgentProtocol::Http2, limit).await {
            Ok(stream) => stream,
            // A server before 0.5.0 takes this host for a member. A busy server closes the connection instead.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::Unsupported) => {
                let first = dialer.connect(limit).await?;
                return Ok(Transport::Http1(Http1Pool::new(dialer, first.requests)));
            }
            Err(error) => return Err(error),
        };
        limit_unsent_bytes(stream.get_ref().0)?;
        let (mut requests, connection) = http2::Builder::new(dialer.tasks.clone())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            // Late responses to abandoned queries would add up to this limit.
            .max_local_error_reset_streams(None)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        dialer.tasks.execute(connection);
        // A server that starts or stops may close the connection after the handshake, which would leave the outcome of a write unknown.
        timeout(limit, requests.send_request(leader_address_request())).await?.map_err(io::Error::other)?;
        Ok(Transport::Http2(requests))
    }
}
