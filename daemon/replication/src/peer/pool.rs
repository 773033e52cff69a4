//! All connections that this node opens, by node and purpose.

use super::LeaderQuorumStatus;
use super::disk_state_tracker::DiskStateTracker;
use super::frame;
use super::handshake::{ConnectError, DialTarget, Dialer, LocalIdentity, PeerIdentity};
use super::mux::{CallError, Mux, NoResponseReason, NotSentReason};
use super::protocol::{ConnectionPurpose, FrameKind};
use super::serial_connection::{SerialConnection, TaskSpawner};
use super::stream::{Encryption, FramedConnection, Transport};
use crate::metrics::PeerMetrics;
use crate::raft_types::NodeInfo;
use crate::storage::ElectionGrace;
use crate::tasks::TaskTracker;
use crate::telemetry::chain;
use arc_swap::ArcSwap;
use bytes::Bytes;
use konsul_api::sync::lock;
use std::collections::HashMap;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Connects this node to all others. Implements openraft's `RaftNetworkFactory`. Cheap to clone; the connections end with the last clone.
#[derive(Debug, Clone)]
pub struct Pool {
    shared: Arc<PoolInner>,
}

#[derive(Debug)]
struct PoolInner {
    dialer: Dialer,
    spawner: TaskSpawner,
    muxes_by_node: Mutex<HashMap<u64, Arc<Mux>>>,
    /// Vote connections that are not in use at the moment.
    idle_vote_connections: Mutex<HashMap<u64, SerialConnection>>,
    /// The highest commit index that was sent to any peer.
    sent_commit_index: AtomicU64,
    /// Notified when a reader waits for the newest commit index on a follower.
    commit_index_awaited: Notify,
    /// Whether this node leads without contact to a majority.
    is_leader_cut_off: AtomicBool,
    /// Index up to which entries are about to be purged. A follower that needs one of them gets a snapshot.
    pending_purge_index: AtomicU64,
    addresses: ArcSwap<AddressBook>,
    /// Notified when the file of a snapshot may be damaged.
    snapshot_maybe_damaged: Notify,
    _stop: DropGuard,
}

/// The address of each member.
type AddressBook = HashMap<u64, MemberAddress>;

#[derive(Debug, Clone, PartialEq, Eq)]
struct MemberAddress {
    /// The address in the membership.
    in_membership: String,
    /// The address that the member itself reported since the membership was last written.
    announced: Option<String>,
}

impl MemberAddress {
    /// Returns the address after a membership was written. An announced address ends when the membership changes that of the member.
    fn updated(known: Option<&MemberAddress>, info: &NodeInfo) -> MemberAddress {
        match known {
            Some(known) if known.in_membership == info.peer_address => known.clone(),
            Some(_) | None => MemberAddress { in_membership: info.peer_address.clone(), announced: None },
        }
    }

    fn address(&self) -> &str {
        self.announced.as_deref().unwrap_or(&self.in_membership)
    }
}

impl Pool {
    /// Creates a pool that connects as `local_identity`. Its tasks run on the current runtime, whichever runtime uses the pool, and those
    /// that send requests to other members on `request_runtime`.
    pub fn new(
        transport: Transport,
        local_identity: LocalIdentity,
        metrics: PeerMetrics,
        request_runtime: &Handle,
    ) -> Pool {
        let stop = CancellationToken::new();
        let raft_runtime = Handle::current();
        let request_runtime = request_runtime.clone();
        let spawner = TaskSpawner { tracker: TaskTracker::new(), stop: stop.clone(), raft_runtime, request_runtime };
        let dialer = Dialer {
            transport,
            local_identity: Arc::new(ArcSwap::from_pointee(local_identity)),
            metrics,
            newest_connections: Arc::default(),
            outdated_epoch_reason: watch::Sender::new(None),
            log_throttle: Arc::default(),
            disk_states: DiskStateTracker::default(),
            election_grace: Arc::default(),
        };
        let shared = PoolInner {
            dialer,
            spawner,
            muxes_by_node: Mutex::default(),
            idle_vote_connections: Mutex::default(),
            sent_commit_index: AtomicU64::new(0),
            commit_index_awaited: Notify::new(),
            is_leader_cut_off: AtomicBool::new(false),
            pending_purge_index: AtomicU64::new(0),
            addresses: ArcSwap::default(),
            snapshot_maybe_damaged: Notify::new(),
            _stop: stop.drop_guard(),
        };
        Pool { shared: Arc::new(shared) }
    }

    /// Returns the identity that this node connects with.
    pub fn local_identity(&self) -> Arc<LocalIdentity> {
        self.shared.dialer.local_identity.load_full()
    }

