//! Checks TCP connections and UDP datagrams.

use super::connect::Dialer;
use super::{CheckResult, ProbeResult, critical_or_exhausted};
use crate::checks::definition::TlsVerification;
use crate::checks::target::Address;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

/// Passes if the server accepts the connection and, with `tls`, completes the handshake.
pub(super) async fn probe_tcp(address: &str, tls: Option<&TlsVerification>, dialer: &Dialer<'_>) -> ProbeResult {
    let exchange = async { open(&Address::parse(address).map_err(io::Error::other)?, tls, dialer, b"").await };
    match exchange.await {
        Ok(_connection) => Ok(CheckResult::passing(format!("TCP connect {address}: Success"))),
        Err(error) => critical_or_exhausted(&error, format!("connect to {address}: {error}")),
    }
}

/// A connection to a server, with or without TLS.
pub(super) type Connection = Either<TcpStream, TlsStream<TcpStream>>;

/// Connects to the server at this address. With `tls`, this includes the handshake, which selects this protocol.
pub(super) async fn open(
    address: &Address,
    tls: Option<&TlsVerification>,
    dialer: &Dialer<'_>,
    protocol: &'static [u8],
) -> io::Result<Connection> {
    let stream = dialer.connect(address).await?;
    let Some(tls) = tls else { return Ok(Either::Left(stream)) };
    let name = if tls.server_name.is_empty() { address.name() } else { &tls.server_name };
    dialer.tls.connect(name, stream, tls.skip_verify, protocol).await.map(Either::Right)
}

/// Passes if the server answers at one of its addresses, or does not refuse the datagram within `timeout`: most servers ignore an empty
/// datagram.
pub(super) async fn probe_udp(address: &str, dialer: &Dialer<'_>, timeout: Duration) -> ProbeResult {
    let end = Instant::now() + timeout;
    let exchange = async {
        let parsed = Address::parse(address).map_err(io::Error::other)?;
        let mut first_error = None;
        for target in dialer.resolve(&parsed).await? {
            match timeout_at(end, send_datagram(target)).await {
                Ok(Err(error)) => {
                    first_error.get_or_insert(error);
                }
                Ok(Ok(())) | Err(_) => return Ok(()),
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => Ok(()),
        }
    };
    match exchange.await {
        Ok(()) => Ok(CheckResult::passing(format!("UDP connect {address}: Success"))),
        Err(error) => critical_or_exhausted(&error, format!("send to {address}: {error}")),
    }
}

/// Sends an empty datagram, and waits for a response.
async fn send_datagram(target: SocketAddr) -> io::Result<()> {
    // A socket can only send to addresses of its own family.
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
    socket.connect(target).await?;
    socket.send(&[]).await?;
    socket.recv(&mut [0; 1]).await.map(drop)
}
