//! Reads the health of the instance that a holder unit guards, and decides when the lock should move to another host.
//!
//! That instance is the one on this host that has a check of the holder unit.

use crate::{
    client::{Client, path::Path},
    cluster::availability::fetch_host_name,
};
use anyhow::bail;
use konsul_api::{
    availability::{CheckFacts, InstanceState},
    catalog::{Check, Instance, LIVENESS_CHECK_ID, is_maintenance_check},
    unit_report::{LOCK_HOLDER_PREFIX, UnitReport, UnitState, guarded_service, key_word, text_of},
};
use std::{
    cell::{OnceCell, RefCell},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Interval between two reads while the service runs.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a rival still counts after it was last seen. It may only be restarting.
const RIVAL_RETENTION: Duration = Duration::from_secs(120);
/// The longest part of a check's output that becomes the cause of a failure.
const OUTPUT_CHARS_MAX: usize = 150;

/// The reason for which a holder leaves its lock to another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Handover {
    Maintenance,
    /// A check of the host is critical, which also keeps it from counting as a ready standby.
    HostFailing(String),
    /// A check of the instance is critical. A standby cannot run that check, so the failure has to be recorded.
    InstanceFailing(String),
    /// Another host runs the service too, under another key.
    OtherKey(String),
}

impl Handover {
    pub(super) fn describe(&self) -> &str {
        match self {
            Handover::Maintenance => "the instance is in maintenance",
            Handover::HostFailing(cause) | Handover::InstanceFailing(cause) | Handover::OtherKey(cause) => cause,
        }
    }
}

/// The instance on this host.
pub(super) struct OwnInstance {
    /// Its own checks, and those of the host.
    checks: Vec<Check>,
    /// The states of the instances on other hosts.
    other_states: Vec<InstanceState>,
    pub(super) rival: Option<Rival>,
}

/// A host that runs the service under another key, so that no lock keeps the two apart.
#[derive(Debug, Clone)]
pub(super) struct Rival {
    pub(super) description: String,
    /// Whether this host has to stop the service if both have started it.
    has_precedence: bool,
}

/// The holder on another host that runs the service.
#[derive(Debug, PartialEq, Eq)]
struct ActiveHolder {
    key: String,
    /// Whether it looks for rivals itself.
    can_yield: bool,
}

impl ActiveHolder {
    /// Returns the holder of this instance if it is active, and guards the same service as `own_unit`.
    fn of(instance: &Instance, own_unit: &str) -> Option<ActiveHolder> {
        // The last report of a silent host says nothing about the present.
        if instance.checks.iter().any(|check| check.check_id == LIVENESS_CHECK_ID && check.status == "critical") {
            return None;
        }
        instance.checks.iter().find_map(|check| ActiveHolder::from_output(&check.output, own_unit))
    }

    fn from_output(output: &str, own_unit: &str) -> Option<ActiveHolder> {
        let UnitReport { state, unit, key, .. } = UnitReport::parse(output)?;
        let service = guarded_service(unit)?;
        if state != UnitState::Active || Some(service) != guarded_service(own_unit) {
            return None;
        }
        // A holder of 1.0.0 does not report its key, which its unit derives from the name.
        let key =
            if key.is_empty() { format!("{}/lock", service.trim_end_matches(".service")) } else { key.to_owned() };
        Some(ActiveHolder { key, can_yield: !unit.starts_with(LOCK_HOLDER_PREFIX) })
    }
}

impl OwnInstance {
    /// Returns the state without the checks that depend on the application running.
    pub(super) fn state_as_standby(&self) -> InstanceState {
        let independent_checks =
            self.checks.iter().filter(|check| check.service_id.is_empty() || is_maintenance_check(&check.check_id));
        InstanceState::of(independent_checks)
    }
}

pub(super) struct Health<'c> {
    /// The name of the holder unit.
    holder: String,
    /// Its key, in the form of a report.
    key: String,
    /// How long the instance may be critical.
    grace: Duration,
    host: OnceCell<String>,
    /// The rival that was last seen while this host waited for the lock, and when.
    known_rival: RefCell<Option<(Rival, Instant)>>,
    client: &'c Client,
}

