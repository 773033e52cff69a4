//! The fixed limits of the state, lowered so that they are reached: a client that fills one does not disturb another client.

use crate::common::{TestStore, encoded, list};
use konsul_state::{
    AUDIT_BATCH_EVENTS_MAX, AUDIT_ROWS_MAX, AclAuthMethod, AclBindingRule, AclPolicy, AclRole, AclToken, AclWrite,
    Attribution, AuditEvent, Author, CatalogWrite, Changes, Check, Command, CreateJoinToken, EVENTS_MAX, Event,
    ForgetHistory, FormCluster, IncomingLink, JoinRole, KvWrite, Link, LockWrite, Node, Outcome, PreparedQuery,
    PreparedQueryWrite, Record, Registration, RowLimit, Service, Session, SessionWrite, StateError, VERSION_MAX,
    VERSION_OF_AGENTS, WriteLink,
};
use proptest::prelude::*;
use std::cell::Cell;

const CEILING: u8 = 4;
const TOMBSTONES_TABLE: u8 = 3;
const AUDIT_TABLE: u8 = 8;
const LOCK_INDEXES_TABLE: u8 = 20;

struct Log {
    node: TestStore,
    index: Cell<u64>,
}

impl Log {
    fn new(version: u32, ceiling: u8) -> Log {
        let mut node = TestStore::new();
        node.store = node.store.with_limits_lowered_to(ceiling.into());
        let log = Log { node, index: Cell::new(0) };
        log.apply(&Command::Form(FormCluster { cluster_id: [7; 16], version }));
        log
    }

    fn apply(&self, command: &Command<'_>) -> (Outcome, Changes) {
        self.index.set(self.index.get() + 1);
        self.node.apply(self.index.get(), command)
    }

    fn apply_as(&self, author: Author<'_>, command: &Command<'_>) -> (Outcome, Changes) {
        let by = Some(Attribution { author, ..Attribution::default() });
        self.apply(&Command::AclChecked { known: u64::MAX, basis: None, by, command: &encoded(command) })
    }

    /// Returns the keys under a prefix with their indexes, and the index of the list.
    fn list(&self, prefix: &[u8]) -> (Vec<(Vec<u8>, u64)>, u64) {
        let view = self.node.store.view().unwrap();
        let found = list(&view, prefix);
        (found.entries.iter().map(|entry| (entry.key.to_vec(), entry.modify_index.get())).collect(), found.index.get())
    }

    fn row_count(&self, table: u8) -> u64 {
        let mut count = 0;
        let add = |record: Record<'_>| {
            count += u64::from(record.table == table);
            Ok::<(), StateError>(())
        };
        self.node.store.view().unwrap().each_record(add).unwrap();
        count
    }
}

fn set(key: &[u8]) -> Command<'_> {
    Command::Kv(KvWrite::Set { key, value: b"v", flags: 0 })
}

fn delete(key: &[u8]) -> Command<'_> {
    Command::Kv(KvWrite::Delete { key })
}

/// Returns the command that creates one more row. The rows that need a host or an auth method use the one named "0".
fn create(limit: RowLimit, number: u8, name: &str) -> Command<'_> {
    let id = [number; 16];
    let on_host = Registration { node: Node { name: "0", ..Node::default() }, ..Registration::default() };
    let register = |registration| Command::Catalog(CatalogWrite::Register(registration));
    match limit {
        RowLimit::Hosts => register(Registration { node: Node { name, ..Node::default() }, ..on_host }),
        RowLimit::Instances => {
            register(Registration { service: Some(Service { id: name, name, ..Service::default() }), ..on_host })
        }
        RowLimit::Checks => register(Registration { checks: vec![Check { id: name, ..Check::default() }], ..on_host }),
        RowLimit::Sessions => Command::Session(SessionWrite::Create(Session { id, node: "0", ..Session::default() })),
        RowLimit::PreparedQueries => {
            let query = PreparedQuery { id, name, is_template: false, definition: "{}" };
            Command::PreparedQuery(PreparedQueryWrite::Create(query))
        }
        RowLimit::Tokens => {
            Command::Acl(AclWrite::Token(AclToken { accessor: id, secret_hash: [number; 32], ..AclToken::default() }))
        }
        RowLimit::Policies => Command::Acl(AclWrite::Policy(AclPolicy { id, name, ..AclPolicy::default() })),
        RowLimit::Roles => Command::Acl(AclWrite::Role(AclRole { id, name, ..AclRole::default() })),
        RowLimit::AuthMethods => Command::Acl(AclWrite::AuthMethod(AclAuthMethod { name, ..AclAuthMethod::default() })),
        RowLimit::BindingRules => {
            Command::Acl(AclWrite::BindingRule(AclBindingRule { id, method: "0", ..AclBindingRule::default() }))
        }
        RowLimit::JoinTokens => Command::CreateJoinToken(CreateJoinToken {
            id: [b'a' + number; 8],
            public_key: [number; 32],
            role: JoinRole::Voter,
            apps: "",
            uses_max: 1,
            created_ms: 0,
            expires_ms: 60_000,
            requested_by: "root",
            client_address: "",
        }),
        RowLimit::Links => {
            let link = Link { datacenter: name.to_owned(), incoming: Some(IncomingLink::default()), ..Link::default() };
            Command::Link(WriteLink { link, index: 0, event: None })
        }
        RowLimit::HistoryExclusions => {
            let path = name.as_bytes();
            Command::ForgetHistory(ForgetHistory { path, is_tree: false, keeps_future_history: Some(false) })
        }
    }
}

