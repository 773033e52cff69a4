//! The hidden directory in which a watch keeps its lists and prepares its files.

use crate::{exit::usage_error, file::DirHandle};
use anyhow::Context as _;
use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, Read as _, Write as _},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

/// The beginning of the names under which files and links are written before they are renamed.
const PENDING_PREFIX: &str = "pending";
/// The file with the mark of the cluster that the files come from.
const CLUSTER_FILE: &str = "cluster";

pub(super) struct Store {
    /// The directory that contains the store.
    pub(super) base: DirHandle,
    pub(super) dir: Arc<DirHandle>,
    pub(super) name: OsString,
    /// Locked, so that no second watch writes the same directory.
    _lock: LockedFile,
}

/// Unlocks when it is dropped. Closing is not enough, because a child process has a copy of the descriptor until it executes its program.
struct LockedFile(File);

impl Drop for LockedFile {
    fn drop(&mut self) {
        // After a failure, the lock ends with the last descriptor.
        drop(self.0.unlock());
    }
}

impl Store {
    /// Opens or creates the store at `path`, which is an entry of `base`, and locks it.
    pub(super) fn open(base: DirHandle, path: &Path) -> anyhow::Result<Store> {
        let name = path.file_name().unwrap_or_default().to_owned();
        let shown = path.display();
        let dir = match base.create_dirs(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                return Err(usage_error(format!("{shown} is not a directory")));
            }
            opened => opened.with_context(|| format!("create {shown}"))?,
        };
        // Another user could list files that the watch has not written, and so have them deleted.
        let owner = dir.metadata()?.uid();
        let own = rustix::process::geteuid().as_raw();
        if owner != own {
            let remedy = format!("if chown has changed that, run `chown {own} {shown}`, and start the watch again");
            return Err(usage_error(format!("{shown} belongs to user {owner}, and not to this one; {remedy}")));
        }
        let lock = dir.as_file().with_context(|| format!("open {shown}"))?;
        lock.try_lock().with_context(|| format!("lock {shown}; does another watch write this directory?"))?;
        Ok(Store { base, dir: Arc::new(dir), name, _lock: LockedFile(lock) })
    }

    /// Returns whether this directory contains the store.
    pub(super) fn is_in(&self, base: &DirHandle) -> bool {
        let id = |dir: &DirHandle| dir.metadata().ok().map(|found| (found.dev(), found.ino()));
        base.open_dir(&self.name).is_ok_and(|dir| id(&dir) == id(&self.dir))
    }

    pub(super) fn pending_name(number: usize) -> OsString {
        format!("{PENDING_PREFIX}{number}").into()
    }

    pub(super) fn cluster_mark(&self) -> Option<String> {
        self.dir.open_file(CLUSTER_FILE.as_ref()).and_then(io::read_to_string).ok()
    }

    pub(super) fn set_cluster_mark(&self, mark: &str) -> io::Result<()> {
        let pending = Store::pending_name(0);
        let write = |mut file: File| file.write_all(mark.as_bytes()).and_then(|()| file.sync_all());
        let written = self.dir.create_new_file(&pending).and_then(write);
        let renamed = written.and_then(|()| self.dir.rename(&pending, &self.dir, CLUSTER_FILE.as_ref()));
        self.clear_pending();
        renamed.and_then(|()| self.dir.as_file()?.sync_all())
    }

    /// Removes what a failed or interrupted change has left. If that fails, the next change reports that the name exists.
    pub(super) fn clear_pending(&self) {
        let names = self.dir.names().unwrap_or_default();
        let pending = names.iter().filter(|name| name.as_bytes().starts_with(PENDING_PREFIX.as_bytes()));
        for name in pending {
            drop(self.dir.remove_file(name));
        }
    }
}

/// Returns the error for a directory that the watch must not take over.
pub(super) fn has_foreign_content(path: &Path) -> anyhow::Error {
    usage_error(format!("{} has content that this command has not written; name a new directory", path.display()))
}

/// Reads a list of files, whose paths are separated by null bytes.
pub(super) fn read_list(store: &DirHandle, name: &OsStr) -> io::Result<BTreeSet<PathBuf>> {
    let mut list = Vec::new();
    store.open_file(name)?.read_to_end(&mut list)?;
    let paths = list.split(|byte| *byte == 0).filter(|path| !path.is_empty());
    Ok(paths.map(|path| OsStr::from_bytes(path).into()).collect())
}

/// Writes a new list. The caller flushes it.
pub(super) fn create_list<'p>(
    store: &DirHandle,
    name: &OsStr,
    paths: impl IntoIterator<Item = &'p PathBuf>,
) -> io::Result<()> {
    let paths: Vec<&[u8]> = paths.into_iter().map(|path| path.as_os_str().as_bytes()).collect();
    store.create_new_file(name)?.write_all(&paths.join(&0))
}
