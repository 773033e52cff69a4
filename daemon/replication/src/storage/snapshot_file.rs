//! The snapshot type that openraft passes around. It refers to a file and never holds the content in memory.

use crate::raft_types::LogId;
use std::path::PathBuf;

/// A complete, synced snapshot file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotFile {
    /// The path of the file. A received file is in the snapshot directory under a temporary name until it is installed.
    pub path: PathBuf,
    /// Its length in bytes.
    pub len: u64,
    /// SHA-256 of the whole file.
    pub sha256: [u8; 32],
    /// The end of the state of this node from which the file was written, if the log continues after it at a higher index.
    pub index_jump_from: Option<LogId>,
}
