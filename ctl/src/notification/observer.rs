//! Decides when a problem has lasted for long enough, or has ended for good. Knows nothing about other hosts or messages.

use super::message::{Begun, Item};
use konsul_api::{
    number::to_u64,
    problems::{Problem, ProblemKind, Problems, Severity},
};
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// How long a problem must be absent before its end is announced, if the time for its beginning is not shorter.
const ABSENT: Duration = Duration::from_secs(60);

/// How long a problem with backups must last, if the time for other problems is not shorter. No restart causes one.
const BACKUP_AFTER: Duration = Duration::from_secs(30);

/// How long changes must last before they are announced.
#[derive(Debug, Clone, Copy)]
pub(super) struct Patience {
    /// How long a problem must last.
    pub(super) after: Duration,
    /// How much longer this host waits, so that another one can announce the change first.
    pub(super) later: Duration,
}

/// What was seen and not announced yet.
#[derive(Debug, Default)]
pub(super) struct Observer {
    /// By the id of a problem, and for at least this severity.
    seen: BTreeMap<(String, Severity), Seen>,
    /// Since when each announced problem has been absent.
    absent: BTreeMap<String, Instant>,
    last: Option<Instant>,
}

/// A problem that exists, or did a while ago.
#[derive(Debug)]
struct Seen {
    /// How long the problem has existed, without the time for which it was absent in between. So a service that fails for more than half of
    /// the time is announced, too.
    lasts: Duration,
    /// Since when it has existed without a break; `None`: it is absent.
    since: Option<Instant>,
}

impl Seen {
    /// Adds the time since the last poll, during which the problem was as it was then.
    fn pass(&mut self, elapsed: Duration, max: Duration) {
        self.lasts = match self.since {
            Some(_) => self.lasts.saturating_add(elapsed).min(max),
            None => self.lasts.saturating_sub(elapsed),
        };
    }
}

/// The changes to announce.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Due<'p> {
    /// The problems that have begun, or have become worse.
    pub(super) failed: Vec<Begun<'p>>,
    /// The ids of problems that have ended, each with the time since then.
    pub(super) ended: Vec<(String, Duration)>,
}

