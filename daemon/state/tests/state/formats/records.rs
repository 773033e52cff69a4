//! Records that any released version wrote are loaded, as from a snapshot, and read as the state that it had.

use super::{
    AUDIT_EVENT, FORGET_HISTORY, ID, LOCK, POLICY, QUERY, TOKEN_REVOKE, TOKEN_USE, acl_binding, acl_method, acl_role,
    acl_token, check, hex, node, recorded, service, session, token_create, unhex, write_link,
};
use crate::common::{TestStore, encoded, list};
use konsul_state::{
    AclMode, AclWrite, AdmitMember, Attribution, AuditEvent, Author, CatalogWrite, Check, Command, CommandTimes, Event,
    FormCluster, Index, JoinRole, KeepHistory, KvWrite, LockWrite, Outcome, PreparedQueryWrite, Record, RecordLoader,
    Registration, Restore, RetireMember, Session, SessionWrite, StagedEntry, VERSION_OF_AGENTS, VERSION_OF_KEY_SWITCH,
    VERSION_OF_LINKS, VERSION_OF_SESSIONS, WriteClusterRecord, prepend_times,
};

/// Returns a store with a record of every table and kind.
fn full_store() -> TestStore {
    let node = TestStore::new();
    node.apply(2, &Command::Form(FormCluster { cluster_id: ID, version: 1 }));
    node.apply(3, &Command::Admit(AdmitMember { requested_id: 1, name: "node-1" }));
    node.apply(4, &Command::Kv(KvWrite::Set { key: b"a/b", value: b"value", flags: 7 }));
    node.apply(5, &Command::Kv(KvWrite::Set { key: b"a/gone", value: b"", flags: 0 }));
    node.apply(6, &Command::Kv(KvWrite::Delete { key: b"a/gone" }));
    node.apply(7, &Command::Restore(Restore::Begin { id: ID }));
    let staged = StagedEntry { key: b"staged", value: b"value", flags: 9, create_index: 300, lock_index: 3 };
    node.apply(8, &Command::Restore(Restore::Stage { id: ID, entries: vec![staged] }));
    let mut batch = node.store.batch().unwrap();
    batch.set_raft_position(Index::new(9), b"log-9", Some(b"members")).unwrap();
    batch.commit().unwrap();
    node
}

/// Returns a store with a record of every table and kind that was added together with the cluster's internal records.
fn cluster_store() -> TestStore {
    let node = TestStore::new();
    node.apply(2, &Command::Admit(AdmitMember { requested_id: 1, name: "node-1" }));
    node.apply(3, &Command::Admit(AdmitMember { requested_id: 2, name: "node-2" }));
    node.apply(4, &Command::Retire(RetireMember { node_id: 2 }));
    node.apply(5, &token_create(JoinRole::Learner));
    node.apply(6, &TOKEN_USE);
    node.apply(7, &TOKEN_REVOKE);
    node.apply(8, &Command::Audit(vec![AUDIT_EVENT, AuditEvent::default()]));
    node.apply(9, &Command::Record(WriteClusterRecord { key: b"ca", value: b"value", index: 0 }));
    node
}

/// Returns a store with a record of every table and kind that was added together with the catalog and the sessions.
fn catalog_store() -> TestStore {
    applied_in_turn(&[
        Command::Form(FormCluster { cluster_id: ID, version: VERSION_OF_SESSIONS }),
        Command::Catalog(CatalogWrite::Register(Registration {
            node: node(),
            service: Some(service()),
            checks: vec![check(), Check { id: "serfHealth", service_id: "", ..check() }],
            ..Registration::default()
        })),
        Command::Session(SessionWrite::Create(Session { service_checks: None, checks: Vec::new(), ..session() })),
        Command::Lock(LOCK),
        Command::Session(SessionWrite::Create(Session {
            id: *b"fedcba9876543210",
            checks: Vec::new(),
            service_checks: Some(vec![("service:web-1", "")]),
            ..session()
        })),
        Command::Lock(LockWrite { key: b"a/c", session: *b"fedcba9876543210", ..LOCK }),
        Command::Session(SessionWrite::End { id: *b"fedcba9876543210", is_expired: false }),
        Command::Event(Event { random_id_prefix: [1; 8], name: "deploy", payload: b"v2", ..Event::default() }),
        Command::PreparedQuery(PreparedQueryWrite::Create(QUERY)),
    ])
}

