//! Inspects the data of a stopped node, and makes it the only voter of its cluster.

use super::owner::switch_to_dir_owner;
use super::safety_copy::copy_data_dir;
use super::{
    CommandError, CommandResult, EXIT_BAD_CONFIG, command_failure, epoch_after, inspect_node, open_storage,
    print_result, rejoin, rename, restore, survey,
};
use crate::backup;
use crate::cluster::quorum_loss_recovery::{ExcludedMember, LastRetainedEntry, QuorumLossRecovery};
use crate::config::{Args, Config, LoadedConfig, OfflineDataCommand};
use konsul_api::epoch::recovery_count;
use konsul_api::recover::{LogPosition, RecoverResponse, StoppedNode};
use konsul_replication::clock::Clock;
use konsul_replication::raft_types::{LogId, NodeInfo};
use konsul_replication::storage::{self, Identity, OfflineNodeSummary};
use konsul_replication::telemetry::chain;
use std::path::Path;
use std::process::ExitCode;

pub(super) fn run(work: &OfflineDataCommand, args: &Args) -> ExitCode {
    match work {
        OfflineDataCommand::Inspect { dir } => print_result(match dir {
            Some(dir) => inspect(dir),
            None => load_config(args).and_then(|config| inspect(&config.storage.data_dir)),
        }),
        OfflineDataCommand::Restore { file } => {
            print_result(load_config(args).and_then(|config| restore::restore(&config, file)))
        }
        OfflineDataCommand::Rename { name } => {
            print_result(load_config(args).and_then(|config| rename::rename(&config, name)))
        }
        OfflineDataCommand::Survey => print_result(load_config(args).and_then(survey::survey_members)),
        OfflineDataCommand::Rejoin { allow_lost_writes } => {
            print_result(load_config(args).and_then(|config| rejoin::rejoin(config, *allow_lost_writes)))
        }
        OfflineDataCommand::Recover { node_id, term, index } => {
            let last = LogPosition { term: *term, index: *index };
            print_result(load_config(args).and_then(|config| recover(&config, *node_id, last)))
        }
    }
}

fn load_config(args: &Args) -> CommandResult<Config> {
    match LoadedConfig::load(args) {
        Ok(loaded) => Ok(loaded.config().clone()),
        Err(error) => Err(CommandError { exit_code: EXIT_BAD_CONFIG, message: chain(&error) }),
    }
}

fn inspect(dir: &Path) -> CommandResult<StoppedNode> {
    // Inspecting a log creates a lock file. If the disk comes from another host, its owner may not exist here; root then continues
    // as root.
    drop(switch_to_dir_owner(dir));
    let left_behind = storage::recovery_exclusion_reason(dir)
        .map_err(|error| command_failure("read why the cluster continued without this node", &error))?;
    Ok(StoppedNode { left_behind, ..describe_stopped_node(&inspect_node(dir)?, dir) })
}

fn describe_stopped_node(node: &OfflineNodeSummary, dir: &Path) -> StoppedNode {
    let identity = node.identity.as_ref();
    StoppedNode {
        data_dir: dir.display().to_string(),
        name: identity.map(|identity| identity.name.clone()).unwrap_or_default(),
        node_id: identity.map_or(0, |identity| identity.node_id),
        cluster_id: identity
            .map(|identity| uuid::Uuid::from_bytes(identity.cluster_id).to_string())
            .unwrap_or_default(),
        epoch: identity.map_or(0, |identity| identity.epoch),
        term: node.vote.map_or(0, |vote| vote.leader_id.term),
        last: log_position(node.last),
        committed: log_position(node.committed).index,
        snapshot: log_position(node.snapshot_last_id).index,
        members: backup::archived_members(&node.membership),
        damage: node.damage.clone(),
        left_behind: None,
    }
}

fn log_position(id: Option<LogId>) -> LogPosition {
    LogPosition { term: id.map_or(0, |id| id.committed_leader_id().term), index: id.map_or(0, |id| id.index) }
}

