//! The reasons why a storage cannot be opened.

use super::env::EnvError;
use super::generation::GenerationError;
use super::snapshot::SnapshotError;
use konsul_state::StateError;
use std::io;
use std::path::{Path, PathBuf};

/// The reason why the storage cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{op} {path}")]
    FileIo {
        op: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("data directory {path} is in use by another konsuld; stop that process, or set another `storage.data_dir`")]
    DataDirInUse { path: PathBuf },
    #[error("open the log")]
    LmdbLogEnv {
        #[source]
        source: EnvError,
    },
    #[error("{op} of the log")]
    LogOperation {
        op: &'static str,
        #[source]
        source: heed::Error,
    },
    #[error("the data directory has format {found}, but this version supports only {supported}: upgrade konsuld")]
    UnsupportedFormat { found: u8, supported: u8 },
    #[error("{path} was written by a newer konsuld, which says: {writer_message}")]
    NewerVersion { path: PathBuf, writer_message: String },
    #[error("convert the raft log of an older version, which needs {} MiB of free space in {path}", needed_bytes.div_ceil(1 << 20))]
    ConvertLmdbLog {
        path: PathBuf,
        needed_bytes: u64,
        #[source]
        source: Box<OpenError>,
    },
    #[error("open the log in {path}")]
    LogSegments {
        path: PathBuf,
        #[source]
        source: konsul_log::OpenError,
    },
    #[error("the log in {path} is damaged: {why}; the node must not vote with this log again")]
    DamagedLog { path: PathBuf, why: String },
    #[error(
        "the state of {path} cannot be rebuilt: the log begins after {purged_index}, the newest usable snapshot ends at {snapshot_index}"
    )]
    GapAfterSnapshot { path: PathBuf, purged_index: u64, snapshot_index: u64 },
    #[error(
        "{path} is newer than the log, so the data directory mixes two copies; `raft` and `snap` have to come from the same one"
    )]
    SnapshotNewerThanLog { path: PathBuf },
    #[error("open the snapshots")]
    Snapshots {
        #[source]
        source: SnapshotError,
    },
    #[error("open the state")]
    State {
        #[source]
        source: GenerationError,
    },
    #[error("read the state's position")]
    ReadAppliedPosition {
        #[source]
        source: StateError,
    },
}

impl OpenError {
    /// Whether the only problem is that this binary is too old for the data.
    pub fn needs_newer_binary(&self) -> bool {
        match self {
            OpenError::NewerVersion { .. }
            | OpenError::LogSegments { source: konsul_log::OpenError::NewerVersion { .. }, .. } => true,
            OpenError::UnsupportedFormat { found, supported } => found > supported,
            _ => false,
        }
    }

    /// Whether this node has lost the data, so that it may join again under a new id.
    pub fn is_damage(&self) -> bool {
        matches!(self, OpenError::DamagedLog { .. } | OpenError::GapAfterSnapshot { .. })
    }
}

/// Returns the error for a log that cannot be used, which means that the node cannot be used either.
pub(super) fn damaged_log_error(path: &Path, why: impl ToString) -> OpenError {
    OpenError::DamagedLog { path: path.to_owned(), why: why.to_string() }
}

pub(super) fn file_error(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::FileIo { op, path, source }
}
