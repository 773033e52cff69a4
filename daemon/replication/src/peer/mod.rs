//! Connections between nodes. A message either reaches the intended node, or the sender gets an error.
//!
//! The handshake verifies once who the peer is: a node of the same cluster, the intended one, with the name that its certificate
//! carries. After that, a connection serves one purpose only, so a snapshot never delays a heartbeat (see `protocol`).
//! Knows nothing about: what a message means; that is the `PeerHandler`'s.

mod client;
mod codec;
mod deferred_accept;
mod disk_state;
mod disk_state_tracker;
mod enrol;
mod frame;
mod greeting;
mod handshake;
mod log_throttle;
mod mux;
mod pool;
mod probe;
mod protocol;
mod serial_connection;
mod served_connections;
mod server;
mod snapshot;
mod stream;

pub use client::PeerClient;
pub use disk_state::DiskState;
pub use disk_state_tracker::DiskStateTracker;
pub use enrol::{EnrolError, EnrolParties, EnrolResponse, enrol, fetch_server_identity};
pub use frame::FrameError;
pub use greeting::Greeting;
pub use handshake::{ConnectError, HandshakeError, LocalIdentity, NodeIdStatus, PeerIdentity};
pub use mux::{CallError, NoResponseReason, NotSentReason};
pub use pool::Pool;
pub use probe::HealthProbeConnection;
pub use protocol::{ConnectionPurpose, FRAME_BYTES_MAX, RefusedCode};
pub use server::{AGENT_HANDSHAKES_MAX, Limits, serve};
pub use stream::{AgentConnection, Encryption, Joiner, Transport};

use crate::raft_types::{
    AppendEntriesRequest, AppendResponse, ElectionCause, SnapshotMeta, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, Vote, VoteRequest, VoteResponse,
};
use crate::storage::SnapshotFile;
use bytes::Bytes;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use tokio::runtime::Handle;

/// The facts that a leader reports about itself with its entries and heartbeats. A leader that is cut off still tries to reach the
/// others. A follower that receives its messages must not treat it as one that can acknowledge writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderQuorumStatus {
    /// As far as the leader knows, a majority acknowledges it.
    Acknowledged,
    /// The leader has had no contact with a majority for longer than a lease.
    CutOff,
}

/// Handles the requests of peers. An `Err` is sent to the caller as a text.
pub trait PeerHandler: Send + Sync + 'static {
    /// Returns the identity of this node. Called once for each connection.
    fn local_identity(&self) -> LocalIdentity;

    /// Returns the fields that this node sends on each connection that it accepts. Other nodes refuse a greeting without a lease.
    fn greeting(&self) -> Greeting;

    /// Returns the disk states that this node remembers of the others; `None` before it is a member.
    fn disk_states(&self) -> Option<&DiskStateTracker> {
        None
    }

    /// Returns what the state says about a node id. Called for each connection of a member.
    fn id_status(&self, node_id: u64) -> NodeIdStatus;

    /// Returns whether the state forbids a host with this name to become a member by its certificate alone.
    fn needs_join_token(&self, _name: &str) -> bool {
        false
    }

    fn append(
        &self,
        request: AppendEntriesRequest,
        leader: LeaderQuorumStatus,
    ) -> impl Future<Output = Result<AppendResponse, String>> + Send;

    fn vote(
        &self,
        request: VoteRequest,
        cause: ElectionCause,
    ) -> impl Future<Output = Result<VoteResponse, String>> + Send;

    fn pre_vote(&self, request: VoteRequest) -> impl Future<Output = Result<VoteResponse, String>> + Send;

    fn transfer_leader(
        &self,
        request: TransferLeaderRequest,
    ) -> impl Future<Output = Result<TransferLeaderResponse, String>> + Send;

    /// Returns the directory in which a snapshot is written as `*.tmp` while it arrives. After a crash, such files may be deleted.
    fn snapshot_dir(&self) -> PathBuf;

    /// Installs a complete snapshot, which was verified and synced to disk. The handler owns the file from now on; on `Err` it is deleted.
    fn install_snapshot(
        &self,
        vote: Vote,
        meta: SnapshotMeta,
        file: SnapshotFile,
    ) -> impl Future<Output = Result<SnapshotResponse, String>> + Send;

    /// Answers a member's request. Many run at the same time. The future is dropped when the connection breaks.
    fn handle_member_request(&self, from: PeerIdentity, request: Bytes) -> impl Future<Output = Bytes> + Send;

    /// Answers a request of a node that wants to become a member.
    fn handle_join(&self, from: PeerIdentity, request: Bytes) -> impl Future<Output = Bytes> + Send;

    /// Returns whether a node without a certificate at this address may ask to join. Called before any costly step.
    fn may_enrol(&self, from: IpAddr) -> bool;

    /// Returns the runtime that serves agents, beginning with their handshake.
    fn agent_runtime(&self) -> Handle {
        Handle::current()
    }

    /// Takes over the connection of an agent.
    fn serve_agent(&self, connection: AgentConnection) {
        drop(connection);
    }

    /// Called when a client was refused, with the reason. Repeats for the same reason and address are reported at intervals.
    fn on_rejected(&self, from: SocketAddr, why: &str);

    /// Answers the request of a host that wants to join.
    fn handle_enrol(&self, joiner: Joiner, request: Bytes) -> impl Future<Output = Bytes> + Send;
}
