//! Destinations of output. Only a regular file is replaced; everything else is written to in place.

use crate::output::{Output, StdoutClosed};
use anyhow::{Context as _, bail};
use konsul_api::sync_steps::SyncSteps;
use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

/// Only the owner may read backups and exports, because they contain every secret of the cluster.
const OWNER_ONLY_MODE: u32 = 0o600;
/// Equal to the limit of the kernel.
const SYMLINK_DEPTH_MAX: usize = 40;
/// Paths that mean standard output. Opening such a path would create a second file position, and the output would overwrite what other
/// programs write to standard output.
const STDOUT_PATHS: [&str; 4] = ["-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

/// The destination that a path names.
#[derive(Debug)]
pub(crate) enum Destination {
    /// A regular file, which may not exist yet. Symbolic links are resolved.
    File(PathBuf),
    /// Anything else.
    Stream(Stream),
}

/// A destination that is written to directly, so its content can neither be replaced nor taken back.
#[derive(Debug)]
pub(crate) enum Stream {
    Stdout(Output),
    /// A pipe, a device, or a file that another program has open.
    SpecialFile {
        file: fs::File,
        path: PathBuf,
    },
}

impl Destination {
    /// Opens the destination. Opening a pipe waits for its reader. If the command fails later, the reader receives the end of the stream.
    pub(crate) fn open(path: &Path, output: Output) -> anyhow::Result<Self> {
        if STDOUT_PATHS.iter().any(|name| path == Path::new(name)) {
            return Ok(Self::Stream(Stream::Stdout(output)));
        }
        let describe_open = || format!("open {}", path.display());
        // The kernel follows symbolic links first, and rejects those of other users in shared directories.
        let existing = match fs::metadata(path) {
            Ok(metadata) if metadata.is_dir() => bail!("{} is a directory; specify a file in it", path.display()),
            Ok(metadata) => Some(metadata),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error).with_context(describe_open),
        };
        let is_file = existing.as_ref().is_some_and(fs::Metadata::is_file);
        if (is_file || existing.is_none())
            && let Some(target) = resolve_symlinks(path).with_context(describe_open)?
        {
            return Ok(Self::File(target));
        }
        // A pipe, a device or a file descriptor of a process is written directly.
        // Output is appended to a file that another program has open. A block device does not support appending.
        let file = OpenOptions::new().write(true).append(is_file).open(path).with_context(describe_open)?;
        Ok(Self::Stream(Stream::SpecialFile { file, path: path.to_owned() }))
    }
}

/// Returns the path behind all symbolic links, which need not exist, or `None` for a file descriptor of a process.
fn resolve_symlinks(path: &Path) -> io::Result<Option<PathBuf>> {
    let mut path = path.to_owned();
    for _ in 0..SYMLINK_DEPTH_MAX {
        let dir = parent_dir(&path).to_owned();
        if fs::canonicalize(&dir).is_ok_and(|dir| dir.starts_with("/proc") && dir.ends_with("fd")) {
            return Ok(None);
        }
        match fs::read_link(&path) {
            Ok(link) => path = dir.join(link),
            // The path is not a symbolic link.
            Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::NotFound) => {
                return Ok(Some(path));
            }
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::other("too many symbolic links"))
}

/// Returns the directory that contains the file.
pub(crate) fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        Some(_) | None => Path::new("."),
    }
}

impl Stream {
    /// Returns the name for messages.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Stdout(_) => "standard output".to_owned(),
            Self::SpecialFile { path, .. } => path.display().to_string(),
        }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        match self {
            Self::Stdout(output) => output.print_raw(bytes),
            Self::SpecialFile { file, path } => match file.write_all(bytes) {
                Ok(()) => Ok(()),
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(StdoutClosed.into()),
                Err(error) => Err(error).with_context(|| format!("write to {}", path.display())),
            },
        }
    }
}

/// A file that appears under its name only when it is complete and on disk.
#[derive(Debug)]
pub(crate) struct AtomicFile {
    file: io::BufWriter<fs::File>,
    temp_path: PathBuf,
    path: PathBuf,
    mode: u32,
    sync_steps: SyncSteps,
}

