//! Looking for contact points.

use super::{Gauge, OneLabel, register_default, register_family};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;

/// Rounds of discovery and what they found.
#[derive(Debug, Clone, Default)]
pub struct DiscoveryMetrics {
    pub rounds: Counter,
    pub failures: Family<OneLabel, Counter>,
    pub contact_points: Family<OneLabel, Gauge>,
}

/// The values of the label `method`.
const METHOD_LABELS: [&str; 3] = ["aws", "dns", "static"];

impl DiscoveryMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> DiscoveryMetrics {
        DiscoveryMetrics {
            rounds: register_default(registry, "discovery_rounds", "Rounds of discovery; a steady rise means that this node finds no cluster to join"),
            failures: register_family(registry, "discovery_failures", "Failed attempts by method; a rise means that DNS or the cloud API is down or refuses", "method", METHOD_LABELS),
            contact_points: register_family(registry, "discovery_contact_points", "Addresses that each method found last", "method", METHOD_LABELS),
        }
    }
}
