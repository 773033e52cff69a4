//! The size and the checksum of a stored file, which are a part of its name. They show damage without the key of an encrypted file.
//!
//! A second file with checksums would double the requests to a bucket.

use crate::format::checksum::Checksum;
use std::fmt;

/// Enough against accidents. A forger could rename the file anyway.
const CHECKSUM_DIGITS: usize = 16;

/// Written as `BYTESxSUM`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IntegrityStamp {
    pub(crate) bytes: u64,
    short_checksum: String,
}

impl IntegrityStamp {
    pub(crate) fn from_checksum(sum: Checksum) -> Self {
        Self { bytes: sum.bytes(), short_checksum: sum.into_hex().chars().take(CHECKSUM_DIGITS).collect() }
    }

    /// Returns `None` for a file of an earlier version.
    pub(crate) fn from_file_name(name: &str) -> Option<Self> {
        name.rsplit('/').next()?.split(['-', '.']).find_map(|part| {
            let (bytes, sum) = part.split_once('x')?;
            Some(Self { bytes: bytes.parse().ok()?, short_checksum: sum.to_owned() })
        })
    }
}

impl fmt::Display for IntegrityStamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.bytes, self.short_checksum)
    }
}
