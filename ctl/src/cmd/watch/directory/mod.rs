//! A directory with one file for each key.
//!
//! It has one of two layouts: [`versions`] changes all files at once, and [`in_place`] keeps the directory itself. Both have a store, which
//! is a hidden directory for the list of the written files, and for files that are not complete yet. Only files in that list are ever
//! replaced or deleted.
//!
//! The watch usually runs as root, while the directory or its parent may belong to the application. So all access goes through handles.

mod in_place;
mod store;
mod tree;
mod versions;

pub(super) use tree::FileAccess;

use super::file_names::Files;
use crate::{
    exit::usage_error,
    file::{DirHandle, parent_dir},
};
use anyhow::Context as _;
use std::{
    ffi::OsString,
    io,
    path::{Path, PathBuf},
};
use store::Store;
use tokio::task::JoinSet;
use tree::{Change, FileTree};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Versions,
    InPlace,
}

pub(super) struct KeyDirectory {
    path: PathBuf,
    /// The last part of the path.
    name: OsString,
    layout: Layout,
    access: FileAccess,
    store: Store,
    /// The files that were last written, or found complete.
    written: Option<Files>,
    /// Whether the last change failed after its files were in place. It has to be repeated, or its command would never run.
    is_unfinished: bool,
    /// The tasks that remove replaced versions.
    removals: JoinSet<()>,
}

impl KeyDirectory {
    pub(super) fn open(path: &Path, layout: Layout, access: FileAccess) -> anyhow::Result<KeyDirectory> {
        let name =
            path.file_name().ok_or_else(|| usage_error(format!("{} does not end with a name", path.display())))?;
        let path = parent_dir(path).join(name);
        let store = match layout {
            Layout::Versions => versions::open_store(&path, name)?,
            Layout::InPlace => in_place::open_store(&path, name)?,
        };
        let name = name.to_owned();
        let removals = JoinSet::new();
        let directory =
            KeyDirectory { path, name, layout, access, store, written: None, is_unfinished: false, removals };
        // This only checks that the written files can be listed.
        directory.tree().with_context(|| format!("read {}", directory.path.display()))?;
        directory.clean_up();
        Ok(directory)
    }

    /// Returns the files that the path leads to, if any were written. Opens the directory again if it was removed or replaced.
    fn reopen_and_list(&mut self) -> anyhow::Result<Option<FileTree>> {
        let base = match self.layout {
            Layout::Versions => parent_dir(&self.path),
            Layout::InPlace => &self.path,
        };
        match DirHandle::create_path(base) {
            Ok(base) if self.store.is_in(&base) => self.store.base = base,
            Ok(_) | Err(_) => *self = KeyDirectory::open(&self.path, self.layout, self.access)?,
        }
        self.tree().with_context(|| format!("read {}", self.path.display()))
    }

    fn tree(&self) -> io::Result<Option<FileTree>> {
        match self.layout {
            Layout::Versions => versions::linked_tree(&self.store, &self.name),
            Layout::InPlace => in_place::tree(&self.store),
        }
    }

    pub(super) fn exists(&mut self) -> bool {
        matches!(self.reopen_and_list(), Ok(Some(_)))
    }

    /// Returns the first file that writing these files would remove.
    pub(super) fn first_removed_by(&mut self, files: &Files) -> Option<PathBuf> {
        self.reopen_and_list().ok()??.paths.into_iter().find(|path| !files.contains_key(path))
    }

    /// Returns the mark of the cluster that the files come from. Versions before 2.0 record none.
    pub(super) fn cluster(&self) -> Option<String> {
        self.store.cluster_mark()
    }

    /// Records the cluster that the files belong to from now on.
    pub(super) fn set_cluster(&mut self, mark: &str) -> anyhow::Result<()> {
        self.reopen_and_list()?;
        if self.cluster().is_none_or(|known| known != mark) {
            self.store.set_cluster_mark(mark).with_context(|| format!("write {}", self.path.display()))?;
        }
        Ok(())
    }

