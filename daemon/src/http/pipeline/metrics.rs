//! The counters of every route. They are looked up once, so that the hot path does not hash labels.

use crate::http::route::Route;
use crate::http::router::ROUTES;
use crate::metrics::{Endpoint, HttpMetrics, Request};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use std::sync::OnceLock;
use std::time::Duration;

/// Frequent status codes. The counters of other codes are looked up each time.
const COMMON_CODES: [u16; 7] = [200, 500, 503, 404, 400, 409, 429];
/// The counters of the first codes exist from the start, because `rate` misses a failure if the series first appears with it. The others
/// would be most of the series of a node, and would stay at zero on most routes.
const PREREGISTERED_CODES: usize = 3;

/// The labels of requests without a route: unknown paths and wrong methods.
const UNMATCHED_ENDPOINT: Endpoint = Endpoint { endpoint: "other", method: "other" };

/// The counters of every route.
pub(crate) struct RouteMetrics {
    http: HttpMetrics,
    /// In the order of the route table. The last element is for requests without a route.
    routes: Vec<Handles>,
}

struct Handles {
    labels: Endpoint,
    /// Created by the first request, because its buckets on unused routes would be most of the series of a node.
    latency: OnceLock<Histogram>,
    status_counters: [OnceLock<Counter>; COMMON_CODES.len()],
}

impl RouteMetrics {
    pub(crate) fn new(http: HttpMetrics) -> RouteMetrics {
        let labels = ROUTES.iter().map(labels).chain([UNMATCHED_ENDPOINT]);
        let routes = labels.map(|labels| Handles::new(&http, labels)).collect();
        RouteMetrics { http, routes }
    }

    /// Counts one response. `route` is the route's index in the table, or `None` for a request without a route.
    pub(crate) fn count(&self, route: Option<usize>, code: u16, took: Duration) {
        let handles = &self.routes[route.unwrap_or(ROUTES.len())];
        let seconds = handles.latency.get_or_init(|| self.http.seconds.get_or_create(&handles.labels).clone());
        seconds.observe(took.as_secs_f64());
        match COMMON_CODES.iter().position(|usual| *usual == code) {
            Some(at) => handles.status_counters[at].get_or_init(|| counter(&self.http, &handles.labels, code)).inc(),
            None => counter(&self.http, &handles.labels, code).inc(),
        };
    }
}

impl Handles {
    fn new(http: &HttpMetrics, labels: Endpoint) -> Handles {
        let status_counters: [OnceLock<Counter>; COMMON_CODES.len()] = Default::default();
        for (slot, code) in status_counters.iter().zip(COMMON_CODES).take(PREREGISTERED_CODES) {
            slot.get_or_init(|| counter(http, &labels, code));
        }
        Handles { latency: OnceLock::new(), status_counters, labels }
    }
}

fn labels(route: &Route) -> Endpoint {
    Endpoint { endpoint: route.template(), method: route.method.name() }
}

fn counter(http: &HttpMetrics, labels: &Endpoint, code: u16) -> Counter {
    let labels = Request { endpoint: labels.endpoint, method: labels.method, code };
    http.requests.get_or_create(&labels).clone()
}

/// Returns the labels that a route has in the metrics: its template and its method.
pub(crate) fn label_values(route: Option<usize>) -> (&'static str, &'static str) {
    let Endpoint { endpoint, method } = route.map_or(UNMATCHED_ENDPOINT, |at| labels(&ROUTES[at]));
    (endpoint, method)
}
