//! The leader registers each agent in the catalog, and reports it critical while it is silent. Only differences are written.
//!
//! If many hosts fall silent at the same time, a network or the servers are probably the cause, and not the hosts. Then no further host
//! turns critical for a while. Hosts that have announced their shutdown are exempt from both. No host turns critical while the other
//! voters cannot reach the leader, because neither can the agents and the reports about them.
//!
//! Hosts of an autoscaling group are removed after a long silence. The times of silence are in the memory of the leader, so a new leader
//! waits in full again.

use super::LeaderDeps;
use super::members::{CatalogRows, DesiredHost, HostUpdate, propose};
use crate::audit::{Event, Outcome, event, split_origin};
use crate::checks::{CatalogSubscription, subscribe_to_hosts};
use crate::cluster::liveness::AgentLiveness;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use konsul_api::catalog::SHUTDOWN_CHECK_ID;
use konsul_api::number::to_u64;
use konsul_api::text_formats::check::unreachable_since;
use konsul_api::time::{millis, rfc3339};
use konsul_replication::clock::Timestamp;
use konsul_replication::raft::{Consistency, is_leader_unreachable};
use konsul_replication::telemetry::{chain, events};
use konsul_state::{AgentHost, CatalogWrite, CheckReport, CheckStatus, RemoveAgent, SERF_HEALTH, StateError, View};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// If a round gets its permit later than this after the previous one, the process was paused or had no majority, and could not hear the hosts.
const LEADER_PAUSE_THRESHOLD: Duration = Duration::from_secs(3);
/// Maximum number of changes that are proposed at the same time.
const CONCURRENT_WRITES: usize = 256;

/// A host that is silent for this long counts as one of many.
const OUTAGE_SILENCE_THRESHOLD: Duration = Duration::from_secs(5);
/// Fewer silent hosts are not many, whatever their share.
const OUTAGE_HOSTS_MIN: usize = 3;
/// How long no further host turns critical after many fell silent.
const OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// A host of an autoscaling group that is silent for this long is removed.
const AUTOSCALED_REMOVAL_DELAY: Duration = Duration::from_secs(3_600);

/// Runs until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    let now = deps.clock.now();
    let mut rounds = deps.agent_liveness.ticker();
    let host_subscription = subscribe_to_hosts(deps.consensus.watches());
    let mut duty = AgentMonitor {
        deps,
        observed_since: now,
        last_round: now,
        outage_since: None,
        host_subscription,
        cached_hosts: None,
        last_error: None,
    };
    while stop.run_until_cancelled(duty.run_round()).await.is_some() {
        stop.run_until_cancelled(rounds.tick()).await;
    }
    duty.reset_metrics();
}

struct AgentMonitor {
    deps: LeaderDeps,
    /// The time from which silence counts: the beginning of the term, or the end of a long pause.
    observed_since: Timestamp,
    last_round: Timestamp,
    /// The time since which many hosts are silent; `None`: they are not.
    outage_since: Option<Timestamp>,
    /// A subscription to changes of all hosts.
    host_subscription: Box<dyn CatalogSubscription>,
    /// The hosts with their names, if the catalog was up to date when it was last read. It is not read again before a host changes.
    cached_hosts: Option<Vec<(String, ObservedHost)>>,
    /// The error of the last round. A repeated error is not logged again.
    last_error: Option<String>,
}

/// The times that a plan depends on.
#[derive(Debug, Clone, Copy)]
struct HealthTiming {
    now: Timestamp,
    observed_since: Timestamp,
    outage_since: Option<Timestamp>,
    critical_after: Duration,
}

/// A host as the leader sees it.
#[derive(Debug, Clone, Copy, Default)]
struct ObservedHost {
    /// The time since it was heard last; `None`: this leader has not heard it.
    silence: Option<Duration>,
    /// Whether it is critical in the catalog.
    is_critical: bool,
    /// Whether it belongs to an autoscaling group.
    is_autoscaled: bool,
    /// Whether it has announced its shutdown, which explains its silence.
    is_shutting_down: bool,
}

impl HealthTiming {
    /// Returns how long a host has been silent, as far as this leader knows.
    fn silence(&self, host: &ObservedHost) -> Duration {
        host.silence.unwrap_or(Duration::MAX).min(self.now.since(self.observed_since))
    }
}

