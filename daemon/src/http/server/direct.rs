//! Serves reads that may wait, and small writes of keys, without the HTTP library.
//!
//! Thousands of clients may wait for one key, and one write wakes them all. For each connection, the library keeps a read buffer of 8 KiB
//! and a state machine, which have to be loaded into the CPU caches again for every response. So a connection is served here while it only
//! sends reads that may wait for a change, and writes to the same paths that arrive in one piece. While it waits, it consists of a socket
//! and a small future, without a buffer. On the first other request, the connection moves to the library, together with the bytes that were
//! already read, and stays there.
//!
//! Health checks are served in the same way, by a separate thread (`probe_thread`).
//!
//! This module only accepts requests that cannot be misinterpreted: the first read contains the whole request, which has HTTP/1.1, `GET` or
//! `PUT`, a supported path, and no headers about the connection. The pipeline produces the responses, as for all requests. This module does
//! not depend on keys, consistency or rate limits.

use super::abandoned::watch_write;
use super::direct_stream::{DirectStream, SendTimeout};
use super::{AllowedRequests, Server, half_close};
use crate::http::protocol::body::Body;
use crate::http::protocol::client::Client;
use crate::http::protocol::pace::PaceMeter;
use crate::http::server::admission::ConnectionActivity;

use crate::http::server::probe_thread::is_probe;
use crate::http::{pipeline, router};
use bytes::{Buf as _, Bytes, BytesMut};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, Uri};
use std::future::poll_fn;
use std::io::{self, ErrorKind, Write as _};
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::SystemTime;
use tokio::sync::mpsc::Receiver;

/// The most headers of one request. Requests with more go to the library.
const HEADERS_MAX: usize = 32;
/// While a request is being answered, up to this much of the following requests is read. The rest stays in the kernel.
const READ_AHEAD_BYTES_MAX: usize = 8 * 1024;
/// A body up to this size is copied behind its head, so that both are sent in one piece.
const SINGLE_WRITE_BODY_BYTES_MAX: usize = 16 * 1024;
/// The largest body of a request. It does not count in the memory for request bodies.
const BODY_BYTES_MAX: usize = 4 * 1024;
/// An agent sends this while its request waits, to show that it is alive. HTTP allows an empty line between two requests.
const HEARTBEAT_LINE: &[u8] = b"\r\n";
/// The response to it: the request still waits.
const PROCESSING_RESPONSE: &[u8] = b"HTTP/1.1 102 Processing\r\n\r\n";
/// The usual size of a response's head.
const RESPONSE_HEAD_CAPACITY: usize = 320;

impl AllowedRequests {
    /// Returns whether requests for this path are served here. Of all requests, these are reads that may wait for a change, and small writes.
    fn serves_directly(self, path: &str) -> bool {
        match self {
            AllowedRequests::All => router::supports_blocking_query(path),
            AllowedRequests::Probes => is_probe(path),
        }
    }
}

/// A request with one of these headers is not plain.
const UNSUPPORTED_HEADERS: [&str; 6] = ["transfer-encoding", "expect", "upgrade", "te", "trailer", "proxy-connection"];

/// The next step for a connection after it was served here.
pub(super) enum ServeOutcome<W> {
    /// The connection has ended.
    Closed,
    /// The connection is served elsewhere, beginning with these bytes, which were already read.
    HandOff(W, Bytes),
}

