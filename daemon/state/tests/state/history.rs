//! The history of keys: which changes are kept, for how long, and how they are removed.

use crate::common::{TestStore, encoded};
use konsul_state::{
    AclChecked, Attribution, Author, CatalogWrite, ChangeKind, ChangeMark, Command, CommandTimes, Digest,
    ForgetHistory, FormCluster, Index, KeepHistory, KvWrite, LockWrite, Node, Outcome, Proposal, Registration, Restore,
    Session, SessionBehavior, SessionWrite, StagedEntry, TxnOp, UpgradeCluster, VERSION_OF_AGENTS,
    VERSION_OF_CLIENT_ISOLATION, VERSION_OF_SAFE_DEFAULTS, VERSION_OF_SESSIONS, prepend_times,
};
use std::cell::{Cell, RefCell};

const ALICE: Author<'_> = Author::Token([1; 16]);
const BOB: Author<'_> = Author::AnonymousViaNode("n1");
const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 24 * 60 * MINUTE_MS;

/// A store that applies one command after the other, at times that the test sets.
struct Log {
    store: TestStore,
    /// The log, for tests that replay it.
    entries: RefCell<Vec<Vec<u8>>>,
    index: Cell<u64>,
    now_ms: Cell<u64>,
}

impl Log {
    fn new(version: u32) -> Log {
        let log =
            Log { store: TestStore::new(), entries: RefCell::default(), index: Cell::new(0), now_ms: Cell::new(1_000) };
        log.apply(&encoded(&Command::Form(FormCluster { cluster_id: [7; 16], version })));
        log
    }

    fn apply(&self, command: &[u8]) -> Outcome {
        let times = CommandTimes { wall_ms: 1_700_000_000_000 + self.now_ms.get(), cluster_ms: self.now_ms.get() };
        self.entries.borrow_mut().push(prepend_times(times, command));
        let mut batch = self.store.store.batch().unwrap();
        self.index.set(self.index.get() + 1);
        let outcome = batch.apply(Index::new(self.index.get()), self.entries.borrow().last().unwrap()).unwrap();
        batch.commit().unwrap();
        outcome
    }

    fn propose<P: Proposal>(&self, author: Author<'_>, keep_history: KeepHistory, proposal: &P) -> Outcome {
        let mut command = Vec::new();
        AclChecked {
            known_revocation_index: Index::new(u64::MAX),
            basis: None,
            attribution: Some(Attribution { author, keep_history }),
            proposal,
        }
        .encode(&mut command);
        self.apply(&command)
    }

    fn set(&self, author: Author<'_>, key: &str, value: &[u8]) {
        let set = KvWrite::Set { key: key.as_bytes(), value, flags: 0 };
        assert_eq!(self.propose(author, KeepHistory::BestEffort, &set), Outcome::Written(true));
    }

    fn delete(&self, author: Author<'_>, key: &str) {
        let delete = KvWrite::Delete { key: key.as_bytes() };
        assert_eq!(self.propose(author, KeepHistory::BestEffort, &delete), Outcome::Written(true));
    }

    fn forget(&self, path: &str, is_tree: bool, keeps_future_history: Option<bool>) {
        while self.propose(
            ALICE,
            KeepHistory::BestEffort,
            &ForgetHistory { path: path.as_bytes(), is_tree, keeps_future_history },
        ) == Outcome::Written(true)
        {}
    }

    fn wait(&self, ms: u64) {
        self.now_ms.set(self.now_ms.get() + ms);
    }

    /// Returns the changes of a key, newest first: their kinds and the values that they ended.
    fn history(&self, key: &str) -> Vec<(ChangeKind, Option<String>)> {
        let view = self.store.store.view().unwrap();
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let changes = view.kv_history(key.as_bytes()).unwrap();
        changes.iter().map(|change| (change.kind, change.old.map(|old| text(old.value)))).collect()
    }

    /// Returns the old values of a key, newest first, with `merged` for a gap and `-` for any other change without one.
    fn old_values(&self, key: &str) -> Vec<String> {
        let view = self.store.store.view().unwrap();
        let changes = view.kv_history(key.as_bytes()).unwrap();
        let texts = changes.iter().map(|change| match change.old {
            Some(old) => String::from_utf8_lossy(old.value).into_owned(),
            None if change.is_merged => "merged".to_owned(),
            None => "-".to_owned(),
        });
        texts.collect()
    }

