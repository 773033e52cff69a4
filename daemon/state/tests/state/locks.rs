//! Locks: their indexes and delays, also through restores.

use crate::common::TestStore;
use crate::coordination::{A, B, Log, two_sessions, web_on};
use konsul_state::{
    CatalogWrite, CheckStatus, Command, Deregistration, EndSessionsAndRestore, Index, KvWrite, LOCK_DELAY_DEFAULT_NS,
    LockWrite, Outcome, Proposal, Record, RecordLoader, Restore, Session, SessionBehavior, SessionChange,
    SessionEndReason, SessionWrite, StagedEntry, StateError, TxnOp, VERSION_OF_KEY_SWITCH, VERSION_OF_LINKS,
    VERSION_OF_SAFE_DEFAULTS, View, divide_group,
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

/// Longer than the longest lock delay.
const TTL_MS: u64 = 100_000;
const CONSUL_LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

/// The ways in which session A, on host n2, can lose the key `a/k`.
#[derive(Debug, Clone, Copy)]
enum Loss {
    Expiry,
    Destroy,
    FailedCheck,
    RemovedHost,
    Restore,
    DeletedKey,
    DeletedTree,
}

const LOSSES: [Loss; 7] = [
    Loss::Expiry,
    Loss::Destroy,
    Loss::FailedCheck,
    Loss::RemovedHost,
    Loss::Restore,
    Loss::DeletedKey,
    Loss::DeletedTree,
];

fn lease() -> Session<'static> {
    Session { ttl_ms: TTL_MS, lock_delay_ns: 2 * TTL_MS * 1_000_000, is_lease: true, ..Session::default() }
}

fn restore_nothing(log: &Log) {
    let (id, mut command) = ([1; 16], Vec::new());
    log.apply(&Command::Restore(Restore::Begin { id }));
    let commit = Restore::Commit { id, entries: 0 };
    let is_old = log.view().cluster_version().unwrap() < VERSION_OF_SAFE_DEFAULTS;
    EndSessionsAndRestore { session_ids: if is_old { &[A] } else { &[] }, step: &commit }.encode(&mut command);
    log.apply(&Command::decode(&command).unwrap());
}

/// Returns a log in which a session like `holder` has just lost its key, which had these flags.
fn after_loss(version: u32, holder: &Session<'static>, flags: u64, loss: Loss) -> Log {
    let log = Log::at_version(version);
    for (id, node) in [(A, "n2"), (B, "n1")] {
        log.register(web_on(node));
        assert_eq!(log.session(Session { id, node, checks: vec!["http"], ..holder.clone() }), Outcome::None);
    }
    let lock = LockWrite { acquire: true, key: b"a/k", value: b"v", flags, session: A };
    assert_eq!(log.apply(&Command::Lock(lock)).0, Outcome::Written(true));
    let host = Deregistration { node: "n2", service_id: "", check_id: "" };
    match loss {
        Loss::Expiry => drop(log.apply(&Command::Session(SessionWrite::End { id: A, is_expired: true }))),
        Loss::Destroy => drop(log.apply(&Command::Session(SessionWrite::End { id: A, is_expired: false }))),
        Loss::FailedCheck => drop(log.report("n2", "http", CheckStatus::Critical)),
        Loss::RemovedHost => drop(log.apply(&Command::Catalog(CatalogWrite::Deregister(host)))),
        Loss::Restore => restore_nothing(&log),
        Loss::DeletedKey => drop(log.apply(&Command::Kv(KvWrite::Delete { key: b"a/k" }))),
        Loss::DeletedTree => drop(log.apply(&Command::Kv(KvWrite::DeleteTree { prefix: b"a/" }))),
    }
    log
}

/// Returns after how many seconds session B gets the key.
fn seconds_until_free(log: &Log) -> u64 {
    let lost_at_ms = log.now_ms.get();
    let is_free_at = |now_ms| {
        log.now_ms.set(now_ms);
        log.lock("a/k", B) == Outcome::Written(true)
    };
    for seconds in [0, 15, 24, 30, 48, 200] {
        assert!(seconds == 0 || !is_free_at(lost_at_ms + seconds * 1_000 - 1), "free before {seconds} s");
        if is_free_at(lost_at_ms + seconds * 1_000) {
            return seconds;
        }
    }
    panic!("the key is never free");
}

fn release(session: [u8; 16]) -> LockWrite<'static> {
    LockWrite { acquire: false, key: b"a/k", value: b"late", flags: 0, session }
}

