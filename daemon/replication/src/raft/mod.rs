//! Consensus: replicates commands, and decides whether a read is allowed.  Knows nothing about: HTTP, JSON.
//!
//! `replica` is this node as a member. The other parts build on it: `proposer` (the only way to write), `reads` (the consistency gate),
//! `membership`, `announcer`, `comparison`, `disks` and `sessions`. `tracker` has the tasks that run as long as the node, and `server`
//! answers the other members. [`Consensus`] owns all of them.
//!
//! `membership` makes one change of the members at a time.

mod announcer;
mod batch_window;
mod comparison;
mod config;
mod consistency;
mod disks;
pub mod first_vote;
mod forward;
pub mod handlers;
mod index_jump;
mod member_requests;
mod membership;
mod messages;
mod propose_at;
mod proposer;
mod quorum_contact;
mod reachability;
mod reads;
mod replica;
mod server;
mod sessions;
mod snapshot;
mod timer;
mod tracker;
mod upgrade;
mod version_range;

pub use announcer::{Announcer, DuplicateProcess};
pub use batch_window::ClientPace;
pub use comparison::{CompareError, StateComparer};
pub use config::{RaftConfig, StartError, Timing};
pub use consistency::Consistency;
pub use index_jump::{IndexJumpError, ensure_log_beyond};
pub use member_requests::{MemberCallError, MemberRequestHandler, RequestingMember};
pub use membership::{
    AdmitError, AutopilotConfig, Change, ChangeError, LeaderFault, LogPosition, MemberDiskMonitor, MemberFault,
    Membership, ObservedMember, ObservedMembership, RecordWriteError, StoredAutopilotConfig, TransferError,
};
pub use messages::{
    Committed, ComparisonResult, Completion, DiskSpeed, EntryRefusal, FenceStatus, LocalFault, LocalFaultsBySubject,
    MemberDigest, MemberReport, MembershipError, MembershipOp, MembershipOutcome, MembershipRequest, MembershipStatus,
    NotCommitted, Progress,
};
pub use propose_at::{is_original_running, propose_at_address};
pub use proposer::{Grouping, ProposeError};
pub use quorum_contact::QuorumContact;
pub use reachability::probe_member;
pub use reads::{ReadError, ReadPermit};
pub use replica::{LeaderContact, LocalFaults, MemberStatus, Peer, Role, Status, node_uuid};
pub use server::PeerServer;
pub use sessions::SessionRenewer;
pub use snapshot::SnapshotInfo;
pub use upgrade::{
    BinaryInfo, MemberBinary, UpgradeError, UpgradeState, finalize_upgrade, has_served_version, until_served_version,
    upgrade_state,
};
pub use version_range::SupportedVersions;

use crate::clock::Clock;
use crate::metrics::ReplicationMetrics;
use crate::peer::{DiskStateTracker, Pool};
use crate::raft_types::{Entry, NodeInfo};
use crate::storage::{Identity, SpaceMonitor, StateStore, Storage, position_of};
use crate::systemd::WatchedThread;
use crate::telemetry::events;
use crate::watch::Watches;
use arc_swap::ArcSwap;
use config::RuntimeSettings;
use disks::DiskRollbackMonitor;
use futures_util::future::BoxFuture;
use konsul_state::{ExpireSessions, NotApplied, Proposal, StateError, View};
use proposer::Proposer;
use reads::ReadGate;
use replica::{Leadership, Participation, Raft, Replica, Tasks};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tracker::{CoreLiveness, Gauges};

/// The parts that consensus is built from.
pub struct ConsensusInputs {
    pub config: RaftConfig,
    pub storage: Storage,
    pub identity: Identity,
    pub info: NodeInfo,
    pub pool: Pool,
    pub space: Arc<SpaceMonitor>,
    pub metrics: ReplicationMetrics,
    pub clock: Clock,
    pub local_faults: LocalFaults,
}

/// The replicated state of this node, and the only way to write and read it. Cheap to clone.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

