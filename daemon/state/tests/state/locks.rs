//! Locks: their indexes and delays, also through restores.

use crate::common::TestStore;
use crate::coordination::{A, B, Log, two_sessions, web_on};
use konsul_state::{
    CatalogWrite, Command, Deregistration, EndSessionsAndRestore, Index, KvWrite, LockWrite, Outcome, Proposal, Record,
    RecordLoader, Restore, Session, SessionChange, SessionEndReason, SessionWrite, StagedEntry, StateError,
    VERSION_OF_KEY_SWITCH, VERSION_OF_LINKS, VERSION_OF_SAFE_DEFAULTS, View, divide_group,
};
use std::cell::Cell;

#[test]
fn one_session_holds_a_key_and_its_lock_index_grows_with_each_lock() {
    let log = Log::new();
    two_sessions(&log, 0);
    assert_eq!(log.lock("k", A), Outcome::Written(true));
    assert_eq!(log.lock("k", B), Outcome::Written(false));
    assert_eq!(log.lock("k", A), Outcome::Written(true), "it has it already");
    assert_eq!(log.holder("k"), Some((Some(A), 1)));
    let unlock =
        |session| log.apply(&Command::Lock(LockWrite { acquire: false, key: b"k", value: b"w", flags: 0, session })).0;
    assert_eq!(
        (unlock(B), unlock(A), unlock(A)),
        (Outcome::Written(false), Outcome::Written(true), Outcome::Written(false))
    );
    assert_eq!(log.lock("k", B), Outcome::Written(true));
    assert_eq!(log.holder("k"), Some((Some(B), 2)));
    // The lock index also survives the deletion of the key or of its tree.
    for delete in [KvWrite::Delete { key: b"k" }, KvWrite::DeleteTree { prefix: b"" }] {
        let (_, before) = log.holder("k").unwrap();
        log.apply(&Command::Kv(delete));
        assert_eq!(log.lock("k", A), Outcome::Written(true));
        assert_eq!(log.holder("k"), Some((Some(A), before + 1)));
    }
    let unknown = log.lock("k", [1; 16]);
    assert_eq!(unknown, Outcome::Refused("invalid session \"01010101-0101-0101-0101-010101010101\"".to_owned()));
}

#[test]
fn the_keys_of_an_ended_session_cannot_be_locked_during_its_lock_delay() {
    let log = Log::new();
    two_sessions(&log, 5_000_000_000);
    log.lock("k", A);
    log.apply(&Command::Session(SessionWrite::End { id: A, is_expired: false }));
    assert_eq!(log.lock("k", B), Outcome::Written(false));
    // A clock that goes back does not extend the delay.
    log.now_ms.set(500);
    assert_eq!(log.lock("k", B), Outcome::Written(false));
    log.now_ms.set(6_000);
    assert_eq!(log.lock("k", B), Outcome::Written(true));
}

#[test]
fn a_restore_releases_every_lock_and_lowers_no_lock_index() {
    let log = Log::new();
    two_sessions(&log, 0);
    log.lock("k", A);
    log.lock("gone", A);
    log.apply(&Command::Kv(KvWrite::Delete { key: b"gone" }));
    let entry = |key: &'static [u8]| StagedEntry { key, value: b"", flags: 0, create_index: 1, lock_index: 0 };
    let id = [1; 16];
    log.apply(&Command::Restore(Restore::Begin { id }));
    log.apply(&Command::Restore(Restore::Stage { id, entries: vec![entry(b"gone"), entry(b"k")] }));
    log.apply(&Command::Restore(Restore::Commit { id, entries: 2 }));
    for key in ["k", "gone"] {
        let (holder, lock_index) = log.holder(key).unwrap();
        assert!(holder.is_none() && lock_index > 1, "{key}: {lock_index}");
    }
    assert_eq!(log.lock("k", B), Outcome::Written(true));
}

#[test]
fn a_restore_ends_lock_holding_sessions_in_the_same_entry_and_keeps_their_lock_delay() {
    let log = Log::new();
    two_sessions(&log, 5_000_000_000);
    log.lock("k", A);
    let id = [1; 16];
    log.apply(&Command::Restore(Restore::Begin { id }));
    let mut command = Vec::new();
    EndSessionsAndRestore { session_ids: &[A], step: &Restore::Commit { id, entries: 0 } }.encode(&mut command);
    assert!(divide_group(&command).is_none(), "no other command may come between");
    let (outcome, changes) = log.apply(&Command::decode(&command).unwrap());
    assert_eq!(EndSessionsAndRestore::convert_outcome(outcome), Ok(0));
    assert_eq!(changes.sessions, [SessionChange::Ended { id: A, why: SessionEndReason::DestroyedByClient }]);
    assert_eq!(log.holder("k"), None);
    assert_eq!(log.lock("k", B), Outcome::Written(false));
    log.now_ms.set(6_000);
    assert_eq!(log.lock("k", B), Outcome::Written(true));
}

