//! Describes the dates of a certificate that an operator has to know about.

use crate::cluster::ca::lifetime_of;
use crate::metrics::CertificateExpiry;
use konsul_api::ca::file_warning_period;
use konsul_replication::tls::{CertInfo, Validity, format_date};
use rustls::pki_types::CertificateDer;
use std::time::Duration;

/// An operator should rotate the cluster's own CA this long before its end.
pub const CA_WARNING_PERIOD_MS: u64 = 30 * 24 * 3_600_000;

/// Describes a certificate of the cluster's own CA. With the default lifetime of 72 hours, it is renewed with 24 left and overdue with 20.
pub(super) fn issued_expiry(validity: Validity) -> CertificateExpiry {
    CertificateExpiry { not_after_ms: validity.not_after_ms, warning_period: lifetime_of(validity) * 20 / 72 }
}

/// Describes a certificate in a file. It may be dated back, but it is unknown by how much.
pub(super) fn file_expiry(validity: Validity) -> CertificateExpiry {
    CertificateExpiry { not_after_ms: validity.not_after_ms, warning_period: file_warning_period(validity.length()) }
}

/// Describes the certificate in a file that ends first.
pub(super) fn first_file_expiry(chain: &[CertificateDer<'_>]) -> Option<CertificateExpiry> {
    let expiries =
        chain.iter().filter_map(|certificate| Some(file_expiry(CertInfo::parse(certificate).ok()?.validity)));
    expiries.min_by_key(|expiry| expiry.not_after_ms)
}

pub(super) fn is_overdue(expiry: CertificateExpiry, now_ms: u64) -> bool {
    Duration::from_millis(expiry.not_after_ms.saturating_sub(now_ms)) < expiry.warning_period
}

/// Returns a warning if the certificate should have been renewed. `what`: the certificate in words.
pub(super) fn expiry_warning(what: &str, expiry: CertificateExpiry, now_ms: u64) -> Option<String> {
    if !is_overdue(expiry, now_ms) {
        return None;
    }
    let verb = if now_ms < expiry.not_after_ms { "expires" } else { "expired" };
    Some(format!("{what} {verb} on {} and was not renewed", format_date(expiry.not_after_ms)))
}

/// Returns such a warning for the certificates in the file of this configuration key. `leaf`: the first one in words.
pub(super) fn chain_expiry_warning(chain: &[CertificateDer<'_>], leaf: &str, key: &str, now_ms: u64) -> Option<String> {
    let (first, intermediates) = chain.split_at_checked(1)?;
    if let Some(expiry) = first_file_expiry(first)
        && let Some(warning) = expiry_warning(leaf, expiry, now_ms)
    {
        return Some(warning);
    }
    expiry_warning(&format!("an intermediate CA in {key}"), first_file_expiry(intermediates)?, now_ms)
}

/// Returns the time in which all of these certificates are valid.
pub(super) fn validity_of_chain(chain: &[CertificateDer<'_>]) -> Option<Validity> {
    let validities = chain.iter().filter_map(|certificate| Some(CertInfo::parse(certificate).ok()?.validity));
    validities.reduce(|a, b| Validity {
        not_before_ms: a.not_before_ms.max(b.not_before_ms),
        not_after_ms: a.not_after_ms.min(b.not_after_ms),
    })
}

/// Returns the reason why a certificate is not valid now, if it is not.
pub(super) fn why_not_valid_now(validity: Validity, now_ms: u64, advice: &str) -> Option<String> {
    let Validity { not_before_ms, not_after_ms } = validity;
    if now_ms >= not_after_ms {
        let end = format_date(not_after_ms);
        return Some(format!("this node's certificate expired on {end}: other nodes refuse it; {advice}"));
    }
    if now_ms < not_before_ms {
        return Some(format!(
            "the certificate is not valid before {}, but this host's clock says {}: correct the clock if it is wrong; \
             otherwise {advice}",
            format_date(not_before_ms),
            format_date(now_ms)
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_overdue_after_the_usual_renewals_and_at_most_two_weeks_before_its_end() {
        const HOUR_MS: u64 = 3_600_000;
        for (life_hours, left_hours, is_due) in [(24, 2, false), (24, 1, true), (8_760, 337, false), (8_760, 335, true)]
        {
            let validity = Validity { not_before_ms: 0, not_after_ms: life_hours * HOUR_MS };
            let warning = expiry_warning("it", file_expiry(validity), (life_hours - left_hours) * HOUR_MS);
            assert_eq!(warning.is_some(), is_due, "{left_hours} of {life_hours} hours");
        }
    }

    #[test]
    fn the_message_for_an_expired_or_not_yet_valid_certificate_gives_its_date_and_the_current_time() {
        let validity = Validity { not_before_ms: 1_800_000_000_000, not_after_ms: 1_800_100_000_000 };
        let reported = |now_ms| why_not_valid_now(validity, now_ms, "renew it");
        assert_eq!(reported(1_800_000_000_000), None);
        let early = reported(1_799_999_999_000).unwrap();
        assert!(early.starts_with("the certificate is not valid before Jan 15 08:00:00 2027"), "{early}");
        assert!(early.contains("clock says Jan 15 07:59:59 2027") && early.ends_with("renew it"), "{early}");
        let late = reported(1_800_100_000_000).unwrap();
        assert!(late.contains("expired on Jan 16 11:46:40 2027") && late.ends_with("renew it"), "{late}");
    }
}
