//! Restores an archive on a host without a node. The result is a new cluster that continues from the state in the archive.
//!
//! The cluster keeps its identity and gets a new recovery epoch, so that it refuses nodes of the lost cluster if they return.
//! All files are written to a draft, so an interrupted restore leaves either nothing or the whole node.

use super::archive::{archive_failure, open};
use super::owner::switch_to_dir_owner;
use super::survey::require_lost_majority;
use super::{CommandError, CommandResult, command_failure, epoch_after, open_storage_at};
use crate::audit::{event, format_origin};
use crate::backup::{
    EphemeralKeys, Header, ReindexError, ReindexOutcome, first_index_after_jump, reindex_restored_state,
};
use crate::cluster::datacenter::ReportedDatacenter;
use crate::cluster::quorum_loss_recovery::{ExcludedMember, LastRetainedEntry, QuorumLossRecovery};
use crate::config::Config;
use crate::node::datacenter;
use konsul_api::archive::OfflineRestoreResponse;
use konsul_api::number::to_u64;
use konsul_replication::clock::Clock;
use konsul_replication::durable;
use konsul_replication::raft_types::NodeInfo;
use konsul_replication::storage::{DraftNode, Identity, OpenError};
use konsul_replication::telemetry::chain;
use konsul_state::{ANONYMOUS_ACCESSOR, AuditEvent, StateError, Store};
use std::io;
use std::path::Path;

