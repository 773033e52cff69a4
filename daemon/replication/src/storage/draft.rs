//! Creates the data of a node as a whole, so that an interruption leaves either no node or a complete one.
//!
//! The data directory may be a mount point, and has files of the operator, so it cannot be renamed. The draft is a directory inside it. One
//! rename declares the draft complete. Its files are then moved up, and the next start finishes that if necessary.

use super::generation::disown_state;
use super::open_error::{OpenError, file_error};
use super::recovery::{STATE_DIR, StorageConfig, lock_data_dir};
use crate::durable;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

const INCOMPLETE_DIR: &str = "restore.part";
const COMPLETE_DIR: &str = "restore.done";
const LOCK_FILE: &str = "LOCK";

/// The data of a node while it is written. No node starts in the data directory meanwhile. Dropping the draft deletes it.
#[derive(Debug)]
pub struct DraftNode {
    data_dir: PathBuf,
    _lock: File,
}

impl DraftNode {
    /// Begins an empty draft in a data directory, which must exist.
    pub fn begin(data_dir: &Path) -> Result<DraftNode, OpenError> {
        let draft = DraftNode { data_dir: data_dir.to_owned(), _lock: lock_data_dir(data_dir)? };
        settle(data_dir).map_err(file_error("clean up after an earlier restore in", data_dir))?;
        durable::ensure_private_dir(&draft.dir()).map_err(file_error("make directory", &draft.dir()))?;
        Ok(draft)
    }

    /// Returns the directory that stands for the data directory.
    pub fn dir(&self) -> PathBuf {
        self.data_dir.join(INCOMPLETE_DIR)
    }

    /// Returns this configuration with the directory of the draft.
    pub fn storage_config(&self, of_node: StorageConfig) -> StorageConfig {
        StorageConfig { data_dir: self.dir(), ..of_node }
    }

    /// Makes the draft the data of the node. Its files must be durable and closed. The node rebuilds its state from the snapshot.
    pub fn publish(self) -> Result<(), OpenError> {
        // An earlier node may have left a state.
        let state_dir = self.data_dir.join(STATE_DIR);
        disown_state(&state_dir).map_err(file_error("discard the state in", &state_dir))?;
        let publish = || {
            fs::remove_dir_all(self.dir().join(STATE_DIR))?;
            durable::remove(&self.dir().join(LOCK_FILE)).map_err(io::Error::other)?;
            durable::rename(&self.dir(), &self.data_dir.join(COMPLETE_DIR)).map_err(io::Error::other)?;
            settle(&self.data_dir)
        };
        publish().map_err(file_error("move the restored data into", &self.data_dir))
    }
}

impl Drop for DraftNode {
    fn drop(&mut self) {
        // The next restore or start deletes any remains.
        drop(fs::remove_dir_all(self.dir()));
    }
}

/// Finishes a draft that was complete when its process ended, and deletes an incomplete one.
pub fn settle_interrupted_draft(data_dir: &Path) -> Result<(), OpenError> {
    if ![INCOMPLETE_DIR, COMPLETE_DIR].iter().any(|name| data_dir.join(name).exists()) {
        return Ok(());
    }
    let _lock = lock_data_dir(data_dir)?;
    settle(data_dir).map_err(file_error("clean up after an interrupted restore in", data_dir))
}

/// Deletes an incomplete draft, and moves the files of a complete one up into the data directory.
fn settle(data_dir: &Path) -> io::Result<()> {
    let incomplete = data_dir.join(INCOMPLETE_DIR);
    if incomplete.exists() {
        fs::remove_dir_all(incomplete)?;
    }
    let complete = data_dir.join(COMPLETE_DIR);
    if !complete.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(&complete)?.collect::<io::Result<Vec<_>>>()? {
        durable::rename(&entry.path(), &data_dir.join(entry.file_name())).map_err(io::Error::other)?;
    }
    fs::remove_dir(complete)?;
    durable::sync_dir(data_dir).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_draft_becomes_nothing_or_a_whole_node() {
        let whole = ["LOCK", "raft", "snap"].as_slice();
        for (left, expected) in [
            (["restore.part/raft", "restore.part/snap"], ["LOCK"].as_slice()),
            (["restore.done/raft", "restore.done/snap"], whole),
            (["raft", "restore.done/snap"], whole),
        ] {
            let dir = tempfile::tempdir().unwrap();
            left.iter().for_each(|path| fs::create_dir_all(dir.path().join(path)).unwrap());
            settle_interrupted_draft(dir.path()).unwrap();
            let mut names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
            names.sort();
            assert_eq!(names, expected);
        }
    }

    #[test]
    fn a_start_leaves_the_draft_of_a_running_restore_alone() {
        let dir = tempfile::tempdir().unwrap();
        let draft = DraftNode::begin(dir.path()).unwrap();
        assert!(matches!(settle_interrupted_draft(dir.path()), Err(OpenError::DataDirInUse { .. })));
        assert!(draft.dir().exists());
    }
}
