//! Accepts connections of other nodes, performs the handshake, and then serves the one purpose of each connection.
//!
//! Every task belongs to `serve` and ends with it. Every queue has a bound: connections, requests in progress and their
//! bytes are limited. Beyond that, TCP makes the client wait.

use super::PeerHandler;
use super::codec;
use super::deferred_accept::defer_accept;
use super::enrol::REQUEST_FRAME_BYTES_MAX;
use super::frame::{self, Frame, FrameError};
use super::handshake::{
    HandshakeError, NodeIdStatus, PeerIdentity, SERVER_TCP_TIMEOUT, refuse_former_member, server_handshake,
};
use super::log_throttle::LogThrottle;
use super::protocol::{ConnectionPurpose, FrameKind, HANDSHAKE_TIMEOUT};
use super::served_connections::ServedConnections;
use super::snapshot::{self, ReceiveError};
use super::stream::{
    AgentConnection, FramedConnection, IncomingConnection, Joiner, MaybeTlsStream, Transport, set_socket_options,
};
use crate::clock::slots::{ClientSlot, ClientSlots};
use crate::clock::ticks::next_tick;
use crate::metrics::{GaugeGuard, PeerMetrics};
use crate::telemetry::chain;
use crate::tls::{PeerTls, TrustedByName};
use bytes::Bytes;
use konsul_state::Writer;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

/// Pause after a failed accept, usually for lack of file descriptors, so that other connections can close theirs.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long requests in progress may still be answered after the stop signal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of requests in progress on one forward connection.
const IN_FLIGHT_REQUESTS_MAX: usize = 4096;
/// Total size of these requests, in units of 1 KiB.
const IN_FLIGHT_KIB_MAX: u32 = 64 << 10;
/// Connections without a certificate at a time, so that unknown clients cannot take the slots of members.
const JOIN_CONNECTIONS_MAX: usize = 16;
/// Connections from one address whose handshake is not complete, so that a host that connects and sends nothing cannot keep the members out.
/// A member opens four or five connections at once, and a few members may share an address.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;
/// A new connection takes none of these slots while it is silent for this time. Hosts that share an address often share their processors,
/// too, and then many of them connect long before they send.
const DEFER_ACCEPT_SECONDS: usize = 1;
const HANDSHAKE_LIMIT_MESSAGE: &str = "too many connections from that address whose handshake is not done";
/// Handshakes of agents, in all and from one address. They have slots of their own, because thousands of hosts connect when a
/// server stops, just when the members need new connections. All of these handshakes end well within the second that a host waits.
pub const AGENT_HANDSHAKES_MAX: usize = 512;
const AGENT_HANDSHAKES_PER_ADDRESS_MAX: usize = 128;
/// How often the connected nodes are checked for removed ones.
const REMOVED_NODE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for the request of a node without a certificate: its response needs a log entry and a membership change.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Responses are combined into one write up to this size.
const COALESCED_WRITE_BYTES: usize = 256 << 10;

/// Limits of the peer listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Number of connections at a time. Each peer keeps four or five. Further connections are closed at once.
    pub connections_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { connections_max: 1024 }
    }
}

