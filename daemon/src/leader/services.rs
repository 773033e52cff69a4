//! Counts the services without a healthy instance, for an alert. Only the leader does this, so that the count exists once.

use super::LeaderDeps;
use konsul_replication::raft::{Consistency, ReadPermit};
use konsul_replication::telemetry::chain;
use konsul_state::{CatalogTable, CheckStatus, Index, StateError, View};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause between two counts. Each reads the whole catalog, if it has changed.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until `stop`, the end of the term. Only the leader has a value for the metric.
pub(super) async fn run(deps: LeaderDeps, stop: CancellationToken) {
    let mut counted_at = Index::ZERO;
    while stop.run_until_cancelled(tokio::time::sleep(COUNT_INTERVAL)).await.is_some() {
        let Ok(permit) = deps.consensus.permit(Consistency::Leader).await else {
            // Another node may lead by now.
            deps.metrics.http.catalog.failing_services.set(0);
            counted_at = Index::ZERO;
            continue;
        };
        match count_on_blocking_thread(&deps, permit, counted_at).await {
            Ok(Some((index, failing))) => {
                deps.metrics.http.catalog.failing_services.set(failing);
                counted_at = index;
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(error, "the failing services could not be counted"),
        }
    }
    deps.metrics.http.catalog.failing_services.set(0);
}

/// Counts on a blocking thread, because 50,000 checks take a tenth of a second.
async fn count_on_blocking_thread(
    deps: &LeaderDeps,
    permit: ReadPermit,
    seen: Index,
) -> Result<Option<(Index, u64)>, String> {
    let consensus = deps.consensus.clone();
    let counted = tokio::task::spawn_blocking(move || {
        let view = consensus.view(&permit).map_err(|error| chain(&error))?;
        count_failing_if_changed(&view, seen).map_err(|error| chain(&error))
    });
    counted.await.map_err(|error| chain(&error))?
}

/// Returns the index of the catalog, and the number of services without an instance that clients are sent to. Returns `None` if
/// nothing has changed since `seen`.
fn count_failing_if_changed(view: &View, seen: Index) -> Result<Option<(Index, u64)>, StateError> {
    let index = view.catalog_index(CatalogTable::Checks)?.max(view.catalog_index(CatalogTable::Services)?);
    if index == seen {
        return Ok(None);
    }
    let mut failing = 0;
    for service in view.catalog_summary()?.services {
        let mut counts = CheckStatus::ALL.into_iter().zip(service.instances_by_status);
        let has_usable_instance = counts.any(|(status, count)| status < CheckStatus::Critical && count != 0);
        if !has_usable_instance {
            failing += 1;
        }
    }
    Ok(Some((index, failing)))
}
