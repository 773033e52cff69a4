//! The leader runs the checks of external hosts that ask for it. A new leader continues with the statuses in the catalog.

use super::LeaderDeps;
use crate::checks::{RunningExternalChecks, checked_hosts};
use konsul_replication::clock::leader::LeaderClock;
use konsul_replication::clock::ticks::next_tick;
use konsul_replication::telemetry::chain;
use konsul_state::{CatalogTable, HostRows, Index, StateError, View};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A scan of a very large catalog is followed by a pause of this many times its duration.
const PAUSE_TO_SCAN_TIME_RATIO: u32 = 10;

/// The hosts whose checks run, and the indexes at which their rows were read.
#[derive(Debug, Default, Clone)]
struct HostScan {
    names: Vec<String>,
    nodes_index: Index,
    checks_index: Index,
}

/// Runs until `stop`, the end of the term.
pub(super) async fn run(deps: LeaderDeps, clock: LeaderClock, stop: CancellationToken) {
    let follow = async {
        let mut scan = HostScan::default();
        let mut running = RunningExternalChecks::default();
        loop {
            let begun = Instant::now();
            if !clock.is_running() {
                // This leader is cut off, so its checks would fail although their hosts work. Dropping them stops them.
                scan = HostScan::default();
                running = RunningExternalChecks::default();
            } else if let Err(error) = follow_catalog(&deps, &mut scan, &mut running).await {
                tracing::warn!(error, "the checks of external hosts were not read; the leader tries again");
            }
            let earliest = Instant::now() + begun.elapsed() * PAUSE_TO_SCAN_TIME_RATIO;
            tokio::time::sleep_until(next_tick(POLL_INTERVAL).deadline().max(earliest)).await;
        }
    };
    stop.run_until_cancelled(follow).await;
}

/// Reads the hosts again if the catalog has changed since `scan`, and updates the running checks. After an error, `scan` is unchanged, so
/// that the next call tries again.
async fn follow_catalog(
    deps: &LeaderDeps,
    scan: &mut HostScan,
    running: &mut RunningExternalChecks,
) -> Result<(), String> {
    let view = deps.consensus.state().view().map_err(|error| chain(&error))?;
    if scan.is_current(&view).map_err(|error| chain(&error))? {
        return Ok(());
    }
    let before = scan.clone();
    let read = tokio::task::spawn_blocking(move || before.read_again(&view)).await.map_err(|error| chain(&error))?;
    let (next, hosts) = read.map_err(|error| chain(&error))?;
    deps.external_checks.sync(running, &hosts).map_err(|error| chain(&error))?;
    *scan = next;
    Ok(())
}

impl HostScan {
    fn is_current(&self, view: &View) -> Result<bool, StateError> {
        if view.catalog_index(CatalogTable::Nodes)? != self.nodes_index {
            return Ok(false);
        }
        Ok(self.names.is_empty() || view.catalog_index(CatalogTable::Checks)? == self.checks_index)
    }

    fn read_again(self, view: &View) -> Result<(HostScan, Vec<HostRows>), StateError> {
        let nodes_index = view.catalog_index(CatalogTable::Nodes)?;
        let names = if nodes_index == self.nodes_index { self.names } else { checked_hosts(view)? };
        let hosts = names.iter().map(|name| view.host_rows(name)).collect::<Result<_, _>>()?;
        Ok((HostScan { names, nodes_index, checks_index: view.catalog_index(CatalogTable::Checks)? }, hosts))
    }
}
