//! All connections that this node opens, by node and purpose.

use super::QuorumStatus;
use super::disks::DiskStates;
use super::frame;
use super::handshake::{ConnectError, Dialer, LocalIdentity, PeerIdentity, Target};
use super::link::{Link, Tasks};
use super::mux::{CallError, LostReason, Mux, NotSentReason};
use super::protocol::{Kind, Purpose};
use super::stream::{Encryption, Transport, Wire};
use crate::metrics::PeerMetrics;
use crate::raft_types::NodeInfo;
use crate::storage::ElectionGrace;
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
use tokio_util::task::TaskTracker;

/// Connects this node to all others. Implements openraft's `RaftNetworkFactory`. Cheap to clone; the connections end with the last clone.
#[derive(Debug, Clone)]
pub struct Pool {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    dialer: Dialer,
    tasks: Tasks,
    forward: Mutex<HashMap<u64, Arc<Mux>>>,
    /// Vote connections that are not in use at the moment.
    votes: Mutex<HashMap<u64, Link>>,
    /// The highest commit index that was sent to any peer.
    sent_commit: AtomicU64,
    /// Notified when a reader waits for the newest commit index on a follower.
    urgent_commit: Notify,
    /// Whether this node leads without contact to a majority.
    cut_off: AtomicBool,
    /// Index up to which entries are about to be purged. A follower that needs one of them gets a snapshot.
    purge_floor: AtomicU64,
    addresses: ArcSwap<AddressBook>,
    /// Notified when the file of a snapshot may be damaged.
    snapshot_suspect: Notify,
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
    fn address(&self) -> &str {
        self.announced.as_deref().unwrap_or(&self.in_membership)
    }
}

impl Pool {
    /// Creates a pool that connects as `local`. Its tasks run on the current runtime, whichever runtime uses the pool, and those that send
    /// requests to other members on `requests`.
    pub fn new(transport: Transport, local: LocalIdentity, metrics: PeerMetrics, requests: &Handle) -> Pool {
        let stop = CancellationToken::new();
        let (runtime, requests) = (Handle::current(), requests.clone());
        let tasks = Tasks { tracker: TaskTracker::new(), stop: stop.clone(), runtime, requests };
        let (forward, votes, sent_commit, cut_off, purge_floor, encryption, addresses, election_grace) =
            Default::default();
        let left_behind = watch::Sender::new(None);
        let local = Arc::new(ArcSwap::from_pointee(local));
        let (log_throttle, disks) = (Arc::default(), DiskStates::default());
        let dialer = Dialer { transport, local, metrics, encryption, left_behind, log_throttle, disks, election_grace };
        let _stop = stop.drop_guard();
        let urgent_commit = Notify::new();
        let snapshot_suspect = Notify::new();
        let shared = Shared {
            dialer,
            tasks,
            forward,
            votes,
            sent_commit,
            urgent_commit,
            cut_off,
            purge_floor,
            addresses,
            snapshot_suspect,
            _stop,
        };
        Pool { shared: Arc::new(shared) }
    }

    /// Returns the identity that this node connects with.
    pub fn local(&self) -> Arc<LocalIdentity> {
        self.shared.dialer.local.load_full()
    }

    /// Returns the runtime that sends requests to other members.
    pub fn request_runtime(&self) -> &Handle {
        &self.shared.tasks.requests
    }

    /// Returns the disk states that this node remembers of the others.
    pub fn disks(&self) -> &DiskStates {
        &self.shared.dialer.disks
    }

    /// Returns the metrics of the traffic between nodes.
    pub(super) fn metrics(&self) -> &PeerMetrics {
        &self.shared.dialer.metrics
    }

    /// Sets the identity that this node connects with, after it became a member.
    pub fn become_member(&self, local: LocalIdentity) {
        self.shared.dialer.local.store(Arc::new(local));
    }

