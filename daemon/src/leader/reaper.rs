//! The leader deregisters services that have been critical for longer than their checks allow (`DeregisterCriticalServiceAfter`).
//! Only the time counts in which the host can report: the check of a silent host may have passed meanwhile.

use super::LeaderDeps;
use super::agents::OUTAGE_SILENCE_THRESHOLD;
use crate::checks::{Job, OUTPUT_AFTER_REBOOT};
use crate::clock::Timestamp;
use crate::raft::Consistency;
use crate::telemetry::chain;
use konsul_state::{
    CatalogOp, CatalogRow, CatalogVerb, Check, CheckStatus, Index, Row, SERF_HEALTH, Service, StateError, TxnOp,
    VERSION_OF_AGENTS, View,
};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause between two searches for such services.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum of `DeregisterCriticalServiceAfter`.
const DEREGISTER_DELAY_MIN: Duration = Duration::from_secs(60);

/// Runs until `stop`, the end of the term. A new leader starts to count again.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    let mut critical = CriticalChecks::default();
    while stop.run_until_cancelled(tokio::time::sleep(SCAN_INTERVAL)).await.is_some() {
        if let Err(error) = reap_services(&deps, &mut critical).await {
            tracing::warn!(error, "the search for services that stay critical failed; the leader tries again");
        }
    }
}

/// The failures of checks, with the time at which the leader first saw each.
#[derive(Debug, Default)]
struct CriticalChecks(BTreeMap<CriticalPeriod, Timestamp>);

/// One uninterrupted period in which a check is critical. A check that has passed or was registered again between two searches has another one.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CriticalPeriod {
    node: String,
    check_id: String,
    create_index: Index,
    /// A value that changes with the status. It is only compared, because the wall clocks of leaders may differ.
    status_change_stamp: Option<u64>,
    /// The modify index of the check `serfHealth`, which shows a silence between two searches.
    serf_check_index: Option<Index>,
}

impl CriticalPeriod {
    /// Returns `None` if the host of the check is silent.
    fn from_check(
        view: &View,
        row: &Row<Check<'_>>,
        is_heard: impl Fn(&str) -> bool,
    ) -> Result<Option<CriticalPeriod>, StateError> {
        let Check { node, id, .. } = row.value;
        let health = view.check(node, SERF_HEALTH)?;
        // A silent agent stays passing for a while, especially if many are silent.
        let is_silent_agent = !is_heard(node) && view.agent_host(node)?.is_some();
        if is_silent_agent || health.as_ref().is_some_and(|health| health.value.status == CheckStatus::Critical) {
            return Ok(None);
        }
        // Earlier cluster versions do not record changes of the status, so new output starts the time again, too.
        let is_recorded = view.cluster_version()? >= VERSION_OF_AGENTS;
        let status_change_stamp =
            if is_recorded { view.status_changed_ms(&row.value)? } else { Some(row.modify_index.get()) };
        let serf_check_index = health.map(|health| health.modify_index);
        Ok(Some(CriticalPeriod {
            node: node.to_owned(),
            check_id: id.to_owned(),
            create_index: row.create_index,
            status_change_stamp,
            serf_check_index,
        }))
    }
}

/// A service to deregister, and the check that is the reason.
#[derive(Debug, PartialEq, Eq)]
struct ServiceToReap {
    node: String,
    service_id: String,
    service_name: String,
    check_id: String,
    /// The modify index of the check, which proves that it has not changed since.
    check_modify_index: u64,
}

async fn reap_services(deps: &LeaderDeps, critical: &mut CriticalChecks) -> Result<(), String> {
    let permit = deps.consensus.permit(Consistency::Leader).await.map_err(|error| chain(&error))?;
    let view = deps.consensus.view(&permit).map_err(|error| chain(&error))?;
    let now = deps.clock.now();
    let mut known = std::mem::take(critical);
    let agents = deps.agent_liveness.clone();
    let is_heard =
        move |host: &str| agents.time_since_heard(host).is_some_and(|silence| silence < OUTAGE_SILENCE_THRESHOLD);
    // Searching may block for long, because there may be very many checks.
    let looked =
        tokio::task::spawn_blocking(move || known.services_to_reap(&view, now, is_heard).map(|due| (known, due)));
    let due;
    (*critical, due) = looked.await.map_err(|error| error.to_string())?.map_err(|error| chain(&error))?;
    for due in due {
        let removed = deps.consensus.propose(&due.deregister_ops()).await.map_err(|error| chain(&error))?;
        if removed.outcome.is_ok() {
            let ServiceToReap { node, service_id, check_id, .. } = &due;
            tracing::info!(
                node,
                service = service_id,
                check = check_id,
                "a service was deregistered, because it was critical for too long"
            );
        }
    }
    Ok(())
}

