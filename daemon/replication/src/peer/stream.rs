//! A TCP connection before any message: encrypted, or explicitly not. The kernel detects dead peers.

use super::frame::{Frame, FrameBuffer, FrameError};
use super::protocol::HANDSHAKE_BYTES_MAX;
use crate::tls::{self, AcceptedConnection, CertIdentity, JoinerCertificate, PeerTls, TlsCredentials};
use rustix::net::sockopt;
use rustls::{CommonState, ProtocolVersion};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsStream;

const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(5);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_PROBES: u32 = 3;

/// How connections between nodes are protected.
#[derive(Debug, Clone)]
pub enum Transport {
    /// Encrypted. Certificates identify both sides.
    Tls(PeerTls),
    /// Encrypted with nodes that support it, unencrypted with others. For the time in which a cluster changes from one to the other.
    OptionalTls(PeerTls),
    /// Unencrypted. Every client of the port is trusted, so this is for trusted networks only.
    Plain,
}

/// The encryption of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encryption {
    Tls13,
    Tls12,
    /// No encryption.
    Plain,
}

impl Encryption {
    /// Returns the name used in logs and in the status.
    pub fn as_str(self) -> &'static str {
        match self {
            Encryption::Tls13 => "TLS 1.3",
            Encryption::Tls12 => "TLS 1.2",
            Encryption::Plain => "none",
        }
    }

    fn from_tls_state(connection: &CommonState) -> Encryption {
        match connection.protocol_version() {
            Some(ProtocolVersion::TLSv1_2) => Encryption::Tls12,
            // rustls supports these two versions only.
            Some(_) | None => Encryption::Tls13,
        }
    }
}

/// An accepted connection.
#[derive(Debug)]
pub(super) enum IncomingConnection {
    /// A member, or a client without encryption that claims to be one.
    Peer(FramedConnection),
    /// A node with a certificate of a CA that the cluster has replaced.
    FormerMember(FramedConnection),
    /// A host that wants to join.
    Joiner(FramedConnection, Joiner),
    /// An agent.
    Agent(Box<AgentConnection>),
}

/// The connection of a host that wants to join.
#[derive(Debug, Clone)]
pub struct Joiner {
    pub address: SocketAddr,
    /// A proof is valid only for the exporter of this connection.
    pub tls_exporter: [u8; 32],
    pub certificate: JoinerCertificate,
}

/// A connection of an agent, which uses the HTTP API over it.
#[derive(Debug)]
pub struct AgentConnection {
    pub stream: tokio_rustls::server::TlsStream<TcpStream>,
    pub address: SocketAddr,
    /// The name that the host claims. It is proven if the cluster knows the key under this name.
    pub name: String,
    /// SHA-256 of the public key that the host holds (of its `SubjectPublicKeyInfo`).
    pub spki_sha256: [u8; 32],
}

impl Transport {
    /// Returns the TLS configuration; `None` if connections are not encrypted.
    pub fn tls(&self) -> Option<&PeerTls> {
        match self {
            Transport::Tls(tls) | Transport::OptionalTls(tls) => Some(tls),
            Transport::Plain => None,
        }
    }

    /// Accepts a connection on the server's side. The functions decide about clients that are no members, as in [`PeerTls::accept`].
    pub(super) async fn accept(
        &self,
        stream: TcpStream,
        takes_joiner: impl FnOnce() -> Result<(), &'static str>,
        takes_agent: impl FnOnce() -> Result<Handle, &'static str>,
    ) -> io::Result<IncomingConnection> {
        let address = stream.peer_addr()?;
        let tls = match self {
            Transport::Tls(tls) => tls,
            Transport::OptionalTls(tls) if begins_with_tls(&stream).await? => tls,
            Transport::OptionalTls(_) | Transport::Plain => {
                return Ok(IncomingConnection::Peer(FramedConnection::plain(stream, address)));
            }
        };
        Ok(match tls.accept(stream, takes_joiner, takes_agent).await? {
            AcceptedConnection::Peer { stream, identity } => {
                let encryption = Encryption::from_tls_state(stream.get_ref().1);
                let stream = MaybeTlsStream::Tls(Box::new(TlsStream::Server(stream)));
                IncomingConnection::Peer(FramedConnection::new(stream, address, encryption, Some(identity)))
            }
            AcceptedConnection::FormerMember { stream } => {
                let encryption = Encryption::from_tls_state(stream.get_ref().1);
                let stream = MaybeTlsStream::Tls(Box::new(TlsStream::Server(stream)));
                IncomingConnection::FormerMember(FramedConnection::new(stream, address, encryption, None))
            }
            AcceptedConnection::Joiner { stream, channel_binding, certificate } => {
                let encryption = Encryption::from_tls_state(stream.get_ref().1);
                let stream = MaybeTlsStream::Tls(Box::new(TlsStream::Server(stream)));
                let joiner = Joiner { address, tls_exporter: channel_binding, certificate };
                IncomingConnection::Joiner(FramedConnection::new(stream, address, encryption, None), joiner)
            }
            AcceptedConnection::Agent { stream, name, spki_sha256 } => {
                IncomingConnection::Agent(Box::new(AgentConnection { stream, address, name, spki_sha256 }))
            }
        })
    }

