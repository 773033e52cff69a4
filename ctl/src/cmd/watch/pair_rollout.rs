//! Decides what a host of a standby pair does with a change. A host either copies a change that has passed on the active instance, or tests
//! it under the rollout lock, so that the other hosts always keep files that have worked. The host that runs the service makes the test.
//! While no host can start the service, one of them tests the change with its next start.
//!
//! After a failed test, the host restores its previous files, and keeps the lock until those have shown whether they work. The change may
//! only have come too early, as with a password that the database gets a moment later. So while nothing works, both versions get their
//! turn on every host.

use konsul_api::{
    availability::{InstanceState, PROOF_TIME},
    catalog::Instance,
    unit_report::UnitReport,
};
use std::time::Duration;

/// How long a standby leaves the free rollout lock to the active instance, whose watch asks for it every second.
const PRECEDENCE_TIME: Duration = Duration::from_secs(10);
/// How long an instance may need after a restart. Afterwards the watch reports it, because one that deregisters itself has no failing check.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// How long a version waits for a start on this host, because one that fails at once never shows in the catalog. That covers the longest
/// pauses of a holder unit with two other hosts.
const NEXT_START_TIME: Duration = Duration::from_secs(150);
/// How long the instance on another host fails, before this host expects to take over. That is less than a holder's default grace period.
const LAPSE_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    Test,
    /// Test the change with the next start that the holder unit makes on this host.
    TestNextStart,
    Copy,
}

/// The state of a test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Open,
    Failed,
    /// The service has moved for another reason, so its new host has to test the change.
    Interrupted,
}

/// The instances of a pair.
pub(super) struct Pair<'i> {
    own: &'i Instance,
    others: Vec<&'i Instance>,
}

fn state(instance: &Instance) -> InstanceState {
    InstanceState::of(&instance.checks)
}

/// Returns whether the last start has failed, and the holder will try again. One that cannot take the lock reports no key.
fn retries(instance: &Instance) -> bool {
    let report = instance.holder_check().and_then(|check| UnitReport::parse(&check.output));
    state(instance) == InstanceState::FailedStandby && report.is_some_and(|report| !report.key.is_empty())
}

