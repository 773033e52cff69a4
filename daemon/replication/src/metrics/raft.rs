//! Metrics of raft: the leader, the indexes, and how long a write takes.

use super::{
    Gauge, OneLabel, PeerGauges, SecondsGauge, group_size_histogram, latency_ms_histogram, register_default,
    register_family, register_metric,
};
use konsul_state::Command;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family, histogram::Histogram};
use prometheus_client::registry::Registry;
use std::time::Duration;

/// Consensus as this node sees it. Gauges of peers are the leader's view: clear them when leadership ends.
#[derive(Debug, Clone)]
pub struct RaftMetrics {
    pub is_leader: Gauge,
    pub term: Gauge,
    pub voters: Gauge,
    pub members: Gauge,
    pub leader_changes: Counter,
    pub last_log_index: Gauge,
    pub commit_index: Gauge,
    pub applied_index: Gauge,
    pub snapshot_index: Gauge,
    /// Since the oldest entry of the log was seen first.
    pub log_oldest_age_seconds: SecondsGauge,
    pub has_quorum: Gauge,
    /// Comparisons, made by this node as the leader, in which states differed.
    pub state_digest_mismatch: Counter,
    /// Comparisons, made by this node as the leader, in which a majority of the voters held the same state.
    pub comparisons_with_majority: Counter,
    /// Between two comparisons; 0: only when asked.
    pub compare_interval_seconds: SecondsGauge,
    /// Log index of the newest digest that this node took of its state.
    pub state_digest_index: Gauge,
    /// 1 while this node refuses all requests.
    pub fenced: Gauge,
    /// Milliseconds from proposal to applied.
    pub apply_latency_ms: Histogram,
    /// Observed by the leader.
    pub commit_latency: CommitLatency,
    pub unapplied_entries: Gauge,
    pub progress_wait_seconds: SecondsGauge,
    pub inflight_bytes: Gauge,
    /// Commands that shared one log entry.
    pub commands_per_group: Histogram,
    /// Commands proposed by this node and applied.
    pub applied_commands: AppliedCommandCounters,
    /// Reads that asked for the consistency gate.
    pub reads: ReadCounters,
    role: Family<OneLabel, Gauge>,
    apply_errors: Family<OneLabel, Counter>,
    elections: Family<OneLabel, Counter>,
    replication_lag: PeerGauges<u64>,
    replication_lag_seconds: PeerGauges<f64>,
    last_contact_seconds: PeerGauges<f64>,
}

/// How long entries take from this node's log to a majority; counted while this node leads.
#[derive(Debug, Clone)]
pub struct CommitLatency {
    latency_ms: Histogram,
    is_leader: Gauge,
}

impl CommitLatency {
    /// Whether this node leads.
    pub fn is_recording(&self) -> bool {
        self.is_leader.get() == 1
    }

    /// From append to acknowledged by a majority.
    pub fn observe(&self, took: Duration) {
        self.latency_ms.observe(took.as_secs_f64() * 1e3);
    }
}

/// A counter for each type of command, there from the start: counting takes no lock.
#[derive(Debug, Clone)]
pub struct AppliedCommandCounters(Vec<(&'static str, Counter)>);

/// A counter for each consistency, there from the start.
#[derive(Debug, Clone)]
pub struct ReadCounters {
    pub stale: Counter,
    pub leader: Counter,
    pub strong: Counter,
}

/// A member by its node id.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerLabel {
    pub peer: u64,
}

/// How far a member is, as the leader knows; `None`: not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// Its node id.
    pub node_id: u64,
    /// Entries that it is behind.
    pub lag_entries: Option<u64>,
    /// How long ago the leader's log ended where this one's ends.
    pub lag_time: Option<Duration>,
    /// Since it last answered.
    pub last_contact: Option<Duration>,
}

label! {
    /// Role of a node; exactly one series of `konsul_raft_role` is 1.
    pub enum RoleMetric {
        Leader => "leader",
        Follower => "follower",
        Candidate => "candidate",
        Learner => "learner",
        Recovering => "recovering",
    }
}

label! {
    /// How a candidacy of this node ended.
    pub enum Election {
        Won => "won",
        /// Another leads, or the majority did not answer.
        Lost => "lost",
    }
}

label! {
    /// Why a proposal was not applied.
    pub enum ProposalFailure {
        NoLeader => "no_leader",
        Timeout => "timeout",
        Busy => "busy",
        ReadOnly => "read_only",
        TooLarge => "too_large",
        Stopping => "stopping",
    }
}

impl AppliedCommandCounters {
    fn from_family(family: &Family<OneLabel, Counter>) -> AppliedCommandCounters {
        let counter = |command| family.get_or_create_owned(&[("type", command)]);
        AppliedCommandCounters(
            Command::METRIC_LABELS.concat().into_iter().map(|label| (label, counter(label))).collect(),
        )
    }

    /// Counts a command of this type.
    pub fn count_command(&self, label: &'static str) {
        if let Some((_, counter)) = self.0.iter().find(|(known, _)| *known == label) {
            counter.inc();
        }
    }
}

impl ReadCounters {
    fn from_family(family: &Family<OneLabel, Counter>) -> ReadCounters {
        let counter = |consistency| family.get_or_create_owned(&[("consistency", consistency)]);
        ReadCounters { stale: counter("stale"), leader: counter("leader"), strong: counter("strong") }
    }
}

