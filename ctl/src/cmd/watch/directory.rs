//! A directory whose files change all at once.
//!
//! Its path is a symbolic link to one version of the files: `settings` → `.settings.konsul/vXXXXXX`. A change builds the next version from
//! hard links and new files, and replaces the link. The change of a single value needs no new version, because one rename is atomic.
//! Beside each version is the list of its files. Only files in that list are ever deleted; others move on to the next version.

use super::file_names::Files;
use crate::{exit::usage_error, file::parent_dir};
use anyhow::{Context as _, bail};
use std::{
    collections::BTreeSet,
    ffi::{OsStr, OsString},
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, symlink},
    },
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::task::JoinSet;

/// How long a replaced version stays, for readers that have opened it.
const REPLACED_VERSION_GRACE_PERIOD: Duration = Duration::from_secs(10);
const VERSION_PREFIX: &str = "v";
const LIST_EXTENSION: &str = "files";
/// The name in the store under which a file or the link is written before it is renamed.
const PENDING_NAME: &str = "pending";
/// The directories belong to the user of the watch, so that the owner of the files cannot plant links in them.
const DIRECTORY_MODE: u32 = 0o755;

/// The owner and the mode of the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileAccess {
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) mode: u32,
}

pub(super) struct KeyDirectory {
    link: PathBuf,
    /// The directory with the versions.
    store: PathBuf,
    /// Locked, so that no second watch writes the same directory.
    _store_lock: File,
    access: FileAccess,
    current: Option<Version>,
    /// The tasks that remove replaced versions.
    removals: JoinSet<()>,
}

struct Version {
    path: PathBuf,
    /// The files that were written there.
    names: BTreeSet<PathBuf>,
    /// Those of them that have the right owner and mode.
    intact: Files,
}

impl KeyDirectory {
    pub(super) fn open(path: &Path, access: FileAccess) -> anyhow::Result<KeyDirectory> {
        let name =
            path.file_name().ok_or_else(|| usage_error(format!("{} does not end with a name", path.display())))?;
        let store_name = OsString::from_iter([OsStr::new("."), name, OsStr::new(".konsul")]);
        let (link, store) = (parent_dir(path).join(name), parent_dir(path).join(&store_name));
        let is_own_link = fs::read_link(&link).is_ok_and(|target| target.parent() == Some(store_name.as_ref()));
        let is_empty = || !link.is_symlink() && fs::read_dir(&link).is_ok_and(|mut entries| entries.next().is_none());
        if !is_own_link && fs::symlink_metadata(&link).is_ok() && !is_empty() {
            let text =
                format!("{} has content that this command has not written; name a new directory", link.display());
            return Err(usage_error(text));
        }
        create_directories(&store).with_context(|| format!("create {}", store.display()))?;
        let store_lock = open_store(&store)?;
        let mut directory =
            KeyDirectory { link, store, _store_lock: store_lock, access, current: None, removals: JoinSet::new() };
        directory.current = directory.read_current().with_context(|| format!("read {}", directory.link.display()))?;
        directory.remove_replaced_versions();
        Ok(directory)
    }

    /// Returns the version that the link names.
    fn linked_version(&self) -> Option<PathBuf> {
        Some(self.store.join(fs::read_link(&self.link).ok()?.file_name()?)).filter(|path| path.is_dir())
    }

    fn read_current(&self) -> io::Result<Option<Version>> {
        let Some(path) = self.linked_version() else { return Ok(None) };
        let names = read_list(&path)?;
        let mut intact = Files::new();
        for name in &names {
            let Ok(found) = fs::symlink_metadata(path.join(name)) else { continue };
            let access = FileAccess { uid: found.uid(), gid: found.gid(), mode: found.mode() & 0o7777 };
            if found.is_file() && access == self.access {
                intact.insert(name.clone(), fs::read(path.join(name))?);
            }
        }
        Ok(Some(Version { path, names, intact }))
    }