impl CriticalChecks {
    /// Returns the services whose time is over, each with one of its checks. `is_heard`: whether the agent with this name is alive now.
    fn services_to_reap(
        &mut self,
        view: &View,
        now: Timestamp,
        is_heard: impl Fn(&str) -> bool,
    ) -> Result<Vec<ServiceToReap>, StateError> {
        let mut still = BTreeMap::new();
        let mut due: Vec<ServiceToReap> = Vec::new();
        for row in &view.critical_checks()? {
            let check = &row.value;
            let Some(after) = deregister_delay(check) else { continue };
            let Some(failure) = CriticalPeriod::from_check(view, row, &is_heard)? else { continue };
            let since = self.0.get(&failure).copied().unwrap_or(now);
            still.insert(failure, since);
            let is_known = due.last().is_some_and(|due| due.node == check.node && due.service_id == check.service_id);
            if now.since(since) >= after && !is_known {
                due.push(ServiceToReap {
                    node: check.node.to_owned(),
                    service_id: check.service_id.to_owned(),
                    service_name: check.service_name.to_owned(),
                    check_id: check.id.to_owned(),
                    check_modify_index: row.modify_index.get(),
                });
            }
        }
        self.0 = still;
        Ok(due)
    }
}

/// Returns how long a service may have this critical check. Returns `None` if there is no limit, or if the check has not failed.
fn deregister_delay(check: &Check<'_>) -> Option<Duration> {
    let has_failed = check.status == CheckStatus::Critical && check.output != OUTPUT_AFTER_REBOOT;
    if !has_failed || check.service_id.is_empty() || check.agent_run_spec.is_empty() {
        return None;
    }
    let after = Job::decode(check.agent_run_spec)?.deregister_after;
    (!after.is_zero()).then(|| after.max(DEREGISTER_DELAY_MIN))
}

