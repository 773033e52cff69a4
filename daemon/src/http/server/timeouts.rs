//! Measures how long a client takes to send the head of a request and to read a response.

use super::head_memory::HeadMemory;
use super::target_escaper::RequestTargetEscaper;
use bytes::Bytes;
use konsul_api::number::to_u64;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Measures how long the head of a request has been arriving. Instead of one timer per request, the connection periodically checks
/// for a head that takes too long. Connections that are merely idle stay open.
#[derive(Debug)]
pub(crate) struct RequestHeadTimer {
    created_at: Instant,
    /// `IDLE_SENTINEL`, `BUSY_SENTINEL`, or the time of the first byte in milliseconds since `created_at`.
    head_started_ms: AtomicU64,
    /// The bytes that were read since the last request was answered.
    head_bytes: AtomicUsize,
}

const IDLE_SENTINEL: u64 = u64::MAX;
const BUSY_SENTINEL: u64 = u64::MAX - 1;

/// Measures how long responses have been waiting for a client to read them, and how much it has read meanwhile. Costs nothing
/// while the client reads as fast as responses are written.
#[derive(Debug)]
pub(crate) struct SendTimer {
    created_at: Instant,
    /// `IDLE_SENTINEL` if nothing waits, or the begin of the wait in milliseconds since `created_at`.
    blocked_since_ms: AtomicU64,
    bytes_since_blocked: AtomicU64,
}

/// For this time after the first wait, the kernel's buffers may still grow, so the bytes that they accept do not show that the client
/// reads.
pub(super) const BUFFER_SETTLE_TIME: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_millis(250) };

impl SendTimer {
    pub(crate) fn new() -> Arc<SendTimer> {
        Arc::new(SendTimer {
            created_at: Instant::now(),
            blocked_since_ms: AtomicU64::new(IDLE_SENTINEL),
            bytes_since_blocked: AtomicU64::new(0),
        })
    }

    fn elapsed_ms(&self) -> u64 {
        millis(self.created_at.elapsed())
    }

    /// Starts the timer at the first write that has to wait. Once the buffers have settled, counts the bytes that are written.
    fn record_write(&self, polled: &Poll<io::Result<usize>>) {
        let since_ms = self.blocked_since_ms.load(Ordering::Relaxed);
        let is_blocked = since_ms != IDLE_SENTINEL;
        match polled {
            Poll::Pending if !is_blocked => {
                self.bytes_since_blocked.store(0, Ordering::Relaxed);
                self.blocked_since_ms.store(self.elapsed_ms(), Ordering::Relaxed);
            }
            Poll::Ready(Ok(bytes)) if is_blocked && self.elapsed_ms() >= since_ms + millis(BUFFER_SETTLE_TIME) => {
                self.bytes_since_blocked.fetch_add(to_u64(*bytes), Ordering::Relaxed);
            }
            Poll::Pending | Poll::Ready(_) => {}
        }
    }

    /// Records that the kernel has accepted everything.
    fn record_flush(&self) {
        if self.blocked_since_ms.load(Ordering::Relaxed) != IDLE_SENTINEL {
            self.blocked_since_ms.store(IDLE_SENTINEL, Ordering::Relaxed);
        }
    }

    /// Returns whether responses have waited for longer than `timeout`, plus one second per KiB that was read meanwhile.
    pub(crate) fn is_overdue(&self, timeout: Duration) -> bool {
        let since = self.blocked_since_ms.load(Ordering::Relaxed);
        if since == IDLE_SENTINEL {
            return false;
        }
        let read_kib = self.bytes_since_blocked.load(Ordering::Relaxed) >> 10;
        let allowed_ms = millis(timeout).saturating_add(read_kib.saturating_mul(1_000));
        self.elapsed_ms().saturating_sub(since) >= allowed_ms
    }
}

/// As long as this value exists, a request is being answered.
#[derive(Debug)]
pub(crate) struct ActiveRequestGuard<'c> {
    head_timer: &'c RequestHeadTimer,
}

impl RequestHeadTimer {
    pub(crate) fn new() -> Arc<RequestHeadTimer> {
        Arc::new(RequestHeadTimer {
            created_at: Instant::now(),
            head_started_ms: AtomicU64::new(IDLE_SENTINEL),
            head_bytes: AtomicUsize::new(0),
        })
    }

    fn record_read(&self, bytes: usize) {
        match self.head_started_ms.load(Ordering::Relaxed) {
            BUSY_SENTINEL => return,
            IDLE_SENTINEL => self.head_started_ms.store(self.elapsed_ms(), Ordering::Relaxed),
            _started_ms => {}
        }
        self.head_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn begin_request(&self) -> ActiveRequestGuard<'_> {
        self.head_started_ms.store(BUSY_SENTINEL, Ordering::Relaxed);
        self.head_bytes.store(0, Ordering::Relaxed);
        ActiveRequestGuard { head_timer: self }
    }

