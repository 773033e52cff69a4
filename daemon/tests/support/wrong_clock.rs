//! Programs with a wrong clock.
//!
//! They get libfaketime directly. The command `faketime` fails if a killed process with the same id has left its semaphore behind.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the path of libfaketime, if it is installed.
pub(crate) fn library() -> Option<PathBuf> {
    let dirs = fs::read_dir("/usr/lib").ok()?.flatten();
    dirs.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1")).find(|path| path.exists())
}

/// Returns a command whose wall clock is wrong by this offset, such as `-45h`.
pub(crate) fn command(offset: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env("LD_PRELOAD", library().expect("libfaketime is installed"));
    command.env("FAKETIME", offset).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command
}

/// Creates a script in `dir` that runs konsuld with a clock that is wrong by this offset. Returns `None` if libfaketime is not installed.
pub(crate) fn konsuld(offset: &str, dir: &Path) -> Option<PathBuf> {
    let script = format!(
        "#!/bin/sh\nLD_PRELOAD={} FAKETIME={offset} FAKETIME_DONT_FAKE_MONOTONIC=1 exec {} \"$@\"\n",
        library()?.display(),
        env!("CARGO_BIN_EXE_konsuld")
    );
    let path = dir.join("konsuld-with-wrong-clock");
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    Some(path)
}
