//! Checks what a start needs of its host, apart from files: directories, address space and addresses. Only a start check can know that,
//! because it has the user, the limits and the sandbox of the service.

use super::NodeError;
use crate::cluster::agent_entry::AgentIdentity;
use crate::config::{Config, Problem};
use crate::telemetry::chain;
use rustix::fs::{Access, access};
use rustix::process::{Resource, getrlimit};
use std::env;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

/// Lists the directories that systemd creates for a real start and gives to the user of the service. Only a copy of the unit has it.
const UNIT_DIRECTORIES_VARIABLE: &str = "KONSULD_UNIT_DIRECTORIES";

pub(super) fn host_mistakes(config: &Config) -> Vec<Problem> {
    let storage = &config.storage;
    let is_server = AgentIdentity::load(&storage.data_dir).is_ok_and(|agent| agent.is_none());
    let mut of_storage = vec![unwritable("storage.data_dir", &storage.data_dir)];
    if is_server {
        of_storage.extend([unwritable("storage.state_dir", &storage.state_dir), unmappable(storage.map_bytes)]);
    }
    let of_storage = of_storage.into_iter().flatten().map(|text| Problem::in_section("storage", text));
    let https = &config.http.https;
    let mut addresses = https.issuer_listen.clone();
    if env::var_os(UNIT_DIRECTORIES_VARIABLE).or_else(|| env::var_os("LISTEN_FDS")).is_none() {
        addresses.extend([&config.http.listen, &https.listen, &config.dns.listen].into_iter().flatten());
        addresses.extend(config.peer.listen.filter(|_| is_server));
    }
    of_storage.chain(addresses.into_iter().filter_map(unbindable)).collect()
}

/// Returns whether the path is in a directory that systemd provides to a real start.
pub(super) fn is_in_unit_directory(path: &Path) -> bool {
    let directories = env::var_os(UNIT_DIRECTORIES_VARIABLE).unwrap_or_default();
    env::split_paths(&directories).any(|dir| dir.is_absolute() && path.starts_with(dir))
}

/// A start creates a missing directory, so the nearest one that exists has to be writable.
fn unwritable(key: &str, dir: &Path) -> Option<String> {
    let dir = std::path::absolute(dir).ok().filter(|dir| !is_in_unit_directory(dir))?;
    let existing = dir.ancestors().find(|path| path.exists())?;
    let error = access(existing, Access::WRITE_OK | Access::EXEC_OK).err()?;
    Some(format!("{key} is {}, but the service cannot write to {}: {error}", dir.display(), existing.display()))
}

fn unmappable(map_bytes: u64) -> Option<String> {
    let limit = getrlimit(Resource::As).current.filter(|limit| *limit <= map_bytes)?;
    Some(format!("storage.map_size exceeds the limit of the address space, {} MiB; remove `LimitAS=`", limit >> 20))
}

/// Tries another port, because the running node has the configured one.
fn unbindable(address: SocketAddr) -> Option<Problem> {
    let mut any_port = address;
    any_port.set_port(0);
    let source = TcpListener::bind(any_port).err()?;
    Some(Problem::in_section("node", chain(&NodeError::Listen { address, source })))
}
