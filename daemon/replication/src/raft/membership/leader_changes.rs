//! The members as the leader sees them, and the changes that it can make. Other parts decide which change is due.
//!
//! A change is always based on the membership that was seen. If the membership has changed since, the change is not made.

use super::super::proposer::ProposeError;
use super::super::replica::Peer;
use super::Membership;
use crate::raft_types::{LogId, NodeInfo, TypeConfig};
use konsul_api::time::millis;
use konsul_state::{NotApplied, RetireMember, StateError};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{ClientWriteError, RaftError};
use openraft::errors::ChangeMembershipError;
use openraft::{ChangeMembers, Instant as _, Precondition, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A membership change that takes longer is left to the next round, or the next leader.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The leader counts on the vote of a member that answered within this time.
const SILENCE_THRESHOLD: Duration = Duration::from_secs(1);

/// Interval at which the responses of members are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}

/// One member as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedMember {
    pub peer: Peer,
    pub is_voter: bool,
    pub is_leader: bool,
    /// Whether it is meant to stay a learner.
    pub stays_learner: bool,
    /// Whether its id was retired, because the member is about to be removed.
    pub is_id_retired: bool,
    /// The last entry up to which its log is known to match the leader's.
    pub matched_position: Option<LogPosition>,
    /// The time since it last answered this leader; zero for the leader itself.
    pub silent_for: Option<Duration>,
    /// Whether it answered recently, so that the leader can count on its vote.
    pub is_responsive: bool,
    /// Whether its state differs from that of the others. Then it answers no clients and does not vote.
    pub is_fenced: bool,
    /// Whether it stores and applies entries in time.
    pub keeps_up: bool,
}

/// The membership and its members, at one point in time, as the leader sees them.
#[derive(Debug, Clone)]
pub struct ObservedMembership {
    pub term: u64,
    pub last_index: u64,
    /// Whether a change was begun and not finished.
    pub is_joint_config: bool,
    /// Whether the newest membership is committed.
    pub is_committed: bool,
    pub members: Vec<ObservedMember>,
    /// The log id of the membership, which a change is based on.
    membership_log_id: Option<LogId>,
    /// The voters after an unfinished change is completed.
    target_voters: BTreeSet<u64>,
}

/// A change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Completes an unfinished change.
    Flatten,
    /// Makes a learner a voter. The members that it replaces are removed, and in the same change another voter may become a learner.
    Promote { id: u64, replaces: BTreeSet<u64>, demotes: Option<u64> },
    /// Makes a voter a learner.
    Demote { id: u64 },
    /// Removes a member.
    Remove { id: u64 },
    /// Changes the name or the addresses of a member.
    Move { id: u64, info: NodeInfo },
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Change::Flatten => write!(f, "complete an unfinished change"),
            Change::Promote { id, replaces, demotes } => {
                write!(f, "promote node {id}")?;
                replaces.iter().try_for_each(|old| write!(f, ", remove node {old}"))?;
                demotes.iter().try_for_each(|silent| write!(f, ", demote node {silent}"))
            }
            Change::Demote { id } => write!(f, "demote node {id}"),
            Change::Remove { id } => write!(f, "remove node {id}"),
            Change::Move { id, .. } => write!(f, "update the name and addresses of node {id}"),
        }
    }
}

/// The reason why a change was not made, or why its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("this node is no longer the leader")]
    NotLeader,
    #[error("the membership has changed in the meantime")]
    ConcurrentChange,
    #[error("read the state")]
    ReadState {
        #[source]
        source: StateError,
    },
    #[error("retire node {id}")]
    RetireNodeId {
        id: u64,
        #[source]
        source: ProposeError,
    },
    #[error("openraft refused the change")]
    RefusedByRaft {
        #[source]
        source: Box<RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
    },
    #[error("the change was not committed within {waited_ms} ms; the next leader completes or discards it")]
    TimedOut { waited_ms: u64 },
}

impl ObservedMembership {
    /// Returns a settled membership, for tests.
    pub fn settled_for_test(term: u64, last_index: u64, members: Vec<ObservedMember>) -> ObservedMembership {
        let target_voters = members.iter().filter(|member| member.is_voter).map(|member| member.peer.id).collect();
        ObservedMembership {
            term,
            last_index,
            is_joint_config: false,
            is_committed: true,
            members,
            membership_log_id: None,
            target_voters,
        }
    }

