//! HTTP/1.1 with one request at a time per connection, and as little work as possible.
//!
//! A load generator shares its processors with the servers that it measures, so a request costs one write, one read and no allocation. This
//! module knows neither the keys and values nor the measurement.

use super::data::OperationFailure;
use crate::client::{bearer, connection::Stream, server::ServerAddress};
use std::{borrow::Cow, io, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time,
};

/// More headers than any server of this API sends.
const HEADERS_MAX: usize = 48;
const BUFFER_BYTES: usize = 8 * 1024;

/// An open connection.
pub(crate) struct HttpConnection {
    stream: Stream,
    /// Bytes read from the server, of which the first `filled_bytes` are valid.
    read_buffer: Vec<u8>,
    filled_bytes: usize,
    /// The joined chunks of a chunked body.
    chunked_body: Vec<u8>,
    timeout: Duration,
    /// Whether another request may be sent. It is false between a request and the end of its reply, whose bytes would otherwise be read as
    /// the next reply.
    pub(crate) is_reusable: bool,
}

/// A complete reply.
pub(crate) struct Reply<'a> {
    pub(crate) status: u16,
    /// `X-Consul-Index`.
    pub(crate) index: Option<u64>,
    pub(crate) body: &'a [u8],
}

/// The parsed head of a reply.
struct ResponseHead {
    status: u16,
    index: Option<u64>,
    size_bytes: usize,
    body_length: BodyLength,
    closes_connection: bool,
}

#[derive(Clone, Copy)]
enum BodyLength {
    Bytes(usize),
    Chunked,
}

/// Returns a request that writes.
pub(crate) fn put_request(path: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("PUT {path} HTTP/1.1\r\nHost: konsul\r\nContent-Length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// Returns the request with the configured token, if there is one.
fn with_token(request: &[u8]) -> Cow<'_, [u8]> {
    let Ok(Some(token)) = bearer::token() else { return Cow::Borrowed(request) };
    let first = request.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    let (line, rest) = request.split_at(first);
    Cow::Owned([line, b"X-Consul-Token: ", token.as_bytes(), b"\r\n", rest].concat())
}

impl HttpConnection {
    pub(crate) async fn connect(server: &ServerAddress, timeout: Duration) -> Result<Self, OperationFailure> {
        let stream = server.connect(timeout).await.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => OperationFailure::Timeout,
            _ => OperationFailure::Connect,
        })?;
        let read_buffer = vec![0; BUFFER_BYTES];
        Ok(Self { stream, read_buffer, filled_bytes: 0, chunked_body: Vec::new(), timeout, is_reusable: true })
    }

    /// Sends a request. Its reply must be received before the next request is sent.
    pub(crate) async fn send(&mut self, request: &[u8]) -> Result<(), OperationFailure> {
        self.filled_bytes = 0;
        self.is_reusable = false;
        let request = with_token(request);
        match time::timeout(self.timeout, self.stream.write_all(&request)).await {
            Err(_) => Err(OperationFailure::Timeout),
            Ok(Err(_)) => Err(OperationFailure::ConnectionClosed),
            Ok(Ok(())) => Ok(()),
        }
    }

    /// Receives the reply to the last request. `extra` is added to the timeout.
    pub(crate) async fn receive(&mut self, extra: Duration) -> Result<Reply<'_>, OperationFailure> {
        let timeout = self.timeout + extra;
        let head = time::timeout(timeout, self.read_reply()).await.map_err(|_| OperationFailure::Timeout)??;
        self.is_reusable = !head.closes_connection;
        let body = match head.body_length {
            BodyLength::Bytes(bytes) => &self.read_buffer[head.size_bytes..head.size_bytes + bytes],
            BodyLength::Chunked => &self.chunked_body,
        };
        Ok(Reply { status: head.status, index: head.index, body })
    }

    async fn read_reply(&mut self) -> Result<ResponseHead, OperationFailure> {
        let head = loop {
            if let Some(head) = self.parse_head()? {
                break head;
            }
            self.fill_buffer().await?;
        };
        match head.body_length {
            BodyLength::Bytes(bytes) => {
                while self.filled_bytes < head.size_bytes + bytes {
                    self.fill_buffer().await?;
                }
            }
            BodyLength::Chunked => self.join_chunks(head.size_bytes).await?,
        }
        Ok(head)
    }

    async fn fill_buffer(&mut self) -> Result<(), OperationFailure> {
        if self.filled_bytes == self.read_buffer.len() {
            self.read_buffer.resize(self.read_buffer.len() * 2, 0);
        }
        match self.stream.read(&mut self.read_buffer[self.filled_bytes..]).await {
            Ok(0) => Err(OperationFailure::ConnectionClosed),
            Ok(n) => {
                self.filled_bytes += n;
                Ok(())
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => Ok(()),
            Err(_) => Err(OperationFailure::ConnectionClosed),
        }
    }

    /// Parses the head of the response in the buffer. Returns `None` if it is not complete yet.
    fn parse_head(&self) -> Result<Option<ResponseHead>, OperationFailure> {
        if self.filled_bytes == 0 {
            return Ok(None);
        }
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        let size_bytes = match response.parse(&self.read_buffer[..self.filled_bytes]) {
            Ok(httparse::Status::Complete(size_bytes)) => size_bytes,
            Ok(httparse::Status::Partial) => return Ok(None),
            Err(_) => return Err(OperationFailure::InvalidHttp),
        };
        let status = response.code.ok_or(OperationFailure::InvalidHttp)?;
        let mut head = ResponseHead {
            status,
            index: None,
            size_bytes,
            body_length: BodyLength::Bytes(0),
            closes_connection: false,
        };
        let mut has_length = status == 204 || status == 304;
        for header in response.headers.iter() {
            if header.name.eq_ignore_ascii_case("content-length") {
                head.body_length = BodyLength::Bytes(parse_number(header.value).ok_or(OperationFailure::InvalidHttp)?);
                has_length = true;
            } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
                head.body_length = BodyLength::Chunked;
                has_length = true;
            } else if header.name.eq_ignore_ascii_case("x-consul-index") {
                head.index = parse_number(header.value);
            } else if header.name.eq_ignore_ascii_case("connection") {
                head.closes_connection = header.value.eq_ignore_ascii_case(b"close");
            }
        }
        if has_length { Ok(Some(head)) } else { Err(OperationFailure::InvalidHttp) }
    }

    /// Reads a chunked body that begins at the offset `from` of the buffer, and joins its chunks in `chunked_body`.
    async fn join_chunks(&mut self, from: usize) -> Result<(), OperationFailure> {
        self.chunked_body.clear();
        let mut at = from;
        loop {
            let (size_line_bytes, size) = match httparse::parse_chunk_size(&self.read_buffer[at..self.filled_bytes]) {
                Ok(httparse::Status::Complete((size_line_bytes, size))) => {
                    (size_line_bytes, usize::try_from(size).map_err(|_| OperationFailure::InvalidHttp)?)
                }
                Ok(httparse::Status::Partial) => {
                    self.fill_buffer().await?;
                    continue;
                }
                Err(_) => return Err(OperationFailure::InvalidHttp),
            };
            let start = at + size_line_bytes;
            let end = start + size;
            // The chunk and its line end. This API sends no trailers, so the last line end is the end of the reply.
            while self.filled_bytes < end + 2 {
                self.fill_buffer().await?;
            }
            self.chunked_body.extend_from_slice(&self.read_buffer[start..end]);
            at = end + 2;
            if size == 0 {
                return Ok(());
            }
        }
    }
}