fn applied_in_turn(commands: &[Command<'_>]) -> TestStore {
    let store = TestStore::new();
    for (index, command) in (1..).zip(commands) {
        let mut batch = store.store.batch().unwrap();
        let times = CommandTimes { wall_ms: 1_700_000_000_000, cluster_ms: 1_000 };
        let outcome = batch.apply(Index::new(index), &prepend_times(times, &encoded(command))).unwrap();
        assert!(!matches!(outcome, Outcome::Refused(_)), "{command:?}: {outcome:?}");
        batch.commit().unwrap();
    }
    store
}

/// Compares the records of `node` with those of the file, and returns a store that was filled from the file.
fn loaded_from(file: &str, node: &TestStore) -> TestStore {
    let mut named = Vec::new();
    let collect = |r: Record<'_>| {
        named.push((format!("{} {}", r.table, hex(r.key)), r.value.to_vec()));
        Ok::<(), konsul_state::StateError>(())
    };
    node.store.view().unwrap().each_record(collect).unwrap();
    let current = named.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    let recorded = recorded(file, &current);

    let loaded = TestStore::new();
    let mut loader = RecordLoader::new(&loaded.store).unwrap();
    let mut records: Vec<(u8, Vec<u8>, &Vec<u8>)> = Vec::new();
    for (name, value) in &recorded {
        let (table, key) = name.split_once(' ').unwrap();
        records.push((table.parse().unwrap(), unhex(key), value));
    }
    records.sort_unstable();
    for (table, key, value) in &records {
        loader.put(Record { table: *table, key, value }).unwrap();
    }
    loader.finish().unwrap();
    loaded
}

/// The file was written by a store without tokens, audit, internal records and retired nodes. These were added later to the same format.
#[test]
fn records_of_format_1_load_and_read_as_they_were_written() {
    let node = full_store();
    let loaded = loaded_from("v1-records.txt", &node);
    let (loaded, written) = (loaded.store.view().unwrap(), node.store.view().unwrap());
    assert_eq!(list(&loaded, b"").entries, list(&written, b"").entries);
    assert_eq!(list(&loaded, b"a/gone").index, Index::new(6));
    assert_eq!(loaded.applied_index().unwrap(), Index::new(9));
    assert_eq!(loaded.raft_position().unwrap(), written.raft_position().unwrap());
    assert_eq!(loaded.cluster_id().unwrap(), Some(ID));
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
    let digest = "e1349b5baec7f0c4596a8d31f45409ecf14a303bb478db20326e37fbecc347f1";
    assert_eq!(loaded.digest().unwrap().to_string(), digest, "nodes compare digests across versions");
}

#[test]
fn records_of_the_cluster_load_and_read_as_they_were_written() {
    let node = cluster_store();
    let loaded = loaded_from("v1-cluster-records.txt", &node);
    let (loaded, written) = (loaded.store.view().unwrap(), node.store.view().unwrap());
    assert_eq!(loaded.members().unwrap(), written.members().unwrap());
    assert!(loaded.is_retired(2).unwrap() && !loaded.is_retired(1).unwrap());
    assert_eq!(loaded.member(2).unwrap().unwrap().name, "node-2");
    let tokens = loaded.join_tokens().unwrap();
    assert_eq!(tokens, written.join_tokens().unwrap());
    assert!(tokens[0].revoked.is_some() && tokens[0].uses.len() == 1);
    assert_eq!(loaded.audit_rows(None, 99).unwrap(), written.audit_rows(None, 99).unwrap());
    assert_eq!(loaded.audit_rows(None, 99).unwrap().len(), 5);
    assert_eq!(loaded.cluster_record(b"ca").unwrap(), Some((&b"value"[..], Index::new(9))));
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
    let digest = "f780d0c882bc3d6f7568520210f25fb80f36a25f97a02b3a050b6af52904795e";
    assert_eq!(loaded.digest().unwrap().to_string(), digest, "nodes compare digests across versions");
}

