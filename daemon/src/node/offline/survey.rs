//! Asks the other members before a recovery or a restore on an empty host, in the name of this node, whether it runs or not.

use super::owner::switch_to_dir_owner;
use super::{CommandError, CommandResult, command_failure, network_runtime, safety_copy};
use crate::backup::Header;
use crate::cluster::identity::IdentityFiles;
use crate::cluster::new_node::sealing_keys;
use crate::cluster::quorum_loss_recovery::{ExcludedMember, QuorumLossRecovery};
use crate::config::Config;
use crate::metrics::PeerMetrics;
use crate::node::build::{self, TransportError};
use crate::node::member_probe::probe;
use futures_util::future::join_all;
use konsul_api::archive::ArchivedMember;
use konsul_api::number::majority;
use konsul_api::recover::{PreRecoverySurvey, SurveyReply, SurveyedMember};
use konsul_replication::peer::{LocalIdentity, Pool, Transport};
use konsul_replication::storage::{self, Identity};
use konsul_replication::telemetry::chain;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The places of a sealing key that systemd passes to the service, but not to this process.
const SEALING_CREDENTIAL_PATHS: [&str; 3] = [
    "/etc/credstore/sealing-key",
    "/etc/credstore.encrypted/sealing-key",
    "/run/credentials/konsul.service/sealing-key",
];

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads the members from standard input, asks each other one whether it runs, and reports what this node lacks for a recovery.
pub(super) fn survey_members(config: Config) -> CommandResult<PreRecoverySurvey> {
    let members: Vec<ArchivedMember> = serde_json::from_reader(io::stdin())
        .map_err(|error| CommandError::failed(format!("read the members: {error}")))?;
    let dir = config.storage.data_dir.clone();
    let has_cluster_cert =
        config.cluster.peers.is_empty() && matches!(IdentityFiles::in_data_dir(&dir).load(), Ok(Some(_)));
    let config = if has_cluster_cert { config.for_joined_node() } else { config };
    let runtime = network_runtime()?;
    let _entered = runtime.enter();
    // Possibly only root can read these files. An error of the transport counts only if there are members to ask.
    let transport = build::peer_transport(&config, true).and_then(|transport| require_certificate(transport, &dir));
    let lacks_sealing_key = has_cluster_cert && !has_sealing_key(&config)?;
    drop(switch_to_dir_owner(&dir));
    let Some(Identity { cluster_id, node_id, name, epoch, .. }) = storage::member_identity(&dir) else {
        let dir = dir.display();
        let why = format!("{dir} does not belong to a member of a cluster; nothing was changed. Run this on a server");
        return Err(CommandError::precondition(why));
    };
    // After a recovery that has not been started yet, the excluded members are asked, in the old epoch: the new one would stop them.
    let (members, asking_epoch) = match recovery_awaiting_start(&dir, &members, epoch) {
        Some(QuorumLossRecovery { last_retained_entry, excluded_members, .. }) => {
            (excluded_members.into_iter().map(as_member).collect(), last_retained_entry.ended_epoch)
        }
        None => (members, epoch),
    };
    let local = LocalIdentity { cluster_id: Some(cluster_id), node_id, name, epoch: asking_epoch };
    let others = members.into_iter().filter(|member| member.id != node_id).collect();
    let pool = transport.map(|transport| Pool::new(transport, local, PeerMetrics::default(), runtime.handle()));
    let surveyed = runtime.block_on(ask(others, pool))?;
    let cluster_id = uuid::Uuid::from_bytes(cluster_id).to_string();
    let missing_bytes =
        safety_copy::missing_disk_bytes(&dir).map_err(|error| command_failure("measure the log", &error))?;
    let data_dir = dir.display().to_string();
    Ok(PreRecoverySurvey { data_dir, cluster_id, node_id, epoch, lacks_sealing_key, missing_bytes, members: surveyed })
}