    /// Waits until a member reports that the cluster was recovered without this node. Returns the member's message.
    pub async fn left_behind(&self) -> String {
        let mut left_behind = self.shared.dialer.left_behind.subscribe();
        let why = left_behind.wait_for(Option::is_some).await.map(|why| why.clone());
        // `self` keeps the sender alive, so waiting does not fail.
        why.ok().flatten().unwrap_or_default()
    }

    /// Returns whether a member has reported that.
    pub fn is_left_behind(&self) -> bool {
        self.shared.dialer.left_behind.borrow().is_some()
    }

    /// Returns the encryption of the newest connection to that node; `None`: there was no connection.
    pub fn encryption(&self, node_id: u64) -> Option<Encryption> {
        let encryption = lock(&self.shared.dialer.encryption);
        encryption.get(&node_id).copied()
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
        match self.forward(&target).call(request.clone(), start, deadline).await {
            // The connection was closed just then, because it was idle or broken. Nothing was sent, so it is safe to try once more.
            Err(CallError::NotSent { reason: NotSentReason::Closed, .. }) => {
                self.forward(&target).call(request, start, deadline).await
            }
            response => response,
        }
    }

    /// Sends a request to join to the node at `address`, over a separate connection. Works without a membership.
    pub async fn join(
        &self,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let target = Target { node_id: 0, name: None, address: address.to_owned() };
        self.dial_and_call(&target, (Purpose::Join, Kind::Join), request, timeout).await
    }

    /// Like [`Pool::call`], but over a separate connection, and only to the address in `info`.
    pub async fn call_dedicated(
        &self,
        node_id: u64,
        info: &NodeInfo,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let target = Target { node_id, name: Some(info.name.clone()), address: info.rpc.clone() };
        let (_, response) = self.dial_and_call(&target, (Purpose::Forward, Kind::Forward), request, timeout).await?;
        Ok(response)
    }

    /// Sends a request over a separate connection to the member at `address`, whichever member that is.
    pub async fn call_at(
        &self,
        address: &str,
        request: Bytes,
        timeout: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let target = Target { node_id: 0, name: None, address: address.to_owned() };
        self.dial_and_call(&target, (Purpose::Forward, Kind::Forward), request, timeout).await
    }

    async fn dial_and_call(
        &self,
        target: &Target,
        (purpose, kind): (Purpose, Kind),
        request: Bytes,
        timeout: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let start = Instant::now();
        let deadline = start + timeout;
        let not_sent = |reason| CallError::NotSent { peer: target.label(), reason };
        let mut out = Vec::new();
        let put = frame::put(&mut out, kind, 1, |out| out.extend_from_slice(&request));
        put.map_err(|error| not_sent(NotSentReason::TooLong { bytes: error.bytes }))?;
        let waited_ms = || start.elapsed().as_millis();
        let dialed = timeout_at(deadline, self.shared.dialer.dial(target, purpose)).await;
        let dialed = dialed.map_err(|_| not_sent(NotSentReason::TimedOut { waited_ms: waited_ms() }))?;
        let (mut wire, peer) =
            dialed.map_err(|error: ConnectError| not_sent(NotSentReason::Connect(Arc::new(error))))?;
        let requested = timeout_at(deadline, exchange(&mut wire, &out)).await;
        let response = requested.unwrap_or_else(|_| Err(LostReason::TimedOut { waited_ms: waited_ms() }));
        match response {
            Ok(response) => Ok((peer, response)),
            Err(reason) => Err(CallError::Lost { peer: target.label(), reason }),
        }
    }

