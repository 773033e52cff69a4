//! Decides what state an instance is in, whether a host may stop now, and whether it has recovered.
//!
//! The status, the lists, holders, reboots, rollouts and notifications all ask these pure functions, so they cannot disagree. Callers supply
//! the facts: the daemon from its state, and `konsulctl` from the HTTP API.
//!
//! The reboot lock and the rollout locks are separate records. A caller therefore asks again after it has taken its own lock, and releases
//! that lock if it has to wait. Of two callers that take different locks at the same time, at least one then sees the other.

use crate::catalog::{Check, Instance, LIVENESS_CHECK_ID, SHUTDOWN_CHECK_ID, is_maintenance_check};
use crate::number::{majority, to_u64};
use crate::unit_report::{UnitState, holder_of};
use std::{collections::BTreeSet, time::Duration};

/// The instance of a pair has started well when it has passed for this time. With `Type=simple`, systemd reports no failed start.
pub const PROOF_TIME: Duration = Duration::from_secs(10);

/// The part of a check that decides the state of an instance.
#[derive(Debug, Clone, Copy)]
pub struct CheckFacts<'c> {
    /// The id of the check.
    pub id: &'c str,
    /// Whether the check belongs to the host, and not to the instance.
    pub is_of_host: bool,
    /// `passing`, `warning` or `critical`.
    pub status: &'c str,
    /// The output of the last run.
    pub output: &'c str,
}

impl<'c> From<&'c Check> for CheckFacts<'c> {
    fn from(check: &'c Check) -> CheckFacts<'c> {
        let Check { check_id, service_id, status, output, .. } = check;
        CheckFacts { id: check_id, is_of_host: service_id.is_empty(), status, output }
    }
}

impl Check {
    /// Returns the holder unit of a pair, if this check of an instance is about one.
    pub fn holder(&self) -> Option<&str> {
        if self.kind == "unit" && !self.service_id.is_empty() { holder_of(&self.output) } else { None }
    }
}

impl Instance {
    /// Returns the check of the holder unit, if this instance belongs to a pair.
    pub fn holder_check(&self) -> Option<&Check> {
        self.checks.iter().find(|check| check.holder().is_some())
    }

    /// Returns whether its host has stopped answering, so that its checks show only their last results.
    pub fn is_silent(&self) -> bool {
        self.checks.iter().any(|check| check.check_id == LIVENESS_CHECK_ID && check.status == "critical")
    }

    /// Returns whether this instance belongs to a pair, and has its lock.
    pub fn holds_lock(&self) -> bool {
        self.holder_check().is_some_and(|check| UnitState::of(&check.output) == Some(UnitState::Active))
    }
}

/// How well a check explains the state of its instance. The fields are compared in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CauseRank {
    state: InstanceState,
    is_of_instance: bool,
    /// A crashed unit says more than the closed port that follows from it.
    is_crash: bool,
}

impl CheckFacts<'_> {
    /// Returns the state that this check alone indicates.
    fn indicated_state(&self) -> InstanceState {
        match self.status {
            "passing" => InstanceState::Passing,
            "warning" => InstanceState::Warning,
            _ if is_maintenance_check(self.id) => InstanceState::Maintenance,
            _ if self.id == SHUTDOWN_CHECK_ID => InstanceState::ShuttingDown,
            _ if self.is_of_host => InstanceState::Failing,
            _ => match UnitState::of(self.output) {
                Some(UnitState::Standby) => InstanceState::Standby,
                Some(UnitState::Failed | UnitState::Unguarded) => InstanceState::FailedStandby,
                Some(UnitState::Stopped) => InstanceState::Stopped,
                Some(UnitState::Active | UnitState::Crashed | UnitState::Draining | UnitState::Unapplied) | None => {
                    InstanceState::Failing
                }
            },
        }
    }
}

