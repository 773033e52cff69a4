//! Describes the problems that a server reports. The server puts them into words, so that all commands and the web UI say the same.

use crate::output::{Cell, problem_cell};
use konsul_api::problems::{Explanation, Problem, ProblemReason, Problems};

/// The most problems that a command lists.
pub(crate) const LISTED_PROBLEMS_MAX: usize = 10;

/// A line of the status: its label and its text.
pub(crate) type Field = (&'static str, Cell);

/// Returns the problems that no other problem explains, the worst first.
pub(crate) fn root_causes(response: &Problems) -> Vec<&Problem> {
    response.problems.iter().filter(|problem| problem.explanation.explained_by.is_none()).collect()
}

/// Returns the path at which the packages install the runbook of a problem, if it has one.
pub(crate) fn runbook_path(explanation: &Explanation) -> Option<String> {
    (!explanation.runbook.is_empty()).then(|| format!("/usr/share/konsul/runbooks/{}", explanation.runbook))
}

/// Lists what the client may not read, with the missing permissions. Returns `None` if it may read everything.
pub(crate) fn describe_hidden(response: &Problems) -> Option<String> {
    let hidden: Vec<String> =
        response.hidden.iter().map(|hidden| format!("{} ({})", hidden.what, hidden.right)).collect();
    (!hidden.is_empty()).then(|| hidden.join(", "))
}

/// Returns the first lines of the status: the headline, and each problem with its cause, next step and runbook.
pub(crate) fn status_fields(response: &Problems) -> Vec<Field> {
    let headline = &response.headline;
    let mut fields = vec![("Status", if response.count > 0 { problem_cell(headline) } else { Cell::new(headline) })];
    let causes = root_causes(response);
    for problem in causes.iter().take(LISTED_PROBLEMS_MAX) {
        // The headline is the title of a single problem.
        fields.extend((causes.len() > 1).then(|| ("Problem", problem_cell(&problem.explanation.title))));
        fields.extend(advice_fields(&problem.explanation));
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

/// Returns the first lines of the status of a server without a leader, for a client that may not read this problem.
pub(crate) fn no_leader_fields(response: &Problems) -> Vec<Field> {
    let reason = ProblemReason::NoLeader;
    let next = reason.next_step("", "").to_string();
    let explanation = Explanation { next, runbook: reason.runbook().to_owned(), ..Explanation::default() };
    let mut fields = vec![("Status", problem_cell("This node cannot reach a leader, so writes fail"))];
    fields.extend(advice_fields(&explanation));
    for problem in root_causes(response).into_iter().take(LISTED_PROBLEMS_MAX) {
        fields.push(("Problem", problem_cell(&problem.explanation.title)));
        fields.extend(advice_fields(&problem.explanation));
    }
    fields
}

fn advice_fields(explanation: &Explanation) -> Vec<Field> {
    let runbook = runbook_path(explanation).unwrap_or_default();
    let all = [("  Cause", &explanation.cause), ("  Next step", &explanation.next), ("  Runbook", &runbook)];
    all.into_iter().filter(|(_, text)| !text.is_empty()).map(|(label, text)| (label, Cell::new(text))).collect()
}
