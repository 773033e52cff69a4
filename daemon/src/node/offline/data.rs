//! Inspects the data of a stopped node, and makes it the only voter of its cluster.

use super::owner::switch_to_dir_owner;
use super::safety_copy::copy_data_dir;
use super::{
    CommandResult, EXIT_DAMAGED, EXIT_FAILED, EXIT_PRECONDITION, command_failure, epoch_after, inspect_node,
    open_storage, print_result, rejoin, rename, restore, survey,
};
use crate::backup;
use crate::clock::Clock;
use crate::cluster::quorum_loss_recovery::{ExcludedMember, LastRetainedEntry, QuorumLossRecovery};
use crate::config::{Args, Config, LoadedConfig, OfflineDataCommand};
use crate::raft_types::{LogId, NodeInfo};
use crate::storage::{self, Identity, OfflineNodeSummary};
use crate::telemetry::chain;
use konsul_api::epoch::recovery_count;
use konsul_api::recover::{LogPosition, RecoverResponse, StoppedNode};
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
    LoadedConfig::load(args).map(|loaded| loaded.config().clone()).map_err(|error| (2, chain(&error)))
}

fn inspect(dir: &Path) -> CommandResult<StoppedNode> {
    // Inspecting a log creates a lock file. If the disk comes from another host, its owner may not exist here; root then continues
    // as root.
    drop(switch_to_dir_owner(dir, None));
    let left_behind = storage::recovery_exclusion_reason(dir)
        .map_err(|error| command_failure("read why the cluster continued without this node".to_owned(), &error))?;
    Ok(StoppedNode { left_behind, ..describe_stopped_node(&inspect_node(dir)?, dir) })
}

fn describe_stopped_node(left: &OfflineNodeSummary, dir: &Path) -> StoppedNode {
    let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
    let identity = left.identity.as_ref();
    StoppedNode {
        data_dir: dir.display().to_string(),
        name: identity.map(|identity| identity.name.clone()).unwrap_or_default(),
        node_id: identity.map_or(0, |identity| identity.node_id),
        cluster_id: identity
            .map(|identity| uuid::Uuid::from_bytes(identity.cluster_id).to_string())
            .unwrap_or_default(),
        epoch: identity.map_or(0, |identity| identity.epoch),
        term: left.vote.map_or(0, |vote| vote.leader_id.term),
        last: log_position(left.last),
        committed: index(left.committed),
        snapshot: index(left.snapshot_last_id),
        members: backup::archived_members(&left.membership),
        damage: left.damage.clone(),
        left_behind: None,
    }
}

fn log_position(id: Option<LogId>) -> LogPosition {
    LogPosition { term: id.map_or(0, |id| id.committed_leader_id().term), index: id.map_or(0, |id| id.index) }
}

/// Recovers the cluster. `last` is the last log entry at the time of planning: if it has changed, the node ran in between.
fn recover(config: &Config, node_id: u64, last: LogPosition) -> CommandResult<RecoverResponse> {
    let dir = &config.storage.data_dir;
    switch_to_dir_owner(dir, Some(&config.storage.state_dir))?;
    let left = inspect_node(dir)?;
    if let Some(damage) = left.damage {
        return Err((
            EXIT_DAMAGED,
            format!("the data in {} is damaged: {damage}; choose another survivor", dir.display()),
        ));
    }
    let refused = |why: String| (EXIT_PRECONDITION, format!("{why}; nothing was changed"));
    let Some(identity) = left.identity else {
        return Err(refused(format!("{} does not belong to a member of a cluster", dir.display())));
    };
    if identity.node_id != node_id || log_position(left.last) != last {
        let found = identity.node_id;
        let place = log_position(left.last);
        return Err(refused(format!(
            "the plan is for node {node_id} with its last entry at index {} of term {}, but {} contains node {found} \
             at index {} of term {}: create a new plan",
            last.index,
            last.term,
            dir.display(),
            place.index,
            place.term
        )));
    }
    let Some(info) = left.membership.nodes().find(|(id, _)| **id == node_id).map(|(_, info)| info.clone()) else {
        return Err(refused(format!(
            "node {node_id} is not one of the last members in its own data: choose another survivor"
        )));
    };
    let former = ExcludedMember::all_except(&identity.name, &backup::archived_members(&left.membership));
    let take_over = plan_quorum_loss_recovery(
        dir,
        LastRetainedEntry { ended_epoch: identity.epoch, term: last.term, index: last.index },
        former,
    )?;
    let epoch = take_over.epoch;
    let backup = copy_data_dir(dir, recovery_count(epoch))?;
    let noted = take_over.store_file(dir).and_then(|()| storage::clear_recovery_exclusion(dir));
    noted.map_err(|error| (EXIT_FAILED, format!("{}; nothing was changed", chain(&error))))?;
    let entry = force_single_voter(config, Identity { epoch, is_founder: false, ..identity.clone() }, info)
        .map_err(|why| (EXIT_FAILED, format!("{why}; a copy of the previous data is in {}", backup.display())))?;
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
    let is_interrupted = |it: &QuorumLossRecovery| {
        (it.epoch, it.last_retained_entry.term, it.last_retained_entry.index)
            == (last_retained_entry.ended_epoch, last_retained_entry.term, last_retained_entry.index)
    };
    // The file of an earlier recovery is replaced, so it need not be readable.
    if let Some(interrupted) = QuorumLossRecovery::load_file(dir).ok().flatten().filter(is_interrupted) {
        return Ok(interrupted);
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
