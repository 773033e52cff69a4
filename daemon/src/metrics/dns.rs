//! Queries of the DNS interface. Names are never labels.

use super::{Gauge, TwoLabels, label, register_default};
use konsul_api::sync::lock;
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

/// Queries of the DNS interface. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct DnsMetrics {
    queries: Family<TwoLabels, Counter>,
    /// The counters above, without labels.
    query_counter_cache: Arc<Mutex<HashMap<(&'static str, DnsResult), Counter>>>,
    /// Replies without all answers, because the client accepts no more.
    pub truncated_replies: Counter,
    /// Open TCP connections.
    pub connections: Gauge,
    /// TCP connections that were too many.
    pub refused_connections: Counter,
    /// Recursors that do not reply.
    pub recursors_down: Gauge,
}

label! {
    /// Result of a query.
    pub enum DnsResult {
        Answered => "answered",
        /// The name has no records of this type.
        NoData => "no_data",
        /// There is no such name.
        NoName => "no_name",
        /// A name of another server, or a kind of query that is not supported.
        Refused => "refused",
        /// The state could not be shown, or the address of a reverse lookup is unknown.
        Failed => "failed",
        /// No DNS query.
        Invalid => "invalid",
        /// Its network asks too often over UDP; it has to ask again over TCP.
        Limited => "limited",
        /// A recursor has answered.
        Recursed => "recursed",
        /// No recursor has answered, or too many queries wait for them.
        RecursorFailed => "recursor_failed",
    }
}

impl DnsMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> DnsMetrics {
        let dns = DnsMetrics {
            queries: register_default(registry, "dns_queries", "DNS queries, by type and result; a rise of `failed` means that this node cannot show its state"),
            query_counter_cache: Arc::default(),
            truncated_replies: register_default(registry, "dns_truncated", "DNS replies without all answers; clients that need all of them ask again over TCP"),
            connections: register_default(registry, "dns_connections", "Open TCP connections for DNS"),
            refused_connections: register_default(registry, "dns_refused_connections", "Refused TCP connections for DNS; a rise means that clients hold more than dns.tcp_connections_max allows"),
            recursors_down: register_default(registry, "dns_recursors_down", "Servers in dns.recursors that do not reply, and are asked last; the log names them"),
        };
        // There from the start: alerts look at it.
        dns.count_queries("A", DnsResult::Failed, 0);
        dns
    }

    /// `kind`: one of a few words for the type of the question.
    pub fn count_query(&self, kind: &'static str, result: DnsResult) {
        self.count_queries(kind, result, 1);
    }

    fn count_queries(&self, kind: &'static str, result: DnsResult, by: u64) {
        // Counters are valid at every point where a panic could occur.
        let mut counters = lock(&self.query_counter_cache);
        let labels = [("type", kind), ("result", result.word())];
        counters.entry((kind, result)).or_insert_with(|| self.queries.get_or_create_owned(&labels)).inc_by(by);
    }
}
