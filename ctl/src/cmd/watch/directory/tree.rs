//! The files that a watch has written below a directory, and how they differ from the keys.

use crate::{cmd::watch::file_names::Files, file::DirHandle};
use anyhow::bail;
use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::{File, Permissions},
    io::{self, ErrorKind, Read as _, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

/// The owner and the mode of the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileAccess {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
}

impl FileAccess {
    pub(super) fn create_file(self, dir: &DirHandle, name: &OsStr, content: &[u8]) -> io::Result<File> {
        let mut file = dir.create_new_file(name)?;
        file.write_all(content)?;
        fchown(&file, Some(self.uid), Some(self.gid))?;
        file.set_permissions(Permissions::from_mode(self.mode))?;
        Ok(file)
    }
}

pub(super) struct FileTree {
    pub(super) dir: DirHandle,
    /// The files that were written there.
    pub(super) paths: BTreeSet<PathBuf>,
}

impl FileTree {
    /// Returns whether it has the same names as these files.
    pub(super) fn lists(&self, files: &Files) -> bool {
        self.paths.iter().eq(files.keys())
    }

    pub(super) fn read(&self) -> io::Result<Files> {
        let mut files = Files::new();
        for path in &self.paths {
            let (directory, name) = split(path);
            let mut content = Vec::new();
            self.dir.open_dir(directory)?.open_file(name)?.read_to_end(&mut content)?;
            files.insert(path.clone(), content);
        }
        Ok(files)
    }

    fn has_file(&self, path: &Path, content: &[u8], access: FileAccess) -> io::Result<bool> {
        let (directory, name) = split(path);
        let file = self.dir.open_dir(directory)?.open_file(name)?;
        let found = file.metadata()?;
        let found_access = FileAccess { uid: found.uid(), gid: found.gid(), mode: found.mode() & 0o7777 };
        if found_access != access || usize::try_from(found.len()) != Ok(content.len()) {
            return Ok(false);
        }
        let mut bytes = Vec::with_capacity(content.len());
        file.take(found.len()).read_to_end(&mut bytes)?;
        Ok(bytes == content)
    }

    /// Returns the entries that the watch has not written. Fails if one of them is in the way of the files.
    pub(super) fn foreign_entries(&self, files: &Files) -> anyhow::Result<Vec<PathBuf>> {
        let own_directories = directories_of(&self.paths);
        let mut found = Vec::new();
        for directory in own_directories.iter().copied().chain([Path::new("")]) {
            let dir = match self.dir.open_dir(directory) {
                Err(error) if is_absent(&error) => continue,
                opened => opened?,
            };
            for name in dir.names()? {
                let path = directory.join(&name);
                let is_own_directory = own_directories.contains(path.as_path()) && dir.open_dir(&name).is_ok();
                if !is_own_directory && !self.paths.contains(&path) {
                    found.push(path);
                }
            }
        }
        let is_in_the_way =
            |entry: &&PathBuf| files.keys().any(|path| path.starts_with(entry) || entry.starts_with(path));
        if let Some(entry) = found.iter().find(is_in_the_way) {
            bail!("a key needs the name {}, which this command has not written; move that away", entry.display());
        }
        Ok(found)
    }

    /// Removes the written files that are not among `kept`, and then their directories if those are empty. It continues after an error, and
    /// returns the first one of a file.
    pub(super) fn remove_except(&self, kept: &Files) -> io::Result<()> {
        let mut result = Ok(());
        for (directory, name) in self.paths.iter().filter(|path| !kept.contains_key(*path)).map(|path| split(path)) {
            match self.dir.open_dir(directory).and_then(|dir| dir.remove_file(name)) {
                Err(error) if is_absent(&error) || error.kind() == ErrorKind::IsADirectory => {}
                removed => result = result.and(removed),
            }
        }
        let needed = directories_of(kept.keys());
        for path in directories_of(&self.paths).into_iter().rev().filter(|path| !needed.contains(path)) {
            let (directory, name) = split(path);
            // This fails for a directory that has other entries, which then stays.
            drop(self.dir.open_dir(directory).and_then(|dir| dir.remove_dir(name)));
        }
        result
    }
}

/// The files that a directory is to have.
pub(super) struct Change<'f> {
    pub(super) files: &'f Files,
    pub(super) access: FileAccess,
    /// Those that it lacks, or that have another content, owner or mode there.
    pub(super) outdated: BTreeSet<&'f Path>,
}

impl<'f> Change<'f> {
    pub(super) fn new(before: Option<&FileTree>, files: &'f Files, access: FileAccess) -> Change<'f> {
        let mut outdated = BTreeSet::new();
        for (path, content) in files {
            let is_current = match before {
                Some(tree) => tree.paths.contains(path) && tree.has_file(path, content, access).unwrap_or(false),
                None => false,
            };
            if !is_current {
                outdated.insert(path.as_path());
            }
        }
        Change { files, access, outdated }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.outdated.is_empty()
    }

    /// Returns the outdated file and its new content, if there is exactly one.
    pub(super) fn only_file(&self) -> Option<(&'f Path, &'f [u8])> {
        if self.outdated.len() != 1 {
            return None;
        }
        let path = *self.outdated.first()?;
        Some((path, &self.files[path]))
    }
}

/// Renames an entry of `from` to a path below `to`, and returns the directory that now contains it.
pub(super) fn move_into(from: &DirHandle, name: &OsStr, to: &DirHandle, path: &Path) -> io::Result<DirHandle> {
    let (directory, new_name) = split(path);
    let dir = to.create_dirs(directory)?;
    from.rename(name, &dir, new_name)?;
    Ok(dir)
}

/// Returns the directory and the name of a relative path.
pub(super) fn split(path: &Path) -> (&Path, &OsStr) {
    (path.parent().unwrap_or(path), path.file_name().unwrap_or_default())
}

/// Returns the directories that contain these files, without the top one.
fn directories_of<'p>(paths: impl IntoIterator<Item = &'p PathBuf>) -> BTreeSet<&'p Path> {
    let ancestors = paths.into_iter().flat_map(|path| path.ancestors().skip(1));
    ancestors.filter(|directory| !directory.as_os_str().is_empty()).collect()
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}