#[test]
fn a_lost_key_is_free_when_its_holder_must_have_stopped() {
    let deleting_lease = Session { behavior: SessionBehavior::Delete, ..lease() };
    let default = Session { ttl_ms: TTL_MS, lock_delay_ns: LOCK_DELAY_DEFAULT_NS, ..Session::default() };
    let without_ttl = Session { ttl_ms: 0, ..default.clone() };
    let without_delay = Session { lock_delay_ns: 0, ..default.clone() };
    let of_1_1_0 = Session { ttl_ms: 10_000, lock_delay_ns: 24_000_000_000, ..Session::default() };
    let (old, new) = (VERSION_OF_KEY_SWITCH, VERSION_OF_SAFE_DEFAULTS);
    for (about, version, holder, flags, expected) in [
        ("a lease", new, &lease(), 0, [0, 200, 200, 200, 200, 200, 200]),
        ("a lease that deletes", new, &deleting_lease, 0, [0, 200, 200, 200, 200, 200, 200]),
        ("the default lock delay", new, &default, 0, [15, 15, 200, 200, 200, 0, 0]),
        ("the same before version 8", old, &default, 0, [15, 15, 15, 30, 30, 0, 0]),
        ("no TTL", new, &without_ttl, 0, [15, 15, 15, 30, 30, 0, 0]),
        ("a chosen lock delay", new, &without_delay, 0, [0; 7]),
        ("konsulctl 1.1.0", new, &of_1_1_0, CONSUL_LOCK_FLAGS, [24, 24, 24, 48, 48, 24, 24]),
        ("the same before version 8", old, &of_1_1_0, CONSUL_LOCK_FLAGS, [24, 24, 24, 48, 48, 0, 0]),
    ] {
        assert_eq!(
            LOSSES.map(|loss| seconds_until_free(&after_loss(version, holder, flags, loss))),
            expected,
            "{about}"
        );
    }
}

#[test]
fn only_a_release_by_the_former_holder_lifts_a_block_and_it_writes_nothing() {
    for loss in LOSSES.into_iter().skip(1) {
        let log = after_loss(VERSION_OF_SAFE_DEFAULTS, &lease(), 0, loss);
        let blocked_count = |session| log.view().blocked_keys(log.now_ms.get(), session, 9).unwrap().len();
        assert_eq!([None, Some(A), Some(B)].map(blocked_count), [1, 1, 0], "{loss:?}");
        assert_eq!(log.apply(&Command::Lock(release(B))).0, Outcome::Written(false));
        let (in_transaction, _) = log.apply(&Command::Txn(vec![TxnOp::Lock(release(A))]));
        assert!(matches!(in_transaction, Outcome::Txn(Err(_))), "{loss:?}");
        assert_eq!(log.lock("a/k", B), Outcome::Written(false), "{loss:?}");

        let (outcome, changes) = log.apply(&Command::Lock(release(A)));
        assert!(outcome == Outcome::Written(false) && changes.keys.is_empty(), "{loss:?}");
        assert_eq!((blocked_count(None), seconds_until_free(&log)), (0, 0), "{loss:?}");
        log.apply(&Command::Lock(release(A)));
        assert_eq!(log.holder("a/k").unwrap().0, Some(B), "a repeated release leaves the next holder alone");
    }
}

#[test]
fn a_release_does_not_shorten_a_lock_delay() {
    let holder = Session { ttl_ms: TTL_MS, lock_delay_ns: 24_000_000_000, ..Session::default() };
    let log = after_loss(VERSION_OF_SAFE_DEFAULTS, &holder, 0, Loss::Destroy);
    log.apply(&Command::Lock(release(A)));
    assert_eq!(seconds_until_free(&log), 24);
}

#[test]
fn the_block_of_a_deleted_key_outlasts_its_session_a_new_value_and_a_restore() {
    let log = after_loss(VERSION_OF_SAFE_DEFAULTS, &lease(), 0, Loss::DeletedKey);
    log.apply(&Command::Kv(KvWrite::Set { key: b"a/k", value: b"new", flags: 0 }));
    log.apply(&Command::Session(SessionWrite::End { id: A, is_expired: false }));
    restore_nothing(&log);
    assert_eq!(seconds_until_free(&log), 200);
}

#[test]
fn a_holder_may_lock_its_deleted_key_again_and_its_release_then_frees_it() {
    let log = after_loss(VERSION_OF_SAFE_DEFAULTS, &lease(), 0, Loss::DeletedTree);
    assert_eq!(log.lock("a/k", A), Outcome::Written(true));
    assert_eq!(log.apply(&Command::Lock(release(A))).0, Outcome::Written(true));
    assert_eq!(seconds_until_free(&log), 0);
}

#[test]
fn a_transaction_that_deletes_a_held_key_cannot_lock_it_for_another_session() {
    let log = after_loss(VERSION_OF_SAFE_DEFAULTS, &lease(), 0, Loss::DeletedKey);
    log.lock("a/k", A);
    let take = TxnOp::Lock(LockWrite { acquire: true, ..release(B) });
    let (outcome, _) = log.apply(&Command::Txn(vec![TxnOp::Write(KvWrite::Delete { key: b"a/k" }), take]));
    assert!(matches!(outcome, Outcome::Txn(Err(_))), "{outcome:?}");
    assert_eq!(log.holder("a/k").unwrap().0, Some(A));
    assert_eq!(log.view().blocked_keys(log.now_ms.get(), None, 9).unwrap(), []);
}