impl<'i> Pair<'i> {
    /// Returns `None` unless this host has an instance with a holder unit.
    pub(super) fn of(host: &str, instances: &'i [Instance]) -> Option<Pair<'i>> {
        let (own, others): (Vec<_>, Vec<_>) = instances.iter().partition(|it| it.node.node.eq_ignore_ascii_case(host));
        Some(Pair { own: own.into_iter().find(|instance| instance.holder_check().is_some())?, others })
    }

    pub(super) fn runs_here(&self) -> bool {
        self.own.holds_lock()
    }

    pub(super) fn works_here(&self) -> bool {
        state(self.own).is_active()
    }

    /// The last report of a silent host does not count.
    pub(super) fn runs_elsewhere(&self) -> bool {
        let is_alive = |it: &Instance| !it.is_silent();
        self.others.iter().any(|other| state(other).is_active() || (other.holds_lock() && is_alive(other)))
    }

    /// Returns whether the instance on another host could take the rollout lock now, as far as the catalog shows.
    pub(super) fn works_elsewhere(&self) -> bool {
        self.others.iter().any(|other| state(other).is_active())
    }

    /// Returns whether the watch fails on another host that has the active instance. `watches`: the instances of the settings service.
    pub(super) fn is_unwatched_elsewhere(&self, watches: &[Instance]) -> bool {
        let fails_on = |host: &str| watches.iter().any(|watch| watch.node.node == host && !state(watch).is_active());
        self.others.iter().any(|other| state(other).is_active() && fails_on(&other.node.node))
    }

    /// Returns whether another host has the lock, and a check of its instance is critical.
    fn fails_elsewhere(&self) -> bool {
        self.others
            .iter()
            .any(|other| other.holds_lock() && !other.is_silent() && state(other) == InstanceState::Failing)
    }

    /// Returns whether this host would take a free lock.
    fn waits_here(&self) -> bool {
        state(self.own) == InstanceState::Standby || retries(self.own)
    }

    /// Returns whether only the lock of another host keeps this one from starting the service.
    fn is_queued_here(&self) -> bool {
        self.waits_here() && self.runs_elsewhere()
    }

    /// Returns what this host does with a change when its turn comes.
    pub(super) fn turn(&self) -> Turn {
        if self.runs_here() {
            Turn::Test
        } else if self.runs_elsewhere() {
            Turn::Copy
        } else {
            Turn::TestNextStart
        }
    }

    /// `unhindered_for`: how long the rollout lock has been free while the service has stayed on one host, and has worked unless that is
    /// this one. `is_new`: the change has only just arrived.
    pub(super) fn has_turn(&self, unhindered_for: Duration, is_new: bool) -> bool {
        match self.turn() {
            // The change may be the correction of a failure. But after a move, the present files get their chance first.
            Turn::Test => self.works_here() || is_new || unhindered_for >= RECOVERY_TIME,
            Turn::Copy => self.works_elsewhere() && unhindered_for >= PRECEDENCE_TIME,
            // A ready standby is about to start the service, and then makes the test.
            Turn::TestNextStart => {
                retries(self.own) && self.others.iter().all(|other| state(other) != InstanceState::Standby)
            }
        }
    }

    pub(super) fn verdict(&self) -> Verdict {
        match state(self.own) {
            InstanceState::FailedStandby => Verdict::Failed,
            _ if !self.runs_elsewhere() => Verdict::Open,
            InstanceState::Standby | InstanceState::Failing => Verdict::Failed,
            InstanceState::Stopped | InstanceState::ShuttingDown | InstanceState::Maintenance => Verdict::Interrupted,
            InstanceState::Passing | InstanceState::Warning => Verdict::Open,
        }
    }
}

/// Observations of the pair since this host wrote a change for its next start.
#[derive(Default)]
pub(super) struct NextStart {
    waited: Duration,
    works_elsewhere_for: Duration,
}

impl NextStart {
    /// Adds an observation that stands for `interval`, in which this host has not run the service. Returns whether the test has to end,
    /// because a start has failed unseen, or because the service works with the previous files.
    pub(super) fn observe(&mut self, pair: &Pair<'_>, interval: Duration) -> bool {
        self.works_elsewhere_for =
            if pair.works_elsewhere() { self.works_elsewhere_for + interval } else { Duration::ZERO };
        if !pair.is_queued_here() {
            self.waited += interval;
        }
        self.waited >= NEXT_START_TIME || self.works_elsewhere_for >= PROOF_TIME
    }
}

/// The conclusion from a failed test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rejection {
    /// Nothing, because the service did not work before the test either.
    Inconclusive,
    /// The change has broken a working instance.
    Proven,
    /// Like `Proven`, and this host has tested the change again since the service last worked.
    Repeated,
}

/// How a rejection ends while the keys stay the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RejectionEnd {
    /// This host keeps the lock, and tests the change again with its next start.
    Retest,
    /// Any host may test the change.
    Release,
}

/// Observations of the pair since this host restored its previous files.
pub(super) struct Rollback {
    rejection: Rejection,
    works_for: Duration,
    outage: Outage,
}

/// Observations since the service last worked, or else since the failed test.
#[derive(Default)]
struct Outage {
    /// Whether the catalog has shown this host without the lock. Until then, it may still show an earlier start.
    has_waited: bool,
    has_started: bool,
    /// How long starts have been failing, without the time in which this host was queued.
    down_for: Duration,
    /// How long the instance on another host has been failing. If its start is only slow, [`NextStart`] takes the change back.
    fails_elsewhere_for: Duration,
}

impl Rollback {
    pub(super) fn new(rejection: Rejection) -> Rollback {
        Rollback { rejection, works_for: Duration::ZERO, outage: Outage::default() }
    }

