//! A client that sends exactly the given bytes: raw paths, chunked bodies, any method.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The address of the server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Address(pub(crate) SocketAddr);

/// A request to send.
#[derive(Debug, Default)]
pub(crate) struct Request {
    pub(crate) method: String,
    pub(crate) path: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Option<Vec<u8>>,
    /// Whether the request announces that it is the last one on its connection.
    pub(crate) close: bool,
}

/// The response to a request.
#[derive(Debug, Default)]
pub(crate) struct RawResponse {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

/// Longer than the wait of any recorded query.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

impl RawResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(n, _)| n.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }
}

/// Sends one GET request.
pub(crate) fn get(address: Address, path: &str) -> io::Result<RawResponse> {
    send(address, &Request { method: "GET".to_owned(), path: path.to_owned(), ..Request::default() })
}

/// Sends one request on a new connection.
pub(crate) fn send(address: Address, request: &Request) -> io::Result<RawResponse> {
    let mut stream = TcpStream::connect(address.0)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut head = format!("{} {} HTTP/1.1\r\nHost: {}\r\nAccept: */*\r\n", request.method, request.path, address.0);
    for (name, value) in &request.headers {
        head += &format!("{name}: {value}\r\n");
    }
    let chunked = request.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("Transfer-Encoding"));
    let carries = matches!(request.method.as_str(), "PUT" | "POST" | "DELETE");
    if !chunked && (request.body.is_some() || carries) {
        head += &format!("Content-Length: {}\r\n", request.body.as_ref().map_or(0, Vec::len));
    }
    // Without this header, the server handles plain reads separately.
    if request.close {
        head += "Connection: close\r\n";
    }
    stream.write_all(format!("{head}\r\n").as_bytes())?;
    if let Some(body) = &request.body {
        // A server that rejects the announced length may close the connection before it has read the body.
        let sent = if chunked { send_chunked(&mut stream, body) } else { stream.write_all(body) };
        if let Err(error) = sent {
            let refused = matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset);
            if !refused {
                return Err(error);
            }
        }
    }
    receive(&mut BufReader::new(stream), request.method == "HEAD")
}

fn send_chunked(stream: &mut TcpStream, body: &[u8]) -> io::Result<()> {
    stream.write_all(format!("{:x}\r\n", body.len()).as_bytes())?;
    stream.write_all(body)?;
    stream.write_all(b"\r\n0\r\n\r\n")
}

/// Reads the next response on a connection.
pub(crate) fn receive(from: &mut BufReader<TcpStream>, without_body: bool) -> io::Result<RawResponse> {
    let mut response = RawResponse::default();
    let first = line(from)?;
    let status = first.split(' ').nth(1).and_then(|status| status.parse().ok());
    response.status = status.ok_or_else(|| io::Error::other(format!("no status in {first:?}")))?;
    loop {
        let line = line(from)?;
        let Some((name, value)) = line.split_once(':') else {
            break;
        };
        response.headers.push((name.to_owned(), value.trim().to_owned()));
    }
    if without_body {
        return Ok(response);
    }
    let length = response.header("Content-Length").and_then(|length| length.parse().ok());
    if response.header("Transfer-Encoding").is_some() {
        response.body = chunks(from)?;
    } else if let Some(length) = length {
        response.body = vec![0; length];
        from.read_exact(&mut response.body)?;
    } else {
        from.read_to_end(&mut response.body)?;
    }
    Ok(response)
}

fn chunks(from: &mut BufReader<TcpStream>) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let size = usize::from_str_radix(&line(from)?, 16).map_err(io::Error::other)?;
        let mut chunk = vec![0; size];
        from.read_exact(&mut chunk)?;
        body.extend(chunk);
        line(from)?;
        if size == 0 {
            return Ok(body);
        }
    }
}

fn line(from: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut line = String::new();
    if from.read_line(&mut line)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(line.trim_end().to_owned())
}
