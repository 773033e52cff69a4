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
    File {
        op: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("data directory {path} is in use by another konsuld; stop that process, or set another `storage.data_dir`")]
    InUse { path: PathBuf },
    #[error("state directory {path} is in use by another konsuld; set another `storage.state_dir`")]
    StateInUse { path: PathBuf },
    #[error("open the log")]
    Env {
        #[source]
        source: EnvError,
    },
    #[error("{op} of the log")]
    Log {
        op: &'static str,
        #[source]
        source: heed::Error,
    },
    #[error("the data directory has format {found}, but this version supports only {known}: upgrade konsuld")]
    Format { found: u8, known: u8 },
    #[error("{path} was written by a newer konsuld, which says: {note}")]
    Newer { path: PathBuf, note: String },
    #[error("convert the raft log of an older version, which needs {} MiB of free space in {path}", bytes.div_ceil(1 << 20))]
    Convert {
        path: PathBuf,
        bytes: u64,
        #[source]
        source: Box<OpenError>,
    },
    #[error("open the log in {path}")]
    Segments {
        path: PathBuf,
        #[source]
        source: konsul_log::OpenError,
    },
    #[error("the log in {path} is damaged: {why}; the node must not vote with this log again")]
    DamagedLog { path: PathBuf, why: String },
    #[error(
        "the state of {path} cannot be rebuilt: the log begins after {purged}, the newest usable snapshot ends at {snapshot}"
    )]
    Gap { path: PathBuf, purged: u64, snapshot: u64 },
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
    Position {
        #[source]
        source: StateError,
    },
}

impl OpenError {
    /// Whether the only problem is that this binary is too old for the data.
    pub fn needs_newer_binary(&self) -> bool {
        match self {
            OpenError::Newer { .. } | OpenError::Segments { source: konsul_log::OpenError::Newer { .. }, .. } => true,
            OpenError::Format { found, known } => found > known,
            _ => false,
        }
    }

    /// Whether this node has lost the data, so that it may join again under a new id.
    pub fn is_damage(&self) -> bool {
        matches!(self, OpenError::DamagedLog { .. } | OpenError::Gap { .. })
    }
}

/// Returns the error for a log that cannot be used, which means that the node cannot be used either.
pub(super) fn damaged(path: &Path, why: impl ToString) -> OpenError {
    OpenError::DamagedLog { path: path.to_owned(), why: why.to_string() }
}

pub(super) fn failed(op: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::File { op, path, source }
}