impl AtomicFile {
    /// Replaces a file by one with these bytes.
    pub(crate) fn save(path: PathBuf, bytes: &[u8]) -> anyhow::Result<()> {
        let mut file = Self::create(path)?;
        file.write(bytes)?;
        file.finish()
    }

    /// Starts a new file for `path`, which must not be a symbolic link. The existing file remains until `finish`.
    pub(crate) fn create(path: PathBuf) -> anyhow::Result<Self> {
        let mut name = path.file_name().with_context(|| format!("{} is not a file name", path.display()))?.to_owned();
        name.push(".partial");
        let temp_path = path.with_file_name(name);
        let file = create_new(&temp_path).with_context(|| format!("create {}", temp_path.display()))?;
        let mode = fs::metadata(&path).map_or(OWNER_ONLY_MODE, |old| old.permissions().mode() & OWNER_ONLY_MODE);
        Ok(Self { file: io::BufWriter::new(file), temp_path, path, mode, sync_steps: SyncSteps::default() })
    }

    /// Returns another handle for writing.
    pub(crate) fn clone_handle(&self) -> anyhow::Result<fs::File> {
        self.file.get_ref().try_clone().with_context(|| format!("write {}", self.temp_path.display()))
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.file.write_all(bytes).with_context(|| format!("write {}", self.temp_path.display()))?;
        self.sync_if_due(bytes.len())
    }

    /// Counts bytes that were written through any handle, and syncs the file after each of the [`SyncSteps`].
    pub(crate) fn sync_if_due(&mut self, written_bytes: usize) -> anyhow::Result<()> {
        if !self.sync_steps.is_due_after(written_bytes) {
            return Ok(());
        }
        self.file.get_ref().sync_data().with_context(|| format!("sync {}", self.temp_path.display()))
    }

    /// Flushes all bytes written so far, and returns the temporary path of the file.
    pub(crate) fn flush_to_temp_path(&mut self) -> anyhow::Result<&Path> {
        self.file.flush().with_context(|| format!("write {}", self.temp_path.display()))?;
        Ok(&self.temp_path)
    }

    /// Chooses another name in the same directory.
    pub(crate) fn set_path(&mut self, path: PathBuf) {
        self.path = path;
    }

    /// Syncs the file and gives it its name.
    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        let partial = self.flush_to_temp_path()?.to_owned();
        let file = self.file.get_ref();
        if !is_same_file(file, &partial) {
            bail!("another process writes {} at the same time; this one saved nothing", self.path.display());
        }
        if self.mode != OWNER_ONLY_MODE {
            let mode = fs::Permissions::from_mode(self.mode);
            file.set_permissions(mode).with_context(|| format!("restrict {}", partial.display()))?;
        }
        file.sync_all().with_context(|| format!("sync {}", partial.display()))?;
        fs::rename(&partial, &self.path).with_context(|| format!("rename {}", partial.display()))?;
        let dir = parent_dir(&self.path);
        let synced = fs::File::open(dir).and_then(|dir| dir.sync_all());
        synced.with_context(|| format!("sync {}", dir.display()))
    }
}

impl Drop for AtomicFile {
    fn drop(&mut self) {
        // After `finish`, the file has another name.
        if is_same_file(self.file.get_ref(), &self.temp_path) {
            // The file is incomplete. If removing it fails too, the original error is the one to report.
            let _ = fs::remove_file(&self.temp_path);
        }
    }
}

/// Creates a new file, and replaces one that an interrupted run left behind.
fn create_new(path: &Path) -> io::Result<fs::File> {
    let create = || OpenOptions::new().write(true).create_new(true).mode(OWNER_ONLY_MODE).open(path);
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            create()
        }
        created => created,
    }
}

