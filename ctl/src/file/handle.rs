//! Handles of directories, for a process that works in a directory which another user can change.
//!
//! That user can replace any part of a path with a symbolic link between two system calls. A handle keeps referring to the directory that
//! was opened, and its methods follow no link.

use rustix::{
    fs::{AtFlags, Mode, OFlags, PROC_SUPER_MAGIC},
    io::Errno,
    process::geteuid,
};
use std::{
    ffi::{OsStr, OsString},
    fs::{File, Metadata, Permissions},
    io,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::{
            ffi::{OsStrExt as _, OsStringExt as _},
            fs::{MetadataExt as _, PermissionsExt as _},
        },
    },
    path::{Component, Path, PathBuf},
};

/// Every user may enter a new directory, regardless of the umask. Only its owner may change it.
const DIRECTORY_MODE: u32 = 0o755;
/// The number of links that Linux follows in one path.
const LINKS_MAX: u32 = 40;
/// `O_PATH` needs no permission to list the directory, like the lookup of a path.
const DIRECTORY_FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

#[derive(Debug)]
pub(crate) struct DirHandle(File);

/// Selects whether the lookup of a path creates a missing directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Create,
    Fail,
}

impl DirHandle {
    /// Opens a path that the operator has named, and creates its missing directories.
    ///
    /// It follows the links of root and of this user. A link of another user may only lead to a directory of that user, who thus gains no
    /// access through it.
    pub(crate) fn create_path(path: &Path) -> io::Result<DirHandle> {
        let start = rustix::fs::open(if path.has_root() { "/" } else { "." }, DIRECTORY_FLAGS, Mode::empty())?;
        DirHandle(start.into()).resolve(path, IfMissing::Create, &mut 0)
    }

    /// Opens `path` from this directory, one name at a time, and follows the symbolic links that `follow` allows. `links` counts them.
    fn resolve(self, path: &Path, if_missing: IfMissing, links: &mut u32) -> io::Result<DirHandle> {
        let mut dir = self;
        for name in path {
            dir = match dir.child(name, if_missing) {
                Err(error) if error.kind() == io::ErrorKind::NotADirectory => dir.follow(name, links)?,
                opened => opened?,
            };
        }
        Ok(dir)
    }

    /// Opens the directory to which the symbolic link `name` points, if the owners of both allow it. `links` counts the links that one path
    /// has followed.
    fn follow(self, name: &OsStr, links: &mut u32) -> io::Result<DirHandle> {
        // The owner and the target have to be those of the same link.
        let link = self.open_entry(name, OFlags::PATH, Mode::empty())?;
        let link_metadata = link.metadata()?;
        if !link_metadata.is_symlink() {
            return Err(Errno::NOTDIR.into());
        }
        *links += 1;
        if *links > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        let target = if rustix::fs::fstatfs(&link)?.f_type == PROC_SUPER_MAGIC {
            // Only the kernel can follow a link such as /proc/PID/root.
            DirHandle(rustix::fs::openat(&self, name, DIRECTORY_FLAGS, Mode::empty())?.into())
        } else {
            self.resolve(&read_link(&link, OsStr::new(""))?, IfMissing::Fail, links)?
        };
        if !may_follow(link_metadata.uid(), target.metadata()?.uid()) {
            let name = name.display();
            let uid = link_metadata.uid();
            let text =
                format!("{name} is a link of user {uid} to a directory of another user; name its target instead");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
        }
        Ok(target)
    }

    /// Opens the subdirectory `name`. A symbolic link is the error `NotADirectory`.
    fn child(&self, name: &OsStr, if_missing: IfMissing) -> io::Result<DirHandle> {
        match self.open_entry(name, DIRECTORY_FLAGS, Mode::empty()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && if_missing == IfMissing::Create => {
                match self.create_new_dir(name) {
                    // Another process has created it meanwhile.
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => self.child(name, IfMissing::Fail),
                    created => created,
                }
            }
            opened => opened.map(DirHandle),
        }
    }

    fn descend(&self, path: &Path, if_missing: IfMissing) -> io::Result<DirHandle> {
        let mut dir = self.try_clone()?;
        for component in path.components() {
            let Component::Normal(name) = component else {
                return Err(io::Error::other(format!("{} leaves its directory", path.display())));
            };
            dir = dir.child(name, if_missing)?;
        }
        Ok(dir)
    }

    /// Opens a directory below this one. A link on the way is the error `NotADirectory`.
    pub(crate) fn open_dir(&self, path: impl AsRef<Path>) -> io::Result<DirHandle> {
        self.descend(path.as_ref(), IfMissing::Fail)
    }