/// Serves a connection as long as it only sends requests that are supported here. `before` has the bytes that were already read.
pub(super) async fn serve<W: DirectStream>(
    server: &Server,
    mut stream: W,
    before: Bytes,
    client: &Client,
    activity: &ConnectionActivity,
    served: AllowedRequests,
) -> ServeOutcome<W> {
    let mut unread = BytesMut::from(before);
    let pace = PaceMeter::default();
    loop {
        // Each round waits for bytes, skips heartbeats, takes one request from `unread`, and answers it.
        if unread.is_empty() {
            activity.mark_idle();
            tokio::select! {
                ready = stream.readable() => if ready.is_err() { return ServeOutcome::Closed },
                // The library handles the shutdown of connections.
                () = server.stop.cancelled() => return ServeOutcome::HandOff(stream, Bytes::new()),
            }
            match stream.read_available(&mut unread) {
                Ok(0) => return ServeOutcome::Closed,
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Err(_) => return ServeOutcome::Closed,
            }
        }
        while unread.starts_with(HEARTBEAT_LINE) {
            unread.advance(HEARTBEAT_LINE.len());
        }
        if unread.is_empty() {
            unread = BytesMut::new();
            continue;
        }
        let Some((mut parts, head_bytes, body_bytes)) = parse_supported_request(&unread, served) else {
            return ServeOutcome::HandOff(stream, unread.freeze());
        };
        // A write whose client has given up goes to the library, whose handler refuses it.
        if parts.method == Method::PUT && stream.has_request_waited() && stream.has_input_ended() {
            return ServeOutcome::HandOff(stream, unread.freeze());
        }
        unread.advance(head_bytes);
        let body = unread.split_to(body_bytes).freeze();
        if unread.is_empty() {
            // An idle watcher holds no read buffer.
            unread = BytesMut::new();
        }
        if !activity.try_begin_request() {
            return ServeOutcome::Closed;
        }
        pace.mark_request(&parts.method, &mut parts.headers);
        let answered = await_response(server, &mut stream, client, &parts, body, &mut unread).await;
        let Some(response) = answered else { return ServeOutcome::Closed };
        pace.record_response(&parts.method);
        drop(parts);
        let is_last = server.stop.is_cancelled();
        if let Err(error) = send(server, &mut stream, response, is_last).await {
            tracing::debug!(%client, %error, "connection ended");
            return ServeOutcome::Closed;
        }
        activity.mark_responded();
        if is_last {
            return ServeOutcome::Closed;
        }
    }
}

/// Returns the response, or `None` if the client has disconnected or the connection is cut. While a `GET` waits, further bytes are read
/// into `unread`, to notice a closed connection and to answer the heartbeats of an agent.
async fn await_response(
    server: &Server,
    stream: &mut impl DirectStream,
    client: &Client,
    parts: &Parts,
    body: Bytes,
    unread: &mut BytesMut,
) -> Option<Response<Body>> {
    let reply = pipeline::handle_buffered(server.node(), &server.metrics, client, parts, body);
    tokio::pin!(reply);
    if parts.method == Method::PUT {
        let watched = watch_write(|| stream.has_input_ended(), reply);
        // On the heap, so that the future of an idle watcher stays small.
        return Box::pin(server.force_close.run_until_cancelled(watched)).await;
    }
    let mut client_may_send = true;
    loop {
        tokio::select! {
            // The response is polled first, because most are ready at once.
            biased;
            response = &mut reply => return Some(response),
            ready = stream.readable(), if client_may_send && unread.len() < READ_AHEAD_BYTES_MAX => {
                let received = ready.and_then(|()| stream.read_available(unread));
                match received {
                    Ok(0) if half_close::is_blocking_query(&parts.uri) => return Some(Box::pin(half_close::respond_after_close(reply)).await),
                    Ok(0) => client_may_send = false,
                    Ok(_) => {
                        // Anything but the heartbeat of an agent stays in `unread` as the next request.
                        let Some(host) = client.agent() else { continue };
                        if unread != HEARTBEAT_LINE {
                            continue;
                        }
                        *unread = BytesMut::new();
                        host.has_new_heartbeat.store(true, Ordering::Relaxed);
                        // The response may be due now, for example because this server has no leader.
                        if let Poll::Ready(response) = poll_fn(|cx| Poll::Ready(reply.as_mut().poll(cx))).await {
                            return Some(response);
                        }
                        let mut timeout = SendTimeout::new(server.host().limits.current().transfer_timeout);
                        stream.write_all(PROCESSING_RESPONSE, &mut timeout).await.ok()?;
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(_) => return None,
                }
            }
            () = server.force_close.cancelled() => return None,
        }
    }
}

/// Parses the first request if it is supported here. Also returns the lengths of its head and body.
fn parse_supported_request(bytes: &[u8], served: AllowedRequests) -> Option<(Parts, usize, usize)> {
    let mut header_slots = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut header_slots);
    let head_bytes = match request.parse(bytes) {
        Ok(httparse::Status::Complete(length)) => length,
        // The library handles incomplete and invalid requests, with its usual responses.
        Ok(httparse::Status::Partial) | Err(_) => return None,
    };
    let path = request.path.filter(|path| served.serves_directly(path))?;
    let method = match request.method {
        Some("GET") => Method::GET,
        Some("PUT") if served == AllowedRequests::All => Method::PUT,
        Some(_) | None => return None,
    };
    if request.version != Some(1) {
        return None;
    }
    let mut headers = HeaderMap::with_capacity(request.headers.len());
    let mut body_bytes = None;
    for header in request.headers.iter() {
        if is_unsupported_header(header) {
            return None;
        }
        if header.name.eq_ignore_ascii_case("content-length") {
            let is_repeated = body_bytes.is_some();
            if method != Method::PUT || is_repeated {
                return None;
            }
            body_bytes = Some(body_length(header.value)?);
        }
        let name = HeaderName::from_bytes(header.name.as_bytes()).ok()?;
        headers.append(name, HeaderValue::from_bytes(header.value).ok()?);
    }
    let body_bytes = body_bytes.unwrap_or(0);
    // The library waits for the rest of a body.
    if bytes.len() - head_bytes < body_bytes {
        return None;
    }
    let (mut parts, ()) = Request::new(()).into_parts();
    parts.method = method;
    parts.uri = path.parse::<Uri>().ok()?;
    parts.headers = headers;
    Some((parts, head_bytes, body_bytes))
}

