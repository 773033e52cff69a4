//! Sends an HTTP request to a service outside the cluster. Each request uses a new connection, because there is about one a minute.
//!
//! Redirects are not followed. This module does not depend on the content.

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use hyper::{Method, Response, Uri};
use hyper_util::rt::TokioIo;
use konsul_net::{RequestForm, WebProxy, connect_to_url};
use konsul_replication::tls::{self, ServerTrust};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;

/// An outgoing request.
#[derive(Debug)]
pub struct Request {
    /// The method, such as `GET`.
    pub method: &'static str,
    /// An `http` or `https` URL.
    pub url: String,
    /// Headers in addition to `Host`.
    pub headers: Vec<(String, String)>,
    /// The body, which may be empty.
    pub body: Bytes,
}

impl Request {
    /// Returns a `GET` request. It has a `User-Agent`, because firewalls such as AWS WAF block requests without one.
    pub fn get(url: &str) -> Request {
        let user_agent = ("User-Agent".to_owned(), concat!("konsuld/", env!("CARGO_PKG_VERSION")).to_owned());
        Request { method: "GET", url: url.to_owned(), headers: vec![user_agent], body: Bytes::new() }
    }
}

/// The response.
#[derive(Debug)]
pub struct Reply {
    /// The status code. Error codes are not handled here.
    pub status: u16,
    /// The complete body.
    pub body: Bytes,
}

/// There was no valid response.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The URL is invalid.
    #[error("{url:?} is not an http or https address")]
    InvalidUrl {
        /// The URL.
        url: String,
    },
    /// No server answers there, or its certificate has another name.
    #[error("connect to {host}")]
    Connect {
        /// The host in the URL.
        host: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The server has accepted the connection, but has not completed its response.
    #[error("{url} did not answer within {limit:?}")]
    Timeout {
        /// The URL.
        url: String,
        /// The time that it had.
        limit: Duration,
    },
    /// The connection failed.
    #[error("send a request to {url}")]
    Send {
        /// The URL.
        url: String,
        /// The cause.
        #[source]
        source: hyper::Error,
    },
    /// A header is invalid.
    #[error("make a request to {url}")]
    InvalidHeader {
        /// The URL.
        url: String,
        /// The cause.
        #[source]
        source: hyper::http::Error,
    },
    /// The response is incomplete or too long.
    #[error("read the response from {url}")]
    ReadResponse {
        /// The URL.
        url: String,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// The time for the connection and for the response, if the caller has a limit of its own.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(120);

/// Sends a request without a web proxy, and reads the complete response, whose body may have at most `bytes_max` bytes.
pub async fn send(request: Request, trust: ServerTrust, bytes_max: usize) -> Result<Reply, FetchError> {
    send_via(&WebProxy::default(), request, trust, bytes_max, DIRECT_TIMEOUT).await
}

/// Like [`send`]. The connection and the response have `limit` each, after the name was looked up.
pub async fn send_via(
    proxy: &WebProxy,
    request: Request,
    trust: ServerTrust,
    bytes_max: usize,
    limit: Duration,
) -> Result<Reply, FetchError> {
    let url = request.url.clone();
    let invalid_url = || FetchError::InvalidUrl { url: url.clone() };
    let uri: Uri = url.parse().map_err(|_no_uri| invalid_url())?;
    let host = uri.host().ok_or_else(invalid_url)?;
    let is_encrypted = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        Some(_) | None => return Err(invalid_url()),
    };
    let connect_error = |source| FetchError::Connect { host: host.to_owned(), source };
    let (stream, form) = connect_to_url(&uri, proxy, limit).await.map_err(connect_error)?;
    let reply = async {
        if is_encrypted {
            let server_name = host.trim_start_matches('[').trim_end_matches(']');
            let stream =
                tls::connect_to_server(server_name, stream, trust, b"http/1.1").await.map_err(connect_error)?;
            send_over_stream(stream, &form, request, bytes_max).await
        } else {
            send_over_stream(stream, &form, request, bytes_max).await
        }
    };
    timeout(limit, reply).await.map_err(|_elapsed| FetchError::Timeout { url: url.clone(), limit })?
}

async fn send_over_stream<S>(
    stream: S,
    form: &RequestForm,
    request: Request,
    bytes_max: usize,
) -> Result<Reply, FetchError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let url = request.url;
    let mut message = hyper::Request::builder().method(request.method).uri(&url);
    for (name, value) in &request.headers {
        message = message.header(name, value);
    }
    let message = message.body(Full::new(request.body)).and_then(|message| form.apply(message));
    let message = message.map_err(|source| FetchError::InvalidHeader { url: url.clone(), source })?;
    let read = |reply: Response<Incoming>| async move {
        let status = reply.status().as_u16();
        let body = Limited::new(reply.into_body(), bytes_max).collect().await;
        body.map(|body| Reply { status, body: body.to_bytes() })
    };
    match exchange(&http1::Builder::new(), stream, message, read).await {
        Ok(reply) => reply.map_err(|source| FetchError::ReadResponse { url, source }),
        Err(source) => Err(FetchError::Send { url, source }),
    }
}

