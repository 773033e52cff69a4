//! Puts the found problems into an order and into words: which one explains which, and the response in one sentence. Pure functions.

use super::wording::{as_one_clause, split_effect, without_member_prefix};
use konsul_api::number::to_u64;
use konsul_api::problems::{Explanation, HiddenByAcl, Problem, ProblemKind, ProblemReason, Severity};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Maintenance that lasts longer was probably forgotten, and is a problem.
const MAINTENANCE_MS_MAX: u64 = 24 * 3_600_000;
/// The most names in a sentence.
const NAMES_PER_SENTENCE_MAX: usize = 3;

/// What the client learns.
pub(super) struct Summary {
    pub(super) headline: String,
    pub(super) problems: Vec<Problem>,
    pub(super) planned_maintenance: Vec<Problem>,
}

/// What the response cannot contain.
#[derive(Debug, Default)]
pub(super) struct MissingInformation {
    pub(super) hidden_by_acl: Vec<HiddenByAcl>,
    pub(super) unavailable: Vec<String>,
}

/// What a problem explains.
#[derive(Default)]
struct ProblemImpact {
    count: u64,
    worst_severity: Option<Severity>,
    /// The services without an instance that works.
    down_services: Vec<String>,
    unreachable_members: Vec<String>,
    other_descriptions: Vec<String>,
}

impl ProblemImpact {
    /// Adds an explained problem.
    fn record(&mut self, effect: &Problem) {
        self.count += 1;
        // The worst severity is the least one.
        self.worst_severity = Some(self.worst_severity.unwrap_or(effect.severity).min(effect.severity));
        if effect.kind == ProblemKind::Service && effect.severity == Severity::Critical {
            self.down_services.push(effect.name.clone());
        } else if effect.reason == Some(ProblemReason::MemberDown) {
            self.unreachable_members.push(effect.name.clone());
        } else {
            self.other_descriptions.push(describe(effect));
        }
    }

    /// Returns a phrase for each kind of explained problem.
    fn describe(self) -> Vec<String> {
        let down = (!self.down_services.is_empty()).then(|| services_down_text(&self.down_services));
        let unreachable = match self.unreachable_members.as_slice() {
            [] => None,
            [one] => Some(format!("{one} is unreachable")),
            several => Some(format!("{} are unreachable", join_names(several))),
        };
        down.into_iter().chain(unreachable).chain(self.other_descriptions).collect()
    }
}

impl Summary {
    /// Links the problems to their causes, sets planned maintenance apart, and sorts the rest. `found`: the problems that the client may
    /// see.
    pub(super) fn from_problems(mut found: Vec<Problem>, gaps: &MissingInformation, now_ms: u64) -> Summary {
        link_causes(&mut found);
        let is_planned = |problem: &Problem| {
            let lasts_ms = problem.since.map_or(0, |since| now_ms.saturating_sub(since));
            problem.kind == ProblemKind::Maintenance
                && problem.explanation.explains == 0
                && lasts_ms < MAINTENANCE_MS_MAX
        };
        let (planned_maintenance, mut problems): (Vec<_>, Vec<_>) = found.into_iter().partition(is_planned);
        // Root causes come first, then the more severe problems, then those that explain more.
        let order = |problem: &Problem| {
            let Explanation { explained_by, explains, .. } = &problem.explanation;
            (explained_by.is_some(), problem.severity, Reverse(*explains), problem.kind)
        };
        problems.sort_by(|a, b| order(a).cmp(&order(b)).then_with(|| a.id.cmp(&b.id)));
        Summary { headline: headline(&problems, &planned_maintenance, gaps), problems, planned_maintenance }
    }
}

/// Connects each problem with its cause, and completes its words. A cause is as severe as the worst problem that it explains.
fn link_causes(problems: &mut [Problem]) {
    let ids: BTreeSet<String> = problems.iter().map(|problem| problem.id.clone()).collect();
    let mut impacts_by_cause: BTreeMap<String, ProblemImpact> = BTreeMap::new();
    for problem in problems.iter_mut() {
        // Drops the link to a missing cause: the client may not see it, or it has ended a moment ago.
        problem.explanation.explained_by = problem.explanation.explained_by.take().filter(|id| ids.contains(id));
        if let Some(cause) = &problem.explanation.explained_by {
            impacts_by_cause.entry(cause.clone()).or_default().record(problem);
        }
    }
    for problem in problems {
        let impact = impacts_by_cause.remove(&problem.id).unwrap_or_default();
        problem.explanation.explains = impact.count;
        problem.severity = problem.severity.min(impact.worst_severity.unwrap_or(problem.severity));
        problem.explanation.title = title(problem, &impact.describe());
        if let Some(reason) = problem.reason {
            // The finder of a problem may know a more exact step.
            if problem.explanation.step.command.is_empty() {
                let host = problem.hosts.first().map_or("", String::as_str);
                problem.explanation.step = reason.next_step(&problem.name, host);
            }
            problem.explanation.next = problem.explanation.step.to_string();
            reason.runbook().clone_into(&mut problem.explanation.runbook);
        }
    }
}

