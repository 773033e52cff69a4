//! Hosts with an agent: how they join and are removed, and the rows that a server sends to them.

use crate::common::TestStore;
use konsul_state::{
    CatalogWrite, Changes, Check, CheckStatus, Command, CreateJoinToken, HostRows, JOIN_TOKEN_NO_EXPIRY,
    JOIN_TOKEN_USES_MAX, JOIN_TOKEN_USES_UNLIMITED, JoinRole, JoinTokenRefusal, Node, Outcome, Registration,
    RemoveAgent, Service, UseJoinToken, WatchKind,
};
use std::cell::Cell;

const TOKEN: [u8; 8] = *b"abcdefg2";

/// A store that applies one command after the other.
pub(crate) struct Log {
    pub(crate) store: TestStore,
    index: Cell<u64>,
}

impl Log {
    pub(crate) fn empty() -> Log {
        Log { store: TestStore::new(), index: Cell::new(1) }
    }

    fn new(uses_max: u32) -> Log {
        let log = Log::empty();
        assert_eq!(log.apply(&Command::CreateJoinToken(token(JoinRole::Agent, uses_max))).0, Outcome::None);
        log
    }

    pub(crate) fn apply(&self, command: &Command<'_>) -> (Outcome, Changes) {
        self.index.set(self.index.get() + 1);
        self.store.apply(self.index.get(), command)
    }