    /// Updates the members. Connections to nodes that left or moved are closed once their pending requests are answered.
    pub fn retain<'a>(&self, members: impl IntoIterator<Item = (u64, &'a NodeInfo)>) {
        let members: Vec<(u64, &NodeInfo)> = members.into_iter().collect();
        self.shared.addresses.rcu(|book| {
            let place = |(id, info): &(u64, &NodeInfo)| {
                let kept = book.get(id).filter(|place| place.in_membership == info.rpc);
                (
                    *id,
                    kept.cloned().unwrap_or_else(|| MemberAddress { in_membership: info.rpc.clone(), announced: None }),
                )
            };
            members.iter().map(place).collect::<AddressBook>()
        });
        let targets: HashMap<u64, Target> = members.into_iter().map(|(id, info)| (id, self.target(id, info))).collect();
        self.lock_forward().retain(|id, mux| targets.get(id).is_some_and(|target| mux.serves(target)));
        self.lock_votes().retain(|id, link| targets.get(id) == Some(link.target()));
        let mut encryption = lock(&self.shared.dialer.encryption);
        encryption.retain(|id, _| targets.contains_key(id));
        drop(encryption);
        self.disks().retain(|id| targets.contains_key(&id));
    }

    /// Records the address that a member reported for itself. It is used until the membership changes that member's address. Returns
    /// whether the address is new.
    pub fn record_address(&self, node_id: u64, address: &str) -> bool {
        let news = self.shared.addresses.load().get(&node_id).is_some_and(|place| place.address() != address);
        self.shared.addresses.rcu(|book| {
            let mut book = AddressBook::clone(book);
            if let Some(place) = book.get_mut(&node_id) {
                place.announced = (place.in_membership != address).then(|| address.to_owned());
            }
            book
        });
        news
    }

    /// Returns the address at which this node connects to a member.
    pub fn address_of(&self, node_id: u64, info: &NodeInfo) -> String {
        self.target(node_id, info).address
    }

    /// Waits until a snapshot could not be read, or a member has refused it.
    pub async fn until_snapshot_suspect(&self) {
        self.shared.snapshot_suspect.notified().await;
    }

    pub(super) fn mark_snapshot_suspect(&self) {
        self.shared.snapshot_suspect.notify_one();
    }

    /// Closes all connections, and returns when all tasks have ended.
    pub async fn close(&self) {
        self.shared.tasks.stop.cancel();
        self.lock_forward().clear();
        self.lock_votes().clear();
        self.shared.tasks.tracker.close();
        self.shared.tasks.tracker.wait().await;
    }

    /// Returns the highest commit index that was sent to any peer: a follower of this node may already have applied up to it.
    pub fn sent_commit(&self) -> u64 {
        self.shared.sent_commit.load(Ordering::SeqCst)
    }

    /// Records a commit index. Must be called before the index is sent.
    pub(super) fn record_sent_commit(&self, index: u64) {
        self.shared.sent_commit.fetch_max(index, Ordering::SeqCst);
    }

    /// Sends the newest commit index at once, because a follower has a reader that waits for it.
    pub fn send_commit_now(&self) {
        self.shared.urgent_commit.notify_waiters();
    }

    /// Waits for the next call of [`Pool::send_commit_now`].
    pub(super) async fn until_commit_urgent(&self) {
        self.shared.urgent_commit.notified().await;
    }

    /// Sets the standing that every append reports from now on.
    pub fn set_quorum_status(&self, standing: QuorumStatus) {
        self.shared.cut_off.store(standing == QuorumStatus::CutOff, Ordering::Relaxed);
    }

    pub(super) fn quorum_status(&self) -> QuorumStatus {
        let cut_off = self.shared.cut_off.load(Ordering::Relaxed);
        if cut_off { QuorumStatus::CutOff } else { QuorumStatus::Acknowledged }
    }

    /// Withholds the pre-votes of this node while it waits for an election.
    pub fn set_election_grace(&self, election_grace: ElectionGrace) {
        assert!(self.shared.dialer.election_grace.set(election_grace).is_ok(), "a node has one log");
    }

    pub(super) fn allow_pre_vote(&self) -> Result<(), &'static str> {
        self.shared.dialer.election_grace.get().map_or(Ok(()), ElectionGrace::allow_pre_vote)
    }

    /// Stops sending entries up to this index, so that they can be purged.
    pub fn set_purge_floor(&self, index: u64) {
        self.shared.purge_floor.store(index, Ordering::Relaxed);
    }

    /// Returns whether a follower whose log ends at `last` needs entries that are about to be purged.
    pub(super) fn needs_snapshot(&self, last: u64) -> bool {
        last < self.shared.purge_floor.load(Ordering::Relaxed)
    }

    pub(super) fn dialer(&self) -> &Dialer {
        &self.shared.dialer
    }

    pub(super) fn link(&self, node_id: u64, info: &NodeInfo, purpose: Purpose) -> Link {
        let shared = &self.shared;
        Link::new(shared.dialer.clone(), shared.tasks.clone(), self.target(node_id, info), purpose)
    }

    /// Returns whether this connection leads to the node's current address.
    pub(super) fn is_link_current(&self, link: &Link, node_id: u64) -> bool {
        self.shared.addresses.load().get(&node_id).is_none_or(|place| link.target().address == place.address())
    }

    /// Returns the node with its current address. openraft keeps the address that the membership had when it first connected to the node.
    fn target(&self, node_id: u64, info: &NodeInfo) -> Target {
        let book = self.shared.addresses.load();
        let address = book.get(&node_id).map_or(info.rpc.as_str(), MemberAddress::address);
        Target { node_id, name: Some(info.name.clone()), address: address.to_owned() }
    }

    /// Takes the vote connection to that node until the result is dropped. If the connection is in use, creates another one.
    pub(super) fn vote_link(&self, node_id: u64, info: &NodeInfo) -> BorrowedLink<'_> {
        let kept = self.lock_votes().remove(&node_id).filter(|link| *link.target() == self.target(node_id, info));
        let link = kept.unwrap_or_else(|| self.link(node_id, info, Purpose::Vote));
        BorrowedLink { pool: self, node_id, link: Some(link) }
    }

    fn forward(&self, target: &Target) -> Arc<Mux> {
        let mut forward = self.lock_forward();
        if let Some(mux) = forward.get(&target.node_id).filter(|mux| mux.serves(target)) {
            return Arc::clone(mux);
        }
        let mux = Arc::new(Mux::start(self.shared.dialer.clone(), target.clone(), &self.shared.tasks));
        forward.insert(target.node_id, Arc::clone(&mux));
        mux
    }

    fn lock_forward(&self) -> MutexGuard<'_, HashMap<u64, Arc<Mux>>> {
        lock(&self.shared.forward)
    }

    fn lock_votes(&self) -> MutexGuard<'_, HashMap<u64, Link>> {
        lock(&self.shared.votes)
    }
}

