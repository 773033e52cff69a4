//! Checks the gRPC health service (`grpc.health.v1`), and sends HTTP/2 pings. The two messages of the service have one field each,
//! so they are encoded by hand.

use super::connect::Dialer;
use super::socket::open;
use super::{CheckResult, ProbeResult, critical_or_exhausted};
use crate::checks::definition::TlsVerification;
use crate::checks::target::Address;
use bytes::{BufMut, Bytes, BytesMut};
use hyper::header::{CONTENT_TYPE, HeaderMap, TE};
use hyper::{Method, Request};
use std::io;

/// The value `SERVING` of `HealthCheckResponse.ServingStatus`, and the names of all values.
const STATUS_SERVING: u8 = 1;
const STATUS_NAMES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];
/// Maximum size of a response. A valid one has a few bytes.
const RESPONSE_BYTES_MAX: usize = 4096;
/// The Protobuf tag of `HealthCheckRequest.service`: field 1, with a length before its content.
const SERVICE_FIELD_TAG: u8 = 0x0a;

/// Queries the health of `service`; an empty name stands for the whole server.
pub(super) async fn probe(
    address: &str,
    service: &str,
    tls: Option<&TlsVerification>,
    dialer: &Dialer<'_>,
) -> ProbeResult {
    let target = if service.is_empty() { address.to_owned() } else { format!("{address}/{service}") };
    match query_health(address, service, tls, dialer).await {
        Ok(STATUS_SERVING) => Ok(CheckResult::passing(format!("gRPC check {target}: success"))),
        Ok(status) => {
            let name = STATUS_NAMES.get(usize::from(status)).unwrap_or(&"UNKNOWN");
            Ok(CheckResult::critical(format!("gRPC {target} serving status: {name}")))
        }
        Err(error) => critical_or_exhausted(&error, format!("gRPC check {target}: {error}")),
    }
}

/// Passes if the server answers an HTTP/2 ping.
pub(super) async fn probe_h2_ping(address: &str, tls: Option<&TlsVerification>, dialer: &Dialer<'_>) -> ProbeResult {
    match send_ping(address, tls, dialer).await {
        Ok(()) => Ok(CheckResult::passing(format!("HTTP2 ping {address}: success"))),
        Err(error) => critical_or_exhausted(&error, format!("HTTP2 ping {address}: {error}")),
    }
}

async fn send_ping(address: &str, tls: Option<&TlsVerification>, dialer: &Dialer<'_>) -> io::Result<()> {
    let stream = open(&Address::parse(address).map_err(io::Error::other)?, tls, dialer, b"h2").await?;
    let (_sender, mut connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;
    let mut ping = connection.ping_pong().ok_or_else(|| io::Error::other("no ping is possible"))?;
    // The connection has to be polled as well, because it sends the ping and reads the response.
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        response = ping.ping(h2::Ping::opaque()) => response.map(drop).map_err(io::Error::other),
        ended = &mut connection => match ended {
            Ok(()) => Err(io::Error::other("the server ended the connection")),
            Err(error) => Err(io::Error::other(error)),
        },
    }
}

/// Connects over HTTP/2, and returns the serving status of `service`.
async fn query_health(
    address: &str,
    service: &str,
    tls: Option<&TlsVerification>,
    dialer: &Dialer<'_>,
) -> io::Result<u8> {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let stream = open(&Address::parse(address).map_err(io::Error::other)?, tls, dialer, b"h2").await?;
    let (sender, connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;
    let request = Request::builder()
        .method(Method::POST)
        .uri(format!("{scheme}://{address}/grpc.health.v1.Health/Check"))
        .header(CONTENT_TYPE, "application/grpc")
        .header(TE, "trailers")
        .body(())
        .map_err(io::Error::other)?;
    // The connection is polled here and dropped with this future, so no task is left behind.
    let mut call = std::pin::pin!(call_health_service(sender, request, service));
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        status = &mut call => status,
        _ended = &mut connection => call.await,
    }
}

/// Sends the request for `service`, and returns the serving status in the response.
async fn call_health_service(
    sender: h2::client::SendRequest<Bytes>,
    request: Request<()>,
    service: &str,
) -> io::Result<u8> {
    let mut sender = sender.ready().await.map_err(io::Error::other)?;
    let (response, mut request_body) = sender.send_request(request, false).map_err(io::Error::other)?;
    request_body.send_data(encode_request(service), true).map_err(io::Error::other)?;
    let (head, mut body) = response.await.map_err(io::Error::other)?.into_parts();
    check_grpc_status(&head.headers)?;
    let mut reply = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(io::Error::other)?;
        if reply.len() + data.len() > RESPONSE_BYTES_MAX {
            return Err(io::Error::other("the response is too long for a health service"));
        }
        body.flow_control().release_capacity(data.len()).map_err(io::Error::other)?;
        reply.extend_from_slice(&data);
    }
    if let Some(trailers) = body.trailers().await.map_err(io::Error::other)? {
        check_grpc_status(&trailers)?;
    }
    decode_serving_status(&reply)
}

/// Encodes a `HealthCheckRequest` in a gRPC frame: no compression, the length, then field 1 if it is not empty.
fn encode_request(service: &str) -> Bytes {
    let mut fields = BytesMut::new();
    if !service.is_empty() {
        fields.put_u8(SERVICE_FIELD_TAG);
        put_varint(&mut fields, service.len());
        fields.put_slice(service.as_bytes());
    }
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(fields.len()).unwrap_or(u32::MAX));
    frame.put_slice(&fields);
    frame.freeze()
}

/// Writes a Protobuf varint: seven bits in each byte, the lowest first. The high bit means that another byte follows.
fn put_varint(out: &mut BytesMut, mut number: usize) {
    while number > 0x7f {
        out.put_u8(0x80 | (number & 0x7f).to_le_bytes()[0]);
        number >>= 7;
    }
    out.put_u8(number.to_le_bytes()[0]);
}

/// Returns the gRPC error in the headers or trailers, if there is one.
fn check_grpc_status(headers: &HeaderMap) -> io::Result<()> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => Err(io::Error::other(format!("code {code}: {}", text("grpc-message").unwrap_or("no message")))),
    }
}

/// Reads field 1 of `HealthCheckResponse`. A status of 0 is omitted from the message.
fn decode_serving_status(frame: &[u8]) -> io::Result<u8> {
    match frame {
        [0, _, _, _, _] => Ok(0),
        [0, _, _, _, _, 0x08, status, ..] => Ok(*status),
        _other => Err(io::Error::other("the response is not that of a gRPC health service")),
    }
}
