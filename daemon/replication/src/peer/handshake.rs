//! The handshake: each side verifies the identity of the other before any request passes.
//!
//! A connection to the wrong node would corrupt data, so everything is checked: cluster ids and epochs are equal, the server is
//! the intended node, the certificate carries the claimed name and, if it has one, the claimed node id, the id was not removed
//! from the cluster, and no node connects to itself (openraft panics on that).

mod accept;

pub(super) use accept::{refuse_former_member, server_handshake};

use super::disk_state::DiskState;
use super::disk_state_tracker::DiskStateTracker;
use super::frame::{self, Frame, FrameError};
use super::greeting::Greeting;
use super::log_throttle::LogThrottle;
use super::protocol::{
    ConnectionPurpose, FRAME_BYTES_MAX, FrameKind, HANDSHAKE_TIMEOUT, HandshakeRefusal, Hello, RefusedCode,
    VERSION_MAX, VERSION_MIN, Welcome,
};
use super::stream::{Encryption, FramedConnection, TlsConnectError, Transport, set_socket_options};
use crate::metrics::{PeerMetrics, PurposeLabel};
use crate::storage::ElectionGrace;
use crate::tls::{CertIdentity, MemberId};
use arc_swap::ArcSwap;
use konsul_api::epoch::are_conflicting;
use konsul_api::sync::lock;
use konsul_api::upgrade::TOO_OLD_TEXT;
use konsul_state::{DecodeError, Writer};
use std::cmp::Ordering;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Time limit for one address. TCP repeats a SYN after 1 s; a new attempt is as quick, and detects a healed network at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a peer may leave data unacknowledged. Heartbeats need a new connection soon. A slow disk of the peer does not count,
/// because its kernel acknowledges.
const RAFT_TCP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The limit for the requests of clients. TCP doubles its pause after each repetition, so with a longer limit they would still wait for many
/// seconds after a partition has ended.
const FORWARD_TCP_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for large transfers: a receiver that waits for its disk closes its TCP window, which counts as silence.
const BULK_TCP_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for the server, which does not know the purpose when it accepts. The longer limit is safe, because the client has its own.
pub(super) const SERVER_TCP_TIMEOUT: Duration = BULK_TCP_TIMEOUT;

/// Identity of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalIdentity {
    /// Cluster id; `None` before this node is a member.
    pub cluster_id: Option<[u8; 16]>,
    /// Node id; zero before this node is a member.
    pub node_id: u64,
    /// Configured name, which its certificate carries too.
    pub name: String,
    /// Identifies the last recovery of the cluster, see [`konsul_api::epoch`].
    pub epoch: u32,
}

/// The status of a node id in the replicated state of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeIdStatus {
    /// The id is not known. The node may have been admitted a moment ago.
    Unknown,
    Member {
        name: String,
    },
    /// The node was removed from the cluster for good.
    Retired,
}

/// Verified identity of a peer. Only a completed handshake creates it.
#[expect(clippy::manual_non_exhaustive, reason = "closed to the rest of this crate too")]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    /// Node id; zero if the peer is not a member yet.
    pub node_id: u64,
    /// Node name. With encryption, the certificate carries it.
    pub name: String,
    /// Cluster id; all zero if the peer is in no cluster yet.
    pub cluster_id: [u8; 16],
    /// Remote address of the connection.
    pub address: SocketAddr,
    pub encryption: Encryption,
    /// Whether the certificate carries this cluster and node id. Otherwise the id is only as reliable as the name.
    pub is_id_certified: bool,
    /// Extensible fields that the peer sent.
    pub greeting: Greeting,
    _handshake_proof: (),
}

/// The reason why there is no connection to a peer: it was not reached, or is not the intended node. No request was sent.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("this node is not a member of a cluster yet")]
    NotMember,
    #[error("this node is stopping")]
    Stopping,
    #[error("node {node_id} is this node itself")]
    SelfConnect { node_id: u64 },
    #[error("look up {address}")]
    DnsLookup {
        address: String,
        #[source]
        source: io::Error,
    },
    #[error("{address} has no IP address")]
    NoAddress { address: String },
    #[error("connect to {address}")]
    Connect {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("no response from {address} within {} ms; is the host up and port {} open?", CONNECT_TIMEOUT.as_millis(), .address.port())]
    ConnectTimedOut { address: SocketAddr },
    #[error("TLS with {address}")]
    Tls {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("handshake with {address}")]
    Handshake {
        address: SocketAddr,
        #[source]
        source: HandshakeError,
    },
    #[error("{name} {TOO_OLD_TEXT}")]
    PeerTooOld { name: String },
    #[error("no handshake with {address} within {} ms", HANDSHAKE_TIMEOUT.as_millis())]
    HandshakeTimedOut { address: SocketAddr },
    #[error(
        "the disk of {name} was reset to an older state: the node is ignored until it has joined the cluster again"
    )]
    DiskRolledBack { name: String },
}