#[test]
fn records_of_the_catalog_load_and_read_as_they_were_written() {
    let written = catalog_store();
    let loaded = loaded_from("v3-catalog-records.txt", &written);
    let (loaded, written) = (loaded.store.view().unwrap(), written.store.view().unwrap());
    assert_eq!(loaded.host_rows("n").unwrap(), written.host_rows("n").unwrap());
    assert_eq!(loaded.host_rows("n").unwrap().services().unwrap()[0].value, service());
    assert_eq!(loaded.events().unwrap(), written.events().unwrap());
    assert_eq!(loaded.events().unwrap()[0].value.payload, b"v2");
    assert_eq!(loaded.prepared_queries().unwrap(), written.prepared_queries().unwrap());
    assert_eq!(loaded.kv_get(b"a/b").unwrap().0.map(|entry| entry.session), Some(Some(ID)));
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
}

#[test]
fn records_of_access_control_load_and_read_as_they_were_written() {
    let written = applied_in_turn(&[
        Command::Form(FormCluster { cluster_id: ID, version: VERSION_OF_SESSIONS }),
        Command::Acl(AclWrite::Mode(AclMode::On)),
        Command::Acl(AclWrite::Policy(POLICY)),
        Command::Acl(AclWrite::Role(acl_role())),
        Command::Acl(AclWrite::AuthMethod(acl_method())),
        Command::Acl(AclWrite::BindingRule(acl_binding())),
        Command::Acl(AclWrite::Bootstrap(acl_token())),
    ]);
    let loaded = loaded_from("v3-acl-records.txt", &written);
    let (loaded, written) = (loaded.store.view().unwrap(), written.store.view().unwrap());
    assert_eq!(loaded.acl_mode().unwrap(), AclMode::On);
    assert!(loaded.acl_bootstrap_index().unwrap().is_some());
    assert_eq!(loaded.acl_tokens().unwrap(), written.acl_tokens().unwrap());
    assert_eq!(loaded.acl_auth_methods().unwrap(), written.acl_auth_methods().unwrap());
    assert_eq!(loaded.acl_binding_rules().unwrap(), written.acl_binding_rules().unwrap());
    let holder = loaded.resolve_acl_token(Some(&[7; 32]), "dc1").unwrap();
    assert!(holder.is_some());
    assert_eq!(holder, written.resolve_acl_token(Some(&[7; 32]), "dc1").unwrap());
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
}

#[test]
fn records_of_agents_load_and_read_as_they_were_written() {
    let form = Command::Form(FormCluster { cluster_id: ID, version: VERSION_OF_AGENTS });
    let written = applied_in_turn(&[form, token_create(JoinRole::Agent), TOKEN_USE]);
    let loaded = loaded_from("v4-agent-records.txt", &written);
    let (loaded, written) = (loaded.store.view().unwrap(), written.store.view().unwrap());
    assert_eq!(loaded.agent_host("node-é").unwrap().unwrap().value.spki_hash, [9; 32]);
    assert_eq!(loaded.agent_hosts().unwrap(), written.agent_hosts().unwrap());
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
}

