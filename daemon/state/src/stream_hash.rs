//! SHA-256 of large amounts of data, such as a state, a snapshot or an archive.

use ring::digest::{Context, SHA256};
use std::fmt;

/// Uses ring, which is three times as fast as sha2 on processors without instructions for SHA.
#[derive(Clone)]
pub struct StreamHash(Context);

impl StreamHash {
    /// Adds bytes.
    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    /// Returns the SHA-256 of the bytes that were added so far.
    pub fn sum(&self) -> [u8; 32] {
        self.0.clone().finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

impl Default for StreamHash {
    fn default() -> StreamHash {
        StreamHash(Context::new(&SHA256))
    }
}

impl fmt::Debug for StreamHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamHash")
    }
}
