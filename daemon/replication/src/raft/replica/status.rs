//! The status of the cluster as this node sees it, for users and programs.

use super::super::messages::Progress;
use super::Replica;
use crate::raft_types::NodeInfo;
pub use konsul_api::cluster::Role;
use konsul_api::time::millis;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::time::Duration;

/// A voter that was silent for longer counts as not answering.
const SILENCE_THRESHOLD: Duration = Duration::from_secs(1);

/// Returns the role of a node whose Raft core is in this state. One that is stopping counts as no member.
pub(in crate::raft) fn role_of(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Joining,
    }
}

/// A member as the answering node knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub id: u64,
    pub info: NodeInfo,
}

/// This node's current knowledge of its leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaderContact {
    /// Whether a leader is known and, if it is this node, it is in contact with a quorum.
    pub is_leader_known: bool,
    /// Whether this node leads.
    pub is_leader: bool,
    /// The time since the leader was last heard; zero on the leader; `None` if it was never heard.
    pub since_heard: Option<Duration>,
    /// For how long the leader may have had a newer state than this node.
    pub staleness: Duration,
}

impl LeaderContact {
    /// Describes data of this age that does not come from the leader.
    pub fn with_staleness(is_leader_known: bool, staleness: Duration) -> LeaderContact {
        LeaderContact { is_leader_known, is_leader: false, since_heard: Some(staleness), staleness }
    }

    /// Whether the state is certainly not older than this. Before a leader was heard, its age depends on the dates of two hosts.
    pub fn is_fresh_within(&self, age_max: Duration) -> bool {
        self.since_heard.is_some() && self.staleness <= age_max
    }
}

/// One member in a [`Status`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub peer: Peer,
    /// During a change, this describes the old voters: operators stop an old server as soon as they see that the new one votes.
    pub is_voter: bool,
    pub is_leader: bool,
    /// The number of entries behind the leader. Only the leader knows it.
    pub lag_entries: Option<u64>,
    /// The time since it last answered the leader. Only the leader knows it.
    pub last_contact: Option<Duration>,
    /// Whether its state differs from that of the others, so that it does not vote. Only the leader knows it.
    pub is_fenced: bool,
    /// Only the leader knows it.
    pub progress: Option<Progress>,
}

/// The status of the cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// A UUID; `None` before the node is a member.
    pub cluster_id: Option<[u8; 16]>,
    pub node: Peer,
    pub role: Role,
    pub term: u64,
    pub last_log_index: u64,
    pub commit_index: u64,
    pub applied_index: u64,
    pub snapshot_index: u64,
    pub contact: LeaderContact,
    pub leader: Option<Peer>,
    pub members: Vec<MemberStatus>,
    /// The voters, a majority of which must agree. While the members change, there are two sets, and a majority of each must agree.
    pub voter_sets: Vec<BTreeSet<u64>>,
    /// Whether the membership is committed and no change of it is in progress.
    pub is_membership_stable: bool,
    /// The log index of the membership.
    pub membership_index: u64,
    /// The reason why this node accepts no writes, if there is one ("disk full: …").
    pub read_only_reason: Option<String>,
    /// The reason why this node answers no clients, if it is fenced because its state differs from that of the others.
    pub fence_reason: Option<String>,
}

/// Returns the UUID of a node, which Consul's clients expect. It is derived from the cluster id and the node id, and never changes.
pub fn node_uuid(cluster_id: [u8; 16], node_id: u64) -> String {
    let hash = Sha256::new().chain_update(cluster_id).chain_update(node_id.to_be_bytes()).finalize();
    let bytes: [u8; 16] = hash[..16].try_into().expect("a SHA-256 has 32 bytes");
    uuid::Builder::from_custom_bytes(bytes).into_uuid().to_string()
}

impl Status {
    /// Describes this node in one line for users: its role, its term, and its progress.
    pub fn summary(&self) -> String {
        let role = match self.role {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
            Role::Joining => "member without contact to its cluster yet",
        };
        let who = match &self.leader {
            Some(_) if self.contact.is_leader => {
                let voters = self.members.iter().filter(|member| member.is_voter);
                let voter_count = voters.clone().count();
                let answering =
                    voters.filter(|voter| voter.last_contact.is_some_and(|age| age < SILENCE_THRESHOLD)).count();
                format!("leader, {answering} of {voter_count} voters answer")
            }
            Some(leader) => format!("{role} of {}", leader.info.name),
            None if self.role == Role::Leader => "leader without a majority: refuses writes".to_owned(),
            None => format!("{role}, no leader is known"),
        };
        let is_stalled = |member: &&MemberStatus| member.progress.is_some_and(|progress| progress.is_stalled());
        let lag = if !self.contact.is_leader {
            format!(", {} entries behind", self.commit_index.saturating_sub(self.applied_index))
        } else if let Some(member) = self.members.iter().find(is_stalled) {
            format!(", {} does not keep up", member.peer.info.name)
        } else {
            String::new()
        };
        let read_only = self.read_only_reason.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
        let fenced =
            if self.fence_reason.is_some() { "; fenced: its state differs from that of the majority" } else { "" };
        format!("{who}, term {}{lag}{read_only}{fenced}", self.term)
    }
}

