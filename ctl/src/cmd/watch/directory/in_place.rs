//! The layout in which the directory itself stays, and single files are renamed into it.
//!
//! The store is inside of the directory, because a rename cannot cross a mount point. A reader that uses inotify sees only complete files.

use super::{
    store::{Store, create_list, has_foreign_content, read_list},
    tree::{Change, FileTree, move_into},
    versions,
};
use crate::{
    exit::usage_error,
    file::{DirHandle, parent_dir},
};
use anyhow::{Context as _, ensure};
use std::{
    collections::BTreeSet,
    ffi::OsStr,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

const STORE_NAME: &str = ".konsul";
const LIST_NAME: &str = "files";
/// A new file system already has this directory.
const LOST_AND_FOUND: &str = "lost+found";

/// Opens or creates the store inside `path`, whose last part is `name`. Refuses a path that was written in the other layout, and a
/// directory that has content but no store.
pub(super) fn open_store(path: &Path, name: &OsStr) -> anyhow::Result<Store> {
    let open = |path: &Path| DirHandle::create_path(path).with_context(|| format!("open {}", path.display()));
    if versions::linked_version(&open(parent_dir(path))?, name).is_some() {
        let store = path.with_file_name(versions::store_name(name));
        let path = path.display();
        let store = store.display();
        return Err(usage_error(format!("{path} was written without --in-place; remove that link and {store} first")));
    }
    let dir = open(path)?;
    let names = dir.names().with_context(|| format!("read {}", path.display()))?;
    if !dir.contains(STORE_NAME.as_ref()) && names.iter().any(|name| name != LOST_AND_FOUND) {
        return Err(has_foreign_content(path));
    }
    Store::open(dir, &path.join(STORE_NAME))
}

pub(super) fn tree(store: &Store) -> io::Result<Option<FileTree>> {
    match read_list(&store.dir, LIST_NAME.as_ref()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        paths => Ok(Some(FileTree { dir: store.base.try_clone()?, paths: paths? })),
    }
}

/// Prepares all new files before the first one is renamed, so that a full disk changes nothing.
pub(super) fn update(store: &Store, before: Option<&FileTree>, change: &Change<'_>) -> anyhow::Result<()> {
    let is_reserved = change.files.keys().any(|path| path.starts_with(STORE_NAME));
    ensure!(!is_reserved, "a key needs the name {STORE_NAME}, which --in-place reserves; rename or delete that key");
    let empty = FileTree { dir: store.base.try_clone()?, paths: BTreeSet::new() };
    let before = before.unwrap_or(&empty);
    // This fails if an entry that the watch has not written is in the way.
    before.foreign_entries(change.files)?;

    for (number, path) in change.outdated.iter().enumerate() {
        change.access.create_file(&store.dir, &Store::pending_name(number), &change.files[*path])?;
    }
    // The list names the old and the new files during the change, so that none of them looks foreign after a crash.
    let both: BTreeSet<&PathBuf> = before.paths.iter().chain(change.files.keys()).collect();
    let interim_list = Store::pending_name(change.outdated.len());
    let final_list = Store::pending_name(change.outdated.len() + 1);
    create_list(&store.dir, &interim_list, both)?;
    create_list(&store.dir, &final_list, change.files.keys())?;
    install_list(store, &interim_list)?;

    before.remove_except(change.files)?;
    for (number, path) in change.outdated.iter().enumerate() {
        move_into(&store.dir, &Store::pending_name(number), &store.base, path)
            .with_context(|| format!("replace {}", path.display()))?;
    }
    Ok(install_list(store, &final_list)?)
}

/// Makes this pending list the current one, after all changes before it are on disk.
fn install_list(store: &Store, pending: &OsStr) -> io::Result<()> {
    store.dir.sync_file_system()?;
    store.dir.rename(pending, &store.dir, LIST_NAME.as_ref())?;
    store.dir.as_file()?.sync_all()
}
