//! Describes the dates of a certificate that an operator has to know about.

use crate::tls::{CertInfo, Validity, format_date};
use rustls::pki_types::CertificateDer;
use std::time::Duration;

/// No operator renews a certificate much earlier, however long its life is.
const WARNING_PERIOD_MAX: Duration = Duration::from_secs(14 * 24 * 3_600);

/// Certificates are renewed at a third of their life. If less than a fifth is left, the renewal failed. `what`: the certificate in words.
pub(super) fn expiry_warning(what: &str, validity: Validity, lifetime: Duration, now_ms: u64) -> Option<String> {
    let left = Duration::from_millis(validity.not_after_ms.saturating_sub(now_ms));
    let ends = if left.is_zero() { "expired" } else { "expires" };
    (left < WARNING_PERIOD_MAX.min(lifetime / 5))
        .then(|| format!("{what} {ends} on {} and was not renewed", format_date(validity.not_after_ms)))
}

/// Returns the time in which all of these certificates are valid.
pub(super) fn validity_of_chain(chain: &[CertificateDer<'_>]) -> Option<Validity> {
    let each = chain.iter().filter_map(|certificate| Some(CertInfo::parse(certificate).ok()?.validity));
    each.reduce(|a, b| Validity {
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
    (now_ms < not_before_ms).then(|| {
        format!(
            "the certificate is not valid before {}, but this host's clock says {}: correct the clock if it is wrong; \
             otherwise {advice}",
            format_date(not_before_ms),
            format_date(now_ms),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_begins_in_the_last_fifth_of_a_life_and_at_most_two_weeks_before_its_end() {
        const HOUR_MS: u64 = 3_600_000;
        for (life_hours, left_hours, is_due) in [(24, 5, false), (24, 4, true), (8_760, 337, false), (8_760, 335, true)]
        {
            let validity = Validity { not_before_ms: 0, not_after_ms: life_hours * HOUR_MS };
            let warning = expiry_warning("it", validity, validity.length(), (life_hours - left_hours) * HOUR_MS);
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