/// Returns whether a request with this header has to go to the library.
fn is_unsupported_header(header: &httparse::Header<'_>) -> bool {
    if header.name.eq_ignore_ascii_case("connection") {
        return !header.value.eq_ignore_ascii_case(b"keep-alive");
    }
    UNSUPPORTED_HEADERS.iter().any(|name| header.name.eq_ignore_ascii_case(name))
}

/// Returns the length of a small body. Signs and spaces are left to the library.
fn body_length(text: &[u8]) -> Option<usize> {
    let digits = std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok().filter(|length| *length <= BODY_BYTES_MAX)
}

/// Sends the response. The client may read slowly, within the time limit.
async fn send(
    server: &Server,
    stream: &mut impl DirectStream,
    response: Response<Body>,
    is_last: bool,
) -> io::Result<()> {
    let mut out = encode_head(&response, is_last)?;
    let body = response.into_body();
    let mut timeout = SendTimeout::new(server.host().limits.current().transfer_timeout);
    let sent = match body {
        Body::Full(body) | Body::FullUnbudgeted(body) if body.len() <= SINGLE_WRITE_BODY_BYTES_MAX => {
            out.extend_from_slice(&body);
            stream.write_all(&out, &mut timeout).await
        }
        Body::Full(body) | Body::FullUnbudgeted(body) => {
            stream.write_all(&out, &mut timeout).await?;
            drop(out);
            stream.write_all(&body, &mut timeout).await
        }
        // On the heap, because few responses are so large.
        Body::Stream(pieces) => Box::pin(send_chunked(server, stream, out, pieces, &mut timeout)).await,
    };
    if let Err(error) = &sent
        && error.kind() == ErrorKind::TimedOut
    {
        server.refusal_metrics().slow_reader.inc();
    }
    sent
}

/// Returns the head of a response, with space behind it for a small body. `is_last`: the connection is closed after the response.
pub(super) fn encode_head(response: &Response<Body>, is_last: bool) -> io::Result<Vec<u8>> {
    let body_length = match response.body() {
        Body::Full(body) | Body::FullUnbudgeted(body) => Some(body.len()),
        Body::Stream(_) => None,
    };
    let capacity = match body_length {
        Some(length) if length <= SINGLE_WRITE_BODY_BYTES_MAX => RESPONSE_HEAD_CAPACITY + length,
        Some(_) | None => RESPONSE_HEAD_CAPACITY,
    };
    let mut out = Vec::with_capacity(capacity);
    let status = response.status();
    write!(out, "HTTP/1.1 {} {}\r\n", status.as_str(), status.canonical_reason().unwrap_or(""))?;
    for (name, value) in response.headers() {
        write_title_case(&mut out, name.as_str());
        out.extend_from_slice(b": ");
        out.extend_from_slice(value.as_bytes());
        out.extend_from_slice(b"\r\n");
    }
    if is_last {
        out.extend_from_slice(b"Connection: close\r\n");
    }
    match body_length {
        Some(length) => write!(out, "Content-Length: {length}\r\n")?,
        None => out.extend_from_slice(b"Transfer-Encoding: chunked\r\n"),
    }
    write!(out, "Date: {}\r\n\r\n", httpdate::HttpDate::from(SystemTime::now()))?;
    Ok(out)
}

