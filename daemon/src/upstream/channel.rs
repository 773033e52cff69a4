//! The connection that all requests of this host share, except its heartbeats: HTTP/2 over TLS.
//!
//! Each stream has a small window and the connection a very large one, so a slow reader stops only its own response.
//! Heartbeats use another connection and prove nothing about this one, so it has pings: after 2.5 s of silence, with
//! 3.5 s for the response. The agent leaves a server whose channel falls silent, and ranks it last for ten minutes.
//!
//! On the other connection, the agent sends an empty line every 2.5 s while the request for its rows is open. HTTP/1.1
//! allows that between requests, and the server confirms it with status 102.

use super::connection::SendFailure;
use super::dialer::Dialer;
use super::{Body, UpstreamError, leader_address_request, read_full_response, time_since_boot};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::rt::Executor as _;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use konsul_api::sync::lock;
use konsul_replication::tls::AgentProtocol;
use socket2::SockRef;
use std::error::Error as _;
use std::io::{self, ErrorKind};
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{Mutex as AsyncMutex, Semaphore, SemaphorePermit};
use tokio::time::timeout;

/// The streams that a server accepts on one connection. The limits of an agent add up to less, so no request waits for a stream.
pub const STREAMS_MAX: u32 = 32_768;
/// The unread bytes of one body that its receiver holds.
pub const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The largest head of a message. HTTP/2 counts more bytes for it than the client has sent.
pub const HEADER_LIST_BYTES_MAX: u32 = 128 << 10;
/// The maximum of HTTP/2, so that slow readers never use up the window that all streams share.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The bytes that wait in the kernel to be sent. Streams take turns only in front of that buffer, which otherwise holds seconds of a slow network.
const UNSENT_BYTES_MAX: u32 = 16 << 10;
/// The requests of clients that may wait for one server at the same time.
const BLOCKING_QUERIES_MAX: usize = 20_000;
const OTHER_REQUESTS_MAX: usize = 4_096;
/// This host sends a ping when it has received nothing for this time. TCP's keepalives do not suffice: a proxy answers them, and so does a
/// server whose large packets get lost.
const PING_INTERVAL: Duration = Duration::from_millis(2_500);
/// Twice the time limit of a heartbeat, because a ping may wait behind long bodies.
const PING_TIMEOUT: Duration = Duration::from_millis(3_500);
/// A write is sent only if the server has responded within this time. Pings and heartbeats take seconds to notice a cut, and TCP would
/// deliver the write when the network returns, perhaps after its client has written a newer value elsewhere.
const WRITE_SILENCE_THRESHOLD: Duration = Duration::from_millis(700);

/// Carries requests to one server. Its connection closes when it is dropped and the last response is complete.
pub(super) struct ServerChannel {
    pub(super) server: String,
    requests: http2::SendRequest<Body>,
    blocking_query_slots: Semaphore,
    other_request_slots: Semaphore,
    /// When the last response arrived, in the time of [`time_since_boot`].
    responded_at: Mutex<Duration>,
    /// Held while a write tests the channel, so that writes that wait together share one request.
    test_turn: AsyncMutex<()>,
}

impl ServerChannel {
    /// Opens a channel within this time. Calls `on_silence` if the channel ends because the server has fallen silent.
    pub(super) async fn open(
        dialer: Dialer,
        limit: Duration,
        on_silence: impl FnOnce() + Send + 'static,
    ) -> io::Result<ServerChannel> {
        let stream = dialer.handshake(AgentProtocol::Http2, limit).await?;
        limit_unsent_bytes(stream.get_ref().0)?;
        let (mut requests, connection) = http2::Builder::new(dialer.tasks.clone())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_header_list_size(HEADER_LIST_BYTES_MAX)
            // Late responses to abandoned queries would add up to this limit.
            .max_local_error_reset_streams(None)
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        dialer.tasks.execute(async move {
            if connection.await.is_err_and(|error| is_silence(&error)) {
                on_silence();
            }
        });
        // Tests the channel with a harmless request. A server that starts or stops may close the connection after the handshake, which
        // would leave the outcome of a write unknown.
        timeout(limit, requests.send_request(leader_address_request())).await?.map_err(io::Error::other)?;
        Ok(ServerChannel {
            server: dialer.server,
            requests,
            blocking_query_slots: Semaphore::new(BLOCKING_QUERIES_MAX),
            other_request_slots: Semaphore::new(OTHER_REQUESTS_MAX),
            responded_at: Mutex::new(time_since_boot()),
            test_turn: AsyncMutex::new(()),
        })
    }

    /// Counts a request of a client until the result is dropped.
    pub(super) fn acquire_slot(&self, is_blocking: bool) -> Result<SemaphorePermit<'_>, UpstreamError> {
        let (free, max) = if is_blocking {
            (&self.blocking_query_slots, BLOCKING_QUERIES_MAX)
        } else {
            (&self.other_request_slots, OTHER_REQUESTS_MAX)
        };
        free.try_acquire().map_err(|_none_free| UpstreamError::TooManyRequests { max })
    }

    pub(super) async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, SendFailure> {
        let response = self.requests.clone().try_send_request(request).await?;
        *lock(&self.responded_at) = time_since_boot();
        Ok(response)
    }

    /// Returns whether this host hears the server. After a silence, that takes a harmless request, which fails if the channel ends.
    pub(super) async fn is_server_heard(&self) -> bool {
        self.has_recent_response() || Box::pin(self.test()).await
    }

    fn has_recent_response(&self) -> bool {
        time_since_boot().saturating_sub(*lock(&self.responded_at)) < WRITE_SILENCE_THRESHOLD
    }

    async fn test(&self) -> bool {
        let _turn = self.test_turn.lock().await;
        if self.has_recent_response() {
            return true;
        }
        let Ok(response) = self.send(leader_address_request()).await else { return false };
        read_full_response(response).await.is_ok()
    }
}

/// Returns whether a ping or TCP has timed out. A server that stops closes the connection instead.
fn is_silence(error: &hyper::Error) -> bool {
    let of_socket = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    error.is_timeout() || of_socket.is_some_and(|error| error.kind() == ErrorKind::TimedOut)
}

/// Prevents a long body from delaying the other streams on this socket.
pub fn limit_unsent_bytes(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)
}
