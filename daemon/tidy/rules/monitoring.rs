//! Checks that dashboards, alerts and runbooks agree with each other and with the metrics of the daemon.

use super::{files_under, root};
use std::collections::BTreeSet;
use std::fs;

/// Returns the names of all metrics as in Prometheus, from the catalogue that the unit tests compare with the daemon.
fn metric_names() -> BTreeSet<String> {
    let catalogue = fs::read_to_string(root().join("daemon/src/metrics/tests.rs")).unwrap();
    let entries = catalogue.lines().filter_map(|line| line.trim().strip_prefix('"')?.strip_suffix("\","));
    let names = entries.filter_map(|entry| entry.split_once(' ')).flat_map(|(name, kind)| match kind {
        "counter" => vec![format!("{name}_total")],
        "histogram" => ["bucket", "sum", "count"].map(|part| format!("{name}_{part}")).into(),
        _ => vec![name.to_owned()],
    });
    names.collect()
}

/// Returns every word that begins like the name of a Konsul metric.
fn metrics_in(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("konsul_") || word.starts_with("process_")).map(str::to_owned).collect()
}

#[test]
fn dashboards_alerts_and_runbooks_name_metrics_that_exist() {
    let mut known = metric_names();
    assert!(known.contains("konsul_raft_is_leader") && known.contains("konsul_raft_apply_total"), "{known:?}");
    let mut seen = 0;
    let texts = [files_under("grafana", "json"), files_under("grafana", "yml"), files_under("runbooks", "md")].concat();
    // Names of recording rules have the form level:metric:operation.
    let recorded =
        texts.iter().flat_map(|(_, text)| text.lines()).filter_map(|line| line.trim().strip_prefix("- record: "));
    known.extend(recorded.filter_map(|name| name.split(':').nth(1)).map(str::to_owned));
    for (path, text) in texts.iter().filter(|(path, _)| !path.ends_with("package-lock.json")) {
        // Runbooks also search for parts of names.
        let partial = |word: &String| path.starts_with("runbooks") && known.iter().any(|name| name.starts_with(word));
        let unknown: Vec<_> =
            metrics_in(text).into_iter().filter(|word| !known.contains(word) && !partial(word)).collect();
        assert!(unknown.is_empty(), "{}: no such metrics: {unknown:?}", path.display());
        seen += metrics_in(text).len();
    }
    assert!(seen > 100, "found {seen} names of metrics");
}

#[test]
fn every_alert_has_a_runbook_and_a_test_that_fires_and_one_that_does_not() {
    let (mut alerts, mut runbooks, mut fires, mut silent) = (vec![], vec![], BTreeSet::new(), BTreeSet::new());
    for line in files_under("grafana/alerts", "yml").iter().flat_map(|(_, text)| text.lines()) {
        let line = line.trim();
        if let Some(alert) = line.strip_prefix("- alert: ") {
            alerts.push(alert.to_owned());
        }
        if let Some(name) = line.strip_prefix("alertname: ") {
            fires.insert(name.to_owned());
        }
        if let Some((_, rest)) = line.split_once(", alertname: ") {
            silent.insert(rest.strip_suffix(", exp_alerts: [] }").unwrap_or_else(|| panic!("{line}")).to_owned());
        }
        if let Some((_, page)) = line.split_once("runbook_url: ").and_then(|(_, url)| url.rsplit_once('/')) {
            runbooks.push(page.trim_end_matches('\'').to_owned());
        }
    }
    assert!(alerts.len() > 20 && runbooks.len() >= alerts.len(), "{alerts:?} {runbooks:?}");
    for alert in alerts {
        assert!(
            fires.contains(&alert) && silent.contains(&alert),
            "{alert} is not tried both ways in grafana/alerts/tests"
        );
    }
    // A unit test of `ProblemReason` checks the values of this label.
    for page in runbooks.iter().filter(|page| *page != "{{ $labels.runbook }}") {
        assert!(root().join("runbooks").join(page).is_file(), "no runbooks/{page}");
    }
}
