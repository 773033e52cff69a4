//! The location and the limits of a log.

use std::path::PathBuf;

/// The location and the limits of a log.
#[derive(Debug, Clone)]
pub(in crate::storage) struct LogConfig {
    /// The directory of the log.
    pub(in crate::storage) path: PathBuf,
    /// Bytes of the log that are allocated and written before they are needed.
    pub(in crate::storage) prealloc_bytes: u64,
    /// Upper bound of the newest entries kept in memory.
    pub(in crate::storage) tail_bytes_max: usize,
    /// Bytes of entries in one replication message.
    pub(in crate::storage) payload_bytes_max: usize,
}