    /// Returns the runtime that sends requests to other members.
    pub fn request_runtime(&self) -> &Handle {
        &self.shared.spawner.request_runtime
    }

    /// Returns the disk states that this node remembers of the others.
    pub fn disk_states(&self) -> &DiskStateTracker {
        &self.shared.dialer.disk_states
    }

    /// Returns the metrics of the traffic between nodes.
    pub(super) fn metrics(&self) -> &PeerMetrics {
        &self.shared.dialer.metrics
    }

    /// Sets the identity that this node connects with, after it became a member.
    pub fn set_member_identity(&self, local: LocalIdentity) {
        self.shared.dialer.local_identity.store(Arc::new(local));
    }

    /// Waits until a member reports that the cluster was recovered without this node. Returns the member's message.
    pub async fn until_epoch_outdated(&self) -> String {
        let mut reason = self.shared.dialer.outdated_epoch_reason.subscribe();
        let why = reason.wait_for(Option::is_some).await.map(|why| why.clone());
        // `self` keeps the sender alive, so waiting does not fail.
        why.ok().flatten().unwrap_or_default()
    }

    /// Returns whether a member has reported that.
    pub fn is_epoch_outdated(&self) -> bool {
        self.shared.dialer.outdated_epoch_reason.borrow().is_some()
    }

    /// Returns the encryption of the newest connection to that node; `None`: there was no connection.
    pub fn encryption(&self, node_id: u64) -> Option<Encryption> {
        lock(&self.shared.dialer.newest_connections).get(&node_id).map(|facts| facts.encryption)
    }

    /// Returns the shortest lease that one of these nodes has reported. A node reports it before it acknowledges anything.
    pub fn shortest_lease(&self, node_ids: impl Iterator<Item = u64>) -> Option<Duration> {
        let connections = lock(&self.shared.dialer.newest_connections);
        node_ids.filter_map(|id| Some(connections.get(&id)?.lease)).min()
    }

    /// Sends a request to a member over the connection that all such requests share.
    pub async fn call(
        &self,
        node_id: u64,
        info: &NodeInfo,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let start = Instant::now();
        let deadline = start + timeout;
        let target = self.target(node_id, info);
        match self.mux_for(&target).call(request.clone(), start, deadline).await {
            // The connection was closed just then, because it was idle or broken. Nothing was sent, so it is safe to try once more.
            Err(CallError::NotSent { reason: NotSentReason::ConnectionClosed, .. }) => {
                self.mux_for(&target).call(request, start, deadline).await
            }
            response => response,
        }
    }

    /// Sends a request to join to the node at `address`, over a separate connection. Works without a membership.
    pub async fn send_join_request(
        &self,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let target = DialTarget { node_id: 0, name: None, address: address.to_owned() };
        self.dial_and_call(&target, (ConnectionPurpose::Join, FrameKind::Join), request, timeout).await
    }

    /// Like [`Pool::call`], but over a separate connection, and only to the address in `info`.
    pub async fn call_on_new_connection(
        &self,
        node_id: u64,
        info: &NodeInfo,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let target = DialTarget { node_id, name: Some(info.name.clone()), address: info.peer_address.clone() };
        let (_, response) =
            self.dial_and_call(&target, (ConnectionPurpose::Forward, FrameKind::Forward), request, timeout).await?;
        Ok(response)
    }

    /// Sends a request over a separate connection to the member at `address`, whichever member that is.
    pub async fn call_address(
        &self,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let target = DialTarget { node_id: 0, name: None, address: address.to_owned() };
        self.dial_and_call(&target, (ConnectionPurpose::Forward, FrameKind::Forward), request, timeout).await
    }

    async fn dial_and_call(
        &self,
        target: &DialTarget,
        (purpose, kind): (ConnectionPurpose, FrameKind),
        request: Bytes,
        timeout: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let start = Instant::now();
        let deadline = start + timeout;
        let not_sent = |reason| CallError::NotSent { peer: target.display_name(), reason };
        let mut out = Vec::new();
        let put = frame::encode_into(&mut out, kind, 1, |out| out.extend_from_slice(&request));
        put.map_err(|error| not_sent(NotSentReason::RequestTooLong { bytes: error.bytes }))?;
        let waited_ms = || start.elapsed().as_millis();
        let dialed = timeout_at(deadline, self.shared.dialer.dial(target, purpose)).await;
        let dialed = dialed.map_err(|_| not_sent(NotSentReason::TimedOut { waited_ms: waited_ms() }))?;
        let (mut wire, peer) =
            dialed.map_err(|error: ConnectError| not_sent(NotSentReason::Connect(Arc::new(error))))?;
        let requested = timeout_at(deadline, send_and_read_response(&mut wire, &out)).await;
        let response = requested.unwrap_or_else(|_| Err(NoResponseReason::TimedOut { waited_ms: waited_ms() }));
        match response {
            Ok(response) => Ok((peer, response)),
            Err(reason) => Err(CallError::NoResponse { peer: target.display_name(), reason }),
        }
    }