/// Writes the head in `out`, then each piece as a chunk. If the last chunk is missing, the client knows that the response was truncated.
async fn send_chunked(
    server: &Server,
    stream: &mut impl DirectStream,
    mut out: Vec<u8>,
    mut pieces: Receiver<io::Result<Bytes>>,
    timeout: &mut SendTimeout,
) -> io::Result<()> {
    let sending = async {
        while let Some(piece) = pieces.recv().await {
            let piece = piece?;
            // An empty chunk would mark the end of the response.
            if piece.is_empty() {
                continue;
            }
            write!(out, "{:x}\r\n", piece.len())?;
            stream.write_all(&out, timeout).await?;
            stream.write_all(&piece, timeout).await?;
            // The line break that ends this chunk is sent with the size of the next one.
            out.clear();
            out.extend_from_slice(b"\r\n");
        }
        out.extend_from_slice(b"0\r\n\r\n");
        stream.write_all(&out, timeout).await
    };
    tokio::select! {
        sent = sending => sent,
        () = server.force_close.cancelled() => Err(io::Error::other("the node is stopping")),
    }
}

/// Writes a header name in Consul's spelling, because some clients compare it case-sensitively.
fn write_title_case(out: &mut Vec<u8>, name: &str) {
    let mut begins_word = true;
    for byte in name.bytes() {
        out.push(if begins_word { byte.to_ascii_uppercase() } else { byte });
        begins_word = byte == b'-';
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_direct(request: &str) -> Option<(String, usize)> {
        let found = parse_supported_request(request.as_bytes(), AllowedRequests::All);
        found.map(|(parts, head, body)| (format!("{} {}", parts.method, parts.uri), head + body))
    }

    #[test]
    fn only_plain_key_requests_take_the_direct_path() {
        let read = "GET /v1/kv/a?index=7 HTTP/1.1\r\nHost: x\r\nConnection: Keep-Alive\r\n\r\n";
        assert_eq!(parse_direct(read), Some(("GET /v1/kv/a?index=7".to_owned(), read.len())));
        let ahead = format!("{read}GET /v1/kv/b HTTP/1.1\r\n\r\n");
        assert_eq!(parse_direct(&ahead), Some(("GET /v1/kv/a?index=7".to_owned(), read.len())), "one at a time");
        let write = "PUT /v1/kv/a?cas=7 HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc";
        assert_eq!(parse_direct(write), Some(("PUT /v1/kv/a?cas=7".to_owned(), write.len())));
        assert_eq!(parse_direct(&format!("{write}GET /")), Some(("PUT /v1/kv/a?cas=7".to_owned(), write.len())));
        let others = [
            "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 3\r\n\r\nab",
            "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: +3\r\n\r\nabc",
            "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 3\r\nContent-Length: 3\r\n\r\nabc",
            "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\nabc",
            "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 3\r\nExpect: 100-continue\r\n\r\nabc",
            "DELETE /v1/kv/a HTTP/1.1\r\n\r\n",
            "GET /v1/kv/a HTTP/1.0\r\n\r\n",
            "GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n",
            "GET /v1/kv HTTP/1.1\r\n\r\n",
            "GET /v1/status/leader HTTP/1.1\r\n\r\n",
            "GET http://x/v1/kv/a HTTP/1.1\r\n\r\n",
            "GET /v1/kv/a HTTP/1.1\r\nConnection: close\r\n\r\n",
            "GET /v1/kv/a HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n",
            "GET /v1/kv/a HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc",
            "GET /v1/kv/a HTTP/1.1\r\nTRANSFER-ENCODING: chunked\r\n\r\n0\r\n\r\n",
            "GET /v1/kv/a HTTP/1.1\r\nExpect: 100-continue\r\n\r\n",
            "GET /v1/kv/a HTTP/1.1\r\n folded: x\r\n\r\n",
            "GET /v1/kv/a b HTTP/1.1\r\n\r\n",
            "\u{16}\u{3}\u{1}",
        ];
        for other in others {
            assert_eq!(parse_direct(other), None, "{other:?}");
        }
        let many: String = (0..=HEADERS_MAX).map(|n| format!("x-{n}: y\r\n")).collect();
        assert_eq!(parse_direct(&format!("GET /v1/kv/a HTTP/1.1\r\n{many}\r\n")), None);
    }

    #[test]
    fn health_checks_and_metrics_have_a_thread_of_their_own() {
        let table = [
            ("/health/live", true),
            ("/health/ready?pretty", true),
            ("/metrics", true),
            ("/health/livelier", false),
            ("/v1/kv/health/live", false),
        ];
        for (path, expected) in table {
            let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n");
            assert_eq!(
                parse_supported_request(request.as_bytes(), AllowedRequests::Probes).is_some(),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn headers_are_spelled_as_consul_does() {
        let mut out = Vec::new();
        write_title_case(&mut out, "x-consul-index");
        assert_eq!(out, b"X-Consul-Index");
    }
}
