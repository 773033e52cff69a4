//! What a start can check the state against.
//!
//! The check does not read LMDB's list of free pages, so damage there shows only after a write has reused a page by
//! mistake. A state from a release without this checksum is accepted as it is.

use crate::metrics::StorageMetrics;
use konsul_api::number::to_u64;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The evidence that the last process has left of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StateChecksum {
    /// The state was in use. Each commit has stored the checksum of its records.
    OfRecords,
    /// The state was closed, and its file had this CRC-32C. That also covers LMDB's list of free pages, which no scan of records reads,
    /// and it is compared before LMDB follows any pointer in the file.
    OfClosedFile(u32),
}

impl StateChecksum {
    /// Reads the whole file. `metrics` shows the progress.
    pub(super) fn of_file(path: &Path, metrics: Option<&StorageMetrics>) -> io::Result<StateChecksum> {
        let mut file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let mut progress = metrics.map(|metrics| metrics.begin_recovery(bytes));
        let mut buffer = vec![0; 1 << 20];
        let mut crc = 0;
        loop {
            let read = file.read(&mut buffer)?;
            if read == 0 {
                return Ok(StateChecksum::OfClosedFile(crc));
            }
            crc = crc32c::crc32c_append(crc, &buffer[..read]);
            if let Some(progress) = &mut progress {
                progress.advance(to_u64(read));
            }
        }
    }

    /// Returns the form that the `TRUST` file holds.
    pub(super) fn to_trust_text(self) -> String {
        match self {
            StateChecksum::OfRecords => "records".to_owned(),
            StateChecksum::OfClosedFile(crc) => format!("{crc:08x}"),
        }
    }

    /// Parses that form. Every state has the checksum of its records, so an unknown form means that one.
    pub(super) fn parse(text: &str) -> StateChecksum {
        u32::from_str_radix(text, 16).map_or(StateChecksum::OfRecords, StateChecksum::OfClosedFile)
    }
}