    /// Updates the members. Connections to nodes that left or moved are closed once their pending requests are answered.
    pub fn update_members<'a>(&self, members: impl IntoIterator<Item = (u64, &'a NodeInfo)>) {
        let members: Vec<(u64, &NodeInfo)> = members.into_iter().collect();
        self.shared.addresses.rcu(|book| {
            members.iter().map(|(id, info)| (*id, MemberAddress::updated(book.get(id), info))).collect::<AddressBook>()
        });
        let targets: HashMap<u64, DialTarget> =
            members.into_iter().map(|(id, info)| (id, self.target(id, info))).collect();
        self.lock_muxes().retain(|id, mux| targets.get(id).is_some_and(|target| mux.is_usable_for(target)));
        self.lock_vote_connections().retain(|id, connection| targets.get(id) == Some(connection.target()));
        let mut newest_connections = lock(&self.shared.dialer.newest_connections);
        newest_connections.retain(|id, _| targets.contains_key(id));
        drop(newest_connections);
        self.disk_states().retain(|id| targets.contains_key(&id));
    }

    /// Records the address that a member reported for itself. It is used until the membership changes that member's address. Returns
    /// whether the address is new.
    pub fn record_announced_address(&self, node_id: u64, address: &str) -> bool {
        let is_new = self.shared.addresses.load().get(&node_id).is_some_and(|member| member.address() != address);
        self.shared.addresses.rcu(|book| {
            let mut book = AddressBook::clone(book);
            if let Some(member) = book.get_mut(&node_id) {
                member.announced = (member.in_membership != address).then(|| address.to_owned());
            }
            book
        });
        is_new
    }

    /// Returns the address at which this node connects to a member.
    pub fn address_of(&self, node_id: u64, info: &NodeInfo) -> String {
        self.target(node_id, info).address
    }

    /// Waits until a snapshot could not be read, or a member has refused it.
    pub async fn until_snapshot_suspect(&self) {
        self.shared.snapshot_maybe_damaged.notified().await;
    }

    pub(super) fn mark_snapshot_suspect(&self) {
        self.shared.snapshot_maybe_damaged.notify_one();
    }

    /// Closes all connections, and returns when all tasks have ended.
    pub async fn close(&self) {
        self.shared.spawner.stop.cancel();
        self.lock_muxes().clear();
        self.lock_vote_connections().clear();
        self.shared.spawner.tracker.close();
        self.shared.spawner.tracker.wait().await;
    }

    /// Returns the highest commit index that was sent to any peer: a follower of this node may already have applied up to it.
    pub fn sent_commit_index(&self) -> u64 {
        self.shared.sent_commit_index.load(Ordering::SeqCst)
    }

    /// Records a commit index. Must be called before the index is sent.
    pub(super) fn record_sent_commit(&self, index: u64) {
        self.shared.sent_commit_index.fetch_max(index, Ordering::SeqCst);
    }

    /// Sends the newest commit index at once, because a follower has a reader that waits for it.
    pub fn send_commit_index_now(&self) {
        self.shared.commit_index_awaited.notify_waiters();
    }

    /// Waits for the next call of [`Pool::send_commit_index_now`].
    pub(super) async fn until_commit_index_awaited(&self) {
        self.shared.commit_index_awaited.notified().await;
    }

    /// Sets the status that every append reports from now on.
    pub fn set_quorum_status(&self, status: LeaderQuorumStatus) {
        self.shared.is_leader_cut_off.store(status == LeaderQuorumStatus::CutOff, Ordering::Relaxed);
    }

    pub(super) fn quorum_status(&self) -> LeaderQuorumStatus {
        let cut_off = self.shared.is_leader_cut_off.load(Ordering::Relaxed);
        if cut_off { LeaderQuorumStatus::CutOff } else { LeaderQuorumStatus::Acknowledged }
    }

    /// Withholds the pre-votes of this node while it waits for an election.
    pub fn set_election_grace(&self, election_grace: ElectionGrace) {
        assert!(self.shared.dialer.election_grace.set(election_grace).is_ok(), "a node has one log");
    }

    pub(super) fn check_campaign_allowed(&self) -> Result<(), &'static str> {
        self.shared.dialer.election_grace.get().map_or(Ok(()), ElectionGrace::check_campaign_allowed)
    }

    /// Stops sending entries up to this index, so that they can be purged.
    pub fn set_pending_purge_index(&self, index: u64) {
        self.shared.pending_purge_index.store(index, Ordering::Relaxed);
    }

    /// Returns whether a follower whose log ends at `last` needs entries that are about to be purged.
    pub(super) fn needs_snapshot(&self, last: u64) -> bool {
        last < self.shared.pending_purge_index.load(Ordering::Relaxed)
    }

    pub(super) fn dialer(&self) -> &Dialer {
        &self.shared.dialer
    }

    pub(super) fn new_connection(&self, node_id: u64, info: &NodeInfo, purpose: ConnectionPurpose) -> SerialConnection {
        let shared = &self.shared;
        SerialConnection::new(shared.dialer.clone(), shared.spawner.clone(), self.target(node_id, info), purpose)
    }

    /// Returns whether this connection leads to the node's current address.
    pub(super) fn is_connection_current(&self, connection: &SerialConnection, node_id: u64) -> bool {
        self.shared.addresses.load().get(&node_id).is_none_or(|member| connection.target().address == member.address())
    }

    /// Returns the node with its current address. openraft keeps the address that the membership had when it first connected to the node.
    fn target(&self, node_id: u64, info: &NodeInfo) -> DialTarget {
        let book = self.shared.addresses.load();
        let address = book.get(&node_id).map_or(info.peer_address.as_str(), MemberAddress::address);
        DialTarget { node_id, name: Some(info.name.clone()), address: address.to_owned() }
    }

    /// Takes the vote connection to that node until the result is dropped. If the connection is in use, creates another one.
    pub(super) fn borrow_vote_connection(&self, node_id: u64, info: &NodeInfo) -> BorrowedVoteConnection<'_> {
        let kept = self
            .lock_vote_connections()
            .remove(&node_id)
            .filter(|connection| *connection.target() == self.target(node_id, info));
        let connection = kept.unwrap_or_else(|| self.new_connection(node_id, info, ConnectionPurpose::Vote));
        BorrowedVoteConnection { pool: self, node_id, connection: Some(connection) }
    }

    fn mux_for(&self, target: &DialTarget) -> Arc<Mux> {
        let mut forward = self.lock_muxes();
        if let Some(mux) = forward.get(&target.node_id).filter(|mux| mux.is_usable_for(target)) {
            return Arc::clone(mux);
        }
        let mux = Arc::new(Mux::start(self.shared.dialer.clone(), target.clone(), &self.shared.spawner));
        forward.insert(target.node_id, Arc::clone(&mux));
        mux
    }

    fn lock_muxes(&self) -> MutexGuard<'_, HashMap<u64, Arc<Mux>>> {
        lock(&self.shared.muxes_by_node)
    }

    fn lock_vote_connections(&self) -> MutexGuard<'_, HashMap<u64, SerialConnection>> {
        lock(&self.shared.idle_vote_connections)
    }
}