impl<'c> Health<'c> {
    pub(super) fn new(holder: String, key: &str, grace: Duration, client: &'c Client) -> Health<'c> {
        Health { holder, key: key_word(key), grace, host: OnceCell::new(), known_rival: RefCell::default(), client }
    }

    /// Reads the instance that has the check of this holder, and the instances of the same service on other hosts.
    pub(super) async fn own_instance(&self) -> anyhow::Result<OwnInstance> {
        // The admin socket may have been missing at the start.
        let client = self.client.recreate();
        let host = match self.host.get() {
            Some(host) => host.clone(),
            None => fetch_host_name(&client).await?,
        };
        self.host.get_or_init(|| host.clone());
        let mut checks: Vec<Check> = client.get(Path::of_object("/v1/health/node/", &host)).await?;
        let Some(holder_check) = checks.iter().find(|check| self.is_check_of_holder(check)) else {
            bail!("no service has a check of {}, or its token lacks service:read or node:read", self.holder);
        };
        let Check { service_id, service_name, .. } = holder_check.clone();
        checks.retain(|check| check.service_id.is_empty() || check.service_id == service_id);
        let mut others: Vec<Instance> = client.get(Path::of_object("/v1/health/service/", &service_name)).await?;
        others.retain(|instance| !instance.node.node.eq_ignore_ascii_case(&host));
        Ok(OwnInstance {
            checks,
            other_states: others.iter().map(|instance| InstanceState::of(&instance.checks)).collect(),
            rival: self.find_rival(&others),
        })
    }

    /// Keeps this host from taking the lock for [`RIVAL_RETENTION`], or until another one runs the service under the same key.
    pub(super) fn remember(&self, rival: Rival) {
        self.known_rival.replace(Some((rival, Instant::now())));
    }

    pub(super) fn recent_rival(&self) -> Option<Rival> {
        let (rival, seen_at) = self.known_rival.borrow().clone()?;
        (seen_at.elapsed() < RIVAL_RETENTION).then_some(rival)
    }

    fn is_check_of_holder(&self, check: &Check) -> bool {
        UnitReport::parse(&check.output).is_some_and(|report| report.unit == self.holder)
    }

    fn find_rival(&self, others: &[Instance]) -> Option<Rival> {
        for instance in others {
            let Some(ActiveHolder { key, can_yield }) = ActiveHolder::of(instance, &self.holder) else { continue };
            if key == self.key {
                self.known_rival.take();
                continue;
            }
            let description = format!(
                "{} runs the service under the key {key}, but KEY is {} on this host; correct that, and restart the service",
                instance.node.node, self.key
            );
            return Some(Rival { description, has_precedence: !can_yield || key < self.key });
        }
        None
    }

    /// Returns when another host should run the service: a rival has precedence, or a standby can take over while this instance is in
    /// maintenance or has failed for the grace period. The checks of a service count only while its unit `is_active`.
    pub(super) async fn wait_for_handover(&self, is_active: impl Fn() -> bool) -> Handover {
        let mut failing_since: Option<Instant> = None;
        let mut has_worked = false;
        loop {
            sleep(POLL_INTERVAL).await;
            // An outage of the servers may be the cause of a failure, so the time starts again after it.
            let Ok(instance) = self.own_instance().await else {
                failing_since = None;
                continue;
            };
            if let Some(Rival { description, has_precedence: true }) = instance.rival {
                return Handover::OtherKey(description);
            }
            let (state, worst_check) = InstanceState::with_cause(&instance.checks);
            has_worked |= state.is_active();
            if state == InstanceState::Failing && is_active() {
                failing_since.get_or_insert_with(Instant::now);
            } else {
                failing_since = None;
            }
            let is_grace_over = failing_since.is_some_and(|since| since.elapsed() >= self.grace);
            let handover = if state == InstanceState::Maintenance {
                Handover::Maintenance
            } else if is_grace_over && let Some(check) = worst_check {
                self.handover_for_critical(check)
            } else {
                continue;
            };
            // If the instance has worked here, its failure is newer than that of any other host, which therefore gets another chance.
            let accepts_failed = has_worked && handover != Handover::Maintenance;
            let has_ready_standby = instance.other_states.contains(&InstanceState::Standby);
            let has_failed_standby = instance.other_states.contains(&InstanceState::FailedStandby);
            if has_ready_standby || (accepts_failed && has_failed_standby) {
                return handover;
            }
        }
    }

    fn handover_for_critical(&self, check: CheckFacts<'_>) -> Handover {
        let line = text_of(check.output).lines().next().unwrap_or_default();
        // The status would show only the part after this word.
        let line = line.replacen(" Output:", ":", 1);
        let output: String = line.trim_end_matches([':', ' ']).chars().take(OUTPUT_CHARS_MAX).collect();
        let cause = format!("the check {} was critical for {:?}: {output}", check.id, self.grace);
        if check.is_of_host { Handover::HostFailing(cause) } else { Handover::InstanceFailing(cause) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_active_holder_of_either_recipe_and_version_is_recognised() {
        for (output, expected) in [
            ("text [state=active unit=konsul-failover@a.service key=k]", Some(("k", true))),
            ("text [state=active unit=konsul-lock@a.service key=k]", Some(("k", false))),
            ("konsul-lock@a.service: active (running)", Some(("a/lock", false))),
            ("text [state=standby unit=konsul-lock@a.service]", None),
            ("text [state=active unit=konsul-lock@b.service key=k]", None),
        ] {
            let expected = expected.map(|(key, can_yield)| ActiveHolder { key: key.to_owned(), can_yield });
            assert_eq!(ActiveHolder::from_output(output, "konsul-failover@a.service"), expected, "{output}");
        }
    }
}
