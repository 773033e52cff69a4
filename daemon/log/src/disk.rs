//! The file system operations of the log. Tests simulate them, with power cuts, lost writes and failed flushes.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

/// One directory of files.
pub trait Disk: Send + Sync + 'static {
    /// An open file.
    type File: DiskFile;

    /// The names of all files.
    fn list_files(&self) -> io::Result<Vec<String>>;
    /// Opens a file for reading and writing.
    fn open(&self, name: &str) -> io::Result<Self::File>;
    /// Makes an empty file; one of that name is emptied.
    fn create(&self, name: &str) -> io::Result<Self::File>;
    /// Renames a file and replaces one that has the new name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a name. A reader that has the file open can still read it.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes creations, renames and removals durable.
    fn sync(&self) -> io::Result<()>;
    /// Whether a write goes to the place that the block already has. Copy-on-write file systems always take a new one, so
    /// that writing blocks ahead of time is useless there.
    fn overwrites_in_place(&self) -> bool;
}

/// One open file.
pub trait DiskFile: Send + Sync + 'static {
    /// Its length.
    fn length(&self) -> io::Result<u64>;
    /// Fills the buffer from this offset; a file that ends before is an error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Writes all bytes at this offset.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Extends the file to this length and reserves the space for it.
    fn allocate(&self, length: u64) -> io::Result<()>;
    /// Makes what was written durable.
    fn sync(&self) -> io::Result<()>;
    /// Drops what the page cache holds of the file, so that the next read shows what is on the disk. After a failed flush
    /// the cache holds data that the disk does not, and calls it clean.
    fn drop_cache(&self) -> io::Result<()>;
}

/// A directory of the real file system.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    handle: File,
    overwrites_in_place: bool,
}

impl Directory {
    /// The directory must exist.
    pub fn open(path: impl Into<PathBuf>) -> io::Result<Directory> {
        const BTRFS_MAGIC: u64 = 0x9123_683e;
        const ZFS_MAGIC: u64 = 0x2fc1_2fc1;
        const BCACHEFS_MAGIC: u64 = 0xca45_1a4e;
        let path = path.into();
        let handle = File::open(&path)?;
        let kind = u64::try_from(rustix::fs::fstatfs(&handle)?.f_type).unwrap_or_default();
        let overwrites_in_place = ![BTRFS_MAGIC, ZFS_MAGIC, BCACHEFS_MAGIC].contains(&(kind & 0xffff_ffff));
        Ok(Directory { path, handle, overwrites_in_place })
    }
}

impl Disk for Directory {
    type File = File;

    fn list_files(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            // Names of the log are ASCII; other files in the directory are ignored.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(self.path.join(name))
    }

    fn create(&self, name: &str) -> io::Result<File> {
        let mut how = OpenOptions::new();
        how.read(true).write(true).create(true).truncate(true).mode(0o600).open(self.path.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        match self.handle.sync_all() {
            // Some file systems sync no directories: they write such changes at once, or leave no way to ask for it.
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
            synced => synced,
        }
    }

    fn overwrites_in_place(&self) -> bool {
        self.overwrites_in_place
    }
}

impl DiskFile for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        match rustix::fs::fallocate(self, rustix::fs::FallocateFlags::empty(), 0, length) {
            // NFS and some others cannot reserve space: there the file grows, and a write can meet a full disk.
            Err(rustix::io::Errno::OPNOTSUPP) => self.set_len(length),
            other => Ok(other?),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn drop_cache(&self) -> io::Result<()> {
        Ok(rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed)?)
    }
}
