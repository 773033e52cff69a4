//! Requests, errors, durations of the HTTP API.

use super::{CatalogMetrics, DifferenceMetrics, Gauge, HistogramFamily, OneLabel, register_default, register_metric};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family, histogram::Histogram};
use prometheus_client::registry::Registry;

/// Doubling from 0.25 ms to 4 s.
const DURATION_BUCKETS_SECONDS: [f64; 15] =
    [0.000_25, 0.000_5, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 2.0, 4.0];

/// Requests, errors, durations of the HTTP API.
#[derive(Debug, Clone)]
pub struct HttpMetrics {
    /// Counts of services, hosts and checks.
    pub catalog: CatalogMetrics,
    pub differences: DifferenceMetrics,
    pub requests: Family<RequestLabels, Counter>,
    pub duration_seconds: HistogramFamily<EndpointLabels>,
    pub refusals: RefusalCounters,
    pub requests_awaiting_join: Gauge,
    pub buffer_bytes: Gauge,
    pub blocking_queries: Gauge,
    pub watch_wakeups: Counter,
}

/// Clients that were turned away, by reason; there from the start.
#[derive(Debug, Clone)]
pub struct RefusalCounters {
    /// A request too many of one address.
    pub rate_limit: Counter,
    /// A connection too many.
    pub connection_limit: Counter,
    /// A connection too many of one address.
    pub client_connection_limit: Counter,
    /// An idle connection that was closed because every slot was taken.
    pub idle_closed: Counter,
    /// The head of a request did not come in time.
    pub slow_head: Counter,
    /// A body did not.
    pub slow_body: Counter,
    /// A response was not read in time.
    pub slow_reader: Counter,
    /// There was no memory for a body or a response.
    pub memory_limit: Counter,
    /// A web page of another origin wanted to write.
    pub cross_origin: Counter,
    /// A client of this host used a host name that is not known to lead here.
    pub unknown_host: Counter,
    /// The token of the request is unknown.
    pub unknown_token: Counter,
    /// The client lacks a permission.
    pub permission_denied: Counter,
}

impl RefusalCounters {
    fn from_family(family: &Family<OneLabel, Counter>) -> RefusalCounters {
        let counter = |reason| family.get_or_create_owned(&[("reason", reason)]);
        RefusalCounters {
            rate_limit: counter("rate"),
            connection_limit: counter("connections"),
            client_connection_limit: counter("connections_per_client"),
            idle_closed: counter("idle"),
            slow_head: counter("slow_head"),
            slow_body: counter("slow_body"),
            slow_reader: counter("slow_reader"),
            memory_limit: counter("memory"),
            cross_origin: counter("foreign_page"),
            unknown_host: counter("unknown_host"),
            unknown_token: counter("unknown_token"),
            permission_denied: counter("no_right"),
        }
    }
}

/// Labels of one finished request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
    /// The route's template, never the path of the request.
    pub endpoint: &'static str,
    pub method: &'static str,
    pub code: u16,
}

/// Labels of a duration.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct EndpointLabels {
    /// The route's template, never the path of the request.
    pub endpoint: &'static str,
    pub method: &'static str,
}

fn duration_histogram() -> Histogram {
    Histogram::new(DURATION_BUCKETS_SECONDS)
}

impl HttpMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> HttpMetrics {
        HttpMetrics {
            catalog: CatalogMetrics::new(registry),
            differences: DifferenceMetrics::new(registry),
            requests: register_default(registry, "http_requests", "Finished requests; a rise of code 5xx means that requests of clients fail"),
            duration_seconds: register_metric(registry, Family::new_with_constructor(duration_histogram), "http_request_seconds", "Time from request to response"),
            refusals: RefusalCounters::from_family(&register_default(registry, "http_refused", "Refused requests and connections, by reason; a rise means that a client sends too much, or is too slow")),
            requests_awaiting_join: register_default(registry, "http_held_requests", "Requests that wait until this restarted node is a member again; if they stay, the node does not reach its cluster"),
            buffer_bytes: register_default(registry, "http_buffer_bytes", "Memory for requests and responses; at http.buffer_bytes_max clients get 429"),
            blocking_queries: register_default(registry, "blocking_queries", "Blocking queries waiting now"),
            watch_wakeups: register_default(registry, "watch_wakeups", "Blocking queries woken by a change"),
        }
    }
}
