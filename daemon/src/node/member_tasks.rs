//! Background tasks of a member.

use super::build;
use super::member_address::MemberAddressUpdater;
use super::member_file::MemberFileWriter;
use crate::backup;
use crate::cluster::discovery::Discovery;
use crate::cluster::leader_search;
use crate::config::Config;
use crate::leader::{self, LeaderDeps};
use crate::problems::record_two_voters;
use konsul_replication::raft::Consensus;
use konsul_replication::tasks::TaskTracker;
use tokio_util::sync::CancellationToken;

/// Starts all background tasks, which run until `stop`.
pub(super) fn spawn_all(duties: LeaderDeps, config: &Config, tasks: &TaskTracker, stop: &CancellationToken) {
    let consensus = duties.consensus.clone();
    let metrics = duties.metrics.clone();
    let clock = duties.clock;
    tasks.spawn(duties.agent_liveness.clone().run(consensus.clone(), stop.clone()));
    let data_dir = config.storage.data_dir.clone();
    let writer = MemberFileWriter { consensus: consensus.clone(), ca: duties.ca.clone(), data_dir };
    tasks.spawn(writer.run(stop.clone()));
    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(record_two_voters(consensus.clone(), clock))));
    tasks.spawn(leader::run(duties, stop.clone()));
    spawn_address_updater(&consensus, config, tasks, stop);
    tasks.spawn(backup::update_metrics(consensus.clone(), metrics.backup.clone(), stop.clone()));
    let watch_log = backup::watch_archived_log(consensus.clone(), metrics.backup.clone(), clock);
    tasks.spawn(stop.clone().run_until_cancelled_owned(Box::pin(watch_log)));
    if !config.discovery.is_off()
        && let Some(listen) = config.peer.listen
    {
        let discovery = Discovery::new(&config.discovery, clock, metrics.discovery.clone());
        tasks.spawn(leader_search::run(consensus, discovery, listen, stop.clone()));
    }
}

/// Follows the addresses of this host, if this node has determined its own and listens on all of them.
fn spawn_address_updater(consensus: &Consensus, config: &Config, tasks: &TaskTracker, stop: &CancellationToken) {
    let Some(listen) = config.peer.listen else { return };
    if !listen.ip().is_unspecified() || config.peer.advertise.is_some() {
        return;
    }
    let Some(current) = build::load_detected_address(config).and_then(|address| address.parse().ok()) else { return };
    let address_file = build::detected_address_path(config);
    let updater = MemberAddressUpdater { consensus: consensus.clone(), listen, address_file, current };
    tasks.spawn(stop.clone().run_until_cancelled_owned(updater.announce_changes()));
}
