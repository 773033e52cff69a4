//! SHA-256 sums. They use ring, which is three times as fast as sha2 on processors without instructions for SHA.

use anyhow::Context as _;
use konsul_api::{number::to_u64, text::hex};
use ring::digest::{Context, SHA256, digest};
use std::{fs, io, path::Path};

const CHUNK_BYTES: usize = 128 << 10;

/// Returns the first hex digits of the sum of a text.
pub(crate) fn short_hash(text: &str, digits: usize) -> String {
    hex(digest(&SHA256, text.as_bytes()).as_ref()).chars().take(digits).collect()
}

/// Computes the SHA-256 sum of all bytes that are written to it.
pub(crate) struct Checksum {
    hash: Context,
    bytes: u64,
}

impl Default for Checksum {
    fn default() -> Self {
        Self { hash: Context::new(&SHA256), bytes: 0 }
    }
}

impl Checksum {
    pub(crate) fn of_file(path: &Path) -> anyhow::Result<Self> {
        let read = || format!("read {}", path.display());
        let mut sum = Self::default();
        let file = fs::File::open(path).with_context(read)?;
        io::copy(&mut io::BufReader::with_capacity(CHUNK_BYTES, file), &mut sum).with_context(read)?;
        Ok(sum)
    }

    /// Returns the number of bytes written.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn into_hex(self) -> String {
        hex(self.hash.finish().as_ref())
    }
}

impl io::Write for Checksum {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hash.update(bytes);
        self.bytes += to_u64(bytes.len());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Checksum;

    #[test]
    fn the_checksum_covers_the_whole_file() {
        let file = tempfile::NamedTempFile::new().expect("file");
        std::fs::write(file.path(), "abc").expect("write");
        let sum = Checksum::of_file(file.path()).expect("read");
        assert_eq!(sum.bytes(), 3);
        assert_eq!(sum.into_hex(), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
