//! Metrics of the cluster version, of join tokens, and of duplicate members.

use super::{Gauge, register_default};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// The cluster version, and the tokens that admit nodes.
#[derive(Debug, Clone)]
pub struct MembershipMetrics {
    pub cluster_version: Gauge,
    /// The newest version that this binary understands.
    pub supported_version_max: Gauge,
    /// Tokens that still admit nodes.
    pub valid_join_tokens: Gauge,
}

impl MembershipMetrics {
    /// Creates and registers the metrics.
    #[rustfmt::skip]
    pub fn new(registry: &mut Registry) -> MembershipMetrics {
        MembershipMetrics {
            cluster_version: register_default(registry, "cluster_version", "Cluster version that this node has applied; below konsul_program_cluster_version on all nodes, an upgrade is not finalized"),
            supported_version_max: register_default(registry, "program_cluster_version", "Newest cluster version that this binary supports; above konsul_cluster_version on all nodes, run konsulctl upgrade finalize"),
            valid_join_tokens: register_default(registry, "join_tokens", "Tokens that can still be used to join; revoke those that are not needed"),
        }
    }
}

/// Registers the counter of processes that were rejected because another one has their identity.
pub fn duplicate_process_counter(registry: &mut Registry) -> Counter {
    let help = "Processes that this node rejected because another one with the same identity runs; a rise means that the disk of a member was copied and both run";
    register_default(registry, "duplicate_processes", help)
}