/// Returns whether the path refers to this open file.
fn is_same_file(file: &fs::File, path: &Path) -> bool {
    let Ok(open) = file.metadata() else { return false };
    let Ok(named) = fs::symlink_metadata(path) else { return false };
    open.dev() == named.dev() && open.ino() == named.ino()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn file_names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).expect("list");
        let mut names: Vec<String> =
            entries.map(|entry| entry.expect("entry").file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    fn replace_file(path: &Path, bytes: &[u8]) {
        let Destination::File(path) = Destination::open(path, Output::new(false)).expect("a destination") else {
            panic!("{} is no file", path.display());
        };
        let mut file = AtomicFile::create(path).expect("create");
        file.write(bytes).expect("write");
        file.finish().expect("finish");
    }

    fn file_mode(path: &Path) -> u32 {
        fs::metadata(path).expect("metadata").permissions().mode() & 0o777
    }

    #[test]
    fn writing_to_a_symlink_replaces_its_target_and_keeps_the_link() {
        let dir = tempfile::tempdir().expect("directory");
        let in_dir = |name: &str| dir.path().join(name);
        fs::create_dir(in_dir("kept")).expect("directory");
        symlink("kept/there", in_dir("link")).expect("link");
        symlink("link", in_dir("link to the link")).expect("link");
        // In the first round, the link refers to a missing file.
        for text in ["first", "second"] {
            replace_file(&in_dir("link to the link"), text.as_bytes());
            assert_eq!(fs::read_to_string(in_dir("kept/there")).expect("read"), text);
        }
        assert_eq!(fs::read_link(in_dir("link")).expect("still a link"), Path::new("kept/there"));
        assert_eq!(
            (file_names(dir.path()), file_names(&in_dir("kept"))),
            (vec!["kept".into(), "link".into(), "link to the link".into()], vec!["there".into()])
        );
        symlink("circle", in_dir("circle")).expect("link");
        assert!(Destination::open(&in_dir("circle"), Output::new(false)).is_err());
    }

    #[test]
    fn an_output_file_is_owner_only_and_keeps_a_stricter_existing_mode() {
        let dir = tempfile::tempdir().expect("directory");
        let path = dir.path().join("backup");
        replace_file(&path, b"new");
        assert_eq!(file_mode(&path), 0o600);
        for (before, after) in [(0o644, 0o600), (0o400, 0o400), (0o440, 0o400)] {
            fs::set_permissions(&path, fs::Permissions::from_mode(before)).expect("mode");
            replace_file(&path, b"again");
            assert_eq!(file_mode(&path), after, "{before:o}");
        }
    }

    #[test]
    fn a_partial_file_is_created_exclusively() {
        let dir = tempfile::tempdir().expect("directory");
        let (path, partial) = (dir.path().join("backup"), dir.path().join("backup.partial"));
        // A link that another program created is neither followed nor written to.
        fs::write(dir.path().join("victim"), "untouched").expect("write");
        symlink("victim", &partial).expect("link");
        replace_file(&path, b"whole");
        assert_eq!(fs::read_to_string(dir.path().join("victim")).expect("read"), "untouched");
        assert_eq!(file_names(dir.path()), ["backup", "victim"]);

        let mut first = AtomicFile::create(path.clone()).expect("create");
        first.write(b"first").expect("write");
        let mut second = AtomicFile::create(path.clone()).expect("create");
        second.write(b"second").expect("write");
        let error = first.finish().expect_err("its file is gone").to_string();
        assert!(error.contains("another process"), "{error}");
        second.finish().expect("finish");
        assert_eq!(fs::read_to_string(&path).expect("read"), "second");
    }

    #[test]
    fn pipes_and_devices_are_written_to_directly() {
        let output = Output::new(false);
        let dir = tempfile::tempdir().expect("directory");
        for name in STDOUT_PATHS {
            let found = Destination::open(Path::new(name), output).expect("a destination");
            assert!(matches!(found, Destination::Stream(Stream::Stdout(_))), "{name}: {found:?}");
        }
        // A file that another program has open is not replaced.
        let path = dir.path().join("log");
        fs::write(&path, "before\n").expect("write");
        let open = fs::File::open(&path).expect("open");
        let by_number = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&open));
        let Destination::Stream(mut stream) = Destination::open(Path::new(&by_number), output).expect("a destination")
        else {
            panic!("it would be replaced");
        };
        stream.write(b"after\n").expect("write");
        assert_eq!(fs::read_to_string(&path).expect("read"), "before\nafter\n");
        assert!(Destination::open(dir.path(), output).expect_err("a directory").to_string().contains("specify a file"));
    }
}