/// The reason why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error("receive the first message")]
    Receive(#[source] FrameError),
    #[error("send the first message")]
    Send(#[source] io::Error),
    #[error("the first message is malformed")]
    Malformed(#[source] DecodeError),
    #[error("the first message is {found:?}, not {expected}")]
    UnexpectedFrame { found: String, expected: &'static str },
    #[error("refused by the peer: {text}")]
    RefusedByPeer { code: RefusedCode, text: String },
    #[error("refused: {text}")]
    RefusedLocally { code: RefusedCode, text: String },
}

/// The node to connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DialTarget {
    /// Expected node id; zero accepts any.
    pub(super) node_id: u64,
    /// Expected name; `None` accepts any.
    pub(super) name: Option<String>,
    /// Address to connect to, `host:port`.
    pub(super) address: String,
}

impl DialTarget {
    /// Returns the name that the node must have. A node that proves its id may have been renamed since the membership was written.
    fn expected_name(&self, certified: Option<&CertIdentity>, local: &LocalIdentity) -> Option<&str> {
        let proven = local.cluster_id.is_some_and(|cluster_id| certifies_node_id(certified, cluster_id, self.node_id));
        if proven { None } else { self.name.as_deref() }
    }

    /// Describes the node in messages to operators.
    pub(super) fn display_name(&self) -> String {
        match &self.name {
            Some(name) => format!("{name} (node {}) at {}", self.node_id, self.address),
            None => self.address.clone(),
        }
    }
}

/// Opens connections to other nodes. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Dialer {
    pub(super) transport: Transport,
    pub(super) local_identity: Arc<ArcSwap<LocalIdentity>>,
    pub(super) metrics: PeerMetrics,
    pub(super) newest_connections: Arc<Mutex<HashMap<u64, ConnectionFacts>>>,
    /// Set when a member reports that the cluster was recovered without this node; contains its message.
    pub(super) outdated_epoch_reason: watch::Sender<Option<String>>,
    /// Limits the log lines about nodes that were not reached.
    pub(super) log_throttle: Arc<LogThrottle>,
    pub(super) disk_states: DiskStateTracker,
    /// The election grace period of this node; empty until it is a member.
    pub(super) election_grace: Arc<OnceLock<ElectionGrace>>,
}

/// The properties of the newest connection to a node.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionFacts {
    pub(super) encryption: Encryption,
    pub(super) lease: Duration,
}

impl HandshakeError {
    /// Returns the message if a member reported, or this node found, that this node is left from before a recovery of the cluster.
    fn outdated_epoch_reason(&self) -> Option<&str> {
        match self {
            HandshakeError::RefusedByPeer { code: RefusedCode::ClientEpochOutdated, text }
            | HandshakeError::RefusedLocally { code: RefusedCode::ServerEpochOutdated, text } => Some(text),
            HandshakeError::RefusedByPeer { .. }
            | HandshakeError::RefusedLocally { .. }
            | HandshakeError::Receive(_)
            | HandshakeError::Send(_)
            | HandshakeError::Malformed(_)
            | HandshakeError::UnexpectedFrame { .. } => None,
        }
    }
}

impl Dialer {
    /// Connects to a node for one purpose and completes the handshake.
    pub(super) async fn dial(
        &self,
        target: &DialTarget,
        purpose: ConnectionPurpose,
    ) -> Result<(FramedConnection, PeerIdentity), ConnectError> {
        let dialed = self.try_dial(target, purpose).await;
        if let Err(ConnectError::Handshake { source, .. }) = &dialed
            && let Some(why) = source.outdated_epoch_reason()
        {
            self.outdated_epoch_reason.send_replace(Some(why.to_owned()));
        }
        if dialed.is_err() {
            self.metrics.connect_failures.get_or_create(&PurposeLabel { purpose: purpose.as_str() }).inc();
        }
        dialed
    }

