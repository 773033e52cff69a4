//! Runs the policy of a pair against seeded faults, in steps of one second and with the real times.
//!
//! The hosts use the real `decide`, `Run`, `Record`, lease and rules for reboots. The lock, systemd and the application are modelled. Two
//! instances must never run, and one has to work within a stated time whenever a host could run it. Each mutant breaks one rule.

mod checks;

use super::{
    policy::{Decision, Facts, Health, Limits, Lock, Run, Successor, UnitPhase, decide},
    record::Record,
};
use crate::cmd::lock::holder::LEASE;
use konsul_api::availability::{InstanceFacts, InstanceState, PROOF_TIME, Stop};
use std::time::Duration;

const LIMITS: Limits = Limits { grace: Duration::from_secs(30), start_timeout: Duration::from_secs(90) };
const NAMES: [&str; 3] = ["a", "b", "c"];
/// systemd restarts a holder after this time.
const RESTART_TIME: u64 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mutant {
    // The rules of 1.1.0.
    CriticalInstanceNeedsReadyStandby,
    MaintenanceNeedsReadyStandby,
    OnlyAPersonClearsAFailure,
    RebootTrustsAStandby,
    QueuedStartHasNoLimit,
    ExpiryStartsALockDelay,
    ReleaseLiftsNoBlock,
    StartsBesideUnguardedInstance,
    // Each of these lacks one present rule.
    ForcedEndBlocksNothing,
    HolderTrustsItsLockLonger,
    NoOrderAmongFailedHosts,
    NoPause,
    NoDoubling,
    NoGrace,
    HostInMaintenanceTakesTheLock,
    CriticalHostKeepsTheLock,
}

use Mutant::*;

/// Asks the real policy. A mutant of the policy hides a fact from it, or overrules it.
fn decide_as(mutant: Option<Mutant>, facts: Facts<'_>) -> Decision {
    let mut record = facts.record.clone();
    let mut lock = facts.lock;
    let mut health = facts.health;
    match (mutant, &mut lock) {
        (Some(NoOrderAmongFailedHosts), Lock::Free { .. }) => record.failures.retain(|it| it.host == facts.host),
        (Some(NoPause), Lock::Free { .. }) | (Some(NoDoubling), Lock::Held { .. }) => {
            record.failures.iter_mut().for_each(|failure| failure.failed_starts = 0);
        }
        (Some(StartsBesideUnguardedInstance), Lock::Free { runs_elsewhere, .. }) => *runs_elsewhere = false,
        (Some(HostInMaintenanceTakesTheLock), Lock::Free { .. }) if health == Health::Maintenance => {
            health = Health::Passing
        }
        (Some(NoGrace), Lock::Held { limits, .. }) => limits.grace = Duration::ZERO,
        (Some(MaintenanceNeedsReadyStandby | CriticalInstanceNeedsReadyStandby), Lock::Held { .. }) => {
            let needs_standby =
                if mutant == Some(MaintenanceNeedsReadyStandby) { Health::Maintenance } else { Health::Critical };
            if health == needs_standby && facts.successor != Successor::Ready {
                return Decision::Stay;
            }
        }
        (Some(QueuedStartHasNoLimit), Lock::Held { unit: UnitPhase::Queued, .. }) => return Decision::Stay,
        (Some(CriticalHostKeepsTheLock), Lock::Held { .. }) if health == Health::HostCritical => return Decision::Stay,
        _ => {}
    }
    decide(&Facts { record: &record, health, lock, ..facts })
}

/// Why a host cannot run the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    Exits,
    StaysCritical,
    /// Its start waits for another unit.
    Queued,
}