/// The reason why a connection failed.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error("set socket options")]
    SocketOptions(#[source] io::Error),
    #[error("no handshake within {} s", HANDSHAKE_TIMEOUT.as_secs())]
    HandshakeTimedOut,
    #[error("TLS")]
    Tls(#[source] io::Error),
    #[error("handshake")]
    Handshake(#[source] HandshakeError),
    #[error("receive a request")]
    Receive(#[source] FrameError),
    #[error("send a response")]
    Send(#[source] io::Error),
    #[error("{found:?} on a connection for {purpose:?}")]
    WrongFrameKind { found: FrameKind, purpose: ConnectionPurpose },
    #[error("{found:?} from a client without a certificate, which may only request to join")]
    EnrolFrameExpected { found: FrameKind },
    #[error("node {node_id} was removed from the cluster")]
    NodeRemoved { node_id: u64 },
    #[error("receive a snapshot")]
    ReceiveSnapshot(#[source] ReceiveError),
    #[error("a request's task failed: {0}")]
    RequestTaskFailed(String),
}

impl ConnectionError {
    /// Returns whether the client tried something forbidden, and did not merely disconnect.
    fn is_forbidden_attempt(&self) -> bool {
        match self {
            ConnectionError::Tls(error) => {
                error.get_ref().is_some_and(|inner| inner.downcast_ref::<rustls::Error>().is_some())
            }
            ConnectionError::Handshake(
                HandshakeError::Receive(FrameError::Read(_) | FrameError::Closed) | HandshakeError::Send(_),
            ) => false,
            ConnectionError::Handshake(_) | ConnectionError::EnrolFrameExpected { .. } => true,
            ConnectionError::SocketOptions(_)
            | ConnectionError::HandshakeTimedOut
            | ConnectionError::Receive(_)
            | ConnectionError::Send(_)
            | ConnectionError::WrongFrameKind { .. }
            | ConnectionError::NodeRemoved { .. }
            | ConnectionError::ReceiveSnapshot(_)
            | ConnectionError::RequestTaskFailed(_) => false,
        }
    }
}

/// Serves peers until `stop`. Returns when all its tasks have ended.
pub async fn serve<H: PeerHandler>(
    listener: TcpListener,
    transport: Transport,
    handler: Arc<H>,
    limits: Limits,
    metrics: PeerMetrics,
    stop: CancellationToken,
) {
    defer_accept(&listener, DEFER_ACCEPT_SECONDS);
    let slots = Arc::new(Semaphore::new(limits.connections_max));
    let joiners = Arc::new(Semaphore::new(JOIN_CONNECTIONS_MAX));
    let log_throttle = Arc::new(LogThrottle::default());
    let handshakes = ClientSlots::new(limits.connections_max, HANDSHAKES_PER_ADDRESS_MAX);
    let agents = ClientSlots::new(AGENT_HANDSHAKES_MAX, AGENT_HANDSHAKES_PER_ADDRESS_MAX);
    let served = ServedConnections::default();
    let mut poll = std::pin::pin!(next_tick(REMOVED_NODE_POLL_INTERVAL));
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = listener.accept() => accepted,
            () = &mut poll => {
                poll.set(next_tick(REMOVED_NODE_POLL_INTERVAL));
                disconnect_removed_nodes(handler.as_ref(), &served);
                continue;
            }
            Some(ended) = connections.join_next(), if !connections.is_empty() => {
                if let Err(failed) = ended {
                    error!(error = %failed, "peer connection task failed");
                }
                continue;
            }
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "peer accept failed");
                tokio::select! { () = stop.cancelled() => break, () = sleep(ACCEPT_RETRY_DELAY) => continue }
            }
        };
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else {
            warn!(peer = %address, limit = limits.connections_max, "peer connection refused: too many");
            continue;
        };
        let Some(handshake) = handshakes.try_acquire(address.ip()) else {
            metrics.refused_connections.inc();
            if log_throttle.should_log(address.ip(), HANDSHAKE_LIMIT_MESSAGE, Instant::now()) {
                warn!(peer = %address, error = HANDSHAKE_LIMIT_MESSAGE, "peer connection refused");
            }
            continue;
        };
        let connection = ConnectionServer {
            transport: transport.clone(),
            handler: Arc::clone(&handler),
            metrics: metrics.clone(),
            log_throttle: Arc::clone(&log_throttle),
            joiner_slots: Arc::clone(&joiners),
            agent_handshake_slots: Arc::clone(&agents),
            served_connections: served.clone(),
            stop: stop.clone(),
        };
        connections.spawn(connection.run(stream, address, HeldSlots { connection: Some(slot), handshake }));
    }
    let drained = async { while connections.join_next().await.is_some() {} };
    if timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        info!("requests of peers that still run at the shutdown are cancelled");
        connections.shutdown().await;
    }
}

fn disconnect_removed_nodes<H: PeerHandler>(handler: &H, served: &ServedConnections) {
    let retired = served.connected_node_ids().into_iter().filter(|id| handler.id_status(*id) == NodeIdStatus::Retired);
    retired.for_each(|id| served.close_removed_when_due(id, Instant::now()));
}

