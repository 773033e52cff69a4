//! Keeps the files of registered checks during a start of Consul, which deletes those that its configuration defines too.
//!
//! Hard links keep the owner, appear atomically, and never replace a newer registration.

use crate::migration::consul::stored::{SAVED_CHECKS_DIR, StoredCheck, read_files};
use anyhow::Context as _;
use rustix::{
    fs::{AtFlags, CWD, Mode, OFlags, fsync, linkat, mkdirat, openat, unlinkat},
    io::Errno,
};
use std::{collections::BTreeSet, ffi::OsString, os::fd::OwnedFd, path::Path};

/// Consul's directory `checks`, and the directory in it with the saved files.
struct CheckDirs {
    checks: OwnedFd,
    saved: OwnedFd,
}

impl CheckDirs {
    /// Consul's user owns `checks`, so root follows no link in the place of either.
    fn open(data_dir: &Path) -> rustix::io::Result<Self> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let checks = openat(CWD, data_dir.join("checks"), flags, Mode::empty())?;
        ignore_already_exists(mkdirat(&checks, SAVED_CHECKS_DIR, Mode::RWXU))?;
        let saved = openat(&checks, SAVED_CHECKS_DIR, flags, Mode::empty())?;
        Ok(Self { checks, saved })
    }

    fn change_each(
        &self,
        files: &[(OsString, StoredCheck)],
        change: impl Fn(&Self, &OsString) -> rustix::io::Result<()>,
    ) -> rustix::io::Result<()> {
        for (name, _) in files {
            ignore_already_exists(change(self, name))?;
        }
        fsync(&self.saved)?;
        // This fails while it has files.
        unlinkat(&self.checks, SAVED_CHECKS_DIR, AtFlags::REMOVEDIR).ok();
        fsync(&self.checks)
    }
}

fn ignore_already_exists(result: rustix::io::Result<()>) -> rustix::io::Result<()> {
    if result == Err(Errno::EXIST) { Ok(()) } else { result }
}

/// Changes each of these files durably. Removes the directory of the saved files if it is then empty.
fn change_check_files(
    data_dir: &Path,
    files: &[(OsString, StoredCheck)],
    change: impl Fn(&CheckDirs, &OsString) -> rustix::io::Result<()>,
) -> anyhow::Result<()> {
    if files.is_empty() {
        return Ok(());
    }
    CheckDirs::open(data_dir)
        .and_then(|dirs| dirs.change_each(files, change))
        .with_context(|| format!("keep the checks in {}", data_dir.display()))
}

pub(super) fn list(data_dir: &Path) -> anyhow::Result<Vec<(OsString, StoredCheck)>> {
    read_files(&data_dir.join("checks").join(SAVED_CHECKS_DIR))
}

pub(super) fn save(data_dir: &Path, ids: &BTreeSet<String>) -> anyhow::Result<()> {
    let mut files = read_files::<StoredCheck>(&data_dir.join("checks"))?;
    files.retain(|(_, row)| ids.contains(&row.check.id));
    change_check_files(data_dir, &files, |dirs, name| linkat(&dirs.checks, name, &dirs.saved, name, AtFlags::empty()))
}

/// Gives Consul the saved files again. They also stay saved.
pub(super) fn restore(data_dir: &Path) -> anyhow::Result<()> {
    change_check_files(data_dir, &list(data_dir)?, |dirs, name| {
        linkat(&dirs.saved, name, &dirs.checks, name, AtFlags::empty())
    })
}

pub(super) fn discard(data_dir: &Path, files: &[(OsString, StoredCheck)]) -> anyhow::Result<()> {
    change_check_files(data_dir, files, |dirs, name| unlinkat(&dirs.saved, name, AtFlags::empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::consul::stored::StoredRegistrations;
    use serde_json::json;
    use std::fs;

    #[test]
    fn deleted_check_files_are_restored_without_replacing_newer_ones() {
        let dir = tempfile::tempdir().unwrap();
        let checks = dir.path().join("checks");
        let register = |id: &str, token: &str| {
            fs::write(checks.join(id), json!({ "Check": { "CheckID": id }, "Token": token }).to_string()).unwrap();
        };
        let tokens = || {
            StoredRegistrations::read(dir.path()).unwrap().checks.into_values().map(|it| it.token).collect::<Vec<_>>()
        };
        fs::create_dir(&checks).unwrap();
        for id in ["a", "b"] {
            register(id, "old");
            save(dir.path(), &[id.to_owned()].into()).unwrap();
            fs::remove_file(checks.join(id)).unwrap();
        }
        register("b", "new");
        assert_eq!(tokens(), ["old", "new"]);
        restore(dir.path()).unwrap();
        discard(dir.path(), &list(dir.path()).unwrap()).unwrap();
        assert_eq!(tokens(), ["old", "new"]);
        assert!(!checks.join(SAVED_CHECKS_DIR).exists());
    }
}
