//! Decides what a host of a standby pair does with a change. Only the host that runs the service can test it, and the others copy what
//! has passed there, so that one host always has files that work.

use konsul_api::{availability::InstanceState, catalog::Instance};
use std::time::Duration;

/// How long a standby leaves the free rollout lock to the active instance, whose watch asks for it every second.
const PRECEDENCE_TIME: Duration = Duration::from_secs(10);
/// How long an instance may need after a restart. Afterwards the watch reports it, because one that deregisters itself has no failing check.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    Test,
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

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::catalog::{Check, Node};

    /// `starting` has the lock, but does not pass.
    fn instances(own: &str, other: &str) -> [Instance; 2] {
        [("a", own), ("b", other)].map(|(host, state)| {
            let status = if state == "active" { "passing" } else { "critical" }.to_owned();
            let output =
                format!("text [state={} unit=konsul-failover@web.service]", state.replace("starting", "active"));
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
