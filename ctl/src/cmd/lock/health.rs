//! Reads the health of the instance that a holder unit guards, and decides when the lock should move to another host.
//!
//! That instance is the one on this host that has a check of the holder unit.

use crate::{
    client::{Client, path::Path},
    cluster::availability::fetch_host_name,
};
use anyhow::Context as _;
use konsul_api::{
    availability::{InstanceFacts, InstanceState},
    catalog::{Check, Instance, is_maintenance_check},
    unit_report::{UnitReport, text_of},
};
use std::{cell::OnceCell, time::Duration};
use tokio::time::{Instant, sleep};

/// Interval between two reads while the service runs.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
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
}

impl Handover {
    pub(super) fn describe(&self) -> &str {
        match self {
            Handover::Maintenance => "the instance is in maintenance",
            Handover::HostFailing(cause) | Handover::InstanceFailing(cause) => cause,
        }
    }
}

/// The instance on this host.
pub(super) struct OwnInstance {
    host: String,
    service: String,
    /// Its own checks, and those of the host.
    checks: Vec<Check>,
}

impl OwnInstance {
    /// Returns the state without the checks that depend on the application running.
    pub(super) fn state_as_standby(&self) -> InstanceState {
        let counts = |check: &&Check| check.service_id.is_empty() || is_maintenance_check(&check.check_id);
        InstanceState::of(self.checks.iter().filter(counts))
    }
}

pub(super) struct Health<'c> {
    /// The name of the holder unit.
    holder: String,
    /// How long the instance may be critical.
    grace: Duration,
    host: OnceCell<String>,
    client: &'c Client,
}

impl<'c> Health<'c> {
    pub(super) fn new(holder: String, grace: Duration, client: &'c Client) -> Health<'c> {
        Health { holder, grace, host: OnceCell::new(), client }
    }

    pub(super) async fn own_instance(&self) -> anyhow::Result<OwnInstance> {
        // The admin socket may have been missing at the start.
        let client = self.client.recreate();
        let host = match self.host.get() {
            Some(host) => host.clone(),
            None => fetch_host_name(&client).await?,
        };
        self.host.get_or_init(|| host.clone());
        let mut checks: Vec<Check> = client.get(Path::of_object("/v1/health/node/", &host)).await?;
        let is_of_holder = |check: &&Check| UnitReport::parse(&check.output).is_some_and(|it| it.unit == self.holder);
        let Check { service_id, service_name, .. } = checks.iter().find(is_of_holder).cloned().with_context(|| {
            format!("no service has a check of {}, or its token lacks service:read or node:read", self.holder)
        })?;
        checks.retain(|check| check.service_id.is_empty() || check.service_id == service_id);
        Ok(OwnInstance { host, service: service_name, checks })
    }

    /// Returns when another host should run the service. The checks of a service count only while its unit `is_active`.
    pub(super) async fn wait_for_handover(&self, is_active: impl Fn() -> bool) -> Handover {
        let mut failing_since = None;
        let mut has_worked = false;
        loop {
            sleep(POLL_INTERVAL).await;
            // An outage of the servers may be the cause of a failure, so the time starts again after it.
            let Ok(own) = self.own_instance().await else {
                failing_since = None;
                continue;
            };
            let (state, cause) = InstanceState::with_cause(&own.checks);
            let is_failing = state == InstanceState::Failing && is_active();
            has_worked |= state.is_active();
            failing_since = is_failing.then(|| failing_since.unwrap_or_else(Instant::now));
            let handover = match cause {
                _ if state == InstanceState::Maintenance => Handover::Maintenance,
                Some(check) if failing_since.is_some_and(|since| since.elapsed() >= self.grace) => {
                    let line = text_of(check.output).lines().next().unwrap_or_default();
                    // The status would show only the part after this word.
                    let line = line.replacen(" Output:", ":", 1);
                    let output: String = line.trim_end_matches([':', ' ']).chars().take(OUTPUT_CHARS_MAX).collect();
                    let cause = format!("the check {} was critical for {:?}: {output}", check.id, self.grace);
                    if check.is_of_host { Handover::HostFailing(cause) } else { Handover::InstanceFailing(cause) }
                }
                Some(_) | None => continue,
            };
            // If the instance has worked here, its failure is newer than that of any other host, which therefore gets another chance.
            let accepts_failed = has_worked && handover != Handover::Maintenance;
            if self.has_standby(&own, accepts_failed).await {
                return handover;
            }
        }
    }

    /// A failure to ask counts as no, and the next round asks again.
    async fn has_standby(&self, own: &OwnInstance, accepts_failed: bool) -> bool {
        let path = Path::of_object("/v1/health/service/", &own.service);
        let instances: Vec<Instance> = self.client.recreate().get(path).await.unwrap_or_default();
        let mut others = instances.iter().map(InstanceFacts::from).filter(|it| !it.is_on(&own.host));
        others
            .any(|it| it.state == InstanceState::Standby || accepts_failed && it.state == InstanceState::FailedStandby)
    }
}