/// The state of an instance. If its checks indicate several, the last one of this list applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum InstanceState {
    /// All checks pass.
    Passing,
    /// A check warns, and none is critical.
    Warning,
    /// A check of the instance or of its host is critical.
    Failing,
    /// It waits for a lock on a working host. Its other checks do not count, because the application does not run yet.
    Standby,
    /// It waits for a lock, but is not ready to take over, for example because its last start has failed.
    FailedStandby,
    /// Its holder unit was stopped, so it neither runs nor takes over.
    Stopped,
    /// Its host has announced a shutdown.
    ShuttingDown,
    /// The instance or its host is in maintenance.
    Maintenance,
}

impl InstanceState {
    /// Derives the state from the checks of an instance and those of its host.
    pub fn of<'c>(checks: impl IntoIterator<Item = impl Into<CheckFacts<'c>>>) -> InstanceState {
        InstanceState::with_cause(checks).0
    }

    /// Like [`InstanceState::of`], but also returns the check that explains the state, unless the state is passing.
    pub fn with_cause<'c>(
        checks: impl IntoIterator<Item = impl Into<CheckFacts<'c>>>,
    ) -> (InstanceState, Option<CheckFacts<'c>>) {
        let mut worst: Option<(CauseRank, CheckFacts<'c>)> = None;
        let mut host_failure = None;
        for check in checks {
            let check: CheckFacts<'c> = check.into();
            let state = check.indicated_state();
            if state == InstanceState::Passing {
                continue;
            }
            if check.is_of_host && state == InstanceState::Failing {
                host_failure.get_or_insert(check);
            }
            let is_crash = UnitState::of(check.output) == Some(UnitState::Crashed);
            let rank = CauseRank { state, is_of_instance: !check.is_of_host, is_crash };
            if worst.is_none_or(|(known, _)| rank > known) {
                worst = Some((rank, check));
            }
        }
        match worst {
            None => (InstanceState::Passing, None),
            // The passive states rank above a failure, but apply only on a working host.
            Some((rank, _)) if rank.state.is_passive() && host_failure.is_some() => {
                (InstanceState::Failing, host_failure)
            }
            Some((rank, check)) => (rank.state, Some(check)),
        }
    }

    /// Returns the name in the API.
    pub fn api_name(self) -> &'static str {
        match self {
            InstanceState::Passing | InstanceState::Warning => "active",
            InstanceState::Standby => "standby",
            InstanceState::Failing | InstanceState::FailedStandby => "failed",
            InstanceState::Stopped | InstanceState::ShuttingDown => "stopped",
            InstanceState::Maintenance => "maintenance",
        }
    }

    /// Returns whether clients get the instance.
    pub fn is_active(self) -> bool {
        self <= InstanceState::Warning
    }

    /// Returns whether a holder unit keeps the application from running.
    pub fn is_passive(self) -> bool {
        matches!(self, InstanceState::Standby | InstanceState::FailedStandby | InstanceState::Stopped)
    }

    /// Returns whether the instance serves clients, or would if it got its lock.
    pub fn works(self) -> bool {
        self.is_active() || self == InstanceState::Standby
    }

    /// Returns whether this instance can replace a working one. Some clients use only passing instances.
    fn can_replace(self, other: InstanceState) -> bool {
        self.works() && (self != InstanceState::Warning || other == InstanceState::Warning)
    }
}

/// One instance of a service.
#[derive(Debug, Clone)]
pub struct InstanceFacts<'i> {
    /// The name of its host.
    pub host: &'i str,
    /// Its tags.
    pub tags: Vec<&'i str>,
    /// Its state.
    pub state: InstanceState,
}

impl<'i> From<&'i Instance> for InstanceFacts<'i> {
    fn from(instance: &'i Instance) -> InstanceFacts<'i> {
        let tags = instance.service.tags.iter().map(String::as_str).collect();
        InstanceFacts { host: &instance.node.node, tags, state: InstanceState::of(&instance.checks) }
    }
}

impl InstanceFacts<'_> {
    /// Returns whether the instance runs on this host.
    pub fn is_on(&self, host: &str) -> bool {
        self.host.eq_ignore_ascii_case(host)
    }

    fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }
}

