//! Connections between nodes and what is on its way on them.

use super::{
    Gauge, HistogramFamily, PeerLabel, SnapshotMetrics, register_default, register_metric, rtt_seconds_histogram,
};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;

/// Traffic between nodes.
#[derive(Debug, Clone)]
pub struct PeerMetrics {
    pub connections: Gauge,
    pub refused_connections: Counter,
    pub connect_failures: Family<PurposeLabel, Counter>,
    /// Asked by others, not answered yet.
    pub incoming_in_flight: Gauge,
    /// Asked by this node, not answered yet.
    pub outgoing_in_flight: Gauge,
    pub snapshot_sent_bytes: Counter,
    pub snapshot_received_bytes: Counter,
    /// From a heartbeat to its response.
    pub rtt_seconds: HistogramFamily<PeerLabel>,
    pub snapshots: SnapshotMetrics,
}

/// The values of `PurposeLabel`.
const CONNECTION_PURPOSES: [&str; 5] = ["append", "vote", "snapshot", "forward", "join"];

/// Purpose of a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PurposeLabel {
    pub purpose: &'static str,
}

/// One more in a gauge until it is dropped.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl GaugeGuard {
    /// Counts.
    pub fn new(gauge: &Gauge) -> GaugeGuard {
        gauge.inc();
        GaugeGuard(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Default for PeerMetrics {
    fn default() -> PeerMetrics {
        PeerMetrics::new(&mut Registry::default(), SnapshotMetrics::new(&mut Registry::default()))
    }
}

impl PeerMetrics {
    /// Creates and registers the metrics.
    #[rustfmt::skip]
    pub fn new(registry: &mut Registry, snapshots: SnapshotMetrics) -> PeerMetrics {
        let peer = PeerMetrics {
            connections: register_default(registry, "peer_connections", "Open connections from other nodes; four or five for each peer"),
            refused_connections: register_default(registry, "peer_refused", "Rejected connections to the peer port; a rise means wrong certificates, another cluster, or unknown clients"),
            connect_failures: register_default(registry, "peer_connect_failures", "Failed connections to other nodes; a rise means that a node is down or refuses this one"),
            incoming_in_flight: register_default(registry, "peer_requests_in_flight", "Requests from other nodes without a response yet; a steady rise means that this node cannot keep up"),
            outgoing_in_flight: register_default(registry, "peer_calls_in_flight", "Requests to other nodes without a response yet; a steady rise means that the other node cannot keep up"),
            snapshot_sent_bytes: register_default(registry, "peer_snapshot_sent_bytes", "Bytes of snapshots sent; a rise means that a node is new or far behind"),
            snapshot_received_bytes: register_default(registry, "peer_snapshot_received_bytes", "Bytes of snapshots received; a rise means that this node is new or far behind"),
            rtt_seconds: register_metric(registry, Family::new_with_constructor(rtt_seconds_histogram), "raft_peer_rtt_seconds", "Round trip of a heartbeat from the leader to the peer; a rise means a slow network, or a peer without free processor or disk time"),
            snapshots,
        };
        for purpose in CONNECTION_PURPOSES {
            // From the start: a series that appears with its first failure hides that failure from `rate`.
            drop(peer.connect_failures.get_or_create(&PurposeLabel { purpose }));
        }
        peer
    }
}
