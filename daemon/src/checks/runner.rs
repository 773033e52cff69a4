//! The task of a single check: it schedules the probes and reports their results.

use super::alias;
use super::catalog::{CatalogError, RowSelection};
use super::check_state::{CheckState, HostCatalog};
use super::counter::Counter;
use super::definition::{Job, Probe, Thresholds};
use super::probe::{self, CheckResult, Units};
use crate::metrics::AgentMetrics;
use crate::tls::CheckTls;
use futures_util::future::BoxFuture;
use rand::RngExt as _;
use rustix::process::{Resource, getrlimit};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

/// Maximum number of concurrent programs. Checks that wait for a slot are visible in the metrics.
const SCRIPTS_MAX: usize = 64;
/// Maximum number of concurrent probes over the network, and the part (1/4) of this process's descriptors that they may use.
const SOCKETS_MAX: u64 = 4096;
const SOCKETS_SHARE: u64 = 4;
/// A probe that starts later than this counts as late in the metrics.
const LATE_THRESHOLD: Duration = Duration::from_secs(1);
/// Pause after a probe that this host could not run.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum time between two reads of the state of a unit.
const UNIT_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Polling interval of a unit whose thresholds require several results.
const UNIT_INTERVAL: Duration = Duration::from_secs(10);
/// Each check runs its first probe within this time, also after a start: its service may have failed while the node was off.
const FIRST_DELAY_MAX: Duration = Duration::from_secs(1);
/// While the host cannot run the probe, a check keeps its status for this time: the failure says nothing about the service.
const UNAVAILABLE_TIME_MAX: Duration = Duration::from_secs(30);
/// Minimum time between two reads of an aliased service, and of one that does not exist.
const ALIAS_INTERVAL: Duration = Duration::from_millis(50);
const ABSENT_ALIAS_INTERVAL: Duration = Duration::from_secs(1);

/// Resources that all checks of this host share.
#[derive(Clone)]
pub(super) struct ProbeResources {
    pub(super) home: HostCatalog,
    pub(super) metrics: AgentMetrics,
    scripts: Arc<Semaphore>,
    sockets: Arc<Semaphore>,
    units: Arc<Units>,
    tls: Arc<CheckTls>,
}

/// The task of one check.
pub(super) struct Task {
    pub(super) resources: ProbeResources,
    pub(super) state: Arc<CheckState>,
    pub(super) job: Job,
}

impl ProbeResources {
    pub(super) fn new(home: HostCatalog, metrics: AgentMetrics, tls: CheckTls) -> ProbeResources {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let sockets = (descriptors / SOCKETS_SHARE).clamp(1, SOCKETS_MAX);
        let sockets = Arc::new(Semaphore::new(usize::try_from(sockets).unwrap_or(SCRIPTS_MAX)));
        ProbeResources {
            home,
            metrics,
            scripts: Arc::new(Semaphore::new(SCRIPTS_MAX)),
            sockets,
            units: Arc::default(),
            tls: Arc::new(tls),
        }
    }

    /// Returns the semaphore for a probe. Network probes use little processor time, so only programs have a low limit.
    fn permits(&self, probe: &Probe) -> &Semaphore {
        if let Probe::Script { .. } = probe { &self.scripts } else { &self.sockets }
    }

    async fn report(&self, state: &CheckState, found: CheckResult) {
        self.metrics.count_run(found.status.api_name());
        log_failure(state.report(&self.home, found).await);
    }
}

/// Logs a failed report. The task of the check writes it again later.
fn log_failure(reported: Result<(), CatalogError>) {
    if let Err(error) = reported {
        tracing::debug!(%error, "the result of a check was not written; the node tries again");
    }
}

/// Reports a fixed result, for a check that is not run.
pub(super) fn report_fixed(home: HostCatalog, state: Arc<CheckState>, found: CheckResult) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        loop {
            log_failure(state.report(&home, found.clone()).await);
            tokio::select! {
                () = state.changed_by_client() => {}
                () = state.write_loop(&home) => {}
            }
        }
    })
}

/// Runs a check until the returned future is dropped. The future is on the heap, and each type of check has its own: a host may have
/// thousands of TTL checks, which need much less memory than probes.
pub(super) fn run_check(task: Task) -> BoxFuture<'static, ()> {
    let Task { resources, state, job } = task;
    match job.probe {
        Probe::Ttl(_) => Box::pin(expire(resources.home, state)),
        // systemd reports changes, so the unit need not be polled. Thresholds count probes, so they require polling.
        Probe::Unit { unit } if job.thresholds == Thresholds::default() => {
            Box::pin(async move { follow_unit(&resources, &state, &unit).await })
        }
        Probe::Alias { node, service_id } => Box::pin(async move {
            let node = if node.is_empty() { &*resources.home.node } else { node.as_str() };
            follow_alias(&resources, &state, node, &service_id).await;
        }),
        Probe::Http(_)
        | Probe::Tcp { .. }
        | Probe::Udp { .. }
        | Probe::Grpc { .. }
        | Probe::H2Ping { .. }
        | Probe::Unit { .. }
        | Probe::Script { .. } => Box::pin(poll(Task { resources, state, job })),
    }
}

