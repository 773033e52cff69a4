//! Files that are either complete or absent after a power cut.
//!
//! [`write()`] creates a temporary file, syncs it, renames it and syncs the directory. A reader sees either the old or the new bytes,
//! never a mixture. When `write` has returned, the new bytes are permanent.

use konsul_api::sync_steps::SyncSteps;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// A failed operation, with its path.
#[derive(Debug, thiserror::Error)]
pub enum DurableError {
    #[error("{path} is not the path of a file")]
    NoFileName { path: PathBuf },
    #[error("create {path}")]
    Create {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("write {path}")]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("sync {path} to disk")]
    Sync {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("rename {from} to {to}")]
    Rename {
        from: PathBuf,
        to: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("remove {path}")]
    Remove {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("create directory {path}")]
    CreateDir {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("sync directory {path} to disk")]
    SyncDir {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Replaces the file with these bytes, readable only by its owner. Each path must have only one writer at a time.
///
/// A crash may leave `.<name>.tmp` behind. The next write to the same path overwrites it.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), DurableError> {
    let temp = temp_path_for(path)?;
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temp)
        .map_err(|source| DurableError::Create { path: temp.clone(), source })?;
    file.write_all(bytes).map_err(|source| DurableError::Write { path: temp.clone(), source })?;
    file.sync_all().map_err(|source| DurableError::Sync { path: temp.clone(), source })?;
    drop(file);
    rename(&temp, path)
}

/// Renames a file durably within one directory. The file itself must have been synced before.
pub fn rename(from: &Path, to: &Path) -> Result<(), DurableError> {
    fs::rename(from, to).map_err(|source| DurableError::Rename { from: from.into(), to: to.into(), source })?;
    sync_dir(parent_of(to)?)
}

/// Removes the file durably. Returns `false` if it did not exist.
pub fn remove(path: &Path) -> Result<bool, DurableError> {
    match fs::remove_file(path) {
        Ok(()) => {}
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(source) => {
            return Err(DurableError::Remove { path: path.into(), source });
        }
    }
    sync_dir(parent_of(path)?)?;
    Ok(true)
}

/// Creates a directory with its missing parents. Only its owner can access it from now on, even if it existed before.
pub fn ensure_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    restrict_mode(path, 0o700)
}

/// Removes all permissions beyond `mode`. A file of another user is not changed, because its owner decides.
pub fn restrict_mode(path: &Path, mode: u32) -> io::Result<()> {
    let found = fs::metadata(path)?.permissions().mode() & 0o777;
    if found & !mode == 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(found & mode)) {
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Creates the directory and its missing parents durably. Only this user can access the new ones.
pub fn create_dir_all(path: &Path) -> Result<(), DurableError> {
    if path.is_dir() {
        return Ok(());
    }
    // A relative path with one component has the empty path as its parent. This is the working directory, which exists.
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_dir_all(parent)?;
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => {}
        // Another process has created it in the meantime.
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        Err(source) => {
            return Err(DurableError::CreateDir { path: path.into(), source });
        }
    }
    sync_dir(parent_of(path)?)
}

/// Makes renames, creations and removals in this directory durable. Some file systems report that they cannot sync directories.
/// They write such changes at once, or provide no way to request it.
pub fn sync_dir(dir: &Path) -> Result<(), DurableError> {
    match File::open(dir).and_then(|opened| opened.sync_all()) {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => Ok(()),
        synced => synced.map_err(|source| DurableError::SyncDir { path: dir.into(), source }),
    }
}

fn parent_of(path: &Path) -> Result<&Path, DurableError> {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Ok(Path::new(".")),
        Some(parent) => Ok(parent),
        None => Err(DurableError::NoFileName { path: path.into() }),
    }
}

fn temp_path_for(path: &Path) -> Result<PathBuf, DurableError> {
    let name = path.file_name().ok_or_else(|| DurableError::NoFileName { path: path.into() })?;
    let mut temp = OsString::from(".");
    temp.push(name);
    temp.push(".tmp");
    Ok(path.with_file_name(temp))
}

/// Creates a file without a name. It is deleted when it is closed, even after a crash.
pub fn create_unnamed_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("http-{}.tmp", uuid::Uuid::new_v4()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

/// A large file that is synced in [`SyncSteps`] while it is written.
#[derive(Debug)]
pub(crate) struct SteppedFile {
    file: File,
    steps: SyncSteps,
}

impl SteppedFile {
    pub(crate) fn new(file: File) -> SteppedFile {
        SteppedFile { file, steps: SyncSteps::default() }
    }

    /// Syncs the rest of the file.
    pub(crate) fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for SteppedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written_bytes = self.file.write(bytes)?;
        if self.steps.is_due_after(written_bytes) {
            self.file.sync_data()?;
        }
        Ok(written_bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn list_file_names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> =
            fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_write_replaces_the_whole_file_and_leaves_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meta");
        write(&path, b"a first, longer text").unwrap();
        write(&path, b"second").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"second");
        assert_eq!(list_file_names(dir.path()), ["meta"]);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_temporary_file_left_by_a_crash_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meta");
        fs::write(dir.path().join(".meta.tmp"), b"half of something that was much longer").unwrap();
        write(&path, b"whole").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(list_file_names(dir.path()), ["meta"]);
    }

    #[test]
    fn a_write_that_fails_keeps_the_old_bytes_and_names_the_operation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meta");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("inside"), b"old").unwrap();
        let error = write(&path, b"new").unwrap_err();
        assert!(matches!(error, DurableError::Rename { .. }), "{error:?}");
        assert!(error.to_string().contains("rename") && error.to_string().contains("meta"), "{error}");
        assert_eq!(fs::read(path.join("inside")).unwrap(), b"old");
        let missing = dir.path().join("nowhere/meta");
        assert!(matches!(write(&missing, b"new").unwrap_err(), DurableError::Create { .. }));
    }

    #[test]
    fn remove_returns_whether_the_file_existed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ballast");
        write(&path, b"x").unwrap();
        assert!(remove(&path).unwrap());
        assert!(!remove(&path).unwrap());
    }

    #[test]
    fn directories_are_made_with_their_parents() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b/c");
        create_dir_all(&deep).unwrap();
        create_dir_all(&deep).unwrap();
        assert!(deep.is_dir());
        let file = dir.path().join("file");
        write(&file, b"x").unwrap();
        assert!(create_dir_all(&file.join("below")).is_err());
    }

    #[test]
    fn new_and_existing_directories_become_private() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let (made, open) = (dir.path().join("a/b"), dir.path().join("open"));
        ensure_private_dir(&made).unwrap();
        create_dir_all(&dir.path().join("c/d")).unwrap();
        fs::create_dir(&open).unwrap();
        fs::set_permissions(&open, Permissions::from_mode(0o755)).unwrap();
        ensure_private_dir(&open).unwrap();
        for path in [dir.path().join("a"), made, dir.path().join("c/d"), open] {
            assert_eq!(mode(&path), 0o700, "{}", path.display());
        }
    }

    #[test]
    fn a_path_without_a_name_is_refused() {
        assert!(matches!(write(Path::new("/"), b"x"), Err(DurableError::NoFileName { .. })));
        assert!(matches!(write(Path::new("a/.."), b"x"), Err(DurableError::NoFileName { .. })));
    }
}