    /// Returns the version that was written last, unless somebody has removed it.
    fn current(&self) -> Option<&Version> {
        self.current.as_ref().filter(|version| self.linked_version().as_ref() == Some(&version.path))
    }

    pub(super) fn exists(&self) -> bool {
        self.current().is_some()
    }

    pub(super) fn has(&self, files: &Files) -> bool {
        self.current().is_some_and(|version| version.names.len() == files.len() && version.intact == *files)
    }

    /// Replaces the files. After an error, the directory is as it was.
    pub(super) fn write(&mut self, files: Files) -> anyhow::Result<()> {
        let same_names = self.current().filter(|version| version.names.iter().eq(files.keys()));
        let only_change = same_names.and_then(|version| {
            let mut changed = files.iter().filter(|(name, content)| version.intact.get(*name) != Some(content));
            changed.next().filter(|_| changed.next().is_none()).map(|change| (version.path.clone(), change))
        });
        let path = match only_change {
            Some((path, (name, content))) => {
                self.replace_file(&path.join(name), content).map(|()| path).map_err(Into::into)
            }
            None => self.replace_version(&files),
        };
        let path = path.with_context(|| format!("write {}", self.link.display()))?;
        if let Some(replaced) = self.current.take().map(|replaced| replaced.path).filter(|replaced| *replaced != path) {
            while self.removals.try_join_next().is_some() {}
            self.removals.spawn(async move {
                tokio::time::sleep(REPLACED_VERSION_GRACE_PERIOD).await;
                remove_version(&replaced);
            });
        }
        self.current = Some(Version { path, names: files.keys().cloned().collect(), intact: files });
        Ok(())
    }

    fn replace_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let pending = self.clear_pending_path()?;
        self.create_file(&pending, content)?.sync_all()?;
        create_directories(parent_dir(path))?;
        rename_durably(&pending, path)
    }

    fn replace_version(&self, files: &Files) -> anyhow::Result<PathBuf> {
        let before = self.current();
        let foreign = before.map(Version::foreign_entries).transpose()?.unwrap_or_default();
        let is_in_the_way =
            |entry: &&PathBuf| files.keys().any(|name| name.starts_with(entry) || entry.starts_with(name));
        if let Some(entry) = foreign.iter().find(is_in_the_way) {
            bail!("a key needs the name {}, which this command has not written; move that away", entry.display());
        }
        create_directories(&self.store)?;
        let next = tempfile::Builder::new().prefix(VERSION_PREFIX).tempdir_in(&self.store)?.keep();
        // The library returns an absolute path, which would never equal that of the link's target.
        let next = self.store.join(next.file_name().context("the new version has no name")?);
        if let Err(error) = self.fill_version(&next, files).and_then(|()| self.switch_link(&next)) {
            if self.linked_version().as_ref() != Some(&next) {
                remove_version(&next);
            }
            return Err(error.into());
        }
        if let Some(Version { path, .. }) = before {
            for entry in foreign {
                create_directories(parent_dir(&next.join(&entry)))?;
                fs::rename(path.join(&entry), next.join(&entry))?;
            }
        }
        Ok(next)
    }

    fn fill_version(&self, path: &Path, files: &Files) -> io::Result<()> {
        let list: Vec<&[u8]> = files.keys().map(|name| name.as_os_str().as_bytes()).collect();
        #[expect(clippy::disallowed_methods, reason = "flushed below, before the version is linked")]
        fs::write(path.with_extension(LIST_EXTENSION), list.join(&0))?;
        fs::set_permissions(path, Permissions::from_mode(DIRECTORY_MODE))?;
        let before = self.current();
        for (name, content) in files {
            let file = path.join(name);
            create_directories(parent_dir(&file))?;
            let unchanged = before.filter(|version| version.intact.get(name) == Some(content));
            // The link fails if somebody has deleted the file.
            if unchanged.is_none_or(|version| fs::hard_link(version.path.join(name), &file).is_err()) {
                self.create_file(&file, content)?;
            }
        }
        // One flush for thousands of files. Without it, they could be empty after a power cut.
        Ok(rustix::fs::syncfs(File::open(path)?)?)
    }

    fn switch_link(&self, version: &Path) -> io::Result<()> {
        let pending = self.clear_pending_path()?;
        // Relative, so that it also works in a container that has the parent directory.
        symlink(PathBuf::from_iter([self.store.file_name(), version.file_name()].into_iter().flatten()), &pending)?;
        if !self.link.is_symlink() && self.link.exists() {
            fs::remove_dir(&self.link)?;
        }
        rename_durably(&pending, &self.link)
    }

    fn clear_pending_path(&self) -> io::Result<PathBuf> {
        let path = self.store.join(PENDING_NAME);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(path),
        }
    }

    fn create_file(&self, path: &Path, content: &[u8]) -> io::Result<File> {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(content)?;
        fchown(&file, Some(self.access.uid), Some(self.access.gid))?;
        file.set_permissions(Permissions::from_mode(self.access.mode))?;
        Ok(file)
    }

    fn remove_replaced_versions(&self) {
        let linked = self.linked_version();
        let entries = fs::read_dir(&self.store).into_iter().flatten().flatten().map(|entry| entry.path());
        entries.filter(|path| path.is_dir() && Some(path) != linked.as_ref()).for_each(|path| remove_version(&path));
    }
}

