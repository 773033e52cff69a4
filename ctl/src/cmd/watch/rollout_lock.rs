//! The lock that a host holds while it applies a change to its instances of a service.
//!
//! The lock is a key that names the host. It has no session: a host whose instance does not work again has to keep it, even through a restart,
//! because the change would break the next instance, too.

use super::unit_status;
use crate::{
    client::{ApiRequest, Client, is_transient, path::Path},
    cluster::availability::{fetch_host_name, fetch_rebooting_host, is_critical_on_host},
    context::Context,
    feed::{RETRY_DELAY_MIN, back_off},
    format::duration,
};
use anyhow::Context as _;
use konsul_api::{
    availability::{Baseline, InstanceFacts, InstanceState, Obstacle, Rollout, Stop},
    catalog::Instance,
    kv::{KvEntry, RESTART_TURN_PREFIX, RolloutRecord},
    number::to_u64,
};
use std::{cell::Cell, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long load balancers get to use an instance again, before the next one stops.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long an instance may need after a restart. Afterwards the watch reports it, because one that deregisters itself has no failing check.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// How long another host may hold its lock, before the watch reports that. This is the default time limit of a reboot.
const OTHER_HOLDER_TIME: Duration = Duration::from_secs(15 * 60);
/// How long a standby leaves the free lock to the active instance, whose watch asks for it every second.
const PRECEDENCE_TIME: Duration = Duration::from_secs(10);

/// The reason why a change waits.
struct Wait {
    text: String,
    /// How long this wait may last in a normal rollout.
    normal_duration: Duration,
}

impl Wait {
    fn of(obstacle: &Obstacle, service: &str) -> Wait {
        let normal_duration = match obstacle {
            Obstacle::Rollout(_) | Obstacle::Reboot(_) => OTHER_HOLDER_TIME,
            Obstacle::LastInstance | Obstacle::Minority => RECOVERY_TIME,
        };
        Wait { text: obstacle.describe(service), normal_duration }
    }
}

/// Returns why a standby host lets the active instance apply a change first, or `None` if this host need not wait. A standby cannot test a
/// change, and the service falls back on its files if the change breaks the active instance. `unhindered_for` is how long the active
/// instance has been free to take the lock. After `PRECEDENCE_TIME`, a ready standby assumes that it has the change.
fn wait_of_standby(host: &str, service: &str, instances: &[Instance], unhindered_for: Duration) -> Option<Wait> {
    let (own, others): (Vec<_>, Vec<_>) = instances.iter().partition(|it| it.node.node.eq_ignore_ascii_case(host));
    // Each check is judged by itself, so that a maintenance does not hide that an instance is passive.
    let is_passive = |it: &&Instance| it.checks.iter().any(|check| InstanceState::of([check]).is_passive());
    let is_standby = !own.is_empty() && own.iter().all(is_passive);
    if !is_standby || others.is_empty() {
        return None;
    }
    let is_ready = own.iter().any(|it| InstanceState::of(&it.checks).works());
    let has_active_instance = has_active(others);
    let text = match (is_ready, has_active_instance) {
        (true, true) if unhindered_for >= PRECEDENCE_TIME => return None,
        (true, _) => format!("the active instance of {service} goes first"),
        (false, true) => format!("the active instance of {service} goes first, when this host is a ready standby"),
        // No instance is active, and the change may be the correction.
        (false, false) => return None,
    };
    Some(Wait { text, normal_duration: RECOVERY_TIME })
}

fn has_active<'i>(instances: impl IntoIterator<Item = &'i Instance>) -> bool {
    instances.into_iter().any(|instance| InstanceState::of(&instance.checks).is_active())
}

pub(super) struct RolloutLock<'c> {
    service: &'c str,
    key: String,
    host: String,
    /// For this datacenter, which has the instances, also if the settings come from another one.
    client: Client,
    context: &'c Context,
    /// The last time at which an active instance could not have taken the lock for the present change.
    hindered_at: Cell<Instant>,
}

/// The result of one attempt to take the lock.
enum Attempt {
    Taken(HeldLock),
    Blocked(Wait),
}

/// The lock while this host holds it.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeldLock {
    index: u64,
    pub(super) working_before: u64,
}