/// The state that is needed to serve one connection.
struct ConnectionServer<H> {
    transport: Transport,
    handler: Arc<H>,
    metrics: PeerMetrics,
    log_throttle: Arc<LogThrottle>,
    joiner_slots: Arc<Semaphore>,
    agent_handshake_slots: Arc<ClientSlots<IpAddr>>,
    served_connections: ServedConnections,
    stop: CancellationToken,
}

/// The slots that a connection takes.
struct HeldSlots {
    /// Among all connections; `None`: it is of an agent, and the handler limits those.
    connection: Option<OwnedSemaphorePermit>,
    /// Among the unfinished handshakes.
    handshake: ClientSlot<IpAddr>,
}

/// An accepted client: a peer and its purpose, a node that wants to join, or an agent.
enum AdmittedClient {
    Peer(FramedConnection, ConnectionPurpose, PeerIdentity),
    Joiner(FramedConnection, Joiner, OwnedSemaphorePermit),
    Agent(Box<AgentConnection>),
}

impl<H: PeerHandler> ConnectionServer<H> {
    /// Admits the client. Then it serves a peer until the connection ends, answers a joining node, or passes an agent to the handler.
    async fn run(self, stream: TcpStream, address: SocketAddr, mut slots: HeldSlots) {
        let admitted = tokio::select! {
            () = self.stop.cancelled() => return,
            admitted = timeout(HANDSHAKE_TIMEOUT, self.admit(stream, &mut slots)) => admitted,
        };
        let HeldSlots { connection: _slot, handshake } = slots;
        drop(handshake);
        let (wire, purpose, peer) = match admitted.unwrap_or(Err(ConnectionError::HandshakeTimedOut)) {
            Ok(AdmittedClient::Peer(wire, purpose, peer)) => (wire, purpose, peer),
            Ok(AdmittedClient::Joiner(wire, joiner, _joiner_slot)) => {
                let answered = timeout(JOIN_TIMEOUT, self.serve_enrol_request(wire, joiner));
                if let Err(failed) = answered.await.unwrap_or(Err(ConnectionError::HandshakeTimedOut)) {
                    self.record_refusal(address, &failed);
                }
                return;
            }
            Ok(AdmittedClient::Agent(connection)) => return self.handler.serve_agent(*connection),
            Err(failed) => return self.record_refusal(address, &failed),
        };
        let _counted = GaugeGuard::new(&self.metrics.connections);
        debug!(peer = peer.name, purpose = purpose.as_str(), "peer connected");
        let registration = self.served_connections.register(peer.node_id);
        let served = tokio::select! {
            () = registration.close_signal.cancelled() => Err(ConnectionError::NodeRemoved { node_id: peer.node_id }),
            served = self.serve(wire, purpose, &peer) => served,
        };
        match served {
            Ok(()) | Err(ConnectionError::Receive(FrameError::Closed)) => {
                debug!(peer = peer.name, purpose = purpose.as_str(), "peer disconnected");
            }
            Err(failed) => {
                warn!(peer = peer.name, purpose = purpose.as_str(), error = chain(&failed), "peer connection failed");
            }
        }
    }

    /// Counts a refused connection, and logs it unless the same was logged a moment ago.
    fn record_refusal(&self, address: SocketAddr, failed: &ConnectionError) {
        self.metrics.refused_connections.inc();
        let why = chain(failed);
        if self.log_throttle.should_log(address.ip(), &why, Instant::now()) {
            warn!(peer = %address, error = why, "peer connection refused");
            if failed.is_forbidden_attempt() {
                self.handler.on_rejected(address, &why);
            }
        }
    }

