//! The restore that switches tables: clients see the same as after one that copies, and no step depends on the number of keys.

use crate::common::list;
use crate::coordination::{A, B, Log, two_sessions};
use konsul_state::{
    Command, KvWrite, LockWrite, Outcome, Restore, StagedEntry, UpgradeCluster, VERSION_OF_KEY_SWITCH, VERSION_OF_LINKS,
};

const ID: [u8; 16] = [1; 16];

fn step(log: &Log, step: Restore<'_>) -> u64 {
    let (outcome, _) = log.apply(&Command::Restore(step));
    let Outcome::Restored { entries } = outcome else { panic!("{outcome:?}") };
    entries
}

fn entry(key: &[u8]) -> StagedEntry<'_> {
    StagedEntry { key, value: b"restored", flags: 3, create_index: 2, lock_index: 0 }
}

fn stage(log: &Log, entries: Vec<StagedEntry<'_>>) -> u64 {
    step(log, Restore::Stage { id: ID, entries })
}

fn restore(log: &Log, keys: &[&[u8]]) {
    while step(log, Restore::Begin { id: ID }) > 0 {}
    let entries = stage(log, keys.iter().copied().map(entry).collect());
    step(log, Restore::Commit { id: ID, entries });
}

fn numbered_keys(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|n| format!("k/{n:05}").into_bytes()).collect()
}

#[test]
fn keys_and_their_history_are_the_same_after_a_switch_and_after_a_copy() {
    let keys: [&[u8]; 6] = [b"changed", b"deleted", b"kept", b"locked", b"tree/a", b"unlocked"];
    let [copying, switching] = [VERSION_OF_LINKS, VERSION_OF_KEY_SWITCH].map(|version| {
        let log = Log::at_version(version);
        two_sessions(&log, 0);
        let mut seen = Vec::new();
        let mut observe = || {
            let view = log.view();
            view.verify().unwrap();
            seen.push(format!("{:?}", list(&view, b"").entries));
            seen.extend(keys.map(|key| format!("{:?}", view.kv_history(key).unwrap())));
        };
        log.lock("unlocked", A);
        for _ in 0..3 {
            log.now_ms.set(log.now_ms.get() + 100_000);
            restore(&log, &keys);
            observe();
            log.apply(&Command::Kv(KvWrite::Set { key: b"changed", value: b"later", flags: 0 }));
            log.apply(&Command::Kv(KvWrite::Delete { key: b"deleted" }));
            log.apply(&Command::Kv(KvWrite::DeleteTree { prefix: b"tree/" }));
            let lock = LockWrite { acquire: true, key: b"locked", value: b"restored", flags: 3, session: B };
            assert_eq!(log.apply(&Command::Lock(lock)).0, Outcome::Written(true));
            observe();
        }
        seen
    });
    copying.iter().zip(&switching).for_each(|(copied, switched)| assert_eq!(copied, switched));
}

#[test]
fn a_lock_that_is_acquired_during_the_staging_has_a_lower_lock_index_than_the_restored_key() {
    let log = Log::at_version(VERSION_OF_KEY_SWITCH);
    two_sessions(&log, 0);
    step(&log, Restore::Begin { id: ID });
    let entries = stage(&log, vec![StagedEntry { lock_index: 50, ..entry(b"archived") }, entry(b"k")]);
    log.lock("k", A);
    assert_eq!(log.holder("k"), Some((Some(A), 1)));
    step(&log, Restore::Commit { id: ID, entries });
    assert_eq!([log.holder("k"), log.holder("archived")], [Some((None, 2)), Some((None, 51))]);
    log.apply(&Command::Kv(KvWrite::DeleteTree { prefix: b"" }));
    for (key, lock_index) in [("k", 3), ("archived", 52)] {
        log.lock(key, B);
        assert_eq!(log.holder(key), Some((Some(B), lock_index)));
    }
}

#[test]
fn replaced_and_abandoned_keys_are_deleted_in_bounded_steps() {
    let log = Log::at_version(VERSION_OF_KEY_SWITCH);
    let keys = numbered_keys(12_000);
    restore(&log, &keys.iter().map(Vec::as_slice).collect::<Vec<_>>());
    restore(&log, &[b"new"]);
    assert_eq!(log.view().staged_size().unwrap().entries, 12_000, "the switch deletes nothing");
    assert_eq!(step(&log, Restore::Sweep), 7_000);
    assert_eq!(step(&log, Restore::Begin { id: ID }), 2_000);
    assert_eq!(log.view().active_restore().unwrap(), None, "the next restore waits for an empty table");
    assert_eq!(step(&log, Restore::Begin { id: ID }), 0);

    let large = vec![7; 600 << 10];
    stage(&log, keys[..5].iter().map(|key| StagedEntry { value: &large, ..entry(key) }).collect());
    step(&log, Restore::Sweep);
    assert_eq!(log.view().active_restore().unwrap().unwrap().entries, 5, "staged keys are not swept");
    step(&log, Restore::Abort { id: ID });
    assert_eq!([(); 3].map(|()| step(&log, Restore::Sweep)), [3, 1, 0]);
    let view = log.view();
    view.verify().unwrap();
    assert_eq!((view.key_count().unwrap(), view.staged_bytes().unwrap()), (1, 0));
}

#[test]
fn chunks_may_be_staged_in_any_order_and_twice() {
    let log = Log::at_version(VERSION_OF_KEY_SWITCH);
    step(&log, Restore::Begin { id: ID });
    let counts =
        [[b"c", b"d"], [b"a", b"b"], [b"d", b"e"]].map(|keys| stage(&log, keys.map(|key| entry(key)).to_vec()));
    assert_eq!(counts, [2, 4, 5]);
    step(&log, Restore::Commit { id: ID, entries: 5 });
    log.view().verify().unwrap();
}

#[test]
fn a_view_from_before_the_switch_keeps_the_old_keys() {
    let log = Log::at_version(VERSION_OF_KEY_SWITCH);
    restore(&log, &[b"old"]);
    let before = log.view();
    restore(&log, &[b"new"]);
    step(&log, Restore::Sweep);
    assert_eq!([list(&before, b"").entries[0].key, list(&log.view(), b"").entries[0].key], [b"old", b"new"]);
}

#[test]
fn a_restore_that_began_before_the_upgrade_was_finalized_still_copies() {
    let log = Log::at_version(VERSION_OF_LINKS);
    step(&log, Restore::Begin { id: ID });
    stage(&log, vec![entry(b"a")]);
    log.apply(&Command::Upgrade(UpgradeCluster { target_version: VERSION_OF_KEY_SWITCH }));
    let entries = stage(&log, vec![entry(b"b")]);
    step(&log, Restore::Commit { id: ID, entries });
    let view = log.view();
    assert_eq!((view.last_key_switch(), view.staged_bytes().unwrap()), (None, 0));
    assert!(list(&view, b"").entries.iter().map(|entry| entry.value).eq([b"restored"; 2]));
}