    pub(crate) fn join(&self, name: &str, key: u8) -> Result<JoinRole, JoinTokenRefusal> {
        let (id, spki_hash, node_address) = (TOKEN, [key; 32], "10.0.0.7 on n1");
        match self.apply(&Command::UseJoinToken(UseJoinToken { id, now_ms: 20, name, spki_hash, node_address })).0 {
            Outcome::JoinTokenUsed(used) => used,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn remove(&self, name: &str) -> (Outcome, Changes) {
        self.apply(&Command::RemoveAgent(RemoveAgent {
            name,
            now_ms: 30,
            requested_by: "alice",
            client_address: "here",
        }))
    }

    /// Registers a host with two services and a check of each, and one of its own.
    fn register(&self, name: &str) -> Changes {
        fn check<'a>(id: &'a str, service_id: &'a str) -> Check<'a> {
            Check { id, service_id, status: CheckStatus::Passing, ..Check::default() }
        }
        let mut changes = Changes::default();
        for id in ["Web", "db"] {
            let of_service = format!("of-{id}");
            let registration = Registration {
                node: Node { name, ..Node::default() },
                service: Some(Service { id, name: id, ..Service::default() }),
                checks: vec![check("serfHealth", ""), check(&of_service, id)],
                ..Registration::default()
            };
            changes = self.apply(&Command::Catalog(CatalogWrite::Register(registration))).1;
        }
        changes
    }

    fn host(&self, name: &str) -> HostRows {
        self.store.store.view().unwrap().host_rows(name).unwrap()
    }

    /// Returns the number of rows in the audit.
    pub(crate) fn audit_len(&self) -> usize {
        self.store.store.view().unwrap().audit_rows(None, 99).unwrap().len()
    }
}

pub(crate) fn token(role: JoinRole, uses_max: u32) -> CreateJoinToken<'static> {
    CreateJoinToken {
        id: TOKEN,
        public_key: [1; 32],
        role,
        apps: "",
        uses_max,
        created_ms: 10,
        expires_ms: 90,
        requested_by: "alice",
        client_address: "here",
    }
}

/// Returns the hosts that a command changed.
fn hosts(changes: &Changes) -> Vec<&[u8]> {
    let hosts = changes.rows.iter().filter(|(watched, _)| *watched == WatchKind::HostRows);
    let mut hosts: Vec<&[u8]> = hosts.map(|(_, name)| &**name).collect();
    hosts.dedup();
    hosts
}

#[test]
fn a_host_joins_as_an_agent_and_its_repeated_request_is_not_recorded() {
    let log = Log::new(JOIN_TOKEN_USES_UNLIMITED);
    let before = log.audit_len();
    for _ in 0..2 {
        assert_eq!(log.join("Web7", 1), Ok(JoinRole::Agent));
    }
    assert_eq!(log.audit_len(), before + 1);
    let view = log.store.store.view().unwrap();
    let host = view.agent_host("web7").unwrap().unwrap().value;
    assert_eq!(
        (host.name, host.spki_hash, host.join_address, host.join_token_id),
        ("Web7", [1; 32], "10.0.0.7 on n1", TOKEN)
    );
    assert_eq!(view.agent_hosts().unwrap().len(), 1);
    assert!(view.join_token(&TOKEN).unwrap().unwrap().uses.is_empty());
}

#[test]
fn a_new_machine_with_the_name_of_an_old_one_begins_without_services() {
    let log = Log::new(JOIN_TOKEN_USES_UNLIMITED);
    log.join("web7", 1).unwrap();
    log.register("web7");
    log.join("web7", 1).unwrap();
    assert_eq!(log.host("web7").services().unwrap().len(), 2);
    log.join("WEB7", 2).unwrap();
    assert_eq!(log.host("web7"), HostRows::default());
    let view = log.store.store.view().unwrap();
    assert_eq!(view.agent_host("web7").unwrap().unwrap().value.spki_hash, [2; 32]);
}

#[test]
fn removing_an_agent_deletes_all_its_rows_and_is_audited() {
    let log = Log::new(JOIN_TOKEN_USES_UNLIMITED);
    log.join("web7", 1).unwrap();
    log.register("web7");
    let (outcome, changes) = log.remove("Web7");
    assert_eq!((outcome, hosts(&changes)), (Outcome::Written(true), vec![&b"web7"[..]]));
    assert_eq!(log.host("web7"), HostRows::default());
    let view = log.store.store.view().unwrap();
    assert!(view.agent_hosts().unwrap().is_empty());
    let event = view.audit_rows(None, 1).unwrap()[0].event;
    assert_eq!((event.event, event.client, event.target, event.outcome), ("agent.remove", "alice", "agent Web7", "ok"));
    let (outcome, changes) = log.remove("web7");
    assert_eq!(outcome, Outcome::Written(false));
    assert!(changes.is_empty(), "{changes:?}");
}

#[test]
fn a_token_for_one_host_does_not_admit_it_again_after_its_removal() {
    let log = Log::new(1);
    assert_eq!(log.join("web7", 1), Ok(JoinRole::Agent));
    assert_eq!(log.join("web8", 2), Err(JoinTokenRefusal::UsedUp));
    assert_eq!(log.join("web7", 1), Ok(JoinRole::Agent), "it missed the answer");
    log.remove("web7");
    assert_eq!(log.join("web7", 1), Err(JoinTokenRefusal::UsedUp));
}

#[test]
fn a_non_expiring_token_marks_its_hosts_as_autoscaled() {
    let log = Log::new(JOIN_TOKEN_USES_UNLIMITED);
    let id = *b"bbbbbbbb";
    let token =
        CreateJoinToken { id, expires_ms: JOIN_TOKEN_NO_EXPIRY, ..token(JoinRole::Agent, JOIN_TOKEN_USES_UNLIMITED) };
    assert_eq!(log.apply(&Command::CreateJoinToken(token)).0, Outcome::None);
    log.join("web7", 1).unwrap();
    let later =
        UseJoinToken { id, now_ms: u64::MAX - 1, name: "web8", spki_hash: [2; 32], node_address: "10.0.0.8 on n1" };
    assert_eq!(log.apply(&Command::UseJoinToken(later)).0, Outcome::JoinTokenUsed(Ok(JoinRole::Agent)));
    let view = log.store.store.view().unwrap();
    let is_autoscaled = |name| view.agent_host(name).unwrap().unwrap().value.is_autoscaled;
    assert_eq!([is_autoscaled("web7"), is_autoscaled("web8")], [false, true]);
}

#[test]
fn only_agent_tokens_allow_unlimited_uses() {
    let log = Log::new(JOIN_TOKEN_USES_UNLIMITED);
    for (role, uses_max) in [(JoinRole::Voter, JOIN_TOKEN_USES_UNLIMITED), (JoinRole::Agent, JOIN_TOKEN_USES_MAX + 1)] {
        let create = CreateJoinToken { id: *b"bbbbbbbb", ..token(role, uses_max) };
        assert!(matches!(log.apply(&Command::CreateJoinToken(create)).0, Outcome::Refused(_)), "{role:?} {uses_max}");
    }
}

#[test]
fn a_host_change_is_reported_to_watchers_under_the_lowercase_host_name() {
    let log = Log::new(JOIN_TOKEN_USES_UNLIMITED);
    assert_eq!(hosts(&log.register("Web7")), [b"web7"]);
    assert!(hosts(&log.register("Web7")).is_empty(), "nothing changed");
    assert_eq!(hosts(&log.register("web8")), [b"web8"]);
}

#[test]
fn a_subset_of_sent_rows_equals_the_subset_read_from_the_state() {
    let log = Log::new(JOIN_TOKEN_USES_UNLIMITED);
    log.register("web7");
    let sent = log.host("web7").encode();
    let rows = HostRows::decode(&sent).unwrap();
    assert_eq!(rows, log.host("web7"));
    let parts: [(&[&str], &[&str]); 6] = [
        (&[], &[]),
        (&[""], &[]),
        (&["", "web"], &[]),
        (&["db", "WEB"], &["of-web"]),
        (&[], &["OF-DB", "serfhealth", "other"]),
        (&["other"], &["of-db"]),
    ];
    let view = log.store.store.view().unwrap();
    for (services, checks) in parts {
        let expected = view.host_rows_subset("web7", services, checks).unwrap();
        assert_eq!(rows.subset(services, checks).unwrap(), expected, "{services:?} {checks:?}");
    }
    crate::mangled::fuzz(&[sent], |bytes| drop(HostRows::decode(bytes)));
}

/// Agents and servers of different versions exchange these bytes.
#[test]
fn host_rows_are_encoded_in_format_1() {
    let log = Log::new(JOIN_TOKEN_USES_UNLIMITED);
    let node = Node { name: "n1", ..Node::default() };
    log.apply(&Command::Catalog(CatalogWrite::Register(Registration { node, ..Registration::default() })));
    let index = log.index.get().to_le_bytes();
    let row = [&[1][..], &index, &index, b"\x02n1\0\0\0\0"].concat();
    let expected = [&[1, 1, u8::try_from(row.len()).unwrap()][..], &row, &[0, 0]].concat();
    assert_eq!(log.host("n1").encode(), expected);
}