    /// Returns whether a head has been arriving for at least this time.
    pub(crate) fn is_overdue(&self, timeout: Duration) -> bool {
        let began = self.head_started_ms.load(Ordering::Relaxed);
        began < BUSY_SENTINEL && self.elapsed_ms().saturating_sub(began) >= millis(timeout)
    }

    /// Returns whether there is no request in progress, and no byte of the next one has arrived.
    pub(crate) fn is_idle(&self) -> bool {
        self.head_started_ms.load(Ordering::Relaxed) == IDLE_SENTINEL
    }

    fn elapsed_ms(&self) -> u64 {
        millis(self.created_at.elapsed())
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(BUSY_SENTINEL - 1)
}

impl Drop for ActiveRequestGuard<'_> {
    fn drop(&mut self) {
        self.head_timer.head_started_ms.store(IDLE_SENTINEL, Ordering::Relaxed);
    }
}

/// A stream that reports reads and writes to the clocks, reserves the memory for long heads, and escapes the targets of its requests.
pub(super) struct TimedStream<S> {
    /// Bytes that were already read from the stream and escaped. They are returned first.
    read_ahead: Bytes,
    stream: S,
    escaper: RequestTargetEscaper,
    head_timer: Arc<RequestHeadTimer>,
    head_memory: Arc<HeadMemory>,
    send_timer: Arc<SendTimer>,
}

impl<S> TimedStream<S> {
    /// `read_ahead` has the bytes that were already read, from the beginning of a request.
    pub(super) fn new(
        read_ahead: Bytes,
        stream: S,
        head_timer: Arc<RequestHeadTimer>,
        head_memory: Arc<HeadMemory>,
        send_timer: Arc<SendTimer>,
    ) -> TimedStream<S> {
        let mut escaper = RequestTargetEscaper::default();
        let read_ahead = escaper.escape_next(&read_ahead).map_or(read_ahead, Bytes::from);
        TimedStream { read_ahead, stream, escaper, head_timer, head_memory, send_timer }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // The library only reads again before a request begins if its head is incomplete.
        self.head_memory.reserve_rest(self.head_timer.head_bytes.load(Ordering::Relaxed)).map_err(io::Error::other)?;
        if !self.read_ahead.is_empty() {
            let length = self.read_ahead.len().min(buf.remaining());
            buf.put_slice(&self.read_ahead.split_to(length));
            self.head_timer.record_read(length);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        if polled.is_ready() && buf.filled().len() > before {
            if let Some(escaped) = self.escaper.escape_next(&buf.filled()[before..]) {
                // Takes the raw bytes back. The recursive call returns the escaped ones, which may not all fit into `buf`.
                buf.set_filled(before);
                self.read_ahead = escaped.into();
                return self.poll_read(cx, buf);
            }
            self.head_timer.record_read(buf.filled().len() - before);
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.send_timer.record_write(&polled);
        polled
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.send_timer.record_write(&polled);
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes after it has written all its data.
        self.send_timer.record_flush();
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_send_timeout_expires_only_while_the_client_is_not_reading() {
        let clock = SendTimer::new();
        clock.record_write(&Poll::Ready(Ok(9_000)));
        assert!(!clock.is_overdue(Duration::ZERO), "it was read at once");
        clock.record_write(&Poll::Pending);
        assert!(clock.is_overdue(Duration::ZERO) && !clock.is_overdue(Duration::from_secs(60)));
        clock.record_write(&Poll::Ready(Ok(9_000)));
        assert!(!clock.is_overdue(Duration::ZERO), "9 KB read are good for eight seconds");
        clock.record_write(&Poll::Pending);
        clock.record_flush();
        assert!(!clock.is_overdue(Duration::ZERO));
    }

    #[test]
    fn the_head_timeout_expires_only_for_an_incomplete_request_head() {
        let clock = RequestHeadTimer::new();
        assert!(!clock.is_overdue(Duration::ZERO), "idle");
        clock.record_read(1);
        assert!(clock.is_overdue(Duration::ZERO));
        assert!(!clock.is_overdue(Duration::from_secs(60)));
        let answering = clock.begin_request();
        clock.record_read(1);
        assert!(!clock.is_overdue(Duration::ZERO), "a request is being answered");
        drop(answering);
        assert!(!clock.is_overdue(Duration::ZERO), "idle again");
    }
}
