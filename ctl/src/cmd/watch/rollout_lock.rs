//! The lock that a host holds while it applies a change to its instances of a service.
//!
//! The lock is a key that names the host. It has no session: a host whose instance does not work again has to keep it, even through a restart,
//! because the change would break the next instance, too.

use super::{
    pair_rollout::{NextStart, Pair, RECOVERY_TIME, Rejection, RejectionEnd, Rollback, Turn, Verdict},
    unit_status,
};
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
    unit_report::settings_service,
};
use std::{cell::Cell, time::Duration};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long load balancers get to use an instance again, before the next one stops.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// How long another host may hold its lock, before the watch reports that. This is the default time limit of a reboot.
const OTHER_HOLDER_TIME: Duration = Duration::from_secs(15 * 60);
/// How long a host whose test has failed leaves the free lock to the others, whose watches ask for it every second.
const HANDOVER_TIME: Duration = Duration::from_secs(3);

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

pub(super) struct RolloutLock<'c> {
    service: &'c str,
    key: String,
    host: String,
    /// For this datacenter, which has the instances, also if the settings come from another one.
    client: Client,
    context: &'c Context,
    /// The last time at which the active instance of a pair could not have taken the lock for the present change.
    hindered_at: Cell<Instant>,
    /// Whether this host ran the service of its pair at the last attempt.
    ran_here: Cell<bool>,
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
    /// What this host does with the change, if it belongs to a pair.
    pub(super) turn: Option<Turn>,
}

impl HeldLock {
    fn with_turn(self, turn: Option<Turn>) -> HeldLock {
        // The lock may be from an earlier change, before which the instance worked.
        let working_before = if turn == Some(Turn::TestNextStart) { 0 } else { self.working_before };
        HeldLock { working_before, turn, ..self }
    }

    pub(super) fn is_test(self) -> bool {
        matches!(self.turn, Some(Turn::Test | Turn::TestNextStart))
    }
}

impl<'c> RolloutLock<'c> {
    pub(super) async fn new(service: &'c str, context: &'c Context) -> anyhow::Result<RolloutLock<'c>> {
        let client = context.client.recreate().with_datacenter(None);
        let host = fetch_host_name(&client).await?;
        let key = format!("{RESTART_TURN_PREFIX}{service}");
        Ok(RolloutLock {
            service,
            key,
            host,
            client,
            context,
            hindered_at: Cell::new(Instant::now()),
            ran_here: Cell::new(false),
        })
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

    /// Returns the instances whose checks report on each host's watch. Only `konsulctl unit` registers them.
    async fn watches(&self) -> anyhow::Result<Vec<Instance>> {
        let path = Path::of_object("/v1/health/service/", &settings_service(self.service));
        match self.client.get::<Vec<Instance>>(path).await {
            Err(error) if error.status() == Some(403) => Ok(Vec::new()),
            listed => Ok(listed?),
        }
    }

    /// Returns whether an earlier process of this host has not released the lock.
    pub(super) async fn is_held(&self) -> anyhow::Result<bool> {
        let stored = self.with_retry(async || self.read().await).await?;
        Ok(stored.is_some_and(|(record, _)| record.host == self.host))
    }