#[test]
fn records_of_the_history_load_and_read_as_they_were_written() {
    let set = |value| encoded(&Command::Kv(KvWrite::Set { key: b"a/b", value, flags: 7 }));
    let (old, new) = (set(b"old"), set(b"new"));
    let by = |author, command| Command::AclChecked {
        known: 300,
        basis: None,
        by: Some(Attribution { author, keep_history: KeepHistory::BestEffort }),
        command,
    };
    let form = Command::Form(FormCluster { cluster_id: ID, version: VERSION_OF_AGENTS });
    let written = applied_in_turn(&[
        form,
        by(Author::Token(ID), &old),
        by(Author::AnonymousViaNode("web7"), &new),
        FORGET_HISTORY,
    ]);
    let loaded = loaded_from("v4-history-records.txt", &written);
    let (loaded, written) = (loaded.store.view().unwrap(), written.store.view().unwrap());
    assert_eq!(loaded.kv_history(b"a/b").unwrap(), written.kv_history(b"a/b").unwrap());
    let change = loaded.kv_history(b"a/b").unwrap()[0];
    assert_eq!(
        (change.write_info.author, change.old.unwrap().write_info.author),
        (Author::AnonymousViaNode("web7"), Author::Token(ID))
    );
    assert_eq!(loaded.kv_history_exclusion(b"vault/a", false).unwrap(), Some(&b"vault/"[..]));
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
}

#[test]
fn marks_of_the_history_load_and_read_as_they_were_written() {
    let writes =
        [b"1", b"2", b"3", b"4", b"5"].map(|value| encoded(&Command::Kv(KvWrite::Set { key: b"a", value, flags: 0 })));
    let keeps = [KeepHistory::BestEffort; 3].into_iter().chain([KeepHistory::Required, KeepHistory::Undo]);
    let mut commands =
        vec![Command::Form(FormCluster { cluster_id: ID, version: konsul_state::VERSION_OF_SAFE_DEFAULTS })];
    for (command, keep_history) in writes.iter().zip(keeps) {
        let by = Some(Attribution { author: Author::Token(ID), keep_history });
        commands.push(Command::AclChecked { known: 300, basis: None, by, command });
    }
    let written = applied_in_turn(&commands);
    let loaded = loaded_from("v8-history-records.txt", &written);
    let (loaded, written) = (loaded.store.view().unwrap(), written.store.view().unwrap());
    assert_eq!(loaded.kv_history(b"a").unwrap(), written.kv_history(b"a").unwrap());
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
}

#[test]
fn records_of_links_load_and_read_as_they_were_written() {
    let form = Command::Form(FormCluster { cluster_id: ID, version: VERSION_OF_LINKS });
    let written = applied_in_turn(&[form, token_create(JoinRole::Datacenter), write_link()]);
    let loaded = loaded_from("v6-link-records.txt", &written);
    let (loaded, written) = (loaded.store.view().unwrap(), written.store.view().unwrap());
    assert_eq!(loaded.linked_datacenters().unwrap(), ["Dc2"]);
    assert_eq!(loaded.link_from_key(&[6; 32]).unwrap(), written.link("dc2").unwrap());
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
}

#[test]
fn records_of_a_restore_that_switches_tables_load_and_read_as_they_were_written() {
    let entry = StagedEntry { key: b"a/b", value: b"value", flags: 9, create_index: 2, lock_index: 3 };
    let written = applied_in_turn(&[
        Command::Form(FormCluster { cluster_id: ID, version: VERSION_OF_KEY_SWITCH }),
        Command::Restore(Restore::Begin { id: ID }),
        Command::Restore(Restore::Stage { id: ID, entries: vec![entry] }),
        Command::Restore(Restore::Commit { id: ID, entries: 1 }),
        Command::Restore(Restore::Begin { id: [2; 16] }),
        Command::Restore(Restore::Stage { id: [2; 16], entries: vec![StagedEntry { key: b"staged", ..entry }] }),
    ]);
    let loaded = loaded_from("v7-restore-records.txt", &written);
    let (loaded, written) = (loaded.store.view().unwrap(), written.store.view().unwrap());
    let [found] = list(&loaded, b"").entries[..] else { panic!("one key is current") };
    assert_eq!((found.key, found.value, found.modify_index.get(), found.lock_index), (entry.key, entry.value, 4, 4));
    assert_eq!(loaded.last_key_switch(), Some((ID, Index::new(4))));
    assert_eq!(loaded.active_restore().unwrap(), written.active_restore().unwrap());
    assert_eq!(loaded.digest().unwrap(), written.digest().unwrap());
}
