//! Errors of the store itself. A command that is refused has an [`crate::Outcome`] and is not an error.

use crate::codec::DecodeError;

/// An error after which the store cannot continue.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum StateError {
    #[error("begin a {kind} transaction")]
    BeginTxn {
        kind: &'static str,
        #[source]
        source: heed::Error,
    },
    #[error("open table {table}")]
    OpenTable {
        table: &'static str,
        #[source]
        source: heed::Error,
    },
    #[error("{op} in table {table}")]
    TableOperation {
        op: &'static str,
        table: &'static str,
        #[source]
        source: heed::Error,
    },
    #[error("commit")]
    Commit {
        #[source]
        source: heed::Error,
    },
    #[error("command at log index {index} cannot be applied")]
    DecodeCommand {
        index: u64,
        #[source]
        source: DecodeError,
    },
    #[error("record in table {table} is damaged")]
    DamagedRecord {
        table: &'static str,
        #[source]
        source: DecodeError,
    },
    #[error("the state is damaged: {what}")]
    Damaged { what: &'static str },
    #[error("a transaction changes more than can be undone")]
    TooMuchToUndo,
    #[error("this version does not support table {table}: upgrade this node")]
    UnknownTable { table: u8 },
    #[error("record of table {table} is out of order")]
    RecordOutOfOrder { table: &'static str },
    #[error("table {table} is not empty: fill a fresh store")]
    TableNotEmpty { table: &'static str },
    #[error("state has format {found}; this version knows format {supported}: upgrade this node")]
    UnsupportedFormat { found: u64, supported: u64 },
    #[error(
        "the cluster is at version {found}, but this binary supports only versions up to {supported_max}: install the version \
         of the other nodes"
    )]
    ClusterVersionTooNew { found: u32, supported_max: u32 },
}

impl StateError {
    /// Whether all slots for readers were taken. They become free when slow clients lose their responses.
    pub fn is_readers_full(&self) -> bool {
        matches!(self, StateError::BeginTxn { source: heed::Error::Mdb(heed::MdbError::ReadersFull), .. })
    }

    /// Whether a newer version of the binary could read the data. In this case the data is not damaged.
    pub fn needs_newer_binary(&self) -> bool {
        match self {
            StateError::UnsupportedFormat { found, supported } => found > supported,
            StateError::ClusterVersionTooNew { .. } | StateError::UnknownTable { .. } => true,
            StateError::DecodeCommand { source, .. } | StateError::DamagedRecord { source, .. } => {
                matches!(source, DecodeError::Unknown { .. })
            }
            StateError::BeginTxn { .. }
            | StateError::OpenTable { .. }
            | StateError::TableOperation { .. }
            | StateError::Commit { .. }
            | StateError::Damaged { .. }
            | StateError::TooMuchToUndo
            | StateError::RecordOutOfOrder { .. }
            | StateError::TableNotEmpty { .. } => false,
        }
    }
}
