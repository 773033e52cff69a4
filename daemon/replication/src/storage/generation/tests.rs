//! Tests which generations a start accepts.

use super::*;

#[test]
fn a_mount_counts_as_uninterrupted_only_with_the_same_unique_mount_id_or_a_witness() {
    let here = MountIdentity { boot_and_device: "boot dev 8:1".to_owned(), unique_mount_id: Some(7) };
    let old_kernel = MountIdentity { unique_mount_id: None, ..here.clone() };
    let table = [
        (&here, "boot dev 8:1 mount 7", false, true),
        (&here, "boot dev 8:1 mount 6", false, false),
        (&here, "boot dev 8:1 mount 6", true, true),
        (&here, "boot dev 8:12 mount 7", true, false),
        (&here, "another dev 8:1 mount 7", true, false),
        (&old_kernel, "boot dev 8:1 mount 7", false, false),
        (&old_kernel, "boot dev 8:1 mount unknown", false, false),
        (&old_kernel, "boot dev 8:1 mount 7", true, true),
        (&here, "", true, false),
    ];
    for (place, written, witnessed, same) in table {
        assert_eq!(
            place.is_uninterrupted_since(written, witnessed),
            same,
            "{written:?} at {place:?}, witnessed: {witnessed}"
        );
    }
}

fn generations(dir: &Path) -> GenerationManager {
    let options = EnvOptions { map_bytes_max: 1 << 26, readers_max: 4, syncs_each_commit: false };
    GenerationManager::new(dir.to_owned(), options).unwrap()
}

#[test]
fn the_state_stays_untrusted_after_a_failed_flush_despite_a_clean_stop() {
    let dir = tempfile::tempdir().unwrap();
    let before = generations(dir.path());
    let generation = before.create_empty(None).unwrap();
    let generation = before.sync_and_activate(generation).unwrap();
    before.distrust("a flush failed");
    before.close(&generation).unwrap();
    drop(generation);
    assert_eq!(generations(dir.path()).open(&StorageMetrics::default()).unwrap().err(), Some(DistrustReason::Absent));
}

#[test]
fn a_copy_of_a_state_in_use_is_not_trusted() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let before = generations(dir.path());
    let generation = before.sync_and_activate(before.create_empty(None).unwrap()).unwrap();
    fs::create_dir(copy.path().join("gen-1")).unwrap();
    for name in [TRUST_FILE, "gen-1/data.mdb"] {
        fs::copy(dir.path().join(name), copy.path().join(name)).unwrap();
    }
    assert_eq!(
        generations(copy.path()).open(&StorageMetrics::default()).unwrap().err(),
        Some(DistrustReason::UncleanShutdown)
    );
    // After a crash of the process, the state itself is used.
    drop(generation);
    generations(dir.path()).open(&StorageMetrics::default()).unwrap().unwrap();
}

#[test]
fn opening_a_state_truncates_its_data_file_after_the_last_page() {
    let dir = tempfile::tempdir().unwrap();
    let before = generations(dir.path());
    let generation = before.sync_and_activate(before.create_empty(None).unwrap()).unwrap();
    let path = data_file(&generation.path);
    drop(generation);
    let bytes = fs::metadata(&path).unwrap().len();
    fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(129 << 30).unwrap();
    let generation = generations(dir.path()).open(&StorageMetrics::default()).unwrap().unwrap();
    assert_eq!(fs::metadata(&path).unwrap().len(), bytes);
    generation.store().view().unwrap();
}

#[test]
fn a_state_that_a_version_without_checksums_has_written_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let before = generations(dir.path());
    let generation = before.sync_and_activate(before.create_empty(None).unwrap()).unwrap();
    let mut batch = generation.store().batch().unwrap();
    batch.set_raft_position(konsul_state::Index::new(1), b"first position", None).unwrap();
    batch.commit().unwrap();
    let path = data_file(&generation.path);
    drop(generation);
    // Such a version changes records without their checksum, and leaves the line of the checksum out.
    let mut content = fs::read(&path).unwrap();
    let at = content.windows(14).position(|bytes| bytes == b"first position").unwrap();
    content[at..at + 5].copy_from_slice(b"later");
    fs::write(&path, content).unwrap();
    let trust = fs::read_to_string(dir.path().join(TRUST_FILE)).unwrap();
    fs::write(dir.path().join(TRUST_FILE), trust.replace("checksum=records\n", "")).unwrap();
    for _ in 0..2 {
        let generation = generations(dir.path()).open(&StorageMetrics::default()).unwrap().unwrap();
        let view = generation.store().view().unwrap();
        assert_eq!(view.raft_position().unwrap().unwrap().0, b"later position");
        view.verify().unwrap();
    }
}

#[test]
fn a_state_that_cannot_be_opened_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let before = generations(dir.path());
    let generation = before.create_empty(None).unwrap();
    let generation = before.sync_and_activate(generation).unwrap();
    before.close(&generation).unwrap();
    let file = generation.path.join("data.mdb");
    drop(generation);
    let mut content = fs::read(&file).unwrap();
    content.iter_mut().for_each(|byte| *byte ^= 0x55);
    fs::write(&file, content).unwrap();
    let after = generations(dir.path());
    let found = after.open(&StorageMetrics::default()).unwrap().err();
    assert!(matches!(found, Some(DistrustReason::Damaged(_))), "{found:?}");
    after.sync_and_activate(after.create_empty(None).unwrap()).unwrap();
}

#[test]
fn a_state_whose_trust_file_is_damaged_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let before = generations(dir.path());
    before.close(&before.sync_and_activate(before.create_empty(None).unwrap()).unwrap()).unwrap();
    fs::write(dir.path().join(TRUST_FILE), [0xff; 60]).unwrap();
    let after = generations(dir.path());
    let found = after.open(&StorageMetrics::default()).unwrap().err();
    assert!(matches!(found, Some(DistrustReason::Damaged(_))), "{found:?}");
    after.sync_and_activate(after.create_empty(None).unwrap()).unwrap();
    after.open(&StorageMetrics::default()).unwrap().unwrap();
}