    /// Returns the number of kept changes of all keys.
    fn change_count(&self) -> usize {
        self.store.store.view().unwrap().kv_changes(None).unwrap().count()
    }

    fn digest(&self) -> Digest {
        self.store.store.view().unwrap().digest().unwrap()
    }
}

fn ended(kind: ChangeKind, value: &str) -> (ChangeKind, Option<String>) {
    (kind, Some(value.to_owned()))
}

#[test]
fn a_change_records_its_author_and_the_previous_value() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", b"1");
    log.wait(5_000);
    log.set(BOB, "a", b"2");
    log.delete(ALICE, "a");
    let view = log.store.store.view().unwrap();
    let changes = view.kv_history(b"a").unwrap();
    let authors: Vec<Author<'_>> = changes.iter().map(|change| change.write_info.author).collect();
    assert_eq!(authors, [ALICE, BOB, ALICE]);
    assert_eq!(changes.iter().map(|change| change.write_info.index.get()).collect::<Vec<_>>(), [4, 3, 2]);
    let old = changes[1].old.unwrap();
    assert_eq!((old.value, old.write_info.author, old.write_info.index), (&b"1"[..], ALICE, Index::new(2)));
    assert_eq!(old.write_info.time_ms, Some(1_700_000_001_000));
    let kinds = [ended(ChangeKind::Deleted, "2"), ended(ChangeKind::Changed, "1"), (ChangeKind::Created, None)];
    assert_eq!(log.history("a"), kinds);
}

#[test]
fn the_first_value_of_a_key_is_kept_although_its_author_replaces_it_at_once() {
    let created = (ChangeKind::Created, None);
    for (version, expected) in [
        (VERSION_OF_AGENTS, vec![created.clone()]),
        (VERSION_OF_CLIENT_ISOLATION, vec![ended(ChangeKind::Changed, "1"), created]),
    ] {
        let log = Log::new(version);
        [b"1", b"2", b"3"].into_iter().for_each(|value| log.set(ALICE, "a", value));
        assert_eq!(log.history("a"), expected);
    }
}

#[test]
fn before_version_8_a_series_of_changes_keeps_only_its_first_one() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", b"old");
    for n in 0..10_u8 {
        log.wait(MINUTE_MS / 2);
        log.set(BOB, "a", &[b'0' + n]);
    }
    assert_eq!(log.history("a"), [ended(ChangeKind::Changed, "old"), (ChangeKind::Created, None)]);
    let view = log.store.store.view().unwrap();
    let newest = view.kv_history(b"a").unwrap()[0];
    assert_eq!(newest.write_info.time_ms, Some(1_700_000_001_000 + 5 * MINUTE_MS), "the time of the current value");
    log.wait(MINUTE_MS);
    log.set(BOB, "a", b"new");
    assert_eq!(log.history("a")[0], ended(ChangeKind::Changed, "9"));
}

#[test]
fn before_version_8_a_key_that_one_author_creates_and_deletes_within_a_minute_leaves_no_history() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", b"1");
    log.delete(ALICE, "a");
    assert_eq!((log.history("a"), log.change_count()), (Vec::new(), 0));
    log.set(ALICE, "a", b"1");
    log.delete(BOB, "a");
    assert_eq!(log.history("a")[0], ended(ChangeKind::Deleted, "1"));
}

#[test]
fn the_value_before_the_last_write_is_kept_and_the_history_shows_where_older_ones_were_merged() {
    let log = Log::new(VERSION_OF_SAFE_DEFAULTS);
    ["first", "second", "good"].into_iter().for_each(|value| log.set(ALICE, "a", value.as_bytes()));
    assert_eq!(log.old_values("a"), ["second", "first", "-"]);
    log.set(ALICE, "a", b"typo");
    assert_eq!(log.old_values("a"), ["good", "merged", "first", "-"]);
    log.delete(ALICE, "a");
    assert_eq!(log.old_values("a"), ["typo", "good", "merged", "first", "-"]);
    log.set(ALICE, "new", b"1");
    log.delete(ALICE, "new");
    assert_eq!(log.old_values("new"), ["1", "-"]);
}

