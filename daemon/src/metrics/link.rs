//! Links between datacenters. A series exists as long as its link, and the state limits their number.

use super::{Gauge, SecondsGauge, register_default};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;
use std::time::Duration;

type LinkLabel = [(&'static str, String); 1];
type RequestLabels = [(&'static str, String); 2];

/// The connections of this server to other datacenters.
#[derive(Debug, Clone, Default)]
pub struct LinkMetrics {
    up: Family<LinkLabel, Gauge>,
    round_trip: Family<LinkLabel, SecondsGauge>,
    requests: Family<RequestLabels, Counter>,
}

impl LinkMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> LinkMetrics {
        LinkMetrics {
            up: register_default(registry, "link_up", "Whether this server reaches a leader in the linked datacenter; at 0, requests to it fail"),
            round_trip: register_default(registry, "link_round_trip_seconds", "Round-trip time of a request to the linked datacenter"),
            requests: register_default(registry, "link_requests", "Requests and DNS queries of clients for the linked datacenter; a rise of not_sent means that they fail or get old answers, because the link is down"),
        }
    }

    pub fn set_up(&self, datacenter: &str, is_up: bool) {
        self.up.get_or_create(&link_label(datacenter)).set(u64::from(is_up));
    }

    pub fn set_round_trip(&self, datacenter: &str, time: Duration) {
        self.round_trip.get_or_create(&link_label(datacenter)).set(time.as_secs_f64());
    }

    /// `result`: `sent` or `not_sent`.
    pub fn count_request(&self, datacenter: &str, result: &str) {
        self.requests.get_or_create(&request_labels(datacenter, result)).inc();
    }

    /// Removes the series of a link, so that no alert continues.
    pub fn forget(&self, datacenter: &str) {
        self.up.remove(&link_label(datacenter));
        self.round_trip.remove(&link_label(datacenter));
        for result in ["sent", "not_sent"] {
            self.requests.remove(&request_labels(datacenter, result));
        }
    }
}

fn link_label(datacenter: &str) -> LinkLabel {
    [("to", datacenter.to_owned())]
}

fn request_labels(datacenter: &str, result: &str) -> RequestLabels {
    [("to", datacenter.to_owned()), ("result", result.to_owned())]
}