#[test]
fn since_version_8_the_commit_of_a_restore_ends_exactly_the_sessions_that_hold_keys() {
    for version in [VERSION_OF_KEY_SWITCH, VERSION_OF_SAFE_DEFAULTS] {
        let log = Log::at_version(version);
        two_sessions(&log, 5_000_000_000);
        let id = [1; 16];
        log.apply(&Command::Restore(Restore::Begin { id }));
        for (key, session) in [("j", A), ("k", A), ("gone", B)] {
            log.lock(key, session);
        }
        log.apply(&Command::Kv(KvWrite::Delete { key: b"gone" }));
        let (refused, _) = log.apply(&Command::Restore(Restore::Commit { id, entries: 1 }));
        assert!(matches!(refused, Outcome::Refused(_)));
        assert_eq!(log.view().lock_holders().unwrap(), [A]);

        let (_, changes) = log.apply(&Command::Restore(Restore::Commit { id, entries: 0 }));
        if version == VERSION_OF_KEY_SWITCH {
            assert!(changes.sessions.is_empty(), "the log of 1.1.0 replays as it did");
            continue;
        }
        assert_eq!(changes.sessions, [SessionChange::Ended { id: A, why: SessionEndReason::DestroyedByClient }]);
        let free_at_ms = log.now_ms.get() + 10_000;
        for now_ms in [free_at_ms - 1, free_at_ms] {
            log.now_ms.set(now_ms);
            assert_eq!(log.lock("k", B), Outcome::Written(now_ms == free_at_ms));
        }
    }
}

#[test]
fn a_restore_or_the_removal_of_a_host_doubles_the_lock_delay_since_version_6() {
    let remove_host = |log: &Log| {
        log.apply(&Command::Catalog(CatalogWrite::Deregister(Deregistration {
            node: "n2",
            service_id: "",
            check_id: "",
        })));
    };
    let restore = |log: &Log| {
        let (id, mut command) = ([1; 16], Vec::new());
        log.apply(&Command::Restore(Restore::Begin { id }));
        EndSessionsAndRestore { session_ids: &[A], step: &Restore::Commit { id, entries: 0 } }.encode(&mut command);
        log.apply(&Command::decode(&command).unwrap());
    };
    for end in [remove_host, restore] {
        for (version, asked_s, delay_s) in
            [(VERSION_OF_LINKS - 1, 15, 15), (VERSION_OF_LINKS, 15, 30), (VERSION_OF_LINKS, 45, 60)]
        {
            let log = Log::at_version(version);
            for (id, node) in [(A, "n2"), (B, "n1")] {
                log.register(web_on(node));
                log.session(Session { id, node, lock_delay_ns: asked_s * 1_000_000_000, ..Session::default() });
            }
            log.lock("k", A);
            end(&log);
            let free_at_ms = log.now_ms.get() + delay_s * 1_000;
            for now_ms in [free_at_ms - 1, free_at_ms] {
                log.now_ms.set(now_ms);
                assert_eq!(log.lock("k", B), Outcome::Written(now_ms == free_at_ms), "{version}, {asked_s} s");
            }
        }
    }
}

fn records(view: &View) -> Vec<(u8, Vec<u8>, Vec<u8>)> {
    let mut records = Vec::new();
    let each = |record: Record<'_>| {
        records.push((record.table, record.key.to_vec(), record.value.to_vec()));
        Ok::<(), StateError>(())
    };
    view.each_record(each).unwrap();
    records
}

#[test]
fn no_lock_index_is_reused_after_an_index_jump() {
    let log = Log::new();
    two_sessions(&log, 0);
    for key in ["held", "gone"] {
        log.lock(key, A);
    }
    log.apply(&Command::Kv(KvWrite::Delete { key: b"gone" }));
    let next = Log::new();
    let store = TestStore::new();
    let mut loader = RecordLoader::new(&store.store).unwrap();
    log.view().records_after_index_jump(Index::new(1_000), |record| loader.put(record)).unwrap();
    loader.finish().unwrap();
    // The state itself is changed in the same way.
    let mut batch = log.store.store.batch().unwrap();
    batch.raise_lock_indexes(Index::new(1_000)).unwrap();
    batch.commit().unwrap();
    assert_eq!(records(&log.view()), records(&store.store.view().unwrap()));
    let next = Log { store, index: Cell::new(1_000), ..next };
    assert_eq!(next.holder("held"), Some((Some(A), 1)), "the holder keeps what it has");
    next.apply(&Command::Session(SessionWrite::End { id: A, is_expired: false }));
    // This includes a key that was locked only in the lost log.
    for key in ["held", "gone", "unknown"] {
        assert_eq!(next.lock(key, B), Outcome::Written(true));
        let (_, lock_index) = next.holder(key).unwrap();
        assert!(lock_index > 1_000 && lock_index <= next.index.get(), "{key}: {lock_index}");
    }
}
