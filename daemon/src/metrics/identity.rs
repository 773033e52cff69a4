//! How long certificates last, and whether they are renewed.

use super::{OneLabel, SecondsGauge, label, register_default, register_family};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;
use std::time::Duration;

/// How long certificates last, and whether they are renewed.
#[derive(Debug, Clone, Default)]
pub struct IdentityMetrics {
    not_after: Family<OneLabel, SecondsGauge>,
    warning_period: Family<OneLabel, SecondsGauge>,
    renewals: Family<OneLabel, Counter>,
}

label! {
    /// The certificate or CA whose end is shown.
    pub enum CertificateMetric {
        Node => "node",
        Https => "https",
        Authority => "authority",
        NextAuthority => "next_authority",
        RetiringAuthority => "retiring_authority",
    }
}

/// The end of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CertificateExpiry {
    pub not_after_ms: u64,
    /// How long before its end the certificate should have been renewed.
    pub warning_period: Duration,
}

impl IdentityMetrics {
    /// `is_member`: an agent renews no certificate itself.
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry, is_member: bool) -> IdentityMetrics {
        IdentityMetrics {
            not_after: register_default(registry, "tls_cert_not_after_timestamp_seconds", "When the certificates of this host, for other nodes and for HTTPS, and their CAs expire, in seconds since 1970"),
            warning_period: register_default(registry, "tls_cert_warning_period_seconds", "How long before its end a certificate should have been renewed; this depends on its lifetime"),
            renewals: if is_member {
                register_family(registry, "tls_renewals", "Renewals of this node's certificate; if failed keeps rising, the certificate expires and the node is cut off", "result", ["ok", "failed"])
            } else {
                Family::default()
            },
        }
    }

    /// Publishes when one certificate ends.
    pub fn set_expiry(&self, which: CertificateMetric, expiry: CertificateExpiry) {
        let label = [("cert", which.word())];
        self.warning_period.get_or_create(&label).set(expiry.warning_period.as_secs_f64());
        self.not_after.get_or_create(&label).set(Duration::from_millis(expiry.not_after_ms).as_secs_f64());
    }

    /// Publishes when the certificate for other nodes and its CAs end. Series of those that are not listed are removed.
    pub fn set_expiries(&self, expiries: &[(CertificateMetric, CertificateExpiry)]) {
        for which in CertificateMetric::ALL.into_iter().filter(|which| *which != CertificateMetric::Https) {
            match expiries.iter().find(|(listed, _)| *listed == which) {
                Some((_, expiry)) => self.set_expiry(which, *expiry),
                None => {
                    self.not_after.remove(&[("cert", which.word())]);
                    self.warning_period.remove(&[("cert", which.word())]);
                }
            }
        }
    }

    /// A renewal was tried.
    pub fn count_renewal(&self, ok: bool) {
        self.renewals.get_or_create(&[("result", if ok { "ok" } else { "failed" })]).inc();
    }
}
