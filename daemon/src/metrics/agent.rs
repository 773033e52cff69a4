//! Checks that this host runs.

use super::{Gauge, OneLabel, register_default, register_family};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;

/// Checks that this host runs.
#[derive(Debug, Clone, Default)]
pub struct AgentMetrics {
    /// How many there are.
    pub checks: Gauge,
    check_runs: Family<OneLabel, Counter>,
    /// Checks that began too late, because too many others were under way.
    pub late_check_runs: Counter,
    /// Files with definitions that cannot be used.
    pub invalid_definition_files: Gauge,
}

impl AgentMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> AgentMetrics {
        AgentMetrics {
            checks: register_default(registry, "agent_checks", "Health checks that this host runs"),
            check_runs: register_family(registry, "agent_check_runs", "Results of health checks on this host; a rise of critical means that services fail", "result", ["passing", "warning", "critical"]),
            late_check_runs: register_default(registry, "agent_checks_late", "Health checks that began more than a second late; a rise means that too many slow checks run at once"),
            invalid_definition_files: register_default(registry, "agent_definition_errors", "Mistakes in the files below services.d; their definitions are not in force"),
        }
    }

    /// A check had this result.
    pub fn count_run(&self, result: &'static str) {
        self.check_runs.get_or_create(&[("result", result)]).inc();
    }
}
