//! The turn to give a change to the instances of a service on one host.
//!
//! The turn is a key that names the host. It has no session: a host whose instance does not work again has to keep it, even through a restart,
//! because the change would break the next instance, too.

use crate::{
    client::{ApiRequest, is_transient, path::Path},
    context::Context,
    feed::{RETRY_DELAY_MIN, back_off},
    format::duration,
};
use anyhow::Context as _;
use konsul_api::{
    catalog::{Node, STANDBY_MARK},
    kv::{KvEntry, RESTART_TURN_PREFIX},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long load balancers get to use an instance again, before the next one stops.
const SETTLE_TIME: Duration = Duration::from_secs(3);

pub(super) struct RestartTurn<'c> {
    service: &'c str,
    key: String,
    host: String,
    context: &'c Context,
}

/// The value of the key.
#[derive(Debug, Serialize, Deserialize)]
struct TurnRecord {
    host: String,
    /// The number of instances that worked on that host before the change.
    working: usize,
}

/// The turn while this host has it.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeldTurn {
    index: u64,
    pub(super) working_before: usize,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Instance {
    node: Node,
    checks: Vec<Check>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Check {
    #[serde(rename = "ServiceID")]
    service_id: String,
    status: String,
    output: String,
    interval: String,
}

impl Instance {
    /// Returns whether clients find the instance, or would if it got its lock.
    fn works(&self) -> bool {
        let is_standby = self.checks.iter().any(|check| check.output.starts_with(STANDBY_MARK));
        self.checks.iter().all(|check| check.status != "critical" || (is_standby && !check.service_id.is_empty()))
    }
}

impl<'c> RestartTurn<'c> {
    pub(super) async fn new(service: &'c str, context: &'c Context) -> anyhow::Result<RestartTurn<'c>> {
        let own: Value = context.client.get("/v1/agent/self").await.context("read the name of this host")?;
        let host = own["Config"]["NodeName"].as_str().context("the server has not named its host")?.to_owned();
        Ok(RestartTurn { service, key: format!("{RESTART_TURN_PREFIX}{service}"), host, context })
    }

    /// Repeats a step through outages.
    async fn with_retry<T>(&self, step: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut pause = RETRY_DELAY_MIN;
        loop {
            match step().await {
                Err(error) if is_transient(&error) => back_off(&mut pause, &error, self.context).await,
                done => return done,
            }
        }
    }

    async fn read(&self) -> anyhow::Result<Option<(TurnRecord, u64)>> {
        let Some(entry) = self.context.client.list::<KvEntry>(Path::kv(&self.key)).await?.pop() else {
            return Ok(None);
        };
        let record = serde_json::from_slice(&entry.value).with_context(|| format!("read the key {}", self.key))?;
        Ok(Some((record, entry.modify_index)))
    }

    /// Returns the instances on this host, and those on others.
    async fn instances(&self) -> anyhow::Result<(Vec<Instance>, Vec<Instance>)> {
        let request = ApiRequest::get(Path::of_object("/v1/health/service/", self.service));
        let all: Vec<Instance> =
            self.context.client.send_expecting_success(&request).await?.require_unfiltered()?.json().await?;
        Ok(all.into_iter().partition(|instance| instance.node.node.eq_ignore_ascii_case(&self.host)))
    }

    /// Returns whether an earlier process of this host has not finished its turn.
    pub(super) async fn is_held(&self) -> anyhow::Result<bool> {
        Ok(self.with_retry(async || self.read().await).await?.is_some_and(|(record, _)| record.host == self.host))
    }

    /// Waits for the turn. `has_files`: an application that registers itself cannot do that before it has its first files.
    pub(super) async fn take(&self, has_files: bool) -> anyhow::Result<HeldTurn> {
        let mut shown = String::new();
        loop {
            match self.with_retry(async || self.try_take(has_files).await).await? {
                Ok(held) => return Ok(held),
                Err(obstacle) if obstacle == shown => {}
                Err(obstacle) => {
                    self.context.output.note(&format!("the change waits: {obstacle}"));
                    shown = obstacle;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the turn, or the obstacle.
    async fn try_take(&self, has_files: bool) -> anyhow::Result<Result<HeldTurn, String>> {
        let RestartTurn { service, key, host, .. } = self;
        loop {
            match self.read().await? {
                Some((record, index)) if record.host == *host => {
                    return Ok(Ok(HeldTurn { index, working_before: record.working }));
                }
                Some((TurnRecord { host, .. }, _)) => {
                    return Ok(Err(format!(
                        "{host} has the turn until {service} works there; `konsulctl kv delete {key}` ends it"
                    )));
                }
                None => {}
            }
            let (own, others) = self.instances().await?;
            if has_files && own.is_empty() && others.is_empty() {
                return Ok(Err(format!(
                    "the cluster has no service {service}, whose health would show whether the change works"
                )));
            }
            let working = own.iter().filter(|instance| instance.works()).count();
            if working > 0 && !others.is_empty() && !others.iter().any(Instance::works) {
                return Ok(Err(format!("no instance of {service} on another host works")));
            }
            if own.is_empty() {
                self.context.output.warn(&format!(
                    "this host has no instance of {service}, so nothing shows whether the change works"
                ));
            }
            let request = ApiRequest::put(Path::kv(key).with_param("cas", &0))
                .json(&TurnRecord { host: host.clone(), working })?;
            // The next read shows which host has won.
            self.context.client.send_for_json::<bool>(&request).await?;
        }
    }

    /// Waits until as many instances work on this host as before. A status may be from before the restart, so it has to last until each
    /// check has run again.
    pub(super) async fn wait_until_working(&self, held: HeldTurn) -> anyhow::Result<()> {
        if held.working_before == 0 {
            return Ok(());
        }
        let mut working_since = None;
        loop {
            let (mut own, _) = self.with_retry(async || self.instances().await).await?;
            own.retain(Instance::works);
            working_since = (own.len() >= held.working_before).then(|| working_since.unwrap_or_else(Instant::now));
            let checks = own.iter().flat_map(|instance| &instance.checks).filter(|check| !check.service_id.is_empty());
            let interval = checks.filter_map(|check| duration::parse_go(&check.interval)).max().unwrap_or_default();
            if working_since.is_some_and(|since| since.elapsed() >= interval + SETTLE_TIME) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends the turn, unless an operator has done so, and another host has it now.
    pub(super) async fn release(&self, held: HeldTurn) -> anyhow::Result<()> {
        let request = ApiRequest::delete(Path::kv(&self.key).with_param("cas", &held.index));
        self.with_retry(async || Ok(self.context.client.send_for_json::<bool>(&request).await.map(drop)?)).await
    }
}
