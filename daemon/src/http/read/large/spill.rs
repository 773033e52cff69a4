//! Files with the data that a slow client has not read yet, so that the client does not hold a view of the state.

use crate::durable::create_unnamed_file;
use konsul_api::number::to_u64;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum size of all these files together.
const BYTES_MAX: u64 = 2 << 30;

/// The directory of the files, and their total size.
#[derive(Debug, Clone)]
pub(super) struct Spills {
    dir: PathBuf,
    used: Arc<AtomicU64>,
}

/// A file without a name. It is deleted when it is dropped.
#[derive(Debug)]
pub(super) struct Spill {
    file: File,
    bytes: u64,
    used: Arc<AtomicU64>,
}

impl Spills {
    pub(super) fn in_dir(dir: &Path) -> Spills {
        Spills { dir: dir.to_owned(), used: Arc::default() }
    }

    pub(super) fn begin(&self) -> io::Result<Spill> {
        Ok(Spill { file: create_unnamed_file(&self.dir)?, bytes: 0, used: Arc::clone(&self.used) })
    }
}

impl Spill {
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let more = to_u64(bytes.len());
        let used = self.used.fetch_add(more, Ordering::Relaxed) + more;
        self.bytes += more;
        // The log needs the disk space more than slow clients do.
        let disk = rustix::fs::fstatvfs(&self.file)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if used > BYTES_MAX.min(free / 4) {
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

impl Drop for Spill {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}
