//! The cluster's own tables: join tokens compared with a model, their limits, and stores of a version without these tables.

use crate::common::{TestStore, encoded};
use heed::CommitOrAbort;
use heed::types::Bytes;
use konsul_state::{
    AUDIT_BATCH_EVENTS_MAX, AUDIT_ROWS_MAX, AUDIT_TEXT_BYTES_MAX, AdmitMember, AuditEvent, AuditId, Changes, Command,
    CreateJoinToken, Index, JOIN_TOKEN_USES_MAX, JoinRole, JoinTokenRefusal, KvWrite, Outcome, RECORD_BYTES_MAX,
    Record, RecordLoader, RetireMember, RevokeJoinToken, RowLimit, StateError, Store, UseJoinToken, WriteClusterRecord,
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

const EVENT: AuditEvent<'_> = AuditEvent {
    time_ms: 1,
    event: "test.event",
    client: "somebody",
    client_address: "somewhere",
    target: "it",
    outcome: "ok",
};

fn create(id: [u8; 8], uses_max: u32, created_ms: u64, expires_ms: u64) -> Command<'static> {
    let (role, public_key, requested_by, client_address) = (JoinRole::Voter, [1; 32], "alice", "here");
    Command::CreateJoinToken(CreateJoinToken {
        id,
        public_key,
        role,
        apps: "",
        uses_max,
        created_ms,
        expires_ms,
        requested_by,
        client_address,
    })
}

fn use_token(id: [u8; 8], now_ms: u64, key: u8) -> Command<'static> {
    Command::UseJoinToken(UseJoinToken { id, now_ms, name: "node", spki_hash: [key; 32], node_address: "there" })
}

fn revoke(id: [u8; 8], now_ms: u64) -> Command<'static> {
    Command::RevokeJoinToken(RevokeJoinToken { id, now_ms, requested_by: "alice", client_address: "here" })
}

/// Returns the token id with this number.
fn numbered(n: u64) -> [u8; 8] {
    let mut rest = n;
    [0; 8].map(|_| {
        let digit = b"abcdefghijklmnopqrstuvwxyz234567"[usize::try_from(rest % 32).unwrap()];
        rest /= 32;
        digit
    })
}

fn audit_len(node: &TestStore) -> usize {
    node.store.view().unwrap().audit_rows(None, usize::MAX).unwrap().len()
}

#[derive(Debug, Clone)]
enum Step {
    Create { token: u8, uses: u32, life: u64 },
    Use { token: u8, key: u8 },
    Revoke { token: u8 },
}

/// A simple model of a token and its remaining uses.
#[derive(Debug)]
struct ModelToken {
    expires: u64,
    left: u32,
    revoked: bool,
    joined: BTreeSet<u8>,
}

fn step() -> impl Strategy<Value = (u64, Step)> {
    let token = || 0..3u8;
    let step = prop_oneof![
        2 => (token(), 1..4u32, 1..30u64).prop_map(|(token, uses, life)| Step::Create { token, uses, life }),
        5 => (token(), 0..5u8).prop_map(|(token, key)| Step::Use { token, key }),
        1 => token().prop_map(|token| Step::Revoke { token }),
    ];
    (0..6u64, step)
}

