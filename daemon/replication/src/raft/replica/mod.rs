//! This node as a member: its raft core, its storage, its connections, and its knowledge of the leader.
//!
//! Every other part of consensus builds on it. It proposes nothing and permits no reads.

mod disk;
mod divergence;
mod leadership;
mod local_faults;
mod log_agreement;
mod log_ends;
mod participation;
mod progress;
mod status;
mod tasks;

use disk::DiskSpeedMeter;
pub(super) use disk::STALL_THRESHOLD;
pub(super) use divergence::{check_leader_log, check_not_diverged};
pub(super) use leadership::{Leadership, OwnVoterRole, RETRY_BACKOFF_MIN};
pub use local_faults::LocalFaults;
pub(super) use local_faults::{LEADER_PATH, LEADER_PATH_FAILURE_TIME};
pub(super) use log_ends::LogEndHistory;
pub(super) use participation::Participation;
#[cfg(test)]
pub(super) use progress::UNREPORTED_PROGRESS;
pub(super) use progress::{LogPositions, MemberProgress, OUTPACED_FACTOR, ProgressMeter};
pub(super) use status::role_of;
pub use status::{LeaderContact, MemberStatus, Peer, Role, Status, node_uuid};
pub(super) use tasks::Tasks;

use super::config::RuntimeSettings;
use super::messages::{EntryRefusal, PeerRefusal, PeerResponse, PeerResult, Progress, Request};
use crate::clock::Clock;
use crate::metrics::ReplicationMetrics;
use crate::peer::{CallError, Pool};
use crate::raft_types::{LeaderId, NodeInfo, TypeConfig};
use crate::storage::{Identity, SpaceMonitor, StateMachine, StateStore, Storage};
use crate::watch::Watches;
use arc_swap::ArcSwap;
use bytes::Bytes;
use konsul_state::{DecodeError, StateError};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;

pub(super) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The number of leases without a leader after which an election cannot be the reason.
const LEADERLESS_AFTER_LEASES: u32 = 6;

/// The data of this node that every part of consensus needs.
pub(super) struct Replica {
    pub(super) raft: Raft,
    pub(super) storage: Storage,
    pub(super) space: Arc<SpaceMonitor>,
    pub(super) pool: Pool,
    pub(super) identity: Identity,
    /// The name and the addresses that the membership should have for this node.
    pub(super) info: ArcSwap<NodeInfo>,
    pub(super) settings: RuntimeSettings,
    pub(super) clock: Clock,
    pub(super) metrics: ReplicationMetrics,
    pub(super) tasks: Tasks,
    pub(super) leadership: Leadership,
    pub(super) participation: Participation,
}

/// The reason why a member did not answer a request.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallFailed {
    #[error(transparent)]
    Transport(#[from] CallError),
    #[error("its response cannot be read: {0}")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Refused(#[from] PeerRefusal),
}

impl Replica {
    /// Returns the name and the addresses that the membership should have for this node.
    pub(super) fn info(&self) -> NodeInfo {
        NodeInfo::clone(&self.info.load())
    }

    /// Returns the replicated state as this node has applied it.
    pub(super) fn state(&self) -> &Arc<StateStore> {
        self.storage.state.store()
    }

    /// Returns the judge of this node's disks.
    pub(super) fn disk_meter(&self) -> DiskSpeedMeter {
        DiskSpeedMeter::from_storage(&self.storage)
    }

    /// Returns for how long an overdue write has waited for this node's disks, if there is one.
    pub(super) fn overdue_write_wait(&self) -> Option<Duration> {
        self.disk_meter().overdue_write_wait(self.settings.lease)
    }

    pub(super) fn progress_meter(&self) -> &ProgressMeter {
        &self.participation.progress_meter
    }

