//! Temporary files that other users cannot read. Those without a name also disappear if this process is killed.

use anyhow::{Context as _, bail};
use konsul_api::number::to_u64;
use rustix::fs::{Access, StatVfs, access, fstatvfs, statvfs};
use std::{
    env, fs,
    io::{self, Read, Write as _},
    os::{
        fd::AsRawFd as _,
        unix::{fs::PermissionsExt as _, process::CommandExt as _},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::LazyLock,
};
use tempfile::TempDir;

/// The free space that temporary files leave on the disk, because a node there must be able to continue.
const FREE_RESERVE_BYTES: u64 = 512 << 20;
/// Number of bytes that are written between two checks of the free space.
const BYTES_PER_SPACE_CHECK: u64 = 16 << 20;

/// Returns the directory for large temporary files: `TMPDIR`, or else the usual one with more space. `/tmp` is often a small tmpfs, and
/// `/var/tmp` may be read-only or on a small partition.
pub(crate) fn scratch_dir() -> &'static Path {
    static DIR: LazyLock<PathBuf> = LazyLock::new(|| {
        if let Some(chosen) = env::var_os("TMPDIR")
            && !chosen.is_empty()
        {
            return chosen.into();
        }
        if writable_bytes("/tmp") > writable_bytes("/var/tmp") { "/tmp".into() } else { "/var/tmp".into() }
    });
    &DIR
}

/// Returns the free space in a directory, or `None` if this user cannot write there.
fn writable_bytes(dir: &str) -> Option<u64> {
    access(dir, Access::WRITE_OK).ok()?;
    Some(free_bytes(&statvfs(dir).ok()?))
}

fn free_bytes(disk: &StatVfs) -> u64 {
    disk.f_bavail.saturating_mul(disk.f_frsize)
}

/// Creates a temporary directory that only this user can enter, for files that another program opens by name.
pub(crate) fn private_dir_in(parent: &Path) -> anyhow::Result<TempDir> {
    let dir =
        tempfile::Builder::new().prefix("konsulctl.").permissions(fs::Permissions::from_mode(0o700)).tempdir_in(parent);
    dir.map_err(|error| anyhow::anyhow!("create a temporary directory: {error}"))
}

/// Such a directory for data that is large or decrypted, and must not outlive this process.
pub(crate) struct ScratchDir {
    dir: TempDir,
    /// Removes the directory when its input ends, so also if a signal ends this process. `None` without a shell, as in the image.
    remover: Option<Child>,
}

impl ScratchDir {
    pub(crate) fn create_in(parent: &Path) -> anyhow::Result<ScratchDir> {
        let dir = private_dir_in(parent)?;
        let mut remover = Command::new("/bin/sh");
        remover.args(["-c", r#"trap "" TERM HUP; read -r _; rm -rf -- "$0""#]).arg(dir.path());
        // In a process group of its own, Ctrl-C does not reach it.
        remover.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(ScratchDir { remover: remover.spawn().ok(), dir })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Waiting closes its input first.
        if let Some(remover) = &mut self.remover {
            drop(remover.wait());
        }
    }
}

/// A temporary file that loses its name before the first byte is written.
#[derive(Debug)]
pub(crate) struct ScratchFile {
    file: fs::File,
    /// Bytes written since the last check of the free space.
    bytes_since_space_check: u64,
    free_reserve_bytes: u64,
}

impl ScratchFile {
    /// Creates a file in [`scratch_dir`].
    pub(crate) fn create() -> anyhow::Result<Self> {
        let dir = scratch_dir();
        let file =
            tempfile::tempfile_in(dir).with_context(|| format!("create a temporary file in {}", dir.display()))?;
        Ok(Self::from_file(file))
    }

    /// Wraps an open file that has no usable name.
    pub(crate) fn from_file(file: fs::File) -> Self {
        Self { file, bytes_since_space_check: BYTES_PER_SPACE_CHECK, free_reserve_bytes: FREE_RESERVE_BYTES }
    }

    /// Returns another handle for writing or reading.
    pub(crate) fn clone_handle(&self) -> anyhow::Result<fs::File> {
        self.file.try_clone().context("hand over a temporary file")
    }

    /// Returns a second value for the same file.
    pub(crate) fn try_clone(&self) -> anyhow::Result<Self> {
        self.clone_handle().map(Self::from_file)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.bytes_since_space_check += to_u64(bytes.len());
        if self.bytes_since_space_check > BYTES_PER_SPACE_CHECK {
            self.check_space()?;
        }
        self.file.write_all(bytes).context("write a temporary file")
    }

    /// Copies everything from a reader into the file, as long as there is enough space.
    pub(crate) fn copy_from(&mut self, mut from: impl Read) -> anyhow::Result<()> {
        let mut chunk = vec![0; 1 << 20];
        loop {
            match from.read(&mut chunk) {
                Ok(0) => return Ok(()),
                Ok(n) => self.write(&chunk[..n])?,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn check_space(&mut self) -> anyhow::Result<()> {
        self.bytes_since_space_check = 0;
        let free = free_bytes(&fstatvfs(&self.file).context("read the free space for temporary files")?);
        if free < self.free_reserve_bytes {
            bail!(
                "{} has only {} MiB free, but needs {} MiB in addition to the temporary files; free some space, or choose \
                 another directory: sudo TMPDIR=DIR konsulctl …",
                scratch_dir().display(),
                free >> 20,
                self.free_reserve_bytes >> 20
            );
        }
        Ok(())
    }

    /// Returns a path by which only this process can read the file from its beginning.
    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_directory_is_removed_without_the_help_of_its_process() {
        let parent = tempfile::tempdir().unwrap();
        let mut dir = ScratchDir::create_in(parent.path()).unwrap();
        fs::write(dir.path().join("segment"), "secret").unwrap();
        // The end of this process would close that input, too.
        dir.remover.take().unwrap().wait().unwrap();
        assert!(!dir.path().exists());
    }

    #[test]
    fn other_users_cannot_enter_a_temporary_directory() {
        let dir = private_dir_in(&env::temp_dir()).expect("create");
        assert_eq!(fs::metadata(&dir).expect("metadata").permissions().mode() & 0o077, 0);
    }

    #[test]
    fn a_temporary_file_respects_the_free_space_reserve() {
        let mut scratch = ScratchFile::create().expect("create");
        scratch.copy_from(&b"some bytes"[..]).expect("there is room");
        assert_eq!(fs::read(scratch.path()).expect("read"), b"some bytes");
        scratch.free_reserve_bytes = u64::MAX;
        let error = scratch.copy_from(io::repeat(7)).expect_err("it has no end").to_string();
        assert!(error.contains(&format!("needs {} MiB", u64::MAX >> 20)) && error.contains("TMPDIR"), "{error}");
        assert!(scratch.file.metadata().expect("metadata").len() <= BYTES_PER_SPACE_CHECK + 10);
    }
}