/// Runs a check whose service is probed at an interval.
async fn poll(task: Task) {
    let Task { resources, state, job } = &task;
    let interval = if job.interval.is_zero() { UNIT_INTERVAL } else { job.interval };
    let mut counter = Counter::new(job.thresholds);
    // The first probes are spread out, so that they do not all run at once after a start.
    let within = FIRST_DELAY_MAX.min(interval);
    let mut next = Instant::now() + rand::rng().random_range(Duration::ZERO..=within);
    let (mut seen, mut is_hindered) = (Instant::now(), false);
    // The second interval is shortened at random, so that checks that started together spread out.
    let mut pause = rand::rng().random_range(interval / 2..=interval);
    loop {
        state.wait_until(&resources.home, next).await;
        let Ok(place) = resources.permits(&job.probe).acquire().await else { return };
        if next.elapsed() > LATE_THRESHOLD {
            resources.metrics.late.inc();
        }
        // On the heap, because a probe needs much more memory than the pause between two of them.
        let Some(looked) = Box::pin(probe::run_probe(job, &resources.units, &resources.tls)).await else { return };
        drop(place);
        next = Instant::now() + pause;
        pause = interval;
        let found = match looked {
            Ok(found) => found,
            Err(hindered) if seen.elapsed() < UNAVAILABLE_TIME_MAX => {
                if !is_hindered {
                    tracing::warn!(check = state.id(), %hindered, "the status of a check could not be updated; the node \
                                                                  tries again");
                }
                is_hindered = true;
                resources.metrics.late.inc();
                next = next.min(Instant::now() + RETRY_DELAY);
                continue;
            }
            Err(hindered) => CheckResult::critical(hindered.to_string()),
        };
        (seen, is_hindered) = (Instant::now(), false);
        if let Some(status) = counter.status(found.status) {
            // Without a leader a report blocks. It must not delay the next probe; `wait_until` writes the result later.
            let reported = resources.report(state, CheckResult { status, ..found });
            let _elapsed = tokio::time::timeout_at(next, reported).await;
        }
    }
}

/// Runs a TTL check: it becomes critical when no client reports in time.
async fn expire(home: HostCatalog, state: Arc<CheckState>) {
    loop {
        let end = state.deadline();
        let is_expired = tokio::select! {
            () = state.changed_by_client() => false,
            () = state.wait_until(&home, end) => true,
        };
        if !is_expired {
            continue;
        }
        let last = state.newest().output;
        let output = if last.is_empty() || last.starts_with("TTL expired") {
            "TTL expired".to_owned()
        } else {
            format!("TTL expired (last output before timeout follows): {last}")
        };
        log_failure(state.report(&home, CheckResult::critical(output)).await);
        tokio::select! {
            () = state.changed_by_client() => {}
            () = state.write_loop(&home) => {}
        }
    }
}

/// Follows the state of a unit through systemd's signals. If systemd does not answer, a known unit keeps its status for a moment,
/// because upgrades restart the bus.
async fn follow_unit(resources: &ProbeResources, state: &CheckState, unit: &str) {
    let mut seen: Option<Instant> = None;
    loop {
        let Err(error) = follow_bus(resources, state, unit, &mut seen).await;
        if seen.is_none_or(|seen| seen.elapsed() >= UNAVAILABLE_TIME_MAX) {
            let output = format!("{unit}: systemd cannot be queried: {error}");
            resources.report(state, CheckResult::critical(output)).await;
        }
        state.wait_until(&resources.home, Instant::now() + RETRY_DELAY).await;
    }
}

/// Follows a unit until the connection to the bus fails. `seen`: when the state was last known.
async fn follow_bus(
    resources: &ProbeResources,
    state: &CheckState,
    unit: &str,
    seen: &mut Option<Instant>,
) -> zbus::Result<Infallible> {
    let mut watched = resources.units.watch(unit).await?;
    loop {
        let found = watched.status().await?;
        *seen = Some(Instant::now());
        let changed = tokio::select! {
            () = resources.report(state, found) => None,
            // Without a leader the report blocks. A change in the meantime replaces it with a newer one.
            changed = watched.changed() => Some(changed),
        };
        let changed = match changed {
            Some(changed) => changed,
            None => tokio::select! {
                changed = watched.changed() => changed,
                () = state.changed_by_client() => Ok(()),
                () = state.wait_until(&resources.home, Instant::now() + UNIT_REFRESH_INTERVAL) => Ok(()),
            },
        };
        // Until now every change was reported, so the last result was still valid.
        *seen = Some(Instant::now());
        changed?;
    }
}

/// Follows another service through the changes that the catalog reports for it and its host.
async fn follow_alias(resources: &ProbeResources, state: &CheckState, node: &str, service_id: &str) {
    let part = RowSelection::health(service_id);
    let mut name = None;
    let mut changes = resources.home.catalog.health_changes(node, None);
    loop {
        let looked = Instant::now();
        let found = match resources.home.catalog.selected_rows(node, &part).await {
            Ok(host) => {
                let now = alias::service_name(&host, service_id);
                if now != name {
                    // The host is read again after subscribing, so that no change is missed.
                    changes = resources.home.catalog.health_changes(node, now.as_deref());
                    name = now;
                    continue;
                }
                alias::worst_status(&host, node, service_id, state.id())
            }
            Err(error) => CheckResult::critical(format!("read the checks of {node}: {error}")),
        };
        if found != state.newest() {
            resources.report(state, found).await;
        }
        let pause = if name.is_none() { ABSENT_ALIAS_INTERVAL } else { ALIAS_INTERVAL };
        tokio::select! {
            () = async { changes.next().await; sleep_until(looked + pause).await } => {}
            () = state.changed_by_client() => {}
            () = state.write_loop(&resources.home) => {}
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
        let bytes = future_bytes(poll);
        assert!(bytes <= 4096, "{bytes} bytes for each check");
    }

    #[test]
    fn a_ttl_check_needs_less_memory_than_a_probe() {
        let bytes = future_bytes(|(home, state): (HostCatalog, Arc<CheckState>)| expire(home, state));
        assert!(bytes <= 2048, "{bytes} bytes for each check");
    }
}
