//! Programs with a wrong clock.
//!
//! They get libfaketime directly. The command `faketime` fails if a killed process with the same id has left its semaphore behind.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

/// Returns the path of libfaketime, if it is installed.
pub(crate) fn library() -> Option<PathBuf> {
    let dirs = std::fs::read_dir("/usr/lib").ok()?.flatten();
    dirs.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1")).find(|path| path.exists())
}

/// Returns a command whose wall clock is wrong by this offset, such as `-45h`.
pub(crate) fn command(offset: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env("LD_PRELOAD", library().expect("libfaketime is installed"));
    command.env("FAKETIME", offset).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command
}