struct Inner {
    replica: Arc<Replica>,
    proposer: Proposer,
    read_gate: ReadGate,
    membership: Membership,
    announcer: Announcer,
    state_comparer: StateComparer,
    rollback_monitor: DiskRollbackMonitor,
    member_disks: MemberDiskMonitor,
    sessions: SessionRenewer,
    peer_server: PeerServer,
    liveness: CoreLiveness,
    gauges: Gauges,
}

impl Consensus {
    /// Starts the raft core on the current runtime. `form` means that this node is the first of a new cluster.
    ///
    /// An `async fn` is compiled in the crate that polls it. With the box, openraft is compiled once, and as part of this crate.
    pub fn start(parts: ConsensusInputs, form: bool) -> BoxFuture<'static, Result<Consensus, StartError>> {
        Box::pin(start_consensus(parts, form))
    }

    /// Returns the part that reads and changes the membership.
    pub fn membership(&self) -> &Membership {
        &self.inner.membership
    }

    /// Returns the part that announces this node to the other members.
    pub fn announcer(&self) -> &Announcer {
        &self.inner.announcer
    }

    /// Returns the part that compares the states of all members.
    pub fn state_comparer(&self) -> &StateComparer {
        &self.inner.state_comparer
    }

    /// Returns the part that answers the other members.
    pub fn peer_server(&self) -> &PeerServer {
        &self.inner.peer_server
    }

    /// Writes a command. Returns when the leader has committed and applied it. A follower forwards the command to the leader over the peer
    /// channel.
    ///
    /// Dropping the future discards the response, not the write: once the command was handed over, it is completed elsewhere.
    pub async fn propose<P: Proposal>(&self, proposal: &P) -> Result<Committed<P::Outcome>, ProposeError> {
        self.inner.proposer.propose(proposal).await
    }

    /// Writes the command of a client, whose request decides whether it shares a log entry, and whether the next one waits for it.
    pub async fn propose_with_grouping<P: Proposal>(
        &self,
        proposal: &P,
        grouping: Grouping,
    ) -> Result<Committed<P::Outcome>, ProposeError> {
        self.inner.proposer.propose_with_grouping(proposal, grouping).await
    }

    /// Ends sessions that were not renewed in time, as the leader of this term only, because a later leader may have renewed them.
    pub async fn expire_sessions(&self, term: u64, sessions: &[[u8; 16]]) -> Result<(), ProposeError> {
        self.inner.proposer.propose_in_term(term, &ExpireSessions(sessions)).await
    }

    /// Returns the part that renews sessions at the leader.
    pub fn session_renewer(&self) -> &SessionRenewer {
        &self.inner.sessions
    }

    /// Proposes this command to every other member until one commits it as the leader. This is for a node that no longer follows a leader.
    /// `None` means that no member leads a majority, or that no member answers.
    pub async fn propose_via_any_member<P: Proposal>(
        &self,
        proposal: &P,
    ) -> Option<(Peer, Result<P::Outcome, NotApplied>)> {
        self.inner.proposer.propose_via_any_member(proposal).await
    }

    /// Returns a permit to read. Waits until this node may answer with this consistency. Without a leader, it waits as long as `raft.hold`
    /// allows.
    pub async fn permit(&self, consistency: Consistency) -> Result<ReadPermit, ReadError> {
        self.inner.read_gate.permit(consistency).await
    }

    /// Returns a consistent view of the state, which the permit allows.
    pub fn view(&self, permit: &ReadPermit) -> Result<View, ReadError> {
        self.inner.read_gate.view(permit)
    }

    /// Returns the state, for parts that measure and check it.
    pub fn state(&self) -> &Arc<StateStore> {
        self.inner.replica.state()
    }

    /// Returns the watches, which wake waiters when the state changes.
    pub fn watches(&self) -> &Watches {
        self.inner.replica.watches()
    }

    /// Returns the cluster version, which determines what the log may contain, as far as this node has applied it.
    pub fn cluster_version(&self) -> Result<u32, StateError> {
        self.inner.replica.cluster_version()
    }

    /// Returns an error if the cluster version is lower than `since`, the version that introduced a feature.
    pub fn require_cluster_version(&self, since: u32) -> Result<(), ProposeError> {
        Ok(self.inner.proposer.require_cluster_version(since)?)
    }

    /// Returns the identity of this node.
    pub fn identity(&self) -> &Identity {
        &self.inner.replica.identity
    }

    /// Returns the status of the cluster as this node sees it.
    pub fn status(&self) -> Status {
        self.inner.replica.status()
    }

    /// Returns this node's knowledge of its leader. This reads only a few atomics.
    pub fn leader_contact(&self) -> LeaderContact {
        self.inner.replica.leader_contact()
    }

    /// Returns the acknowledged leader, if one is known.
    pub fn leader(&self) -> Option<Peer> {
        self.inner.replica.leader()
    }

    /// Returns the term that this node leads, or `None` if it does not lead with the acknowledgement of a majority.
    pub fn leading_term(&self) -> Option<u64> {
        self.inner.replica.leading_term()
    }

    /// Signals each change of the leader, the term or the role.
    pub fn leadership_changes(&self) -> watch::Receiver<u64> {
        self.inner.replica.leadership.changes()
    }

    /// Returns the member with this id.
    pub fn member(&self, id: u64) -> Option<Peer> {
        self.inner.replica.peer(id)
    }

    /// Returns whether each of the other members answers this node, by node id, with the reason if it does not.
    pub async fn reachability(&self) -> BTreeMap<u64, Result<(), String>> {
        reachability::reachability(&self.inner.replica).await
    }

    /// Sends a request to another member. Returns the response of its [`MemberRequestHandler`].
    pub async fn call_member(
        &self,
        peer: &Peer,
        request: &[u8],
        limit: Duration,
    ) -> Result<bytes::Bytes, MemberCallError> {
        member_requests::call_member(&self.inner.replica, peer, request, limit).await
    }

    /// Builds a snapshot of this node's state now.
    pub async fn build_snapshot(&self) -> Result<SnapshotInfo, ReadError> {
        snapshot::build(&self.inner.replica).await
    }

    /// Returns the reason why this node answers no clients, if it is fenced.
    pub fn fence_reason(&self) -> Option<String> {
        self.inner.replica.fence_reason()
    }

    /// Returns the reasons why this node is not ready to serve, one sentence each. Empty means that it is ready.
    pub fn not_ready_reasons(&self) -> Vec<String> {
        self.inner.replica.not_ready_reasons()
    }

    /// Records that this node has applied everything that the leader had committed when it was asked.
    pub fn set_caught_up(&self) {
        self.inner.replica.participation.set_caught_up();
    }

    /// Returns the reason why this node is not ready although it hears a leader: until it has caught up, its state may be old. `None` if it
    /// has.
    pub fn not_caught_up_reason(&self) -> Option<String> {
        let is_behind = self.leader_contact().is_leader_known && !self.inner.replica.participation.has_caught_up();
        is_behind.then(|| "the node has not caught up with its leader since its start".to_owned())
    }

    /// Returns the part that knows the space and the speed of the members' disks.
    pub fn member_disks(&self) -> &MemberDiskMonitor {
        &self.inner.member_disks
    }

    /// Returns this node's knowledge of the disks of the other members.
    pub fn peer_disk_states(&self) -> &DiskStateTracker {
        self.inner.replica.pool.disk_states()
    }

    /// Waits until this node detects that its disk was restored to an older state. Returns how it was detected.
    pub async fn until_disk_rollback(&self) -> String {
        self.inner.rollback_monitor.until_own_rollback().await
    }

    /// Waits until this node learns that it no longer belongs to the cluster. Returns the reason as text for users.
    pub async fn until_departed(&self) -> String {
        self.inner.replica.participation.until_departed().await
    }

    /// Whether this node leaves, or has left, because one of its clients asked for that.
    pub fn is_leaving(&self) -> bool {
        self.inner.replica.participation.is_leaving()
    }

    /// Whether this node no longer belongs to the cluster because the cluster continued without it, and not because it was removed.
    pub fn is_excluded_by_recovery(&self) -> bool {
        self.inner.replica.participation.is_excluded_by_recovery()
    }

    /// Returns the threads and tasks that must make progress for this node to work: the log writer, the apply thread, and the raft core.
    pub fn watched_threads(&self) -> [WatchedThread; 3] {
        let storage = &self.inner.replica.storage;
        [storage.log.watched_thread(), storage.state.watched_thread(), self.inner.liveness.watched_thread()]
    }

    /// Updates the gauges before a scrape. The values of this node are then current; those of peers are at most half a second old.
    pub fn update_gauges(&self) {
        self.inner.gauges.update();
    }

    /// Waits until the raft core or the storage has failed, and returns the reason. The node must stop then.
    pub async fn until_failed(&self) -> String {
        self.inner.replica.participation.until_failed().await
    }

    /// Stops the raft core, then syncs and closes the storage.
    pub async fn stop(&self) {
        let replica = &self.inner.replica;
        replica.tasks.stop.cancel();
        // The raft core has to end first, and may be blocked by a write that waits for space.
        replica.storage.log.stop_waiting_for_space();
        self.inner.membership.stop_changes();
        self.inner.liveness.until_no_probe_pending().await;
        if let Err(error) = replica.raft.shutdown().await {
            tracing::error!(%error, "the raft core ended with an error");
        }
        replica.tasks.join_all().await;
        if let Err(error) = replica.storage.log.close().await {
            tracing::error!(%error, "the log was not closed");
        }
        let state = Arc::clone(replica.state());
        match tokio::task::spawn_blocking(move || state.close()).await {
            Ok(Ok(())) => tracing::info!("storage closed"),
            Ok(Err(error)) => {
                tracing::error!(%error, "the state was not closed; it is rebuilt if the host restarts")
            }
            Err(error) => tracing::error!(%error, "closing the state was interrupted"),
        }
    }
}