#[test]
fn a_series_keeps_its_last_value_without_units_of_the_budget() {
    let log = Log::new(VERSION_OF_SAFE_DEFAULTS);
    // Each of these values costs 257 of the 10,000 units.
    let large = |n: u8| vec![n; 1 << 20];
    (0..50).for_each(|n| log.set(ALICE, "series", &large(n)));
    log.set(BOB, "other", &large(0));
    log.set(ALICE, "other", b"");
    assert!(log.history("other")[0].1.is_some(), "the series has left the units to other clients");
    (0..50).for_each(|n| log.set(if n % 2 == 0 { BOB } else { ALICE }, "other", &large(n)));
    assert_eq!(log.history("other")[0].1, None, "the units are used up");
    log.set(ALICE, "series", b"last");
    assert!(log.old_values("series")[0].as_bytes() == large(49));
}

#[test]
fn a_series_drops_neither_value_of_an_undoable_write_or_an_undo() {
    for (keep, mark) in [(KeepHistory::Required, ChangeMark::Undoable), (KeepHistory::Undo, ChangeMark::Undo)] {
        let log = Log::new(VERSION_OF_SAFE_DEFAULTS);
        ["1", "2", "before"].into_iter().for_each(|value| log.set(ALICE, "a", value.as_bytes()));
        log.propose(ALICE, keep, &KvWrite::Set { key: b"a", value: b"chosen", flags: 0 });
        assert_eq!(log.store.store.view().unwrap().kv_history(b"a").unwrap()[0].mark, mark);
        ["3", "4", "5", "6"].into_iter().for_each(|value| log.set(ALICE, "a", value.as_bytes()));
        assert_eq!(log.old_values("a"), ["5", "merged", "chosen", "before", "2", "1", "-"]);
    }
}

#[test]
fn a_transaction_in_a_series_is_one_change_and_a_failed_one_drops_no_value() {
    let log = Log::new(VERSION_OF_SAFE_DEFAULTS);
    ["1", "2", "3"].into_iter().for_each(|value| log.set(ALICE, "a", value.as_bytes()));
    let set = |value| TxnOp::Write(KvWrite::Set { key: b"a", value, flags: 0 });
    let lock = LockWrite { acquire: true, key: b"b", value: b"", flags: 0, session: [9; 16] };
    log.propose(ALICE, KeepHistory::BestEffort, &vec![set(b"4"), TxnOp::Lock(lock)]);
    assert_eq!(log.old_values("a"), ["2", "1", "-"]);
    log.propose(ALICE, KeepHistory::BestEffort, &vec![set(b"4"), set(b"5")]);
    assert_eq!(log.old_values("a"), ["3", "merged", "1", "-"]);
}

#[test]
fn a_series_from_before_version_8_is_shown_as_merged_and_continues_by_the_new_rule() {
    let log = Log::new(VERSION_OF_SAFE_DEFAULTS - 1);
    ["1", "2", "3"].into_iter().for_each(|value| log.set(ALICE, "a", value.as_bytes()));
    let merged =
        || log.store.store.view().unwrap().kv_history(b"a").unwrap().iter().map(|c| c.is_merged).collect::<Vec<_>>();
    assert_eq!(log.old_values("a"), ["1", "-"]);
    assert_eq!(merged(), [true, false]);
    log.apply(&encoded(&Command::Upgrade(UpgradeCluster { target_version: VERSION_OF_SAFE_DEFAULTS })));
    log.set(ALICE, "a", b"4");
    assert_eq!(log.old_values("a"), ["3", "1", "-"]);
    assert_eq!(merged(), [false, true, false]);
}

#[test]
fn deleting_and_recreating_a_key_in_one_transaction_is_recorded_as_one_change() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", b"1");
    let ops = vec![
        TxnOp::Write(KvWrite::Delete { key: b"a" }),
        TxnOp::Write(KvWrite::Set { key: b"a", value: b"2", flags: 0 }),
    ];
    log.propose(BOB, KeepHistory::BestEffort, &ops);
    assert_eq!(log.history("a"), [ended(ChangeKind::Changed, "1"), (ChangeKind::Created, None)]);
    log.delete(BOB, "a");
    assert_eq!(log.history("a")[0], ended(ChangeKind::Deleted, "1"));
}

