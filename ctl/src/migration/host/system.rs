//! The files and the systemd units that the move changes on this host.

use crate::{
    exit::precondition_error,
    file::{self, AtomicFile},
    host::program,
};
use anyhow::Context as _;
use nix::unistd::Group;
use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

/// The users who may read a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadableBy {
    Root,
    User(u32),
    Konsul,
    All,
}

/// Returns the path of a file that describes the move on this host.
pub(crate) fn state_path(name: &str) -> PathBuf {
    Path::new("/var/lib/konsul-migrate").join(name)
}

/// Creates a directory that all users may read, unless it exists.
pub(super) fn create_dir(dir: &Path) -> anyhow::Result<()> {
    if !dir.exists() {
        let created = fs::create_dir_all(dir).and_then(|()| fs::set_permissions(dir, Permissions::from_mode(0o755)));
        created.with_context(|| format!("create {}", dir.display()))?;
        fsync_dir(file::parent_dir(dir))?;
    }
    Ok(())
}

/// Replaces a file durably, and creates its directory.
pub(crate) fn write_file_durably(path: &Path, content: impl AsRef<[u8]>, readers: ReadableBy) -> anyhow::Result<()> {
    create_dir(file::parent_dir(path))?;
    let mut atomic_file = AtomicFile::create(path.to_owned())?;
    atomic_file.write(content.as_ref())?;
    let (mode, user, group) = match readers {
        ReadableBy::Root => (0o600, None, None),
        ReadableBy::User(id) => (0o600, Some(id), None),
        ReadableBy::Konsul => (0o640, None, Some(konsul_group()?.gid.as_raw())),
        ReadableBy::All => (0o644, None, None),
    };
    let handle = atomic_file.clone_handle()?;
    let restricted = fchown(&handle, user, group).and_then(|()| handle.set_permissions(Permissions::from_mode(mode)));
    restricted.with_context(|| format!("set the permissions of {}", path.display()))?;
    atomic_file.finish()
}

/// Removes a file durably, if it exists.
pub(crate) fn remove_file_durably(path: &Path) -> anyhow::Result<()> {
    if !path.exists() {
        return Ok(());
    }
    file::remove_if_exists(path)?;
    fsync_dir(file::parent_dir(path))
}

/// Returns the paths in a directory, if it exists.
pub(super) fn list_dir(dir: impl AsRef<Path>) -> anyhow::Result<Vec<PathBuf>> {
    let dir = dir.as_ref();
    if !dir.exists() {
        return Ok(Vec::new());
    }
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    paths.with_context(|| format!("list {}", dir.display()))
}

pub(crate) fn require_root() -> anyhow::Result<()> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(precondition_error("this command changes the services of this host; run it with sudo"))
}

fn fsync_dir(dir: &Path) -> anyhow::Result<()> {
    fs::File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| format!("sync {}", dir.display()))
}

/// Writes the links that enable units to the disk.
pub(super) fn fsync_unit_links() -> anyhow::Result<()> {
    let units = Path::new("/etc/systemd/system");
    let entries = fs::read_dir(units).with_context(|| format!("list {}", units.display()))?;
    for dir in entries.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()) {
        fsync_dir(&dir)?;
    }
    fsync_dir(units)
}

pub(super) fn konsul_group() -> anyhow::Result<Group> {
    Group::from_name("konsul").ok().flatten().context("the group konsul does not exist; install the package")
}

pub(crate) async fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    program::run_async("systemctl", arguments).await.map(drop)
}

/// Returns the words as the value of `ExecStart=`.
pub(super) fn exec_start_value<'w>(words: impl IntoIterator<Item = &'w str>) -> String {
    words.into_iter().map(quoted_for_systemd).collect::<Vec<_>>().join(" ")
}

fn quoted_for_systemd(word: &str) -> String {
    let mut word = word.to_owned();
    for (plain, escaped) in [("\\", "\\\\"), ("\"", "\\\""), ("\n", "\\n"), ("\r", "\\r"), ("%", "%%"), ("$", "$$")] {
        word = word.replace(plain, escaped);
    }
    format!("\"{word}\"")
}
