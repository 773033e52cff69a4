//! Whether the threads that everything depends on make progress, and whether tasks are served in time.

use super::{OneLabel, ReloadMetrics, SecondsGauge, register_default};
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// Metrics of the supervisor, and of files that were read again while the node runs.
#[derive(Debug, Clone)]
pub struct SupervisionMetrics {
    /// By `thread`.
    pub thread_waiting_seconds: Family<OneLabel, SecondsGauge>,
    /// By `runtime`: threads that share tasks.
    pub runtime_lag_seconds: Family<OneLabel, SecondsGauge>,
    pub reload: ReloadMetrics,
}

impl SupervisionMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> SupervisionMetrics {
        SupervisionMetrics {
            thread_waiting_seconds: register_default(registry, "thread_waiting_seconds", "How long a thread with work has made no progress; a rise means a slow disk, or a stall"),
            runtime_lag_seconds: register_default(registry, "runtime_lag_seconds", "Longest delay of a task in the last ten to twenty seconds, sampled every 0.25 s (on agents: 2 s); above one heartbeat on raft, the host has too little processor time, and elections may follow"),
            reload: ReloadMetrics::new(registry),
        }
    }
}
