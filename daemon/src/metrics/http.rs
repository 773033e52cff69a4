//! Requests, errors, durations of the HTTP API.

use super::{CatalogMetrics, Gauge, HistogramFamily, OneLabel, register_given, register_new};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family, histogram::Histogram};
use prometheus_client::registry::Registry;

/// Doubling from 0.25 ms to 4 s.
const REQUEST_SECONDS: [f64; 15] =
    [0.000_25, 0.000_5, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 2.0, 4.0];

/// Requests, errors, durations of the HTTP API.
#[derive(Debug, Clone)]
pub struct HttpMetrics {
    /// Counts of services, hosts and checks.
    pub catalog: CatalogMetrics,
    pub requests: Family<Request, Counter>,
    pub seconds: HistogramFamily<Endpoint>,
    pub refused: Refused,
    pub held: Gauge,
    pub buffer_bytes: Gauge,
    pub blocking_queries: Gauge,
    pub watch_wakeups: Counter,
}

/// Clients that were turned away, by reason; there from the start.
#[derive(Debug, Clone)]
pub struct Refused {
    /// A request too many of one address.
    pub rate: Counter,
    /// A connection too many.
    pub connections: Counter,
    /// A connection too many of one address.
    pub connections_per_client: Counter,
    /// An idle connection that was closed because every slot was taken.
    pub idle: Counter,
    /// The head of a request did not come in time.
    pub slow_head: Counter,
    /// A body did not.
    pub slow_body: Counter,
    /// A response was not read in time.
    pub slow_reader: Counter,
    /// There was no memory for a body or a response.
    pub memory: Counter,
    /// A web page of another origin wanted to write.
    pub cross_origin: Counter,
    /// A client of this host used a host name that is not known to lead here.
    pub unknown_host: Counter,
    /// The token of the request is unknown.
    pub unknown_token: Counter,
    /// The client lacks a permission.
    pub permission_denied: Counter,
}

impl Refused {
    fn of(family: &Family<OneLabel, Counter>) -> Refused {
        let counter = |reason| family.get_or_create_owned(&[("reason", reason)]);
        Refused {
            rate: counter("rate"),
            connections: counter("connections"),
            connections_per_client: counter("connections_per_client"),
            idle: counter("idle"),
            slow_head: counter("slow_head"),
            slow_body: counter("slow_body"),
            slow_reader: counter("slow_reader"),
            memory: counter("memory"),
            cross_origin: counter("foreign_page"),
            unknown_host: counter("unknown_host"),
            unknown_token: counter("unknown_token"),
            permission_denied: counter("no_right"),
        }
    }
}

/// Labels of one finished request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Request {
    /// The route's template, never the path of the request.
    pub endpoint: &'static str,
    pub method: &'static str,
    pub code: u16,
}

/// Labels of a duration.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Endpoint {
    /// The route's template, never the path of the request.
    pub endpoint: &'static str,
    pub method: &'static str,
}

fn request_seconds() -> Histogram {
    Histogram::new(REQUEST_SECONDS)
}

impl HttpMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> HttpMetrics {
        HttpMetrics {
            catalog: CatalogMetrics::new(registry),
            requests: register_new(registry, "http_requests", "Finished requests; a rise of code 5xx means that requests of clients fail"),
            seconds: register_given(registry, Family::new_with_constructor(request_seconds), "http_request_seconds", "Time from request to response"),
            refused: Refused::of(&register_new(registry, "http_refused", "Refused requests and connections, by reason; a rise means that a client sends too much, or is too slow")),
            held: register_new(registry, "http_held_requests", "Requests that wait until this restarted node is a member again; if they stay, the node does not reach its cluster"),
            buffer_bytes: register_new(registry, "http_buffer_bytes", "Memory for request bodies and responses; at http.buffer_bytes_max clients get 429"),
            blocking_queries: register_new(registry, "blocking_queries", "Blocking queries waiting now"),
            watch_wakeups: register_new(registry, "watch_wakeups", "Blocking queries woken by a change"),
        }
    }
}