    /// Connects by TCP. Then, within one time limit, starts TLS, performs the handshake, and checks the peer's disk for a rollback.
    async fn try_dial(
        &self,
        target: &DialTarget,
        purpose: ConnectionPurpose,
    ) -> Result<(FramedConnection, PeerIdentity), ConnectError> {
        let local = self.local_identity.load_full();
        if local.cluster_id.is_none() && purpose != ConnectionPurpose::Join {
            return Err(ConnectError::NotMember);
        }
        if target.node_id == local.node_id && target.node_id != 0 {
            return Err(ConnectError::SelfConnect { node_id: target.node_id });
        }
        // Read before the handshake: the peer may acknowledge more entries meanwhile, which its greeting does not include yet.
        let seen_disk_state = self.disk_states.highest_seen(target.node_id);
        let mut greeting = Greeting::default();
        self.disk_states.fill_greeting(target.node_id, &mut greeting);
        let silence_max = tcp_timeout(purpose);
        let began = Instant::now();
        let (stream, address) = connect(&target.address, silence_max).await?;
        if let Some(election_grace) = self.election_grace.get() {
            election_grace.record_round_trip(target.node_id, began.elapsed());
        }
        let handshake = async {
            let mut wire = match self.transport.connect(address, stream).await {
                Ok(wire) => wire,
                Err(TlsConnectError::Failed(error)) => {
                    return Err(ConnectError::Tls { address, source: with_clock_advice(error) });
                }
                Err(TlsConnectError::SpeaksNoTls(why)) => {
                    tracing::debug!(peer = target.display_name(), %why, "the peer does not use TLS yet; the connection is not \
                                                                  encrypted, as tls.mode permits");
                    FramedConnection::plain(connect(&target.address, silence_max).await?.0, address)
                }
            };
            let peer = client_handshake(&mut wire, (&local, greeting), target, purpose).await;
            let peer = peer.map_err(|source| ConnectError::Handshake { address, source })?;
            debug_assert!(
                !matches!(self.transport, Transport::Tls(_)) || wire.cert_identity.is_some(),
                "every connection between nodes is mutual TLS, unless the mode says otherwise"
            );
            debug_assert!(
                local.cluster_id.is_none_or(|own| own == peer.cluster_id),
                "a member sends requests only to its own cluster"
            );
            // Every supported release greets with its lease.
            let Some(lease) = peer.greeting.lease else { return Err(ConnectError::PeerTooOld { name: peer.name }) };
            self.check_disk_rollback(&peer, seen_disk_state, purpose)?;
            lock(&self.newest_connections).insert(peer.node_id, ConnectionFacts { encryption: wire.encryption, lease });
            Ok((wire, peer))
        };
        timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(|_| ConnectError::HandshakeTimedOut { address })?
    }

    /// Compares the disk states of both nodes, and records a rollback of either. A rollback is an error only if the purpose of the
    /// connection relies on the disk: a leader or candidate must not rely on such a disk, and a node with one must be neither.
    fn check_disk_rollback(
        &self,
        peer: &PeerIdentity,
        seen: Option<DiskState>,
        purpose: ConnectionPurpose,
    ) -> Result<(), ConnectError> {
        let is_own_rolled_back = self.disk_states.detect_own_rollback(&peer.name, peer.greeting.seen_receiver_disk);
        let is_peer_rolled_back = self.disk_states.detect_peer_rollback(peer.node_id, seen, &peer.greeting);
        let name = match (is_own_rolled_back, is_peer_rolled_back) {
            (false, false) => return Ok(()),
            (true, _) => "this node".to_owned(),
            (false, true) => peer.name.clone(),
        };
        if needs_rollback_check(purpose) { Err(ConnectError::DiskRolledBack { name }) } else { Ok(()) }
    }
}

/// Replaces the error about the dates of a certificate. Nodes renew theirs early, so a wrong clock is the likelier cause. The
/// kind `PermissionDenied` shows that the peer has answered.
fn with_clock_advice(error: io::Error) -> io::Error {
    use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let state = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. })) => "has expired",
        Some(rustls::Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. })) => "is not valid yet",
        _ => return error,
    };
    let text =
        format!("by the clock of this host, the certificate of the peer {state}; check the clocks of both hosts");
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

/// Returns whether requests of this purpose rely on what the other node acknowledged before.
fn needs_rollback_check(purpose: ConnectionPurpose) -> bool {
    match purpose {
        ConnectionPurpose::Append | ConnectionPurpose::Vote | ConnectionPurpose::Snapshot => true,
        ConnectionPurpose::Forward | ConnectionPurpose::Join => false,
    }
}

