//! Commands and outcomes that any released version wrote are still read with the same meaning, and so are records (`formats/records.rs`).
//! A line of a file is `name:hex`. UPDATE=1 adds lines for new names. It never changes a line, because log entries are permanent.

mod records;

use crate::common::{TestStore, encoded};
use crate::mangled::fuzz;
use konsul_state::{
    AclAuthMethod, AclBindType, AclBindingRule, AclMode, AclPolicy, AclRole, AclToken, AclWrite, AdmitMember,
    Attribution, AuditEvent, Author, CatalogOp, CatalogRow, CatalogVerb, CatalogWrite, Check, CheckPoint, CheckReport,
    CheckStatus, Command, CreateJoinToken, Deregistration, Event, ForgetHistory, FormCluster, Identities, IncomingLink,
    Index, JoinRole, JoinTokenRefusal, KeepHistory, KvBatch, KvWrite, Link, Locality, LockWrite, MANAGEMENT_POLICY_ID,
    Node, NodeIdentity, Outcome, OutgoingLink, PreparedQuery, PreparedQueryWrite, PruneAudit, Reader, Registration,
    RegistrationOrigin, RemoveAgent, Restore, RetireMember, RevokeJoinToken, Service, ServiceIdentity, Session,
    SessionBehavior, SessionWrite, StagedEntry, TokenLocality, TxnEntry, TxnFailure, TxnOp, TxnResult, UpgradeCluster,
    UseJoinToken, WriteClusterRecord, WriteGrants, WriteLink, Writer,
};
use std::collections::BTreeMap;
use std::path::PathBuf;

const RESTORE_EVENT: AuditEvent<'static> =
    AuditEvent { time_ms: 0, event: "kv.restore", client: "a", client_address: "b", target: "c", outcome: "ok" };
const ID: [u8; 16] = *b"0123456789abcdef";