/// The health of the hosts.
#[derive(Debug, PartialEq, Eq)]
struct HealthPlan {
    /// For each host; `None`: unchanged.
    new_statuses: Vec<Option<CheckStatus>>,
    /// For each host: whether it is removed.
    is_removed_per_host: Vec<bool>,
    /// The number of hosts that are silent and not critical yet.
    silent_count: usize,
    /// The number of hosts that are critical.
    critical_count: usize,
    outage_since: Option<Timestamp>,
}

impl HealthPlan {
    /// Returns whether the plan changes any of these hosts.
    fn changes_any_host(&self, hosts: &[ObservedHost]) -> bool {
        let is_other = |(status, host): (&Option<CheckStatus>, &ObservedHost)| {
            status.is_some_and(|status| (status == CheckStatus::Critical) != host.is_critical)
        };
        self.is_removed_per_host.contains(&true) || self.new_statuses.iter().zip(hosts).any(is_other)
    }
}

/// What a round finds in the catalog.
struct HostScan {
    plan: HealthPlan,
    due_changes: Vec<HostChange>,
    hosts: Vec<(String, ObservedHost)>,
}

/// A change that is due.
enum HostChange {
    Update {
        host: DesiredHost,
        update: HostUpdate,
        /// Whether the status changes. Then only that is written, and any other difference in the next round.
        is_status_change: bool,
    },
    /// The host with this name is removed from the cluster.
    Removal(String),
}

impl AgentMonitor {
    async fn run_round(&mut self) {
        let failed = self.update_catalog().await.err();
        if failed != self.last_error
            && let Some(error) = &failed
        {
            tracing::warn!(error, "not all agents were written to the catalog; the leader tries again");
        }
        self.last_error = failed;
    }

    /// Plans the health of all hosts and writes the differences. Reads the catalog only if the cached hosts do not show that it is current.
    async fn update_catalog(&mut self) -> Result<(), String> {
        let consensus = self.deps.consensus.clone();
        let permit = consensus.permit(Consistency::Leader).await;
        let permit = permit.inspect_err(|_| self.reset_metrics()).map_err(|error| chain(&error))?;
        let now = self.deps.clock.now();
        if now.since(self.last_round) > LEADER_PAUSE_THRESHOLD {
            self.observed_since = now;
        }
        self.last_round = now;
        let times = HealthTiming {
            now,
            observed_since: self.observed_since,
            outage_since: self.outage_since,
            critical_after: self.deps.config.critical_after,
        };
        let wall_ms = self.deps.clock.wall().as_millis();
        if let Some(plan) = self.plan_from_cache(times) {
            self.report_health(&plan);
            return Ok(());
        }
        let agents = self.deps.agent_liveness.clone();
        let view = consensus.view(&permit).map_err(|error| chain(&error))?;
        // There may be thousands of hosts.
        let scanned = tokio::task::spawn_blocking(move || scan_hosts(&view, &agents, times, wall_ms)).await;
        let HostScan { plan, due_changes, hosts } =
            scanned.map_err(|error| chain(&error))?.map_err(|error| chain(&error))?;
        self.report_health(&plan);
        self.cached_hosts = due_changes.is_empty().then_some(hosts);
        write_changes(&self.deps, due_changes).await
    }

    /// Plans from the cached hosts, without reading the catalog. Returns `None`, and leaves the cache empty, if the catalog has to be read:
    /// there is no cache, the catalog has changed, or the plan would change a host.
    fn plan_from_cache(&mut self, times: HealthTiming) -> Option<HealthPlan> {
        let has_catalog_changed = self.host_subscription.next().now_or_never().is_some();
        if has_catalog_changed {
            self.cached_hosts = None;
        }
        let hosts = self.cached_hosts.take()?;
        let agents = &self.deps.agent_liveness;
        let seen: Vec<ObservedHost> =
            hosts.iter().map(|(name, host)| ObservedHost { silence: agents.time_since_heard(name), ..*host }).collect();
        let plan = plan_health(&seen, times);
        if plan.changes_any_host(&seen) {
            return None;
        }
        self.cached_hosts = Some(hosts);
        Some(plan)
    }

    /// Leaves the metrics to the node that may lead by now.
    fn reset_metrics(&self) {
        self.deps.metrics.cluster.agents.total.set(0);
        self.deps.metrics.cluster.agents.silent.set(0);
    }