/// Connects to the first address that answers.
pub(super) async fn connect(target: &str, silence_max: Duration) -> Result<(TcpStream, SocketAddr), ConnectError> {
    let (stream, address) =
        konsul_net::connect_to_peer(target, CONNECT_TIMEOUT).await.map_err(|error| match error {
            konsul_net::ConnectError::Lookup(source) => ConnectError::DnsLookup { address: target.to_owned(), source },
            konsul_net::ConnectError::NoAddress => ConnectError::NoAddress { address: target.to_owned() },
            konsul_net::ConnectError::Failed { address, cause } => ConnectError::Connect { address, source: cause },
            konsul_net::ConnectError::TimedOut { address, .. } => ConnectError::ConnectTimedOut { address },
        })?;
    set_socket_options(&stream, silence_max).map_err(|source| ConnectError::Connect { address, source })?;
    Ok((stream, address))
}

fn tcp_timeout(purpose: ConnectionPurpose) -> Duration {
    match purpose {
        ConnectionPurpose::Append | ConnectionPurpose::Vote => RAFT_TCP_TIMEOUT,
        ConnectionPurpose::Forward => FORWARD_TCP_TIMEOUT,
        ConnectionPurpose::Snapshot | ConnectionPurpose::Join => BULK_TCP_TIMEOUT,
    }
}

/// Performs the client's side of the handshake.
async fn client_handshake(
    wire: &mut FramedConnection,
    (local, greeting): (&LocalIdentity, Greeting),
    target: &DialTarget,
    purpose: ConnectionPurpose,
) -> Result<PeerIdentity, HandshakeError> {
    // Checked before `Hello` is sent, so that a wrong server learns nothing about this node.
    check_certified_name(wire.cert_identity.as_ref(), target.expected_name(wire.cert_identity.as_ref(), local))?;
    let hello = Hello {
        version_min: VERSION_MIN,
        version_max: VERSION_MAX,
        purpose,
        cluster_id: local.cluster_id.unwrap_or_default(),
        node_id: local.node_id,
        name: local.name.clone(),
        expected_node_id: target.node_id,
        epoch: local.epoch,
        greeting,
    };
    send_frame(wire, FrameKind::Hello, |out| hello.encode(out)).await?;
    let frame = wire.next().await.map_err(HandshakeError::Receive)?;
    let welcome = match frame.kind {
        FrameKind::Welcome => Welcome::decode(&frame.payload).map_err(HandshakeError::Malformed)?,
        FrameKind::Refused => {
            let HandshakeRefusal { code, text } =
                HandshakeRefusal::decode(&frame.payload).map_err(HandshakeError::Malformed)?;
            return Err(HandshakeError::RefusedByPeer { code, text });
        }
        _ => return Err(unexpected_frame_error(&frame, "Welcome or Refused")),
    };
    check_welcome(&welcome, wire.cert_identity.as_ref(), local, target)?;
    wire.set_frame_bytes_max(FRAME_BYTES_MAX);
    let Welcome { node_id, name, cluster_id, greeting, .. } = welcome;
    Ok(peer_identity(wire, (node_id, name, cluster_id), greeting))
}

fn peer_identity(
    wire: &FramedConnection,
    (node_id, name, cluster_id): (u64, String, [u8; 16]),
    greeting: Greeting,
) -> PeerIdentity {
    let certificate = wire.cert_identity.as_ref().and_then(|certified| certified.member);
    let is_id_certified = certificate == Some(MemberId { cluster_id, node_id });
    let address = wire.address;
    let encryption = wire.encryption;
    PeerIdentity { node_id, name, cluster_id, address, encryption, is_id_certified, greeting, _handshake_proof: () }
}

fn unexpected_frame_error(frame: &Frame, expected: &'static str) -> HandshakeError {
    HandshakeError::UnexpectedFrame { found: format!("{:?}", frame.kind), expected }
}

fn local_refusal(code: RefusedCode, text: String) -> HandshakeError {
    HandshakeError::RefusedLocally { code, text }
}

/// Checks the name in the certificate against the claimed one. Without a certificate there is nothing to check.
fn check_certified_name(certified: Option<&CertIdentity>, claimed: Option<&str>) -> Result<(), HandshakeError> {
    match (certified, claimed) {
        (Some(CertIdentity { name, .. }), Some(claimed)) if name != claimed => Err(local_refusal(
            RefusedCode::WrongName,
            format!("the certificate belongs to node {name:?}, not to {claimed:?}; check its URI SAN and the address"),
        )),
        (Some(_) | None, Some(_) | None) => Ok(()),
    }
}