    /// Performs the TLS handshake, and for a peer also the handshake of the peer protocol. The TLS handshake calls back as soon as it knows
    /// the kind of the client: a joining node then takes a slot of its own, and an agent exchanges `slots` for one among the agents.
    async fn admit(&self, stream: TcpStream, slots: &mut HeldSlots) -> Result<AdmittedClient, ConnectionError> {
        set_socket_options(&stream, SERVER_TCP_TIMEOUT).map_err(ConnectionError::SocketOptions)?;
        let from = stream.peer_addr().map_err(ConnectionError::SocketOptions)?.ip();
        let mut joiner_slot = None;
        let takes_joiner = || {
            if !self.handler.may_enrol(from) {
                return Err("too many attempts to join from that address");
            }
            joiner_slot = Arc::clone(&self.joiner_slots).try_acquire_owned().ok();
            if joiner_slot.is_some() { Ok(()) } else { Err("too many simultaneous requests to join") }
        };
        let takes_agent = || {
            let handshake =
                self.agent_handshake_slots.try_acquire(from).ok_or("too many simultaneous handshakes from agents")?;
            *slots = HeldSlots { connection: None, handshake };
            Ok(self.handler.agent_runtime())
        };
        let incoming = self.transport.accept(stream, takes_joiner, takes_agent).await.map_err(ConnectionError::Tls)?;
        let mut wire = match incoming {
            IncomingConnection::Peer(wire) => wire,
            IncomingConnection::FormerMember(mut wire) => {
                let refusal = refuse_former_member(&mut wire, &self.handler.local_identity()).await;
                return Err(ConnectionError::Handshake(refusal));
            }
            IncomingConnection::Joiner(wire, joiner) => {
                return Ok(AdmittedClient::Joiner(
                    wire,
                    joiner,
                    joiner_slot.expect("taken before the handshake went on"),
                ));
            }
            IncomingConnection::Agent(connection) => return Ok(AdmittedClient::Agent(connection)),
        };
        debug_assert!(
            !matches!(self.transport, Transport::Tls(_)) || wire.cert_identity.is_some(),
            "every connection between nodes is mutual TLS, unless the mode says otherwise"
        );
        let greet = |node_id| {
            let mut greeting = self.handler.greeting();
            if let Some(disks) = self.handler.disk_states() {
                disks.fill_greeting(node_id, &mut greeting);
            }
            greeting
        };
        let identity_and_greeting = (&self.handler.local_identity(), greet);
        let trusted = |name: &str| match self.transport.tls().map(PeerTls::trusted_by_name) {
            Some(TrustedByName::All) if self.handler.needs_join_token(name) => TrustedByName::Members,
            trusted => trusted.unwrap_or(TrustedByName::All),
        };
        let admitted =
            server_handshake(&mut wire, identity_and_greeting, trusted, |node_id| self.handler.id_status(node_id))
                .await;
        let (purpose, peer) = admitted.map_err(ConnectionError::Handshake)?;
        if let Some(disks) = self.handler.disk_states() {
            disks.detect_own_rollback(&peer.name, peer.greeting.seen_receiver_disk);
            // Only a leader sends entries.
            if purpose == ConnectionPurpose::Append {
                disks.expect_snapshot_if_behind(peer.greeting.purged_index);
            }
        }
        Ok(AdmittedClient::Peer(wire, purpose, peer))
    }

    /// Answers one request of a host that wants to join, and closes the connection.
    async fn serve_enrol_request(&self, mut wire: FramedConnection, joiner: Joiner) -> Result<(), ConnectionError> {
        wire.set_frame_bytes_max(REQUEST_FRAME_BYTES_MAX);
        let request = tokio::select! {
            () = self.stop.cancelled() => return Ok(()),
            request = timeout(HANDSHAKE_TIMEOUT, wire.next()) => request,
        };
        let request = request.map_err(|_| ConnectionError::HandshakeTimedOut)?.map_err(ConnectionError::Receive)?;
        if request.kind != FrameKind::Enrol {
            return Err(ConnectionError::EnrolFrameExpected { found: request.kind });
        }
        let response = self.handler.handle_enrol(joiner, request.payload).await;
        let mut out = Vec::new();
        put_response(&mut out, request.id, Ok(response));
        wire.send(&out).await.map_err(ConnectionError::Send)?;
        wire.close().await.map_err(ConnectionError::Send)
    }