    /// Adds an observation that stands for `interval`. Returns `None` while the rejection lasts.
    pub(super) fn observe(&mut self, pair: &Pair<'_>, interval: Duration) -> Option<RejectionEnd> {
        let works = pair.works_here() || pair.works_elsewhere();
        self.works_for = if works { self.works_for + interval } else { Duration::ZERO };
        if self.works_for >= PROOF_TIME {
            if self.rejection == Rejection::Inconclusive {
                return Some(RejectionEnd::Release);
            }
            self.rejection = Rejection::Proven;
            self.outage = Outage::default();
            return None;
        }
        let outage = &mut self.outage;
        if pair.runs_here() {
            outage.has_started = outage.has_waited;
            return None;
        }
        outage.has_waited = true;
        let is_down = retries(pair.own) || pair.fails_elsewhere() || pair.others.iter().copied().any(retries);
        if is_down && !pair.is_queued_here() {
            outage.down_for += interval;
        }
        if pair.fails_elsewhere() {
            outage.fails_elsewhere_for += interval;
        }
        let has_failed_here = outage.has_started && retries(pair.own);
        if self.rejection == Rejection::Proven && pair.waits_here() {
            let has_lapsed = outage.fails_elsewhere_for >= LAPSE_TIME;
            return (has_failed_here || has_lapsed || outage.down_for >= RECOVERY_TIME).then_some(RejectionEnd::Retest);
        }
        // The previous files get a start here first, or a bad change could take every start of this host.
        (has_failed_here || outage.down_for >= NEXT_START_TIME).then_some(RejectionEnd::Release)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::catalog::{Check, Node};

    /// `starting` has the lock, but does not pass. `unable` cannot take the lock.
    fn instances(own: &str, other: &str) -> [Instance; 2] {
        [("a", own), ("b", other)].map(|(host, state)| {
            let status = if state == "active" { "passing" } else { "critical" }.to_owned();
            let key = if state == "unable" { "" } else { " key=konsul/locks/web" };
            let state = state.replace("starting", "active").replace("unable", "failed");
            let output = format!("text [state={state} unit=konsul-failover@web.service{key}]");
            let check =
                Check { service_id: "web".to_owned(), kind: "unit".to_owned(), status, output, ..Check::default() };
            Instance {
                node: Node { node: host.to_owned(), ..Node::default() },
                checks: vec![check],
                ..Instance::default()
            }
        })
    }

    /// Returns the first step for which `observe` has a result. A step has the states of this host and of the other one, and lasts 5 s.
    /// `*N` repeats it.
    fn first_result<T>(steps: &str, mut observe: impl FnMut(&Pair<'_>, Duration) -> Option<T>) -> Option<(usize, T)> {
        let repeated = steps.split(' ').flat_map(|step| {
            let (states, count) = step.split_once('*').unwrap_or((step, "1"));
            std::iter::repeat_n(states, count.parse().unwrap())
        });
        repeated.enumerate().find_map(|(at, states)| {
            let (own, other) = states.split_once('/').unwrap();
            let listed = instances(own, other);
            let result = observe(&Pair::of("a", &listed).unwrap(), Duration::from_secs(5));
            result.map(|result| (at + 1, result))
        })
    }

    #[test]
    fn a_host_copies_only_a_change_that_works_elsewhere() {
        let [test, test_next_start, copy] = [Turn::Test, Turn::TestNextStart, Turn::Copy].map(Some);
        for (own, other, expected) in [
            ("active", "standby", [test; 3]),
            ("active", "failed", [test; 3]),
            ("starting", "standby", [test, None, test]),
            ("standby", "active", [None, None, copy]),
            ("failed", "active", [None, None, copy]),
            ("stopped", "active", [None, None, copy]),
            ("standby", "starting", [None; 3]),
            ("standby", "standby", [None; 3]),
            ("failed", "standby", [None; 3]),
            ("failed", "failed", [test_next_start; 3]),
            ("failed", "stopped", [test_next_start; 3]),
            ("stopped", "failed", [None; 3]),
            ("stopped", "stopped", [None; 3]),
            ("unable", "failed", [None; 3]),
        ] {
            let instances = instances(own, other);
            let pair = Pair::of("a", &instances).unwrap();
            let times = [(Duration::ZERO, true), (Duration::ZERO, false), (RECOVERY_TIME, false)];
            let turns = times.map(|(time, is_new)| pair.has_turn(time, is_new).then_some(pair.turn()));
            assert_eq!(turns, expected, "{own}, {other}");
        }
    }

    #[test]
    fn only_the_watch_of_the_active_host_holds_a_standby_back() {
        let listed = instances("standby", "active");
        let pair = Pair::of("a", &listed).unwrap();
        assert!(pair.is_unwatched_elsewhere(&instances("active", "crashed")));
        assert!(!pair.is_unwatched_elsewhere(&instances("unapplied", "active")));
        assert!(!pair.is_unwatched_elsewhere(&[]));
    }

    #[test]
    fn a_rejected_change_is_tested_again_only_when_the_previous_files_have_failed_too() {
        use Rejection::{Inconclusive, Proven, Repeated};
        use RejectionEnd::{Release, Retest};
        for (rejection, steps, expected) in [
            (Proven, "failed/active*2 failed/failed*9", Some((8, Retest))),
            (Proven, "failed/stopped*9", Some((6, Retest))),
            (Proven, "failed/failed starting/failed failed/starting", Some((3, Retest))),
            (Proven, "failed/failed active/failed failed/standby", Some((3, Retest))),
            // The change is in place before the other host gives up.
            (Proven, "failed/active*2 failed/starting*9", Some((6, Retest))),
            (Proven, "failed/starting*9", Some((4, Retest))),
            // The first start is that of the failed test.
            (Proven, "starting/standby failed/standby failed/active*40", None),
            (Proven, "failed/failed*5 failed/active*2 failed/failed*5", None),
            (Proven, "failed/starting*3 failed/failed active/failed*40", None),
            (Proven, "failed/failed active/failed unable/unable*40", None),
            (Proven, "stopped/stopped*40", None),
            (Proven, "stopped/failed*40", Some((30, Release))),
            (Repeated, "failed/failed*9 starting/failed failed/failed", Some((11, Release))),
            (Repeated, "failed/stopped*40", Some((30, Release))),
            (Repeated, "failed/active*2 failed/failed*9", Some((8, Retest))),
            (Inconclusive, "failed/starting*40 starting/failed failed/failed", Some((42, Release))),
        ] {
            let mut rollback = Rollback::new(rejection);
            let end = first_result(steps, |pair, interval| rollback.observe(pair, interval));
            assert_eq!(end, expected, "{rejection:?}, {steps}");
        }
    }

    #[test]
    fn a_change_that_has_failed_during_an_outage_is_tested_again_when_the_service_works() {
        let mut rollback = Rollback::new(Rejection::Inconclusive);
        let steps = "failed/active failed/failed failed/active*9";
        let end = first_result(steps, |pair, interval| rollback.observe(pair, interval));
        assert_eq!(end, Some((4, RejectionEnd::Release)));
    }

    #[test]
    fn a_change_waits_for_the_next_start_until_the_previous_files_work() {
        for (steps, expected) in [
            ("failed/failed*40", Some(30)),
            ("failed/starting*40", None),
            ("stopped/starting*40", Some(30)),
            ("failed/active failed/failed failed/active*9", Some(4)),
        ] {
            let mut next_start = NextStart::default();
            let end = first_result(steps, |pair, interval| next_start.observe(pair, interval).then_some(()));
            assert_eq!(end.map(|(at, ())| at), expected, "{steps}");
        }
    }

    #[test]
    fn a_test_fails_when_the_service_leaves_its_host_unasked() {
        for (own, other, expected) in [
            ("starting", "standby", Verdict::Open),
            ("standby", "standby", Verdict::Open),
            ("failed", "standby", Verdict::Failed),
            ("standby", "starting", Verdict::Failed),
            ("stopped", "active", Verdict::Interrupted),
        ] {
            assert_eq!(Pair::of("a", &instances(own, other)).unwrap().verdict(), expected, "{own}, {other}");
        }
    }
}
