//! Checks whether messages about failures would arrive.

use super::finding::{Finding, ok, problem, warning};
use crate::{
    context::Context,
    duration::now_ms,
    notification::{NotifierStatus, notifier_status},
    output::{self, counted},
};
use konsul_api::{number::to_u64, time::rfc3339};

const CHECK: &str = "notifications";
/// A receiver that is restarted is back before.
const PENDING_MS_MAX: u64 = 10 * 60 * 1000;

/// Returns `None` if no host of the cluster sends notifications, or the cluster does not show it.
pub(super) async fn check(context: &Context) -> Option<Finding> {
    check_delivery(&notifier_status(context).await?, now_ms())
}

fn check_delivery(condition: &NotifierStatus, now_ms: u64) -> Option<Finding> {
    let NotifierStatus { is_configured, queued, since_ms, notifying_nodes } = condition;
    if *queued > 0 && now_ms.saturating_sub(*since_ms) > PENDING_MS_MAX {
        let since = output::with_age(&rfc3339(*since_ms), now_ms);
        let found = format!("{} not accepted by the receiver since {since}", counted(to_u64(*queued), "message"));
        return Some(problem(CHECK, found, "sudo konsulctl notify --test prints the receiver's response"));
    }
    match is_configured {
        Err(wrong) => {
            let remedy = "correct /etc/konsul/backup.conf, then run: systemctl restart konsul-notify";
            Some(problem(CHECK, wrong.to_string(), remedy))
        }
        Ok(true) => Some(ok(CHECK, "this host has a receiver, and no message waits for long")),
        Ok(false) if notifying_nodes.is_empty() => None,
        Ok(false) => {
            let others = notifying_nodes.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
            let remedy =
                "set KONSUL_NOTIFY_TO in /etc/konsul/backup.conf as there, then run: systemctl restart konsul-notify";
            Some(warning(CHECK, format!("this host has no receiver, unlike {others}"), remedy))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cmd::doctor::finding::Verdict, exit::usage};
    use std::collections::BTreeSet;

    #[test]
    fn messages_that_wait_and_hosts_without_a_receiver_are_found() {
        let now_ms = 1_800_000_000_000;
        let found = |is_configured: Result<bool, &str>, queued, notifying_nodes: &[&str]| {
            let is_configured = is_configured.map_err(usage);
            let notifying_nodes = notifying_nodes.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
            let condition = NotifierStatus { is_configured, queued, since_ms: now_ms - 3_600_000, notifying_nodes };
            check_delivery(&condition, now_ms).map(|finding| (finding.verdict, finding.found))
        };
        assert_eq!(found(Ok(false), 0, &[]), None);
        assert_eq!(found(Ok(true), 0, &["n1"]).map(|(verdict, _)| verdict), Some(Verdict::Ok));
        let other = "this host has no receiver, unlike n1, n2".to_owned();
        assert_eq!(found(Ok(false), 0, &["n1", "n2"]), Some((Verdict::Warning, other)));
        assert_eq!(found(Err("wrong"), 0, &[]), Some((Verdict::Problem, "wrong".to_owned())));
        let (verdict, text) = found(Ok(true), 3, &["n1"]).expect("a finding");
        assert!(verdict == Verdict::Problem && text.starts_with("3 messages not accepted"), "{text}");
    }
}