    async fn serve(
        &self,
        mut wire: FramedConnection,
        purpose: ConnectionPurpose,
        peer: &PeerIdentity,
    ) -> Result<(), ConnectionError> {
        match purpose {
            ConnectionPurpose::Append | ConnectionPurpose::Vote | ConnectionPurpose::Join => {
                self.serve_serially(&mut wire, purpose, peer).await
            }
            ConnectionPurpose::Snapshot => {
                let receive = snapshot::receive(&mut wire, peer, self.handler.as_ref(), &self.metrics);
                tokio::select! {
                    () = self.stop.cancelled() => Ok(()),
                    received = receive => received.map_err(ConnectionError::ReceiveSnapshot),
                }
            }
            ConnectionPurpose::Forward => self.serve_concurrently(wire, peer).await,
        }
    }

    /// Serves one request at a time.
    async fn serve_serially(
        &self,
        wire: &mut FramedConnection,
        purpose: ConnectionPurpose,
        peer: &PeerIdentity,
    ) -> Result<(), ConnectionError> {
        let mut out = Vec::new();
        loop {
            let request = tokio::select! {
                () = self.stop.cancelled() => return Ok(()),
                request = wire.next() => request.map_err(ConnectionError::Receive)?,
            };
            let id = request.id;
            let response = self.respond(request, purpose, peer).await?;
            frame::clear_and_shrink(&mut out);
            put_response(&mut out, id, response);
            wire.send(&out).await.map_err(ConnectionError::Send)?;
        }
    }

    /// Answers one request. The inner `Err` is sent to the peer.
    async fn respond(
        &self,
        request: Frame,
        purpose: ConnectionPurpose,
        peer: &PeerIdentity,
    ) -> Result<Result<Bytes, String>, ConnectionError> {
        let payload = request.payload;
        Ok(match (purpose, request.kind) {
            (ConnectionPurpose::Append, FrameKind::Append) => match codec::decode_append(&payload) {
                Ok((request, leader)) => {
                    encode_response(self.handler.append(request, leader).await, codec::put_append_response)
                }
                Err(malformed) => Err(malformed.to_string()),
            },
            (ConnectionPurpose::Vote, FrameKind::Vote) => match codec::decode_vote_request(&payload) {
                Ok((request, cause)) => {
                    encode_response(self.handler.vote(request, cause).await, codec::put_vote_response)
                }
                Err(malformed) => Err(malformed.to_string()),
            },
            (ConnectionPurpose::Vote, FrameKind::PreVote) => match codec::decode_vote_request(&payload) {
                Ok((request, _)) => encode_response(self.handler.pre_vote(request).await, codec::put_vote_response),
                Err(malformed) => Err(malformed.to_string()),
            },
            (ConnectionPurpose::Vote, FrameKind::TransferLeader) => match codec::decode_transfer(&payload) {
                Ok(request) => {
                    encode_response(self.handler.transfer_leader(request).await, codec::put_transfer_response)
                }
                Err(malformed) => Err(malformed.to_string()),
            },
            (ConnectionPurpose::Join, FrameKind::Join) => Ok(self.handler.handle_join(peer.clone(), payload).await),
            (purpose, found) => return Err(ConnectionError::WrongFrameKind { found, purpose }),
        })
    }