#[test]
fn a_failed_transaction_records_no_history() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", b"1");
    let before = log.change_count();
    let lock = LockWrite { acquire: true, key: b"b", value: b"", flags: 0, session: [9; 16] };
    let ops = vec![TxnOp::Write(KvWrite::Set { key: b"a", value: b"2", flags: 0 }), TxnOp::Lock(lock)];
    assert!(matches!(log.propose(BOB, KeepHistory::BestEffort, &ops), Outcome::Txn(Err(_))));
    assert_eq!((log.change_count(), log.history("a")), (before, vec![(ChangeKind::Created, None)]));
}

#[test]
fn a_lock_changes_neither_time_nor_author_of_a_value() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", b"1");
    let node = Node { name: "n1", ..Node::default() };
    log.apply(&encoded(&Command::Catalog(CatalogWrite::Register(Registration { node, ..Registration::default() }))));
    let session = Session { id: [9; 16], node: "n1", behavior: SessionBehavior::Release, ..Session::default() };
    log.apply(&encoded(&Command::Session(SessionWrite::Create(session))));
    let lock = LockWrite { acquire: true, key: b"a", value: b"1", flags: 0, session: [9; 16] };
    assert_eq!(log.propose(BOB, KeepHistory::BestEffort, &lock), Outcome::Written(true));
    log.apply(&encoded(&Command::Session(SessionWrite::End { id: [9; 16], is_expired: true })));
    let view = log.store.store.view().unwrap();
    assert!(view.kv_get(b"a").unwrap().1 > Index::new(2));
    let written = view.kv_write_info(b"a").unwrap().unwrap();
    assert_eq!((written.author, written.index), (ALICE, Index::new(2)));
    assert_eq!(log.history("a"), [(ChangeKind::Created, None)]);
}

#[test]
fn a_restore_is_the_author_of_the_values_that_it_writes() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", b"1");
    let id = [9; 16];
    let entry = StagedEntry { key: b"a", value: b"2", flags: 0, create_index: 2, lock_index: 0 };
    for step in [Restore::Begin { id }, Restore::Stage { id, entries: vec![entry] }, Restore::Commit { id, entries: 1 }]
    {
        log.apply(&encoded(&Command::Restore(step)));
    }
    let view = log.store.store.view().unwrap();
    let newest = view.kv_history(b"a").unwrap()[0];
    assert_eq!((newest.kind, newest.write_info.author), (ChangeKind::Changed, Author::Restore));
    log.set(BOB, "a", b"3");
    let view = log.store.store.view().unwrap();
    let authors: Vec<Author<'_>> =
        view.kv_history(b"a").unwrap().iter().map(|change| change.write_info.author).collect();
    assert_eq!(authors, [BOB, Author::Restore, ALICE], "the next change does not hide the restore");
}

#[test]
fn a_key_retains_ten_changes_for_thirty_days() {
    let log = Log::new(VERSION_OF_AGENTS);
    for n in 0..15_u8 {
        log.set(if n % 2 == 0 { ALICE } else { BOB }, "a", &[b'a' + n]);
    }
    let history = log.history("a");
    assert_eq!(
        (history.len(), &history[0], &history[9]),
        (10, &ended(ChangeKind::Changed, "n"), &ended(ChangeKind::Changed, "e"))
    );
    log.wait(30 * DAY_MS - 1);
    log.set(ALICE, "b", b"");
    assert_eq!(log.history("a").len(), 10);
    log.wait(1);
    log.set(ALICE, "b", b"1");
    assert_eq!(log.history("a"), [(ChangeKind::Changed, None)], "the current value still has its author");
    assert_eq!(log.change_count(), 1);
}

#[test]
fn the_oldest_changes_are_evicted_for_new_ones() {
    let log = Log::new(VERSION_OF_AGENTS);
    let value = vec![b'v'; 1 << 20];
    for n in 0..300_u32 {
        log.set(ALICE, &format!("k{n:03}"), &value);
        log.entries.borrow_mut().clear();
        log.wait(2_000);
    }
    log.wait(MINUTE_MS);
    for n in 0..300_u32 {
        log.delete(BOB, &format!("k{n:03}"));
        log.wait(2_000);
    }
    assert_eq!(log.history("k000"), Vec::new());
    assert!(log.history("k299")[0].1.is_some());
    let view = log.store.store.view().unwrap();
    let bytes: usize =
        view.kv_changes(None).unwrap().map(|change| change.unwrap().old.map_or(0, |old| old.value.len())).sum();
    assert!((250 << 20..=256 << 20).contains(&bytes), "{bytes} bytes are kept");
}