    /// Returns the member with this id.
    pub fn member(&self, id: u64) -> Option<&ObservedMember> {
        self.members.iter().find(|member| member.peer.id == id)
    }
}

impl Membership {
    /// Whether this id was removed for good.
    pub fn is_removed(&self, id: u64) -> Result<bool, StateError> {
        self.replica.is_removed(id)
    }

    /// Returns a permit to decide on a change and make it. Only one permit exists at a time. `None` means that the node is stopping.
    pub async fn acquire_change_permit(&self) -> Option<tokio::sync::SemaphorePermit<'_>> {
        self.change_lock.acquire().await.ok()
    }

    /// Returns the time after which a silent server counts as not answering: the threshold of the policy, but at least two leases. On a
    /// busy machine, a heartbeat may be late without a failure, and elections allow for that as well.
    pub fn silence_threshold(&self, threshold: Duration) -> Duration {
        threshold.max(self.replica.settings.lease * 2)
    }

    /// Returns the members as this leader sees them, or `None` if this node does not lead.
    pub fn observe_as_leader(&self) -> Result<Option<ObservedMembership>, StateError> {
        let now = self.replica.raft.metrics().borrow_watched().clone();
        if now.state != ServerState::Leader || !self.replica.leader_contact().is_leader {
            return Ok(None);
        }
        let view = self.replica.state().view()?;
        let learners = self.permanent_learners_in(&view)?.ids;
        let fenced = self.replica.participation.fenced_members();
        let membership = now.membership_config.membership();
        let mut members = Vec::new();
        for (id, info) in membership.nodes() {
            let is_leader = *id == now.id;
            let matched = if is_leader { now.last_applied } else { matched_log_id(&now, *id) };
            let heard = now.heartbeat.as_ref().and_then(|h| h.get(id)).copied().flatten();
            let silent_for = if is_leader { Some(Duration::ZERO) } else { heard.map(|at| at.elapsed()) };
            members.push(ObservedMember {
                peer: Peer { id: *id, info: info.clone() },
                is_voter: membership.voter_ids().any(|voter| voter == *id),
                is_leader,
                stays_learner: learners.contains(id),
                is_id_retired: view.is_retired(*id)?,
                matched_position: matched
                    .map(|at| LogPosition { term: at.committed_leader_id().term, index: at.index }),
                silent_for,
                is_responsive: silent_for
                    .is_some_and(|silent_for| silent_for <= self.silence_threshold(SILENCE_THRESHOLD)),
                is_fenced: fenced.contains(id),
                keeps_up: self.replica.progress_of(*id, matched.map(|at| at.index)).unhealthy_reason().is_none(),
            });
        }
        let joint = membership.get_joint_config();
        Ok(Some(ObservedMembership {
            term: now.current_term,
            last_index: now.last_log_index.unwrap_or(0),
            is_joint_config: joint.len() > 1,
            is_committed: *now.membership_config.log_id() <= now.local_committed,
            members,
            membership_log_id: *now.membership_config.log_id(),
            target_voters: joint.last().cloned().unwrap_or_default(),
        }))
    }

    /// Whether this node is meant to stay a learner, as far as its own state says.
    pub fn stays_learner(&self) -> bool {
        let known = self.replica.state().view().and_then(|view| self.permanent_learners_in(&view));
        known.is_ok_and(|learners| learners.ids.contains(&self.replica.identity.node_id))
    }

    /// Returns the members, and checks again which of them answer: a voter that died a moment ago must not be counted on when another voter
    /// loses its vote. Waits for the next heartbeat, or until it is clear which members missed it.
    pub(super) async fn observe_fresh_as_leader(&self) -> Result<Option<ObservedMembership>, StateError> {
        let started = Instant::now();
        let longest = self.silence_threshold(SILENCE_THRESHOLD);
        loop {
            let waited = started.elapsed();
            let Some(mut seen) = self.observe_as_leader()? else { return Ok(None) };
            for member in &mut seen.members {
                // Only a response that arrived since this call began counts.
                member.is_responsive = member.is_leader || member.silent_for.is_some_and(|silent| silent < waited);
            }
            // A member that lags gets the same time to catch up.
            if waited >= longest || seen.members.iter().all(|member| member.is_responsive && member.keeps_up) {
                return Ok(Some(seen));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes this change as the leader, if the membership is still the one that was seen. Ids that are removed are retired first: from then
    /// on every later leader removes them, and no member connects to them again.
    pub async fn apply_change(&self, seen: &ObservedMembership, change: &Change) -> Result<(), ChangeError> {
        debug_assert_eq!(self.change_lock.available_permits(), 0, "the members are changed one change at a time");
        for gone in removed_node_ids(change) {
            self.retire_node_id(gone).await?;
        }
        tracing::info!(%change, "the membership changes");
        let (change, retain) = to_openraft(seen, change);
        let based_on = [Precondition::LastMembershipLogId { last_membership_log_id: seen.membership_log_id }];
        let changed = self.replica.raft.change_membership_if(change, retain, based_on);
        match tokio::time::timeout(CHANGE_TIMEOUT, changed).await {
            Ok(Ok(_)) => {
                tracing::info!("the membership has changed");
                Ok(())
            }
            Ok(Err(error)) => Err(change_error(error)),
            Err(_) => Err(ChangeError::TimedOut { waited_ms: millis(CHANGE_TIMEOUT) }),
        }
    }

    async fn retire_node_id(&self, id: u64) -> Result<(), ChangeError> {
        let retired = self.replica.state().view().and_then(|view| view.is_retired(id));
        if retired.map_err(|source| ChangeError::ReadState { source })? {
            return Ok(());
        }
        match self.proposer.propose(&RetireMember { node_id: id }).await {
            Ok(_) => Ok(()),
            // The log never granted this id, so there is nothing to retire.
            Err(ProposeError::NotApplied(NotApplied::Refused(why))) => {
                tracing::info!(node = id, why, "the node could not be recorded as removed");
                Ok(())
            }
            Err(source) => Err(ChangeError::RetireNodeId { id, source }),
        }
    }
}

fn matched_log_id(now: &openraft::RaftMetrics<TypeConfig>, id: u64) -> Option<LogId> {
    now.replication.as_ref().and_then(|replication| replication.get(&id)).copied().flatten()
}

fn removed_node_ids(change: &Change) -> Vec<u64> {
    match change {
        Change::Promote { replaces, .. } => replaces.iter().copied().collect(),
        Change::Remove { id } => vec![*id],
        Change::Flatten | Change::Demote { .. } | Change::Move { .. } => Vec::new(),
    }
}

/// Translates a change for openraft. Also returns whether removed voters stay as learners.
fn to_openraft(seen: &ObservedMembership, change: &Change) -> (ChangeMembers<u64, NodeInfo>, bool) {
    let voters = &seen.target_voters;
    let without = |gone: &BTreeSet<u64>| voters.difference(gone).copied().collect::<BTreeSet<u64>>();
    match change {
        // A node that lost its vote stays a member for now: if it was retired, it is removed next; if it was demoted, it stays.
        Change::Flatten => (ChangeMembers::ReplaceAllVoters(voters.clone()), true),
        Change::Promote { id, replaces, demotes } => {
            let mut voters = without(&replaces.iter().copied().chain(*demotes).collect());
            voters.insert(*id);
            // A replaced member that stays for now is retired, and is removed in the next change.
            (ChangeMembers::ReplaceAllVoters(voters), demotes.is_some())
        }
        Change::Demote { id } => (ChangeMembers::RemoveVoters(BTreeSet::from([*id])), true),
        Change::Remove { id } if voters.contains(id) => (ChangeMembers::RemoveVoters(BTreeSet::from([*id])), false),
        Change::Remove { id } => (ChangeMembers::RemoveNodes(BTreeSet::from([*id])), false),
        Change::Move { id, info } => (ChangeMembers::SetNodes(BTreeMap::from([(*id, info.clone())])), true),
    }
}

pub(super) fn change_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ChangeError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => ChangeError::NotLeader,
        RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => ChangeError::ConcurrentChange,
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        )) => ChangeError::ConcurrentChange,
        source => ChangeError::RefusedByRaft { source: Box::new(source) },
    }
}
