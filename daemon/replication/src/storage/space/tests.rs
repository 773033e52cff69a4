//! Tests the levels of free space, and the ballast.

use super::*;
use crate::metrics::StorageMetrics;

const MIB: u64 = 1 << 20;

fn storage_usage(log_free: u64, state_free: u64, state_used: u64) -> StorageUsage {
    let log = FileSpaceUsage { used_bytes: 0, free_bytes: log_free * MIB };
    let state = FileSpaceUsage { used_bytes: state_used * MIB, free_bytes: state_free * MIB };
    StorageUsage { log, state, state_bytes_max: 1024 * MIB, ..StorageUsage::default() }
}

fn disk_of(free_mib: u64, inodes: u64) -> FreeSpace {
    FreeSpace { bytes: free_mib * MIB, inodes }
}

#[test]
fn the_space_level_depends_on_free_disk_space_file_usage_and_the_previous_level() {
    use SpaceLevel::{DiskFull, DiskLow, Enough, StateFull};
    // Columns: MiB free on the disk; MiB free in the log, free and used in the state; level before and after. The reserve is 256 MiB.
    let table = [
        (300, storage_usage(0, 0, 0), Enough, Enough),
        (250, storage_usage(0, 0, 0), Enough, DiskLow),
        (300, storage_usage(0, 0, 0), DiskLow, DiskLow),
        (330, storage_usage(0, 0, 0), DiskLow, Enough),
        // The log was purged, so its own file has space.
        (200, storage_usage(4000, 0, 0), DiskLow, Enough),
        (100, storage_usage(4000, 0, 0), DiskLow, DiskLow),
        (31, storage_usage(0, 4000, 0), DiskLow, DiskFull),
        (31, storage_usage(4000, 0, 0), DiskFull, DiskLow),
        (15, storage_usage(4000, 0, 0), DiskLow, DiskFull),
        (0, storage_usage(4000, 40, 0), DiskLow, DiskLow),
        (300, storage_usage(0, 0, 991), Enough, Enough),
        (300, storage_usage(0, 0, 993), Enough, StateFull),
        (300, storage_usage(0, 0, 970), StateFull, StateFull),
        (300, storage_usage(0, 0, 950), StateFull, Enough),
        (250, storage_usage(0, 0, 993), StateFull, DiskLow),
    ];
    for (disk, files, before, now) in table {
        let free = disk_of(disk, u64::MAX);
        assert_eq!(assess_space(free, &files, 256 * MIB, before), now, "{disk} MiB, {files:?}, before {before:?}");
    }
}

#[test]
fn a_file_system_without_free_inodes_counts_as_a_full_disk() {
    use SpaceLevel::{DiskFull, DiskLow, Enough};
    let table = [
        (64, Enough, Enough),
        (63, Enough, DiskLow),
        (79, DiskLow, DiskLow),
        (80, DiskLow, Enough),
        (7, Enough, DiskFull),
    ];
    for (inodes, before, now) in table {
        let free = disk_of(4000, inodes);
        assert_eq!(
            assess_space(free, &storage_usage(0, 0, 0), 256 * MIB, before),
            now,
            "{inodes} inodes, before {before:?}"
        );
    }
}

#[test]
fn a_disk_is_exhausted_after_two_measurements_without_space_for_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let space = space(dir.path(), 0);
    let waiting = StorageUsage { log_waits_for_space: true, ..StorageUsage::default() };
    space.measure(waiting).unwrap();
    let why = space.admit_write(10, || false).unwrap_err();
    assert!(space.is_disk_full() && space.is_short_of_space() && space.disk_full_reason() == Some(why.clone()));
    assert_eq!(space.exhausted_reason(), None, "the next measurement may find room");
    space.measure(waiting).unwrap();
    assert_eq!(space.exhausted_reason(), Some(why));
    space.measure(StorageUsage::default()).unwrap();
    assert_eq!(space.exhausted_reason(), None);
}

fn space(dir: &Path, reserve_bytes: u64) -> SpaceMonitor {
    let config = SpaceConfig { data_dir: dir.to_owned(), reserve_bytes, ballast_bytes: MIB };
    SpaceMonitor::open(config, StorageMetrics::default()).unwrap()
}

