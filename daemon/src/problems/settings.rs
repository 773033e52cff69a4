//! Hosts whose configuration is wrong, and agents that observe faults of their own.

use crate::checks::LOCAL_FAULTS_CHECK_ID;
use crate::cluster::datacenter::MemberDatacenter;
use konsul_api::catalog::DEFINITION_ERRORS_CHECK_ID;
use konsul_api::problems::{Explanation, Problem, ProblemReason, Severity};
use konsul_state::{CheckStatus, RegistrationOrigin, SERF_HEALTH, StateError, View};

/// The most definitions that the cause of a problem names.
const CAUSE_LINES_MAX: usize = 5;

/// Returns one problem for each host that does not use some definitions in its files. The host reports them in a check that passes.
pub(super) fn ignored_file_problems(view: &View) -> Result<Vec<Problem>, StateError> {
    let mut found = Vec::new();
    for node in view.nodes()? {
        let host = node.value.name;
        let Some(row) = view
            .check(host, DEFINITION_ERRORS_CHECK_ID)?
            .filter(|row| row.value.origin == RegistrationOrigin::ConfigFile)
        else {
            continue;
        };
        let explanation = Explanation { cause: first_lines(row.value.output), ..Explanation::default() };
        let problem = host_problem(
            host,
            DEFINITION_ERRORS_CHECK_ID,
            ProblemReason::DefinitionsIgnored,
            format!("{host} ignores service definitions"),
        );
        found.push(Problem { output: row.value.output.to_owned(), explanation, ..problem });
    }
    Ok(found)
}

/// Joins the first lines of a report, and counts the others.
fn first_lines(report: &str) -> String {
    let shown = report.lines().take(CAUSE_LINES_MAX).collect::<Vec<_>>().join("; ");
    match report.lines().skip(CAUSE_LINES_MAX).count() {
        0 => shown,
        more => format!("{shown}; and {more} more"),
    }
}

/// Returns one problem for each agent that reports faults. The report of a silent one is outdated.
pub(super) fn agent_fault_problems(view: &View) -> Result<Vec<Problem>, StateError> {
    let mut found = Vec::new();
    for agent in view.agent_hosts()? {
        let host = agent.value.name;
        let Some(report) = view.check(host, LOCAL_FAULTS_CHECK_ID)?.map(|row| row.value) else { continue };
        let is_silent = view.check(host, SERF_HEALTH)?.is_some_and(|row| row.value.status == CheckStatus::Critical);
        if report.origin != RegistrationOrigin::ConfigFile || is_silent {
            continue;
        }
        let explanation = Explanation { cause: report.output.replace('\n', "; "), ..Explanation::default() };
        let problem = host_problem(host, "faults", ProblemReason::LocalFault, format!("{host} {}", report.name));
        let since = view.status_changed_ms(&report)?;
        found.push(Problem { output: report.output.to_owned(), explanation, since, ..problem });
    }
    Ok(found)
}

/// Returns one problem for each member that uses another name of the datacenter than most members do. In a tie, the first member decides.
pub(super) fn datacenter_mismatches(members: &[MemberDatacenter]) -> Vec<Problem> {
    let user_count = |one: &&MemberDatacenter| members.iter().filter(|other| other.name == one.name).count();
    // `max_by_key` returns the last maximum, hence the reversal.
    let Some(MemberDatacenter { name: usual, .. }) = members.iter().rev().max_by_key(user_count) else {
        return Vec::new();
    };
    let mut problems = Vec::new();
    for MemberDatacenter { member, name } in members.iter().filter(|member| member.name != *usual) {
        let text = format!("{member} calls the datacenter {name} instead of {usual}");
        let cause = "DNS names, ?dc= and policies have another meaning on this server".to_owned();
        problems.push(Problem {
            explanation: Explanation { cause, ..Explanation::default() },
            ..host_problem(member, "datacenter", ProblemReason::DatacenterDiffers, text)
        });
    }
    problems
}

fn host_problem(host: &str, subject: &str, reason: ProblemReason, text: String) -> Problem {
    Problem {
        name: host.to_owned(),
        hosts: vec![host.to_owned()],
        ..Problem::new(format!("{subject}/{host}"), reason, Severity::Warning, text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_datacenter_of_the_majority_wins_and_the_oldest_member_breaks_ties() {
        let table: [(&[&str], &[&str]); 4] = [
            (&[], &[]),
            (&["eu1", "eu1", "eu1"], &[]),
            (&["dc1", "eu1", "eu1"], &["n1 calls the datacenter dc1 instead of eu1"]),
            (&["eu1", "dc1"], &["n2 calls the datacenter dc1 instead of eu1"]),
        ];
        for (names, expected) in table {
            let member =
                |(id, name): (u8, &&str)| MemberDatacenter { member: format!("n{id}"), name: (*name).to_owned() };
            let members: Vec<MemberDatacenter> = (1..).zip(names).map(member).collect();
            let found: Vec<String> = datacenter_mismatches(&members).into_iter().map(|problem| problem.text).collect();
            assert_eq!(found, expected, "{names:?}");
        }
    }
}
