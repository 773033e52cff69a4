//! The task of a single check: it schedules the probes and reports their results.

use super::alias;
use super::catalog::{CatalogError, RowSelection};
use super::check_state::{CheckState, HostCatalog};
use super::counter::ThresholdCounter;
use super::definition::{Job, Probe, Thresholds};
use super::probe::{self, CheckResult, SystemdClient};
use crate::metrics::AgentMetrics;
use futures_util::future::BoxFuture;
use konsul_api::sync::lock;
use konsul_replication::tls::CheckTls;
use konsul_state::CheckStatus;
use rand::RngExt as _;
use rustix::process::{Resource, getrlimit};
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

/// Maximum number of concurrent programs. Checks that wait for a slot are visible in the metrics.
const CONCURRENT_SCRIPTS_MAX: usize = 64;
/// Maximum number of concurrent probes over the network, and the part (1/4) of this process's descriptors that they may use.
const SOCKETS_MAX: u64 = 4096;
const FD_LIMIT_TO_SOCKETS_RATIO: u64 = 4;
/// A probe that starts later than this counts as late in the metrics.
const LATE_PROBE_THRESHOLD: Duration = Duration::from_secs(1);
/// Pause after a probe that this host could not run.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum time between two reads of the state of a unit.
const UNIT_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Polling interval of a unit whose thresholds require several results.
const UNIT_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Each check runs its first probe within this time, also after a start: its service may have failed while the node was off.
const FIRST_PROBE_DELAY_MAX: Duration = Duration::from_secs(1);
/// After a unit of its service has started, a critical check is probed at this interval, for at most this time.
const STARTUP_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const STARTUP_TIME_MAX: Duration = Duration::from_secs(120);
/// While the host cannot run the probe, a check keeps its status for this time: the failure says nothing about the service.
const EXHAUSTION_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Minimum time between two reads of an aliased service, and of one that does not exist.
const ALIAS_READ_INTERVAL_MIN: Duration = Duration::from_millis(50);
const ABSENT_ALIAS_READ_INTERVAL: Duration = Duration::from_secs(1);

/// Resources that all checks of this host share.
#[derive(Clone)]
pub(super) struct ProbeResources {
    pub(super) host_catalog: HostCatalog,
    pub(super) metrics: AgentMetrics,
    /// The checks that this host runs for itself, by id in lower case.
    pub(super) check_states: Arc<Mutex<HashMap<String, Arc<CheckState>>>>,
    script_permits: Arc<Semaphore>,
    socket_permits: Arc<Semaphore>,
    systemd: Arc<SystemdClient>,
    tls: Arc<CheckTls>,
}

/// The task of one check.
pub(super) struct CheckRunner {
    pub(super) resources: ProbeResources,
    pub(super) state: Arc<CheckState>,
    pub(super) job: Job,
}

impl ProbeResources {
    pub(super) fn new(host_catalog: HostCatalog, metrics: AgentMetrics, tls: CheckTls) -> ProbeResources {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let socket_count = (descriptors / FD_LIMIT_TO_SOCKETS_RATIO).clamp(1, SOCKETS_MAX);
        let socket_permits = Arc::new(Semaphore::new(usize::try_from(socket_count).unwrap_or(CONCURRENT_SCRIPTS_MAX)));
        ProbeResources {
            host_catalog,
            metrics,
            check_states: Arc::default(),
            script_permits: Arc::new(Semaphore::new(CONCURRENT_SCRIPTS_MAX)),
            socket_permits,
            systemd: Arc::default(),
            tls: Arc::new(tls),
        }
    }

    /// Returns the semaphore for a probe. Network probes use little processor time, so only programs have a low limit.
    fn permits(&self, probe: &Probe) -> &Semaphore {
        if let Probe::Script { .. } = probe { &self.script_permits } else { &self.socket_permits }
    }

    /// Has the other checks of a service probed, if this result of its unit's check shows a start.
    fn detect_unit_start(&self, of_unit: &CheckState, status: CheckStatus) {
        let service_id = of_unit.service_id();
        if service_id.is_empty() || status != CheckStatus::Passing || of_unit.newest_result().status == status {
            return;
        }
        for state in lock(&self.check_states).values() {
            if state.id() != of_unit.id() && state.service_id().eq_ignore_ascii_case(service_id) {
                state.record_unit_start();
            }
        }
    }

    async fn report(&self, state: &CheckState, result: CheckResult) {
        self.metrics.count_run(result.status.api_name());
        log_failure(state.report_probe(&self.host_catalog, result).await);
    }
}

/// Logs a failed report. The task of the check writes it again later.
fn log_failure(reported: Result<(), CatalogError>) {
    if let Err(error) = reported {
        tracing::debug!(%error, "the result of a check was not written; the node tries again");
    }
}