/// Says what fails, and what this problem explains.
fn title(problem: &Problem, explained: &[String]) -> String {
    if explained.is_empty() {
        return describe(problem);
    }
    let explained = explained.join(", ");
    if problem.reason == Some(ProblemReason::NoLeader)
        && let Some((condition, effect)) = split_effect(&problem.text)
    {
        // The missing members are the reason, so they stand before the effect on writes.
        return format!("{condition}: {explained}; {effect}");
    }
    format!("{}: {explained}", describe(problem))
}

/// Returns "web is down", "db and web are down", or "30 services are down".
fn services_down_text(services: &[String]) -> String {
    match services {
        [one] => format!("{one} is down"),
        _ if services.len() > NAMES_PER_SENTENCE_MAX => format!("{} services are down", services.len()),
        _ => format!("{} are down", join_names(services)),
    }
}

/// Returns "n1", "n1 and n2", or "n1, n2, n3 and others".
pub(super) fn join_names(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [one] => one.clone(),
        _ if names.len() > NAMES_PER_SENTENCE_MAX => {
            format!("{} and others", names[..NAMES_PER_SENTENCE_MAX].join(", "))
        }
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// Says what fails, and on which hosts.
fn describe(problem: &Problem) -> String {
    let Problem { kind, severity, name, hosts, count, total, text, .. } = problem;
    let on = if hosts.is_empty() { String::new() } else { format!(" on {}", join_names(hosts)) };
    match (kind, severity) {
        (ProblemKind::Service, Severity::Critical) => format!("{name} is down{on}"),
        (ProblemKind::Service, Severity::Warning) => {
            format!("{name} fails{on}, and {} of {total} instances work", total.saturating_sub(*count))
        }
        (ProblemKind::Member, _) => without_member_prefix(text).to_owned(),
        // A colon follows before what it explains.
        (ProblemKind::Quorum, _) => as_one_clause(text),
        (
            ProblemKind::Host
            | ProblemKind::Certificate
            | ProblemKind::Backup
            | ProblemKind::Maintenance
            | ProblemKind::Notification,
            _,
        ) => text.clone(),
    }
}

/// Returns the response in one sentence: the worst problem, or how much the client can rely on the absence of problems.
fn headline(problems: &[Problem], planned: &[Problem], gaps: &MissingInformation) -> String {
    let causes: Vec<&Problem> = problems.iter().filter(|problem| problem.explanation.explained_by.is_none()).collect();
    let Some(first) = causes.first() else { return no_problem_headline(planned, gaps) };
    let is_down = |problem: &&&Problem| problem.kind == ProblemKind::Service && problem.severity == Severity::Critical;
    let down: Vec<String> = causes.iter().filter(is_down).map(|problem| problem.name.clone()).collect();
    let (text, named_count) = if is_down(&first) && down.len() > 1 {
        (services_down_text(&down), down.len())
    } else {
        (first.explanation.title.clone(), 1)
    };
    // Capitalizes only these two words, because any other first word may be a name, which keeps its spelling.
    let text = match text.split_once(' ') {
        Some(("the", rest)) => format!("The {rest}"),
        Some(("no", rest)) => format!("No {rest}"),
        _ => text,
    };
    match to_u64(causes.len() - named_count) {
        0 => text,
        1 => format!("{text}, and 1 more problem"),
        more => format!("{text}, and {more} more problems"),
    }
}

fn no_problem_headline(planned: &[Problem], gaps: &MissingInformation) -> String {
    if gaps.hidden_by_acl.iter().any(|hidden| hidden.what == ALL_SERVICES_SCOPE) {
        return "You lack permission to see services".to_owned();
    }
    let is_service_interrupted = planned.iter().any(|problem| problem.count > 0);
    let text = if is_service_interrupted {
        "Nothing fails unexpectedly"
    } else if !gaps.unavailable.is_empty() {
        "No failure is known"
    } else if !gaps.hidden_by_acl.is_empty() {
        "No problems visible with your permissions"
    } else {
        "Everything works"
    };
    match planned {
        [] => text.to_owned(),
        [one] => format!("{text}; {}", one.explanation.title),
        _ => format!("{text}; {} hosts or services are in maintenance", planned.len()),
    }
}

/// The word for all services in [`HiddenByAcl::what`].
pub(super) const ALL_SERVICES_SCOPE: &str = "services";