    /// Updates the metrics, and reports that many hosts fell silent.
    fn report_health(&mut self, plan: &HealthPlan) {
        let metrics = &self.deps.metrics.cluster;
        metrics.agents.total.set(to_u64(plan.new_statuses.len()));
        metrics.agents.silent.set(to_u64(plan.silent_count + plan.critical_count));
        if self.outage_since.is_none() && plan.outage_since.is_some() {
            metrics.agents.mass_outages.inc();
            tracing::warn!(
                message_id = events::AGENTS_SILENT,
                count = plan.silent_count,
                "many agents stopped responding at the same time; no further host turns critical for a minute"
            );
        }
        self.outage_since = plan.outage_since;
    }
}

/// Writes the changes. While the other voters cannot reach this leader, skips those that are due to silence, and reports that as an error.
/// Continues after an error, and returns the first one.
async fn write_changes(deps: &LeaderDeps, mut due_changes: Vec<HostChange>) -> Result<(), String> {
    let mut written = Ok(());
    if due_changes.iter().any(HostChange::is_due_to_silence) && is_leader_unreachable(&deps.consensus).await {
        due_changes.retain(|change| !change.is_due_to_silence());
        written = Err("the other voters cannot reach this leader, so silent agents may be alive".to_owned());
    }
    for batch in due_changes.chunks(CONCURRENT_WRITES) {
        let results = join_all(batch.iter().map(|change| change.write(deps))).await;
        written = results.into_iter().fold(written, Result::and);
    }
    written
}

/// Reads all hosts, and returns their health and the changes that are due. `wall_ms`: the time, in milliseconds since 1970.
fn scan_hosts(view: &View, agents: &AgentLiveness, times: HealthTiming, wall_ms: u64) -> Result<HostScan, StateError> {
    let rows = view.agent_hosts()?;
    // These lists, and those of the plan, have one element per row.
    let mut known = Vec::new();
    let mut seen = Vec::new();
    for row in &rows {
        let name = row.value.name;
        let host = CatalogRows::read(view, name)?;
        if host.check.is_none() {
            // The host has just joined, so the leader has heard it.
            agents.record_request(name);
        }
        let is_critical = host.check.as_ref().is_some_and(|check| check.status == CheckStatus::Critical);
        seen.push(ObservedHost {
            silence: agents.time_since_heard(name),
            is_critical,
            is_autoscaled: row.value.is_autoscaled,
            is_shutting_down: view.check(name, SHUTDOWN_CHECK_ID)?.is_some(),
        });
        known.push(host);
    }
    let plan = plan_health(&seen, times);
    let mut due_changes = Vec::new();
    for (at, (row, known)) in rows.iter().zip(&known).enumerate() {
        if plan.is_removed_per_host[at] {
            due_changes.push(HostChange::Removal(row.value.name.to_owned()));
            continue;
        }
        let heard_ms = wall_ms.saturating_sub(millis(times.silence(&seen[at])));
        let problem = critical_output(known, plan.new_statuses[at], heard_ms);
        let host = desired_host(&row.value, known, plan.new_statuses[at], problem);
        if let Some(update) = host.needed_update(known)? {
            let is_status_change = known.check.as_ref().is_some_and(|check| check.status != update.status);
            due_changes.push(HostChange::Update { host, update, is_status_change });
        }
    }
    let hosts = rows.iter().map(|row| row.value.name.to_owned()).zip(seen).collect();
    Ok(HostScan { plan, due_changes, hosts })
}

/// Returns the output of the check while the host is critical: when the host was heard last. The catalog keeps it, so that it is also known
/// after a change of the leader.
fn critical_output(known: &CatalogRows<'_>, status: Option<CheckStatus>, heard_ms: u64) -> String {
    match (&known.check, status) {
        (Some(check), _) if check.status == CheckStatus::Critical => check.output.to_owned(),
        (_, Some(CheckStatus::Critical)) => unreachable_since(&rfc3339(heard_ms)),
        // The host does not become critical now.
        _ => String::new(),
    }
}

