//! The tasks that run as long as the node: they follow the raft core, campaign, do the housekeeping, and announce the node.

mod campaign;
mod follow;
mod gauges;
mod housekeeping;
mod leader_path;
mod liveness;
mod pace;
mod peer_port;

pub(super) use gauges::Gauges;
pub(super) use liveness::CoreLiveness;

use super::announcer::Announcer;
use super::replica::Replica;
use follow::CoreObserver;
use housekeeping::Housekeeper;
use std::sync::Arc;

/// Starts the tasks. `form` means that this node is the first of a new cluster.
pub(super) fn start(replica: &Arc<Replica>, announcer: &Announcer, gauges: &Gauges, form: bool) {
    let epoch_watcher = announcer.clone();
    let announcing = announcer.clone();
    replica.tasks.spawn(async move { epoch_watcher.depart_on_outdated_epoch().await });
    let observer = CoreObserver { replica: Arc::clone(replica), proposer: gauges.proposer.clone() };
    replica.tasks.spawn(async move { observer.run().await });
    let candidate = Arc::clone(replica);
    let announcer = announcer.clone();
    replica.tasks.spawn(async move { campaign::allow_campaign_when_safe(candidate, announcer, form).await });
    let housekeeper = Housekeeper { replica: Arc::clone(replica), gauges: gauges.clone() };
    replica.tasks.spawn(async move { housekeeper.run().await });
    replica.tasks.spawn(pace::collect_progress_reports(Arc::clone(replica)));
    replica.tasks.spawn(leader_path::watch_path_to_leader(Arc::clone(replica)));
    replica.tasks.spawn(peer_port::watch_peer_port(Arc::clone(replica)));
    replica.tasks.spawn(super::snapshot::verify_periodically(Arc::clone(replica)));
    replica.tasks.spawn(async move { announcing.run().await });
}