fn commands() -> Vec<(&'static str, Command<'static>)> {
    let (key, value, flags) = (b"a/b".as_slice(), b"\x00value\xff".as_slice(), u64::MAX);
    let set = KvWrite::Set { key, value, flags };
    vec![
        ("set", Command::Kv(set)),
        ("cas", Command::Kv(KvWrite::Cas { key, value, flags: 3, index: 300 })),
        ("delete", Command::Kv(KvWrite::Delete { key })),
        ("delete-cas", Command::Kv(KvWrite::DeleteCas { key, index: 1 << 40 })),
        ("delete-tree", Command::Kv(KvWrite::DeleteTree { prefix: b"" })),
        (
            "txn",
            Command::Txn(vec![
                TxnOp::Write(set),
                TxnOp::Write(KvWrite::DeleteTree { prefix: b"a/" }),
                TxnOp::Get { key },
                TxnOp::GetTree { prefix: b"a" },
                TxnOp::CheckIndex { key, index: 128 },
                TxnOp::CheckNotExists { key },
            ]),
        ),
        ("batch-atomic", Command::Batch(KvBatch { atomic: true, ops: vec![set, KvWrite::Delete { key }] })),
        ("batch-each", Command::Batch(KvBatch { atomic: false, ops: Vec::new() })),
        ("form", Command::Form(FormCluster { cluster_id: ID, version: 1 })),
        ("form-at", Command::Form(FormCluster { cluster_id: ID, version: 2 })),
        ("admit", Command::Admit(AdmitMember { requested_id: 7, name: "node-é" })),
        ("restore-begin", Command::Restore(Restore::Begin { id: ID })),
        (
            "restore-stage",
            Command::Restore(Restore::Stage {
                id: ID,
                entries: vec![StagedEntry { key, value, flags: 5, create_index: 200, lock_index: 3 }],
            }),
        ),
        ("restore-commit", Command::Restore(Restore::Commit { id: ID, entries: 1_000_000 })),
        ("restore-abort", Command::Restore(Restore::Abort { id: ID })),
        ("restore-sweep", Command::Restore(Restore::Sweep)),
        (
            "restore-audited-commit",
            Command::Restore(Restore::AuditedCommit { id: ID, entries: 2, event: RESTORE_EVENT }),
        ),
        ("token-create-voter", token_create(JoinRole::Voter)),
        ("token-create-learner", token_create(JoinRole::Learner)),
        ("token-create-agent", token_create(JoinRole::Agent)),
        ("token-revoke", TOKEN_REVOKE),
        ("token-use", TOKEN_USE),
        ("audit", Command::Audit(vec![AUDIT_EVENT, AuditEvent::default()])),
        ("record", Command::Record(WriteClusterRecord { key: b"ca", value: b"\x00value\xff", index: 300 })),
        ("retire", Command::Retire(RetireMember { node_id: 1 << 40 })),
        ("check-point", Command::CheckPoint(CheckPoint)),
        ("upgrade", Command::Upgrade(UpgradeCluster { target_version: 300 })),
        ("group", Command::Group(vec![b"\x01\x01\x03\x01a", b"\x01\x01\x03\x01b"])),
        ("lock", Command::Lock(LOCK)),
        ("unlock", Command::Lock(LockWrite { acquire: false, ..LOCK })),
        ("session-create", Command::Session(SessionWrite::Create(session()))),
        ("session-create-lease", Command::Session(SessionWrite::Create(Session { is_lease: true, ..session() }))),
        ("session-end", Command::Session(SessionWrite::End { id: ID, is_expired: true })),
        (
            "register",
            Command::Catalog(CatalogWrite::Register(Registration {
                node: node(),
                skip_node_update: true,
                service: Some(service()),
                checks: vec![check(), Check::default()],
                replace_checks: true,
            })),
        ),
        ("register-node", Command::Catalog(CatalogWrite::Register(Registration::default()))),
        (
            "deregister",
            Command::Catalog(CatalogWrite::Deregister(Deregistration { node: "n", service_id: "s", check_id: "c" })),
        ),
        (
            "report",
            Command::Catalog(CatalogWrite::ReportCheck(CheckReport {
                node: "n",
                check_id: "c",
                status: CheckStatus::Warning,
                output: "slow",
            })),
        ),
        ("query-create", Command::PreparedQuery(PreparedQueryWrite::Create(QUERY))),
        ("query-update", Command::PreparedQuery(PreparedQueryWrite::Update(PreparedQuery::default()))),
        ("query-delete", Command::PreparedQuery(PreparedQueryWrite::Delete { id: ID })),
        (
            "event",
            Command::Event(Event {
                random_id_prefix: [1, 2, 3, 4, 5, 6, 7, 8],
                name: "deploy",
                payload: b"\x00v2",
                node_filter: "n.*",
                service_filter: "web",
                tag_filter: "v1",
            }),
        ),
        (
            "agent-remove",
            Command::RemoveAgent(RemoveAgent { name: "web7", now_ms: 300, requested_by: "alice", client_address: "h" }),
        ),
        ("grants", write_grants()),
        ("token-create-with-apps", token_create_with(JoinRole::Agent, "web,worker")),
        ("forget-audit", Command::PruneAudit(PruneAudit { before_ms: 300 })),
        ("acl-mode", Command::Acl(AclWrite::Mode(AclMode::Watch))),
        ("acl-hosts-only", Command::Acl(AclWrite::LocalAdminOnly(true))),
        ("acl-local-lookup", Command::Acl(AclWrite::LocalLookup(true))),
        ("acl-revoked-secret", Command::Acl(AclWrite::RevokedSecret([7; 32]))),
        ("acl-key-list", Command::Acl(AclWrite::RequireListLevel(true))),
        ("acl-bootstrap", Command::Acl(AclWrite::Bootstrap(acl_token()))),
        ("acl-policy", Command::Acl(AclWrite::Policy(POLICY))),
        ("acl-role", Command::Acl(AclWrite::Role(acl_role()))),
        ("acl-token", Command::Acl(AclWrite::Token(AclToken::default()))),
        ("acl-delete-policy", Command::Acl(AclWrite::DeletePolicy(ID))),
        ("acl-delete-role", Command::Acl(AclWrite::DeleteRole(ID))),
        ("acl-delete-token", Command::Acl(AclWrite::DeleteToken(ID))),
        ("acl-method", Command::Acl(AclWrite::AuthMethod(acl_method()))),
        ("acl-binding", Command::Acl(AclWrite::BindingRule(acl_binding()))),
        ("acl-delete-method", Command::Acl(AclWrite::DeleteAuthMethod("nomad"))),
        ("acl-delete-binding", Command::Acl(AclWrite::DeleteBindingRule(ID))),
        ("acl-delete-expired", Command::Acl(AclWrite::DeleteExpiredTokens(300))),
        ("judged", Command::AclChecked { known: 300, basis: None, by: None, command: b"\x01\x10" }),
        ("judged-by", acl_checked(Author::Token(ID), KeepHistory::Required)),
        ("judged-by-node", acl_checked(Author::AnonymousViaNode("web7"), KeepHistory::BestEffort)),
        (
            "judged-by-person",
            acl_checked(
                Author::Person { name: "anna@web7", accessor: Some(ID), is_administrator: false },
                KeepHistory::Never,
            ),
        ),
        ("judged-by-user", acl_checked(Author::UnixUser(300), KeepHistory::Never)),
        ("judged-as-undo", acl_checked(Author::UnixUser(300), KeepHistory::Undo)),
        ("judged-with-basis", acl_checked_with_basis()),
        ("register-with-locality", register_with_locality()),
        ("acl-token-with-offset", Command::Acl(AclWrite::Token(AclToken { expiry_offset: "+02:00", ..acl_token() }))),
        (
            "acl-method-local",
            Command::Acl(AclWrite::AuthMethod(AclAuthMethod { locality: TokenLocality::Local, ..acl_method() })),
        ),
        ("forget-history", FORGET_HISTORY),
        ("token-create-datacenter", token_create(JoinRole::Datacenter)),
        ("link", write_link()),
        (
            "txn-of-all",
            Command::Txn(vec![
                TxnOp::Lock(LOCK),
                TxnOp::CheckSession { key, session: Some(ID) },
                TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Cas(300), row: CatalogRow::Node(node()) }),
                TxnOp::Catalog(CatalogOp {
                    verb: CatalogVerb::Delete,
                    row: CatalogRow::Service { node: "n", service: service() },
                }),
                TxnOp::Catalog(CatalogOp { verb: CatalogVerb::Get, row: CatalogRow::Check(check()) }),
            ]),
        ),
    ]
}

