//! How long certificates last, and whether they are renewed.

use super::{OneLabel, SecondsGauge, label, register_default, register_family};
use prometheus_client::metrics::{counter::Counter, family::Family};
use prometheus_client::registry::Registry;

/// How long certificates last, and whether they are renewed.
#[derive(Debug, Clone, Default)]
pub struct IdentityMetrics {
    not_after: Family<OneLabel, SecondsGauge>,
    renewals: Family<OneLabel, Counter>,
}

label! {
    /// The certificate or CA whose end is shown.
    pub enum CertificateMetric {
        Node => "node",
        Authority => "authority",
        NextAuthority => "next_authority",
        RetiringAuthority => "retiring_authority",
    }
}

impl IdentityMetrics {
    #[rustfmt::skip]
    pub(super) fn new(registry: &mut Registry) -> IdentityMetrics {
        IdentityMetrics {
            not_after: register_default(registry, "tls_cert_not_after_timestamp_seconds", "When the certificate of this node and its CAs expire, in seconds since 1970; with less than a third of its life left, a certificate was not renewed"),
            renewals: register_family(registry, "tls_renewals", "Renewals of this node's certificate; if failed keeps rising, the certificate expires and the node is cut off", "result", ["ok", "failed"]),
        }
    }

    /// Publishes when each certificate ends. Series of certificates that are not listed are removed.
    pub fn set_expiries(&self, ends_ms: &[(CertificateMetric, u64)]) {
        for which in CertificateMetric::ALL {
            let label = [("cert", which.word())];
            match ends_ms.iter().find(|(of, _)| *of == which) {
                Some((_, ms)) => {
                    let whole = std::time::Duration::from_millis(*ms);
                    self.not_after.get_or_create(&label).set(whole.as_secs_f64());
                }
                None => {
                    self.not_after.remove(&label);
                }
            }
        }
    }

    /// A renewal was tried.
    pub fn count_renewal(&self, ok: bool) {
        self.renewals.get_or_create(&[("result", if ok { "ok" } else { "failed" })]).inc();
    }
}