    /// Like [`Self::open_dir`], but creates the missing directories.
    pub(crate) fn create_dirs(&self, path: impl AsRef<Path>) -> io::Result<DirHandle> {
        self.descend(path.as_ref(), IfMissing::Create)
    }

    /// Creates a directory, and fails if the name exists.
    pub(crate) fn create_new_dir(&self, name: &OsStr) -> io::Result<DirHandle> {
        rustix::fs::mkdirat(self, name, Mode::from_raw_mode(DIRECTORY_MODE))?;
        let created = self.child(name, IfMissing::Fail)?;
        // Another user may have renamed a private directory to this name meanwhile.
        if created.names()?.is_empty() {
            created.as_file()?.set_permissions(Permissions::from_mode(DIRECTORY_MODE))?;
        }
        Ok(created)
    }

    pub(crate) fn try_clone(&self) -> io::Result<DirHandle> {
        self.0.try_clone().map(DirHandle)
    }

    pub(crate) fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Opens this directory as a file, which can be flushed and locked.
    pub(crate) fn as_file(&self) -> io::Result<File> {
        self.open_entry(OsStr::new("."), OFlags::RDONLY, Mode::empty())
    }

    /// Flushes the whole file system, which is faster than a flush for each of many files.
    pub(crate) fn sync_file_system(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(self.as_file()?)?)
    }

    /// Returns the names of the entries.
    pub(crate) fn names(&self) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in rustix::fs::Dir::new(self.as_file()?)? {
            names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        names.retain(|name| name != "." && name != "..");
        Ok(names)
    }

    pub(crate) fn contains(&self, name: &OsStr) -> bool {
        rustix::fs::statat(self, name, AtFlags::SYMLINK_NOFOLLOW).is_ok()
    }

    pub(crate) fn read_link(&self, name: &OsStr) -> io::Result<PathBuf> {
        read_link(self, name)
    }

    /// Opens a regular file for reading. It does not wait for a pipe in its place.
    pub(crate) fn open_file(&self, name: &OsStr) -> io::Result<File> {
        let file = self.open_entry(name, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY, Mode::empty())?;
        if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
    }

    /// Creates a file that only this user may read, and fails if the name exists.
    pub(crate) fn create_new_file(&self, name: &OsStr) -> io::Result<File> {
        self.open_entry(name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, Mode::RUSR | Mode::WUSR)
    }

    pub(crate) fn remove_file(&self, name: &OsStr) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(self, name, AtFlags::empty())?)
    }

    /// Removes an empty directory.
    pub(crate) fn remove_dir(&self, name: &OsStr) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(self, name, AtFlags::REMOVEDIR)?)
    }

    pub(crate) fn rename(&self, name: &OsStr, to: &DirHandle, new_name: &OsStr) -> io::Result<()> {
        Ok(rustix::fs::renameat(self, name, to, new_name)?)
    }

    fn open_entry(&self, name: &OsStr, flags: OFlags, mode: Mode) -> io::Result<File> {
        Ok(rustix::fs::openat(self, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, mode)?.into())
    }
}

impl AsFd for DirHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn may_follow(link_owner: u32, target_owner: u32) -> bool {
    [0, geteuid().as_raw(), target_owner].contains(&link_owner)
}

fn read_link(at: impl AsFd, name: &OsStr) -> io::Result<PathBuf> {
    Ok(OsString::from_vec(rustix::fs::readlinkat(at, name, Vec::new())?.into_bytes()).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::symlink};

    #[test]
    fn a_link_of_another_user_may_only_lead_to_a_directory_of_that_user() {
        let own = geteuid().as_raw();
        let other = own + 1;
        assert!(may_follow(0, other) && may_follow(own, other) && may_follow(other, other));
        assert!(!may_follow(other, 0) && !may_follow(other, own) && !may_follow(other, other + 1));
    }

    #[test]
    fn a_named_path_may_have_links_of_this_user_but_a_path_below_a_handle_has_none() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("real")).unwrap();
        symlink("real/../real", dir.path().join("relative")).unwrap();
        symlink(dir.path().join("relative"), dir.path().join("absolute")).unwrap();
        symlink("loop", dir.path().join("loop")).unwrap();
        let through_proc = format!("/proc/self/root{}/absolute/a/b", dir.path().display());
        DirHandle::create_path(through_proc.as_ref()).unwrap();
        assert!(dir.path().join("real/a/b").is_dir());
        assert!(DirHandle::create_path(&dir.path().join("loop")).is_err());

        let handle = DirHandle::create_path(dir.path()).unwrap();
        assert!(handle.open_dir("real/a").is_ok());
        for path in ["relative", "absolute/a", "real/..", "/"] {
            assert!(handle.open_dir(path).is_err() && handle.create_dirs(path).is_err(), "{path}");
        }
    }
}
