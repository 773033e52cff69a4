//! The findings of the doctor: the part that was checked, its state, and a remedy.

use serde::Serialize;

/// The state of a part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum FindingLevel {
    /// Correct.
    Ok,
    /// The check could not be performed.
    Unknown,
    /// It works, but not as well as it should, or not for long.
    Warning,
    /// It does not work, or it will lose data.
    Problem,
}

impl FindingLevel {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            FindingLevel::Ok => "ok",
            FindingLevel::Unknown => "unknown",
            FindingLevel::Warning => "warning",
            FindingLevel::Problem => "PROBLEM",
        }
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// The part that was checked.
    pub(super) check: &'static str,
    pub(super) verdict: FindingLevel,
    /// The observed state.
    pub(super) found: String,
    /// The remedy. Absent if the state is correct.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) remedy: Option<String>,
}

/// The remedy if this user may not read what a check needs.
pub(super) const SUDO_REMEDY: &str = "run this with sudo";

/// The remedy for a missing permission on an agent, where root needs a token, too.
pub(super) const AGENT_PERMISSION_REMEDY: &str =
    "run this on a server, or set KONSUL_HTTP_TOKEN to a token that may read the cluster";

/// Corrects the remedy of a finding about the cluster for an agent.
pub(super) fn with_agent_remedy(finding: Finding) -> Finding {
    let remedy =
        finding.remedy.map(|remedy| if remedy == SUDO_REMEDY { AGENT_PERMISSION_REMEDY.to_owned() } else { remedy });
    Finding { remedy, ..finding }
}

/// Replaces all checks that need root by one finding.
pub(super) fn merge_sudo_findings(findings: Vec<Finding>) -> Vec<Finding> {
    let is_for_root = |finding: &Finding| finding.remedy.as_deref() == Some(SUDO_REMEDY);
    let (for_root, mut others): (Vec<_>, Vec<_>) = findings.into_iter().partition(is_for_root);
    if !for_root.is_empty() {
        let mut checks: Vec<&str> = for_root.iter().map(|finding| finding.check).collect();
        checks.dedup();
        let found = format!("only root can see more about: {}", checks.join(", "));
        others.push(unknown("rights", found, SUDO_REMEDY));
    }
    others
}

/// A finding without a problem.
pub(super) fn ok(check: &'static str, found: impl Into<String>) -> Finding {
    Finding { check, verdict: FindingLevel::Ok, found: found.into(), remedy: None }
}

pub(super) fn unknown(check: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
    Finding { check, verdict: FindingLevel::Unknown, found: found.into(), remedy: Some(remedy.into()) }
}

pub(super) fn warning(check: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
    Finding { check, verdict: FindingLevel::Warning, found: found.into(), remedy: Some(remedy.into()) }
}

pub(super) fn problem(check: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
    Finding { check, verdict: FindingLevel::Problem, found: found.into(), remedy: Some(remedy.into()) }
}
