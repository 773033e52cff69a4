//! Starts the CA of a cluster that issues its own certificates.

use super::build::TransportError;
use super::{NodeError, build};
use crate::cluster::ca::SealingKeys;
use crate::cluster::identity::{ClusterCa, IdentityFiles, JoinPrerequisites, JoinPrerequisitesDeps, PeerPort};
use crate::cluster::new_node;
use crate::config::Config;
use konsul_replication::clock::Clock;
use konsul_replication::peer::Transport;
use konsul_replication::raft::Consensus;
use konsul_replication::tasks::TaskTracker;
use konsul_replication::telemetry::chain;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pause between two reads of the state, for the CA of a new cluster or for the members.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the CA of a cluster that issues its own certificates.
pub(super) fn cluster_ca(
    config: &Config,
    transport: &Transport,
    consensus: &Consensus,
    clock: Clock,
) -> Result<Option<ClusterCa>, NodeError> {
    if !config.has_own_ca() {
        return Ok(None);
    }
    let Some(tls) = transport.tls() else { return Ok(None) };
    let Some(keys) = sealing_keys(config)? else { return Ok(None) };
    Ok(Some(ClusterCa::new(consensus.clone(), tls.clone(), keys, config.cluster.certificate_life, clock)))
}

/// Reads the sealing keys. A node that has not entered its cluster by `init` or a token also starts without them.
pub(super) fn sealing_keys(config: &Config) -> Result<Option<SealingKeys>, NodeError> {
    match new_node::sealing_keys(&config.storage.data_dir, config.cluster.sealing_key_file.as_deref()) {
        Ok(keys) => Ok(Some(keys)),
        Err(source) if config.cluster.uses_init_or_join() => Err(source.into()),
        Err(error) => {
            tracing::warn!(error = chain(&error), "other nodes cannot join this one with a token");
            Ok(None)
        }
    }
}

/// Waits, on the node that formed the cluster, until the CA is in the state.
pub(super) async fn wait_for_ca(consensus: &Consensus, ca: &ClusterCa, stop: &CancellationToken) {
    // A cluster of one has no CA yet.
    if !consensus.identity().is_founder || ca.tls().own_cert().is_none() {
        return;
    }
    while !stop.is_cancelled() {
        match ca.read_record() {
            Ok(Some(_)) if !consensus.status().members.is_empty() => return,
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot read the cluster's CA"),
        }
        stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await;
    }
}

/// Returns the setup that other nodes need to join this one, if it is missing because the node formed a cluster of one on its own.
/// If the configuration says that others may join, the setup is completed now. A node gets its CA now if it has a port for HTTPS,
/// or a restored CA, without whose replacement tenants sign nothing.
pub(super) async fn deferred_join_setup(
    config: &Config,
    ca: Option<&ClusterCa>,
    port: PeerPort,
    tasks: &TaskTracker,
    stop: &CancellationToken,
) -> Result<Option<JoinPrerequisites>, NodeError> {
    let Some(ca) = ca else { return Ok(None) };
    // With a certificate but without a port for other nodes, the node has created its CA only for tenants.
    let is_joinable = ca.tls().own_cert().is_some() && matches!(port, PeerPort::Open(_));
    // Static peers get their CA together, and only for a join token: see `ClusterCa::enable_join_tokens`.
    if is_joinable || !config.cluster.peers.is_empty() {
        return Ok(None);
    }
    let parts = JoinPrerequisitesDeps {
        ca: ca.clone(),
        files: IdentityFiles::in_data_dir(&config.storage.data_dir),
        port,
        advertise: config.peer.advertise.clone(),
        address_file: build::detected_address_path(config),
    };
    let setup = JoinPrerequisites::new(parts, tasks.clone());
    let has_restored_ca = ca.consensus().identity().epoch > 0 && ca.read_record().is_ok_and(|stored| stored.is_some());
    let needs_ca = has_restored_ca || !config.http.https.listen.is_empty();
    if config.cluster.uses_init_or_join() {
        ensure_no_other_members(config, ca.consensus(), stop).await?;
        let setup = setup.clone();
        tasks.spawn(async move {
            if let Err(error) = setup.ensure_joinable().await {
                tracing::warn!(
                    error = chain(&error),
                    "other nodes cannot join yet; this is tried again for the next join token"
                );
            }
        });
    } else if needs_ca && ca.tls().presented_credentials().is_none() {
        ensure_no_other_members(config, ca.consensus(), stop).await?;
        let setup = setup.clone();
        tasks.spawn(async move {
            if let Err(error) = setup.ensure_ca().await {
                tracing::warn!(error = chain(&error), "this node has no CA of its own for HTTPS and tenants");
            }
        });
    }
    Ok(Some(setup))
}

/// Waits until the members are known, and fails if there is more than one. Such a node has lost its certificate, and cannot create another.
async fn ensure_no_other_members(
    config: &Config,
    consensus: &Consensus,
    stop: &CancellationToken,
) -> Result<(), NodeError> {
    while !stop.is_cancelled() {
        match consensus.status().members.len() {
            0 => stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await,
            1 => return Ok(()),
            _several => {
                return Err(TransportError::IdentityFileMissing { path: config.storage.data_dir.join("tls") }.into());
            }
        };
    }
    Err(NodeError::StoppedBeforeJoin)
}
