//! An archive that is still incomplete or unverified. Afterwards it gets its name, or is copied to its destination.

use super::{listing, location::BackupLocation};
use crate::{
    backup::archive::{age::ArchiveFile, stamp::IntegrityStamp},
    file::{AtomicFile, Destination, ScratchFile, Stream},
    format::checksum::Checksum,
    output::{Output, StdoutClosed},
};
use anyhow::{Context as _, bail};
use std::{
    fs,
    io::{self, Read as _},
    os::unix::fs::fchown,
    path::{Path, PathBuf},
};

/// Number of bytes that are written to a stream at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The temporary location of the archive, and its destination.
pub(crate) enum PendingArchive {
    /// In the directory of its destination.
    File { file: AtomicFile, path: PathBuf },
    /// In a temporary file, for a pipe, a device or standard output.
    Stream { scratch: ScratchFile, destination: Stream },
    /// In a temporary file, for a bucket.
    Bucket { scratch: ScratchFile, bucket: super::bucket::Bucket, destination: BackupLocation, name: String },
}

impl PendingArchive {
    /// Creates a draft for a path on the command line.
    pub(crate) fn for_file(path: &Path, output: Output) -> anyhow::Result<Self> {
        Ok(match Destination::open(path, output)? {
            Destination::File(target) => Self::File { file: AtomicFile::create(target)?, path: path.to_owned() },
            Destination::Stream(destination) => Self::Stream { scratch: ScratchFile::create()?, destination },
        })
    }

    /// Creates a draft for a destination, under this name.
    pub(crate) async fn for_destination(
        destination: &BackupLocation,
        name: String,
        output: Output,
    ) -> anyhow::Result<Self> {
        Ok(match destination {
            BackupLocation::Path(dir) => {
                let path = listing::prepare_path(dir, &name)?;
                let file = AtomicFile::create(path.clone())?;
                if let Some((uid, gid)) = listing::owner_to_inherit(dir)? {
                    fchown(file.clone_handle()?, Some(uid), Some(gid)).with_context(|| format!("hand over {name}"))?;
                }
                Self::File { file, path }
            }
            BackupLocation::Bucket(address) => {
                let scratch = ScratchFile::create()?;
                let bucket = super::bucket::Bucket::open(address, output).await?;
                Self::Bucket { scratch, bucket, destination: destination.clone(), name }
            }
        })
    }

    /// Returns whether the destination is standard output.
    pub(crate) fn is_stdout(&self) -> bool {
        matches!(self, Self::Stream { destination: Stream::Stdout(_), .. })
    }

    /// Returns another handle for writing.
    pub(crate) fn clone_write_handle(&self) -> anyhow::Result<fs::File> {
        match self {
            Self::File { file, .. } => file.clone_handle(),
            Self::Stream { scratch, .. } => scratch.clone_handle(),
            Self::Bucket { scratch, .. } => scratch.clone_handle(),
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        match self {
            Self::File { file, .. } => file.write(bytes),
            Self::Stream { scratch, .. } => scratch.write(bytes),
            Self::Bucket { scratch, .. } => scratch.write(bytes),
        }
    }

    /// Counts bytes that were written through another handle. A temporary file is never synced.
    pub(crate) fn sync_if_due(&mut self, written_bytes: usize) -> anyhow::Result<()> {
        match self {
            Self::File { file, .. } => file.sync_if_due(written_bytes),
            Self::Stream { .. } | Self::Bucket { .. } => Ok(()),
        }
    }

    /// Returns the content so far as a readable archive.
    pub(crate) fn open_for_reading(&mut self) -> anyhow::Result<ArchiveFile> {
        match self {
            Self::File { file, .. } => Ok(ArchiveFile::from_seekable(file.flush_to_temp_path()?)),
            Self::Stream { scratch, destination } => {
                Ok(ArchiveFile::from_scratch_file(destination.name(), scratch.try_clone()?))
            }
            Self::Bucket { scratch, name, .. } => {
                Ok(ArchiveFile::from_scratch_file(name.clone(), scratch.try_clone()?))
            }
        }
    }

    /// Adds the size and the checksum of the complete content to the generated name.
    pub(crate) fn with_integrity_stamp(mut self) -> anyhow::Result<Self> {
        let stamp = IntegrityStamp::from_checksum(Checksum::of_file(&self.open_for_reading()?.path())?);
        match &mut self {
            Self::File { file, path } => {
                let name = listing::name_with_stamp(&path.file_name().unwrap_or_default().to_string_lossy(), &stamp);
                path.set_file_name(name);
                file.set_path(path.clone());
            }
            Self::Bucket { name, .. } => *name = listing::name_with_stamp(name, &stamp),
            Self::Stream { .. } => {}
        }
        Ok(self)
    }

    /// Moves the archive to its destination, and returns that location.
    pub(crate) async fn finish(self) -> anyhow::Result<String> {
        match self {
            Self::File { file, path } => {
                file.finish()?;
                Ok(path.display().to_string())
            }
            Self::Stream { scratch, destination: mut to } => {
                let name = to.name();
                match copy_to_stream(&scratch, &mut to) {
                    // Half an export may be useful, but half an archive is not.
                    Err(error) if error.is::<StdoutClosed>() => bail!("the reader of {name} closed it before the end"),
                    copied => copied.map(|()| name),
                }
            }
            Self::Bucket { scratch, bucket, destination, name } => {
                bucket.put(&name, &scratch.path()).await?;
                Ok(destination.display_file(&name))
            }
        }
    }
}

fn copy_to_stream(scratch: &ScratchFile, to: &mut Stream) -> anyhow::Result<()> {
    let mut from = fs::File::open(scratch.path()).context("read a temporary file")?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match from.read(&mut chunk) {
            Ok(0) => return Ok(()),
            Ok(n) => to.write(&chunk[..n])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).context("read a temporary file"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::unistd::geteuid;
    use std::os::unix::fs::{MetadataExt as _, chown};

    #[tokio::test]
    async fn files_that_root_writes_belong_to_the_owner_of_the_directory() {
        const NOBODY_UID: u32 = 65534;
        let dir = tempfile::tempdir().expect("directory");
        let owner = if geteuid().is_root() { NOBODY_UID } else { geteuid().as_raw() };
        chown(dir.path(), Some(owner), None).expect("hand over the folder");
        let destination = BackupLocation::Path(dir.path().to_owned());
        let mut draft = PendingArchive::for_destination(&destination, "c/e0/base/x".to_owned(), Output::new(false))
            .await
            .expect("a draft");
        draft.write(b"x").expect("write");
        draft.finish().await.expect("finish");
        for below in ["c", "c/e0", "c/e0/base", "c/e0/base/x"] {
            let found = fs::metadata(dir.path().join(below)).expect(below);
            assert_eq!((found.uid(), found.mode() & 0o077), (owner, 0), "{below}");
        }
    }
}