/// The service on the host that has taken the lock.
#[derive(Debug, Clone)]
struct Instance {
    started_at: u64,
    confirmed_at: u64,
    found: Record,
    run: Run,
    /// It hangs, or has started without its database.
    is_stuck: bool,
    /// When its last process will have ended, if it is stopping.
    gone_at: Option<u64>,
    has_failed: bool,
    /// Whether its holder ends too.
    ends_holder: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reboot {
    Wanted,
    /// The host has the reboot lock, and has moved the service. It has worked elsewhere since that time.
    Moving {
        works_since: Option<u64>,
        has_released: bool,
    },
}

#[derive(Debug, Clone, Default)]
struct Host {
    down_until: u64,
    cut_until: u64,
    holder_starts_at: u64,
    is_in_maintenance: bool,
    has_critical_check: bool,
    defect: Option<Defect>,
    instance: Option<Instance>,
    /// The value of a release that no server has got yet.
    release: Option<Record>,
    free_since: Option<u64>,
    reboot: Option<Reboot>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Key {
    Free,
    /// `None`: the session belongs to a process that is gone.
    Held {
        host: Option<usize>,
        until: u64,
    },
    Blocked {
        host: Option<usize>,
        until: u64,
    },
}

struct Application {
    warm_up: u64,
    stop_time: u64,
    reconnects: bool,
    database_down_until: u64,
    /// Until then it also runs on a host without a holder.
    unguarded_until: u64,
}

struct World {
    mutant: Option<Mutant>,
    now: u64,
    hosts: Vec<Host>,
    key: Key,
    record: Record,
    application: Application,
    outage_until: u64,
    starts: Vec<u64>,
}

type Checked<T = ()> = Result<T, String>;

fn require(holds: bool, violation: &str) -> Checked {
    if holds { Ok(()) } else { Err(violation.to_owned()) }
}

fn lease_time() -> u64 {
    2 * LEASE.session_ttl().as_secs()
}

impl World {
    fn new(mutant: Option<Mutant>, host_count: usize) -> World {
        let application =
            Application { warm_up: 0, stop_time: 0, reconnects: false, database_down_until: 0, unguarded_until: 0 };
        let hosts = vec![Host::default(); host_count];
        let record = Record::default();
        World { mutant, now: 0, hosts, key: Key::Free, record, application, outage_until: 0, starts: Vec::new() }
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    fn record(&self) -> Record {
        if self.is(OnlyAPersonClearsAFailure) {
            self.record.clone()
        } else {
            self.record.clone().current(self.now * 1_000)
        }
    }

    fn is_online(&self, n: usize) -> bool {
        self.now >= self.hosts[n].down_until.max(self.hosts[n].cut_until).max(self.outage_until)
    }

    fn passes(&self, n: usize) -> bool {
        let is_warm = |it: &Instance| {
            it.gone_at.is_none() && self.now - it.started_at >= self.application.warm_up && !it.is_stuck
        };
        let host = &self.hosts[n];
        host.instance.as_ref().is_some_and(is_warm)
            && host.defect.is_none()
            && self.now >= self.application.database_down_until
    }

    /// Returns what the catalog shows.
    fn state(&self, n: usize) -> InstanceState {
        let host = &self.hosts[n];
        match &host.instance {
            _ if host.is_in_maintenance => InstanceState::Maintenance,
            _ if !self.is_online(n) || host.has_critical_check => InstanceState::Failing,
            Some(_) if self.passes(n) => InstanceState::Passing,
            Some(_) => InstanceState::Failing,
            None if self.record().failed_starts(NAMES[n]) > 0 => InstanceState::FailedStandby,
            None if self.now < host.holder_starts_at => InstanceState::Failing,
            None => InstanceState::Standby,
        }
    }

    fn is_served(&self) -> bool {
        self.now < self.application.unguarded_until || (0..self.hosts.len()).any(|n| self.state(n).is_active())
    }

    fn health(&self, n: usize) -> Health {
        let host = &self.hosts[n];
        match &host.instance {
            _ if !self.is_online(n) => Health::Unknown,
            _ if host.is_in_maintenance => Health::Maintenance,
            Some(_) if !self.passes(n) => Health::Critical,
            _ if host.has_critical_check => Health::HostCritical,
            _ => Health::Passing,
        }
    }

    fn decide(&self, n: usize, record: &Record, lock: Lock) -> Decision {
        let successors = (0..self.hosts.len()).filter(|other| *other != n).map(|other| match self.state(other) {
            InstanceState::Standby => Successor::Ready,
            InstanceState::FailedStandby => Successor::Doubtful,
            _ => Successor::None,
        });
        decide_as(
            self.mutant,
            Facts { host: NAMES[n], record, health: self.health(n), successor: successors.max().unwrap(), lock },
        )
    }

    fn power_cut(&mut self, n: usize, seconds: u64) {
        let Host { is_in_maintenance, has_critical_check, defect, cut_until, reboot, .. } = self.hosts[n];
        let down_until = self.now + seconds;
        let reboot = reboot.map(|_| Reboot::Wanted);
        self.hosts[n] =
            Host { down_until, is_in_maintenance, has_critical_check, defect, cut_until, reboot, ..Host::default() };
        if let Key::Held { host, .. } | Key::Blocked { host, .. } = &mut self.key {
            host.take_if(|host| *host == n);
        }
    }

    /// A restore, an ended session, a removed host or a deleted key.
    fn revoke(&mut self) {
        if let Key::Held { host, .. } = self.key {
            let blocked = Key::Blocked { host, until: self.now + lease_time() };
            self.key = if self.is(ForcedEndBlocksNothing) { Key::Free } else { blocked };
        }
    }

    fn hang(&mut self, n: usize) {
        if let Some(instance) = &mut self.hosts[n].instance {
            instance.is_stuck = true;
        }
    }

    fn end_service(&mut self, n: usize, has_failed: bool) {
        if let Some(instance) = self.hosts[n].instance.as_mut().filter(|instance| instance.gone_at.is_none()) {
            instance.gone_at = Some(self.now + if has_failed { 1 } else { self.application.stop_time });
            instance.has_failed = has_failed;
            instance.ends_holder = true;
        }
    }

    fn step(&mut self) -> Checked {
        self.now += 1;
        if let Key::Held { until, .. } | Key::Blocked { until, .. } = &mut self.key {
            // A new leader starts each lease again.
            if self.now <= self.outage_until {
                *until = self.now + lease_time();
            }
            if self.now >= *until {
                let is_delayed = self.is(ExpiryStartsALockDelay) && matches!(self.key, Key::Held { .. });
                self.key =
                    if is_delayed { Key::Blocked { host: None, until: self.now + lease_time() } } else { Key::Free };
            }
        }
        // The first host is always the quickest, and must not starve the others.
        for n in 0..self.hosts.len() {
            if self.now < self.hosts[n].down_until {
                continue;
            }
            match self.hosts[n].instance.clone() {
                Some(instance) => self.step_running(n, instance),
                None => self.step_waiting(n),
            }
            let running = self.hosts.iter().filter(|host| host.instance.is_some()).count();
            require(running + usize::from(self.now < self.application.unguarded_until) <= 1, "two instances run")?;
            self.step_reboot(n)?;
        }
        Ok(())
    }

    fn step_waiting(&mut self, n: usize) {
        if self.is_online(n)
            && let Some(value) = self.hosts[n].release.take()
        {
            match self.key {
                Key::Held { host, .. } if host == Some(n) => (self.key, self.record) = (Key::Free, value),
                Key::Blocked { host, .. } if host == Some(n) && !self.is(ReleaseLiftsNoBlock) => self.key = Key::Free,
                Key::Free | Key::Held { .. } | Key::Blocked { .. } => {}
            }
        }
        if self.key != Key::Free || !self.is_online(n) || self.now < self.hosts[n].holder_starts_at {
            self.hosts[n].free_since = None;
            return;
        }
        let free_for = Duration::from_secs(self.now - *self.hosts[n].free_since.get_or_insert(self.now));
        let lock = Lock::Free { free_for, runs_elsewhere: self.now < self.application.unguarded_until };
        let found = self.record();
        if self.decide(n, &found, lock) != Decision::Take {
            return;
        }
        let now = self.now;
        self.key = Key::Held { host: Some(n), until: now + lease_time() };
        self.record = found.held_by(NAMES[n]);
        self.starts.push(now);
        let is_stuck = now < self.application.database_down_until && !self.application.reconnects;
        self.hosts[n].free_since = None;
        self.hosts[n].instance = Some(Instance {
            started_at: now,
            confirmed_at: now,
            found,
            run: Run::default(),
            is_stuck,
            gone_at: None,
            has_failed: false,
            ends_holder: false,
        });
        if self.hosts[n].defect == Some(Defect::Exits) {
            self.end_service(n, true);
        }
    }

    fn step_running(&mut self, n: usize, mut instance: Instance) {
        let now = self.now;
        let is_confirmed = self.is_online(n) && matches!(self.key, Key::Held { host, .. } if host == Some(n));
        if is_confirmed {
            self.key = Key::Held { host: Some(n), until: now + lease_time() };
            instance.confirmed_at = now;
        }
        let trust = LEASE.trust.as_secs() * if self.is(HolderTrustsItsLockLonger) { 2 } else { 1 };
        if instance.gone_at.is_none() {
            let unit = if self.hosts[n].defect == Some(Defect::Queued) { UnitPhase::Queued } else { UnitPhase::Active };
            let health = self.health(n);
            instance.run.observe(Duration::from_secs(now - instance.started_at), unit, health);
            let lock = Lock::Held { run: instance.run, unit, limits: LIMITS };
            let decision = self.decide(n, &instance.found, lock);
            let is_lost = !is_confirmed && (self.is_online(n) || now - instance.confirmed_at >= trust);
            if is_lost || decision != Decision::Stay {
                instance.gone_at = Some(now + self.application.stop_time.min(LEASE.stop_time.as_secs()));
                instance.has_failed = decision == Decision::Fail;
            }
        }
        let deadline = instance.confirmed_at + trust + LEASE.stop_time.as_secs();
        let host = &mut self.hosts[n];
        if instance.gone_at.is_none_or(|gone_at| now < gone_at.min(deadline)) {
            host.instance = Some(instance);
            return;
        }
        host.instance = None;
        host.holder_starts_at = if instance.ends_holder { now + RESTART_TIME } else { now };
        let cause = instance.has_failed.then(String::new);
        host.release = Some(instance.found.released_by(NAMES[n], instance.run.has_worked(), cause, now * 1_000));
    }

    /// Does what `konsulctl reboot` does.
    fn step_reboot(&mut self, n: usize) -> Checked {
        let Some(reboot) = self.hosts[n].reboot else { return Ok(()) };
        let others: Vec<usize> = (0..self.hosts.len()).filter(|other| *other != n).collect();
        let is_moving = |other: &usize| matches!(self.hosts[*other].reboot, Some(Reboot::Moving { .. }));
        if !self.is_online(n) || self.hosts[n].is_in_maintenance || others.iter().any(is_moving) {
            self.hosts[n].reboot = Some(Reboot::Wanted);
            return Ok(());
        }
        let facts = |n| InstanceFacts { host: NAMES[n], tags: Vec::new(), state: self.state(n) };
        let instances: Vec<_> = (0..self.hosts.len()).map(facts).collect();
        let holds_lock = self.hosts[n].instance.is_some();
        let stop = Stop { host: NAMES[n], is_automatic: false, rebooting_host: None };
        let is_clear =
            stop.obstacle(&instances, None).or_else(|| stop.obstacle_of_pair(&instances, holds_lock)).is_none();
        let next = match reboot {
            Reboot::Wanted if !is_clear => Some(reboot),
            Reboot::Wanted if !holds_lock || self.is(RebootTrustsAStandby) => None,
            Reboot::Wanted => {
                self.end_service(n, false);
                Some(Reboot::Moving { works_since: None, has_released: false })
            }
            Reboot::Moving { has_released: true, .. } if holds_lock => Some(Reboot::Wanted),
            Reboot::Moving { .. } if holds_lock || !is_clear => {
                Some(Reboot::Moving { works_since: None, has_released: !holds_lock })
            }
            Reboot::Moving { works_since: Some(since), .. } if self.now - since >= PROOF_TIME.as_secs() => None,
            Reboot::Moving { works_since, .. } => {
                Some(Reboot::Moving { works_since: works_since.or(Some(self.now)), has_released: true })
            }
        };
        self.hosts[n].reboot = next;
        if next.is_none() {
            let is_covered = others.iter().any(|other| self.hosts[*other].defect.is_none());
            require(
                is_covered || instances[n].state == InstanceState::FailedStandby,
                "a reboot leaves the service to broken hosts",
            )?;
            self.power_cut(n, 60);
        }
        Ok(())
    }

    /// Runs for this time, and returns the seconds in which no instance has served.
    fn run_for(&mut self, seconds: u64) -> Checked<u64> {
        let mut down = 0;
        for _ in 0..seconds {
            self.step()?;
            down += u64::from(!self.is_served());
        }
        Ok(down)
    }
}