impl Replica {
    /// Returns the status of the cluster as this node sees it.
    pub(in crate::raft) fn status(&self) -> Status {
        let now = self.raft.metrics().borrow_watched().clone();
        let membership = now.membership_config.membership();
        let last_index = now.last_log_index.unwrap_or(0);
        let leader = self.leader();
        let leading = now.state == ServerState::Leader;
        let fenced = self.participation.fenced_members();
        let members = membership.nodes().map(|(id, info)| {
            let is_this_leader = leading && *id == now.id;
            // Only a leader knows this. The inner `None` means that no entry is known to be on the member.
            let matched = now.replication.as_ref().and_then(|r| r.get(id)).map(|m| m.map(|m| m.index));
            let heard = now.heartbeat.as_ref().and_then(|h| h.get(id)).copied().flatten();
            MemberStatus {
                peer: Peer { id: *id, info: info.clone() },
                is_voter: membership.get_joint_config().first().is_some_and(|voters| voters.contains(id)),
                is_leader: leader.as_ref().is_some_and(|l| l.id == *id),
                lag_entries: if is_this_leader {
                    Some(0)
                } else {
                    matched.map(|m| last_index.saturating_sub(m.unwrap_or(0)))
                },
                last_contact: if is_this_leader { Some(Duration::ZERO) } else { heard.map(|at| at.elapsed()) },
                is_fenced: leading && fenced.contains(id),
                progress: matched.map(|matched| self.progress_of(*id, matched)),
            }
        });
        let members = members.collect();
        let index = |id: Option<crate::raft_types::LogId>| id.map_or(0, |id| id.index);
        let voter_sets = membership.get_joint_config().clone();
        Status {
            is_membership_stable: voter_sets.len() == 1 && *now.membership_config.log_id() <= now.local_committed,
            voter_sets,
            membership_index: index(*now.membership_config.log_id()),
            cluster_id: Some(self.identity.cluster_id),
            node: Peer { id: now.id, info: self.info() },
            role: role_of(now.state),
            term: now.current_term,
            last_log_index: last_index,
            commit_index: index(now.local_committed),
            applied_index: index(now.last_applied),
            snapshot_index: index(now.snapshot),
            contact: self.leader_contact(),
            leader,
            members,
            read_only_reason: self.space.read_only_reason(),
            fence_reason: self.fence_reason(),
        }
    }

    /// Returns all other members.
    pub(in crate::raft) fn other_members(&self) -> Vec<Peer> {
        let myself = self.identity.node_id;
        self.status().members.into_iter().map(|member| member.peer).filter(|peer| peer.id != myself).collect()
    }

    pub(in crate::raft) fn other_voters(&self) -> Vec<Peer> {
        let voters = self.status().members.into_iter().filter(|member| member.is_voter);
        voters.map(|voter| voter.peer).filter(|voter| voter.id != self.identity.node_id).collect()
    }

    pub(in crate::raft) fn voter_count(&self) -> usize {
        self.status().members.iter().filter(|member| member.is_voter).count()
    }

    /// Returns the reasons why this node is not ready to serve, one sentence each. Empty means that it is ready.
    pub(in crate::raft) fn not_ready_reasons(&self) -> Vec<String> {
        let status = self.status();
        let mut reasons = Vec::new();
        if self.tasks.stop.is_cancelled() {
            reasons.push("the node is stopping".to_owned());
        }
        reasons.extend(self.participation.departure_reason());
        if !status.members.iter().any(|m| m.peer.id == status.node.id) {
            reasons.push("the node is not a member of the cluster yet".to_owned());
        }
        if !status.contact.is_leader_known {
            let heard = status.contact.since_heard;
            let since = heard.map_or_else(|| "since its start".to_owned(), |age| format!("for {} ms", millis(age)));
            reasons.push(format!("no cluster leader: no contact {since}"));
        }
        // A stall counts only if other servers are faster, or if requests fail. A load balancer gains nothing if all servers wait alike.
        let progress = self.progress();
        let is_failing = self.progress_meter().is_outpaced() || progress.oldest_entry_wait >= self.settings.leader_wait;
        if is_failing && let Some(stall) = progress.stall_description() {
            reasons.push(format!("the node does not keep up: {stall}"));
        }
        // A full state is the same on every node, and keeps none of them from answering reads.
        reasons.extend(
            self.space.disk_full_reason().or_else(|| self.disk_meter().stalled_write().map(|stall| stall.to_string())),
        );
        reasons.extend(self.participation.local_faults.not_ready_reasons());
        reasons.extend(status.fence_reason.map(|why| format!("the node is fenced: {why}")));
        reasons
    }
}
