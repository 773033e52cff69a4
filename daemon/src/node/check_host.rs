//! Checks what a start needs of its host, apart from files: directories, address space and addresses. Only a start check can know that,
//! because it has the user, the limits and the sandbox of the service.

use super::NodeError;
use super::data_dir::ensure_own_data_dir;
use crate::cluster::agent_entry::AgentIdentity;
use crate::config::{Config, Problem};
use konsul_replication::telemetry::chain;
use rustix::fs::{Access, access};
use rustix::process::{Resource, getrlimit};
use std::env;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

/// Lists the directories that systemd creates for a real start and gives to the user of the service. Only a copy of the unit has it.
const UNIT_DIRECTORIES_VARIABLE: &str = "KONSULD_UNIT_DIRECTORIES";
/// Lists the addresses on which the running node listens. It is empty if systemd will open all addresses again.
const OPEN_ADDRESSES_VARIABLE: &str = "KONSULD_OPEN_ADDRESSES";

pub(super) fn host_mistakes(config: &Config) -> Vec<Problem> {
    let storage = &config.storage;
    let is_server = AgentIdentity::load(&storage.data_dir).is_ok_and(|agent| agent.is_none());
    let mut storage_mistakes = Vec::new();
    storage_mistakes.extend(unusable_data_dir(&storage.data_dir));
    if is_server {
        storage_mistakes.extend(unmappable(storage.map_bytes));
    }
    let storage_mistakes = storage_mistakes.into_iter().map(|text| Problem::in_section("storage", text));
    storage_mistakes.chain(unbindable_addresses(config, is_server)).collect()
}

/// Returns whether the path is in a directory that systemd provides to a real start.
pub(super) fn is_in_unit_directory(path: &Path) -> bool {
    let directories = env::var_os(UNIT_DIRECTORIES_VARIABLE).unwrap_or_default();
    env::split_paths(&directories).any(|dir| dir.is_absolute() && path.starts_with(dir))
}

/// A start creates a missing directory, so the nearest one that exists has to be writable.
fn unusable_data_dir(dir: &Path) -> Option<String> {
    let dir = std::path::absolute(dir).ok().filter(|dir| !is_in_unit_directory(dir))?;
    if let Err(error) = ensure_own_data_dir(&dir) {
        return Some(error.to_string());
    }
    let existing = dir.ancestors().find(|path| path.exists())?;
    let error = access(existing, Access::WRITE_OK | Access::EXEC_OK).err()?;
    Some(format!(
        "storage.data_dir is {}, but the service cannot write to {}: {error}",
        dir.display(),
        existing.display()
    ))
}

fn unmappable(map_bytes: u64) -> Option<String> {
    let limit = getrlimit(Resource::As).current.filter(|limit| *limit <= map_bytes)?;
    Some(format!("storage.map_size exceeds the limit of the address space, {} MiB; remove `LimitAS=`", limit >> 20))
}

/// Returns a mistake for each newly configured address on which a restarted node could not listen.
fn unbindable_addresses(config: &Config, is_server: bool) -> Vec<Problem> {
    let open = env::var(OPEN_ADDRESSES_VARIABLE).unwrap_or_default();
    let open: Vec<SocketAddr> = open.split(',').filter_map(|address| address.parse().ok()).collect();
    if open.is_empty() {
        return Vec::new();
    }
    let is_in_unit = env::var_os(UNIT_DIRECTORIES_VARIABLE).is_some();
    let mut mistakes = Vec::new();
    for address in required_addresses(config, is_server) {
        if open.contains(&address) {
            continue;
        }
        let Err(source) = TcpListener::bind(address) else { continue };
        let is_mistake = match source.kind() {
            // The running node may itself hold the port, with another IP address.
            ErrorKind::AddrInUse => open.iter().all(|own| own.port() != address.port()),
            ErrorKind::AddrNotAvailable if !is_in_unit => true,
            // In its unit, the node binds only the issuer's addresses itself. systemd opens the others, with privileges, and also if the
            // host does not have the address yet.
            _ => config.http.https.issuer_listen.contains(&address),
        };
        if is_mistake {
            mistakes.push(Problem::in_section("node", chain(&NodeError::Listen { address, source })));
        }
    }
    mistakes
}

/// Returns the addresses without which the node does not start.
fn required_addresses(config: &Config, is_server: bool) -> Vec<SocketAddr> {
    let mut addresses = config.http.listen.clone();
    addresses.extend(&config.http.https.listen);
    addresses.extend(&config.http.https.issuer_listen);
    // A node starts without DNS if its default address is taken.
    if !config.dns.is_listen_default {
        addresses.extend(&config.dns.listen);
    }
    if is_server {
        addresses.extend(config.peer.listen);
    }
    addresses
}
