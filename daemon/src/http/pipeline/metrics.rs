//! The counters of every route. They are looked up once, so that the hot path does not hash labels.

use crate::http::route::Route;
use crate::http::router::ROUTES;
use crate::metrics::{EndpointLabels, HttpMetrics, RequestLabels};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use std::sync::OnceLock;
use std::time::Duration;

/// Frequent status codes. The counters of other codes are looked up each time.
const COMMON_STATUS_CODES: [u16; 7] = [200, 500, 503, 404, 400, 409, 429];
/// The counters of the first codes exist from the start, because `rate` misses a failure if the series first appears with it. The others
/// would be most of the series of a node, and would stay at zero on most routes.
const PREREGISTERED_CODE_COUNT: usize = 3;

/// The labels of requests without a route: unknown paths and wrong methods.
const UNMATCHED_ENDPOINT: EndpointLabels = EndpointLabels { endpoint: "other", method: "other" };

/// The counters of every route.
pub(crate) struct RouteMetrics {
    http: HttpMetrics,
    /// In the order of the route table. The last element is for requests without a route.
    series_by_route: Vec<RouteSeries>,
}

struct RouteSeries {
    labels: EndpointLabels,
    /// Created by the first request, because its buckets on unused routes would be most of the series of a node.
    latency: OnceLock<Histogram>,
    status_counters: [OnceLock<Counter>; COMMON_STATUS_CODES.len()],
}

impl RouteMetrics {
    pub(crate) fn new(http: HttpMetrics) -> RouteMetrics {
        let labels = ROUTES.iter().map(route_labels).chain([UNMATCHED_ENDPOINT]);
        let series_by_route = labels.map(|labels| RouteSeries::new(&http, labels)).collect();
        RouteMetrics { http, series_by_route }
    }

    /// Counts one response. `route` is the route's index in the table, or `None` for a request without a route.
    pub(crate) fn record_response(&self, route: Option<usize>, code: u16, took: Duration) {
        let handles = &self.series_by_route[route.unwrap_or(ROUTES.len())];
        let seconds = handles.latency.get_or_init(|| self.http.duration_seconds.get_or_create(&handles.labels).clone());
        seconds.observe(took.as_secs_f64());
        match COMMON_STATUS_CODES.iter().position(|usual| *usual == code) {
            Some(at) => {
                handles.status_counters[at].get_or_init(|| status_counter(&self.http, &handles.labels, code)).inc()
            }
            None => status_counter(&self.http, &handles.labels, code).inc(),
        };
    }
}

impl RouteSeries {
    fn new(http: &HttpMetrics, labels: EndpointLabels) -> RouteSeries {
        let status_counters: [OnceLock<Counter>; COMMON_STATUS_CODES.len()] = Default::default();
        for (slot, code) in status_counters.iter().zip(COMMON_STATUS_CODES).take(PREREGISTERED_CODE_COUNT) {
            slot.get_or_init(|| status_counter(http, &labels, code));
        }
        RouteSeries { latency: OnceLock::new(), status_counters, labels }
    }
}

fn route_labels(route: &Route) -> EndpointLabels {
    EndpointLabels { endpoint: route.template(), method: route.method.name() }
}

fn status_counter(http: &HttpMetrics, labels: &EndpointLabels, code: u16) -> Counter {
    let labels = RequestLabels { endpoint: labels.endpoint, method: labels.method, code };
    http.requests.get_or_create(&labels).clone()
}

/// Returns the labels that a route has in the metrics: its template and its method.
pub(crate) fn label_values(route: Option<usize>) -> (&'static str, &'static str) {
    let EndpointLabels { endpoint, method } = route.map_or(UNMATCHED_ENDPOINT, |at| route_labels(&ROUTES[at]));
    (endpoint, method)
}