#[test]
fn values_over_a_mebibyte_are_not_kept_in_the_history() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", &vec![0; (1 << 20) + 1]);
    log.set(BOB, "a", b"2");
    assert_eq!(log.history("a"), [(ChangeKind::Changed, None), (ChangeKind::Created, None)]);
}

#[test]
fn a_tree_deletion_is_recorded_completely_or_not_at_all() {
    let log = Log::new(VERSION_OF_AGENTS);
    let fill = |prefix: &str, count: u32| {
        for first in (0..count).step_by(1_000) {
            let keys: Vec<String> = (first..count.min(first + 1_000)).map(|n| format!("{prefix}{n:05}")).collect();
            let ops = keys.iter().map(|key| TxnOp::Write(KvWrite::Set { key: key.as_bytes(), value: b"v", flags: 0 }));
            // Parts of a large change do not use the history.
            log.propose(ALICE, KeepHistory::Never, &ops.collect::<Vec<_>>());
        }
    };
    fill("few/", 6_000);
    fill("many/", 6_000);
    let delete = |prefix: &'static [u8], keep| log.propose(BOB, keep, &KvWrite::DeleteTree { prefix });
    assert_eq!(delete(b"few/", KeepHistory::BestEffort), Outcome::Written(true));
    assert_eq!(log.change_count(), 6_000);
    let refused = delete(b"many/", KeepHistory::Required);
    assert_eq!(refused, Outcome::Written(true), "half of the units are reserved for it");
    assert_eq!(log.change_count(), 12_000);
    fill("more/", 9_000);
    assert!(matches!(delete(b"more/", KeepHistory::Required), Outcome::NotUndoable(_)));
    assert_eq!(delete(b"more/", KeepHistory::BestEffort), Outcome::Written(true));
    assert_eq!(log.change_count(), 12_000);
    log.wait(100_000);
    fill("more/", 9_000);
    assert_eq!(delete(b"more/", KeepHistory::Required), Outcome::Written(true));
    assert_eq!(log.change_count(), 21_000);
}

#[test]
fn a_tree_deletion_is_recorded_completely_even_if_its_author_has_just_written_the_keys() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(BOB, "app/old", b"1");
    log.set(ALICE, "app/old", b"2");
    log.set(ALICE, "app/new", b"3");
    let delete = KvWrite::DeleteTree { prefix: b"app/" };
    assert_eq!(log.propose(ALICE, KeepHistory::BestEffort, &delete), Outcome::Written(true));
    assert_eq!(log.history("app/old")[0], ended(ChangeKind::Deleted, "2"));
    assert_eq!(log.history("app/new"), [ended(ChangeKind::Deleted, "3"), (ChangeKind::Created, None)]);

    let kept = log.change_count();
    let ops = vec![TxnOp::Write(KvWrite::Set { key: b"app/new", value: b"4", flags: 0 }), TxnOp::Write(delete)];
    log.propose(ALICE, KeepHistory::BestEffort, &ops);
    assert_eq!(log.change_count(), kept, "a transaction that creates and deletes a key does not change it");
}

#[test]
fn an_undoable_write_is_recorded_without_coalescing_or_refused() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.set(ALICE, "a", b"1");
    let set = |value| KvWrite::Set { key: b"a", value, flags: 0 };
    assert_eq!(log.propose(ALICE, KeepHistory::Required, &set(b"2")), Outcome::Written(true));
    assert_eq!(log.history("a")[0], ended(ChangeKind::Changed, "1"));
    log.forget("a", false, Some(false));
    assert!(matches!(log.propose(ALICE, KeepHistory::Required, &set(b"3")), Outcome::NotUndoable(_)));
    assert_eq!(log.store.store.view().unwrap().kv_get(b"a").unwrap().0.unwrap().value, b"2");
}

