//! Large responses that servers send to agents as differences.

use super::{Gauge, OneLabel, register_default};
use konsul_api::number::to_u64;
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;

/// The differences that a server has sent, or that an agent has received.
#[derive(Debug, Clone, Default)]
pub struct DifferenceMetrics {
    /// Differences to a response that the receiver had.
    pub partial: Counter,
    /// Differences that contain the whole response.
    pub whole: Counter,
    /// Differences that failed the receiver's verification.
    pub damaged: Counter,
    saved_bytes: Counter,
    /// The memory of the responses that are kept as bases.
    pub memory_bytes: Gauge,
}

impl DifferenceMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> DifferenceMetrics {
        let results: Family<OneLabel, Counter> = register_default(registry, "http_differences", "Large responses from a server to an agent, by result; a rise of whole ones without new watchers means that the memory for differences is full, and damaged ones were requested again");
        let counter = |result| results.get_or_create_owned(&[("result", result)]);
        DifferenceMetrics {
            partial: counter("partial"),
            whole: counter("whole"),
            damaged: counter("damaged"),
            saved_bytes: register_default(registry, "http_difference_saved_bytes", "Bytes by which differences were shorter than the uncompressed responses"),
            memory_bytes: register_default(registry, "http_difference_memory_bytes", "Memory for the responses to which differences refer; at its limit, more whole responses are sent"),
        }
    }

    /// Counts a valid difference.
    pub fn count(&self, has_base: bool, saved_bytes: usize) {
        let result = if has_base { &self.partial } else { &self.whole };
        result.inc();
        self.saved_bytes.inc_by(to_u64(saved_bytes));
    }
}
