//! A small blocking HTTP/1.1 client that distinguishes requests that were not sent, not answered, or interrupted.

use super::wait::retry_on_eintr;
use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A client with one persistent connection to one node. Like an operator, it repeats a request without a token on the admin socket if the node asks for that.
pub(crate) struct Http {
    address: SocketAddr,
    timeout: Duration,
    stream: Option<BufReader<TcpStream>>,
    uses_sudo: bool,
}

/// A response.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

/// The reason why there is no response.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// There was no connection, so the request was certainly not performed.
    NotSent(io::Error),
    /// The connection was closed before the first byte of the response.
    Unanswered(io::Error),
    /// The connection was closed in the middle of the response, or the response did not arrive in time.
    Broken(io::Error),
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RequestError::NotSent(e) => write!(f, "not sent: {e}"),
            RequestError::Unanswered(e) => write!(f, "closed before an answer: {e}"),
            RequestError::Broken(e) => write!(f, "broken off: {e}"),
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.status, self.text())
    }
}

impl Reply {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns whether the response is 200 with the body `true`, which means that a write is committed.
    pub(crate) fn is_true(&self) -> bool {
        self.status == 200 && self.body == b"true"
    }

    pub(crate) fn json<T: serde::de::DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e} in {self}"))
    }
}

impl Http {
    pub(crate) fn new(address: SocketAddr) -> Http {
        Http::with_timeout(address, TIMEOUT)
    }

    pub(crate) fn with_timeout(address: SocketAddr, timeout: Duration) -> Http {
        Http { address, timeout, stream: None, uses_sudo: true }
    }

    /// Returns a client that never uses the admin socket.
    pub(crate) fn without_sudo(self) -> Http {
        Http { uses_sudo: false, ..self }
    }

    pub(crate) fn get(&mut self, path: &str) -> Result<Reply, RequestError> {
        self.request("GET", path, b"")
    }

    /// Writes a key. `query` may contain `cas=N`.
    pub(crate) fn put(&mut self, key: &str, query: &str, value: &[u8]) -> Result<Reply, RequestError> {
        self.request("PUT", &format!("/v1/kv/{key}?{query}"), value)
    }

    pub(crate) fn request(&mut self, method: &str, path: &str, body: &[u8]) -> Result<Reply, RequestError> {
        self.request_with(method, path, "", body)
    }

    /// Sends a request. `more` contains additional header lines, each with its line end.
    pub(crate) fn request_with(
        &mut self,
        method: &str,
        path: &str,
        more: &str,
        body: &[u8],
    ) -> Result<Reply, RequestError> {
        let reply = self.request_on_port(method, path, more, body)?;
        if self.uses_sudo
            && !more.contains("X-Consul-Token")
            && reply.status == 403
            && let Some(socket) = advised_admin_socket(&reply.text())
        {
            return self.request_on_socket(Path::new(socket), method, path, more, body);
        }
        Ok(reply)
    }

    /// Sends a request on a new connection to this Unix socket.
    pub(super) fn request_on_socket(
        &self,
        socket: &Path,
        method: &str,
        path: &str,
        more: &str,
        body: &[u8],
    ) -> Result<Reply, RequestError> {
        let mut stream = UnixStream::connect(socket).map_err(RequestError::NotSent)?;
        stream.set_read_timeout(Some(self.timeout)).map_err(RequestError::NotSent)?;
        stream.write_all(&self.message(method, path, more, body)).map_err(RequestError::Unanswered)?;
        read_reply(&mut BufReader::new(stream)).map_err(RequestError::Broken)
    }

    fn message(&self, method: &str, path: &str, more: &str, body: &[u8]) -> Vec<u8> {
        let host = if more.starts_with("Host:") { String::new() } else { format!("Host: {}\r\n", self.address) };
        let head = format!("{method} {path} HTTP/1.1\r\n{host}{more}Content-Length: {}\r\n\r\n", body.len());
        [head.as_bytes(), body].concat()
    }

    fn request_on_port(&mut self, method: &str, path: &str, more: &str, body: &[u8]) -> Result<Reply, RequestError> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.connect().map_err(RequestError::NotSent)?,
        };
        let message = self.message(method, path, more, body);
        stream.get_mut().write_all(&message).map_err(RequestError::Unanswered)?;
        match retry_on_eintr(|| stream.fill_buf().map(<[u8]>::len)) {
            Ok(0) => return Err(RequestError::Unanswered(io::ErrorKind::UnexpectedEof.into())),
            Ok(_) => {}
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                return Err(RequestError::Broken(io::ErrorKind::TimedOut.into()));
            }
            Err(e) => return Err(RequestError::Unanswered(e)),
        }
        let reply = read_reply(&mut stream).map_err(RequestError::Broken)?;
        if !reply.header("connection").is_some_and(|value| value.eq_ignore_ascii_case("close")) {
            self.stream = Some(stream);
        }
        Ok(reply)
    }

    fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        let stream = TcpStream::connect_timeout(&self.address, self.timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(self.timeout))?;
        stream.set_write_timeout(Some(self.timeout))?;
        Ok(BufReader::new(stream))
    }
}

/// Returns the socket that the refusal of an administrative request names.
pub(crate) fn advised_admin_socket(refusal: &str) -> Option<&str> {
    let (_, advice) = refusal.split_once("only administrators of a node may do this")?;
    Some(advice.split_once("--server unix://")?.1.split_once('`')?.0)
}

fn line(from: &mut impl BufRead) -> io::Result<String> {
    let mut text = String::new();
    if from.read_line(&mut text)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(text.trim_end().to_owned())
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}

fn read_reply(from: &mut impl BufRead) -> io::Result<Reply> {
    let first = line(from)?;
    let status = first.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or_else(|| malformed(&first))?;
    let mut reply = Reply { status, headers: Vec::new(), body: Vec::new() };
    loop {
        let text = line(from)?;
        if text.is_empty() {
            break;
        }
        let (name, value) = text.split_once(':').ok_or_else(|| malformed(&text))?;
        reply.headers.push((name.to_owned(), value.trim().to_owned()));
    }
    if reply.header("transfer-encoding").is_some() {
        reply.body = read_chunks(from)?;
    } else if let Some(length) = reply.header("content-length") {
        let length = length.parse().map_err(|_| malformed(length))?;
        reply.body.resize(length, 0);
        from.read_exact(&mut reply.body)?;
    }
    Ok(reply)
}

fn read_chunks(from: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let size = line(from)?;
        let size = u64::from_str_radix(&size, 16).map_err(|_| malformed(&size))?;
        from.take(size).read_to_end(&mut body)?;
        line(from)?;
        if size == 0 {
            return Ok(body);
        }
    }
}