    /// Waits for the lock, and reports in the status of the unit why it waits. `has_files` is false before the first write, when an
    /// application that registers itself cannot have an instance yet. `is_new`: this host has not tried the change yet.
    pub(super) async fn take(&self, has_files: bool, mut is_new: bool) -> anyhow::Result<HeldLock> {
        let was_held = self.is_held().await?;
        self.hindered_at.set(Instant::now());
        let mut shown_reason = String::new();
        let mut shown_at = Instant::now();
        loop {
            match self.with_retry(async || Box::pin(self.try_take(has_files, was_held, is_new)).await).await? {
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
            is_new = false;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests the lock if nothing is in the way. The next pass of the loop checks that again, and releases the lock if an obstacle has
    /// appeared. `was_held`: an earlier change has not recovered, and this one may correct it.
    async fn try_take(&self, has_files: bool, was_held: bool, is_new: bool) -> anyhow::Result<Attempt> {
        let RolloutLock { service, key, host, client, .. } = self;
        loop {
            let held = match self.read().await? {
                Some((record, index)) if record.host == *host => {
                    Some(HeldLock { index, working_before: record.working, turn: None })
                }
                Some((RolloutRecord { host: holder, .. }, _)) => {
                    self.hindered_at.set(Instant::now());
                    let obstacle = Obstacle::Rollout(Rollout { key: key.clone(), host: holder });
                    return Ok(Attempt::Blocked(Wait::of(&obstacle, service)));
                }
                None => None,
            };
            // This runs before and after the lock is taken, because another host may have taken the reboot lock meanwhile.
            let rebooting_host = fetch_rebooting_host(client).await?;
            let listed = self.instances().await?;
            let instances: Vec<_> = listed.iter().map(facts_without_warning).collect();
            let pair = if has_files { Pair::of(host, &listed) } else { None };
            // A free lock stands for a passed test only if the watch of the active host could have taken it.
            if let Some(pair) = &pair
                && pair.is_unwatched_elsewhere(&self.watches().await?)
            {
                self.hindered_at.set(Instant::now());
            }
            let turn = pair.as_ref().map(Pair::turn);
            let held = held.map(|held| held.with_turn(turn));
            let wait = match &pair {
                _ if was_held && held.is_some() && matches!(turn, None | Some(Turn::Test)) => None,
                Some(pair) => self.wait_of_pair(pair, &instances, rebooting_host, is_new),
                None => {
                    let stop = Stop { host, is_automatic: false, rebooting_host: rebooting_host.as_deref() };
                    stop.obstacle(&instances, None).map(|obstacle| Wait::of(&obstacle, service))
                }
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

    /// Returns why this host of a pair has to wait. It needs no ready standby, because a change that fails is taken back.
    fn wait_of_pair(
        &self,
        pair: &Pair<'_>,
        instances: &[InstanceFacts<'_>],
        rebooting_host: Option<String>,
        is_new: bool,
    ) -> Option<Wait> {
        let service = self.service;
        let reboot = rebooting_host.filter(|host| instances.iter().any(|instance| instance.is_on(host)));
        let has_moved = self.ran_here.replace(pair.runs_here()) != pair.runs_here();
        if reboot.is_some() || has_moved || !(pair.runs_here() || pair.works_elsewhere()) {
            self.hindered_at.set(Instant::now());
        }
        // A host that has just booted may need the change to recover.
        if let Some(host) = reboot.filter(|host| !host.eq_ignore_ascii_case(&self.host) || pair.works_elsewhere()) {
            return Some(Wait::of(&Obstacle::Reboot(host), service));
        }
        if pair.has_turn(self.hindered_at.get().elapsed(), is_new) {
            return None;
        }
        let text = match pair.turn() {
            Turn::Test | Turn::Copy => format!("the active instance of {service} goes first"),
            Turn::TestNextStart => format!("{service} has to start on a host, which then tests it"),
        };
        Some(Wait { text, normal_duration: RECOVERY_TIME })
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
        let record = RolloutRecord { host: host.clone(), working, rejected: None };
        let request = ApiRequest::put(Path::kv(key).with_param("cas", &0)).json(&record)?;
        Ok(client.send_for_json::<bool>(&request).await.map(drop)?)
    }

    /// Waits until as many instances work on this host as before the restart, which has just ended, and have done so for a while. After
    /// [`RECOVERY_TIME`] without them, it reports the change as unapplied, and keeps waiting. Only a test ends with a verdict instead.
    pub(super) async fn wait_until_working(&self, held: HeldLock) -> anyhow::Result<Result<(), Verdict>> {
        let host_count = held.working_before.max(held.is_test().into());
        if host_count == 0 {
            return Ok(Ok(()));
        }
        if held.turn == Some(Turn::TestNextStart) && !Box::pin(self.wait_for_start(held)).await? {
            return Ok(Err(Verdict::Failed));
        }
        let baseline = Baseline { state: InstanceState::Warning, host_count, cluster_count: None };
        let restarted = Instant::now();
        let mut working_since: Option<Instant> = None;
        let mut has_noted = false;
        loop {
            let mut own = self.with_retry(async || self.instances().await).await?;
            let pair = if held.is_test() { Pair::of(&self.host, &own) } else { None };
            if let Some(verdict @ (Verdict::Failed | Verdict::Interrupted)) = pair.as_ref().map(Pair::verdict) {
                // A reboot moves the service first, which says nothing about the change.
                let rebooting_host = self.with_retry(async || Ok(fetch_rebooting_host(&self.client).await?)).await?;
                let is_rebooting = rebooting_host.is_some_and(|host| host.eq_ignore_ascii_case(&self.host));
                return Ok(Err(if is_rebooting { Verdict::Interrupted } else { verdict }));
            }
            let is_untested = pair.is_some_and(|pair| !pair.works_here());
            own.retain(|instance| instance.node.node.eq_ignore_ascii_case(&self.host));
            let facts: Vec<_> = own.iter().map(InstanceFacts::from).collect();
            if is_untested || !baseline.is_met(&self.host, &facts) {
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
                    return Ok(Ok(()));
                }
                if !has_noted {
                    has_noted = true;
                    self.context.output.note(&format!("waiting until each check of {} succeeds again", self.service));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until this host runs the service of its pair. Returns `false` if the test has to end without that.
    async fn wait_for_start(&self, held: HeldLock) -> anyhow::Result<bool> {
        let why = format!(
            "{} does not work with its previous files, so this host tests it with its next start",
            self.service
        );
        unit_status::report_waiting(&format!("the change waits: {why}"), self.context);
        // A change that has broken an instance has been reported already, and stays a problem.
        let normal_duration = if held.working_before > 0 { Duration::ZERO } else { RECOVERY_TIME };
        let written_at = Instant::now();
        let mut next_start = NextStart::default();
        loop {
            if written_at.elapsed() >= normal_duration {
                unit_status::report_unapplied(&why, self.context);
            }
            let instances = self.with_retry(async || self.instances().await).await?;
            let Some(pair) = Pair::of(&self.host, &instances) else { return Ok(false) };
            if pair.runs_here() || next_start.observe(&pair, POLL_INTERVAL) {
                return Ok(pair.runs_here());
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

    /// Records in the lock that this version of the keys has failed its test, so that a restart of the watch does not pass it on.
    pub(super) async fn reject(&self, held: HeldLock, version: u64) -> anyhow::Result<()> {
        let record = RolloutRecord { host: self.host.clone(), working: held.working_before, rejected: Some(version) };
        let request = ApiRequest::put(Path::kv(&self.key).with_param("cas", &held.index)).json(&record)?;
        self.with_retry(async || Ok(self.client.send_for_json::<bool>(&request).await.map(drop)?)).await
    }

    /// Returns the lock and the version of the keys, if this host holds it because that version has failed here.
    pub(super) async fn rejection(&self) -> anyhow::Result<Option<(HeldLock, u64)>> {
        let stored = self.with_retry(async || self.read().await).await?;
        let Some((record, index)) = stored.filter(|(record, _)| record.host == self.host) else { return Ok(None) };
        let held = HeldLock { index, working_before: record.working, turn: Some(Turn::TestNextStart) };
        Ok(record.rejected.map(|version| (held, version)))
    }

    /// Reports that a change has failed its test, and waits until the previous files, or an operator who deletes the lock, end that.
    pub(super) async fn keep_after_failed_test(&self, rejection: Rejection) -> anyhow::Result<RejectionEnd> {
        let RolloutLock { service, key, .. } = self;
        let why = match rejection {
            Rejection::Inconclusive => {
                format!(
                    "{service} has not worked with it yet, so this host tries its previous files before the next test"
                )
            }
            Rejection::Proven | Rejection::Repeated => format!(
                "{service} has failed with it, so this host has its previous files again; correct the keys, or try again with `konsulctl kv delete {key}`"
            ),
        };
        self.context.output.warn(&why);
        unit_status::report_unapplied(&why, self.context);
        let mut rollback = Rollback::new(rejection);
        while self.is_held().await? {
            let instances = self.with_retry(async || self.instances().await).await?;
            if let Some(end) = Pair::of(&self.host, &instances).and_then(|pair| rollback.observe(&pair, POLL_INTERVAL))
            {
                return Ok(end);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(RejectionEnd::Release)
    }

    /// Releases the lock, and lets another host take it first, because the test may have failed for a fault of this host.
    pub(super) async fn hand_over(&self, held: HeldLock) -> anyhow::Result<()> {
        self.release(held).await?;
        sleep(HANDOVER_TIME).await;
        Ok(())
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
