//! Decides when a problem has lasted for long enough, or has ended for good. Knows nothing about other hosts or messages.

use super::message::{NewProblem, ProblemEntry};
use konsul_api::{
    number::to_u64,
    problems::{Problem, ProblemKind, Problems, Severity},
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long a problem must be absent before its end is announced, if the time for its beginning is not shorter.
const RESOLVE_DELAY: Duration = Duration::from_secs(60);

/// How long a problem with backups must last, if the time for other problems is not shorter. No restart causes one.
const BACKUP_ALERT_DELAY: Duration = Duration::from_secs(30);

/// How long changes must last before they are announced.
#[derive(Debug, Clone, Copy)]
pub(super) struct AlertDelays {
    /// How long a problem must last.
    pub(super) problem_duration_min: Duration,
    /// How much longer this host waits, so that another one can announce the change first.
    pub(super) follower_delay: Duration,
}

/// What was seen and not announced yet.
#[derive(Debug, Default)]
pub(super) struct ProblemDebouncer {
    /// By the id of a problem, and for at least this severity.
    unannounced_problems: BTreeMap<(String, Severity), PendingProblem>,
    /// Since when each announced problem has been absent.
    absent_since: BTreeMap<String, Instant>,
    last_poll: Option<Instant>,
}

/// A problem that exists, or did a while ago.
#[derive(Debug)]
struct PendingProblem {
    /// How long the problem has existed, without the time for which it was absent in between. So a service that fails for more than half of
    /// the time is announced, too.
    active_time: Duration,
    /// Since when it has existed without a break; `None`: it is absent.
    active_since: Option<Instant>,
}

impl PendingProblem {
    /// Adds the time since the last poll, during which the problem was as it was then.
    fn add_elapsed(&mut self, elapsed: Duration, max: Duration) {
        self.active_time = match self.active_since {
            Some(_) => self.active_time.saturating_add(elapsed).min(max),
            None => self.active_time.saturating_sub(elapsed),
        };
    }
}

/// The changes to announce.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DueChanges<'p> {
    /// The problems that have begun, or have become worse.
    pub(super) new_or_worse: Vec<NewProblem<'p>>,
    /// The ids of problems that have ended, each with the time since then.
    pub(super) resolved: Vec<(String, Duration)>,
}