async fn exchange(wire: &mut Wire, request: &[u8]) -> Result<Bytes, LostReason> {
    wire.send(request).await.map_err(|error| LostReason::Broken(chain(&error)))?;
    let frame = wire.next().await.map_err(|error| LostReason::Broken(chain(&error)))?;
    match frame.kind {
        Kind::Response => Ok(frame.payload),
        Kind::Failed => Err(LostReason::Failed(String::from_utf8_lossy(&frame.payload).into_owned())),
        other => Err(LostReason::Broken(format!("the peer answered {other:?}"))),
    }
}

/// A vote connection in use. It returns to the pool when it is dropped, even if the vote was given up.
#[derive(Debug)]
pub(super) struct BorrowedLink<'a> {
    pool: &'a Pool,
    node_id: u64,
    link: Option<Link>,
}

impl Deref for BorrowedLink<'_> {
    type Target = Link;

    fn deref(&self) -> &Link {
        self.link.as_ref().expect("only drop takes it")
    }
}

impl DerefMut for BorrowedLink<'_> {
    fn deref_mut(&mut self) -> &mut Link {
        self.link.as_mut().expect("only drop takes it")
    }
}

impl Drop for BorrowedLink<'_> {
    fn drop(&mut self) {
        if let Some(link) = self.link.take() {
            self.pool.lock_votes().insert(self.node_id, link);
        }
    }
}
