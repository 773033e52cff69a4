//! Defines the metrics of consensus, storage and peers. The daemon defines its own with the same functions.
//!
//! Owners of a value set its gauge, and counters are counted where the event happens. No key, session or address is ever a label. Every label
//! has a bounded set of values: peers, reasons and operations.

/// Defines an enum whose variants are values of a label. `ALL` lists them, and `word` returns the value.
#[macro_export]
macro_rules! label {
    ($(#[$doc:meta])* pub enum $label:ident { $($(#[$of:meta])* $value:ident => $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum $label { $($(#[$of])* $value,)* }

        impl $label {
            #[allow(dead_code, reason = "not every metric shows all values from the start")]
            const ALL: [$label; [$($word),*].len()] = [$($label::$value),*];

            /// Returns the value of the label.
            pub const fn word(self) -> &'static str {
                match self { $($label::$value => $word,)* }
            }
        }
    };
}

mod log;
mod membership;
mod peer;
mod raft;
mod sessions;
mod storage;

pub use log::LogMetrics;
pub use membership::{MembershipMetrics, duplicate_process_counter};
pub use peer::{GaugeGuard, PeerMetrics, PurposeLabel};
pub use raft::{
    AppliedCommandCounters, CommitLatency, Election, PeerLabel, PeerProgress, ProposalFailure, RaftMetrics,
    ReadCounters, RoleMetric,
};
pub use sessions::SessionMetrics;
pub use storage::{RecoveryProgress, SnapshotMetrics, SnapshotOp, StorageMetrics};

use konsul_api::sync::lock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{Atomic, Gauge as IntGauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

/// A count or an amount of bytes.
pub type Gauge = IntGauge<u64, AtomicU64>;
/// A duration in seconds.
pub type SecondsGauge = IntGauge<f64, AtomicU64>;
/// A histogram per set of labels.
pub type HistogramFamily<L> = Family<L, Histogram, fn() -> Histogram>;

/// From 50 ms to five minutes: a snapshot.
const SNAPSHOT_BUCKETS_SECONDS: [f64; 12] = [0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0];

/// The label of a series, with its value.
pub type OneLabel = [(&'static str, &'static str); 1];
/// Two labels of a series, with their values.
pub type TwoLabels = [(&'static str, &'static str); 2];

/// The metrics that consensus sets and counts. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ReplicationMetrics {
    pub raft: RaftMetrics,
    pub storage: StorageMetrics,
    pub membership: MembershipMetrics,
    pub sessions: SessionMetrics,
    /// Processes that were turned away because another one has their identity.
    pub duplicate_processes: Counter,
}

/// A gauge for each member, and none for others: one that was removed must not raise alarms for ever.
#[derive(Debug, Clone)]
pub struct PeerGauges<V> {
    family: Family<PeerLabel, IntGauge<V, AtomicU64>>,
    exported_peer_ids: Arc<Mutex<BTreeSet<u64>>>,
}

impl<V: Copy> PeerGauges<V>
where
    AtomicU64: Atomic<V>,
{
    /// Creates and registers the gauges. None is shown yet.
    pub fn new(registry: &mut Registry, name: &str, help: &str) -> PeerGauges<V>
    where
        Family<PeerLabel, IntGauge<V, AtomicU64>>: Metric,
    {
        PeerGauges { family: register_default(registry, name, help), exported_peer_ids: Arc::default() }
    }

    /// Shows these and forgets all others.
    pub fn set_all(&self, values: &BTreeMap<u64, V>) {
        let mut shown = lock(&self.exported_peer_ids);
        for peer in shown.iter().filter(|peer| !values.contains_key(peer)) {
            self.family.remove(&PeerLabel { peer: *peer });
        }
        *shown = values.keys().copied().collect();
        for (peer, value) in values {
            self.family.get_or_create(&PeerLabel { peer: *peer }).set(*value);
        }
    }
}

/// Creates and registers a metric. The help explains what a rise means.
pub fn register_default<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    register_metric(registry, M::default(), name, help)
}

/// Creates and registers a metric with a series for each of these values of a label. They exist from the start: a series that appears with
/// its first event has no zero before it, and `rate` misses that event.
pub fn register_family<M: Default>(
    registry: &mut Registry,
    name: &str,
    help: &str,
    label: &'static str,
    values: impl IntoIterator<Item = &'static str>,
) -> Family<OneLabel, M>
where
    Family<OneLabel, M>: Metric,
{
    let family: Family<OneLabel, M> = register_default(registry, name, help);
    values.into_iter().for_each(|value| drop(family.get_or_create(&[(label, value)])));
    family
}

/// Registers a metric that needs parameters.
pub fn register_metric<M: Metric + Clone>(registry: &mut Registry, metric: M, name: &str, help: &str) -> M {
    registry.register(name, help, metric.clone());
    metric
}

/// From 0.25 ms to 4 s.
fn latency_ms_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.25, 2.0, 15))
}

/// From 0.1 ms to 6.6 s: a disk flush.
fn flush_seconds_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.000_1, 2.0, 17))
}

/// From 0.25 ms to 2 s: there and back between two nodes.
fn rtt_seconds_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.000_25, 2.0, 14))
}

/// From 1 to 512: commands or entries that are written together.
fn group_size_histogram() -> Histogram {
    Histogram::new(exponential_buckets(1.0, 2.0, 10))
}

fn snapshot_seconds_histogram() -> Histogram {
    Histogram::new(SNAPSHOT_BUCKETS_SECONDS)
}