async fn send_and_read_response(wire: &mut FramedConnection, request: &[u8]) -> Result<Bytes, NoResponseReason> {
    wire.send(request).await.map_err(|error| NoResponseReason::ConnectionBroken(chain(&error)))?;
    let frame = wire.next().await.map_err(|error| NoResponseReason::ConnectionBroken(chain(&error)))?;
    match frame.kind {
        FrameKind::Response => Ok(frame.payload),
        FrameKind::Failed => Err(NoResponseReason::PeerFailed(String::from_utf8_lossy(&frame.payload).into_owned())),
        other => Err(NoResponseReason::ConnectionBroken(format!("the peer answered {other:?}"))),
    }
}

/// A vote connection in use. It returns to the pool when it is dropped, even if the vote was given up.
#[derive(Debug)]
pub(super) struct BorrowedVoteConnection<'a> {
    pool: &'a Pool,
    node_id: u64,
    connection: Option<SerialConnection>,
}

impl Deref for BorrowedVoteConnection<'_> {
    type Target = SerialConnection;

    fn deref(&self) -> &SerialConnection {
        self.connection.as_ref().expect("only drop takes it")
    }
}

impl DerefMut for BorrowedVoteConnection<'_> {
    fn deref_mut(&mut self) -> &mut SerialConnection {
        self.connection.as_mut().expect("only drop takes it")
    }
}

impl Drop for BorrowedVoteConnection<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.pool.lock_vote_connections().insert(self.node_id, connection);
        }
    }
}