/// The lock that a host holds while it applies a change to its instances of one service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rollout {
    /// The key of the lock.
    pub key: String,
    /// The name of the holder.
    pub host: String,
}

/// The reason why a host must not stop its instances of a service now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// A change of the service is under way.
    Rollout(Rollout),
    /// This host has an instance of the service, and holds the reboot lock.
    Reboot(String),
    /// The service has instances on other hosts, but none of them can replace those of this host.
    LastInstance,
    /// An instance does not work, and at most half of all would remain. A service such as etcd would lose its own quorum.
    Minority,
}

impl Obstacle {
    /// Returns a sentence about this service, or list of services.
    pub fn describe(&self, service: &str) -> String {
        match self {
            Obstacle::Rollout(Rollout { key, host }) => format!(
                "{} holds the rollout lock until {service} works there; `konsulctl kv delete {key}` releases it",
                host.escape_debug()
            ),
            Obstacle::Reboot(host) => format!("{host} is rebooting"),
            Obstacle::LastInstance => format!("no instance on another host passes for: {service}"),
            Obstacle::Minority => format!("an instance fails, and at most half would keep running for: {service}"),
        }
    }
}

/// A request of a host to stop its instances.
#[derive(Debug, Clone, Copy)]
pub struct Stop<'s> {
    /// The name of the host.
    pub host: &'s str,
    /// Whether the reboot timer asks. It takes fewer risks than an operator, who can watch the result.
    pub is_automatic: bool,
    /// The holder of the reboot lock. Its checks may not show the reboot yet.
    pub rebooting_host: Option<&'s str>,
}

