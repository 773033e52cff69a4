//! Decides when a host of a pair takes the lock, and when it releases it. Nothing here reads a clock or asks another process.

use super::record::Record;
use std::time::Duration;

/// How long each place in the queue leaves a free lock to the hosts before it. They notice it within half a second.
const PRECEDENCE_TIME: Duration = Duration::from_secs(2);
/// The pause after a failed start.
const BACKOFF_MIN: Duration = Duration::from_secs(5);
/// Each further failed start doubles that pause and the time for the next start, up to this many times.
const DOUBLINGS_MAX: u32 = 3;

/// The health of the instance on this host. While the host waits, only maintenance and the checks of the host itself count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    /// The catalog cannot be read, or has no such instance. An outage of the servers may be the cause of a failure, so no time counts.
    Unknown,
    Passing,
    /// A check of the instance is critical.
    Critical,
    /// Only a check of the host is critical, which a restart of the service cannot mend.
    HostCritical,
    Maintenance,
    ShuttingDown,
}

/// The best of the other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Successor {
    None,
    /// It would take a free lock, but its last start has failed.
    Doubtful,
    Ready,
}

/// What systemd does with the service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnitPhase {
    /// Its start waits for another unit, which systemd does not limit.
    Queued,
    /// It starts, reloads or stops, within the time limits of its unit.
    Changing,
    Active,
}

/// The times that an operator chooses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// How long an instance may be critical.
    pub(super) grace: Duration,
    /// How long it may need from the lock until it first passes.
    pub(super) start_timeout: Duration,
}

/// The history of the service since this host took the lock. All times count from then.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Run {
    age: Duration,
    working_since: Option<Duration>,
    failing_since: Option<Duration>,
    has_passed: bool,
    has_worked: bool,
}

impl Run {
    pub(super) fn observe(&mut self, age: Duration, unit: UnitPhase, health: Health) {
        let is_critical = matches!(health, Health::Critical | Health::HostCritical);
        let is_failing = unit == UnitPhase::Queued || (unit == UnitPhase::Active && is_critical);
        let is_working = unit == UnitPhase::Active && health != Health::Critical;
        self.age = age;
        self.failing_since = is_failing.then(|| self.failing_since.unwrap_or(age));
        self.working_since = is_working.then(|| self.working_since.unwrap_or(age));
        self.has_passed |= is_working && health != Health::Unknown;
        self.has_worked |= self.working_since.is_some_and(|since| age - since >= konsul_api::availability::PROOF_TIME);
    }

    /// Returns whether the start has succeeded, so that a failure from now on is no failed start.
    pub(super) fn has_worked(&self) -> bool {
        self.has_worked
    }
}

/// The state of the lock.
#[derive(Debug, Clone, Copy)]
pub(super) enum Lock {
    /// No host has held it for this time.
    Free { free_for: Duration, runs_elsewhere: bool },
    /// This host holds it.
    Held { run: Run, unit: UnitPhase, limits: Limits },
}

/// All that a decision depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts<'f> {
    pub(super) host: &'f str,
    /// The value of the lock, or the one that this host found when it took the lock.
    pub(super) record: &'f Record,
    pub(super) health: Health,
    pub(super) successor: Successor,
    pub(super) lock: Lock,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// Keep waiting, or keep running.
    Stay,
    Take,
    /// Stop the service, record its failure, and release the lock, whether or not another host is waiting.
    Fail,
    /// Stop the service and release the lock, for another host.
    Move,
}

/// The whole policy of a pair. A service that ends by itself needs no decision: that is a failure.
pub(super) fn decide(facts: &Facts<'_>) -> Decision {
    match facts.lock {
        Lock::Free { runs_elsewhere: true, .. } => Decision::Stay,
        Lock::Free { free_for, runs_elsewhere: false } => match facts.health {
            Health::Maintenance | Health::ShuttingDown => Decision::Stay,
            Health::Unknown | Health::Passing | Health::Critical | Health::HostCritical => {
                if free_for >= wait_for_others(facts) { Decision::Take } else { Decision::Stay }
            }
        },
        Lock::Held { run, unit, limits } => {
            let is_grace_over = run.failing_since.is_some_and(|since| run.age - since >= limits.grace);
            let start_timeout = doubled(limits.start_timeout, facts.record.failed_starts(facts.host));
            let is_overdue = is_grace_over && (run.has_passed || run.age >= start_timeout);
            match facts.health {
                Health::Maintenance if facts.successor != Successor::None => Decision::Move,
                Health::HostCritical if is_overdue && facts.successor == Successor::Ready => Decision::Move,
                Health::Critical if is_overdue => Decision::Fail,
                Health::Unknown if is_overdue && unit == UnitPhase::Queued => Decision::Fail,
                Health::Unknown
                | Health::Passing
                | Health::Critical
                | Health::HostCritical
                | Health::Maintenance
                | Health::ShuttingDown => Decision::Stay,
            }
        }
    }
}

/// Returns how long this host leaves a free lock to the others. Sound hosts go first, and then the one whose failure is oldest.
fn wait_for_others(facts: &Facts<'_>) -> Duration {
    let doubt = if facts.health == Health::Passing { Duration::ZERO } else { PRECEDENCE_TIME };
    let Some((older_count, failure)) = facts.record.failure_of(facts.host) else { return doubt };
    let is_alone = facts.health == Health::Passing && facts.successor == Successor::None;
    let place = if is_alone { 0 } else { u32::try_from(older_count + 1).unwrap_or(u32::MAX) };
    // The pause limits the rate of failed starts. After any other end, it would only let a newer failure overtake this one.
    let follows_failed_start = facts.record.failed_starts(&facts.record.holder) > 0;
    let backoff = match failure.failed_starts.checked_sub(1) {
        Some(count) if follows_failed_start => doubled(BACKOFF_MIN, count),
        Some(_) | None => Duration::ZERO,
    };
    doubt + PRECEDENCE_TIME.saturating_mul(place) + backoff
}

fn doubled(time: Duration, count: u32) -> Duration {
    time.saturating_mul(1 << count.min(DOUBLINGS_MAX))
}
