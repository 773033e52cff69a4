//! Defines the metrics of this process, except those of consensus, storage and peers. This module does not depend on domain types.
//!
//! Gauges are set by their owners, counters are counted where things happen; nothing is computed here except what the
//! kernel knows of the process. No key, session or address is ever a label, and every label has a bounded set of
//! values: peers, reasons and operations.

mod agent;
mod autopilot;
mod backup;
mod catalog;
mod cluster;
mod difference;
mod discovery;
mod dns;
mod http;
mod identity;
mod issuer;
mod link;
mod problems;
mod process;
mod reload;
mod supervision;

pub use agent::AgentMetrics;
pub use autopilot::{AutopilotMetrics, RemovalCounters};
pub use backup::{BackupEvent, BackupMetrics};
pub use catalog::CatalogMetrics;
pub use cluster::{ClusterMetrics, JoinMetric};
pub use difference::DifferenceMetrics;
pub use discovery::DiscoveryMetrics;
pub use dns::{DnsMetrics, DnsResult};
pub use http::{EndpointLabels, HttpMetrics, RefusalCounters, RequestLabels};
pub use identity::{CertificateExpiry, CertificateMetric, IdentityMetrics};
pub use issuer::{IssuerMetric, IssuerMetrics};
pub use konsul_replication::metrics::{Gauge, PeerMetrics, SecondsGauge, StorageMetrics};
pub use link::LinkMetrics;
pub use problems::ProblemMetrics;
pub use reload::{ReloadMetrics, ReloadedPart};
pub use supervision::SupervisionMetrics;

use konsul_api::problems::Problem;
use konsul_replication::label;
use konsul_replication::metrics::{
    HistogramFamily, MembershipMetrics, OneLabel, PeerGauges, RaftMetrics, ReplicationMetrics, SessionMetrics,
    TwoLabels, duplicate_process_counter, register_default, register_family, register_metric,
};
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::borrow::Cow;
use std::sync::{Arc, OnceLock};
use uuid::Uuid;

/// All metrics of this process. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Metrics {
    registry: Arc<Registry>,
    common_labels: CommonLabels,
    pub agent: AgentMetrics,
    pub autopilot: AutopilotMetrics,
    pub backup: BackupMetrics,
    pub cluster: ClusterMetrics,
    pub discovery: DiscoveryMetrics,
    pub dns: DnsMetrics,
    pub http: HttpMetrics,
    pub identity: IdentityMetrics,
    pub issuer: IssuerMetrics,
    pub peer: PeerMetrics,
    pub raft: RaftMetrics,
    pub storage: StorageMetrics,
    pub supervision: SupervisionMetrics,
}

/// The labels of every series.
#[derive(Debug, Clone)]
struct CommonLabels {
    /// As they are written.
    formatted: Arc<str>,
    /// And the id of the cluster, as soon as the node belongs to one.
    cluster_id: Arc<OnceLock<Uuid>>,
}

impl Metrics {
    /// Registers everything; each series carries these two labels, so that series of several nodes can be distinguished
    /// wherever they meet.
    pub fn new(node: &str, cluster: &str) -> Metrics {
        Metrics::register_all(node, cluster, true)
    }

    /// Does the same for an agent. Its metrics do not contain those that only members have: alerts would count the host as
    /// a member.
    pub fn for_agent(node: &str, cluster: &str) -> Metrics {
        Metrics::register_all(node, cluster, false)
    }

    fn register_all(node: &str, cluster: &str, is_member: bool) -> Metrics {
        let labels = [("cluster", cluster), ("node", node)];
        let mut registry = Registry::with_labels(
            labels.map(|(name, value)| (Cow::from(name), Cow::from(value.to_owned()))).into_iter(),
        );
        registry.register_collector(Box::new(process::ProcessCollector));
        let konsul = registry.sub_registry_with_prefix("konsul");
        register_build_info(konsul, if is_member { "build_info" } else { "agent_build_info" });
        let agent = AgentMetrics::new(konsul);
        let discovery = DiscoveryMetrics::new(konsul);
        let dns = DnsMetrics::new(konsul);
        let http = HttpMetrics::new(konsul);
        let supervision = SupervisionMetrics::new(konsul);
        let identity = IdentityMetrics::new(konsul, is_member);
        // An agent has the metrics of members too, but in a registry that is never exported.
        let mut hidden = Registry::default();
        let of_members = if is_member { konsul } else { &mut hidden };
        let raft = RaftMetrics::new(of_members);
        let storage = StorageMetrics::new(of_members, raft.commit_latency.clone());
        Metrics {
            agent,
            autopilot: AutopilotMetrics::new(of_members),
            backup: BackupMetrics::new(of_members),
            cluster: ClusterMetrics::new(of_members),
            discovery,
            dns,
            http,
            identity,
            issuer: IssuerMetrics::new(of_members),
            peer: PeerMetrics::new(of_members, storage.snapshots.clone()),
            raft,
            storage,
            supervision,
            registry: Arc::new(registry),
            common_labels: CommonLabels {
                formatted: format!("cluster=\"{cluster}\",node=\"{node}\"").into(),
                cluster_id: Arc::default(),
            },
        }
    }

    /// Returns the metrics that consensus sets and counts.
    pub fn for_replication(&self) -> ReplicationMetrics {
        ReplicationMetrics {
            raft: self.raft.clone(),
            storage: self.storage.clone(),
            membership: self.cluster.membership.clone(),
            sessions: self.cluster.sessions.clone(),
            duplicate_processes: self.cluster.duplicate_processes.clone(),
        }
    }

    /// From now on each series names the cluster's id, too: several clusters may have the same name, and have it unless
    /// somebody gives them others.
    pub fn set_cluster_id(&self, cluster_id: [u8; 16]) {
        self.common_labels.cluster_id.get_or_init(|| Uuid::from_bytes(cluster_id));
    }

    /// The exposition text (OpenMetrics 1.0).
    pub fn encode(&self) -> String {
        self.encode_for(|_| None)
    }

    /// Returns the exposition text, with the names of failing services. `visible` returns the part of a problem that the client may see.
    pub fn encode_for(&self, visible: impl Fn(&Problem) -> Option<Problem>) -> String {
        let text = self.cluster.problems.scrape(visible, || {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &self.registry).expect("a String takes everything");
            text
        });
        // The cluster id is inserted into the text, because the registry's labels are fixed before a new node learns its cluster.
        let CommonLabels { formatted: labels, cluster_id } = &self.common_labels;
        match cluster_id.get() {
            Some(id) => text.replace(&**labels, &format!("cluster_id=\"{id}\",{labels}")),
            None => text,
        }
    }
}

fn register_build_info(registry: &mut Registry, name: &str) {
    let family: Family<TwoLabels, Gauge> = Family::default();
    let git = option_env!("KONSUL_GIT").unwrap_or("unknown");
    family.get_or_create(&[("version", env!("CARGO_PKG_VERSION")), ("git", git)]).set(1);
    registry.register(name, "Version of the running binary; always 1", family);
}

#[cfg(test)]
mod tests;