/// Returns the log entries after `after` that this node has applied, up to `bytes_max` bytes. `None` means that they are no longer in its
/// log. This reads files.
pub fn applied_entries_after(consensus: &Consensus, after: u64, bytes_max: usize) -> io::Result<Option<Vec<Entry>>> {
    let end = consensus.watches().applied_index().get() + 1;
    consensus.inner.replica.storage.log.entries(after + 1, end, bytes_max)
}

/// Returns how long a member is behind whose log ends with this index, at least. `None`: this node has not seen the log grow beyond it.
pub fn lag_time(consensus: &Consensus, index: u64) -> Option<Duration> {
    consensus.inner.gauges.lag_time(index)
}

/// Returns the faults that this node reports of its own host. Any part of the daemon may add one.
pub fn local_faults(consensus: &Consensus) -> &LocalFaults {
    &consensus.inner.replica.participation.local_faults
}

/// Returns the name of a member that leads and answers this node, although this node hears no leader.
pub async fn find_unheard_leader(consensus: &Consensus) -> Option<String> {
    reachability::find_unheard_leader(&consensus.inner.replica).await
}

/// Returns whether a majority of the voters answers this leader, but cannot reach it.
pub async fn is_leader_unreachable(consensus: &Consensus) -> bool {
    membership::is_leader_unreachable(&consensus.inner.replica).await
}

