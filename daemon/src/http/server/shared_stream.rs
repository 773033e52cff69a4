//! A connection that the HTTP library serves, shared with the request that is being answered, so that the request can detect whether
//! the client has disconnected. This module does not depend on HTTP.

use crate::http::server::admission::ConnectionActivity;
use bytes::{Buf as _, BytesMut};
use konsul_api::sync::lock;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// The most bytes that are read ahead while the client waits for a response. The rest stays in the kernel.
const READ_AHEAD_BYTES_MAX: usize = 8 * 1024;
/// The size of one read of input that is discarded.
const DISCARD_CHUNK_BYTES: usize = 16 * 1024;
/// The most unwanted input that is read after the last response.
const LINGER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The longest time for which unwanted input is read.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// Reading unwanted input ends when the client has sent nothing for this time.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A handle to the connection. All clones refer to the same one.
pub(crate) struct SharedStream<S> {
    state: Arc<Mutex<StreamState<S>>>,
    activity: Arc<ConnectionActivity>,
}

struct StreamState<S> {
    stream: S,
    /// Bytes that were read while a response was produced. The library reads them first.
    read_ahead: BytesMut,
    /// Whether a part of a response may not have been accepted by the kernel yet.
    is_sending: bool,
}

/// As long as this value exists, a request is in progress.
pub(crate) struct BusyGuard<'a> {
    activity: &'a ConnectionActivity,
}

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.activity.mark_responded();
    }
}

impl<S> Clone for SharedStream<S> {
    fn clone(&self) -> SharedStream<S> {
        SharedStream { state: self.state.clone(), activity: self.activity.clone() }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> SharedStream<S> {
    pub(crate) fn new(stream: S, activity: Arc<ConnectionActivity>) -> SharedStream<S> {
        let state = StreamState { stream, read_ahead: BytesMut::new(), is_sending: false };
        SharedStream { state: Arc::new(Mutex::new(state)), activity }
    }

    /// Marks a request as in progress until the result is dropped. Never returns if the connection is being closed.
    pub(crate) async fn begin_request(&self) -> BusyGuard<'_> {
        if !self.activity.try_begin_request() {
            std::future::pending::<()>().await;
        }
        BusyGuard { activity: &self.activity }
    }

    /// Returns when the client has closed its side, or the whole connection. Must only be called while the library does not read.
    pub(crate) async fn closed(&self) {
        poll_fn(|cx| lock(&self.state).poll_closed(cx)).await;
    }

    /// Reads and discards further input of the client, within limits, until it closes its side. If a socket is closed
    /// with unread input, the kernel resets the connection, and the client may lose the response that was sent before.
    pub(crate) async fn linger(&self) {
        let end = Instant::now() + LINGER_TIMEOUT;
        let mut chunk = vec![0; DISCARD_CHUNK_BYTES];
        let mut left = LINGER_BYTES_MAX;
        while left > 0 {
            let read = poll_fn(|cx| lock(&self.state).poll_read_chunk(cx, &mut chunk));
            match tokio::time::timeout_at(end.min(Instant::now() + LINGER_IDLE_TIMEOUT), read).await {
                Ok(Ok(bytes)) if bytes > 0 => left = left.saturating_sub(bytes),
                Ok(_) | Err(_) => return,
            }
        }
    }
}

impl<S> SharedStream<S> {
    /// Lends the connection to a function that neither consumes its data nor waits.
    pub(crate) fn inspect<T>(&self, inspect: impl FnOnce(&mut S) -> T) -> T {
        inspect(&mut lock(&self.state).stream)
    }

    /// Returns whether a part of a response may still be unsent.
    pub(crate) fn is_sending(&self) -> bool {
        lock(&self.state).is_sending
    }
}

impl<S: AsyncRead + Unpin> StreamState<S> {
    /// Is ready when the client has closed its side or the connection has failed. Keeps the bytes that arrive before that in `read_ahead`.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut chunk = [0; 1024];
        while self.read_ahead.len() < READ_AHEAD_BYTES_MAX {
            match ready!(self.poll_read_chunk(cx, &mut chunk)) {
                Ok(0) | Err(_) => return Poll::Ready(()),
                Ok(bytes) => self.read_ahead.extend_from_slice(&chunk[..bytes]),
            }
        }
        // A client that has sent this much ahead expects responses, so it counts as connected.
        Poll::Pending
    }

    fn poll_read_chunk(&mut self, cx: &mut Context<'_>, chunk: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut read = ReadBuf::new(chunk);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut read))?;
        Poll::Ready(Ok(read.filled().len()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for SharedStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = lock(&self.state);
        if !state.read_ahead.is_empty() {
            let length = state.read_ahead.len().min(buf.remaining());
            buf.put_slice(&state.read_ahead[..length]);
            state.read_ahead.advance(length);
            return Poll::Ready(Ok(()));
        }
        let polled = Pin::new(&mut state.stream).poll_read(cx, buf);
        if polled.is_pending() && !state.is_sending {
            self.activity.mark_idle();
        }
        polled
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for SharedStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = lock(&self.state);
        state.is_sending = true;
        Pin::new(&mut state.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = lock(&self.state);
        state.is_sending = true;
        Pin::new(&mut state.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        lock(&self.state).stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The library flushes after it has written all its data.
        let mut state = lock(&self.state);
        let polled = Pin::new(&mut state.stream).poll_flush(cx);
        state.is_sending = polled.is_pending();
        polled
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(&self.state).stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    #[tokio::test]
    async fn bytes_that_arrive_while_waiting_for_a_disconnect_stay_readable() {
        let (mut client, server) = duplex(64);
        let mut stream = SharedStream::new(server, Arc::default());
        client.write_all(b"next").await.unwrap();
        assert!(tokio::time::timeout(Duration::from_millis(20), stream.closed()).await.is_err(), "it is there");
        client.shutdown().await.unwrap();
        stream.closed().await;
        let mut read = String::new();
        stream.read_to_string(&mut read).await.unwrap();
        assert_eq!(read, "next");
    }

    #[tokio::test]
    async fn unwanted_input_is_read_until_the_client_closes_its_side() {
        let (mut client, server) = duplex(64);
        let stream = SharedStream::new(server, Arc::default());
        let send = async {
            client.write_all(&[0; 1000]).await.unwrap();
            client.shutdown().await.unwrap();
        };
        tokio::join!(send, stream.linger());
    }

    #[tokio::test]
    async fn a_connection_is_idle_when_its_response_is_flushed_and_no_input_is_pending() {
        let (_client, server) = duplex(64);
        let activity = Arc::<ConnectionActivity>::default();
        let mut stream = SharedStream::new(server, activity.clone());
        let look = async |stream: &mut SharedStream<_>| {
            drop(tokio::time::timeout(Duration::from_millis(5), stream.read_u8()).await);
            activity.is_idle()
        };
        assert!(activity.try_begin_request() && !look(&mut stream).await);
        stream.write_all(b"answer").await.unwrap();
        activity.mark_responded();
        assert!(!look(&mut stream).await);
        stream.flush().await.unwrap();
        assert!(look(&mut stream).await);
    }
}
