//! The host that holds the reboot lock, and hosts that have waited for it for too long.

use super::cluster::member_problem_id;
use crate::restart::reboot::{self, RebootProgress, RebootWait};
use crate::restart::restart_lock::RebootTurn;
use konsul_api::number::to_u64;
use konsul_api::problems::{Explanation, Problem, ProblemKind, ProblemReason, Severity};
use konsul_state::{StateError, View};

const DAY_MS: u64 = 24 * 3_600_000;
/// A host reports its boot only when it has reached `multi-user.target`.
const AWAY_CAUSE: &str = "it is off, or its boot waits for a job that `systemctl list-jobs` shows there";
const WAIT_MS_MAX: u64 = 7 * DAY_MS;

fn host_problem(id: String, host: &str, reason: ProblemReason, since_ms: u64, text: String) -> Problem {
    let problem = Problem::new(id, reason, Severity::Warning, text);
    Problem { name: host.to_owned(), hosts: vec![host.to_owned()], since: Some(since_ms), ..problem }
}

/// Adds the reboot. Within its time, it replaces the problems that it causes. Afterwards it is a problem itself, and explains them.
pub(super) fn add_turn(
    found: &mut Vec<Problem>,
    view: &View,
    turn: &RebootTurn,
    now_ms: u64,
) -> Result<(), StateError> {
    let host = turn.host.name.as_str();
    let id = format!("reboot/{host}");
    let is_effect = |problem: &Problem| is_caused_by_absence(problem, host);
    if !turn.is_overdue(now_ms) {
        let replaced: Vec<Problem> = found.extract_if(.., |problem| is_effect(problem)).collect();
        let is_service_down =
            |problem: &&Problem| problem.kind == ProblemKind::Service && problem.severity == Severity::Critical;
        let count = to_u64(replaced.iter().filter(is_service_down).count());
        let text = match count {
            0 => format!("{host} is rebooting"),
            1 => format!("{host} is rebooting, which interrupts 1 service"),
            _ => format!("{host} is rebooting, which interrupts {count} services"),
        };
        found.push(Problem { count, ..host_problem(id, host, ProblemReason::Rebooting, turn.began_ms, text) });
        return Ok(());
    }
    for effect in found.iter_mut().filter(|problem| is_effect(problem)) {
        effect.explanation.explained_by = Some(id.clone());
    }
    let (what, cause) = match reboot::progress(view, turn)? {
        RebootProgress::Away => ("has not returned from its reboot", AWAY_CAUSE.to_owned()),
        RebootProgress::Recovering(failing) => {
            ("has not recovered from its reboot", format!("worked before, and does not now: {}", failing.join(", ")))
        }
        RebootProgress::Recovered => ("has only just returned from its reboot", String::new()),
    };
    let text = format!("{host} {what}, so no other host reboots");
    let problem = host_problem(id, host, ProblemReason::RebootOverdue, turn.due_ms.min(now_ms), text);
    found.push(Problem { explanation: Explanation { cause, ..Explanation::default() }, ..problem });
    Ok(())
}

/// Returns whether a problem reports that this host is away, or follows from that.
fn is_caused_by_absence(problem: &Problem, host: &str) -> bool {
    if problem.kind == ProblemKind::Service {
        return problem.hosts.iter().all(|failing| failing.eq_ignore_ascii_case(host));
    }
    let cause_id = problem.explanation.explained_by.as_ref().unwrap_or(&problem.id);
    [format!("host/{host}"), member_problem_id(host)].iter().any(|id| id.eq_ignore_ascii_case(cause_id))
}

/// Returns one problem for each host that has needed a reboot for a week.
pub(super) fn long_waits(waiting: &[RebootWait], turn: Option<&RebootTurn>, now_ms: u64) -> Vec<Problem> {
    let blocker = turn.filter(|turn| turn.is_overdue(now_ms)).map(|turn| format!("reboot/{}", turn.host.name));
    let mut problems = Vec::new();
    for RebootWait { host, since_ms } in waiting {
        let waited_ms = now_ms.saturating_sub(*since_ms);
        let holds_lock = turn.is_some_and(|turn| turn.host.name == host.name);
        if waited_ms < WAIT_MS_MAX || holds_lock {
            continue;
        }
        let text = format!("{} has waited for its reboot for {} days", host.name, waited_ms / DAY_MS);
        let id = format!("reboot-wait/{}", host.name);
        let explanation = Explanation { explained_by: blocker.clone(), ..Explanation::default() };
        problems.push(Problem {
            explanation,
            ..host_problem(id, &host.name, ProblemReason::RebootWaiting, *since_ms, text)
        });
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problems::catalog;
    use crate::problems::catalog::tests::{CriticalCheck, state_with_checks};
    use crate::restart::reboot_impact::HealthBaseline;
    use crate::restart::restart_lock::HostBoot;

    const DUE_MS: u64 = 1_000;

    fn boot_of(name: &str) -> HostBoot {
        HostBoot { name: name.to_owned(), node_uuid: String::new(), boot_id: "1".to_owned() }
    }

    fn turn_of(name: &str) -> RebootTurn {
        let baseline = HealthBaseline::default();
        RebootTurn { host: boot_of(name), began_ms: 0, due_ms: DUE_MS, has_booted: false, baseline }
    }

    /// Returns the problems that no other one explains, while host `a` holds the reboot lock.
    fn causes_at(now_ms: u64, silent: &[&str]) -> Vec<String> {
        let check = |host| CriticalCheck { host, service: "", id: "serfHealth", output: "" };
        let critical: Vec<_> = silent.iter().copied().map(check).collect();
        let state = state_with_checks(&[("a", "db"), ("a", "web"), ("b", "web")], &critical, 0);
        let view = state.store().view().unwrap();
        let mut found = catalog::find(&view, &[]).unwrap().problems;
        add_turn(&mut found, &view, &turn_of("a"), now_ms).unwrap();
        let ids: Vec<String> = found.iter().map(|problem| problem.id.clone()).collect();
        found.retain(|problem| problem.explanation.explained_by.as_ref().is_none_or(|cause| !ids.contains(cause)));
        found.into_iter().map(|problem| problem.text).collect()
    }

    #[test]
    fn a_reboot_accounts_only_for_the_failures_of_its_own_host() {
        assert_eq!(causes_at(0, &[]), ["a is rebooting"]);
        assert_eq!(causes_at(0, &["a"]), ["a is rebooting, which interrupts 1 service"]);
        assert_eq!(
            causes_at(0, &["a", "b"]),
            ["b is silent", "web has no healthy instance", "a is rebooting, which interrupts 1 service"]
        );
        assert_eq!(causes_at(DUE_MS, &["a"]), ["a has not returned from its reboot, so no other host reboots"]);
    }

    #[test]
    fn waiting_for_a_reboot_is_a_problem_after_a_week() {
        let waiting = [RebootWait { host: boot_of("b"), since_ms: 1 }];
        assert_eq!(long_waits(&waiting, None, WAIT_MS_MAX), []);
        assert_eq!(long_waits(&waiting, None, WAIT_MS_MAX + 1)[0].text, "b has waited for its reboot for 7 days");
        assert_eq!(long_waits(&waiting, Some(&turn_of("b")), WAIT_MS_MAX + 1), []);
        let blocked = long_waits(&waiting, Some(&turn_of("a")), WAIT_MS_MAX + 1);
        assert_eq!(blocked[0].explanation.explained_by.as_deref(), Some("reboot/a"));
    }
}
