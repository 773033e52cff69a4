//! Describes the problems that a server reports. The server puts them into words, so that all commands and the web UI say the same.

use crate::{
    client::ClientError,
    format::duration::now_ms,
    output::{Cell, problem_cell, to_second, with_age},
};
use konsul_api::problems::{Explanation, Problem, ProblemReason, Problems};

/// The most problems that a command lists.
pub(crate) const LISTED_PROBLEMS_MAX: usize = 10;

/// The text for a cluster whose backups do not survive the loss of all hosts.
pub(crate) const NO_OFF_HOST_BACKUP: &str =
    "only on the servers' own disks; for a copy elsewhere, see: konsulctl settings set --help";

/// A line of the status: its label and its text.
pub(crate) type Field = (&'static str, Cell);

/// Returns the problems that no other problem explains, the worst first.
pub(crate) fn root_causes(response: &Problems) -> Vec<&Problem> {
    response.problems.iter().filter(|problem| problem.explanation.explained_by.is_none()).collect()
}

/// Returns the path at which the packages install the runbook of a problem, if it has one.
pub(crate) fn runbook_path(explanation: &Explanation) -> Option<String> {
    if explanation.runbook.is_empty() {
        return None;
    }
    Some(format!("/usr/share/konsul/runbooks/{}", explanation.runbook))
}

/// Lists what the client may not read, with the missing permissions. Returns `None` if it may read everything.
pub(crate) fn describe_hidden(response: &Problems) -> Option<String> {
    let hidden: Vec<String> =
        response.hidden.iter().map(|hidden| format!("{} ({})", hidden.what, hidden.right)).collect();
    if hidden.is_empty() { None } else { Some(hidden.join(", ")) }
}

/// Returns the first lines of the status: the headline, and each problem with its time, cause, next step and runbook.
pub(crate) fn status_fields(response: &Problems, is_leaderless: bool) -> Vec<Field> {
    if is_leaderless && !response.problems.iter().any(|problem| problem.reason == Some(ProblemReason::NoLeader)) {
        return no_leader_fields(response);
    }
    let headline = &response.headline;
    let mut fields = vec![("Status", if response.count > 0 { problem_cell(headline) } else { Cell::new(headline) })];
    let causes = root_causes(response);
    for problem in causes.iter().take(LISTED_PROBLEMS_MAX) {
        // The headline is the title of a single problem.
        if causes.len() > 1 {
            fields.push(("Problem", problem_cell(&problem.explanation.title)));
        }
        fields.extend(detail_fields(problem));
    }
    if causes.len() > LISTED_PROBLEMS_MAX {
        let rest = format!(
            "these are the worst {LISTED_PROBLEMS_MAX}; see `konsulctl services` and `konsulctl nodes` for others"
        );
        fields.push(("Note", Cell::new(rest)));
    }
    let is_reboot =
        |problem: &&Problem| matches!(problem.reason, Some(ProblemReason::Rebooting | ProblemReason::RebootOverdue));
    let reboots = response.planned.iter().chain(&response.problems).filter(is_reboot);
    fields.extend(reboots.map(|problem| ("Reboot", Cell::new(&problem.text))));
    fields.extend(response.unknown.iter().map(|text| ("Note", Cell::new(text))));
    fields
}

/// Returns the first lines of the status of a server without a leader, for a client whose response lacks this problem.
fn no_leader_fields(response: &Problems) -> Vec<Field> {
    let reason = ProblemReason::NoLeader;
    let next = reason.next_step("", "").to_string();
    let mut fields = own_problem_fields("This node cannot reach a leader, so writes fail", next, reason);
    for problem in root_causes(response).into_iter().take(LISTED_PROBLEMS_MAX) {
        fields.push(("Problem", problem_cell(&problem.explanation.title)));
        fields.extend(detail_fields(problem));
    }
    fields
}

/// Returns the status of a node that cannot report any problem, if this error shows its own.
pub(crate) fn failure_fields(error: &ClientError) -> Option<Vec<Field>> {
    if matches!(error, ClientError::Unreachable(_)) {
        let next = ProblemReason::MemberDown.next_step("", "its host").to_string();
        return Some(own_problem_fields("Konsul does not answer at this address", next, ProblemReason::MemberDown));
    }
    if error.is_cut_off_agent() {
        let next = "sudo konsulctl doctor".to_owned();
        return Some(own_problem_fields("This agent cannot reach any server", next, ProblemReason::HostSilent));
    }
    None
}

/// Returns the lines for a problem that konsulctl has noticed itself, with the runbook of this reason.
fn own_problem_fields(title: &str, next: String, reason: ProblemReason) -> Vec<Field> {
    let explanation = Explanation { next, runbook: reason.runbook().to_owned(), ..Explanation::default() };
    std::iter::once(("Status", problem_cell(title))).chain(advice_fields(&explanation)).collect()
}

fn detail_fields(problem: &Problem) -> impl Iterator<Item = Field> {
    let since = problem.since.map(|since| ("  Since", Cell::new(with_age(&to_second(since), now_ms()))));
    since.into_iter().chain(advice_fields(&problem.explanation))
}

fn advice_fields(explanation: &Explanation) -> Vec<Field> {
    let runbook = runbook_path(explanation).unwrap_or_default();
    let all = [("  Cause", &explanation.cause), ("  Next step", &explanation.next), ("  Runbook", &runbook)];
    all.into_iter().filter(|(_, text)| !text.is_empty()).map(|(label, text)| (label, Cell::new(text))).collect()
}
