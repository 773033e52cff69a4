//! Detects the format of an archive by its first bytes.

use crate::exit::{Exit, ExitError};
use konsul_api::archive::MAGIC;

/// The format of an archive.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ArchiveFormat {
    /// An archive of the whole state, which can be tested by restoring it
    #[default]
    Konsul,
    /// Keys and values in Consul's format, which Consul's tools can verify
    Consul,
}

/// Number of first bytes that identify the format.
pub(crate) const FORMAT_DETECTION_BYTES: u64 = 8;

impl ArchiveFormat {
    /// Returns the format of a file with these first bytes. `name` appears in the error.
    pub(crate) fn detect(head: &[u8], name: &str) -> anyhow::Result<Self> {
        if head.starts_with(&MAGIC) {
            return Ok(Self::Konsul);
        }
        if head.starts_with(&[0x1f, 0x8b]) {
            return Ok(Self::Consul);
        }
        let text =
            format!("{name} is neither an archive of Konsul nor a snapshot of Consul, or its first bytes are damaged");
        Err(ExitError::with_code(Exit::DamagedArchive, text))
    }
}