/// Sends a request over a new connection, and returns the result of `read`, which receives the response.
pub async fn exchange<S, R>(
    client: &http1::Builder,
    stream: S,
    mut request: hyper::Request<Full<Bytes>>,
    read: impl FnOnce(Response<Incoming>) -> R,
) -> Result<R::Output, hyper::Error>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    R: Future,
{
    // The HTTP library omits the length of an empty body, which some servers require for these methods.
    if matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH) && request.body().is_end_stream() {
        request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }
    let stream = WriteBeforeReadStream { stream, has_written: false, read_waker: None };
    let (mut sender, connection) = client.handshake(TokioIo::new(stream)).await?;
    let reply = async { Ok(read(sender.send_request(request).await?).await) };
    // The connection is polled here and dropped with this future, so no task is left behind.
    let mut reply = pin!(reply);
    let mut connection = pin!(connection);
    tokio::select! {
        reply = &mut reply => reply,
        // The connection ends first if the server closes it right after the response. The received response is still available
        // then.
        _ended = &mut connection => reply.await,
    }
}

/// A stream that returns no data before the first write. Some status ports respond as soon as a client connects, and the HTTP library
/// rejects a response that it reads before it has sent the request.
struct WriteBeforeReadStream<S> {
    stream: S,
    has_written: bool,
    /// The task that waits to read.
    read_waker: Option<Waker>,
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteBeforeReadStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.has_written {
            self.read_waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Pin::new(&mut self.stream).poll_read(context, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteBeforeReadStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        self.has_written = true;
        if let Some(reader) = self.read_waker.take() {
            reader.wake();
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// Returns the request that a server receives which has responded before the client began.
    async fn request_seen_by_server(method: &str, body: &'static str) -> String {
        let (stream, mut server) = tokio::io::duplex(4096);
        server.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.unwrap();
        let request = hyper::Request::builder().method(method).body(Full::from(body)).unwrap();
        let status = exchange(&http1::Builder::new(), stream, request, |reply| async move { reply.status() }).await;
        assert_eq!(status.unwrap(), 200);
        let mut sent = String::new();
        server.read_to_string(&mut sent).await.unwrap();
        sent
    }

    #[tokio::test]
    async fn a_server_may_respond_before_it_reads_the_request() {
        assert_eq!(request_seen_by_server("GET", "").await, "GET / HTTP/1.1\r\n\r\n");
    }

    #[tokio::test]
    async fn a_method_with_a_body_sends_content_length_even_for_an_empty_body() {
        for (method, body) in [("POST", ""), ("PUT", ""), ("PATCH", ""), ("POST", "ab")] {
            let expected = format!("{method} / HTTP/1.1\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            assert_eq!(request_seen_by_server(method, body).await, expected);
        }
    }
}