/// Returns the intended rows of an agent's host. Its id derives from its key. It keeps the address that the catalog has under this id,
/// because the host registers a new one itself. Without one, it gets the address from which it joined.
fn desired_host(
    agent: &AgentHost<'_>,
    known: &CatalogRows<'_>,
    status: Option<CheckStatus>,
    critical_output: String,
) -> DesiredHost {
    let id = agent.spki_hash[..16].try_into().expect("a SHA-256 has 32 bytes");
    let uuid = uuid::Builder::from_custom_bytes(id).into_uuid().to_string();
    let registered = known.node.as_ref().filter(|node| node.id.eq_ignore_ascii_case(&uuid) && !node.address.is_empty());
    let (joined_from, _node) = split_origin(agent.join_address);
    DesiredHost {
        name: agent.name.to_owned(),
        uuid,
        address: registered.map_or(joined_from, |node| node.address).to_owned(),
        consul_service_port: None,
        status,
        critical_output,
    }
}

/// Decides the health of the hosts. A host is passing as soon as it is heard. A silent host turns critical, but during the grace period
/// of an outage of many hosts only if it is shutting down.
fn plan_health(hosts: &[ObservedHost], times: HealthTiming) -> HealthPlan {
    let is_silent = |host: &ObservedHost, limit: Duration| times.silence(host) >= limit;
    let expected = || hosts.iter().filter(|host| !host.is_critical && !host.is_shutting_down);
    let silent_count = expected().filter(|host| is_silent(host, OUTAGE_SILENCE_THRESHOLD)).count();
    let are_many_silent = silent_count >= OUTAGE_HOSTS_MIN && silent_count * 2 > expected().count();
    let is_in_grace_period = |since: Timestamp| times.now.since(since) < OUTAGE_GRACE_PERIOD;
    // The outage lasts while the last of many hosts return, so that these few do not turn critical.
    let is_recovering = silent_count > 0 && times.outage_since.is_some_and(is_in_grace_period);
    let outage_since = (are_many_silent || is_recovering).then(|| times.outage_since.unwrap_or(times.now));
    let spares_silent_hosts = outage_since.is_some_and(is_in_grace_period);
    // Hosts show only every 2.5 seconds that they are alive.
    let critical_after = times.critical_after.max(OUTAGE_SILENCE_THRESHOLD);
    let mut new_statuses = Vec::with_capacity(hosts.len());
    for host in hosts {
        let is_heard = host.silence.is_some_and(|silence| silence < critical_after);
        let may_turn_critical = !spares_silent_hosts || host.is_shutting_down;
        new_statuses.push(if is_heard {
            Some(CheckStatus::Passing)
        } else if may_turn_critical && is_silent(host, critical_after) {
            Some(CheckStatus::Critical)
        } else {
            None
        });
    }
    HealthPlan {
        new_statuses,
        is_removed_per_host: hosts
            .iter()
            .map(|host| host.is_autoscaled && is_silent(host, AUTOSCALED_REMOVAL_DELAY))
            .collect(),
        silent_count,
        critical_count: hosts.iter().filter(|host| host.is_critical).count(),
        outage_since,
    }
}

/// Removes a host of an autoscaling group. The state machine writes the row of the audit.
async fn remove_autoscaled_host(deps: &LeaderDeps, name: &str) -> Result<(), String> {
    let requested_by = "autoscaling";
    let client_address = deps.consensus.identity().name.as_str();
    let remove = RemoveAgent { name, now_ms: deps.clock.wall().as_millis(), requested_by, client_address };
    deps.consensus.propose(&remove).await.map_err(|error| chain(&error))?;
    let target = format!("agent {name}: silent for {} s", AUTOSCALED_REMOVAL_DELAY.as_secs());
    let actor = requested_by.to_owned();
    let client_address = client_address.to_owned();
    deps.audit.log_only(&Event { kind: event::AGENT_REMOVE, actor, client_address, target, outcome: Outcome::Done });
    Ok(())
}

impl HostChange {
    fn is_due_to_silence(&self) -> bool {
        match self {
            HostChange::Update { update, is_status_change, .. } => {
                *is_status_change && update.status == CheckStatus::Critical
            }
            HostChange::Removal(_) => true,
        }
    }

