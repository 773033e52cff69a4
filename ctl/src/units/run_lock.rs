//! Keeps two commands from changing one application at once, and remembers a command that has not finished.
//!
//! Correct files do not prove that systemd and the daemon have loaded them. The record is in `/run`, because a boot loads everything.

use crate::exit::precondition_error;
use anyhow::Context as _;
use std::{
    fs::{self, File, TryLockError},
    os::unix::fs::{DirBuilderExt as _, FileExt as _},
    path::Path,
};

const DIRECTORY: &str = "/run/konsul-unit";

/// A locked file, which is empty unless changes are under way.
pub(crate) struct RunLock(File);

impl RunLock {
    pub(crate) fn take(name: &str) -> anyhow::Result<RunLock> {
        let path = Path::new(DIRECTORY).join(name);
        let directory = fs::DirBuilder::new().recursive(true).mode(0o700).create(DIRECTORY);
        let opened = directory.and_then(|()| File::options().write(true).create(true).truncate(false).open(&path));
        let file = opened.with_context(|| format!("open {}", path.display()))?;
        match file.try_lock() {
            Ok(()) => Ok(RunLock(file)),
            Err(TryLockError::WouldBlock) => {
                Err(precondition_error(format!("another `konsulctl unit` is changing {name}; wait for its end")))
            }
            Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("lock {}", path.display())),
        }
    }

    /// Returns whether the last command has changed something, and then failed or was interrupted.
    pub(crate) fn is_unfinished(&self) -> anyhow::Result<bool> {
        Ok(self.0.metadata().with_context(|| format!("read {DIRECTORY}"))?.len() > 0)
    }

    pub(crate) fn begin_changes(&self) -> anyhow::Result<()> {
        self.0.write_all_at(b"unfinished\n", 0).with_context(|| format!("write to {DIRECTORY}"))
    }

    pub(crate) fn finish(self) -> anyhow::Result<()> {
        self.0.set_len(0).with_context(|| format!("write to {DIRECTORY}"))
    }
}