/// The reason why the restored state was discarded.
#[derive(Debug, thiserror::Error)]
enum InstallError {
    #[error("carry the restored state forward")]
    CarryStateForward(#[from] ReindexError),
    #[error("open the storage")]
    OpenStorage(#[from] OpenError),
    #[error("write the restored state as the node's own")]
    WriteRestoredState(#[from] io::Error),
}

/// Creates a node from the archive at `path`, in a data directory that contains none. The node is built as a draft, which is published
/// only when it is complete.
pub(super) fn restore(config: &Config, path: &Path) -> CommandResult<OfflineRestoreResponse> {
    let data_dir = &config.storage.data_dir;
    require_no_node(data_dir)?;
    if config.cluster.uses_init_or_join() {
        let why = "the certificate authority of this cluster was lost with its hosts: form a new cluster with \
                   `konsulctl cluster init`, then run `konsulctl snapshot restore --allow-cluster-change`";
        return Err(CommandError::refused(why));
    }
    // Before the user is switched, because possibly only root can read the archive and the certificates.
    let mut archive = open(path)?;
    require_lost_majority(config, &archive.header)?;
    switch_to_dir_owner(data_dir)?;
    durable::create_dir_all(data_dir)
        .map_err(|error| command_failure(format!("make {}", data_dir.display()), &error))?;
    let draft = DraftNode::begin(data_dir).map_err(|error| CommandError::refused(chain(&error)))?;
    // Checked again, because an earlier restore may have been interrupted when its draft was complete.
    require_no_node(data_dir)?;
    let restored = archive.test_restore(data_dir, u64::MAX).map_err(|error| archive_failure(path, &error))?;
    let header = &archive.header;
    let tokens = count_tokens(restored.store()).map_err(|error| command_failure("count access tokens", &error))?;
    let keys = count_keys(restored.store()).map_err(|error| command_failure("count keys", &error))?;
    let name = config.node.name.clone();
    let epoch = begin_epoch(&draft.dir(), header, &name)?;
    let datacenter = adopt_datacenter(config, &draft.dir(), ReportedDatacenter(archive.datacenter.clone()))?;
    let target = format!("{keys} keys of archive {}, into an empty host", archive.info().id);
    let from = format_origin("", &name);
    let row = AuditEvent {
        time_ms: Clock::start().wall().as_millis(),
        event: event::KV_RESTORE,
        client: "offline restore",
        client_address: &from,
        target: &target,
        outcome: "ok",
    };
    let installed = install_state(config, &draft, restored.store(), header, epoch, row);
    let ReindexOutcome { node_id, last_index } =
        installed.map_err(|error| CommandError::failed(format!("{}; nothing was changed", chain(&error))))?;
    draft.publish().map_err(|error| CommandError::failed(chain(&error)))?;
    let cluster_id = uuid::Uuid::from_bytes(header.cluster_id).to_string();
    let index = last_index.get();
    Ok(OfflineRestoreResponse { archive: archive.info(), cluster_id, epoch, name, node_id, index, tokens, datacenter })
}

/// Makes the restored state that of this node, as the only voter of the new epoch.
fn install_state(
    config: &Config,
    draft: &DraftNode,
    restored: &Store,
    header: &Header,
    epoch: u32,
    audit_row: AuditEvent<'_>,
) -> Result<ReindexOutcome, InstallError> {
    let name = &config.node.name;
    let first_index = first_index_after_jump(header.last_log_id.index);
    let reindexed = reindex_restored_state(restored, first_index, name, audit_row)?;
    let info = NodeInfo {
        name: name.clone(),
        peer_address: config.peer.advertise.clone().unwrap_or_default(),
        http_url: config.http.advertise.clone(),
    };
    let node_id = reindexed.node_id;
    let identity = Identity { cluster_id: header.cluster_id, node_id, name: name.clone(), is_founder: false, epoch };
    let term = header.last_log_id.committed_leader_id().term + 1;
    let mut storage = open_storage_at(config, &draft.storage_config(config.storage()))?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    runtime.block_on(async {
        storage.bootstrap_from(restored, identity, info, (term, reindexed.last_index.get())).await?;
        storage.close().await
    })?;
    Ok(reindexed)
}

fn require_no_node(data_dir: &Path) -> CommandResult<()> {
    if !data_dir.join("raft").exists() && !data_dir.join("snap").exists() {
        return Ok(());
    }
    let dir = data_dir.display();
    Err(CommandError::precondition(format!(
        "{dir} already contains the data of a node: move it away first; nothing was changed"
    )))
}

/// Stores the name in the archive, as a joining server stores that of its cluster. Returns the name that the node will use.
fn adopt_datacenter(config: &Config, data_dir: &Path, archived: ReportedDatacenter) -> CommandResult<String> {
    datacenter::store_name_in(data_dir, &archived).map_err(|error| CommandError::failed(chain(&error)))?;
    match archived.0 {
        Some(name) if config.cluster.datacenter.is_none() => Ok(name),
        Some(_) | None => Ok(config.http.datacenter.clone()),
    }
}

/// Describes the restore as a recovery, so that the node notices if the other members still run. Returns the new epoch.
fn begin_epoch(data_dir: &Path, header: &Header, name: &str) -> CommandResult<u32> {
    let take_over = QuorumLossRecovery {
        epoch: epoch_after(header.epoch)?,
        time_ms: Clock::start().wall().as_millis(),
        last_retained_entry: LastRetainedEntry {
            ended_epoch: header.epoch,
            term: header.last_log_id.committed_leader_id().term,
            index: header.last_log_id.index,
        },
        excluded_members: ExcludedMember::all_except(name, &header.members),
    };
    take_over.store_file(data_dir).map_err(|error| CommandError::failed(chain(&error)))?;
    Ok(take_over.epoch)
}

/// Returns the number of keys to restore.
fn count_keys(store: &Store) -> Result<u64, StateError> {
    let view = store.view()?;
    Ok(view.key_count()?.saturating_sub(EphemeralKeys::find_in(&view)?.count()))
}

/// Returns the number of access tokens.
fn count_tokens(store: &Store) -> Result<u64, StateError> {
    let view = store.view()?;
    let tokens = view.acl_tokens()?.iter().filter(|row| row.value.accessor != ANONYMOUS_ACCESSOR).count();
    Ok(to_u64(tokens))
}
