//! A state that serves no requests. It is filled to test whether that works, and then deleted.

use super::env::{self, EnvError, EnvOptions};
use konsul_state::{StateError, Store};
use std::io;
use std::path::{Path, PathBuf};

/// The address space of a scratch state. The file is only as large as its content.
const MAP_BYTES_MAX: usize = 64 << 30;

/// The reason why a scratch state cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum ScratchError {
    #[error("make the scratch directory {path}")]
    MakeDir {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("open a scratch state")]
    OpenEnv {
        #[source]
        source: EnvError,
    },
    #[error("open the tables of a scratch state")]
    OpenTables {
        #[source]
        source: StateError,
    },
}

/// An empty state whose files are deleted at the latest when this value is dropped.
#[derive(Debug)]
pub struct ScratchState {
    store: Option<Store>,
    path: PathBuf,
}

impl ScratchState {
    /// Creates the state below `dir`, which must exist.
    pub fn create(dir: &Path) -> Result<ScratchState, ScratchError> {
        let path = dir.join(format!("konsul-scratch-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&path).map_err(|source| ScratchError::MakeDir { path: path.clone(), source })?;
        // From here on the directory is removed even if a later step fails.
        let mut scratch = ScratchState { store: None, path };
        let options = EnvOptions { map_bytes_max: MAP_BYTES_MAX, readers_max: 16, syncs_each_commit: false };
        let env = env::open(&scratch.path, &options).map_err(|source| ScratchError::OpenEnv { source })?;
        scratch.store = Some(Store::open(env).map_err(|source| ScratchError::OpenTables { source })?);
        // Open files need no names, and without them a killed process leaves nothing behind. NFS refuses this until they are closed.
        drop(std::fs::remove_dir_all(&scratch.path));
        Ok(scratch)
    }

    /// Returns the tables of the state.
    pub fn store(&self) -> &Store {
        self.store.as_ref().expect("there from the end of `make` until it is dropped")
    }
}

impl Drop for ScratchState {
    fn drop(&mut self) {
        self.store = None;
        if let Err(error) = std::fs::remove_dir_all(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "a scratch directory was not removed");
        }
    }
}
