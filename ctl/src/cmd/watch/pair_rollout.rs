//! Decides what a host of a standby pair does with a change. Only the host that runs the service can test it, and the others copy what
//! has passed there, so that one host always has files that work.
//!
//! A test may fail only because it came too early, as with a password that the database gets a moment later. So while the previous files
//! fail too, the host of the failed test alternates between both versions. It keeps the rollout lock, and the others keep their files.

use konsul_api::{availability::InstanceState, catalog::Instance, unit_report::UnitReport};
use std::time::Duration;

/// How long a standby leaves the free rollout lock to the active instance, whose watch asks for it every second.
const PRECEDENCE_TIME: Duration = Duration::from_secs(10);
/// How long an instance may need after a restart. Afterwards the watch reports it, because one that deregisters itself has no failing check.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    Test,
    /// Test a rejected change again, with the next start that the holder unit makes on this host.
    Retest,
    Copy,
    Wait,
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
    fn runs_elsewhere(&self) -> bool {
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

    /// Returns whether the last start on this host has failed, and its holder will try again. One that cannot take the lock reports no key.
    fn retries_here(&self) -> bool {
        let report = self.own.holder_check().and_then(|check| UnitReport::parse(&check.output));
        state(self.own) == InstanceState::FailedStandby && report.is_some_and(|report| !report.key.is_empty())
    }

    /// Returns whether another host has the lock without working yet, so that this one cannot try a start.
    pub(super) fn starts_elsewhere(&self) -> bool {
        self.runs_elsewhere() && !self.works_elsewhere()
    }

    /// `unhindered_for`: how long the rollout lock has been free while the service has stayed on one host, and has worked unless that is
    /// this one. `is_new`: the change has only just arrived.
    pub(super) fn turn(&self, unhindered_for: Duration, is_new: bool) -> Turn {
        if self.runs_here() {
            // The change may be the correction of a failure. But after a move, the present files get their chance first.
            let may_test = self.works_here() || is_new || unhindered_for >= RECOVERY_TIME;
            return if may_test { Turn::Test } else { Turn::Wait };
        }
        if self.runs_elsewhere() {
            let has_passed = self.works_elsewhere() && unhindered_for >= PRECEDENCE_TIME;
            return if has_passed { Turn::Copy } else { Turn::Wait };
        }
        // If no host can start the service with its present files, those are not worth keeping.
        let may_start = |instance: &Instance| state(instance) == InstanceState::Standby;
        let is_undecided = state(self.own) == InstanceState::Failing || may_start(self.own);
        if is_undecided || self.others.iter().any(|other| may_start(other)) { Turn::Wait } else { Turn::Copy }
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

/// What a host has seen of its pair since it has restored its previous files.
#[derive(Default)]
pub(super) struct Rollback {
    /// Whether the catalog has shown this host without the lock. Until then, it may still show the start of the failed test.
    has_waited: bool,
    has_started: bool,
    /// How long this host has been retrying while no other one had the lock. A start that fails at once never shows in the catalog.
    down_for: Duration,
}

impl Rollback {
    /// Adds an observation that stands for `interval`, and returns whether the previous files have failed too.
    pub(super) fn observe(&mut self, pair: &Pair<'_>, interval: Duration) -> bool {
        if pair.works_elsewhere() {
            *self = Rollback::default();
            return false;
        }
        if pair.runs_here() {
            self.has_started = self.has_waited;
            return false;
        }
        self.has_waited = true;
        if !pair.retries_here() {
            return false;
        }
        if !pair.starts_elsewhere() {
            self.down_for += interval;
        }
        self.has_started || self.down_for >= RECOVERY_TIME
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

    #[test]
    fn only_the_host_that_runs_the_service_tests_a_change() {
        use Turn::{Copy, Test, Wait};
        for (own, other, expected) in [
            ("active", "standby", [Test, Test, Test]),
            ("active", "failed", [Test, Test, Test]),
            ("starting", "standby", [Test, Wait, Test]),
            ("standby", "active", [Wait, Wait, Copy]),
            ("failed", "active", [Wait, Wait, Copy]),
            ("stopped", "active", [Wait, Wait, Copy]),
            ("standby", "starting", [Wait, Wait, Wait]),
            ("standby", "standby", [Wait, Wait, Wait]),
            ("failed", "standby", [Wait, Wait, Wait]),
            ("failed", "failed", [Copy, Copy, Copy]),
        ] {
            let instances = instances(own, other);
            let pair = Pair::of("a", &instances).unwrap();
            let turns = [(Duration::ZERO, true), (Duration::ZERO, false), (RECOVERY_TIME, false)];
            assert_eq!(turns.map(|(time, is_new)| pair.turn(time, is_new)), expected, "{own}, {other}");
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
        // Each step has the states of this host and of the other one, and lasts 10 s.
        for (steps, expected) in [
            ("failed/active failed/failed failed/failed failed/failed", Some(3)),
            ("failed/stopped failed/stopped failed/stopped", Some(2)),
            ("failed/failed starting/failed failed/starting", Some(2)),
            ("failed/failed active/failed failed/standby", Some(2)),
            // The first start is that of the failed test.
            ("starting/standby failed/standby failed/active", None),
            ("failed/failed failed/failed failed/active failed/failed", None),
            ("failed/starting failed/starting failed/starting failed/failed active/failed", None),
            ("failed/failed active/failed unable/unable unable/unable unable/unable", None),
            ("stopped/stopped stopped/stopped stopped/stopped", None),
        ] {
            let mut rollback = Rollback::default();
            let failed_at = steps.split(' ').position(|step| {
                let (own, other) = step.split_once('/').unwrap();
                let instances = instances(own, other);
                rollback.observe(&Pair::of("a", &instances).unwrap(), Duration::from_secs(10))
            });
            assert_eq!(failed_at, expected, "{steps}");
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
