//! The number of problems for each reason, and the failing services. Counting them asks all members, so a scrape does not wait for it,
//! but requests the next count.

use super::{Gauge, register_default};
use konsul_api::number::to_u64;
use konsul_api::problems::{Problem, ProblemReason};
use konsul_api::sync::lock;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use serde::Deserialize;
use serde::de::value::{Error as ValueError, U32Deserializer};
use std::sync::{Arc, Mutex};
use tokio::sync::Notify;

/// The most failing services that have a series in one response. Clients choose their names, so there may be any number.
const NAMED_SERVICES_MAX: usize = 50;
const NAME_CHARS_MAX: usize = 100;

/// The problems of the cluster, while this node leads.
#[derive(Debug, Clone)]
pub struct ProblemMetrics {
    counts: Family<[(&'static str, String); 2], Gauge>,
    /// Has series only while a response is encoded, because they depend on the permissions of the client.
    failing_instances: Family<[(&'static str, String); 3], Gauge>,
    failing_services: Arc<Mutex<Vec<Problem>>>,
    scrape_signal: Arc<Notify>,
}

impl ProblemMetrics {
    pub(super) fn new(registry: &mut Registry) -> ProblemMetrics {
        let help = "Problems by reason, with their runbook, as the leader counted them after an earlier scrape; other nodes report 0";
        let of_services = "Instances that do not work, of the 50 worst failing services that the token of the scrape may read, with up to ten hosts; only on the leader";
        let metrics = ProblemMetrics {
            counts: register_default(registry, "problems", help),
            failing_instances: register_default(registry, "service_failing_instances", of_services),
            failing_services: Arc::default(),
            scrape_signal: Arc::default(),
        };
        metrics.publish(Vec::new());
        metrics
    }

    /// Waits until the metrics were read since the last call.
    pub async fn wait_for_scrape(&self) {
        self.scrape_signal.notified().await;
    }

    /// Sets the number of problems for each reason, and keeps the failing services for the next scrapes. The worst problems come first.
    pub fn publish(&self, mut problems: Vec<Problem>) {
        for reason in all_reasons() {
            let labels = [("reason", label(reason)), ("runbook", reason.runbook().to_owned())];
            let count = problems.iter().filter(|problem| problem.reason == Some(reason)).count();
            // A reason gets its series when it first occurs. `MemberDown` always has one, so that "no problems" differs from "no data".
            if count > 0 || reason == ProblemReason::MemberDown || self.counts.get(&labels).is_some() {
                self.counts.get_or_create(&labels).set(to_u64(count));
            }
        }
        problems.retain(|problem| problem.reason == Some(ProblemReason::ServiceFailing));
        *lock(&self.failing_services) = problems;
    }

    /// Adds the series of the failing services, runs `encode`, and removes them again, because each client may see other ones. `visible`
    /// returns the part of a problem that the client may see. Also wakes the task that counts the problems.
    pub(super) fn scrape(
        &self,
        visible: impl Fn(&Problem) -> Option<Problem>,
        encode: impl FnOnce() -> String,
    ) -> String {
        self.scrape_signal.notify_one();
        // Held to the end, so that a concurrent scrape does not see the series of this client.
        let services = lock(&self.failing_services);
        for Problem { name, hosts, severity, count, .. } in services.iter().filter_map(visible).take(NAMED_SERVICES_MAX)
        {
            let hosts: Vec<String> = hosts.iter().map(|host| label_value(host)).collect();
            let labels = [
                ("service", label_value(&name)),
                ("hosts", hosts.join(", ")),
                ("severity", severity.as_str().to_owned()),
            ];
            self.failing_instances.get_or_create(&labels).set(count);
        }
        let text = encode();
        self.failing_instances.clear();
        text
    }

    /// Removes the series, because the problems are unknown.
    pub fn reset(&self) {
        self.counts.clear();
        lock(&self.failing_services).clear();
    }
}

/// Replaces the characters that would end a label, because the library escapes none.
fn label_value(name: &str) -> String {
    let plain = |c: char| if c.is_control() || matches!(c, '"' | '\\') { '?' } else { c };
    name.chars().take(NAME_CHARS_MAX).map(plain).collect()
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
    use crate::metrics::Metrics;
    use konsul_api::problems::Severity;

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
        (ProblemReason::LinkDown, "KonsulLinkDown"),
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
        metrics.publish(vec![problem(ProblemReason::DiskFull, "n1"); 2]);
        assert_eq!(value(ProblemReason::DiskFull), Some(2));
        metrics.publish(Vec::new());
        assert_eq!(value(ProblemReason::DiskFull), Some(0));
    }

    fn problem(reason: ProblemReason, name: &str) -> Problem {
        let (name, hosts) = (name.to_owned(), vec!["n1".to_owned(), "n2".to_owned()]);
        Problem { name, hosts, count: 2, ..Problem::new(String::new(), reason, Severity::Critical, String::new()) }
    }

    #[test]
    fn a_scrape_names_a_limited_number_of_the_failing_services_that_its_client_may_see() {
        let metrics = Metrics::new("n1", "c1");
        let names = ["a\"} 1\nb\\".to_owned()].into_iter().chain((0..200).map(|number| format!("s{number}")));
        metrics.cluster.problems.publish(names.map(|name| problem(ProblemReason::ServiceFailing, &name)).collect());
        let series = |text: String| -> Vec<String> {
            text.lines().filter(|line| line.starts_with("konsul_service_failing")).map(str::to_owned).collect()
        };
        assert_eq!(series(metrics.encode_for(|problem| Some(problem.clone()))).len(), NAMED_SERVICES_MAX);
        assert_eq!(series(metrics.encode()), [""; 0]);
        let labels = r#"cluster="c1",node="n1",service="a?} 1?b?",hosts="n1, n2",severity="critical""#;
        assert_eq!(
            series(metrics.encode_for(|problem| problem.name.starts_with('a').then(|| problem.clone()))),
            [format!("konsul_service_failing_instances{{{labels}}} 2")]
        );
        assert_eq!(series(metrics.encode_for(|problem| (problem.name == "s199").then(|| problem.clone()))).len(), 1);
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
