//! The key with which a user reads the extra copies that the same user has saved into a directory of this host.
//!
//! Such a copy is encrypted for the recipients of the settings, because it may leave the host. Usually no server has their private key,
//! but a script that saves before a risky change has to be able to roll back. So this key is one more recipient. It opens nothing in the
//! configured destination.

use crate::file;
use anyhow::{Context as _, ensure};
use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::Command,
};

const KEYGEN_BINARY: &str = "age-keygen";

pub(crate) fn path() -> Option<PathBuf> {
    Some(file::state_home()?.join("konsul-copies.key"))
}

fn stdout_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("run {KEYGEN_BINARY}"))?;
    ensure!(output.status.success(), "{KEYGEN_BINARY} ended with {}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the public part of the key, which is created at its first use.
pub(crate) fn get_or_create_recipient() -> anyhow::Result<String> {
    let path = path().context("neither XDG_STATE_HOME nor HOME is set")?;
    if !path.exists() {
        let key = stdout_of(&mut Command::new(KEYGEN_BINARY))?;
        store_unless_present(&path, &key).with_context(|| format!("create {}", path.display()))?;
    }
    Ok(stdout_of(Command::new(KEYGEN_BINARY).arg("-y").arg(&path))?.trim().to_owned())
}

/// Writes the key durably. Another command may have been faster, and then its key stays.
fn store_unless_present(path: &Path, key: &str) -> io::Result<()> {
    let dir = file::parent_dir(path);
    fs::create_dir_all(dir)?;
    // Only the owner can read a temporary file.
    let mut new = tempfile::NamedTempFile::new_in(dir)?;
    new.write_all(key.as_bytes())?;
    new.as_file().sync_all()?;
    if let Err(failed) = new.persist_noclobber(path)
        && failed.error.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(failed.error);
    }
    fs::File::open(dir)?.sync_all()
}