    /// Returns whether these files were written last. A later edit does not count, because an application that rewrites one of its files
    /// would be restarted without end.
    pub(super) fn has(&mut self, files: &Files) -> bool {
        if !self.exists() || self.is_unfinished {
            return false;
        }
        if self.written.is_none() && self.is_on_disk(files) {
            self.written = Some(files.clone());
        }
        self.written.as_ref() == Some(files)
    }

    /// Like `has`, but the files whose paths `is_ignored` accepts may differ, be missing or be left over.
    pub(super) fn has_except(&mut self, files: &Files, is_ignored: impl Fn(&Path) -> bool) -> bool {
        if !self.exists() || self.is_unfinished {
            return false;
        }
        let is_compared = |path: &&PathBuf| !is_ignored(path);
        if let Some(written) = &self.written {
            let wanted = files.iter().filter(|(path, _)| is_compared(path));
            return written.iter().filter(|(path, _)| is_compared(path)).eq(wanted);
        }
        // The last written files are unknown, so the comparison reads the disk.
        let Ok(Some(tree)) = self.tree() else { return false };
        let has_same_names = tree.paths.iter().filter(is_compared).eq(files.keys().filter(is_compared));
        has_same_names && Change::new(Some(&tree), files, self.access).outdated.into_iter().all(&is_ignored)
    }

    /// Returns the files that were written last, or `None` if there are none or they cannot be read.
    pub(super) fn read_files(&self) -> Option<Files> {
        self.written.clone().or_else(|| self.tree().ok()??.read().ok())
    }

    fn is_on_disk(&self, files: &Files) -> bool {
        let Ok(Some(tree)) = self.tree() else { return false };
        tree.lists(files) && Change::new(Some(&tree), files, self.access).is_empty()
    }

    /// Replaces the files, including those that were edited. A name that is taken or a full disk leaves the directory as it was.
    pub(super) fn write(&mut self, files: Files) -> anyhow::Result<()> {
        let before = self.reopen_and_list()?;
        self.written = None;
        let applied = self.apply(before.as_ref(), &files);
        self.store.clear_pending();
        self.is_unfinished = applied.is_err() && self.is_on_disk(&files);
        applied.with_context(|| format!("write {}", self.path.display()))?;
        self.written = Some(files);
        Ok(())
    }

    fn apply(&mut self, before: Option<&FileTree>, files: &Files) -> anyhow::Result<()> {
        let change = Change::new(before, files, self.access);
        // If the names stay the same and only one file changes, one rename replaces it. That is atomic in both layouts.
        if let Some(tree) = before
            && tree.lists(files)
            && let Some((path, content)) = change.only_file()
        {
            let pending = Store::pending_name(0);
            self.access.create_file(&self.store.dir, &pending, content)?.sync_all()?;
            let directory = tree::move_into(&self.store.dir, &pending, &tree.dir, path)?;
            directory.as_file()?.sync_all()?;
            return Ok(());
        }
        match self.layout {
            Layout::Versions => versions::replace(&self.store, &self.name, before, &change, &mut self.removals),
            Layout::InPlace => in_place::update(&self.store, before, &change),
        }
    }

    fn clean_up(&self) {
        self.store.clear_pending();
        // If the store was moved, a link elsewhere may name any of its versions.
        if self.layout == Layout::Versions && self.store.is_in(&self.store.base) {
            versions::remove_replaced(&self.store, &self.name);
        }
    }
}

impl Drop for KeyDirectory {
    /// Leaves no old password behind.
    fn drop(&mut self) {
        self.clean_up();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::{getegid, geteuid};
    use std::{
        fs,
        os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink},
    };

    const LAYOUTS: [Layout; 2] = [Layout::Versions, Layout::InPlace];