impl Drop for KeyDirectory {
    /// Leaves no old password behind.
    fn drop(&mut self) {
        self.remove_replaced_versions();
    }
}

impl Version {
    /// Returns the files and directories that somebody else has put into this version.
    fn foreign_entries(&self) -> io::Result<Vec<PathBuf>> {
        let own_directories = directories_of(&self.names);
        let mut found = Vec::new();
        for directory in own_directories.iter().filter(|directory| self.path.join(directory).is_dir()) {
            for entry in fs::read_dir(self.path.join(directory))? {
                let name = directory.join(entry?.file_name());
                if !self.names.contains(&name) && !own_directories.contains(name.as_path()) {
                    found.push(name);
                }
            }
        }
        Ok(found)
    }
}

/// Returns the directories that contain these files, with the empty path for the top one.
fn directories_of(names: &BTreeSet<PathBuf>) -> BTreeSet<&Path> {
    names.iter().flat_map(|name| name.ancestors().skip(1)).chain([Path::new("")]).collect()
}

/// Opens and locks the store. One that another user has prepared could contain links and lists that lead to any file.
fn open_store(store: &Path) -> anyhow::Result<File> {
    let found = fs::symlink_metadata(store)?;
    if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() {
        return Err(usage_error(format!("{} is not a directory of this user", store.display())));
    }
    let file = File::open(store).with_context(|| format!("open {}", store.display()))?;
    file.try_lock().with_context(|| format!("lock {}; does another watch write this directory?", store.display()))?;
    Ok(file)
}

fn read_list(version: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let list = fs::read(version.with_extension(LIST_EXTENSION))?;
    let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    Ok(names.map(|name| OsStr::from_bytes(name).into()).collect())
}

/// Removes what was written into a version. Whatever else it contains stays, and so does what cannot be removed now.
fn remove_version(version: &Path) {
    let names = read_list(version).unwrap_or_default();
    names.iter().for_each(|name| drop(fs::remove_file(version.join(name))));
    directories_of(&names).into_iter().rev().for_each(|directory| drop(fs::remove_dir(version.join(directory))));
    if !version.exists() {
        drop(fs::remove_file(version.with_extension(LIST_EXTENSION)));
    }
}

/// Creates a directory and its parents, so that the owner of the files can enter them regardless of the umask.
fn create_directories(path: &Path) -> io::Result<()> {
    if !path.is_dir() {
        create_directories(parent_dir(path))?;
        fs::create_dir(path)?;
        fs::set_permissions(path, Permissions::from_mode(DIRECTORY_MODE))?;
    }
    Ok(())
}

fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(parent_dir(to))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{getegid, geteuid};

    fn open(path: &Path, mode: u32) -> anyhow::Result<KeyDirectory> {
        KeyDirectory::open(path, FileAccess { uid: geteuid().as_raw(), gid: getegid().as_raw(), mode })
    }

    fn files(pairs: &[(&str, &str)]) -> Files {
        pairs.iter().map(|(name, content)| (name.into(), content.as_bytes().to_vec())).collect()
    }

    fn read(path: &Path) -> String {
        fs::read_to_string(path).unwrap_or_else(|_| "absent".to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_keeps_its_version_while_several_files_change() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etc/settings");
        let mut directory = open(&path, 0o640).unwrap();
        directory.write(files(&[("db/user", "1"), ("db/password", "1"), ("gone", "1"), ("same", "1")])).unwrap();
        let opened = fs::canonicalize(&path).unwrap();
        directory.write(files(&[("db/user", "2"), ("db/password", "2"), ("same", "1")])).unwrap();
        assert_eq!(["db/user", "db/password", "gone"].map(|name| read(&opened.join(name))), ["1"; 3]);
        assert_eq!(["db/user", "db/password", "gone"].map(|name| read(&path.join(name))), ["2", "2", "absent"]);
        assert_eq!(fs::metadata(path.join("same")).unwrap().mode() & 0o777, 0o640);
        tokio::time::sleep(2 * REPLACED_VERSION_GRACE_PERIOD).await;
        assert!(!opened.exists());

        let opened = fs::canonicalize(&path).unwrap();
        directory.write(files(&[("db/user", "2"), ("db/password", "3"), ("same", "1")])).unwrap();
        assert_eq!((fs::canonicalize(&path).unwrap(), read(&path.join("db/password"))), (opened, "3".to_owned()));
    }

    #[tokio::test]
    async fn files_that_others_have_written_are_never_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("settings");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("theirs"), "x").unwrap();
        assert!(open(&path, 0o600).is_err_and(|error| error.to_string().contains("has not written")));
        fs::remove_file(path.join("theirs")).unwrap();

        let mut directory = open(&path, 0o600).unwrap();
        directory.write(files(&[("db/user", "1")])).unwrap();
        fs::write(path.join("db/theirs"), "x").unwrap();
        for colliding in ["db", "db/theirs", "db/theirs/below"] {
            assert!(directory.write(files(&[(colliding, "2")])).is_err());
            assert_eq!(read(&path.join("db/user")), "1");
        }
        directory.write(Files::new()).unwrap();
        drop(directory);
        assert_eq!(["db/user", "db/theirs"].map(|name| read(&path.join(name))), ["absent", "x"]);
        assert_eq!(fs::read_dir(dir.path().join(".settings.konsul")).unwrap().count(), 2, "one version and its list");
    }

    #[tokio::test]
    async fn the_next_watch_continues_with_the_files_unless_they_were_changed() {
        let dir = tempfile::tempdir().unwrap();
        let (path, wanted) = (dir.path().join("settings"), files(&[("a", "1"), ("b", "2")]));
        let mut first = open(&path, 0o600).unwrap();
        first.write(wanted.clone()).unwrap();
        assert!(open(&path, 0o600).is_err_and(|error| error.to_string().contains("another watch")));
        drop(first);
        assert!(open(&path, 0o600).unwrap().has(&wanted));
        assert!(!open(&path, 0o644).unwrap().has(&wanted));
        fs::write(path.join("a"), "edited").unwrap();
        let mut next = open(&path, 0o600).unwrap();
        assert!(!next.has(&wanted));
        fs::remove_file(&path).unwrap();
        next.write(wanted).unwrap();
        assert_eq!(read(&path.join("a")), "1");
    }
}