    async fn write(&self, deps: &LeaderDeps) -> Result<(), String> {
        let consensus = &deps.consensus;
        let (host, update, is_status_change) = match self {
            HostChange::Update { host, update, is_status_change } => (host, update, is_status_change),
            HostChange::Removal(name) => return remove_autoscaled_host(deps, name).await,
        };
        if *is_status_change {
            // A report changes nothing if the host was removed in the meantime. A registration would add it again.
            let output = host.check_row(update.status).output;
            let report = CheckReport { node: &host.name, check_id: SERF_HEALTH, status: update.status, output };
            propose(consensus, &CatalogWrite::ReportCheck(report)).await?;
        } else {
            host.propose_update(consensus, update).await?;
        }
        tracing::info!(
            agent = host.name,
            status = update.status.api_name(),
            "the host of an agent was updated in the catalog"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CheckStatus::{Critical, Passing};
    use konsul_api::text_formats::check::{UNREACHABLE_OUTPUT, last_heard};
    use konsul_state::{Check, Node};

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_start(Duration::from_secs(seconds))
    }

    /// Returns the plan of a leader whose term began at 0.
    fn health_plan_at(now: u64, outage_since: Option<u64>, hosts: &[(Option<u64>, CheckStatus)]) -> HealthPlan {
        let times = HealthTiming {
            now: at(now),
            observed_since: at(0),
            outage_since: outage_since.map(at),
            critical_after: Duration::from_secs(8),
        };
        let seen = |(silence, status): &(Option<u64>, CheckStatus)| ObservedHost {
            silence: silence.map(Duration::from_secs),
            is_critical: *status == Critical,
            ..ObservedHost::default()
        };
        plan_health(&hosts.iter().map(seen).collect::<Vec<ObservedHost>>(), times)
    }

    #[test]
    fn an_agent_is_critical_after_a_long_silence_and_passing_at_its_next_contact() {
        let table = [
            // Columns: time since the beginning of the term, silence, status before, and status afterwards.
            (100, Some(1), Passing, Some(Passing)),
            (100, Some(7), Passing, Some(Passing)),
            (100, Some(8), Passing, Some(Critical)),
            (100, Some(0), Critical, Some(Passing)),
            (100, None, Critical, Some(Critical)),
            // A new leader has not heard the host yet.
            (7, None, Passing, None),
            (7, None, Critical, None),
            (8, None, Passing, Some(Critical)),
            // This server heard the host before it became the leader. Another server may have heard it since.
            (3, Some(20), Passing, None),
        ];
        for (now, silence, before, expected) in table {
            let plan = health_plan_at(now, None, &[(silence, before)]);
            assert_eq!(plan.new_statuses, [expected], "{now} s, silent for {silence:?} s, {before:?} before");
        }
    }

    #[test]
    fn a_short_silence_limit_does_not_make_an_agent_critical_between_two_heartbeats() {
        for (silence, expected) in [(4, Passing), (5, Critical)] {
            let critical_after = Duration::from_secs(1);
            let times = HealthTiming { now: at(100), observed_since: at(0), outage_since: None, critical_after };
            let host = ObservedHost { silence: Some(Duration::from_secs(silence)), ..ObservedHost::default() };
            assert_eq!(plan_health(&[host], times).new_statuses, [Some(expected)], "silent for {silence} s");
        }
    }

    #[test]
    fn hosts_that_have_announced_their_shutdown_are_no_mass_outage() {
        let critical_after = Duration::from_secs(8);
        let times = HealthTiming { now: at(100), observed_since: at(0), outage_since: None, critical_after };
        let crashed = ObservedHost { silence: Some(critical_after), ..ObservedHost::default() };
        let off = ObservedHost { is_shutting_down: true, ..crashed };
        let plan = plan_health(&[off, off, off, crashed], times);
        assert_eq!((plan.outage_since, plan.new_statuses), (None, vec![Some(Critical); 4]));
    }

    #[test]
    fn a_mass_outage_delays_marking_hosts_critical_by_a_minute() {
        let (heard, gone, dead) = ((Some(1), Passing), (Some(9), Passing), (None, Critical));
        let table = [
            // Columns: hosts, the time since which many are silent, that time afterwards, and whether a host turns critical.
            (vec![gone, gone], None, None, true),
            (vec![gone, gone, gone], None, Some(100), false),
            (vec![gone, gone, gone, heard, heard, heard], None, None, true),
            (vec![gone, gone, gone, heard, heard], Some(41), Some(41), false),
            (vec![gone, gone, gone, heard, heard], Some(40), Some(40), true),
            // Hosts that were critical before do not count.
            (vec![gone, heard, dead, dead, dead, dead], None, None, true),
            (vec![gone, gone, gone, dead, dead, dead, dead], None, Some(100), false),
            (vec![heard, heard, heard], Some(90), None, false),
            // Most of them have returned.
            (vec![gone, heard, heard, heard], Some(90), Some(90), false),
            (vec![gone, heard, heard, heard], Some(40), None, true),
        ];
        for (hosts, before, since, turns) in table {
            let plan = health_plan_at(100, before, &hosts);
            let turned = hosts.iter().zip(&plan.new_statuses);
            let turned = turned.filter(|((_, before), status)| *before == Passing && **status == Some(Critical));
            assert_eq!((plan.outage_since, turned.count() > 0), (since.map(at), turns), "{hosts:?} {before:?}");
        }
    }

    #[test]
    fn an_autoscaled_host_is_removed_after_an_hour_of_silence_under_the_current_leader() {
        let table = [
            // Columns: the beginning of the term, the time, seconds of silence, whether the host is autoscaled, and whether it is removed.
            (0, 9_000, Some(3_600), true, true),
            (0, 9_000, None, true, true),
            (0, 9_000, Some(3_599), true, false),
            (0, 9_000, None, false, false),
            (5_401, 9_000, None, true, false),
            (5_400, 9_000, None, true, true),
        ];
        for (counts_from, now, silence, is_autoscaled, expected) in table {
            let critical_after = Duration::from_secs(8);
            let times =
                HealthTiming { now: at(now), observed_since: at(counts_from), outage_since: None, critical_after };
            let host = ObservedHost {
                silence: silence.map(Duration::from_secs),
                is_critical: true,
                is_autoscaled,
                is_shutting_down: false,
            };
            assert_eq!(plan_health(&[host], times).is_removed_per_host, [expected], "{host:?} {times:?}");
        }
    }

    #[test]
    fn a_critical_host_keeps_its_last_contact_time() {
        let problem_at = |known: &CatalogRows<'_>, heard_ms| critical_output(known, Some(Critical), heard_ms);
        let output = problem_at(&CatalogRows::default(), 1_000);
        assert_eq!(last_heard(&output), Some("1970-01-01T00:00:01.000Z"));
        let check = Check { status: Critical, output: &output, ..Check::default() };
        let known = CatalogRows { check: Some(check), ..CatalogRows::default() };
        assert_eq!(problem_at(&known, 9_000), output);
        assert_eq!(last_heard(UNREACHABLE_OUTPUT), None, "a member");
    }

    #[test]
    fn the_catalog_is_only_read_again_if_the_health_of_a_host_changes() {
        let table = [
            ((Some(1), Passing), false),
            ((Some(9), Passing), true),
            ((None, Critical), false),
            ((Some(0), Critical), true),
        ];
        for ((silence, status), expected) in table {
            let seen = ObservedHost {
                silence: silence.map(Duration::from_secs),
                is_critical: status == Critical,
                ..ObservedHost::default()
            };
            assert_eq!(health_plan_at(100, None, &[(silence, status)]).changes_any_host(&[seen]), expected, "{seen:?}");
        }
    }

    #[test]
    fn a_host_has_the_address_from_which_it_joined_until_it_registers_another_one() {
        let agent =
            AgentHost { name: "web7", spki_hash: [0xab; 32], join_address: "10.0.0.7 on n1", ..AgentHost::default() };
        let joined = desired_host(&agent, &CatalogRows::default(), None, String::new());
        let id = "abababab-abab-8bab-abab-abababababab";
        assert_eq!((joined.address.as_str(), joined.uuid.as_str()), ("10.0.0.7", id));
        let update = joined.needed_update(&CatalogRows::default()).unwrap().unwrap();
        assert_eq!(update.status, Passing, "it has just joined");
        let node = |id| Node { name: "web7", id, address: "10.0.0.8", ..Node::default() };
        for (id, expected) in [(id, "10.0.0.8"), ("", "10.0.0.7")] {
            let known = CatalogRows { node: Some(node(id)), ..CatalogRows::default() };
            assert_eq!(desired_host(&agent, &known, None, String::new()).address, expected, "{id}");
        }
    }
}