fn acl_checked(author: Author<'static>, keep_history: KeepHistory) -> Command<'static> {
    Command::AclChecked {
        known: 300,
        basis: None,
        by: Some(Attribution { author, keep_history }),
        command: b"\x01\x10",
    }
}

fn register_with_locality() -> Command<'static> {
    let locality = Locality { region: "eu", zone: "eu-1" };
    Command::Catalog(CatalogWrite::Register(Registration {
        node: Node { locality, ..node() },
        service: Some(Service { locality, socket_path: "/run/web.sock", ..service() }),
        ..Registration::default()
    }))
}

fn acl_checked_with_basis() -> Command<'static> {
    let node = TestStore::new();
    node.apply(2, &Command::Acl(AclWrite::Mode(AclMode::On)));
    node.apply(3, &Command::Acl(AclWrite::LocalAdminOnly(true)));
    node.apply(200, &Command::Acl(AclWrite::Token(AclToken { accessor: ID, ..AclToken::default() })));
    let basis = node.store.view().unwrap().permission_basis(Some(ID), None).unwrap();
    let by = Attribution { author: Author::Token(ID), keep_history: KeepHistory::BestEffort };
    Command::AclChecked { known: 300, basis: Some(basis), by: Some(by), command: b"\x01\x10" }
}

fn write_grants() -> Command<'static> {
    Command::Grants(WriteGrants {
        host: "web7",
        spki_hash: [6; 32],
        allows: true,
        apps: vec!["web", "worker"],
        now_ms: 300,
        requested_by: "alice",
        client_address: "h",
    })
}