    fn open(path: &Path, layout: Layout, mode: u32) -> anyhow::Result<KeyDirectory> {
        KeyDirectory::open(path, layout, FileAccess { uid: geteuid().as_raw(), gid: getegid().as_raw(), mode })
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
        let mut directory = open(&path, Layout::Versions, 0o640).unwrap();
        directory.write(files(&[("db/user", "1"), ("db/password", "1"), ("gone", "1"), ("same", "1")])).unwrap();
        let opened = fs::canonicalize(&path).unwrap();
        directory.write(files(&[("db/user", "2"), ("db/password", "2"), ("same", "1")])).unwrap();
        assert_eq!(["db/user", "db/password", "gone"].map(|name| read(&opened.join(name))), ["1"; 3]);
        assert_eq!(["db/user", "db/password", "gone"].map(|name| read(&path.join(name))), ["2", "2", "absent"]);
        assert_eq!(fs::metadata(path.join("same")).unwrap().mode() & 0o777, 0o640);
        tokio::time::sleep(2 * versions::REPLACED_VERSION_GRACE_PERIOD).await;
        assert!(!opened.exists());

        let opened = fs::canonicalize(&path).unwrap();
        directory.write(files(&[("db/user", "2"), ("db/password", "3"), ("same", "1")])).unwrap();
        assert_eq!((fs::canonicalize(&path).unwrap(), read(&path.join("db/password"))), (opened, "3".to_owned()));
    }

    #[tokio::test]
    async fn files_that_others_have_written_are_never_deleted() {
        for layout in LAYOUTS {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("settings");
            fs::create_dir(&path).unwrap();
            fs::write(path.join("theirs"), "x").unwrap();
            assert!(open(&path, layout, 0o600).is_err_and(|error| error.to_string().contains("has not written")));
            fs::remove_file(path.join("theirs")).unwrap();

            let mut directory = open(&path, layout, 0o600).unwrap();
            directory.write(files(&[("db/user", "1")])).unwrap();
            fs::write(path.join("db/theirs"), "x").unwrap();
            for colliding in ["db", "db/theirs", "db/theirs/below"] {
                assert!(directory.write(files(&[(colliding, "2")])).is_err());
                assert_eq!(read(&path.join("db/user")), "1");
            }
            directory.write(Files::new()).unwrap();
            drop(directory);
            assert_eq!(["db/user", "db/theirs"].map(|name| read(&path.join(name))), ["absent", "x"]);
            if layout == Layout::Versions {
                let store = fs::read_dir(dir.path().join(".settings.konsul")).unwrap();
                assert_eq!(store.count(), 2, "one version and its list");
            }
        }
    }

    #[tokio::test]
    async fn the_next_watch_continues_with_the_files_unless_they_were_changed() {
        for layout in LAYOUTS {
            let dir = tempfile::tempdir().unwrap();
            let (path, wanted) = (dir.path().join("settings"), files(&[("a", "1"), ("b", "2")]));
            let mut first = open(&path, layout, 0o600).unwrap();
            first.write(wanted.clone()).unwrap();
            assert!(open(&path, layout, 0o600).is_err_and(|error| error.to_string().contains("another watch")));
            drop(first);
            assert!(open(&path, layout, 0o600).unwrap().has(&wanted));
            assert!(!open(&path, layout, 0o644).unwrap().has(&wanted));
            fs::write(path.join("a"), "9").unwrap();
            let mut next = open(&path, layout, 0o600).unwrap();
            assert!(!next.has(&wanted));
            next.write(wanted.clone()).unwrap();
            assert_eq!(read(&path.join("a")), "1");

            fs::remove_dir_all(&path).unwrap();
            assert!(!next.has(&wanted));
            next.write(wanted).unwrap();
            assert_eq!(read(&path.join("b")), "2");
        }
    }

    #[tokio::test]
    async fn an_edited_file_is_no_change_but_the_next_change_repairs_it() {
        for layout in LAYOUTS {
            let dir = tempfile::tempdir().unwrap();
            let (path, first) = (dir.path().join("settings"), files(&[("a", "1"), ("b", "1"), ("c", "1")]));
            let mut directory = open(&path, layout, 0o600).unwrap();
            directory.write(first.clone()).unwrap();
            fs::write(path.join("a"), "9").unwrap();
            fs::remove_file(path.join("b")).unwrap();
            assert!(directory.has(&first));
            directory.write(files(&[("a", "1"), ("b", "1"), ("c", "2")])).unwrap();
            assert_eq!(["a", "b", "c"].map(|name| read(&path.join(name))), ["1", "1", "2"]);
        }
    }