fn parse_number<T: std::str::FromStr>(value: &[u8]) -> Option<T> {
    std::str::from_utf8(value).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{HttpConnection, OperationFailure};
    use crate::client::server::ServerAddress;
    use std::time::Duration;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    /// Parses a reply whose bytes arrive in pieces of `step`.
    async fn parse_in_chunks(
        bytes: &'static [u8],
        step: usize,
    ) -> Result<(u16, Option<u64>, Vec<u8>), OperationFailure> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let port = listener.local_addr().expect("address").port();
        #[expect(clippy::disallowed_methods, reason = "joined at the end of the function")]
        let peer = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("accept");
            stream.set_nodelay(true).expect("nodelay");
            let mut request = [0; 3];
            stream.read_exact(&mut request).await.expect("request");
            for piece in bytes.chunks(step) {
                stream.write_all(piece).await.expect("reply");
                tokio::task::yield_now().await;
            }
        });
        let server = ServerAddress::Tcp { host: "127.0.0.1".to_owned(), port, tls: false };
        let mut wire = HttpConnection::connect(&server, Duration::from_secs(10)).await.expect("connect");
        wire.send(b"ask").await.expect("send");
        let reply = wire.receive(Duration::ZERO).await.map(|r| (r.status, r.index, r.body.to_vec()));
        peer.await.expect("peer");
        reply
    }

    #[tokio::test]
    async fn replies_are_parsed_with_any_framing_and_read_size() {
        let plain = b"HTTP/1.1 200 OK\r\nX-Consul-Index: 7\r\nContent-Length: 4\r\n\r\ntrue";
        let chunked = b"HTTP/1.1 200 OK\r\nX-Consul-Index: 7\r\nTransfer-Encoding: chunked\r\n\r\n3\r\ntru\r\n1\r\ne\r\n0\r\n\r\n";
        for step in [1, 7, 1000] {
            assert_eq!(parse_in_chunks(plain, step).await, Ok((200, Some(7), b"true".to_vec())));
            assert_eq!(parse_in_chunks(chunked, step).await, Ok((200, Some(7), b"true".to_vec())));
        }
    }

    #[tokio::test]
    async fn truncated_or_malformed_replies_are_failures() {
        let cut = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntr";
        assert_eq!(parse_in_chunks(cut, 100).await, Err(OperationFailure::ConnectionClosed));
        assert_eq!(parse_in_chunks(b"SSH-2.0-x\r\n\r\n", 100).await, Err(OperationFailure::InvalidHttp));
        assert_eq!(parse_in_chunks(b"HTTP/1.1 200 OK\r\n\r\n", 100).await, Err(OperationFailure::InvalidHttp));
    }
}