    /// Secures a connection on the client's side.
    pub(super) async fn connect(
        &self,
        address: SocketAddr,
        stream: TcpStream,
    ) -> Result<FramedConnection, TlsConnectError> {
        let tls = match self {
            Transport::Plain => return Ok(FramedConnection::plain(stream, address)),
            Transport::Tls(tls) | Transport::OptionalTls(tls) => tls,
        };
        match tls.connect(address.ip(), stream).await {
            Ok((stream, certified)) => {
                let encryption = Encryption::from_tls_state(stream.get_ref().1);
                let stream = MaybeTlsStream::Tls(Box::new(TlsStream::Client(stream)));
                Ok(FramedConnection::new(stream, address, encryption, Some(certified)))
            }
            Err(source) if matches!(self, Transport::OptionalTls(_)) && speaks_no_tls(&source) => {
                Err(TlsConnectError::SpeaksNoTls(source))
            }
            Err(source) => Err(TlsConnectError::Failed(source)),
        }
    }
}

/// The reason why a connection was not secured.
#[derive(Debug)]
pub(super) enum TlsConnectError {
    Failed(io::Error),
    /// The peer answered like one that does not use TLS, and this node may connect to it without encryption.
    SpeaksNoTls(io::Error),
}

/// Returns whether the error is that of a peer without encryption. Such a peer reads our first bytes as the length of a frame that is
/// too long, and disconnects. A peer with TLS that refuses this node sends a TLS alert; then an unencrypted attempt is pointless.
fn speaks_no_tls(error: &io::Error) -> bool {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => true,
        _ => matches!(
            error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()),
            Some(rustls::Error::InvalidMessage(_))
        ),
    }
}

/// Returns whether the client begins with TLS. Three bytes decide: a TLS record begins with 22, 3 and 1 to 4. The first
/// unencrypted frame is shorter than 64 KiB, so its third byte is 0.
async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    const PEEK_INTERVAL: Duration = Duration::from_millis(2);
    let mut first = [0; 3];
    loop {
        match stream.peek(&mut first).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            3 => return Ok(first[0] == 22 && first[1] == 3 && first[2] != 0),
            // `peek` does not wait for more bytes. The time limit of the handshake bounds a client that sends byte by byte.
            _ => tokio::time::sleep(PEEK_INTERVAL).await,
        }
    }
}

/// Secures the connection of a client that wants to join. It is encrypted, and `trust` decides how the server is verified.
pub(super) async fn connect_to_join(
    address: SocketAddr,
    stream: TcpStream,
    trust: &tls::JoinTrust,
    files: Option<&TlsCredentials>,
) -> io::Result<(FramedConnection, [u8; 32])> {
    let joined = tls::connect_to_join(address.ip(), stream, trust, files).await?;
    let encryption = Encryption::from_tls_state(joined.stream.get_ref().1);
    let stream = MaybeTlsStream::Tls(Box::new(TlsStream::Client(joined.stream)));
    Ok((FramedConnection::new(stream, address, encryption, joined.server_identity), joined.channel_binding))
}

/// Disables Nagle's algorithm, and sets the timeouts for a peer that acknowledges no data within `silence_max`, and for one that
/// disappears while the connection is idle.
pub(super) fn set_socket_options(stream: &TcpStream, silence_max: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE_TIME)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    let silence_ms = u32::try_from(silence_max.as_millis()).map_err(io::Error::other)?;
    sockopt::set_tcp_user_timeout(stream, silence_ms)?;
    Ok(())
}

/// A connection that carries frames.
#[derive(Debug)]
pub(super) struct FramedConnection {
    stream: MaybeTlsStream,
    frame_buffer: FrameBuffer,
    pub(super) address: SocketAddr,
    pub(super) encryption: Encryption,
    /// Identity in the peer's certificate; `None` for unencrypted connections and for clients that want to join.
    pub(super) cert_identity: Option<CertIdentity>,
}

impl FramedConnection {
    fn new(
        stream: MaybeTlsStream,
        address: SocketAddr,
        encryption: Encryption,
        cert_identity: Option<CertIdentity>,
    ) -> FramedConnection {
        FramedConnection {
            stream,
            frame_buffer: FrameBuffer::new(HANDSHAKE_BYTES_MAX),
            address,
            encryption,
            cert_identity,
        }
    }

    pub(super) fn plain(stream: TcpStream, address: SocketAddr) -> FramedConnection {
        FramedConnection::new(MaybeTlsStream::Plain(stream), address, Encryption::Plain, None)
    }

    pub(super) fn set_frame_bytes_max(&mut self, bytes_max: usize) {
        self.frame_buffer.set_frame_bytes_max(bytes_max);
    }

    /// Returns the next frame. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Frame, FrameError> {
        self.frame_buffer.next(&mut self.stream).await
    }

    /// Writes whole frames. Not cancel safe: after a half-written frame the connection cannot be used.
    pub(super) async fn send(&mut self, frames: &[u8]) -> io::Result<()> {
        self.stream.write_all(frames).await?;
        self.stream.flush().await
    }

    /// Closes the connection in order, so that a TCP reset does not destroy the last message.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        self.stream.shutdown().await
    }

    /// Splits the connection, to read and write at the same time.
    pub(super) fn split(self) -> (FrameReader, WriteHalf<MaybeTlsStream>) {
        let (read_half, write) = tokio::io::split(self.stream);
        (FrameReader { read_half, frame_buffer: self.frame_buffer }, write)
    }
}

/// The half of a connection that reads frames.
#[derive(Debug)]
pub(super) struct FrameReader {
    read_half: ReadHalf<MaybeTlsStream>,
    frame_buffer: FrameBuffer,
}

impl FrameReader {
    /// Returns the next frame. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Frame, FrameError> {
        self.frame_buffer.next(&mut self.read_half).await
    }
}

/// A TCP stream with or without TLS.
#[derive(Debug)]
pub(super) enum MaybeTlsStream {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_read(cx, buf),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_write(cx, buf),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_flush(cx),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            MaybeTlsStream::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            MaybeTlsStream::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
