//! The fence of a node whose state differs from that of the other members. It is a file, so that a restart does not remove it.
//!
//! The file is not in the directory of the state, because a rebuilt state may come from a snapshot of the wrong one. Only a successful
//! comparison with the other members removes the fence.  Knows nothing about: who compares.

use crate::durable::{self, DurableError};
use konsul_api::sync::lock;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

/// The name of the file in the data directory.
pub(super) const FENCE_FILE: &str = "FENCED";

/// Whether this node is fenced, and the reason.
#[derive(Debug)]
pub struct Fence {
    path: PathBuf,
    /// Read with every request, so without a lock.
    is_fenced: AtomicBool,
    reason: Mutex<Option<String>>,
}

impl Fence {
    /// Restores the fence as it was when the node last ran.
    pub(super) fn open(data_dir: &Path) -> io::Result<Fence> {
        let path = data_dir.join(FENCE_FILE);
        let why = match std::fs::read_to_string(&path) {
            Ok(why) => Some(why.trim().to_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(Fence { path, is_fenced: AtomicBool::new(why.is_some()), reason: Mutex::new(why) })
    }

    /// Returns the reason why this node is fenced, if it is.
    pub fn reason(&self) -> Option<String> {
        if self.is_fenced() { self.lock_reason().clone() } else { None }
    }

    pub fn is_fenced(&self) -> bool {
        self.is_fenced.load(Ordering::SeqCst)
    }

    fn lock_reason(&self) -> MutexGuard<'_, Option<String>> {
        lock(&self.reason)
    }

    /// Fences this node at once, then writes the file. If that fails, the node is still fenced until it restarts.
    pub fn raise(&self, why: &str) -> Result<(), DurableError> {
        *self.lock_reason() = Some(why.to_owned());
        self.is_fenced.store(true, Ordering::SeqCst);
        durable::write(&self.path, why.as_bytes())
    }

    /// Removes the fence, first on disk. In the other order, an unexpected fence could come back after a restart.
    pub fn clear(&self) -> Result<(), DurableError> {
        durable::remove(&self.path)?;
        self.is_fenced.store(false, Ordering::SeqCst);
        *self.lock_reason() = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_survives_restarts_until_it_is_cleared() {
        let dir = tempfile::tempdir().unwrap();
        let fence = Fence::open(dir.path()).unwrap();
        assert_eq!((fence.reason(), fence.is_fenced()), (None, false));
        fence.raise("another state").unwrap();
        assert!(fence.is_fenced());
        let again = Fence::open(dir.path()).unwrap();
        assert_eq!(again.reason().as_deref(), Some("another state"));
        again.clear().unwrap();
        assert!(!again.is_fenced());
        assert_eq!(Fence::open(dir.path()).unwrap().reason(), None);
        again.clear().unwrap();
    }
}
