//! Renames a member while it is stopped.
//!
//! Other members identify it by its node id, which its certificate contains. A member has the keys of the cluster's CA and
//! can therefore sign a certificate with the new name. When the node starts, it announces the name, and the leader records it.

use super::owner::switch_to_dir_owner;
use super::{CommandError, CommandResult, inspect_node, open_storage};
use crate::cluster::ca::{self, CA_RECORD_KEY, Ca, CaRecord, IssueTimeAndLifetime, Subject};
use crate::cluster::identity::IdentityFiles;
use crate::cluster::new_node::sealing_keys;
use crate::config::Config;
use konsul_replication::clock::Clock;
use konsul_replication::storage::{Identity, Storage};
use konsul_replication::telemetry::{self, chain};
use konsul_replication::tls::{MemberId, TlsCredentials, is_node_name};
use serde::Serialize;

/// The result of renaming a member.
#[derive(Debug, Serialize)]
pub(super) struct RenameOutcome {
    node_id: u64,
    before: String,
    name: String,
}

pub(super) fn rename(config: &Config, name: &str) -> CommandResult<RenameOutcome> {
    let dir = &config.storage.data_dir;
    if !is_node_name(name) {
        return Err(CommandError::refused(format!(
            "{name:?} is not a valid node name: 1 to 63 letters, digits, '-', '_' and '.'"
        )));
    }
    switch_to_dir_owner(dir)?;
    let node = inspect_node(dir)?;
    if let Some(damage) = node.damage {
        return Err(CommandError::damaged(format!("the data in {} is damaged: {damage}", dir.display())));
    }
    let Some(identity) = node.identity else {
        return Err(CommandError::refused(format!("{} does not belong to a member yet: set node.name", dir.display())));
    };
    if !config.cluster.peers.is_empty() || config.tls.files.is_some() {
        let why = "the name of this node is part of cluster.peers and of the certificate files on every node: join \
                   with the new name as a new member, then remove the old member";
        return Err(CommandError::refused(why));
    }
    let mut others = node.membership.nodes().filter(|(id, _)| **id != identity.node_id);
    if let Some((id, other)) = others.find(|(_, other)| other.name.eq_ignore_ascii_case(name)) {
        return Err(CommandError::refused(format!("node {id} of this cluster is called {:?}", other.name)));
    }
    let storage = open_storage(config).map_err(|error| CommandError::failed(chain(&error)))?;
    let is_agent = storage.state.store().view().and_then(|view| Ok(view.agent_host(name)?.is_some()));
    if is_agent.map_err(|error| CommandError::failed(chain(&error)))? {
        // The state is only kept after a clean stop.
        block_on(storage.close()).map_err(CommandError::failed)?;
        return Err(CommandError::refused(format!("an agent of this cluster is called {name:?}")));
    }
    let node_id = identity.node_id;
    let before = identity.name.clone();
    write_new_name(config, storage, Identity { name: name.to_owned(), ..identity }).map_err(CommandError::failed)?;
    telemetry::print_before_logging(&format!(
        "after the next start, the sessions of {before} end, and applications have to register their services again, unless \
         these are defined in files"
    ));
    Ok(RenameOutcome { node_id, before, name: name.to_owned() })
}

/// Writes the new name. If it is interrupted between its two writes, running the command again completes it.
fn write_new_name(config: &Config, mut storage: Storage, identity: Identity) -> Result<(), String> {
    let files = IdentityFiles::in_data_dir(&config.storage.data_dir);
    let credentials = match files.load().map_err(|e| chain(&e))? {
        Some(credentials) => Some(reissue_certificate(config, &storage, &identity, credentials)?),
        // This is a cluster of one without certificates.
        None => None,
    };
    block_on(storage.become_member(identity))?;
    if let Some(credentials) = credentials {
        files.store(&credentials).map_err(|e| chain(&e))?;
    }
    block_on(storage.close())
}

fn block_on<E: std::error::Error + 'static>(work: impl Future<Output = Result<(), E>>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().map_err(|e| chain(&e))?;
    runtime.block_on(work).map_err(|e| chain(&e))
}

/// Returns a certificate of this member with its new name.
fn reissue_certificate(
    config: &Config,
    storage: &Storage,
    identity: &Identity,
    before: TlsCredentials,
) -> Result<TlsCredentials, String> {
    let view = storage.state.store().view().map_err(|e| chain(&e))?;
    let Some((record, _)) = view.cluster_record(CA_RECORD_KEY.as_bytes()).map_err(|e| chain(&e))? else {
        return Err(
            "the state of this node is missing, as after a power failure: start the node with its old name, stop it, and \
             try again"
                .to_owned(),
        );
    };
    let record = CaRecord::decode(record).map_err(|e| chain(&e))?;
    let keys = sealing_keys(&config.storage.data_dir, config.cluster.sealing_key_file.as_deref());
    let keys = keys.map_err(|e| chain(&e))?;
    let Some(sealing_key) = keys.find(record.active().sealing_key_id) else {
        return Err(
            "this node has no sealing key, which is needed to issue a certificate for the new name: start it, stop \
             it after some seconds, and try again"
                .to_owned(),
        );
    };
    let cluster_id = identity.cluster_id;
    let ca = Ca::unseal(cluster_id, record.active(), sealing_key).map_err(|e| chain(&e))?;
    let (key, csr) = ca::new_csr().map_err(|e| chain(&e))?;
    let member = MemberId { cluster_id, node_id: identity.node_id };
    let validity =
        IssueTimeAndLifetime { now_ms: Clock::start().wall().as_millis(), lifetime: config.cluster.certificate_life };
    let certificate =
        ca.issue(&csr, &Subject { member, name: identity.name.clone(), extra_host_names: Vec::new() }, validity);
    let certificate = certificate.map_err(|e| chain(&e))?;
    Ok(TlsCredentials { chain: vec![certificate], key: key.into(), ..before })
}