impl Observer {
    /// Compares the present problems with those that were announced.
    pub(super) fn look<'p>(
        &mut self,
        found: &'p Problems,
        announced: &BTreeMap<String, Item>,
        now: Instant,
        Patience { after, later }: Patience,
    ) -> Due<'p> {
        let elapsed = self.last.replace(now).map_or(Duration::ZERO, |last| now.duration_since(last));
        let lasts_min = after + later;
        let present: BTreeMap<&str, &Problem> =
            found.problems.iter().map(|problem| (problem.id.as_str(), problem)).collect();
        // If the response is cut off, a missing problem may still exist.
        let is_complete = found.count <= to_u64(found.problems.len());
        self.seen.retain(|(id, severity), seen| {
            seen.pass(elapsed, lasts_min);
            // The worst severity is the lowest one.
            let exists = present.get(id.as_str()).map_or(!is_complete, |problem| problem.severity <= *severity);
            seen.since = if exists { seen.since.or(Some(now)) } else { None };
            exists || !seen.lasts.is_zero()
        });
        self.absent.retain(|id, _| announced.contains_key(id) && !present.contains_key(id.as_str()));
        let mut due = Due { failed: Vec::new(), ended: Vec::new() };
        for problem in present.values() {
            for severity in [Severity::Warning, Severity::Critical] {
                if problem.severity <= severity {
                    let new = || Seen { lasts: Duration::ZERO, since: Some(now) };
                    self.seen.entry((problem.id.clone(), severity)).or_insert_with(new);
                }
            }
            let severity = match announced.get(&problem.id) {
                Some(known) if known.severity <= problem.severity => continue,
                Some(_) => problem.severity,
                None => Severity::Warning,
            };
            let seen = &self.seen[&(problem.id.clone(), severity)];
            let lasts_min =
                if problem.kind == ProblemKind::Backup { lasts_min.min(BACKUP_AFTER + later) } else { lasts_min };
            // The services of a dead host are part of the message about the host.
            if seen.lasts >= lasts_min && problem.explanation.explained_by.is_none() {
                let comes_and_goes = seen.since.is_none_or(|since| now.duration_since(since) < lasts_min);
                due.failed.push(Begun { problem, comes_and_goes });
            }
        }
        due.failed.sort_by_key(|begun| begun.problem.severity);
        // Without a report of the leader, a member that answers looks healthy.
        let is_known = is_complete && found.unknown.is_empty();
        for (id, item) in announced.iter().filter(|(id, _)| is_known && !present.contains_key(id.as_str())) {
            let since = *self.absent.entry(id.clone()).or_insert(now);
            let absent_min = if item.comes_and_goes { after * 2 } else { after.min(ABSENT) };
            let ago = now.duration_since(since);
            if ago >= absent_min + later {
                due.ended.push((id.clone(), ago));
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const PATIENCE: Patience = Patience { after: Duration::from_secs(300), later: Duration::ZERO };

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

    fn announced(found: &Problems, comes_and_goes: bool) -> BTreeMap<String, Item> {
        let item = |problem| Item::of(&Begun { problem, comes_and_goes });
        found.problems.iter().map(|problem| (problem.id.clone(), item(problem))).collect()
    }

    /// Looks at these problems after this number of seconds. Returns the ids of what has failed and ended.
    fn look(
        observer: &mut Observer,
        began: Instant,
        (at_s, ids): (u64, &[&str]),
        known: &BTreeMap<String, Item>,
    ) -> [Vec<String>; 2] {
        let found = problems(ids);
        let due = observer.look(&found, known, began + Duration::from_secs(at_s), PATIENCE);
        [
            due.failed.iter().map(|begun| begun.problem.id.clone()).collect(),
            due.ended.into_iter().map(|(id, _)| id).collect(),
        ]
    }

    const NOTHING: [Vec<String>; 2] = [vec![], vec![]];

    #[test]
    fn a_problem_is_announced_after_it_has_lasted_and_once() {
        let (mut observer, began) = (Observer::default(), Instant::now());
        let mut look = |at_s, ids: &[&str], known: &[&str]| {
            look(&mut observer, began, (at_s, ids), &announced(&problems(known), false))
        };
        assert_eq!(look(0, &["web"], &[]), NOTHING);
        assert_eq!(look(299, &["web"], &[]), NOTHING);
        assert_eq!(look(300, &["web"], &[]), [vec!["web".to_owned()], vec![]]);
        assert_eq!(look(305, &["web"], &["web"]), NOTHING);
        // A restart is over before it is announced.
        assert_eq!(look(310, &["web", "n2"], &["web"]), NOTHING);
        assert_eq!(look(340, &["web"], &["web"]), NOTHING);
        assert_eq!(look(620, &["web", "n2"], &["web"]), NOTHING);
    }

    #[test]
    fn a_failed_backup_is_announced_after_half_a_minute() {
        let (mut observer, began) = (Observer::default(), Instant::now());
        let mut found = problems(&["backup-saved/n1"]);
        found.problems[0].kind = ProblemKind::Backup;
        let mut look =
            |at_s| observer.look(&found, &BTreeMap::new(), began + Duration::from_secs(at_s), PATIENCE).failed.len();
        assert_eq!([look(0), look(29), look(30)], [0, 0, 1]);
    }

    #[test]
    fn a_problem_that_stays_worse_is_announced_again_and_a_better_one_is_not() {
        let (mut observer, began) = (Observer::default(), Instant::now());
        let mut look = |at_s, now: Severity, known: Severity| {
            let of = |severity| {
                let mut found = problems(&["web"]);
                found.problems[0].severity = severity;
                found
            };
            let (found, known) = (of(now), announced(&of(known), false));
            let due = observer.look(&found, &known, began + Duration::from_secs(at_s), PATIENCE);
            assert!(due.ended.is_empty());
            !due.failed.is_empty()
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
    fn an_end_is_announced_after_a_minute_and_not_while_the_problem_comes_and_goes() {
        let (mut observer, began) = (Observer::default(), Instant::now());
        let known = announced(&problems(&["web"]), false);
        let mut look = |at_s, ids: &[&str]| look(&mut observer, began, (at_s, ids), &known);
        assert_eq!(look(0, &[]), NOTHING);
        assert_eq!(look(30, &["web"]), NOTHING);
        assert_eq!(look(70, &[]), NOTHING);
        assert_eq!(look(129, &[]), NOTHING);
        assert_eq!(look(130, &[]), [vec![], vec!["web".to_owned()]]);
    }

    #[test]
    fn nothing_ends_while_the_leader_does_not_report() {
        let (mut observer, began) = (Observer::default(), Instant::now());
        let known = announced(&problems(&["member/n2"]), false);
        let found = Problems { unknown: vec!["no report".to_owned()], ..problems(&[]) };
        for at_s in [0, 600] {
            assert_eq!(observer.look(&found, &known, began + Duration::from_secs(at_s), PATIENCE).ended, []);
        }
    }

    #[test]
    fn consequences_of_a_dead_host_are_announced_only_if_they_outlive_it() {
        let (mut observer, began) = (Observer::default(), Instant::now());
        let mut look = |at_s, explained_by: Option<&str>| {
            let mut found = problems(&["web"]);
            found.problems[0].explanation.explained_by = explained_by.map(str::to_owned);
            observer.look(&found, &BTreeMap::new(), began + Duration::from_secs(at_s), PATIENCE).failed.len()
        };
        assert_eq!([look(0, Some("host/a")), look(400, Some("host/a")), look(405, None)], [0, 0, 1]);
    }

    #[test]
    fn a_service_that_fails_for_four_of_five_minutes_is_one_message_for_the_whole_night() {
        let (mut observer, began) = (Observer::default(), Instant::now());
        let mut known = BTreeMap::new();
        let mut messages = Vec::new();
        for at_s in (0..8 * 3_600).step_by(5) {
            let found = problems(if at_s % 300 < 240 { &["web"] } else { &[] });
            let due = observer.look(&found, &known, began + Duration::from_secs(at_s), PATIENCE);
            assert_eq!(due.ended, []);
            for begun in &due.failed {
                assert!(begun.comes_and_goes);
                messages.push(at_s);
                known.insert(begun.problem.id.clone(), Item::of(begun));
            }
        }
        assert_eq!(messages, [420], "after four minutes, one without the problem, and two more");
        let mut look = |at_s: u64, ids: &[&str]| look(&mut observer, began, (8 * 3_600 + at_s, ids), &known);
        assert_eq!(look(0, &[]), NOTHING);
        assert_eq!(look(539, &[]), NOTHING, "it was absent for a minute before");
        assert_eq!(look(540, &[]), [vec![], vec!["web".to_owned()]]);
    }
}