    /// Returns the progress of this node.
    pub(super) fn progress(&self) -> Progress {
        let refusal = if self.space.is_unwritable() { EntryRefusal::DiskReadOnly } else { EntryRefusal::DiskFull };
        Progress {
            oldest_entry_wait: self.progress_meter().oldest_entry_wait(self.clock.now()),
            stall_threshold: self.progress_meter().stall_threshold(self.disk_meter().last_write_time()),
            next_entry_refusal: self.space.is_disk_full().then_some(refusal),
            recent_handovers: self.progress_meter().recent_handovers(self.clock.now()),
            is_blocked_locally: !self.participation.local_faults.not_ready_reasons().is_empty(),
        }
    }

    /// Returns the progress of a member whose log ends at `matched`. Only the leader knows it.
    pub(super) fn progress_of(&self, id: u64, matched: Option<u64>) -> Progress {
        if id == self.identity.node_id {
            self.progress()
        } else {
            self.progress_meter().member_progress(id, matched, self.clock.now())
        }
    }

    /// Returns for how long the state has lacked a committed entry, if that is longer than the usual delay of replication.
    pub(super) fn overdue_entry_wait(&self) -> Option<Duration> {
        Some(self.progress_meter().apply_wait(self.clock.now())).filter(|waited| *waited >= self.settings.lease)
    }

    /// Returns the watches, which wake waiters when the state changes.
    pub(super) fn watches(&self) -> &Watches {
        self.state().watches()
    }

    /// Returns the cluster version, which determines what the log may contain, as far as this node has applied it.
    pub(super) fn cluster_version(&self) -> Result<u32, StateError> {
        self.state().view()?.cluster_version()
    }

    /// Returns this node's knowledge of its leader. This reads only a few atomics.
    pub(super) fn leader_contact(&self) -> LeaderContact {
        let myself = self.identity.node_id;
        let leader = self.leadership.leader(myself);
        let is_leader = leader == Some(myself);
        let since_heard = if is_leader { Some(Duration::ZERO) } else { self.leadership.since_leader_heard() };
        let is_current = is_leader || self.participation.has_caught_up();
        let staleness = match since_heard {
            Some(silence) if is_current => silence.max(self.overdue_entry_wait().unwrap_or_default()),
            // The cluster may have changed at any time since the newest entry that this node has.
            Some(_) | None => {
                let newest_entry_age = self.state().cluster_clock().newest_entry_age().unwrap_or_default();
                newest_entry_age.max(self.clock.now().since_clock_start())
            }
        };
        LeaderContact { is_leader_known: leader.is_some(), is_leader, since_heard, staleness }
    }

    /// Whether this node leads, as far as openraft knows. Whether it may answer is another question.
    pub(super) fn claims_leadership(&self) -> bool {
        self.leadership.claimed_leader() == Some(self.identity.node_id)
    }

    /// Returns the term that this node leads, or `None` if it does not lead with the acknowledgement of a majority.
    pub(super) fn leading_term(&self) -> Option<u64> {
        let metrics = self.raft.server_metrics();
        let (state, term) = {
            let now = metrics.borrow_watched();
            (now.state, now.vote.leader_id.term)
        };
        (state == ServerState::Leader && self.leader_contact().is_leader).then_some(term)
    }

    /// Whether this node leads and no majority answers it.
    pub(super) fn leads_without_quorum(&self) -> bool {
        self.claims_leadership() && !self.leadership.has_quorum()
    }

    /// Returns another node that openraft names as the leader, acknowledged or not. It is the node to send requests to.
    pub(super) fn claimed_leader(&self) -> Option<Peer> {
        let id = self.leadership.claimed_leader().filter(|id| *id != self.identity.node_id)?;
        self.peer(id)
    }

    /// Returns that node if this one hears it at present. A write to a silent leader would wait in TCP, and arrive when the network
    /// returns, perhaps after its client has written a newer value through another server.
    pub(super) fn leader_for_writes(&self) -> Option<Peer> {
        self.claimed_leader().filter(|leader| self.leadership.hears(leader.id))
    }

    /// Returns the acknowledged leader, if one is known.
    pub(super) fn leader(&self) -> Option<Peer> {
        self.peer(self.leadership.leader(self.identity.node_id)?)
    }