impl RaftMetrics {
    /// Creates and registers the metrics.
    #[rustfmt::skip]
    pub fn new(registry: &mut Registry) -> RaftMetrics {
        let is_leader: Gauge = register_default(registry, "raft_is_leader", "1 on the leader; a sum other than 1 over the cluster means no leader, or an old one that has not noticed yet");
        let raft = RaftMetrics {
            role: register_default(registry, "raft_role", "1 for the current role; a node that stays a candidate cannot reach a majority"),
            term: register_default(registry, "raft_term", "Current term; a steady rise means elections"),
            voters: register_default(registry, "raft_voters", "Voting members"),
            members: register_default(registry, "raft_members", "Members, learners included"),
            leader_changes: register_default(registry, "raft_leader_changes", "Changes of leader seen by this node; a rise means failed nodes or slow disks or network"),
            elections: register_family(registry, "raft_elections", "Elections that this node started, by outcome; a rise of lost means that it reaches no majority", "outcome", Election::ALL.map(Election::word)),
            has_quorum: register_default(registry, "raft_has_quorum", "1 while a majority acknowledged the leader within a lease; 0 means no writes"),
            state_digest_mismatch: register_default(registry, "raft_state_digest_mismatch", "Comparisons by this node, as the leader, in which the members' states differed; any rise means that data is damaged on one of them"),
            comparisons_with_majority: register_default(registry, "raft_states_compared", "Comparisons by this node, as the leader, in which a majority had the same state; if it rises on no node, damaged data stays unnoticed"),
            compare_interval_seconds: register_default(registry, "raft_compare_interval_seconds", "Configured interval between comparisons; 0: only on request"),
            state_digest_index: register_default(registry, "raft_state_digest_index", "Log index of the last digest of this node's state; it does not change if states are not compared"),
            fenced: register_default(registry, "raft_fenced", "1 while this node answers no clients, because its state differs from that of the majority"),
            last_contact_seconds: PeerGauges::new(registry, "raft_last_contact_seconds", "Seconds since the peer last answered the leader; above one heartbeat, the peer is slow or down"),
            last_log_index: register_default(registry, "raft_last_log_index", "Last index in this node's log"),
            commit_index: register_default(registry, "raft_commit_index", "Last index known committed"),
            applied_index: register_default(registry, "raft_applied_index", "Last index applied to the state"),
            snapshot_index: register_default(registry, "raft_snapshot_index", "Index of the newest snapshot"),
            log_oldest_age_seconds: register_default(registry, "raft_log_oldest_age_seconds", "Age of the oldest log entry, counted from the start of this process at most; if a restore takes longer, the node never catches up: raise raft.keep_entries"),
            replication_lag: PeerGauges::new(registry, "raft_replication_lag", "Entries the peer is behind the leader; a steady rise means it cannot keep up"),
            replication_lag_seconds: PeerGauges::new(registry, "raft_replication_lag_seconds", "Age of the leader's first entry that the peer does not have; a steady rise means that the peer cannot keep up"),
            apply_latency_ms: register_metric(registry, latency_ms_histogram(), "raft_apply_latency_ms", "Milliseconds that a client waits for a write"),
            commit_latency: CommitLatency {
                latency_ms: register_metric(registry, latency_ms_histogram(), "raft_commit_latency_ms", "Milliseconds from append to acknowledged by a majority"),
                is_leader: is_leader.clone(),
            },
            is_leader,
            applied_commands: AppliedCommandCounters::from_family(&register_default(registry, "raft_apply", "Commands sent through this node and applied, by type; the sum over the cluster is all of them")),
            reads: ReadCounters::from_family(&register_default(registry, "raft_reads", "Reads by consistency; strong reads cost messages to a majority")),
            apply_errors: register_family(registry, "raft_apply_errors", "Proposals that were not applied, by reason; timeout means the outcome is unknown", "reason", ProposalFailure::ALL.map(ProposalFailure::word)),
            commands_per_group: register_metric(registry, group_size_histogram(), "raft_group_commands", "Commands of this node's clients in one log entry; it rises with the number of simultaneous writers"),
            unapplied_entries: register_default(registry, "raft_fsm_pending", "Committed entries not yet applied; a rise means applying is the bottleneck"),
            progress_wait_seconds: register_default(registry, "raft_progress_wait_seconds", "How long the oldest known log entry has waited to be applied here, and on the leader to be committed; a steady rise means that this node makes no progress"),
            inflight_bytes: register_default(registry, "raft_inflight_bytes", "Bytes of writes without a response yet; at raft.inflight_bytes_max writes get 429"),
        };
        raft.set_role(RoleMetric::Recovering);
        raft
    }

    /// Sets this role to 1 and all others to 0.
    pub fn set_role(&self, now: RoleMetric) {
        for role in RoleMetric::ALL {
            self.role.get_or_create(&[("role", role.word())]).set(u64::from(role == now));
        }
        self.is_leader.set(u64::from(now == RoleMetric::Leader));
    }

    /// Counts a proposal that was not applied.
    pub fn count_failed_proposal(&self, why: ProposalFailure) {
        self.apply_errors.get_or_create(&[("reason", why.word())]).inc();
    }

    /// Counts the end of a candidacy.
    pub fn count_election(&self, outcome: Election) {
        self.elections.get_or_create(&[("outcome", outcome.word())]).inc();
    }

    /// Shows how far the members are; nodes that are no members are forgotten.
    pub fn set_peer_progress(&self, members: &[PeerProgress]) {
        let lag = members.iter().filter_map(|member| Some((member.node_id, member.lag_entries?)));
        let seconds = |of: fn(&PeerProgress) -> Option<Duration>| {
            members.iter().filter_map(move |member| Some((member.node_id, of(member)?.as_secs_f64()))).collect()
        };
        self.replication_lag.set_all(&lag.collect());
        self.replication_lag_seconds.set_all(&seconds(|member| member.lag_time));
        self.last_contact_seconds.set_all(&seconds(|member| member.last_contact));
    }

    /// Forgets what only a leader knows of its peers.
    pub fn clear_peer_progress(&self) {
        self.set_peer_progress(&[]);
    }
}
