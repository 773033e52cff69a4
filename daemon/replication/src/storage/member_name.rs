//! Reads the name and the identity under which the node of a data directory is a member, before the storage is opened.

use super::identity::Identity;
use super::log;
use std::path::Path;

/// Returns `None` if the node is not a member yet, or if this process cannot read its name. Another process may run a daemon with this
/// directory meanwhile.
pub fn member_name(data_dir: &Path) -> Option<String> {
    member_identity(data_dir).map(|identity| identity.name)
}

/// Like [`member_name`], but returns the whole identity.
pub fn member_identity(data_dir: &Path) -> Option<Identity> {
    log::peek_identity(&data_dir.join("raft"))
}
