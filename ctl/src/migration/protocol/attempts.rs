//! The order of the steps of `switch` and of `back`.
//!
//! Consul's leader coordinates a switch, because only that server is sure to have every acknowledged write.
//!
//! | step | hosts | coordinator |
//! |---|---|---|
//! | `copying` | check that `prepare` would give the same result | copies everything once |
//! | `comparing` | send the same requests to both systems | stops at losses that were not accepted |
//! | `ending_servers` | followers report their term, and are killed | checks that all had the leader's term |
//! | `ending_clients` | clients are killed, and copy their last registrations | copies again, and checks that the index stays |
//! | `ending_leader` | the leader is killed | decides |
//!
//! - Consul gets SIGKILL, because after any other signal it may leave its cluster, which deregisters its services and
//!   releases their locks.
//! - Followers end before clients, because a leader with a majority would notice the end of a client, and release its
//!   locks.
//! - A follower with another term may have followed another leader, whose writes the coordinator lacks.
//! - A host blocks Consul durably before it kills it, so a reboot cannot give Consul its majority back.
//! - A single server has no majority to lose, so it and its clients restart on the side ports instead, the clients
//!   first.
//!
//! On the way back, Konsul keeps its majority, because it holds the record. So the relays stop the writes:
//! `starting_consul` starts Consul on its side ports and copies what differs, and `holding` cuts all connections,
//! copies again, and decides.

use super::coordinator::Coordinator;
use crate::migration::{
    consul::raft::RaftStatus,
    effect_traits::{ClusterCopier as _, ClusterEffects, PortTarget},
    record::{PROTOCOL_VERSION, Step},
};
use anyhow::{Context as _, ensure};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The time that a host may take for a step during which clients wait.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The time for hosts to become ready for a switch, also after a failed attempt.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for each host to ask both systems.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(300);
/// The time for Consul to start and elect a leader, and for the servers of Konsul to restart one after the other.
const CONSUL_START_TIMEOUT: Duration = Duration::from_secs(90);

/// Replaces Consul by Konsul. This runs on the host of Consul's leader, the only one that has every acknowledged write.
pub(super) async fn switch_to_konsul(mut coordinator: Coordinator<'_, impl ClusterEffects>) -> anyhow::Result<()> {
    let cluster = coordinator.cluster;
    let mut copier = cluster.copier_to_konsul(coordinator.state.clone(), coordinator.participants.clone()).await?;
    let reports = coordinator.wait_for_hosts(READY_TIMEOUT).await?;
    let copied_index = cluster.consul_raft_status(PortTarget::PortOwner, &coordinator.state).await?.applied_index;
    coordinator.update_state(|state| state.copied_index = copied_index).await?;
    coordinator.losses.merge(&Box::pin(copier.check_preconditions(&reports)).await?);
    let first_pass_began = Instant::now();
    coordinator.losses.merge(&Box::pin(copier.first_pass()).await?);
    let first_pass_duration = first_pass_began.elapsed();
    let reports = coordinator.run_step(Step::Comparing, COMPARISON_TIMEOUT).await?;
    coordinator.record_losses(&reports);
    coordinator.refuse_unaccepted_losses().await?;

    // Clients wait from here until the commit.
    let pause_began = Instant::now();
    freeze_consul(&mut coordinator).await?;
    let state = &coordinator.state;
    let frozen_port = if state.has_one_server { PortTarget::ConsulSidePort } else { PortTarget::PortOwner };
    let before = RaftStatus::wait_until_applied(async || cluster.consul_raft_status(frozen_port, state).await).await?;
    coordinator.losses.merge(&with_last_copy_timeout(first_pass_duration, Box::pin(copier.last_pass())).await?);
    // A single server keeps its majority, so it may expire a session. No client can see that.
    let is_unchanged = state.has_one_server
        || cluster.consul_raft_status(frozen_port, state).await?.applied_index == before.applied_index;
    ensure!(is_unchanged, "Consul has changed during the last copy; does one of its servers still run?");
    copier.finish_after_losses_accepted().await?;
    let reports = coordinator.run_step(Step::EndingLeader, STEP_TIMEOUT).await?;
    coordinator.record_losses(&reports);
    coordinator.refuse_unaccepted_losses().await?;
    coordinator.commit(Step::Switched, pause_began.elapsed()).await
}

/// Keeps Consul from accepting writes, while the server of this host can still be read. With a single server the clients end first; with
/// several, the servers do.
async fn freeze_consul(coordinator: &mut Coordinator<'_, impl ClusterEffects>) -> anyhow::Result<()> {
    let cluster = coordinator.cluster;
    let raft = cluster.consul_raft_status(PortTarget::PortOwner, &coordinator.state).await?;
    ensure!(raft.is_leader, "Consul has elected another leader meanwhile; repeat the command");
    if coordinator.state.has_one_server {
        let reports = coordinator.run_step(Step::EndingClients, STEP_TIMEOUT).await?;
        // In the next step, a client with an older version would give Consul its ports back.
        ensure!(reports.values().all(|report| report.version >= PROTOCOL_VERSION), "a host has an older Konsul");
        return coordinator.run_step(Step::EndingServers, STEP_TIMEOUT).await.map(drop);
    }
    let reports = coordinator.run_step(Step::EndingServers, STEP_TIMEOUT).await?;
    // A follower with another term may have followed another leader, whose writes this server lacks.
    let mut followers = reports.iter().filter(|(name, report)| report.is_server && *name != cluster.own_name());
    let is_same_term = followers.all(|(_, report)| report.term == Some(raft.term));
    ensure!(is_same_term, "Consul has begun an election meanwhile; repeat the command");
    coordinator.run_step(Step::EndingClients, STEP_TIMEOUT).await.map(drop)
}

/// Gives the clients back to Consul. Both systems run on side ports meanwhile, and the relays decide which one gets requests.
pub(super) async fn switch_back_to_consul(mut coordinator: Coordinator<'_, impl ClusterEffects>) -> anyhow::Result<()> {
    let cluster = coordinator.cluster;
    let mut copier = cluster.copier_to_consul(coordinator.state.clone(), coordinator.participants.clone()).await?;
    coordinator.wait_for_servers(CONSUL_START_TIMEOUT).await?;
    Box::pin(copier.admit_agents()).await?;
    let reports = coordinator.wait_for_hosts(CONSUL_START_TIMEOUT).await?;
    coordinator.record_losses(&reports);
    coordinator.losses.merge(&Box::pin(copier.check_preconditions(&reports)).await?);
    let first_pass_began = Instant::now();
    coordinator.losses.merge(&Box::pin(copier.first_pass()).await?);
    let first_pass_duration = first_pass_began.elapsed();
    coordinator.refuse_unaccepted_losses().await?;

    // Clients wait from here until the commit.
    let pause_began = Instant::now();
    let reports = coordinator.run_step(Step::Holding, STEP_TIMEOUT).await?;
    coordinator.record_losses(&reports);
    let last_pass = async {
        coordinator.losses.merge(&copier.last_pass().await?);
        coordinator.refuse_unaccepted_losses().await?;
        copier.finish_after_losses_accepted().await
    };
    with_last_copy_timeout(first_pass_duration, Box::pin(last_pass)).await?;
    coordinator.commit(Step::Prepared, pause_began.elapsed()).await
}

/// Limits the time of the last copy, during which clients wait.
async fn with_last_copy_timeout<T>(
    first_pass: Duration,
    last_pass: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let limit = 2 * (STEP_TIMEOUT + first_pass);
    timeout(limit, last_pass).await.with_context(|| format!("the last copy took more than {limit:?}"))?
}
