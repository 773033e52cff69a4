//! A connection with HTTP/1.1. While a request waits for a change, this host and the server show each other that they are alive.
//!
//! The host sends an empty line, which HTTP allows between two requests, and the server confirms it with status 102. This takes far less
//! time than another request.

use super::connectivity::CONTACT_TIMEOUT;
use super::{Body, time_since_boot};
use hyper::Request;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1::SendRequest;
use hyper::ext::on_informational;
use konsul_api::sync::lock;
use std::error::Error as _;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// The host shows that it is alive after this time.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// Hosts show it at the next multiple of this time. So a server hears many of them in succession, which takes less time for each: the code
/// and its data are still in the caches.
const HEARTBEAT_ALIGNMENT_PERIOD: Duration = Duration::from_millis(500);
/// The server confirms it within this time.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_750);

pub(super) struct Http1Connection {
    pub(super) requests: SendRequest<Body>,
    pub(super) stream: HeartbeatStream,
}

/// The reason why a request has no response.
pub(super) enum SendFailure {
    /// The channel is broken, and this request has not left the host.
    Unsent(Box<Request<Body>>),
    /// The channel broke after the request was sent.
    LostAfterSend,
    /// Only this request failed, for example because its client disconnected during an upload.
    StreamReset,
}

impl From<TrySendError<Request<Body>>> for SendFailure {
    fn from(mut failed: TrySendError<Request<Body>>) -> SendFailure {
        if let Some(request) = failed.take_message() {
            return SendFailure::Unsent(Box::new(request));
        }
        let error = failed.into_error();
        let is_reset = error.source().and_then(|cause| cause.downcast_ref()).is_some_and(h2::Error::is_reset);
        if is_reset || error.is_user() { SendFailure::StreamReset } else { SendFailure::LostAfterSend }
    }
}

/// The reason why heartbeats are no longer confirmed.
pub(super) enum SilenceCause {
    ServerUnresponsive,
    /// This host was paused. The server may be well.
    LocalHostPaused,
}

/// A stream in both directions.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Duplex for S {}

/// The stream of a connection, which the HTTP library uses, too. Cheap to clone.
#[derive(Clone)]
pub(super) struct HeartbeatStream(Arc<Mutex<dyn Duplex>>);

impl HeartbeatStream {
    pub(super) fn new(stream: impl Duplex + 'static) -> HeartbeatStream {
        HeartbeatStream(Arc::new(Mutex::new(stream)))
    }

    /// Shows the server that this host is alive as long as `request` waits, and calls `heard` each time the server confirms it. Returns if the
    /// server is silent, or cannot have heard this host because it was paused.
    pub(super) fn send_heartbeats<H: Fn()>(
        self,
        request: &mut Request<Body>,
        heard: H,
    ) -> impl Future<Output = SilenceCause> + use<H> {
        let confirmed = Arc::new(Notify::new());
        let confirm = Arc::clone(&confirmed);
        on_informational(request, move |_| confirm.notify_one());
        async move {
            loop {
                let began = time_since_boot();
                let was_paused = || time_since_boot() - began > CONTACT_TIMEOUT;
                sleep(next_heartbeat_delay()).await;
                if was_paused() {
                    return SilenceCause::LocalHostPaused;
                }
                // If the connection has ended, the library returns an error for the request.
                drop(self.send(b"\r\n").await);
                let is_confirmed = timeout(HEARTBEAT_TIMEOUT, confirmed.notified()).await.is_ok();
                if was_paused() {
                    return SilenceCause::LocalHostPaused;
                }
                if !is_confirmed {
                    return SilenceCause::ServerUnresponsive;
                }
                heard();
            }
        }
    }

    /// Sends a few bytes while the library sends nothing.
    async fn send(&self, bytes: &[u8]) -> io::Result<()> {
        let mut rest = bytes;
        poll_fn(|cx| {
            let mut stream = lock(&self.0);
            while !rest.is_empty() {
                let sent = ready!(Pin::new(&mut *stream).poll_write(cx, rest))?;
                rest = &rest[sent..];
            }
            Pin::new(&mut *stream).poll_flush(cx)
        })
        .await
    }
}

/// Returns the time until this host shows the next time that it is alive.
fn next_heartbeat_delay() -> Duration {
    let due = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + HEARTBEAT_INTERVAL;
    let early = Duration::from_micros(u64::from(due.subsec_micros()) % 500_000);
    HEARTBEAT_INTERVAL + HEARTBEAT_ALIGNMENT_PERIOD - early
}

impl AsyncRead for HeartbeatStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut &mut *lock(&self.0)).poll_read(cx, buf)
    }
}

impl AsyncWrite for HeartbeatStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut &mut *lock(&self.0)).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut &mut *lock(&self.0)).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut &mut *lock(&self.0)).poll_shutdown(cx)
    }
}