/// Reports a fixed result for a check that is not run, and reports it again whenever a client has written another one.
pub(super) fn report_constant_result(
    host_catalog: HostCatalog,
    state: Arc<CheckState>,
    result: CheckResult,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            log_failure(state.report_result(&host_catalog, result.clone()).await);
            tokio::select! {
                () = state.wait_for_client_result() => {}
                () = state.write_loop(&host_catalog) => {}
            }
        }
    })
}

/// Runs a check until the returned future is dropped. The future is on the heap, and each type of check has its own: a host may have
/// thousands of TTL checks, which need much less memory than probes.
pub(super) fn run_check(task: CheckRunner) -> BoxFuture<'static, ()> {
    let CheckRunner { resources, state, job } = task;
    match job.probe {
        Probe::Ttl(_) => Box::pin(run_ttl_check(resources.host_catalog, state)),
        // systemd reports changes, so the unit need not be polled. Thresholds count probes, so they require polling.
        Probe::Unit { unit } if job.thresholds == Thresholds::default() => {
            Box::pin(async move { follow_unit(&resources, &state, &unit).await })
        }
        Probe::Alias { node, service_id } => Box::pin(async move {
            let node = if node.is_empty() { &*resources.host_catalog.node } else { node.as_str() };
            follow_alias(&resources, &state, node, &service_id).await;
        }),
        Probe::Http(_)
        | Probe::Tcp { .. }
        | Probe::Udp { .. }
        | Probe::Grpc { .. }
        | Probe::H2Ping { .. }
        | Probe::Unit { .. }
        | Probe::Script { .. } => Box::pin(run_interval_check(CheckRunner { resources, state, job })),
    }
}

/// Runs a check whose service is probed at an interval. Each round waits for its time, a new registration or the start of a unit, probes,
/// and reports the status if the thresholds allow it. While this host cannot run the probe, the check keeps its status for a grace
/// period.
async fn run_interval_check(task: CheckRunner) {
    let CheckRunner { resources, state, job } = &task;
    let interval = if job.interval.is_zero() { UNIT_POLL_INTERVAL } else { job.interval };
    let mut counter = ThresholdCounter::new(job.thresholds);
    // The first probes are spread out, so that they do not all run at once after a start.
    let first_delay_max = FIRST_PROBE_DELAY_MAX.min(interval);
    let mut next_probe = Instant::now() + rand::rng().random_range(Duration::ZERO..=first_delay_max);
    let mut last_result_at = Instant::now();
    let mut has_logged_hindrance = false;
    // The second interval is shortened at random, so that checks that started together spread out.
    let mut pause = rand::rng().random_range(interval / 2..=interval);
    let mut startup_end: Option<Instant> = None;
    loop {
        tokio::select! {
            () = state.wait_for_unit_start() => {
                next_probe = Instant::now();
                startup_end = Some(next_probe + STARTUP_TIME_MAX);
            }
            () = state.write_results_until(&resources.host_catalog, next_probe) => {}
            () = state.wait_for_registration() => {
                next_probe = Instant::now();
                // The failures belong to the former process, so the first result of the new one counts, as for a new check.
                if state.newest_result().status == CheckStatus::Critical {
                    counter = ThresholdCounter::new(job.thresholds);
                }
            }
        }
        let Ok(permit) = resources.permits(&job.probe).acquire().await else { return };
        if next_probe.elapsed() > LATE_PROBE_THRESHOLD {
            resources.metrics.late_check_runs.inc();
        }
        let begun = Instant::now();
        // On the heap, because a probe needs much more memory than the pause between two of them.
        let Some(outcome) = Box::pin(probe::run_probe(job, &resources.systemd, &resources.tls)).await else { return };
        drop(permit);
        next_probe = Instant::now() + pause;
        pause = interval;
        let result = match outcome {
            Ok(result) => result,
            Err(hindered) if last_result_at.elapsed() < EXHAUSTION_GRACE_PERIOD => {
                if !has_logged_hindrance {
                    tracing::warn!(check = state.id(), %hindered, "the status of a check could not be updated; the node \
                                                                  tries again");
                }
                has_logged_hindrance = true;
                resources.metrics.late_check_runs.inc();
                next_probe = next_probe.min(Instant::now() + RETRY_DELAY);
                continue;
            }
            Err(hindered) => CheckResult::critical(hindered.to_string()),
        };
        last_result_at = Instant::now();
        has_logged_hindrance = false;
        state.record_attempt(result.status, begun);
        let new_status = counter.record_result(result.status);
        let is_critical = new_status.map_or_else(|| state.is_critical(), |status| status == CheckStatus::Critical);
        startup_end = startup_end.filter(|end| is_critical && Instant::now() < *end);
        if startup_end.is_some() {
            next_probe = next_probe.min(Instant::now() + STARTUP_PROBE_INTERVAL);
        }
        if let Some(status) = new_status {
            if let Probe::Unit { .. } = job.probe {
                resources.detect_unit_start(state, status);
            }
            // Without a leader a report blocks. It must not delay the next probe; `write_results_until` writes the result later.
            let reported = resources.report(state, CheckResult { status, ..result });
            let _elapsed = tokio::time::timeout_at(next_probe, reported).await;
        }
    }
}

