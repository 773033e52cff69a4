//! Deregisters the services of this host whose checks stay critical (`DeregisterCriticalServiceAfter`).
//!
//! The host does this, not the leader, because the catalog shows neither a repeated registration nor every result.

use super::catalog::RowSelection;
use super::critical_time::LeaderPeriod;
use super::{ChecksError, HostChecks};
use futures_util::future::join_all;
use konsul_replication::telemetry::chain;
use konsul_state::{CatalogWrite, Deregistration};
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Pause between two searches for such services.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Number of concurrent deregistrations, which share entries in the log of the cluster.
const CONCURRENT_WRITES: usize = 32;

/// Searches for overdue checks at intervals while the cluster has a leader, and deregisters their services in batches. A failed batch ends
/// the round. Runs until this future is dropped.
pub(super) async fn run(host_checks: &HostChecks) {
    let mut period = LeaderPeriod::beginning(Instant::now());
    loop {
        sleep(SCAN_INTERVAL).await;
        restart_timers_of_pairs(host_checks);
        if !host_checks.shared.host_catalog.catalog.has_leader() {
            continue;
        }
        period.record_leader(Instant::now());
        for check_ids in overdue_check_ids(host_checks, period).chunks(CONCURRENT_WRITES) {
            let _exclusive = host_checks.shared.registration_lock.write().await;
            let outcomes = join_all(check_ids.iter().map(|id| deregister_if_overdue(host_checks, id, period))).await;
            if let Some(error) = outcomes.into_iter().find_map(Result::err) {
                let error = chain(&error);
                tracing::warn!(error, "a service that stays critical was not deregistered; the node tries again");
                break;
            }
            period.record_leader(Instant::now());
        }
    }
}

/// An instance of a pair is never deregistered. The checks of a standby fail because its application does not run, and the holder of an
/// active one has to see them fail, to start the service again.
fn restart_timers_of_pairs(host_checks: &HostChecks) {
    let states = host_checks.check_states();
    let holders = states.values().filter(|state| state.shows_holder());
    let pairs: HashSet<&str> = holders.map(|state| state.service_id()).collect();
    for state in states.values().filter(|state| pairs.contains(state.service_id())) {
        state.restart_critical_timer();
    }
}

fn overdue_check_ids(host_checks: &HostChecks, period: LeaderPeriod) -> Vec<String> {
    let states = host_checks.check_states();
    states.iter().filter(|(_, state)| state.overdue_service(period).is_some()).map(|(id, _)| id.clone()).collect()
}

/// Deregisters the service of this check if it is still overdue. The check may have passed or been registered again since the search.
async fn deregister_if_overdue(
    host_checks: &HostChecks,
    check_id: &str,
    period: LeaderPeriod,
) -> Result<(), ChecksError> {
    let Some(state) = host_checks.check_state(check_id) else { return Ok(()) };
    let Some(service_id) = state.overdue_service(period) else { return Ok(()) };
    let node = &host_checks.shared.host_catalog.node;
    let write = CatalogWrite::Deregister(Deregistration { node, service_id, check_id: "" });
    if host_checks.write_and_refresh(&write, RowSelection::service(service_id)).await?.row_existed {
        let check = state.id();
        tracing::info!(service = service_id, check, "a service was deregistered, because it was critical for too long");
    }
    Ok(())
}