impl ServiceToReap {
    /// Returns operations that deregister the service, unless the check has changed since it was read.
    fn deregister_ops(&self) -> Vec<TxnOp<'_>> {
        let ServiceToReap { node, service_id, service_name, check_id, check_modify_index } = self;
        let check = Check { node, id: check_id, ..Check::default() };
        let service = Service { id: service_id, name: service_name, ..Service::default() };
        let remove = |verb, row| TxnOp::Catalog(CatalogOp { verb, row });
        vec![
            remove(CatalogVerb::DeleteCas(*check_modify_index), CatalogRow::Check(check)),
            remove(CatalogVerb::Delete, CatalogRow::Service { node, service }),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::{Probe, Thresholds};
    use crate::storage::ScratchState;
    use CheckStatus::{Critical as Down, Passing};
    use konsul_state::{
        CatalogWrite, Command, CommandTimes, FormCluster, Node, Outcome, Registration, VERSION_OF_SESSIONS,
        prepend_times,
    };

    fn spec_deregistering_after(after_s: u64) -> String {
        let job = Job {
            probe: Probe::Ttl(Duration::from_secs(10)),
            interval: Duration::ZERO,
            timeout: Duration::ZERO,
            thresholds: Thresholds::default(),
            deregister_after: Duration::from_secs(after_s),
            output_bytes_max: 0,
        };
        job.encode()
    }

    /// A catalog, and a leader that searches it.
    struct TestCluster {
        scratch: ScratchState,
        index: u64,
        critical: CriticalChecks,
        _dir: tempfile::TempDir,
    }

    impl TestCluster {
        fn new(version: u32) -> TestCluster {
            let dir = tempfile::tempdir().unwrap();
            let scratch = ScratchState::create(dir.path()).unwrap();
            let mut cluster = TestCluster { scratch, index: 0, critical: CriticalChecks::default(), _dir: dir };
            cluster.apply(&Command::Form(FormCluster { cluster_id: [7; 16], version }));
            cluster
        }

        fn apply(&mut self, command: &Command<'_>) {
            self.index += 1;
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            let entry = prepend_times(CommandTimes { wall_ms: self.index, cluster_ms: self.index }, &bytes);
            let mut batch = self.scratch.store().batch().unwrap();
            let outcome = batch.apply(Index::new(self.index), &entry).unwrap();
            assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
            batch.commit().unwrap();
        }

        fn register(&mut self, check: Check<'_>) {
            let id = check.service_id;
            self.apply(&Command::Catalog(CatalogWrite::Register(Registration {
                node: Node { name: "n1", ..Node::default() },
                service: (!id.is_empty()).then(|| Service { id, name: "web", ..Service::default() }),
                checks: vec![check],
                ..Registration::default()
            })));
        }

        fn reaped_at(&mut self, second: u64) -> Vec<String> {
            let view = self.scratch.store().view().unwrap();
            let due = self
                .critical
                .services_to_reap(&view, Timestamp::from_start(Duration::from_secs(second)), |_| true)
                .unwrap();
            due.into_iter().map(|due| due.service_id).collect()
        }
    }

    fn check<'a>(id: &'a str, service_id: &'a str, status: CheckStatus, agent_run_spec: &'a str) -> Check<'a> {
        Check { id, service_id, status, agent_run_spec, ..Check::default() }
    }

    #[test]
    fn a_check_that_waits_for_its_first_result_after_a_reboot_deregisters_nothing() {
        let job = spec_deregistering_after(1);
        let limits = [OUTPUT_AFTER_REBOOT, "TTL expired"]
            .map(|output| deregister_delay(&Check { output, ..check("a", "web", Down, &job) }));
        assert_eq!(limits, [None, Some(DEREGISTER_DELAY_MIN)]);
    }

    #[test]
    fn a_service_is_deregistered_when_one_check_stays_critical_for_its_timeout() {
        let (never, short, long) =
            (spec_deregistering_after(0), spec_deregistering_after(1), spec_deregistering_after(90));
        let mut cluster = TestCluster::new(VERSION_OF_AGENTS);
        for check in [
            check("a", "web1", Down, &long),
            check("b", "web1", Down, &long),
            check("c", "web2", Down, &never),
            check("d", "web3", Down, &short),
            check("e", "", Down, &short),
            check("f", "web4", Down, ""),
            check("g", "web5", Passing, &short),
        ] {
            cluster.register(check);
        }
        assert!(cluster.reaped_at(0).is_empty());
        assert!(cluster.reaped_at(59).is_empty(), "no check may ask for less than a minute");
        cluster.register(Check { output: "another error", ..check("d", "web3", Down, &short) });
        assert_eq!(cluster.reaped_at(60), ["web3"]);
        assert_eq!(cluster.reaped_at(90), ["web1", "web3"]);
    }

    #[test]
    fn the_deregistration_timer_restarts_if_the_check_passed_between_two_scans() {
        let job = spec_deregistering_after(60);
        for version in [VERSION_OF_SESSIONS, VERSION_OF_AGENTS] {
            let mut cluster = TestCluster::new(version);
            for second in [0, 30, 60, 90] {
                cluster.register(check("a", "web", Passing, &job));
                cluster.register(check("a", "web", Down, &job));
                assert!(cluster.reaped_at(second).is_empty(), "version {version}, second {second}");
            }
            assert_eq!(cluster.reaped_at(150), ["web"], "version {version}");
        }
    }

    #[test]
    fn the_deregistration_timer_excludes_time_in_which_the_host_is_silent() {
        let job = spec_deregistering_after(60);
        let mut cluster = TestCluster::new(VERSION_OF_AGENTS);
        let host = |status| check(SERF_HEALTH, "", status, "");
        cluster.register(host(Passing));
        cluster.register(check("a", "web", Down, &job));
        assert!(cluster.reaped_at(0).is_empty());
        cluster.register(host(Down));
        assert!((1..=20).all(|round| cluster.reaped_at(round * 30).is_empty()));
        cluster.register(host(Passing));
        assert!(cluster.reaped_at(630).is_empty() && cluster.reaped_at(660).is_empty());
        cluster.register(host(Down));
        cluster.register(host(Passing));
        assert!(cluster.reaped_at(690).is_empty(), "the host was silent between two searches");
        assert_eq!(cluster.reaped_at(750), ["web"]);
    }
}