/// Runs a TTL check: it becomes critical when no client reports in time.
async fn run_ttl_check(host_catalog: HostCatalog, state: Arc<CheckState>) {
    loop {
        let end = state.ttl_deadline();
        let is_expired = tokio::select! {
            () = state.wait_for_client_result() => false,
            () = state.write_results_until(&host_catalog, end) => true,
        };
        if !is_expired {
            continue;
        }
        let last = state.newest_result().output;
        let output = if last.is_empty() || last.starts_with("TTL expired") {
            "TTL expired".to_owned()
        } else {
            format!("TTL expired (last output before timeout follows): {last}")
        };
        log_failure(state.report_result(&host_catalog, CheckResult::critical(output)).await);
        tokio::select! {
            () = state.wait_for_client_result() => {}
            () = state.write_loop(&host_catalog) => {}
        }
    }
}

/// Follows the state of a unit through systemd's signals. If systemd does not answer, a known unit keeps its status for a moment,
/// because upgrades restart the bus.
async fn follow_unit(resources: &ProbeResources, state: &CheckState, unit: &str) {
    let mut known_at: Option<Instant> = None;
    loop {
        let Err(error) = follow_until_disconnect(resources, state, unit, &mut known_at).await;
        let is_status_outdated = known_at.is_none_or(|known_at| known_at.elapsed() >= EXHAUSTION_GRACE_PERIOD);
        if is_status_outdated {
            let output = format!("{unit}: systemd cannot be queried: {error}");
            resources.report(state, CheckResult::critical(output)).await;
        }
        state.write_results_until(&resources.host_catalog, Instant::now() + RETRY_DELAY).await;
    }
}

/// Follows a unit until the connection to the bus fails. `known_at`: when the state was last known.
async fn follow_until_disconnect(
    resources: &ProbeResources,
    state: &CheckState,
    unit: &str,
    known_at: &mut Option<Instant>,
) -> zbus::Result<Infallible> {
    let mut watched = resources.systemd.watch(unit).await?;
    loop {
        let result = watched.status().await?;
        *known_at = Some(Instant::now());
        resources.detect_unit_start(state, result.status);
        let change_during_report = tokio::select! {
            () = resources.report(state, result) => None,
            // Without a leader the report blocks. A change in the meantime replaces it with a newer one.
            changed = watched.changed() => Some(changed),
        };
        let changed = match change_during_report {
            Some(changed) => changed,
            None => tokio::select! {
                changed = watched.changed() => changed,
                () = state.wait_for_client_result() => Ok(()),
                () = state.write_results_until(&resources.host_catalog, Instant::now() + UNIT_REFRESH_INTERVAL) => Ok(()),
            },
        };
        // Until now every change was reported, so the last result was still valid.
        *known_at = Some(Instant::now());
        changed?;
    }
}

/// Follows another service through the changes that the catalog reports for it and its host.
async fn follow_alias(resources: &ProbeResources, state: &CheckState, node: &str, service_id: &str) {
    let part = RowSelection::service_and_host_checks(service_id);
    // Changes are watched by the name of the service, which only a read reveals.
    let mut watched_name = None;
    let mut changes = resources.host_catalog.catalog.watch_health(node, None);
    loop {
        let read_at = Instant::now();
        let result = match resources.host_catalog.catalog.selected_rows(node, &part).await {
            Ok(host) => {
                let current_name = alias::service_name(&host, service_id);
                if current_name != watched_name {
                    // The host is read again after subscribing, so that no change is missed.
                    changes = resources.host_catalog.catalog.watch_health(node, current_name.as_deref());
                    watched_name = current_name;
                    continue;
                }
                alias::worst_status(&host, node, service_id, state.id())
            }
            Err(error) => CheckResult::critical(format!("read the checks of {node}: {error}")),
        };
        if result != state.newest_result() {
            resources.report(state, result).await;
        }
        let pause = if watched_name.is_none() { ABSENT_ALIAS_READ_INTERVAL } else { ALIAS_READ_INTERVAL_MIN };
        tokio::select! {
            () = async { changes.next().await; sleep_until(read_at + pause).await } => {}
            () = state.wait_for_client_result() => {}
            () = state.write_loop(&resources.host_catalog) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of the futures that a function creates.
    fn future_bytes<A, F: Future>(_function: impl Fn(A) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn a_check_that_waits_for_its_next_probe_needs_little_memory() {
        let bytes = future_bytes(run_interval_check);
        assert!(bytes <= 4096, "{bytes} bytes for each check");
    }

    #[test]
    fn a_ttl_check_needs_less_memory_than_a_probe() {
        let bytes = future_bytes(|(home, state): (HostCatalog, Arc<CheckState>)| run_ttl_check(home, state));
        assert!(bytes <= 2048, "{bytes} bytes for each check");
    }
}