impl Stop<'_> {
    /// Returns why the host has to wait, given all instances of one service and its rollout lock. The first obstacle counts: a rollout,
    /// a reboot, the last instance, or a minority. Returns `None` if the host may stop.
    pub fn obstacle(&self, instances: &[InstanceFacts<'_>], rollout: Option<&Rollout>) -> Option<Obstacle> {
        if let Some(rollout) = rollout
            && (self.is_automatic || !rollout.host.eq_ignore_ascii_case(self.host))
        {
            return Some(Obstacle::Rollout(rollout.clone()));
        }
        // Stopping an instance that does not work harms no client, and may repair it.
        let best_on_host = best_state(self.host, instances)?;
        if let Some(host) = self.rebooting_host
            && instances.iter().any(|instance| instance.is_on(host))
        {
            return Some(Obstacle::Reboot(host.to_owned()));
        }
        let others = || instances.iter().filter(|instance| !instance.is_on(self.host));
        // Waiting cannot help a service that runs only on this host.
        if others().count() == 0 {
            return None;
        }
        if !others().any(|instance| instance.state.can_replace(best_on_host)) {
            return Some(Obstacle::LastInstance);
        }
        let is_degraded = instances.iter().any(|instance| !instance.state.works());
        let remaining = others().filter(|instance| instance.state.works()).count();
        (self.is_automatic && is_degraded && remaining < majority(instances.len())).then_some(Obstacle::Minority)
    }

    /// Returns the further obstacle to a reboot if the instances are those of a pair. A standby has shown nothing until it has run the
    /// service, so a host that `holds_lock` first moves the service, and then asks again.
    pub fn obstacle_of_pair(&self, instances: &[InstanceFacts<'_>], holds_lock: bool) -> Option<Obstacle> {
        let (own, others): (Vec<_>, Vec<_>) = instances.iter().partition(|instance| instance.is_on(self.host));
        // A reboot costs nothing if this host cannot serve anyway.
        let may_serve = own.iter().any(|instance| instance.state <= InstanceState::Standby);
        let is_covered = |other: &&InstanceFacts<'_>| {
            other.state.is_active() || (holds_lock && other.state == InstanceState::Standby)
        };
        (may_serve && !others.is_empty() && !others.iter().any(is_covered)).then_some(Obstacle::LastInstance)
    }

    /// Returns what clients would no longer find, as DNS names it: the service, or else each `TAG.SERVICE`.
    pub fn interruptions(&self, service: &str, instances: &[InstanceFacts<'_>]) -> Vec<String> {
        let mut names = BTreeSet::new();
        for stopped in instances.iter().filter(|instance| instance.is_on(self.host) && instance.state.works()) {
            let replacements = || {
                instances
                    .iter()
                    .filter(|instance| !instance.is_on(self.host) && instance.state.can_replace(stopped.state))
            };
            if replacements().next().is_none() {
                return vec![service.to_owned()];
            }
            for tag in &stopped.tags {
                if !replacements().any(|instance| instance.has_tag(tag)) {
                    names.insert(format!("{tag}.{service}"));
                }
            }
        }
        names.into_iter().collect()
    }
}

/// Returns the best state among the working instances on a host.
fn best_state(host: &str, instances: &[InstanceFacts<'_>]) -> Option<InstanceState> {
    let working = instances.iter().filter(|instance| instance.is_on(host) && instance.state.works());
    working.map(|instance| instance.state).min_by_key(|state| *state == InstanceState::Warning)
}

/// The votes that the cluster would have while one of several voters is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorum {
    /// The number of voters that would keep running.
    pub remaining: usize,
    /// The majority of all voters.
    pub needed: usize,
}

impl Quorum {
    /// Counts the `healthy` voters without `host`. `leaving`: the hosts that are shutting down, or hold the reboot lock. They still answer,
    /// but will not for long.
    pub fn without(host: &str, leaving: &[String], healthy: &[&str], voter_count: usize) -> Quorum {
        let stays = |name: &str| name != host && !leaving.iter().any(|other| other.eq_ignore_ascii_case(name));
        Quorum { remaining: healthy.iter().filter(|name| stays(name)).count(), needed: majority(voter_count) }
    }

    /// Returns whether the cluster would keep working.
    pub fn is_kept(self) -> bool {
        self.remaining >= self.needed
    }
}

/// What worked of one service before a host stopped. Instances are counted, because many applications register with a new id at each start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Baseline {
    /// The best state on the host. An instance counts if it can replace one in this state.
    pub state: InstanceState,
    /// The number of such instances on the host.
    pub host_count: u64,
    /// Their number in the cluster; `None`: instances on other hosts cannot stand in for those of this host.
    pub cluster_count: Option<u64>,
}

impl Baseline {
    /// Returns `None` if no instance works on the host.
    pub fn of(host: &str, instances: &[InstanceFacts<'_>]) -> Option<Baseline> {
        let state = best_state(host, instances)?;
        let counted = || instances.iter().filter(|instance| instance.state.can_replace(state));
        let host_count = to_u64(counted().filter(|instance| instance.is_on(host)).count());
        Some(Baseline { state, host_count, cluster_count: Some(to_u64(counted().count())) })
    }

    /// Returns whether any host serves clients, if this one did. A host that returns as a standby may have left the service to one that is
    /// still starting it.
    pub fn is_served(&self, instances: &[InstanceFacts<'_>]) -> bool {
        self.state == InstanceState::Standby || instances.iter().any(|instance| instance.state.is_active())
    }

    /// Returns whether the host has recovered. The caller ensures that the states come from results after the restart.
    pub fn is_met(&self, host: &str, instances: &[InstanceFacts<'_>]) -> bool {
        let counted = || instances.iter().filter(|instance| instance.state.can_replace(self.state));
        if to_u64(counted().filter(|instance| instance.is_on(host)).count()) >= self.host_count {
            return true;
        }
        // A scheduler, such as Nomad, may have moved the missing instances to other hosts.
        let has_broken_instance =
            instances.iter().any(|instance| instance.is_on(host) && !instance.state.can_replace(self.state));
        !has_broken_instance && self.cluster_count.is_some_and(|before| to_u64(counted().count()) >= before)
    }
}

#[cfg(test)]
mod tests;
