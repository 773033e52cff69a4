//! Signed tokens that programs ask for.

use super::{OneLabel, SecondsGauge, label, register_default, register_family};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;
use std::time::Duration;

/// Signed tokens that programs ask for.
#[derive(Debug, Clone, Default)]
pub struct IssuerMetrics {
    token_requests: Family<OneLabel, Counter>,
    rotation_overdue: SecondsGauge,
}

label! {
    /// Result of a request.
    pub enum IssuerMetric {
        Issued => "issued",
        /// An unknown client, or a wrong secret.
        Client => "invalid_client",
        Scope => "invalid_scope",
        Audience => "invalid_target",
        /// Not what the token endpoint understands.
        Request => "invalid_request",
        /// Too many wrong secrets before.
        TooMany => "too_many",
        Busy => "busy",
        Unavailable => "unavailable",
    }
}

impl IssuerMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> IssuerMetrics {
        IssuerMetrics {
            token_requests: register_family(registry, "issuer_requests", "Requests for signed tokens by result; a rise of invalid_client means an application with an old secret, or an attacker who guesses", "result", IssuerMetric::ALL.map(IssuerMetric::word)),
            rotation_overdue: register_default(registry, "issuer_rotation_overdue_seconds", "On the leader: for how long the rotation of signing keys has been due; it waits while the clocks of the voters differ"),
        }
    }

    /// A program asked for a token.
    pub fn count_token_request(&self, result: IssuerMetric) {
        self.token_requests.get_or_create(&[("result", result.word())]).inc();
    }

    /// For how long the oldest rotation has been due.
    pub fn set_rotation_overdue(&self, late: Duration) {
        self.rotation_overdue.set(late.as_secs_f64());
    }
}