/// Refuses a restore in the place of a member while a majority of the other voters runs. They would connect to the restored node, learn its
/// newer epoch, and stop for good. They never connect to a host with another name and address.
pub(super) fn require_lost_majority(config: &Config, archive: &Header) -> CommandResult<()> {
    let name = config.node.name.clone();
    let own_address = config.peer.advertise.as_ref();
    let replaced = archive.members.iter().find(|member| member.name == name || own_address == Some(&member.rpc));
    let Some(node_id) = replaced.map(|member| member.id) else { return Ok(()) };
    let voters: Vec<&ArchivedMember> = archive.members.iter().filter(|member| member.voter).collect();
    let runtime = network_runtime()?;
    let _entered = runtime.enter();
    let local = LocalIdentity { cluster_id: Some(archive.cluster_id), node_id, name, epoch: archive.epoch };
    let transport = build::peer_transport(config, true)
        .and_then(|transport| require_certificate(transport, &config.storage.data_dir));
    let pool = transport.ok().map(|transport| Pool::new(transport, local, PeerMetrics::default(), runtime.handle()));
    let others =
        voters.iter().filter(|member| member.id != node_id).map(|member| name_if_running(member, pool.as_ref()));
    let running: Vec<String> = runtime.block_on(join_all(others)).into_iter().flatten().collect();
    if running.len() < majority(voters.len()) {
        return Ok(());
    }
    let why = format!(
        "a majority of the voters still runs, and this restore would stop {} for good; nothing was changed. To replace this \
         server, start it with an empty data directory. To go back to the backup, restore it without --empty-host, or stop \
         those nodes and their sockets first",
        running.join(", ")
    );
    Err(CommandError::precondition(why))
}

/// `pool`: `None` if this host has no certificate for a handshake.
async fn name_if_running(member: &ArchivedMember, pool: Option<&Pool>) -> Option<String> {
    let is_running = match pool {
        Some(pool) => !matches!(probe(pool, &member.rpc).await, SurveyReply::Silent(_) | SurveyReply::Unreachable(_)),
        // This host may get its certificates only after the restore. Until then, an open port counts as a member.
        None => konsul_net::connect(&member.rpc, CONNECT_TIMEOUT).await.is_ok(),
    };
    is_running.then(|| member.name.clone())
}

/// Without a certificate, each handshake would fail before it reaches the member.
fn require_certificate(transport: Transport, data_dir: &Path) -> Result<Transport, TransportError> {
    if transport.tls().is_some_and(|tls| tls.presented_credentials().is_none()) {
        return Err(TransportError::IdentityFileMissing { path: data_dir.join("tls") });
    }
    Ok(transport)
}

/// Probes all members at once. Fails if there are members but no `pool`, because they may be running although this node cannot ask them.
async fn ask(members: Vec<ArchivedMember>, pool: Result<Pool, TransportError>) -> CommandResult<Vec<SurveyedMember>> {
    if members.is_empty() {
        return Ok(Vec::new());
    }
    let pool = &pool.map_err(|error| {
        let why = format!(
            "the other members cannot be asked, so they may still run; nothing was changed. Correct the certificates of \
             this node first: {}",
            chain(&error)
        );
        CommandError::precondition(why)
    })?;
    let replies = members.into_iter().map(|member| async move {
        SurveyedMember { reply: probe(pool, &member.rpc).await, name: member.name, voter: member.voter }
    });
    Ok(join_all(replies).await)
}

/// Returns the take-over that has made this node the only member, unless the node has run since.
fn recovery_awaiting_start(dir: &Path, members: &[ArchivedMember], epoch: u32) -> Option<QuorumLossRecovery> {
    let recovery = QuorumLossRecovery::load_file(dir).ok()??;
    if recovery.epoch != epoch || members.len() != 1 {
        return None;
    }
    // This fails while the node runs.
    let last_log_id = storage::inspect_node(dir).ok()?.last?;
    let ends_with_recovery = last_log_id.index == recovery.last_retained_entry.index + 1;
    ends_with_recovery.then_some(recovery)
}

fn as_member(ExcludedMember { name, peer_address, .. }: ExcludedMember) -> ArchivedMember {
    ArchivedMember { id: 0, name, rpc: peer_address, voter: false }
}

/// Returns whether this host has a sealing key: as a systemd credential, in the configured file, or else in the data directory.
fn has_sealing_key(config: &Config) -> CommandResult<bool> {
    let file = config.cluster.sealing_key_file.as_deref();
    // The credentials of a service exist only while it runs, so a configured one is assumed to exist.
    let is_credential = file.is_some_and(|file| file.starts_with("/run/credentials"));
    if is_credential || SEALING_CREDENTIAL_PATHS.iter().any(|path| Path::new(path).exists()) {
        return Ok(true);
    }
    if let Some(file) = file {
        return Ok(file.exists());
    }
    let keys = sealing_keys(&config.storage.data_dir, None);
    let keys = keys.map_err(|error| command_failure("look for the sealing key", &error))?;
    Ok(keys.newest().is_some())
}