impl ProblemDebouncer {
    /// Compares the present problems with those that were announced.
    pub(super) fn find_due_changes<'p>(
        &mut self,
        found: &'p Problems,
        announced: &BTreeMap<String, ProblemEntry>,
        now: Instant,
        delays: AlertDelays,
    ) -> DueChanges<'p> {
        let present: BTreeMap<&str, &Problem> =
            found.problems.iter().map(|problem| (problem.id.as_str(), problem)).collect();
        // If the response is cut off, a missing problem may still exist.
        let is_complete = found.count <= to_u64(found.problems.len());
        self.update_pending(&present, is_complete, now, delays);
        self.absent_since.retain(|id, _| announced.contains_key(id) && !present.contains_key(id.as_str()));

        let mut new_or_worse: Vec<NewProblem<'p>> = present
            .values()
            .filter_map(|problem| self.announcement_if_due(problem, announced.get(&problem.id), now, delays))
            .collect();
        new_or_worse.sort_by_key(|begun| begun.problem.severity);
        // Without a report of the leader, a member that answers looks healthy.
        let is_absence_certain = is_complete && found.unknown.is_empty();
        let resolved =
            if is_absence_certain { self.find_resolved(&present, announced, now, delays) } else { Vec::new() };
        DueChanges { new_or_worse, resolved }
    }

    /// Counts the time since the last poll for each known problem, and begins to count for new ones.
    fn update_pending(
        &mut self,
        present: &BTreeMap<&str, &Problem>,
        is_complete: bool,
        now: Instant,
        delays: AlertDelays,
    ) {
        let elapsed = self.last_poll.map_or(Duration::ZERO, |last| now.duration_since(last));
        self.last_poll = Some(now);
        self.unannounced_problems.retain(|(id, severity), pending| {
            pending.add_elapsed(elapsed, delays.problem_duration_min + delays.follower_delay);
            let exists = match present.get(id.as_str()) {
                // The worst severity is the lowest one.
                Some(problem) => problem.severity <= *severity,
                None => !is_complete,
            };
            pending.active_since = if exists { Some(pending.active_since.unwrap_or(now)) } else { None };
            exists || !pending.active_time.is_zero()
        });
        // A critical problem is also counted as a warning.
        for problem in present.values() {
            for severity in [Severity::Warning, Severity::Critical] {
                if problem.severity <= severity {
                    let begun = PendingProblem { active_time: Duration::ZERO, active_since: Some(now) };
                    self.unannounced_problems.entry((problem.id.clone(), severity)).or_insert(begun);
                }
            }
        }
    }

    /// Returns the announcement of a present problem, if it is new or worse than `announced`, and has lasted for long enough.
    fn announcement_if_due<'p>(
        &self,
        problem: &'p Problem,
        announced: Option<&ProblemEntry>,
        now: Instant,
        delays: AlertDelays,
    ) -> Option<NewProblem<'p>> {
        // A new problem is timed at any severity. An announced one is timed only at its worse severity, which is the lower value.
        let timed_severity = match announced {
            Some(known) if known.severity <= problem.severity => return None,
            Some(_) => problem.severity,
            None => Severity::Warning,
        };
        let pending = &self.unannounced_problems[&(problem.id.clone(), timed_severity)];
        let mut duration_min = delays.problem_duration_min + delays.follower_delay;
        if problem.kind == ProblemKind::Backup {
            duration_min = duration_min.min(BACKUP_ALERT_DELAY + delays.follower_delay);
        }
        // The services of a dead host are part of the message about the host.
        if pending.active_time < duration_min || problem.explanation.explained_by.is_some() {
            return None;
        }
        let is_flapping = pending.active_since.is_none_or(|since| now.duration_since(since) < duration_min);
        Some(NewProblem { problem, is_flapping })
    }

    /// Records since when each announced problem has been absent. Returns those that have been absent for long enough, each with the time
    /// since its end. A flapping problem has to be absent for longer.
    fn find_resolved(
        &mut self,
        present: &BTreeMap<&str, &Problem>,
        announced: &BTreeMap<String, ProblemEntry>,
        now: Instant,
        AlertDelays { problem_duration_min, follower_delay }: AlertDelays,
    ) -> Vec<(String, Duration)> {
        let mut resolved = Vec::new();
        for (id, item) in announced.iter().filter(|(id, _)| !present.contains_key(id.as_str())) {
            let since = *self.absent_since.entry(id.clone()).or_insert(now);
            let absent_min =
                if item.comes_and_goes { problem_duration_min * 2 } else { problem_duration_min.min(RESOLVE_DELAY) };
            let ago = now.duration_since(since);
            if ago >= absent_min + follower_delay {
                resolved.push((id.clone(), ago));
            }
        }
        resolved
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const DELAYS: AlertDelays =
        AlertDelays { problem_duration_min: Duration::from_secs(300), follower_delay: Duration::ZERO };

    fn problems(ids: &[&str]) -> Problems {
        let problem = |id: &&str| {
            json!({ "id": id, "kind": "service", "severity": "critical", "name": id, "hosts": [], "count": 1, "total": 1,
                    "output": "", "since": null, "text": id })
        };
        let cluster = json!({ "id": "c", "name": "dc1", "members": 1, "working": 1, "may_fail": 0, "leader": "n1",
                              "last_backup": null, "last_backup_test": null, "acl": "off" });
        let problems: Vec<_> = ids.iter().map(problem).collect();
        serde_json::from_value(json!({ "count": ids.len(), "problems": problems, "cluster": cluster }))
            .expect("problems")
    }

    fn announced_entries(found: &Problems, is_flapping: bool) -> BTreeMap<String, ProblemEntry> {
        let item = |problem| ProblemEntry::from_new_problem(&NewProblem { problem, is_flapping });
        found.problems.iter().map(|problem| (problem.id.clone(), item(problem))).collect()
    }

    /// Looks at these problems after this number of seconds. Returns the ids of what has failed and ended.
    fn due_changes_at(
        observer: &mut ProblemDebouncer,
        began: Instant,
        (at_s, ids): (u64, &[&str]),
        known: &BTreeMap<String, ProblemEntry>,
    ) -> [Vec<String>; 2] {
        let found = problems(ids);
        let due = observer.find_due_changes(&found, known, began + Duration::from_secs(at_s), DELAYS);
        [
            due.new_or_worse.iter().map(|begun| begun.problem.id.clone()).collect(),
            due.resolved.into_iter().map(|(id, _)| id).collect(),
        ]
    }

    const NO_CHANGES: [Vec<String>; 2] = [vec![], vec![]];

    #[test]
    fn a_problem_is_announced_once_after_the_delay() {
        let (mut observer, began) = (ProblemDebouncer::default(), Instant::now());
        let mut look = |at_s, ids: &[&str], known: &[&str]| {
            due_changes_at(&mut observer, began, (at_s, ids), &announced_entries(&problems(known), false))
        };
        assert_eq!(look(0, &["web"], &[]), NO_CHANGES);
        assert_eq!(look(299, &["web"], &[]), NO_CHANGES);
        assert_eq!(look(300, &["web"], &[]), [vec!["web".to_owned()], vec![]]);
        assert_eq!(look(305, &["web"], &["web"]), NO_CHANGES);
        // A restart is over before it is announced.
        assert_eq!(look(310, &["web", "n2"], &["web"]), NO_CHANGES);
        assert_eq!(look(340, &["web"], &["web"]), NO_CHANGES);
        assert_eq!(look(620, &["web", "n2"], &["web"]), NO_CHANGES);
    }

    #[test]
    fn a_failed_backup_is_announced_after_half_a_minute() {
        let (mut observer, began) = (ProblemDebouncer::default(), Instant::now());
        let mut found = problems(&["backup-saved/n1"]);
        found.problems[0].kind = ProblemKind::Backup;
        let mut look = |at_s| {
            observer
                .find_due_changes(&found, &BTreeMap::new(), began + Duration::from_secs(at_s), DELAYS)
                .new_or_worse
                .len()
        };
        assert_eq!([look(0), look(29), look(30)], [0, 0, 1]);
    }

    #[test]
    fn a_problem_is_announced_again_after_a_lasting_rise_in_severity_but_not_after_a_drop() {
        let (mut observer, began) = (ProblemDebouncer::default(), Instant::now());
        let mut look = |at_s, now: Severity, known: Severity| {
            let of = |severity| {
                let mut found = problems(&["web"]);
                found.problems[0].severity = severity;
                found
            };
            let (found, known) = (of(now), announced_entries(&of(known), false));
            let due = observer.find_due_changes(&found, &known, began + Duration::from_secs(at_s), DELAYS);
            assert!(due.resolved.is_empty());
            !due.new_or_worse.is_empty()
        };
        assert!(!look(0, Severity::Warning, Severity::Warning));
        assert!(!look(400, Severity::Critical, Severity::Warning));
        assert!(!look(500, Severity::Warning, Severity::Warning), "it was worse for a moment");
        assert!(!look(600, Severity::Critical, Severity::Warning));
        assert!(!look(899, Severity::Critical, Severity::Warning));
        assert!(look(900, Severity::Critical, Severity::Warning));
        assert!(!look(905, Severity::Critical, Severity::Critical));
        assert!(!look(1_300, Severity::Warning, Severity::Critical));
    }

    #[test]
    fn a_resolution_is_announced_after_a_minute_without_flapping() {
        let (mut observer, began) = (ProblemDebouncer::default(), Instant::now());
        let known = announced_entries(&problems(&["web"]), false);
        let mut look = |at_s, ids: &[&str]| due_changes_at(&mut observer, began, (at_s, ids), &known);
        assert_eq!(look(0, &[]), NO_CHANGES);
        assert_eq!(look(30, &["web"]), NO_CHANGES);
        assert_eq!(look(70, &[]), NO_CHANGES);
        assert_eq!(look(129, &[]), NO_CHANGES);
        assert_eq!(look(130, &[]), [vec![], vec!["web".to_owned()]]);
    }

    #[test]
    fn no_problem_is_resolved_while_the_leader_does_not_report() {
        let (mut observer, began) = (ProblemDebouncer::default(), Instant::now());
        let known = announced_entries(&problems(&["member/n2"]), false);
        let found = Problems { unknown: vec!["no report".to_owned()], ..problems(&[]) };
        for at_s in [0, 600] {
            assert_eq!(
                observer.find_due_changes(&found, &known, began + Duration::from_secs(at_s), DELAYS).resolved,
                []
            );
        }
    }

    #[test]
    fn a_problem_caused_by_a_dead_host_is_announced_only_if_it_outlasts_the_host_failure() {
        let (mut observer, began) = (ProblemDebouncer::default(), Instant::now());
        let mut look = |at_s, explained_by: Option<&str>| {
            let mut found = problems(&["web"]);
            found.problems[0].explanation.explained_by = explained_by.map(str::to_owned);
            observer
                .find_due_changes(&found, &BTreeMap::new(), began + Duration::from_secs(at_s), DELAYS)
                .new_or_worse
                .len()
        };
        assert_eq!([look(0, Some("host/a")), look(400, Some("host/a")), look(405, None)], [0, 0, 1]);
    }

    #[test]
    fn a_service_that_flaps_for_hours_is_announced_once() {
        let (mut observer, began) = (ProblemDebouncer::default(), Instant::now());
        let mut known = BTreeMap::new();
        let mut messages = Vec::new();
        for at_s in (0..8 * 3_600).step_by(5) {
            let found = problems(if at_s % 300 < 240 { &["web"] } else { &[] });
            let due = observer.find_due_changes(&found, &known, began + Duration::from_secs(at_s), DELAYS);
            assert_eq!(due.resolved, []);
            for begun in &due.new_or_worse {
                assert!(begun.is_flapping);
                messages.push(at_s);
                known.insert(begun.problem.id.clone(), ProblemEntry::from_new_problem(begun));
            }
        }
        assert_eq!(messages, [420], "after four minutes, one without the problem, and two more");
        let mut look = |at_s: u64, ids: &[&str]| due_changes_at(&mut observer, began, (8 * 3_600 + at_s, ids), &known);
        assert_eq!(look(0, &[]), NO_CHANGES);
        assert_eq!(look(539, &[]), NO_CHANGES, "it was absent for a minute before");
        assert_eq!(look(540, &[]), [vec![], vec!["web".to_owned()]]);
    }
}