impl<'c> RolloutLock<'c> {
    pub(super) async fn new(service: &'c str, context: &'c Context) -> anyhow::Result<RolloutLock<'c>> {
        let client = context.client.recreate().with_datacenter(None);
        let host = fetch_host_name(&client).await?;
        let key = format!("{RESTART_TURN_PREFIX}{service}");
        Ok(RolloutLock { service, key, host, client, context, hindered_at: Cell::new(Instant::now()) })
    }

    /// Repeats a step through outages.
    async fn with_retry<T>(&self, step: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut pause = RETRY_DELAY_MIN;
        loop {
            match step().await {
                Err(error) if is_transient(&error) => {
                    back_off(&mut pause, &error, self.context).await;
                    self.hindered_at.set(Instant::now());
                }
                done => return done,
            }
        }
    }

    async fn read(&self) -> anyhow::Result<Option<(RolloutRecord, u64)>> {
        let Some(entry) = self.client.list::<KvEntry>(Path::kv(&self.key)).await?.pop() else {
            return Ok(None);
        };
        let record = serde_json::from_slice(&entry.value).with_context(|| format!("read the key {}", self.key))?;
        Ok(Some((record, entry.modify_index)))
    }

    async fn instances(&self) -> anyhow::Result<Vec<Instance>> {
        let request = ApiRequest::get(Path::of_object("/v1/health/service/", self.service));
        Ok(self.client.send_expecting_success(&request).await?.require_unfiltered()?.json().await?)
    }

    /// Returns whether an earlier process of this host has not released the lock.
    pub(super) async fn is_held(&self) -> anyhow::Result<bool> {
        let stored = self.with_retry(async || self.read().await).await?;
        Ok(stored.is_some_and(|(record, _)| record.host == self.host))
    }

    /// Waits for the lock, and reports in the status of the unit why it waits. `has_files` is false before the first write, when an
    /// application that registers itself cannot have an instance yet.
    pub(super) async fn take(&self, has_files: bool) -> anyhow::Result<HeldLock> {
        let was_held = self.is_held().await?;
        self.hindered_at.set(Instant::now());
        let mut shown_reason = String::new();
        let mut shown_at = Instant::now();
        loop {
            match self.with_retry(async || Box::pin(self.try_take(has_files, was_held)).await).await? {
                Attempt::Taken(held) => return Ok(held),
                Attempt::Blocked(wait) if wait.text != shown_reason => {
                    unit_status::report_waiting(&format!("the change waits: {}", wait.text), self.context);
                    shown_reason = wait.text;
                    shown_at = Instant::now();
                }
                Attempt::Blocked(wait) if shown_at.elapsed() >= wait.normal_duration => {
                    unit_status::report_unapplied(&wait.text, self.context)
                }
                Attempt::Blocked(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests the lock if nothing is in the way. The next pass of the loop checks that again, and releases the lock if an obstacle has
    /// appeared. `was_held`: an earlier change has not recovered, and this one may correct it.
    async fn try_take(&self, has_files: bool, was_held: bool) -> anyhow::Result<Attempt> {
        let RolloutLock { service, key, host, client, .. } = self;
        loop {
            let held = match self.read().await? {
                Some((record, index)) if record.host == *host => {
                    Some(HeldLock { index, working_before: record.working })
                }
                Some((RolloutRecord { host: holder, .. }, _)) => {
                    self.hindered_at.set(Instant::now());
                    let obstacle = Obstacle::Rollout(Rollout { key: key.clone(), host: holder });
                    return Ok(Attempt::Blocked(Wait::of(&obstacle, service)));
                }
                None => None,
            };
            if was_held && let Some(held) = held {
                return Ok(Attempt::Taken(held));
            }
            // This runs before and after the lock is taken, because another host may have taken the reboot lock meanwhile.
            let rebooting_host = fetch_rebooting_host(client).await?;
            let listed = self.instances().await?;
            let instances: Vec<_> = listed.iter().map(facts_without_warning).collect();
            let stop = Stop { host, is_automatic: false, rebooting_host: rebooting_host.as_deref() };
            let obstacle = stop.obstacle(&instances, None).map(|obstacle| Wait::of(&obstacle, service));
            if obstacle.is_some() || !has_active(&listed) {
                self.hindered_at.set(Instant::now());
            }
            let wait = if obstacle.is_none() && has_files {
                wait_of_standby(host, service, &listed, self.hindered_at.get().elapsed())
            } else {
                obstacle
            };
            match (held, wait) {
                (Some(held), None) => return Ok(Attempt::Taken(held)),
                (Some(held), Some(wait)) => {
                    self.release(held).await?;
                    return Ok(Attempt::Blocked(wait));
                }
                (None, Some(wait)) => return Ok(Attempt::Blocked(wait)),
                // The next read shows which host has won.
                (None, None) => self.request_lock(&instances, has_files).await?,
            }
        }
    }

    /// Creates the key of the lock unless it exists, with the number of instances that must work here before the release. The caller reads
    /// the key to find out which host has won.
    async fn request_lock(&self, instances: &[InstanceFacts<'_>], has_files: bool) -> anyhow::Result<()> {
        let RolloutLock { service, key, host, client, context, .. } = self;
        let own: Vec<_> = instances.iter().filter(|instance| instance.is_on(host)).collect();
        if own.is_empty() {
            let text = format!("this host has no instance of {service}, so nothing shows whether the change works");
            context.output.warn(&text);
        }
        // A service is missing if its name is wrong, or if all instances have deregistered and may need this change. Requiring one working
        // instance keeps the change on this host until it works here.
        let is_service_missing = has_files && instances.is_empty();
        let working =
            if is_service_missing { 1 } else { to_u64(own.iter().filter(|instance| instance.state.works()).count()) };
        let record = RolloutRecord { host: host.clone(), working };
        let request = ApiRequest::put(Path::kv(key).with_param("cas", &0)).json(&record)?;
        Ok(client.send_for_json::<bool>(&request).await.map(drop)?)
    }

    /// Waits until as many instances work on this host as before the restart, which has just ended, and have done so for a while. After
    /// [`RECOVERY_TIME`] without them, it reports the change as unapplied, and keeps waiting.
    pub(super) async fn wait_until_working(&self, held: HeldLock) -> anyhow::Result<()> {
        if held.working_before == 0 {
            return Ok(());
        }
        let baseline = Baseline { state: InstanceState::Warning, host_count: held.working_before, cluster_count: None };
        let restarted = Instant::now();
        let mut working_since: Option<Instant> = None;
        let mut has_noted = false;
        loop {
            let mut own = self.with_retry(async || self.instances().await).await?;
            own.retain(|instance| instance.node.node.eq_ignore_ascii_case(&self.host));
            let facts: Vec<_> = own.iter().map(InstanceFacts::from).collect();
            if !baseline.is_met(&self.host, &facts) {
                working_since = None;
                if restarted.elapsed() >= RECOVERY_TIME {
                    let state = if own.is_empty() { "has no instance on this host" } else { "does not work with it" };
                    unit_status::report_unapplied(&format!("{} {state}", self.service), self.context);
                }
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let since = *working_since.get_or_insert_with(Instant::now);
            // A reload may take effect only after the next probe, so each check gets to run once more.
            let has_settled = since.elapsed() >= longest_check_interval(&own) + SETTLE_TIME;
            if has_settled {
                let facts_since_restart = self.facts_since_restart(&own, restarted).await?;
                if baseline.is_met(&self.host, &facts_since_restart) {
                    return Ok(());
                }
                if !has_noted {
                    has_noted = true;
                    self.context.output.note(&format!("waiting until each check of {} succeeds again", self.service));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the facts of this host's instances. Except for a standby, an instance counts as failing if a check is critical or has not
    /// succeeded since the restart. The status in the catalog is not enough, because a threshold or a TTL keeps the one from before.
    async fn facts_since_restart<'i>(
        &self,
        own: &'i [Instance],
        restarted: Instant,
    ) -> anyhow::Result<Vec<InstanceFacts<'i>>> {
        let mut all = Vec::new();
        for instance in own {
            let mut facts = InstanceFacts::from(instance);
            // A standby has no result to show.
            if facts.state != InstanceState::Standby {
                let id = &instance.service.id;
                let is_critical = async || is_critical_on_host(&self.client, id, Some(restarted.elapsed())).await;
                if self.with_retry(is_critical).await? == Some(true) {
                    facts.state = InstanceState::Failing;
                }
            }
            all.push(facts);
        }
        Ok(all)
    }

    /// Releases the lock, unless an operator has done so, and another host holds it now.
    pub(super) async fn release(&self, held: HeldLock) -> anyhow::Result<()> {
        let request = ApiRequest::delete(Path::kv(&self.key).with_param("cas", &held.index));
        self.with_retry(async || Ok(self.client.send_for_json::<bool>(&request).await.map(drop)?)).await
    }
}

/// A warning may last for weeks, and must not keep a new password from the other hosts.
fn facts_without_warning(instance: &Instance) -> InstanceFacts<'_> {
    let mut facts = InstanceFacts::from(instance);
    if facts.state == InstanceState::Warning {
        facts.state = InstanceState::Passing;
    }
    facts
}

/// Returns the longest interval of the checks of these instances, without those of their host.
fn longest_check_interval(instances: &[Instance]) -> Duration {
    let checks = instances.iter().flat_map(|instance| &instance.checks).filter(|check| !check.service_id.is_empty());
    checks.filter_map(|check| duration::parse_go(&check.interval)).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use konsul_api::catalog::{Check, Node};

    #[test]
    fn a_host_that_does_not_run_the_application_follows_the_active_one() {
        let instance = |host: &str, state: &str| {
            let status = if state == "active" { "passing" } else { "critical" }.to_owned();
            let output = format!("text [state={state}]");
            let check = Check { service_id: "web".to_owned(), status, output, ..Check::default() };
            let node = Node { node: host.to_owned(), ..Node::default() };
            Instance { node, checks: vec![check], ..Instance::default() }
        };
        for (own, other, waits_at_first, waits_later) in [
            ("active", "standby", false, false),
            ("crashed", "active", false, false),
            ("standby", "active", true, false),
            ("standby", "standby", true, true),
            ("failed", "active", true, true),
            ("stopped", "active", true, true),
            ("failed", "failed", false, false),
        ] {
            let instances = [instance("a", own), instance("b", other)];
            let waits =
                [Duration::ZERO, PRECEDENCE_TIME].map(|time| wait_of_standby("a", "web", &instances, time).is_some());
            assert_eq!(waits, [waits_at_first, waits_later], "{own}, {other}");
        }
    }
}