fn write_link() -> Command<'static> {
    let outgoing = OutgoingLink {
        token_id: *b"abcdefg2",
        sealed_key: vec![1, 2, 3],
        ca_pin: [4; 32],
        addresses: vec!["10.2.0.1:8300".to_owned(), "[fd00::2]:8300".to_owned()],
        has_fixed_addresses: true,
        created_ms: 1_700_000_000_005,
    };
    let incoming = IncomingLink { spki_hash: [6; 32], policy: "# none".to_owned(), created_ms: 1_700_000_000_007 };
    let link =
        Link { datacenter: "Dc2".to_owned(), cluster_id: ID, outgoing: Some(outgoing), incoming: Some(incoming) };
    Command::Link(WriteLink { link, index: 0, event: Some(AUDIT_EVENT) })
}

const FORGET_HISTORY: Command<'_> =
    Command::ForgetHistory(ForgetHistory { path: b"vault/", is_tree: true, keeps_future_history: Some(false) });

const LOCK: LockWrite<'_> = LockWrite { acquire: true, key: b"a/b", value: b"v", flags: 3, session: ID };

const QUERY: PreparedQuery<'_> =
    PreparedQuery { id: ID, name: "geo-", is_template: true, definition: r#"{"Service":{"Service":"web"}}"# };

const POLICY: AclPolicy<'_> = AclPolicy {
    id: ID,
    name: "web",
    description: "d",
    rules: "service \"web\" { policy = \"write\" }",
    datacenters: Vec::new(),
};

fn acl_role() -> AclRole<'static> {
    let identities = Identities {
        services: vec![ServiceIdentity { name: "web", datacenters: vec!["dc1"] }],
        nodes: vec![NodeIdentity { name: "n1", datacenter: "dc1" }],
    };
    AclRole { id: ID, name: "r", description: "", policies: vec![ID, MANAGEMENT_POLICY_ID], identities }
}

fn acl_token() -> AclToken<'static> {
    AclToken {
        accessor: ID,
        secret_hash: [7; 32],
        sealed_secret: b"sealed",
        description: "t",
        policies: vec![MANAGEMENT_POLICY_ID],
        roles: vec![ID],
        identities: Identities::default(),
        is_local: true,
        created_ms: 1_700_000_000_000,
        expires_ms: 300,
        expiry_offset: "",
        auth_method: "nomad",
    }
}

fn acl_method() -> AclAuthMethod<'static> {
    AclAuthMethod {
        name: "nomad",
        display_name: "Nomad",
        description: "d",
        ttl_ms: 300,
        locality: TokenLocality::Global,
        config: "{}",
    }
}

fn acl_binding() -> AclBindingRule<'static> {
    let (selector, name) = ("value.team == web", "app-${value.team}");
    AclBindingRule { id: ID, description: "d", method: "nomad", selector, bind_type: AclBindType::Role, name }
}

fn session() -> Session<'static> {
    Session {
        id: ID,
        name: "deploy",
        node: "n",
        lock_delay_ns: 15_000_000_000,
        behavior: SessionBehavior::Delete,
        ttl: "10s",
        ttl_ms: 10_000,
        checks: vec!["web"],
        node_checks: vec!["serfHealth"],
        service_checks: Some(vec![("service:web", "")]),
        ..Session::default()
    }
}

fn node() -> Node<'static> {
    Node {
        name: "n",
        id: "40e4a748-2192-161a-0510-9bf59fe950b5",
        address: "10.0.0.1",
        tagged_addresses: Some(vec![("lan", "10.0.0.1")]),
        locality: Locality::default(),
        meta: None,
    }
}

fn service() -> Service<'static> {
    Service {
        id: "web-1",
        name: "web",
        tags: Some(vec!["v1", "primary"]),
        address: "10.0.0.2",
        port: 8080,
        tagged_addresses: Some(vec![("lan", "10.0.0.2", 8080)]),
        meta: Some(vec![("version", "3")]),
        weight_passing: 10,
        weight_warning: 1,
        enable_tag_override: true,
        locality: Locality::default(),
        socket_path: "",
        origin: RegistrationOrigin::Agent,
    }
}