    #[tokio::test]
    async fn a_directory_of_version_0_6_is_continued_in_its_layout() {
        let dir = tempfile::tempdir().unwrap();
        let (path, store) = (dir.path().join("settings"), dir.path().join(".settings.konsul"));
        fs::create_dir_all(store.join("vAb3xYz/db")).unwrap();
        fs::write(store.join("vAb3xYz.files"), "db/user\0old").unwrap();
        for name in ["db/user", "old"] {
            fs::write(store.join("vAb3xYz").join(name), "1").unwrap();
            fs::set_permissions(store.join("vAb3xYz").join(name), fs::Permissions::from_mode(0o600)).unwrap();
        }
        symlink(".settings.konsul/vAb3xYz", &path).unwrap();
        assert!(
            open(&path, Layout::InPlace, 0o600).is_err_and(|error| error.to_string().contains("without --in-place"))
        );

        let mut directory = open(&path, Layout::Versions, 0o600).unwrap();
        assert!(directory.has(&files(&[("db/user", "1"), ("old", "1")])));
        directory.write(files(&[("db/user", "1"), ("new", "2")])).unwrap();
        let target = fs::read_link(&path).unwrap();
        assert_eq!(target.parent(), Some(".settings.konsul".as_ref()));
        assert_eq!(read(&dir.path().join(target).with_extension("files")), "db/user\0new");
    }

    #[tokio::test]
    async fn in_place_the_directories_and_the_unchanged_files_stay_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("settings");
        fs::create_dir_all(path.join("lost+found")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
        let mut directory = open(&path, Layout::InPlace, 0o600).unwrap();
        directory.write(files(&[("same", "1"), ("db/old", "1"), ("a", "1"), ("b/c", "1")])).unwrap();
        let opened = ["", "db", "same"].map(|name| fs::File::open(path.join(name)).unwrap());
        directory.write(files(&[("same", "1"), ("db/new", "2"), ("a/c", "2"), ("b", "2")])).unwrap();
        assert_eq!(["db/old", "db/new", "a/c", "b"].map(|name| read(&path.join(name))), ["absent", "2", "2", "2"]);
        assert!(opened.iter().all(|file| file.metadata().unwrap().nlink() > 0));
        assert_eq!(fs::symlink_metadata(&path).unwrap().mode() & 0o777, 0o700);
        assert!(directory.write(files(&[(".konsul/files", "x")])).is_err());
    }

    /// Each case replaces one entry with a link, as the owner of its parent can.
    #[tokio::test]
    async fn a_planted_link_leads_no_change_out_of_the_directory() {
        let cases = [
            (Layout::Versions, ".settings.konsul"),
            (Layout::Versions, "settings"),
            (Layout::Versions, "VERSION"),
            (Layout::Versions, "VERSION/db"),
            (Layout::InPlace, "settings/.konsul"),
            (Layout::InPlace, "settings/db"),
        ];
        let changes = [&[("db/password", "2")][..], &[("db/password", "2"), ("new", "2")], &[]];
        for ((layout, replaced), change) in cases.into_iter().flat_map(|case| changes.map(|change| (case, change))) {
            let dir = tempfile::tempdir().unwrap();
            let (path, outside) = (dir.path().join("settings"), dir.path().join("outside"));
            let mut directory = open(&path, layout, 0o600).unwrap();
            directory.write(files(&[("db/password", "1")])).unwrap();
            let version = fs::read_link(&path).unwrap_or_default();
            let replaced = dir.path().join(replaced.replace("VERSION", version.to_str().unwrap()));
            let password = fs::canonicalize(path.join("db/password")).unwrap();
            let real = fs::canonicalize(&replaced).unwrap();
            // The link leads to the same names, so each access by path would succeed.
            fs::rename(&real, &outside).unwrap();
            drop(fs::remove_file(&replaced));
            symlink(&outside, &replaced).unwrap();
            let listing = || std::process::Command::new("ls").arg("-AiR").arg(&outside).output().unwrap().stdout;
            let before = listing();
            drop(directory.write(files(change)));
            assert_eq!(listing(), before, "{replaced:?}, {change:?}");
            if let Ok(moved) = password.strip_prefix(&real) {
                assert_eq!(read(&outside.join(moved)), "1");
            }
        }
    }
}