    /// Serves requests concurrently, and sends each response as soon as it is ready.
    async fn serve_concurrently(&self, wire: FramedConnection, peer: &PeerIdentity) -> Result<(), ConnectionError> {
        let (mut requests, write) = wire.split();
        let (responses, queue) = mpsc::channel(IN_FLIGHT_REQUESTS_MAX);
        let mut writer = JoinSet::new();
        writer.spawn(write_responses(write, queue));
        let in_flight = InFlightLimit::new();
        let mut running = JoinSet::new();
        loop {
            let request = tokio::select! {
                () = self.stop.cancelled() => break,
                Some(written) = writer.join_next() => return flatten_writer_result(written),
                Some(ended) = running.join_next(), if !running.is_empty() => {
                    // The client waits for a response that will never come. Closing the connection ends this wait.
                    ended.map_err(|failed| ConnectionError::RequestTaskFailed(failed.to_string()))?;
                    continue;
                }
                request = requests.next() => request.map_err(ConnectionError::Receive)?,
            };
            if request.kind != FrameKind::Forward {
                return Err(ConnectionError::WrongFrameKind {
                    found: request.kind,
                    purpose: ConnectionPurpose::Forward,
                });
            }
            let permit = tokio::select! {
                () = self.stop.cancelled() => break,
                permit = in_flight.acquire(&request.payload) => permit,
            };
            let counted = GaugeGuard::new(&self.metrics.incoming_in_flight);
            let handler = Arc::clone(&self.handler);
            let peer = peer.clone();
            let responses = responses.clone();
            running.spawn(async move {
                let response = handler.handle_member_request(peer, request.payload).await;
                // This fails if the connection is gone. Then no caller waits for the response.
                let _ = responses.send((request.id, response)).await;
                drop((permit, counted));
            });
        }
        // When stopping, requests in progress are still answered; `serve` limits the time.
        drop(responses);
        while running.join_next().await.is_some() {}
        writer.join_next().await.map_or(Ok(()), flatten_writer_result)
    }
}

fn flatten_writer_result(written: Result<io::Result<()>, tokio::task::JoinError>) -> Result<(), ConnectionError> {
    match written {
        Ok(written) => written.map_err(ConnectionError::Send),
        Err(failed) => Err(ConnectionError::RequestTaskFailed(failed.to_string())),
    }
}

fn encode_response<T>(response: Result<T, String>, encode: impl FnOnce(&mut Writer, &T)) -> Result<Bytes, String> {
    response.map(|response| {
        let mut out = Writer::new();
        encode(&mut out, &response);
        Bytes::from(out.into_vec())
    })
}

fn put_response(out: &mut Vec<u8>, id: u64, response: Result<Bytes, String>) {
    let put = match response {
        Ok(response) => frame::encode_into(out, FrameKind::Response, id, |out| out.extend_from_slice(&response)),
        Err(text) => frame::encode_into(out, FrameKind::Failed, id, |out| out.extend_from_slice(text.as_bytes())),
    };
    if let Err(too_long) = put {
        let text = too_long.to_string();
        let put = frame::encode_into(out, FrameKind::Failed, id, |out| out.extend_from_slice(text.as_bytes()));
        put.expect("one sentence fits a frame");
    }
}

/// Writes responses. Ends when all senders are dropped and everything is written.
async fn write_responses(
    mut write: WriteHalf<MaybeTlsStream>,
    mut queue: mpsc::Receiver<(u64, Bytes)>,
) -> io::Result<()> {
    let mut out = Vec::new();
    while let Some((id, response)) = queue.recv().await {
        frame::clear_and_shrink(&mut out);
        put_response(&mut out, id, Ok(response));
        while out.len() < COALESCED_WRITE_BYTES
            && let Ok((id, response)) = queue.try_recv()
        {
            put_response(&mut out, id, Ok(response));
        }
        write.write_all(&out).await?;
        write.flush().await?;
    }
    write.shutdown().await
}

/// Limits the requests in progress on one forward connection.
struct InFlightLimit {
    request_permits: Arc<Semaphore>,
    kib_permits: Arc<Semaphore>,
}

impl InFlightLimit {
    fn new() -> InFlightLimit {
        let kib = usize::try_from(IN_FLIGHT_KIB_MAX).expect("usize has 32 bits at least");
        InFlightLimit {
            request_permits: Arc::new(Semaphore::new(IN_FLIGHT_REQUESTS_MAX)),
            kib_permits: Arc::new(Semaphore::new(kib)),
        }
    }

    async fn acquire(&self, request: &Bytes) -> (OwnedSemaphorePermit, OwnedSemaphorePermit) {
        let kib = u32::try_from(request.len() >> 10).unwrap_or(u32::MAX).clamp(1, IN_FLIGHT_KIB_MAX);
        let permit = Arc::clone(&self.request_permits).acquire_owned().await.expect("never closed");
        (permit, Arc::clone(&self.kib_permits).acquire_many_owned(kib).await.expect("never closed"))
    }
}