#[test]
fn forgetting_history_removes_old_values_and_can_exclude_a_prefix_from_recording() {
    let log = Log::new(VERSION_OF_AGENTS);
    for key in ["vault", "vault/a", "vault/b", "other"] {
        log.set(ALICE, key, b"secret");
        log.set(BOB, key, b"new");
    }
    log.forget("vault", false, None);
    assert_eq!(log.history("vault"), [(ChangeKind::Changed, None)]);
    assert_eq!(log.history("vault/a").len(), 2);
    log.forget("vault/", true, Some(false));
    log.set(ALICE, "vault/a", b"newer");
    assert_eq!(log.history("vault/a"), [(ChangeKind::Changed, None)]);
    assert_eq!((log.history("other").len(), log.change_count()), (2, 2));
    let view = log.store.store.view().unwrap();
    let exclusions = [&b"vault/a"[..], b"vault"].map(|key| view.kv_history_exclusion(key, false).unwrap());
    assert_eq!(exclusions, [Some(&b"vault/"[..]), None]);
    log.forget("vault/", true, Some(true));
    log.set(BOB, "vault/a", b"newest");
    assert_eq!(log.history("vault/a")[0], ended(ChangeKind::Changed, "newer"));
}

#[test]
fn reenabling_history_for_a_prefix_keeps_old_values_and_ends_all_exclusions_below_it() {
    let log = Log::new(VERSION_OF_AGENTS);
    log.forget("vault/db/", true, Some(false));
    log.forget("vault/key", false, Some(false));
    log.forget("var", false, Some(false));
    log.set(ALICE, "vault/a", b"1");
    log.set(BOB, "vault/a", b"2");
    log.forget("vault/a", false, Some(true));
    log.forget("vault/", true, Some(true));
    assert_eq!(log.history("vault/a"), [ended(ChangeKind::Changed, "1"), (ChangeKind::Created, None)]);
    let view = log.store.store.view().unwrap();
    let is_excluded = |key: &str| view.kv_history_exclusion(key.as_bytes(), false).unwrap().is_some();
    assert_eq!(["vault/db/a", "vault/key", "var"].map(is_excluded), [false, false, true]);
    assert_eq!(view.kv_history_exclusion(b"var", true).unwrap(), None, "other keys begin with it, too");
}

#[test]
fn an_older_cluster_version_records_no_history() {
    let log = Log::new(VERSION_OF_SESSIONS);
    let set = |value| encoded(&Command::Kv(KvWrite::Set { key: b"a", value, flags: 0 }));
    log.apply(&set(b"1"));
    log.apply(&set(b"2"));
    assert_eq!((log.change_count(), log.history("a")), (0, vec![(ChangeKind::Changed, None)]));
    log.apply(&encoded(&Command::Upgrade(UpgradeCluster { target_version: VERSION_OF_AGENTS })));
    log.set(ALICE, "a", b"3");
    let view = log.store.store.view().unwrap();
    let old = view.kv_history(b"a").unwrap()[0].old.unwrap();
    assert_eq!((old.value, old.write_info.author, old.write_info.time_ms), (&b"2"[..], Author::Unknown, None));
}

#[test]
fn the_history_is_independent_of_apply_batching() {
    let log = Log::new(VERSION_OF_AGENTS);
    for n in 0..200_u32 {
        if n == 100 {
            log.apply(&encoded(&Command::Upgrade(UpgradeCluster { target_version: VERSION_OF_SAFE_DEFAULTS })));
        }
        log.wait(u64::from(n % 7) * 20_000);
        let author = if n % 3 == 0 { ALICE } else { BOB };
        log.set(author, &format!("a/{}", n % 5), format!("{n}").as_bytes());
        if n % 11 == 0 {
            log.propose(author, KeepHistory::BestEffort, &KvWrite::DeleteTree { prefix: b"a/" });
        }
        if n % 50 == 0 {
            log.wait(20 * DAY_MS);
        }
    }
    let other = TestStore::new();
    let mut batch = other.store.batch().unwrap();
    for (index, entry) in (1..).zip(log.entries.borrow().iter()) {
        batch.apply_without_outcome(Index::new(index), entry).unwrap();
    }
    batch.commit().unwrap();
    assert!(log.change_count() > 5, "{} changes are kept", log.change_count());
    assert_eq!(other.store.view().unwrap().digest().unwrap(), log.digest());
}