/// Makes this node the only voter of a new epoch, after checking that its data matches the plan and saving a copy of it. `last` is the last
/// log entry at the time of planning: if it has changed, the node ran in between.
fn recover(config: &Config, node_id: u64, last: LogPosition) -> CommandResult<RecoverResponse> {
    let dir = &config.storage.data_dir;
    switch_to_dir_owner(dir)?;
    let node = inspect_node(dir)?;
    if let Some(damage) = node.damage {
        return Err(CommandError::damaged(format!(
            "the data in {} is damaged: {damage}; choose another survivor",
            dir.display()
        )));
    }
    let Some(identity) = node.identity else {
        return Err(CommandError::refused(format!("{} does not belong to a member of a cluster", dir.display())));
    };
    if identity.node_id != node_id || log_position(node.last) != last {
        let found_id = identity.node_id;
        let found_last = log_position(node.last);
        return Err(CommandError::refused(format!(
            "the plan is for node {node_id} with its last entry at index {} of term {}, but {} contains node {found_id} \
             at index {} of term {}: run the command again",
            last.index,
            last.term,
            dir.display(),
            found_last.index,
            found_last.term
        )));
    }
    let Some(info) = node.membership.nodes().find(|(id, _)| **id == node_id).map(|(_, info)| info.clone()) else {
        return Err(CommandError::refused(format!(
            "node {node_id} is not one of the last members in its own data: choose another survivor"
        )));
    };
    let excluded = ExcludedMember::all_except(&identity.name, &backup::archived_members(&node.membership));
    let recovery = plan_quorum_loss_recovery(
        dir,
        LastRetainedEntry { ended_epoch: identity.epoch, term: last.term, index: last.index },
        excluded,
    )?;
    let epoch = recovery.epoch;
    let backup = copy_data_dir(dir, recovery_count(epoch))?;
    let stored = recovery.store_file(dir).and_then(|()| storage::clear_recovery_exclusion(dir));
    stored.map_err(|error| CommandError::failed(format!("{}; nothing was changed", chain(&error))))?;
    let new_identity = Identity { epoch, is_founder: false, ..identity.clone() };
    let entry = force_single_voter(config, new_identity, info).map_err(|why| {
        CommandError::failed(format!("{why}; a copy of the previous data is in {}", backup.display()))
    })?;
    Ok(RecoverResponse {
        name: identity.name,
        node_id,
        cluster_id: uuid::Uuid::from_bytes(identity.cluster_id).to_string(),
        epoch,
        entry: log_position(Some(entry)),
        backup: backup.display().to_string(),
    })
}

/// Describes the recovery of a node whose log ends here. A recovery that was interrupted after it changed the epoch is continued, because
/// a further epoch would look newer than that of another host which has taken over meanwhile.
fn plan_quorum_loss_recovery(
    dir: &Path,
    last_retained_entry: LastRetainedEntry,
    excluded_members: Vec<ExcludedMember>,
) -> CommandResult<QuorumLossRecovery> {
    // The file of an earlier recovery is replaced, so it need not be readable.
    if let Ok(Some(earlier)) = QuorumLossRecovery::load_file(dir)
        && earlier.epoch == last_retained_entry.ended_epoch
        && earlier.last_retained_entry.term == last_retained_entry.term
        && earlier.last_retained_entry.index == last_retained_entry.index
    {
        return Ok(earlier);
    }
    Ok(QuorumLossRecovery {
        epoch: epoch_after(last_retained_entry.ended_epoch)?,
        time_ms: Clock::start().wall().as_millis(),
        last_retained_entry,
        excluded_members,
    })
}

/// Makes the node the only voter. `identity` has the new epoch.
fn force_single_voter(config: &Config, identity: Identity, info: NodeInfo) -> Result<LogId, String> {
    let mut storage = open_storage(config).map_err(|e| chain(&e))?;
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(|e| chain(&e))?;
    runtime.block_on(async {
        let epoch = identity.epoch;
        // The epoch is durable first. Otherwise a power cut could leave a node that leads alone, and that the old members do not refuse.
        storage.become_member(identity).await.map_err(|e| chain(&e))?;
        let entry = storage.make_only_voter(epoch, info).await.map_err(|e| chain(&e))?;
        storage.close().await.map_err(|e| chain(&e))?;
        Ok(entry)
    })
}
