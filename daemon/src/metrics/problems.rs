//! The number of problems for each reason. Counting them asks all members, so a scrape does not wait for it, but requests the next count.

use super::{Gauge, register_default};
use konsul_api::number::to_u64;
use konsul_api::problems::ProblemReason;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use serde::Deserialize;
use serde::de::value::{Error as ValueError, U32Deserializer};
use std::sync::Arc;
use tokio::sync::Notify;

/// The problems of the cluster, while this node leads.
#[derive(Debug, Clone)]
pub struct ProblemMetrics {
    counts: Family<[(&'static str, String); 2], Gauge>,
    pub(super) scrape_signal: Arc<Notify>,
}

impl ProblemMetrics {
    pub(super) fn new(registry: &mut Registry) -> ProblemMetrics {
        let help = "Problems by reason, with their runbook, as the leader counted them after an earlier scrape; other nodes report 0";
        let metrics =
            ProblemMetrics { counts: register_default(registry, "problems", help), scrape_signal: Arc::default() };
        metrics.publish(&[]);
        metrics
    }

    /// Waits until the metrics were read since the last call.
    pub async fn wait_for_scrape(&self) {
        self.scrape_signal.notified().await;
    }

    /// Publishes a count. `found`: the reason of each problem.
    pub fn publish(&self, found: &[ProblemReason]) {
        for reason in all_reasons() {
            let labels = [("reason", label(reason)), ("runbook", reason.runbook().to_owned())];
            let count = found.iter().filter(|one| **one == reason).count();
            // Most reasons never occur, and get no series. One always has it, so that "none" differs from "unknown".
            if count > 0 || reason == ProblemReason::MemberDown || self.counts.get(&labels).is_some() {
                self.counts.get_or_create(&labels).set(to_u64(count));
            }
        }
    }

    /// Removes the series, because the problems are unknown.
    pub fn reset(&self) {
        self.counts.clear();
    }
}

fn all_reasons() -> impl Iterator<Item = ProblemReason> {
    (0..u32::MAX).map_while(|number| ProblemReason::deserialize(U32Deserializer::<ValueError>::new(number)).ok())
}

/// Returns the spelling in the API.
fn label(reason: ProblemReason) -> String {
    serde_json::json!(reason).as_str().expect("a reason has no fields").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reasons that KonsulProblem leaves to other alerts.
    const DEDICATED_ALERTS: &[(ProblemReason, &str)] = &[
        (ProblemReason::NoLeader, "KonsulNoLeader"),
        (ProblemReason::ToleranceReduced, "KonsulQuorumAtRisk"),
        (ProblemReason::SplitBrain, "KonsulClusterSplit"),
        (ProblemReason::StateFull, "KonsulReadOnly"),
        (ProblemReason::DiskFull, "KonsulReadOnly"),
        // Exception: a service that still has a working instance raises no alert. A large fleet always has one, and its clients are served.
        (ProblemReason::ServiceFailing, "KonsulServicesFailing"),
        (ProblemReason::MemberDown, "KonsulNodeDown"),
        (ProblemReason::HostSilent, "KonsulAgentDown"),
        (ProblemReason::CertificateExpiring, "KonsulCertExpiring"),
        (ProblemReason::CaExpiring, "KonsulAuthorityExpiring"),
        // Exception: a backup with a time in the future raises neither. KonsulClockSkew reports its cause.
        (ProblemReason::BackupOverdue, "KonsulBackupStale"),
        (ProblemReason::BackupOverdue, "KonsulBackupNever"),
        (ProblemReason::BackupUntested, "KonsulBackupUnverified"),
        (ProblemReason::BackupFailed, "KonsulBackupFailing"),
        (ProblemReason::BackupTestFailed, "KonsulBackupFailing"),
    ];

    /// Returns the text between `start` and `end` in the rule of an alert.
    fn text_in_alert_rule(alert: &str, start: &str, end: char) -> &'static str {
        let mut rules = include_str!("../../../grafana/alerts/konsul.rules.yml").split("- alert: ");
        let rule = rules.find(|rule| rule.lines().next() == Some(alert)).unwrap();
        rule.split_once(start).unwrap().1.split_once(end).unwrap().0
    }

    #[test]
    fn a_problem_gauge_appears_with_its_first_problem_and_returns_to_zero_when_resolved() {
        let metrics = ProblemMetrics::new(&mut Registry::default());
        let value = |reason: ProblemReason| {
            let labels = [("reason", label(reason)), ("runbook", reason.runbook().to_owned())];
            metrics.counts.get(&labels).map(|gauge| gauge.get())
        };
        assert_eq!([value(ProblemReason::MemberDown), value(ProblemReason::DiskFull)], [Some(0), None]);
        metrics.publish(&[ProblemReason::DiskFull, ProblemReason::DiskFull]);
        assert_eq!(value(ProblemReason::DiskFull), Some(2));
        metrics.publish(&[]);
        assert_eq!(value(ProblemReason::DiskFull), Some(0));
    }

    #[test]
    fn each_problem_has_an_alert_with_the_same_runbook() {
        let runbook = |alert: &str| text_in_alert_rule(alert, "/runbooks/", '\'');
        assert_eq!(runbook("KonsulProblem"), "{{ $labels.runbook }}");
        let selector = text_in_alert_rule("KonsulProblem", "konsul_problems{", '}');
        for reason in all_reasons() {
            let is_excluded = selector.split(['"', '|']).any(|excluded| excluded == label(reason));
            assert_eq!(is_excluded, DEDICATED_ALERTS.iter().any(|(own, _)| *own == reason), "{reason:?}");
        }
        for (reason, alert) in DEDICATED_ALERTS {
            assert_eq!(runbook(alert), reason.runbook(), "{alert}");
        }
    }
}
