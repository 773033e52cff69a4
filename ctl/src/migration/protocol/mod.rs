//! The protocol of the move, without any I/O of its own. daemon/docs/internals/migration.md explains it.

mod attempts;
mod coordinator;
mod preparation;
mod reconciler;
#[cfg(test)]
mod simulation;
mod supervisor;
mod units;

pub(crate) use preparation::prepare;

use super::{
    effect_traits::{ClusterEffects, HostEffects},
    record::HostReport,
};
use std::convert::Infallible;

/// Runs on each prepared host. `report` has the facts that do not depend on the step.
pub(crate) async fn run_host(
    host: impl HostEffects,
    cluster: &impl ClusterEffects,
    report: HostReport,
) -> anyhow::Result<Infallible> {
    let is_server = report.is_server;
    tokio::select! {
        biased;
        failed = Box::pin(reconciler::run(host, cluster, report)) => failed,
        never = Box::pin(supervisor::run(cluster)), if is_server => match never {},
    }
}