/// Whether this node is stalled while another server is clearly faster, or a local fault prevents it from serving.
pub fn is_outpaced(consensus: &Consensus) -> bool {
    consensus.inner.replica.progress_meter().is_outpaced()
}

/// Waits until this node is outpaced.
pub async fn until_outpaced(consensus: &Consensus) {
    consensus.inner.replica.progress_meter().until_outpaced().await;
}

/// Prepares for a stop of this node: it transfers leadership and no longer campaigns. In an outage, its requests no longer wait for a leader.
pub async fn begin_drain(consensus: &Consensus) {
    consensus.inner.replica.participation.set_draining();
    consensus.inner.replica.update_campaigning();
    consensus.membership().transfer_if_leader().await;
    // Distant members may still have writes on the way to this node, if it led a moment ago.
    tokio::time::sleep(consensus.inner.replica.storage.log.election_grace().network_time_per_step()).await;
}

/// Builds the replica and the parts on top of it, and starts their tasks. `form`: this node forms a new cluster, as its only member.
async fn start_consensus(parts: ConsensusInputs, form: bool) -> Result<Consensus, StartError> {
    let inflight_bytes_max = parts.config.inflight_bytes_max;
    let hints = parts.config.address_hints.clone();
    let replica = Arc::new(build_replica(parts).await?);
    let proposer = Proposer::new(Arc::clone(&replica), inflight_bytes_max);
    let read_gate = ReadGate::new(Arc::clone(&replica));
    let membership = Membership::new(Arc::clone(&replica), proposer.clone());
    let announcer = Announcer::new(Arc::clone(&replica), membership.clone(), hints);
    let state_comparer = StateComparer::new(Arc::clone(&replica), proposer.clone(), membership.clone());
    let rollback_monitor = DiskRollbackMonitor::new(Arc::clone(&replica));
    let sessions = SessionRenewer { replica: Arc::clone(&replica) };
    let peer_server = PeerServer {
        replica: Arc::clone(&replica),
        proposer: proposer.clone(),
        read_gate: read_gate.clone(),
        membership: membership.clone(),
        announcer: announcer.clone(),
        state_comparer: state_comparer.clone(),
        rollback_monitor: rollback_monitor.clone(),
        sessions: sessions.clone(),
    };
    // This must happen before the first connection.
    rollback_monitor.enable_detection();
    replica.raft.run();
    let gauges = Gauges { replica: Arc::clone(&replica), proposer: proposer.clone(), log_ends: Arc::default() };
    let liveness = CoreLiveness::start(&replica);
    tracker::start(&replica, &announcer, &gauges, form);
    let member_disks = MemberDiskMonitor::new(Arc::clone(&replica));
    replica.tasks.spawn(member_disks.clone().watch_space_elsewhere());
    if form {
        let first = BTreeMap::from([(replica.identity.node_id, replica.info())]);
        let formed = replica.raft.initialize(first).await;
        formed.map_err(|source| StartError::FormCluster { source: Box::new(source) })?;
    }
    let inner = Inner {
        replica,
        proposer,
        read_gate,
        membership,
        announcer,
        state_comparer,
        rollback_monitor,
        member_disks,
        sessions,
        peer_server,
        liveness,
        gauges,
    };
    Ok(Consensus { inner: Arc::new(inner) })
}