#[test]
fn a_full_state_accepts_only_commands_that_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let space = space(dir.path(), 0);
    space.admit_write(10, || true).unwrap();
    space.measure(storage_usage(0, 0, 1000)).unwrap();
    let refused = space.admit_write(10, || true).unwrap_err();
    assert!(refused.starts_with("the state is full") && refused.contains("1024 MiB"), "{refused}");
    space.admit_write(10, || false).unwrap();
    assert!(!space.is_disk_full(), "what is in the log is applied");
    assert_eq!(space.disk_full_reason(), None);
}

#[test]
fn the_disk_counts_as_full_while_a_write_waits_for_space() {
    let dir = tempfile::tempdir().unwrap();
    let space = space(dir.path(), 0);
    space.measure(StorageUsage { log_waits_for_space: true, ..StorageUsage::default() }).unwrap();
    assert!(space.is_disk_full() && space.disk_full_reason().is_some_and(|why| why.contains("nothing can be written")));
    space.measure(StorageUsage { state_waits_for_space: true, ..StorageUsage::default() }).unwrap();
    assert!(space.is_disk_full() && space.disk_full_reason().is_some_and(|why| why.contains("nothing can be written")));
    space.measure(StorageUsage::default()).unwrap();
    assert_eq!(space.read_only_reason(), None);
}

#[test]
fn large_writes_trigger_an_early_measurement() {
    let dir = tempfile::tempdir().unwrap();
    let space = space(dir.path(), 0);
    space.measure(storage_usage(0, 0, 900)).unwrap();
    let let_in = (0..200).take_while(|_| space.admit_write(1 << 20, || true).is_ok()).count();
    assert!((80..=100).contains(&let_in), "{let_in} MiB were let in, 92 fit");
}

#[test]
fn the_ballast_is_optional_and_is_written_if_allocation_is_unsupported() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("ballast");
    fill_ballast(File::create(&path).unwrap(), 2 * MIB + 17).unwrap();
    assert!(has_len(&path, 2 * MIB + 17));
    std::fs::remove_file(&path).unwrap();
    // A directory has the name of the ballast, so creating it fails as on an unsuitable file system. The node starts nevertheless.
    std::fs::create_dir(&path).unwrap();
    assert_eq!(space(dir.path(), MIB).read_only_reason(), None);
}

/// Returns a restore that writes 100 MiB to the log, and stages 120 MiB.
fn restore_demand(is_leader: bool) -> RestoreDemand {
    let staged = StagedSize { entries: 0, tree_bytes: 120 * MIB, overflow_bytes: 0 };
    RestoreDemand { log_bytes: 100 * MIB, staged, is_leader }
}

#[test]
fn a_restore_needs_space_for_the_log_the_staged_keys_and_the_leaders_reserve() {
    // Columns: whether the node leads; MiB free on the disk; free space in the files; MiB missing. The reserve is 256 MiB.
    let table = [
        (true, 476, storage_usage(0, 0, 0), 0),
        (true, 400, storage_usage(0, 0, 0), 76),
        (false, 220, storage_usage(0, 0, 0), 0),
        (false, 200, storage_usage(0, 0, 0), 20),
        (true, 400, storage_usage(60, 0, 0), 76),
        // An earlier restore has left free pages.
        (true, 300, storage_usage(0, 240, 0), 56),
        (false, 100, storage_usage(0, 240, 0), 0),
    ];
    for (is_leader, free_mib, files, missing_mib) in table {
        let missing = restore_demand(is_leader).missing_bytes(disk_of(free_mib, 99), &files, 256 * MIB);
        assert_eq!(missing, missing_mib * MIB, "{is_leader} {free_mib} {files:?}");
    }
}

#[test]
fn the_old_and_the_staged_keys_have_to_fit_the_leaders_limit_of_the_state() {
    let dir = tempfile::tempdir().unwrap();
    let space = space(dir.path(), 0);
    space.measure(storage_usage(100, 240, 900)).unwrap();
    let advice = space.shortage_for_restore(&restore_demand(true), 0);
    assert_eq!(advice.as_deref(), Some("raise `storage.map_size` well above 1020 MiB"));
    assert_eq!(space.shortage_for_restore(&restore_demand(true), 120 * MIB), None);
    assert_eq!(space.shortage_for_restore(&restore_demand(false), 0), None);
}