/// Returns the command of a step, its expected outcome, and the number of rows that it adds to the audit.
fn model_step(
    tokens: &mut BTreeMap<u8, ModelToken>,
    now: u64,
    step: &Step,
) -> (Command<'static>, Option<Outcome>, usize) {
    match *step {
        Step::Create { token, uses, life } => {
            let command = create(numbered(token.into()), uses, now, now + life);
            if tokens.contains_key(&token) {
                return (command, Some(Outcome::None), 0);
            }
            tokens.retain(|_, t| now < t.expires);
            let fresh = ModelToken { expires: now + life, left: uses, revoked: false, joined: BTreeSet::new() };
            tokens.insert(token, fresh);
            (command, Some(Outcome::None), 1)
        }
        Step::Use { token, key } => {
            let command = use_token(numbered(token.into()), now, key);
            let (result, rows) = match tokens.get_mut(&token) {
                None => (Err(JoinTokenRefusal::Unknown), 1),
                Some(t) if t.revoked => (Err(JoinTokenRefusal::Revoked), 1),
                Some(t) if now >= t.expires => (Err(JoinTokenRefusal::Expired), 1),
                Some(t) if t.joined.contains(&key) => (Ok(JoinRole::Voter), 0),
                Some(t) if t.left == 0 => (Err(JoinTokenRefusal::UsedUp), 1),
                Some(t) => {
                    t.left -= 1;
                    t.joined.insert(key);
                    (Ok(JoinRole::Voter), 1)
                }
            };
            (command, Some(Outcome::JoinTokenUsed(result)), rows)
        }
        Step::Revoke { token } => {
            let was_live = tokens.get_mut(&token).map(|t| !std::mem::replace(&mut t.revoked, true));
            let rows = usize::from(was_live == Some(true));
            (revoke(numbered(token.into()), now), Some(Outcome::Written(was_live.is_some())), rows)
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, max_shrink_iters: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn a_token_admits_as_many_nodes_as_it_may_while_it_may(steps in prop::collection::vec(step(), 1..60)) {
        let node = TestStore::new();
        let (mut tokens, mut now, mut rows, mut log) = (BTreeMap::new(), 100, 0, Vec::new());
        for (index, (pause, step)) in (2..).zip(&steps) {
            now += pause;
            let (command, expected, new_rows) = model_step(&mut tokens, now, step);
            rows += new_rows;
            let before = node.store.view().unwrap();
            let (outcome, changes) = node.apply(index, &command);
            prop_assert_eq!(Some(outcome), expected, "{:?} at {}", step, now);
            prop_assert_eq!(audit_len(&node), rows, "{:?} at {}", step, now);
            let changed = before.join_tokens().unwrap() != node.store.view().unwrap().join_tokens().unwrap();
            prop_assert_eq!(changes.affects_cluster_metadata, changed, "{:?} at {}", step, now);
            log.push((index, encoded(&command)));
        }
        for token in node.store.view().unwrap().join_tokens().unwrap() {
            prop_assert!(token.uses.len() <= usize::try_from(token.uses_max).unwrap());
        }
        let replayed = TestStore::new();
        let mut batch = replayed.store.batch().unwrap();
        for (index, command) in &log {
            batch.apply(Index::new(*index), command).unwrap();
        }
        batch.commit().unwrap();
        let digest = |node: &TestStore| node.store.view().unwrap().digest().unwrap();
        prop_assert_eq!(digest(&replayed), digest(&node), "one batch or many");
        let loaded = TestStore::new();
        let mut loader = RecordLoader::new(&loaded.store).unwrap();
        node.store.view().unwrap().each_record::<StateError>(|record| loader.put(record)).unwrap();
        loader.finish().unwrap();
        prop_assert_eq!(digest(&loaded), digest(&node), "from the log or from a snapshot");
    }
}

#[test]
fn the_audit_keeps_its_newest_rows() {
    let node = TestStore::new();
    let per_command = u64::try_from(AUDIT_BATCH_EVENTS_MAX).unwrap();
    let commands = AUDIT_ROWS_MAX / per_command + 3;
    let full = vec![EVENT; AUDIT_BATCH_EVENTS_MAX];
    for index in 2..2 + commands {
        assert_eq!(node.apply(index, &Command::Audit(full.clone())).0, Outcome::None);
    }
    let view = node.store.view().unwrap();
    let rows = view.audit_rows(None, usize::MAX).unwrap();
    assert_eq!(u64::try_from(rows.len()).unwrap(), AUDIT_ROWS_MAX);
    let newest = AuditId { index: 1 + commands, seq: u16::try_from(per_command - 1).unwrap() };
    assert_eq!(rows.last().unwrap().id, newest);
    assert!(rows.is_sorted_by_key(|row| row.id));
    let before_last = rows[rows.len() - 2].id;
    assert_eq!(view.audit_rows(Some(before_last), 9).unwrap(), rows[rows.len() - 1..]);
    assert_eq!(view.audit_rows(Some(AuditId { index: 0, seq: 0 }), 3).unwrap(), rows[..3]);
}

#[test]
fn commands_of_a_group_append_audit_rows_in_order() {
    let node = TestStore::new();
    let members = [create(numbered(1), 1, 10, 20), Command::Audit(vec![EVENT; 2]), use_token(numbered(1), 11, 1)];
    let members: Vec<Vec<u8>> = members.iter().map(encoded).collect();
    let group = Command::Group(members.iter().map(Vec::as_slice).collect());
    let expected = [Outcome::None, Outcome::None, Outcome::JoinTokenUsed(Ok(JoinRole::Voter))];
    assert_eq!(node.apply(7, &group).0, Outcome::Group(expected.to_vec()));
    node.apply(8, &Command::Audit(vec![EVENT]));
    let view = node.store.view().unwrap();
    let rows: Vec<_> =
        view.audit_rows(None, 9).unwrap().iter().map(|r| (r.id.index, r.id.seq, r.event.event)).collect();
    let event = EVENT.event;
    assert_eq!(rows, [(7, 0, "token.create"), (7, 1, event), (7, 2, event), (7, 3, "token.use"), (8, 0, event)]);
}

#[test]
fn oversized_commands_are_refused_and_change_nothing() {
    let long = "x".repeat(AUDIT_TEXT_BYTES_MAX + 1);
    let large = vec![0; RECORD_BYTES_MAX + 1];
    let id = numbered(1);
    let (role, public_key, uses_max) = (JoinRole::Voter, [1; 32], JOIN_TOKEN_USES_MAX);
    let (requested_by, client_address) = (long.as_str(), "here");
    let commands = [
        Command::Audit(vec![EVENT; AUDIT_BATCH_EVENTS_MAX + 1]),
        Command::Audit(vec![EVENT, AuditEvent { target: &long, ..EVENT }]),
        Command::Record(WriteClusterRecord { key: b"ca", value: &large, index: 0 }),
        Command::Record(WriteClusterRecord { key: &large[..2_000], value: b"", index: 0 }),
        Command::CreateJoinToken(CreateJoinToken {
            id,
            public_key,
            role,
            apps: "",
            uses_max,
            created_ms: 1,
            expires_ms: 2,
            requested_by,
            client_address,
        }),
        Command::RevokeJoinToken(RevokeJoinToken { id, now_ms: 1, requested_by: "a", client_address: &long }),
        Command::UseJoinToken(UseJoinToken { id, now_ms: 1, name: &long, spki_hash: [1; 32], node_address: "there" }),
    ];
    let node = TestStore::new();
    let digest = node.store.view().unwrap().digest().unwrap();
    for (index, command) in (2..).zip(&commands) {
        let (outcome, changes) = node.apply(index, command);
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        assert!(changes.is_empty());
        assert_eq!(node.store.view().unwrap().digest().unwrap(), digest);
    }
}

#[test]
fn unusable_tokens_are_evicted_first_at_the_limit() {
    let node = TestStore::new();
    for n in 0..RowLimit::JoinTokens.rows_max() {
        assert_eq!(node.apply(2 + n, &create(numbered(n), 1, 10, 1_000)).0, Outcome::None);
    }
    let index = 2 + RowLimit::JoinTokens.rows_max();
    let one_more = create(numbered(RowLimit::JoinTokens.rows_max()), 1, 20, 1_000);
    assert!(matches!(node.apply(index, &one_more).0, Outcome::Refused(_)));
    node.apply(index + 1, &revoke(numbered(3), 30));
    node.apply(index + 2, &use_token(numbered(4), 30, 1));
    assert_eq!(node.apply(index + 3, &one_more).0, Outcome::None);
    let view = node.store.view().unwrap();
    assert_eq!(u64::try_from(view.join_tokens().unwrap().len()).unwrap(), RowLimit::JoinTokens.rows_max() - 1);
    assert!(view.join_token(&numbered(3)).unwrap().is_none() && view.join_token(&numbered(4)).unwrap().is_none());
}

#[test]
fn every_table_of_the_cluster_is_part_of_the_digest() {
    let node = TestStore::new();
    node.apply(2, &Command::Admit(AdmitMember { requested_id: 1, name: "node" }));
    let commands = [
        create(numbered(1), 1, 10, 20),
        Command::Audit(vec![EVENT]),
        Command::Record(WriteClusterRecord { key: b"ca", value: b"", index: 0 }),
        Command::Retire(RetireMember { node_id: 1 }),
    ];
    let mut seen = BTreeSet::from([node.store.view().unwrap().digest().unwrap().0]);
    for (index, command) in (3..).zip(&commands) {
        let (_, changes) = node.apply(index, command);
        assert_eq!(
            changes,
            Changes { affects_cluster_metadata: !matches!(command, Command::Audit(_)), ..Changes::default() }
        );
        assert!(seen.insert(node.store.view().unwrap().digest().unwrap().0), "{command:?}");
    }
}

#[test]
fn an_older_store_without_the_cluster_tables_opens_and_accepts_writes() {
    let node = TestStore::new();
    let set = Command::Kv(KvWrite::Set { key: b"a", value: b"v", flags: 0 });
    node.apply(2, &Command::Admit(AdmitMember { requested_id: 1, name: "node-1" }));
    node.apply(3, &set);
    let digest = node.store.view().unwrap().digest().unwrap();

    let dir = tempfile::tempdir().unwrap();
    let mut options = heed::EnvOpenOptions::new().read_txn_without_tls();
    options.map_size(1 << 24).max_dbs(64);
    #[expect(unsafe_code, reason = "heed cannot know that no other process maps the file")]
    // SAFETY: this test created the directory. No other process or environment maps these files.
    let env = unsafe { options.open(dir.path()) }.unwrap();
    let txn = env.write_txn().unwrap();
    let created = env.create_databases_and_commit(txn, |opener, txn| {
        let mut create = |name| opener.create_database::<Bytes, Bytes>(txn, Some(name));
        Ok::<_, heed::Error>(CommitOrAbort::<_, Infallible>::Commit([
            create("sm")?,
            create("kv")?,
            create("tombstones")?,
            create("tombstones_by_index")?,
            create("nodes")?,
            create("staged")?,
        ]))
    });
    let tables = match created.unwrap() {
        CommitOrAbort::Commit(tables) => tables,
        CommitOrAbort::Abort(never) => match never {},
    };
    let mut txn = env.write_txn().unwrap();
    let fill = |record: Record<'_>| {
        tables[usize::from(record.table) - 1].put(&mut txn, record.key, record.value).unwrap();
        Ok::<(), StateError>(())
    };
    node.store.view().unwrap().each_record(fill).unwrap();
    txn.commit().unwrap();

    let store = Store::open(env).unwrap();
    store.reset_checksum(|_| ()).unwrap();
    assert_eq!(store.view().unwrap().digest().unwrap(), digest);
    assert!(store.view().unwrap().join_tokens().unwrap().is_empty());
    let mut batch = store.batch().unwrap();
    for (index, command) in [(4, create(numbered(1), 1, 10, 20)), (5, Command::Retire(RetireMember { node_id: 1 }))] {
        assert_eq!(batch.apply(Index::new(index), &encoded(&command)).unwrap(), Outcome::None);
    }
    batch.commit().unwrap();
    let view = store.view().unwrap();
    assert!(view.is_retired(1).unwrap() && view.join_token(&numbered(1)).unwrap().is_some());
    assert_eq!(view.audit_rows(None, 9).unwrap().len(), 1);
}

#[test]
fn the_loader_refuses_records_of_the_cluster_that_it_cannot_read() {
    let records = [
        Record { table: 5, key: &[0; 8], value: &[0xff, 2, b'n'] },
        Record { table: 7, key: b"abcdefgh", value: &[2; 60] },
        Record { table: 8, key: &[0; 10], value: &[2; 60] },
        Record { table: 8, key: &[0; 9], value: &[1, 0, 0, 0, 0, 0, 0] },
        Record { table: 9, key: b"ca", value: &[2; 60] },
    ];
    for record in records {
        let node = TestStore::new();
        let mut loader = RecordLoader::new(&node.store).unwrap();
        loader.put(Record { table: 1, key: b"format", value: &[1] }).unwrap();
        let error = loader.put(record).unwrap_err();
        assert!(matches!(error, StateError::DamagedRecord { .. }), "table {}: {error}", record.table);
    }
}