/// Builds the raft core, which does not run yet.
async fn build_replica(parts: ConsensusInputs) -> Result<Replica, StartError> {
    let ConsensusInputs { config, storage, identity, info, pool, space, metrics, clock, local_faults } = parts;
    let core_config = config.to_openraft(&uuid::Uuid::from_bytes(identity.cluster_id).to_string())?;
    pool.set_election_grace(storage.log.election_grace().clone());
    let built =
        Raft::build(identity.node_id, core_config, pool.clone(), storage.log.clone(), storage.state.clone()).await;
    let raft = built.map_err(|source| StartError::RaftCore { source: Box::new(source) })?;
    let state = storage.state.store();
    if let Ok(applied) = state.view().and_then(|view| view.applied_index()) {
        state.watches().publish(applied, &konsul_state::Changes::default());
    }
    let last_applied = state.view().and_then(|view| position_of(&view)).ok().and_then(|(log_id, _)| log_id);
    let participation = Participation::new(clock.now(), last_applied.max(storage.log.committed()), local_faults);
    let fence_reason = storage.fence.reason();
    metrics.raft.fenced.set(u64::from(fence_reason.is_some()));
    if let Some(why) = fence_reason {
        tracing::error!(message_id = events::NODE_FENCED, %why, "fenced since before the start");
    }
    let tasks = Tasks::on_current_runtime(pool.request_runtime().clone());
    Ok(Replica {
        raft,
        storage,
        space,
        pool,
        identity,
        info: ArcSwap::from_pointee(info),
        settings: RuntimeSettings::from_config(&config),
        clock,
        metrics,
        tasks,
        leadership: Leadership::new(clock, config.election_max),
        participation,
    })
}
