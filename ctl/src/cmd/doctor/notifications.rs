//! Checks whether messages about failures would arrive.

use super::finding::{Finding, ok, problem};
use crate::{
    context::Context,
    format::duration::now_ms,
    notification::{NotifierStatus, notifier_status},
    output::{self, count_with_noun},
};
use konsul_api::{number::to_u64, time::rfc3339};

const CHECK_NAME: &str = "notifications";
/// A receiver that is restarted is back before.
const UNDELIVERED_AGE_MS_MAX: u64 = 10 * 60 * 1000;

/// Returns `None` if no host of the cluster sends notifications, or the cluster does not show it.
pub(super) async fn check(context: &Context) -> Option<Finding> {
    check_delivery(&notifier_status(context).await?, now_ms())
}

fn check_delivery(condition: &NotifierStatus, now_ms: u64) -> Option<Finding> {
    let NotifierStatus { is_configured, queued_messages, oldest_queued_at_ms, failure } = condition;
    let has_waited_long = now_ms.saturating_sub(*oldest_queued_at_ms) > UNDELIVERED_AGE_MS_MAX;
    if matches!(is_configured, Ok(true)) && *queued_messages > 0 && (has_waited_long || !failure.is_empty()) {
        let since = output::with_age(&rfc3339(*oldest_queued_at_ms), now_ms);
        let found = format!(
            "{} not accepted by the receiver since {since}",
            count_with_noun(to_u64(*queued_messages), "message")
        );
        return Some(problem(CHECK_NAME, found, "sudo konsulctl notify --test prints the receiver's response"));
    }
    match is_configured {
        Err(wrong) => {
            let remedy = "correct that; see: konsulctl settings set --help";
            Some(problem(CHECK_NAME, wrong.to_string(), remedy))
        }
        Ok(true) => Some(ok(CHECK_NAME, "a receiver is set, and no message waits for it")),
        Ok(false) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cmd::doctor::finding::FindingLevel, exit::usage_error};

    #[test]
    fn doctor_reports_a_notification_as_soon_as_the_receiver_has_refused_it() {
        let now_ms = 1_800_000_000_000;
        let found = |is_configured: Result<bool, &str>, queued_messages, failure: &str| {
            let is_configured = is_configured.map_err(usage_error);
            let failure = failure.to_owned();
            let condition = NotifierStatus { is_configured, queued_messages, oldest_queued_at_ms: now_ms, failure };
            check_delivery(&condition, now_ms).map(|finding| (finding.verdict, finding.found))
        };
        assert_eq!(found(Ok(false), 0, ""), None);
        assert_eq!(found(Ok(true), 1, "").map(|(verdict, _)| verdict), Some(FindingLevel::Ok));
        assert_eq!(found(Err("wrong"), 0, ""), Some((FindingLevel::Problem, "wrong".to_owned())));
        let (verdict, text) = found(Ok(true), 3, "400").expect("a finding");
        assert!(verdict == FindingLevel::Problem && text.starts_with("3 messages not accepted"), "{text}");
    }
}