    /// Whether there was no contact to a leader for longer than an election takes.
    pub(super) fn is_leaderless(&self) -> bool {
        let contact = self.leader_contact();
        let silent_max = self.settings.lease * LEADERLESS_AFTER_LEASES;
        // A restarted voter respects the lease that it may have granted before.
        let has_run_long = self.participation.uptime(self.clock.now()) >= self.settings.lease + silent_max;
        let is_silent = match contact.since_heard {
            Some(silence) => silence >= silent_max,
            None => has_run_long,
        };
        !contact.is_leader_known && is_silent
    }

    /// Returns how long a request waits for a leader. In an outage, the wait would only delay a node that is stopping.
    pub(super) fn leader_wait_max(&self) -> Duration {
        if self.participation.is_draining() && self.is_leaderless() {
            Duration::ZERO
        } else {
            self.settings.leader_wait
        }
    }

    /// Returns the member with this id.
    pub(super) fn peer(&self, id: u64) -> Option<Peer> {
        let metrics = self.raft.server_metrics();
        let now = metrics.borrow_watched();
        now.membership_config.membership().get_node(&id).map(|info| Peer { id, info: info.clone() })
    }

    /// Whether this id was removed for good: it is retired, and in no committed membership. While its removal is in progress, its vote may
    /// still be needed.
    pub(super) fn is_removed(&self, id: u64) -> Result<bool, StateError> {
        if !self.state().view()?.is_retired(id)? {
            return Ok(false);
        }
        let now = self.raft.metrics().borrow_watched().clone();
        let memberships = [now.membership_config, now.committed_membership_config];
        Ok(memberships.iter().all(|stored| stored.membership().get_node(&id).is_none()))
    }

    /// Returns the role of this node.
    pub(super) fn role(&self) -> Role {
        role_of(self.raft.server_metrics().borrow_watched().state)
    }

    /// Whether this node is the only voter.
    pub(super) fn is_only_voter(&self) -> bool {
        OwnVoterRole::from_metrics(&self.raft.metrics().borrow_watched()) == OwnVoterRole::OnlyVoter
    }

    /// Returns the leader that this node last voted for.
    pub(super) fn last_vote(&self) -> Option<LeaderId> {
        self.storage.log.vote().map(|vote| vote.leader_id)
    }

    /// Sends a request to another member, and waits at most `limit` for the response. `A` is the type of the response to this request.
    pub(super) async fn call<A: PeerResponse>(
        &self,
        peer: &Peer,
        request: &Request<'_>,
        limit: Duration,
    ) -> Result<A, CallFailed> {
        let response = self.pool.call(peer.id, &peer.info, Bytes::from(request.encode()), limit).await?;
        Ok(PeerResult::<A>::decode(&response)??)
    }

    /// Returns the reason why this node no longer takes part, if its disk was restored to an older state.
    pub(super) fn rollback_reason(&self) -> Option<String> {
        let why = self.pool.disk_states().own_rollback_reason()?;
        Some(format!(
            "{why}; the node joins the cluster again by itself, under another id, as soon as a leader admits it"
        ))
    }

    /// Returns the reason why this node answers no clients, if it is fenced.
    pub(super) fn fence_reason(&self) -> Option<String> {
        self.rollback_reason().or_else(|| self.storage.fence.reason())
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.storage.fence.is_fenced() || self.pool.disk_states().is_own_disk_rolled_back()
    }

    /// Enables elections if this node may campaign. It may not while it stops, nor while it is fenced, unless no other node could lead.
    pub(super) fn update_campaigning(&self) {
        let may_campaign = self.participation.first_vote.may_campaign() && !self.participation.is_draining();
        self.raft.runtime_config().elect(may_campaign && (!self.is_fenced() || self.is_only_voter()));
    }

    /// Makes this node depart, because it no longer belongs to the cluster. It must not disturb the cluster with elections either.
    pub(super) fn depart(&self, reason: String) {
        self.raft.runtime_config().elect(false);
        self.participation.depart(reason);
    }
}
