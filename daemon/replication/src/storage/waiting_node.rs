//! Deletes the storage of a node that waited for a cluster, after its host has joined one without becoming a member.

use super::open_error::{OpenError, file_error};
use super::recovery::{StorageConfig, lock_data_dir};
use crate::durable;
use std::fs::File;
use std::io;
use std::path::Path;

/// Locks the data directory of a host that needs no storage, and deletes the storage of the waiting node that it was before. The data of a
/// member is kept. The directory is locked as long as the returned file exists.
pub fn discard_unused_storage(config: &StorageConfig) -> Result<File, OpenError> {
    let data_dir = &config.data_dir;
    durable::create_dir_all(data_dir)
        .map_err(|error| file_error("make directory", data_dir)(io::Error::other(error)))?;
    let lock = lock_data_dir(data_dir)?;
    let log = data_dir.join("raft");
    // The directory of the log stays empty until a waiting node becomes a member.
    let was_only_waiting = std::fs::read_dir(&log).is_ok_and(|mut files| files.next().is_none());
    if was_only_waiting {
        // The directory of the log is removed last, so that the next start completes what a crash interrupted.
        for path in [&config.state_dir(), &data_dir.join("snap"), &data_dir.join("ballast"), &log] {
            remove(path).map_err(file_error("remove", path))?;
        }
        tracing::info!("the unused storage of this host was deleted, because the host is not a member");
    }
    Ok(lock)
}

fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::StorageMetrics;
    use crate::storage::{Identity, Storage};
    use crate::watch::Watches;

    fn config(data_dir: &Path) -> StorageConfig {
        StorageConfig {
            data_dir: data_dir.to_owned(),
            map_bytes_max: 1 << 30,
            prezero_bytes: 0,
            tail_bytes_max: 1 << 20,
            payload_bytes_max: 1 << 20,
            held_state_dir_fds: Vec::new(),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_storage_of_a_node_that_never_was_a_member_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let metrics = StorageMetrics::default();
        let is_there = || ["raft", "snap", "state"].map(|part| dir.path().join(part).exists());
        let member = Identity { cluster_id: [7; 16], node_id: 1, name: "n1".to_owned(), is_founder: true, epoch: 0 };
        for identity in [None, Some(member)] {
            let is_member = identity.is_some();
            let mut storage = Storage::open(&config, Watches::new(), &metrics).unwrap();
            if let Some(identity) = identity {
                storage.become_member(identity).await.unwrap();
                storage.close().await.unwrap();
            }
            drop(storage);
            assert_eq!(is_there(), [true; 3]);
            let lock = discard_unused_storage(&config).unwrap();
            assert_eq!(is_there(), [is_member; 3]);
            assert!(matches!(discard_unused_storage(&config), Err(OpenError::DataDirInUse { .. })));
            drop(lock);
        }
    }
}
