//! The protocol of the migration, without any I/O of its own. daemon/docs/internals/migration.md has its promises.
//!
//! The `reconciler` brings each host into the state that the current step demands. One server coordinates: it copies
//! the data, and writes the next step when all hosts have reported. The `supervisor` of each server ends an attempt
//! whose coordinator has been silent for 15 s. Only the steps `prepared` and `switched` last.
//!
//! A new effect needs a variant in `effect_traits`, an implementation in `host`, and a meaning in the model of
//! `simulation`. The model knows nothing of Consul's own behaviour, of the copied data, or of `finish`.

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
