//! Sessions, and why they ended.

use super::{Gauge, OneLabel, register_default};
use konsul_state::SessionEndReason;
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;

/// Sessions, and why they ended.
#[derive(Debug, Clone)]
pub struct SessionMetrics {
    pub count: Gauge,
    ended_by_client: Counter,
    expired: Counter,
    ended_by_check: Counter,
    ended_by_node: Counter,
}

impl SessionMetrics {
    /// Creates and registers the metrics.
    #[rustfmt::skip]
    pub fn new(registry: &mut Registry) -> SessionMetrics {
        let count = register_default(registry, "sessions", "Sessions; at 250,000 no more can be created: clients that stop should end theirs");
        let ended: Family<OneLabel, Counter> = register_default(registry, "sessions_ended", "Sessions that ended while this node led, by reason; a rise of expired means that clients die, hang or do not reach the cluster");
        // From the start: a series that appears with its first event hides that event from `rate`.
        let counter = |reason| ended.get_or_create_owned(&[("reason", reason)]);
        SessionMetrics { count, ended_by_client: counter("client"), expired: counter("expired"), ended_by_check: counter("check"), ended_by_node: counter("node") }
    }

    /// Counts the end of a session.
    pub fn count_session_end(&self, why: SessionEndReason) {
        match why {
            SessionEndReason::DestroyedByClient => self.ended_by_client.inc(),
            SessionEndReason::Expired => self.expired.inc(),
            SessionEndReason::CheckFailed => self.ended_by_check.inc(),
            SessionEndReason::NodeRemoved => self.ended_by_node.inc(),
        };
    }
}
