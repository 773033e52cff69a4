//! The layout in which all files change at once.
//!
//! The path is a symbolic link to one version of the files: `settings` → `.settings.konsul/v123`. A change builds the next version from
//! hard links and new files, and replaces the link. Beside each version is its list. Files that are not in it move on to the next version.

use super::{
    store::{Store, create_list, has_foreign_content, read_list},
    tree::{Change, FileTree, move_into, split},
};
use crate::{
    cmd::watch::file_names::Files,
    file::{DirHandle, parent_dir},
    format::duration::now_ms,
};
use anyhow::{Context as _, bail};
use rustix::fs::{AtFlags, linkat, symlinkat};
use std::{
    ffi::{OsStr, OsString},
    io::{self, ErrorKind},
    os::unix::ffi::OsStrExt as _,
    path::Path,
    sync::Arc,
    time::Duration,
};
use tokio::task::JoinSet;

/// How long a replaced version stays, for readers that have opened it.
pub(super) const REPLACED_VERSION_GRACE_PERIOD: Duration = Duration::from_secs(10);
const VERSION_PREFIX: &str = "v";
const LIST_EXTENSION: &str = "files";

pub(super) fn store_name(link: &OsStr) -> OsString {
    OsString::from_iter([OsStr::new("."), link, OsStr::new(".konsul")])
}

pub(super) fn open_store(path: &Path, link: &OsStr) -> anyhow::Result<Store> {
    let parent = DirHandle::create_path(parent_dir(path)).with_context(|| format!("open {}", path.display()))?;
    let is_empty = || parent.open_dir(link).and_then(|dir| dir.names()).is_ok_and(|names| names.is_empty());
    if parent.contains(link) && linked_version(&parent, link).is_none() && !is_empty() {
        return Err(has_foreign_content(path));
    }
    Store::open(parent, &path.with_file_name(store_name(link)))
}

/// Returns the name of the version that the link names, if it is a link into its store.
pub(super) fn linked_version(parent: &DirHandle, link: &OsStr) -> Option<OsString> {
    let target = parent.read_link(link).ok()?;
    if target.parent() != Some(store_name(link).as_ref()) {
        return None;
    }
    target.file_name().map(OsStr::to_owned)
}

pub(super) fn linked_tree(store: &Store, link: &OsStr) -> io::Result<Option<FileTree>> {
    let Some(version) = linked_version(&store.base, link) else { return Ok(None) };
    let Ok(dir) = store.dir.open_dir(&version) else { return Ok(None) };
    Ok(Some(FileTree { dir, paths: read_list(&store.dir, &list_name(&version))? }))
}

/// Links a new version, and moves the entries that the watch has not written into it. A task in `removals` removes the previous version
/// later.
pub(super) fn replace(
    store: &Store,
    link: &OsStr,
    before: Option<&FileTree>,
    change: &Change<'_>,
    removals: &mut JoinSet<()>,
) -> anyhow::Result<()> {
    let foreign = match before {
        Some(tree) => tree.foreign_entries(change.files)?,
        None => Vec::new(),
    };
    let replaced = linked_version(&store.base, link);
    let (version, new_dir) = create_version(&store.dir)?;
    let filled = fill_version(store, &version, &new_dir, before, change).map_err(anyhow::Error::from);
    if let Err(error) = filled.and_then(|()| switch_link(store, link, &version)) {
        // The link may have been switched before the error, and then its version has to stay.
        let is_linked = linked_version(&store.base, link).as_ref() == Some(&version);
        if !is_linked {
            remove_version(&store.dir, &version);
        }
        return Err(error);
    }
    let Some(before) = before else { return Ok(()) };
    let Some(replaced) = replaced else { return Ok(()) };
    let store_dir = Arc::clone(&store.dir);
    // This drops the results of finished removals.
    while removals.try_join_next().is_some() {}
    removals.spawn(async move {
        tokio::time::sleep(REPLACED_VERSION_GRACE_PERIOD).await;
        remove_version(&store_dir, &replaced);
    });
    for entry in foreign {
        let (directory, name) = split(&entry);
        move_into(&before.dir.open_dir(directory)?, name, &new_dir, &entry)?;
    }
    Ok(())
}

fn create_version(store: &DirHandle) -> io::Result<(OsString, DirHandle)> {
    let mut number = now_ms();
    loop {
        let version = OsString::from(format!("{VERSION_PREFIX}{number}"));
        match store.create_new_dir(&version) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            created => return Ok((version, created?)),
        }
    }
}

/// Writes the list of a new version, and then its files.
fn fill_version(
    store: &Store,
    version_name: &OsStr,
    version: &DirHandle,
    before: Option<&FileTree>,
    change: &Change<'_>,
) -> io::Result<()> {
    create_list(&store.dir, &list_name(version_name), change.files.keys())?;
    for (path, content) in change.files {
        let (directory, name) = split(path);
        let dir = version.create_dirs(directory)?;
        let is_linked = match before {
            Some(tree) if !change.outdated.contains(path.as_path()) => link_old_file(tree, path, &dir),
            Some(_) | None => false,
        };
        if !is_linked {
            change.access.create_file(&dir, name, content)?;
        }
    }
    // Without a flush, the files could be empty after a power cut.
    version.sync_file_system()
}

/// Gives a file of the previous version a second name in `to`. Returns false if that fails, as for a file that has just been deleted.
fn link_old_file(before: &FileTree, path: &Path, to: &DirHandle) -> bool {
    let (directory, name) = split(path);
    let Ok(old_dir) = before.dir.open_dir(directory) else { return false };
    linkat(old_dir, name, to, name, AtFlags::empty()).is_ok()
}

/// Points `link` to this version by renaming a new symbolic link over it.
fn switch_link(store: &Store, link: &OsStr, version: &OsStr) -> anyhow::Result<()> {
    let pending = Store::pending_name(0);
    // Relative, so that it also works in a container that has the parent directory.
    symlinkat(Path::new(&store.name).join(version), &store.dir, &pending)?;
    // A rename cannot replace a directory with a link, so an empty directory of that name is removed first.
    if store.base.open_dir(link).is_ok() {
        match store.base.remove_dir(link) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                bail!("a mount point cannot become a symbolic link; add --in-place")
            }
            removed => removed?,
        }
    }
    store.dir.rename(&pending, &store.base, link)?;
    Ok(store.base.as_file()?.sync_all()?)
}

/// Removes all versions except the linked one.
pub(super) fn remove_replaced(store: &Store, link: &OsStr) {
    let linked = linked_version(&store.base, link);
    let names = store.dir.names().unwrap_or_default();
    let versions = names.iter().filter(|name| name.as_bytes().starts_with(VERSION_PREFIX.as_bytes()));
    for version in versions.filter(|name| Some(*name) != linked.as_ref()) {
        remove_version(&store.dir, version);
    }
}

/// Removes what was written into a version. Whatever else it contains stays, and so does what cannot be removed now.
fn remove_version(store: &DirHandle, version: &OsStr) {
    let Ok(dir) = store.open_dir(version) else { return };
    let list = list_name(version);
    drop(FileTree { dir, paths: read_list(store, &list).unwrap_or_default() }.remove_except(&Files::new()));
    if store.remove_dir(version).is_ok() {
        drop(store.remove_file(&list));
    }
}

fn list_name(version: &OsStr) -> OsString {
    Path::new(version).with_extension(LIST_EXTENSION).into()
}