fn check() -> Check<'static> {
    Check {
        node: "n",
        id: "service:web-1",
        name: "web answers",
        status: CheckStatus::Passing,
        notes: "n",
        output: "200 OK",
        service_id: "web-1",
        service_name: "web",
        service_tags: Some(vec!["v1"]),
        kind: "http",
        definition: "{}",
        agent_run_spec: "{\"http\":\"http://localhost/\"}",
        origin: RegistrationOrigin::ConfigFile,
    }
}

fn token_create(role: JoinRole) -> Command<'static> {
    token_create_with(role, "")
}

fn token_create_with(role: JoinRole, apps: &'static str) -> Command<'static> {
    Command::CreateJoinToken(CreateJoinToken {
        id: *b"abcdefg2",
        public_key: [7; 32],
        role,
        apps,
        uses_max: 1_000,
        created_ms: 1_700_000_000_000,
        expires_ms: 1_700_000_060_000,
        requested_by: "alice",
        client_address: "10.0.0.1:5000",
    })
}

const TOKEN_REVOKE: Command<'_> = Command::RevokeJoinToken(RevokeJoinToken {
    id: *b"abcdefg2",
    now_ms: 1_700_000_000_002,
    requested_by: "bob",
    client_address: "10.0.0.2:5000",
});
const TOKEN_USE: Command<'_> = Command::UseJoinToken(UseJoinToken {
    id: *b"abcdefg2",
    now_ms: 1_700_000_000_001,
    name: "node-é",
    spki_hash: [9; 32],
    node_address: "10.0.0.3:5000",
});
const AUDIT_EVENT: AuditEvent<'_> = AuditEvent {
    time_ms: 1_700_000_000_003,
    event: "member.remove",
    client: "alice",
    client_address: "10.0.0.1:5000",
    target: "node 7",
    outcome: "ok",
};

fn outcomes() -> Vec<(&'static str, Outcome)> {
    let entry = |value: Option<&[u8]>| {
        TxnResult::Key(TxnEntry {
            key: b"a/b".to_vec(),
            value: value.map(<[u8]>::to_vec),
            flags: u64::MAX,
            lock_index: 1,
            session: None,
            create_index: 200,
            modify_index: 300,
        })
    };
    let locked = TxnResult::Key(TxnEntry {
        key: b"l".to_vec(),
        value: None,
        flags: 0,
        lock_index: 2,
        session: Some(ID),
        create_index: 200,
        modify_index: 300,
    });
    let failure = TxnFailure::other(63, "key \"a\" doesn't exist".to_owned());
    vec![
        ("none", Outcome::None),
        ("written", Outcome::Written(true)),
        ("not-written", Outcome::Written(false)),
        ("txn", Outcome::Txn(Ok(vec![entry(None), entry(Some(b"value"))]))),
        ("txn-of-all", Outcome::Txn(Ok(vec![entry(None), locked]))),
        ("txn-failed", Outcome::Txn(Err(vec![failure]))),
        ("batch", Outcome::Batch { applied: false, results: vec![true, false] }),
        ("admitted", Outcome::Admitted { node_id: 300 }),
        ("restored", Outcome::Restored { entries: 1_000_000 }),
        ("refused", Outcome::Refused("because".to_owned())),
        ("token-voter", Outcome::JoinTokenUsed(Ok(JoinRole::Voter))),
        ("token-learner", Outcome::JoinTokenUsed(Ok(JoinRole::Learner))),
        ("token-agent", Outcome::JoinTokenUsed(Ok(JoinRole::Agent))),
        ("token-datacenter", Outcome::JoinTokenUsed(Ok(JoinRole::Datacenter))),
        ("token-unknown", Outcome::JoinTokenUsed(Err(JoinTokenRefusal::Unknown))),
        ("token-expired", Outcome::JoinTokenUsed(Err(JoinTokenRefusal::Expired))),
        ("token-used-up", Outcome::JoinTokenUsed(Err(JoinTokenRefusal::UsedUp))),
        ("token-revoked", Outcome::JoinTokenUsed(Err(JoinTokenRefusal::Revoked))),
        ("outdated", Outcome::Outdated),
        ("group", Outcome::Group(vec![Outcome::Written(true), Outcome::Refused("because".to_owned())])),
    ]
}

