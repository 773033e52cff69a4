//! HTTP/1.1 over one connection, on which the response can still be read after the server has stopped reading the request.
//!
//! A server that rejects a request may answer and close the connection while the body is being sent. Then writing fails, although the
//! response with the reason has arrived. So this stream discards bytes that can no longer be written, and reports the failure only if no
//! response follows.

use anyhow::{Context as _, bail};
use hyper::{
    Uri,
    body::Body,
    client::conn::http1::{SendRequest, handshake},
};
use hyper_util::rt::TokioIo;
use konsul_net::{RequestForm, WebProxy, connect_to_url};
use rustls::{ClientConfig, pki_types::ServerName};
use std::{
    error::Error,
    io::{self, ErrorKind},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::JoinSet,
};
use tokio_rustls::TlsConnector;

/// A connection over TCP, TLS, or a Unix socket of this host.
pub(crate) type Stream = Box<dyn AnyStream>;

/// The common traits of these connections.
pub(crate) trait AnyStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> AnyStream for S {}

/// The task that drives a connection. It is aborted when this value is dropped.
pub(crate) type ConnectionTask = JoinSet<()>;

/// Connects to a server that does not belong to the cluster, such as an object store. `within`: the timeout until it accepts. `config` is
/// only called for an `https` address.
pub(crate) async fn connect_external(
    uri: &Uri,
    proxy: &WebProxy,
    within: Duration,
    config: impl FnOnce() -> Result<Arc<ClientConfig>, String>,
) -> anyhow::Result<(Stream, RequestForm)> {
    let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_owned();
    let is_encrypted = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        Some(_) | None => bail!("{uri} is not an http or https address"),
    };
    let (stream, form) = connect_to_url(uri, proxy, within).await.context("connect")?;
    if !is_encrypted {
        return Ok((Box::new(stream), form));
    }
    let config = config().map_err(anyhow::Error::msg)?;
    let name = ServerName::try_from(host).context("a certificate cannot have this name")?;
    Ok((Box::new(TlsConnector::from(config).connect(name, stream).await.context("begin TLS")?), form))
}

/// Begins HTTP on a connection to a server.
pub(crate) async fn start_http<B>(stream: Stream) -> hyper::Result<(SendRequest<B>, ConnectionTask)>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let (sender, connection) = handshake(TokioIo::new(EarlyResponseStream::new(stream))).await?;
    // The error is ignored here, because the request on this connection receives it as well.
    let mut driver = ConnectionTask::new();
    driver.spawn(async move { drop(connection.await) });
    Ok((sender, driver))
}

#[derive(Debug)]
struct EarlyResponseStream<S> {
    stream: S,
    /// The error of the first failed write.
    write_error: Option<io::Error>,
}

impl<S> EarlyResponseStream<S> {
    fn new(stream: S) -> Self {
        Self { stream, write_error: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EarlyResponseStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        let is_over = read.is_err() || buf.filled().len() == before;
        if is_over && let Some(failure) = self.write_error.take() {
            return Poll::Ready(Err(failure));
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EarlyResponseStream<S> {
    /// Writes to the stream. Once the server has closed the connection, it stores that error and discards all further bytes.
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.write_error.is_none() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, buf)) {
                Err(e) if matches!(e.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
                    self.write_error = Some(e);
                }
                written => return Poll::Ready(written),
            }
        }
        // The server has closed the connection, so the bytes count as written.
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.write_error.is_some() { Poll::Ready(Ok(())) } else { Pin::new(&mut self.stream).poll_flush(cx) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.write_error.is_some() { Poll::Ready(Ok(())) } else { Pin::new(&mut self.stream).poll_shutdown(cx) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Join, join};

    /// A stream that refuses all writes, and contains this response.
    struct FailingWriter;

    impl AsyncWrite for FailingWriter {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
            Poll::Ready(Err(ErrorKind::BrokenPipe.into()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Err(ErrorKind::BrokenPipe.into()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Err(ErrorKind::BrokenPipe.into()))
        }
    }

    fn failing_stream(response: &'static [u8]) -> EarlyResponseStream<Join<&'static [u8], FailingWriter>> {
        EarlyResponseStream::new(join(response, FailingWriter))
    }

    #[tokio::test]
    async fn the_response_is_read_before_a_write_failure_is_reported() {
        let mut stream = failing_stream(b"too large");
        stream.write_all(&[0; 100_000]).await.expect("what the server does not take is dropped");
        stream.flush().await.expect("nothing is left to send");
        let mut response = [0; 9];
        stream.read_exact(&mut response).await.expect("the answer");
        assert_eq!(&response, b"too large");
        assert_eq!(stream.read_u8().await.map_err(|e| e.kind()), Err(ErrorKind::BrokenPipe));
    }
}
