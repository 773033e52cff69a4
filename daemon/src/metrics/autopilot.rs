//! Metrics of autopilot. Gauges show the leader's view, and are zero on other nodes.

use super::{Gauge, OneLabel, PeerGauges, register_default};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;

/// Autopilot of this node, while it leads.
#[derive(Debug, Clone)]
pub struct AutopilotMetrics {
    healthy: Gauge,
    failure_tolerance: Gauge,
    intended_tolerance: Gauge,
    server_healthy: PeerGauges<u64>,
    pub promotions: Counter,
    pub demotions: Counter,
    pub removals: RemovalCounters,
}

/// Removals by reason, there from the start.
#[derive(Debug, Clone)]
pub struct RemovalCounters {
    pub dead: Counter,
    pub replaced: Counter,
    pub retired: Counter,
}

impl AutopilotMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> AutopilotMetrics {
        let removed: Family<OneLabel, Counter> = register_default(registry, "autopilot_removed", "Members that autopilot removed while this node led, by reason; a rise of dead means failed servers");
        let counter = |reason| removed.get_or_create_owned(&[("reason", reason)]);
        AutopilotMetrics {
            healthy: register_default(registry, "autopilot_healthy", "1 on the leader while every server is healthy; if it stays 0 on all nodes, a server needs attention"),
            failure_tolerance: register_default(registry, "autopilot_failure_tolerance", "On the leader: voters that can fail before writes stop; 0 on all nodes means that the next failure stops the cluster"),
            intended_tolerance: register_default(registry, "autopilot_intended_tolerance", "On the leader: voters that could fail if all configured voters were healthy; above the failure tolerance, a voter needs attention"),
            server_healthy: PeerGauges::new(registry, "autopilot_server_healthy", "On the leader, for each server: 1 while it answers in time and has the log; 0 means slow, behind or down"),
            promotions: register_default(registry, "autopilot_promoted", "Learners that this node, leading, made voters"),
            demotions: register_default(registry, "autopilot_demoted", "Voters without contact to the leader that lost their vote while this node led; they vote again when they return"),
            removals: RemovalCounters { dead: counter("dead"), replaced: counter("replaced"), retired: counter("retired") },
        }
    }

    /// Publishes the result of a round. `servers`: each by its id, and whether it is healthy.
    pub fn publish(&self, failure_tolerance: u64, intended_tolerance: u64, servers: &BTreeMap<u64, bool>) {
        self.healthy.set(u64::from(!servers.is_empty() && servers.values().all(|healthy| *healthy)));
        self.failure_tolerance.set(failure_tolerance);
        self.intended_tolerance.set(intended_tolerance);
        self.server_healthy.set_all(&servers.iter().map(|(peer, healthy)| (*peer, u64::from(*healthy))).collect());
    }

    /// This node leads no more, and knows nothing.
    pub fn reset(&self) {
        self.publish(0, 0, &BTreeMap::new());
    }
}