/// Returns whether the certificate is one of the cluster's own CA for this member. That proves the identity, whatever the name.
fn certifies_node_id(certified: Option<&CertIdentity>, cluster_id: [u8; 16], node_id: u64) -> bool {
    node_id != 0 && certified.and_then(|certified| certified.member) == Some(MemberId { cluster_id, node_id })
}

/// Checks that a certificate of the cluster's own CA belongs to the claimed member.
fn check_certified_member(
    certified: Option<&CertIdentity>,
    cluster_id: [u8; 16],
    node_id: u64,
) -> Result<(), HandshakeError> {
    let claimed = MemberId { cluster_id, node_id };
    match certified.and_then(|certified| certified.member) {
        Some(member) if member != claimed => {
            let text = if node_id == 0 {
                format!(
                    "the certificate belongs to member {member}, so it cannot be used to join again; join with a token \
                     instead"
                )
            } else {
                format!("the certificate belongs to member {member}, not to {claimed}")
            };
            Err(local_refusal(RefusedCode::WrongNodeId, text))
        }
        Some(_) | None => Ok(()),
    }
}

fn check_epoch(ours: u32, theirs: u32) -> Result<(), HandshakeError> {
    if are_conflicting(ours, theirs) {
        let text = format!("two take-overs continue the cluster separately, in the epochs {ours} and {theirs}");
        return Err(local_refusal(RefusedCode::ConflictingEpochs, text));
    }
    let (newer, older, code) = match ours.cmp(&theirs) {
        Ordering::Equal => return Ok(()),
        Ordering::Greater => (ours, theirs, RefusedCode::ClientEpochOutdated),
        Ordering::Less => (theirs, ours, RefusedCode::ServerEpochOutdated),
    };
    let text = format!(
        "the cluster was recovered and is in epoch {newer}, but the other node is still in epoch {older}; to join \
         again, it has to start with an empty data directory"
    );
    Err(local_refusal(code, text))
}

fn check_welcome(
    welcome: &Welcome,
    certified: Option<&CertIdentity>,
    local: &LocalIdentity,
    target: &DialTarget,
) -> Result<(), HandshakeError> {
    if !(VERSION_MIN..=VERSION_MAX).contains(&welcome.version) {
        let text = format!("the peer chose protocol version {}, which this node did not offer", welcome.version);
        return Err(local_refusal(RefusedCode::NoCommonVersion, text));
    }
    check_certified_name(certified, Some(&welcome.name))?;
    check_certified_member(certified, welcome.cluster_id, welcome.node_id)?;
    if target.expected_name(certified, local).is_some_and(|name| name != welcome.name) {
        let text = format!("node {:?} answers at {}, not {:?}", welcome.name, target.address, target.name);
        return Err(local_refusal(RefusedCode::WrongName, text));
    }
    check_same_cluster(local.cluster_id, welcome.cluster_id)?;
    if local.cluster_id.is_some() {
        check_epoch(local.epoch, welcome.epoch)?;
    }
    if target.node_id != 0 && welcome.node_id != target.node_id {
        let text = format!("node {} answers at {}, not {}", welcome.node_id, target.address, target.node_id);
        return Err(local_refusal(RefusedCode::WrongNodeId, text));
    }
    Ok(())
}

/// Checks that both nodes are in the same cluster. A node without a cluster may connect to any.
fn check_same_cluster(ours: Option<[u8; 16]>, theirs: [u8; 16]) -> Result<(), HandshakeError> {
    match ours {
        Some(ours) if ours != theirs => Err(local_refusal(
            RefusedCode::WrongCluster,
            format!(
                "the nodes belong to different clusters, {} and {}; to join another cluster, a node has to start with \
                 an empty data directory",
                uuid::Uuid::from_bytes(ours),
                uuid::Uuid::from_bytes(theirs)
            ),
        )),
        Some(_) | None => Ok(()),
    }
}

async fn send_frame(
    wire: &mut FramedConnection,
    kind: FrameKind,
    payload: impl FnOnce(&mut Writer),
) -> Result<(), HandshakeError> {
    let mut out = Vec::new();
    frame::encode_into(&mut out, kind, 0, |out| frame::with_writer(out, payload))
        .expect("a handshake message is short");
    wire.send(&out).await.map_err(HandshakeError::Send)
}
