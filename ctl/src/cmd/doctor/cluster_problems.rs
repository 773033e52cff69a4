//! Describes the current problems of the cluster. The node evaluates them for all clients: see `GET /v1/cluster/problems`.

use super::finding::{Finding, FindingLevel, SUDO_REMEDY, ok, unknown, warning};
use crate::{
    cluster::problems::{LISTED_PROBLEMS_MAX, describe_hidden, root_causes, runbook_path},
    output::with_age,
};
use konsul_api::{
    problems::{Problem, ProblemKind, ProblemReason, Problems},
    time::rfc3339,
};

const CHECK_NAME: &str = "failures";

/// Returns whether the response is from the time without a leader. An agent may have cached an older one.
pub(super) fn reports_no_leader(response: &Problems) -> bool {
    response.problems.iter().any(|problem| match problem.reason {
        Some(reason) => reason == ProblemReason::NoLeader,
        None => problem.kind == ProblemKind::Quorum,
    })
}

/// Returns one finding for each cause. They are warnings, because the doctor's exit code is about the cluster and not about its services.
pub(super) fn findings(response: &Problems, now_ms: u64) -> Vec<Finding> {
    let causes = root_causes(response);
    let mut findings: Vec<Finding> =
        causes.iter().take(LISTED_PROBLEMS_MAX).map(|problem| finding(problem, now_ms)).collect();
    if causes.len() > LISTED_PROBLEMS_MAX {
        let found = format!("{} more problems", causes.len() - LISTED_PROBLEMS_MAX);
        findings.push(warning(CHECK_NAME, found, "konsulctl services; konsulctl nodes"));
    }
    if let Some(hidden) = describe_hidden(response) {
        findings.push(unknown(CHECK_NAME, format!("this user lacks permission to see {hidden}"), SUDO_REMEDY));
    }
    let unknowns = response.unknown.iter().map(|text| unknown(CHECK_NAME, text.clone(), "run this again in a moment"));
    findings.extend(unknowns);
    if findings.is_empty() && response.count == 0 {
        findings.push(ok(CHECK_NAME, response.headline.clone()));
    }
    findings
}

fn finding(problem: &Problem, now_ms: u64) -> Finding {
    let explanation = &problem.explanation;
    let mut found = explanation.title.clone();
    if let Some(since) = problem.since {
        found += &format!(", since {}", with_age(&rfc3339(since), now_ms));
    }
    if !explanation.cause.is_empty() {
        found += &format!(": {}", explanation.cause);
    }
    let mut remedy = explanation.next.clone();
    if let Some(path) = runbook_path(explanation) {
        remedy += &format!("\nsee {path}");
    }
    warning(CHECK_NAME, found, remedy)
}

/// Returns the first sentence of the doctor: what fails in the cluster or why that is unknown, else the worst problem of this host.
pub(super) fn headline(response: Option<&Problems>, findings: &[Finding]) -> String {
    // An agent that is cut off only has an outdated response.
    let is_cut_off =
        findings.iter().any(|finding| finding.check == "server" && finding.verdict == FindingLevel::Problem);
    if let Some(response) = response
        && response.count > 0
        && !is_cut_off
    {
        return response.headline.clone();
    }
    let first_line = |finding: &Finding| finding.found.lines().next().unwrap_or_default().to_owned();
    for finding in findings {
        if let Some(state) = unavailability(finding) {
            return format!("{state}: {}", first_line(finding));
        }
    }
    let worst = findings.iter().find(|finding| finding.verdict == FindingLevel::Problem);
    match (worst, response) {
        (Some(worst), _) => format!("This host has a problem with its {}: {}", worst.check, first_line(worst)),
        (None, Some(response)) => response.headline.clone(),
        (None, None) => "The cluster could not be checked: the server does not report its problems".to_owned(),
    }
}

/// Returns the start of the headline if this finding means that the cluster is, or may be, unavailable from this host.
fn unavailability(finding: &Finding) -> Option<&'static str> {
    match (finding.check, finding.verdict) {
        ("cluster", FindingLevel::Problem) => Some("Konsul is down on this host"),
        ("cluster", FindingLevel::Warning) => Some("This node does not serve a cluster yet"),
        // A warning about the quorum is not listed, because a cluster with few voters still serves.
        ("quorum", FindingLevel::Problem) => Some("The quorum is lost or at risk"),
        ("cluster" | "quorum", FindingLevel::Unknown) => Some("The cluster could not be checked"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notification::message_text_for;
    use serde::Deserialize;

    /// The time at which the responses in the file were written.
    const NOW_MS: u64 = 1_800_000_000_000;

    /// A situation, and what the daemon answers in it.
    #[derive(Deserialize)]
    struct GoldenCase {
        about: String,
        answer: Problems,
    }

    #[test]
    fn everyday_situations_are_described_as_in_the_golden_file() {
        let responses = concat!(env!("CARGO_MANIFEST_DIR"), "/../daemon/api/testdata/problems.jsonl");
        let responses = std::fs::read_to_string(responses).expect("the answers");
        let mut lines = Vec::new();
        for line in responses.lines() {
            let GoldenCase { about, answer: response } = serde_json::from_str(line).expect("a situation");
            let findings = findings(&response, NOW_MS);
            assert_eq!(headline(Some(&response), &findings), response.headline, "the page and the doctor say the same");
            lines.push(format!("{about}: {}", response.headline));
            for Finding { verdict, found, remedy, .. } in findings {
                lines.push(format!("  {}: {found}", verdict.as_str()));
                lines.extend(remedy.map(|remedy| format!("      {remedy}")));
            }
            let message = message_text_for(&response, NOW_MS).unwrap_or_default();
            lines.extend(message.lines().map(|line| format!("  notification: {line}")));
        }
        let found = format!("{}\n", lines.join("\n"));
        let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/testdata/situations.txt");
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(golden, &found).expect("write the golden file");
        }
        let expected = std::fs::read_to_string(golden).unwrap_or_default();
        assert_eq!(found, expected, "UPDATE=1 writes the file again");
    }

    #[test]
    fn the_headline_prefers_an_unresponsive_cluster_to_a_problem_of_the_host() {
        let full = super::super::finding::problem("free space", "the disk is full", "free some");
        assert_eq!(
            headline(None, std::slice::from_ref(&full)),
            "This host has a problem with its free space: the disk is full"
        );
        let silent = unknown("cluster", "n1 did not answer", "start it");
        assert_eq!(headline(None, &[full, silent]), "The cluster could not be checked: n1 did not answer");
        let stopped = super::super::finding::problem("cluster", "its version is too old", "upgrade it");
        assert_eq!(headline(None, &[stopped]), "Konsul is down on this host: its version is too old");
        let alone = warning("quorum", "one voter", "add nodes");
        assert!(!headline(None, &[alone]).contains("one voter"));
    }
}
