//! Tests the storage as a whole: the start of a process with the data of an earlier one.

use super::{OpenError, Storage, StorageConfig};
use crate::metrics::StorageMetrics;
use crate::telemetry::chain;
use crate::watch::Watches;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn config(dir: &Path) -> StorageConfig {
    StorageConfig {
        data_dir: dir.to_owned(),
        map_bytes_max: 1 << 30,
        prezero_bytes: 0,
        tail_bytes_max: 1 << 20,
        payload_bytes_max: 1 << 20,
        held_state_dir_fds: Vec::new(),
    }
}

/// Returns the error with which the storage refuses to open this data.
pub(super) fn refused(dir: &Path) -> OpenError {
    let opened = Storage::open(&config(dir), Watches::new(), &StorageMetrics::default());
    opened.err().expect("it starts")
}

/// Opens the storage as a starting process does.
pub(super) fn open(dir: &Path) -> Storage {
    loop {
        match Storage::open(&config(dir), Watches::new(), &StorageMetrics::default()) {
            // The threads of the previous storage have not ended yet.
            Err(error) if chain(&error).contains("already open") => std::thread::yield_now(),
            opened => return opened.unwrap(),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_users_can_neither_read_the_data_nor_lock_it() {
    let dir = tempfile::tempdir().unwrap();
    let mode = |name: &str| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    // Earlier versions left these modes when they were started by hand.
    for name in ["raft", "snap"] {
        fs::create_dir(dir.path().join(name)).unwrap();
        fs::set_permissions(dir.path().join(name), Permissions::from_mode(0o755)).unwrap();
    }
    fs::write(dir.path().join("LOCK"), "").unwrap();
    fs::set_permissions(dir.path().join("LOCK"), Permissions::from_mode(0o644)).unwrap();
    let storage = open(dir.path());
    for (name, expected) in [("raft", 0o700), ("snap", 0o700), ("state", 0o700), ("LOCK", 0o600)] {
        assert_eq!(mode(name), expected, "{name}");
    }
    storage.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_state_has_a_view_for_the_token_of_each_host() {
    let dir = tempfile::tempdir().unwrap();
    let storage = open(dir.path());
    let views: Result<Vec<_>, _> = (0..10_000).map(|_| storage.state.store().view()).collect();
    assert_eq!(views.unwrap().len(), 10_000);
    storage.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_is_discarded_once_if_the_node_has_since_kept_one_elsewhere() {
    let dir = tempfile::tempdir().unwrap();
    let (mark, in_state) = (dir.path().join("state-id"), dir.path().join("state/gen-1/outdated"));
    open(dir.path()).close().await.unwrap();
    fs::write(&mark, "").unwrap();
    for is_kept in [false, true] {
        fs::write(&in_state, "").unwrap();
        open(dir.path()).close().await.unwrap();
        assert_eq!((in_state.exists(), mark.exists()), (is_kept, false));
    }
}

/// The directory of the state may be a mount point, which cannot be removed.
#[test]
fn a_quarantine_empties_the_directory_of_the_state_and_keeps_it() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    for name in ["gen-1", "lost+found"] {
        fs::create_dir_all(config.state_dir().join(name)).unwrap();
    }
    fs::write(config.state_dir().join("TRUST"), "").unwrap();
    Storage::quarantine(&config, "aside").unwrap();
    let left: Vec<_> = fs::read_dir(config.state_dir()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["lost+found"]);
}