#[test]
fn a_client_that_fills_each_limit_causes_no_error_and_no_change_for_another_one() {
    let log = Log::new(VERSION_MAX, CEILING);
    // The index of the watched prefix is that of its tombstone, which is the first one to be reaped.
    for command in [set(b"config/a"), set(b"config/b"), delete(b"config/b")] {
        log.apply(&command);
    }
    let watched = log.list(b"config/");
    let apply_beside_other_client = |command: &Command<'_>| {
        let (outcome, changes) = log.apply_as(Author::Token([1; 16]), command);
        assert!(!changes.affects_everything, "{command:?}");
        let value = log.index.get().to_be_bytes();
        let write = Command::Kv(KvWrite::Set { key: b"counter", value: &value, flags: 0 });
        assert_eq!(log.apply_as(Author::Token([2; 16]), &write).0, Outcome::Written(true), "after {command:?}");
        assert_eq!(log.list(b"config/"), watched, "after {command:?}");
        outcome
    };
    for limit in RowLimit::ALL {
        for number in 0..=CEILING {
            let outcome = apply_beside_other_client(&create(limit, number, &number.to_string()));
            let is_refused = matches!(&outcome, Outcome::Refused(why) if why.contains(limit.noun()));
            assert_eq!(is_refused, number == CEILING, "{limit:?} {number}: {outcome:?}");
        }
        assert_eq!(log.node.store.view().unwrap().limited_row_count(limit, 0).unwrap(), CEILING.into(), "{limit:?}");
    }
    // Tombstones, lock indexes, events, the audit and the history lose old rows instead of refusing new ones. These values spend the budget
    // of the history.
    let large = vec![b'v'; 200 << 10];
    for number in 0..=EVENTS_MAX {
        let key = format!("vault/{number}");
        let lock = LockWrite { acquire: true, key: key.as_bytes(), value: &large, flags: 0, session: [0; 16] };
        let row = AuditEvent { time_ms: 0, event: "e", client: "c", client_address: "", target: "t", outcome: "ok" };
        let rows = Command::Audit(vec![row; AUDIT_BATCH_EVENTS_MAX / 4]);
        assert_eq!(apply_beside_other_client(&Command::Lock(lock)), Outcome::Written(true));
        for command in [delete(key.as_bytes()), Command::Event(Event::default()), rows] {
            apply_beside_other_client(&command);
        }
    }
    let counts = [TOMBSTONES_TABLE, AUDIT_TABLE].map(|table| log.row_count(table));
    assert_eq!(counts, [u64::from(CEILING) + 1, AUDIT_ROWS_MAX]);
    assert!(log.row_count(LOCK_INDEXES_TABLE) <= CEILING.into());
}

#[test]
fn since_cluster_version_5_the_limit_of_tokens_applies_neither_to_administrators_nor_to_restores() {
    for (version, is_exempt) in [(VERSION_OF_AGENTS, false), (VERSION_MAX, true)] {
        let log = Log::new(version, 0);
        let token = |number| create(RowLimit::Tokens, number, "");
        let outcomes = [
            log.apply_as(Author::UnixUser(0), &token(1)),
            log.apply(&token(2)),
            log.apply_as(Author::Token([1; 16]), &token(3)),
            log.apply_as(Author::AnonymousViaNode("n1"), &token(4)),
        ];
        assert_eq!(
            outcomes.map(|(outcome, _)| outcome == Outcome::Written(true)),
            [is_exempt, is_exempt, false, false]
        );
    }
}

/// Returns all keys of one to four letters a and b. Each is also a prefix of others.
fn short_keys() -> Vec<Vec<u8>> {
    let key = |len: u8, bits: u8| (0..len).map(|at| b'a' + (bits >> at & 1)).collect();
    (1..=4).flat_map(|len| (0..1 << len).map(move |bits| key(len, bits))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn reaping_lowers_no_index_and_changes_none_of_a_list_with_entries(
        ceiling in 0..3u8,
        steps in prop::collection::vec((0..8u8, prop::sample::select(short_keys())), 1..120),
    ) {
        let [reaping, keeping] = [ceiling, u8::MAX].map(|ceiling| Log::new(VERSION_MAX, ceiling));
        let prefixes = short_keys();
        let mut seen = vec![0; prefixes.len()];
        for (kind, key) in &steps {
            let command = match kind {
                0..3 => set(key),
                3..7 => delete(key),
                _ => Command::Kv(KvWrite::DeleteTree { prefix: key }),
            };
            reaping.apply(&command);
            keeping.apply(&command);
            for (prefix, seen) in prefixes.iter().zip(&mut seen) {
                let (entries, index) = reaping.list(prefix);
                let (_, exact) = keeping.list(prefix);
                prop_assert!(index >= *seen, "{prefix:?}: {index} after {seen}");
                prop_assert!(index == exact || (entries.is_empty() && index > exact), "{prefix:?}: {index}, not {exact}");
                *seen = index;
            }
        }
        // Folded tombstones end with the entries under them.
        for key in &prefixes {
            reaping.apply(&delete(key));
        }
        for key in (0..ceiling).map(|number| [b'z', number]) {
            reaping.apply(&set(&key));
            reaping.apply(&delete(&key));
        }
        prop_assert_eq!(reaping.row_count(TOMBSTONES_TABLE), u64::from(ceiling));
    }
}
