//! The connections that `direct` serves, with or without TLS. This module does not depend on HTTP.

use super::abandoned::ClientSocket;
use super::timeouts::BUFFER_SETTLE_TIME;
use bytes::BytesMut;
use futures_util::FutureExt as _;
use konsul_api::number::to_u64;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::os::fd::BorrowedFd;
use std::pin::Pin;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::server::TlsStream;

/// The size of one read. The heads of plain reads are far smaller. A request with a longer one goes to the library.
const READ_CHUNK_BYTES: usize = 2048;

/// A connection that holds no buffer between requests.
pub(super) trait DirectStream: ClientSocket + Send {
    /// Returns when [`DirectStream::read_available`] has a result, which may be that the client has closed its side.
    fn readable(&mut self) -> impl Future<Output = io::Result<()>> + Send;

    /// Appends the bytes that have arrived, without waiting. Returns 0 if the client has closed its side.
    fn read_available(&mut self, unread: &mut BytesMut) -> io::Result<usize>;

    /// Sends all bytes. The client may read slowly, within the time limit.
    fn write_all(&mut self, bytes: &[u8], timeout: &mut SendTimeout) -> impl Future<Output = io::Result<()>> + Send;
}

/// Measures how long a response has been waiting to be read, and how much was read since then. Bytes that the kernel accepts at first do
/// not count as read.
pub(super) struct SendTimeout {
    base_timeout: Duration,
    blocked_since: Option<(Instant, u64)>,
}

impl SendTimeout {
    pub(super) fn new(base_timeout: Duration) -> SendTimeout {
        SendTimeout { base_timeout, blocked_since: None }
    }

    /// Returns the remaining time, which includes one second per KiB that was read.
    fn remaining(&mut self) -> Duration {
        let (since, read) = *self.blocked_since.get_or_insert_with(|| (Instant::now(), 0));
        self.base_timeout.saturating_add(Duration::from_secs(read >> 10)).saturating_sub(since.elapsed())
    }

    fn record_progress(&mut self, bytes: usize) {
        if let Some((since, read)) = &mut self.blocked_since
            && since.elapsed() >= BUFFER_SETTLE_TIME
        {
            *read = read.saturating_add(to_u64(bytes));
        }
    }

    /// Waits for an operation that depends on the client, at most for the remaining time.
    async fn wait<T>(&mut self, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let timed_out = |_| io::Error::new(ErrorKind::TimedOut, "the response was not read in time");
        timeout(self.remaining(), operation).await.map_err(timed_out)?
    }
}

impl DirectStream for TcpStream {
    async fn readable(&mut self) -> io::Result<()> {
        TcpStream::readable(self).await
    }

    fn read_available(&mut self, unread: &mut BytesMut) -> io::Result<usize> {
        unread.reserve(READ_CHUNK_BYTES);
        // Unlike `try_read_buf`, this notices that everything was read, which saves another system call.
        let received = self.read_buf(unread).now_or_never().unwrap_or_else(|| Err(ErrorKind::WouldBlock.into()));
        if unread.is_empty() {
            *unread = BytesMut::new();
        }
        received
    }

    async fn write_all(&mut self, bytes: &[u8], timeout: &mut SendTimeout) -> io::Result<()> {
        let mut rest = bytes;
        while !rest.is_empty() {
            match self.try_write(rest) {
                Ok(written) => {
                    timeout.record_progress(written);
                    rest = &rest[written..];
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => timeout.wait(self.writable()).await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// A connection with TLS. Whether data is available can only be determined by reading.
pub(super) struct TlsConnection {
    stream: TlsStream<TcpStream>,
    read_ahead: Option<BytesMut>,
}

impl TlsConnection {
    pub(super) fn new(stream: TlsStream<TcpStream>) -> TlsConnection {
        TlsConnection { stream, read_ahead: None }
    }

    /// Returns the stream, to be served elsewhere. All data that was read must have been taken before.
    pub(super) fn into_stream(self) -> TlsStream<TcpStream> {
        debug_assert!(self.read_ahead.is_none(), "what was read has to be taken first");
        self.stream
    }
}

impl ClientSocket for TlsConnection {
    fn socket(&self) -> BorrowedFd<'_> {
        self.stream.socket()
    }

    fn has_input_ended(&mut self) -> bool {
        self.stream.has_input_ended()
    }
}

impl DirectStream for TlsConnection {
    /// Reads one chunk and keeps it for `read_available`. An empty chunk means that the client has closed its side.
    async fn readable(&mut self) -> io::Result<()> {
        if self.read_ahead.is_some() {
            return Ok(());
        }
        let stream = &mut self.stream;
        let ahead = &mut self.read_ahead;
        poll_fn(|cx| {
            let mut chunk = [0; READ_CHUNK_BYTES];
            let mut read = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut *stream).poll_read(cx, &mut read))?;
            *ahead = Some(BytesMut::from(read.filled()));
            Poll::Ready(Ok(()))
        })
        .await
    }

    fn read_available(&mut self, unread: &mut BytesMut) -> io::Result<usize> {
        let ahead = self.read_ahead.take().ok_or(ErrorKind::WouldBlock)?;
        let length = ahead.len();
        if unread.is_empty() {
            *unread = ahead;
        } else {
            unread.extend_from_slice(&ahead);
        }
        Ok(length)
    }

    async fn write_all(&mut self, bytes: &[u8], timeout: &mut SendTimeout) -> io::Result<()> {
        let mut rest = bytes;
        while !rest.is_empty() {
            let written = timeout.wait(self.stream.write(rest)).await?;
            timeout.record_progress(written);
            rest = &rest[written..];
        }
        timeout.wait(self.stream.flush()).await
    }
}
