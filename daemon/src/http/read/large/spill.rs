//! Files with the data that a slow client has not read yet, so that the client does not hold a view of the state.

use konsul_api::number::to_u64;
use konsul_replication::durable::create_unnamed_file;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum size of all these files together.
const ALL_FILES_BYTES_MAX: u64 = 2 << 30;

/// The directory of the files, and their total size.
#[derive(Debug, Clone)]
pub(super) struct SpillDir {
    dir: PathBuf,
    used_bytes: Arc<AtomicU64>,
}

/// A file without a name. It is deleted when it is dropped.
#[derive(Debug)]
pub(super) struct SpillFile {
    file: File,
    written_bytes: u64,
    dir_used_bytes: Arc<AtomicU64>,
}

impl SpillDir {
    pub(super) fn in_dir(dir: &Path) -> SpillDir {
        SpillDir { dir: dir.to_owned(), used_bytes: Arc::default() }
    }

    pub(super) fn create_file(&self) -> io::Result<SpillFile> {
        Ok(SpillFile {
            file: create_unnamed_file(&self.dir)?,
            written_bytes: 0,
            dir_used_bytes: Arc::clone(&self.used_bytes),
        })
    }
}

impl SpillFile {
    /// Appends to the file. Fails if all files together would exceed `ALL_FILES_BYTES_MAX` or a quarter of the free disk space.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let more = to_u64(bytes.len());
        // The bytes are counted even if the write fails. Dropping the file subtracts them.
        let used = self.dir_used_bytes.fetch_add(more, Ordering::Relaxed) + more;
        self.written_bytes += more;
        // The log needs the disk space more than slow clients do.
        let disk = rustix::fs::fstatvfs(&self.file)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if used > ALL_FILES_BYTES_MAX.min(free / 4) {
            return Err(io::Error::other("too much data for slow clients is stored on the disk"));
        }
        self.file.write_all(bytes)
    }

    /// Returns the file for reading from its beginning.
    pub(super) fn reader(&self) -> io::Result<tokio::fs::File> {
        let mut file = self.file.try_clone()?;
        file.rewind()?;
        Ok(tokio::fs::File::from_std(file))
    }
}

impl Drop for SpillFile {
    fn drop(&mut self) {
        self.dir_used_bytes.fetch_sub(self.written_bytes, Ordering::Relaxed);
    }
}
