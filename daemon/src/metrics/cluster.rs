//! Metrics of joins, refused connections and the audit.

use super::{
    Gauge, LinkMetrics, MembershipMetrics, OneLabel, ProblemMetrics, SessionMetrics, duplicate_process_counter, label,
    register_default, register_family,
};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;

/// Metrics of joins, refused connections and the audit.
#[derive(Debug, Clone)]
pub struct ClusterMetrics {
    pub suppressed_audit_events: Counter,
    pub lost_audit_events: Counter,
    pub recovery_epoch: Gauge,
    pub membership: MembershipMetrics,
    pub agents: AgentFleetMetrics,
    pub link: LinkMetrics,
    /// 1 on the leader while a host has the turn to reboot, and is within its time.
    pub planned_reboots: Gauge,
    /// Processes that were turned away because another one has their identity.
    pub duplicate_processes: Counter,
    pub sessions: SessionMetrics,
    pub problems: ProblemMetrics,
    joins: Family<OneLabel, Counter>,
}

/// Hosts that use the cluster without being members. Counted by the leader.
#[derive(Debug, Clone)]
pub struct AgentFleetMetrics {
    pub total: Gauge,
    pub silent: Gauge,
    /// How often many of them fell silent at the same time.
    pub mass_outages: Counter,
}

label! {
    /// Result of an attempt to join.
    pub enum JoinMetric {
        Granted => "granted",
        Unknown => "unknown",
        Expired => "expired",
        UsedUp => "used_up",
        Revoked => "revoked",
        BadProof => "bad_proof",
        Malformed => "malformed",
        TooMany => "too_many",
        OtherCluster => "other_cluster",
        NotAllowed => "not_allowed",
    }
}

impl ClusterMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> ClusterMetrics {
        ClusterMetrics {
            suppressed_audit_events: register_default(registry, "audit_suppressed", "Refused attempts to join that the audit only counts; a rise means many attempts in a short time"),
            lost_audit_events: register_default(registry, "audit_lost", "Events that are only in this node's log, because the audit could not be written for a long time"),
            recovery_epoch: register_default(registry, "recovery_epoch", "How often the cluster was recovered without a majority; a rise means that an operator continued with one node"),
            membership: MembershipMetrics::new(registry),
            agents: AgentFleetMetrics {
                total: register_default(registry, "agents", "Hosts that use the cluster without being members, as the leader counts them; other nodes report 0"),
                silent: register_default(registry, "agents_silent", "Agents that the leader has not heard for 5 s or more; other nodes report 0"),
                mass_outages: register_default(registry, "agents_outages", "How often many agents fell silent at the same time while this node led; a rise means that the network failed, and not the hosts"),
            },
            link: LinkMetrics::new(registry),
            planned_reboots: register_default(registry, "planned_reboots", "Hosts that hold the reboot lock and are \
                within their time limit, as the leader counts them: 0 or 1; other nodes report 0"),
            duplicate_processes: duplicate_process_counter(registry),
            sessions: SessionMetrics::new(registry),
            problems: ProblemMetrics::new(registry),
            joins: register_family(registry, "join_attempts", "Attempts to join that this node decided, by result; a rise of refused ones means an old token, or an attacker who guesses", "result", JoinMetric::ALL.map(JoinMetric::word)),
        }
    }

    /// Counts an attempt to join.
    pub fn count_join(&self, result: JoinMetric) {
        self.joins.get_or_create(&[("result", result.word())]).inc();
    }
}