/// Returns the recorded lines of a file. With UPDATE=1 it first adds the missing lines of `current`.
fn recorded(file: &str, current: &BTreeMap<&str, Vec<u8>>) -> BTreeMap<String, Vec<u8>> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/testdata/formats").join(file);
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    let line = |line: &str| {
        let (name, bytes) = line.split_once(':').unwrap();
        (name.to_owned(), unhex(bytes))
    };
    let mut lines: BTreeMap<String, Vec<u8>> = text.lines().map(line).collect();
    if std::env::var_os("UPDATE").is_some() {
        for (name, bytes) in current {
            lines.entry((*name).to_owned()).or_insert_with(|| bytes.clone());
        }
        let text: String = lines.iter().map(|(name, bytes)| format!("{name}:{}\n", hex(bytes))).collect();
        std::fs::write(&path, text).unwrap();
    }
    assert!(lines.keys().eq(current.keys()), "{file} and the test name different things; UPDATE=1 adds new ones");
    lines
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u32> = text.chars().map(|c| c.to_digit(16).unwrap()).collect();
    digits.as_chunks::<2>().0.iter().map(|pair| u8::try_from(16 * pair[0] + pair[1]).unwrap()).collect()
}

#[test]
fn commands_of_format_1_keep_their_meaning() {
    let current = commands().iter().map(|(name, command)| (*name, encoded(command))).collect();
    let recorded = recorded("v1-commands.txt", &current);
    for (name, command) in commands() {
        let bytes = &recorded[name];
        assert_eq!(Command::decode(bytes).as_ref(), Ok(&command), "{name}");
        assert_eq!(encoded(&command), *bytes, "{name}: other nodes of this version write and read these bytes");
    }
}

#[test]
fn outcomes_of_format_1_keep_their_meaning() {
    let encoded = |outcome: &Outcome| {
        let mut out = Writer::new();
        outcome.encode(&mut out);
        out.into_vec()
    };
    let current = outcomes().iter().map(|(name, outcome)| (*name, encoded(outcome))).collect();
    let recorded = recorded("v1-outcomes.txt", &current);
    for (name, outcome) in outcomes() {
        let bytes = &recorded[name];
        let mut from = Reader::new(bytes);
        assert_eq!(Outcome::decode(&mut from).as_ref(), Ok(&outcome), "{name}");
        assert_eq!(from.expect_end(name), Ok(()));
        assert_eq!(encoded(&outcome), *bytes, "{name}");
    }
}

/// Returns every recorded line of a file.
fn lines_of(file: &str) -> Vec<Vec<u8>> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/testdata/formats").join(file);
    let text = std::fs::read_to_string(path).unwrap();
    text.lines().map(|line| unhex(line.split_once(':').unwrap().1)).collect()
}

#[test]
fn mangled_commands_and_outcomes_are_refused_without_a_panic() {
    fuzz(&lines_of("v1-commands.txt"), |bytes| drop(Command::decode(bytes)));
    fuzz(&lines_of("v1-outcomes.txt"), |bytes| drop(Outcome::decode(&mut Reader::new(bytes))));
}

#[test]
fn a_mangled_command_is_applied_whole_or_refused_without_a_panic() {
    let node = TestStore::new();
    let mut index = 2;
    fuzz(&lines_of("v1-commands.txt"), |bytes| {
        index += 1;
        let mut batch = node.store.batch().unwrap();
        if batch.apply(Index::new(index), bytes).is_ok() {
            batch.commit().unwrap();
        }
    });
}

#[test]
fn a_mangled_policy_causes_no_panic() {
    let samples = [
        "# ä\nkey_prefix \"ä/\\u00e4\\\"\" { policy = \"read\" }, /* b */ acl = \"write\" // c\n",
        r#"{"service": [{"web": {"policy": "write", "intentions": "read"}}], "operator": "read"}"#,
    ];
    fuzz(&samples.map(Vec::from), |bytes| drop(konsul_state::Rule::parse(&String::from_utf8_lossy(bytes))));
}
