//! Access control: the permissions of tokens, policies and roles, and commands that are refused after a revocation of permissions.

use crate::common::TestStore;
use konsul_state::{
    AclAuthMethod, AclBindType, AclBindingRule, AclChecked, AclMode, AclPolicy, AclRole, AclToken, AclWrite,
    Attribution, Author, CatalogWrite, Command, EnableAcl, FormCluster, Identities, Index, KvWrite, Level,
    MANAGEMENT_POLICY_ID, Node, NodeIdentity, Outcome, Proposal, Registration, ResolvedToken, Resource,
    ServiceIdentity, Session, SessionCreator, SessionWrite, VERSION_OF_KEY_SWITCH, VERSION_OF_SAFE_DEFAULTS,
    VERSION_OF_SESSIONS, divide_group,
};
use std::cell::Cell;

/// A log with access control.
struct Log {
    store: TestStore,
    index: Cell<u64>,
}

impl Log {
    fn new() -> Log {
        Log::at_version(VERSION_OF_SESSIONS)
    }

    fn at_version(version: u32) -> Log {
        let log = Log { store: TestStore::new(), index: Cell::new(0) };
        log.apply(&Command::Form(FormCluster { cluster_id: [7; 16], version }));
        log
    }

    fn apply(&self, command: &Command<'_>) -> Outcome {
        self.index.set(self.index.get() + 1);
        self.store.apply(self.index.get(), command).0
    }

    #[track_caller]
    fn change(&self, write: AclWrite<'_>) {
        assert_eq!(self.apply(&Command::Acl(write)), Outcome::Written(true));
    }

    fn policy(&self, id: u8, rules: &str) {
        let name = format!("policy-{id}");
        self.change(AclWrite::Policy(AclPolicy { id: [id; 16], name: &name, rules, ..AclPolicy::default() }));
    }

    /// Stores a token whose secret has this hash.
    fn token(&self, id: u8, token: AclToken<'_>) {
        self.change(AclWrite::Token(AclToken { accessor: [id; 16], secret_hash: [id; 32], ..token }));
    }

    fn holder(&self, id: u8) -> Option<ResolvedToken> {
        self.store.store.view().unwrap().resolve_acl_token(Some(&[id; 32]), "dc1").unwrap()
    }

    fn allows(&self, id: u8, resource: Resource, name: &str, wanted: Level) -> bool {
        self.holder(id).unwrap().permissions.allows(resource, name.as_bytes(), wanted)
    }
}

const KEY: &str = "key_prefix \"app/\" { policy = \"write\" }";

#[test]
fn a_token_has_the_permissions_of_its_policies_roles_and_identities() {
    use Level::{Read, Write};
    use Resource::{Acl, Key, Node, Service};
    let log = Log::new();
    log.policy(1, KEY);
    log.policy(2, "key_prefix \"app/\" { policy = \"deny\" }");
    let identities = Identities {
        services: vec![ServiceIdentity { name: "web", datacenters: Vec::new() }],
        nodes: vec![NodeIdentity { name: "n8", datacenter: "dc9" }],
    };
    log.change(AclWrite::Role(AclRole {
        id: [5; 16],
        name: "r",
        policies: vec![[1; 16]],
        identities,
        ..AclRole::default()
    }));
    log.token(1, AclToken { roles: vec![[5; 16]], ..AclToken::default() });
    assert!(log.allows(1, Key, "app/a", Write) && !log.allows(1, Key, "other", Read));
    assert!(log.allows(1, Service, "web-sidecar-proxy", Write) && !log.allows(1, Service, "db", Write));
    assert!(log.allows(1, Node, "n1", Read) && !log.allows(1, Node, "n8", Write), "the host is of another datacenter");
    // Rows 49 and 51 of the truth table.
    log.token(2, AclToken { roles: vec![[5; 16]], policies: vec![[2; 16]], ..AclToken::default() });
    assert!(!log.allows(2, Key, "app/a", Read) && log.allows(1, Key, "app/a", Write), "each has its own permissions");
    log.token(3, AclToken { policies: vec![MANAGEMENT_POLICY_ID], ..AclToken::default() });
    assert!(log.allows(3, Acl, "", Write) && log.allows(3, Key, "", Write));
    // Row 52.
    log.change(AclWrite::DeletePolicy([1; 16]));
    assert!(log.holder(1).is_some() && !log.allows(1, Key, "app/a", Read));
    assert_eq!(log.holder(9), None);
}

#[test]
fn the_index_of_permissions_rises_with_their_own_changes_but_not_with_new_objects_of_other_clients() {
    let log = Log::new();
    log.token(1, AclToken { policies: vec![[1; 16]], roles: vec![[1; 16]], ..AclToken::default() });
    let rises = |change: &dyn Fn()| {
        let before = log.holder(1).unwrap().modify_index;
        change();
        log.holder(1).unwrap().modify_index > before
    };
    assert!(!rises(&|| log.token(2, AclToken::default())));
    assert!(!rises(&|| log.policy(2, KEY)));
    assert!(rises(&|| log.policy(1, KEY)));
    assert!(rises(&|| log.change(AclWrite::Role(AclRole { id: [1; 16], name: "r", ..AclRole::default() }))));
    assert!(rises(&|| log.change(AclWrite::DeletePolicy([1; 16]))));
}

#[test]
fn clients_without_a_token_have_the_anonymous_permissions() {
    let log = Log::new();
    let anonymous = || log.store.store.view().unwrap().resolve_acl_token(None, "dc1").unwrap().unwrap();
    assert!(!anonymous().permissions.allows(Resource::Node, b"", Level::Read));
    log.policy(1, "node_prefix \"\" { policy = \"read\" }");
    let accessor = anonymous().accessor;
    log.change(AclWrite::Token(AclToken { accessor, policies: vec![[1; 16]], ..AclToken::default() }));
    assert!(anonymous().permissions.allows(Resource::Node, b"n1", Level::Read));
    let deleted = log.apply(&Command::Acl(AclWrite::DeleteToken(accessor)));
    assert!(matches!(deleted, Outcome::Refused(_)), "{deleted:?}");
}

#[test]
fn a_command_without_a_basis_is_not_applied_after_any_revocation() {
    let log = Log::new();
    log.policy(1, KEY);
    log.token(1, AclToken { policies: vec![[1; 16]], ..AclToken::default() });
    let write = KvWrite::Set { key: b"app/a", value: b"v", flags: 0 };
    let judged = |known_revocation_index: Index| {
        let mut command = Vec::new();
        AclChecked { known_revocation_index, basis: None, attribution: None, proposal: &write }.encode(&mut command);
        log.apply(&Command::decode(&command).unwrap())
    };
    let known_revocation_index = log.store.store.view().unwrap().revocation_index().unwrap();
    assert_eq!(judged(known_revocation_index), Outcome::Written(true));
    log.token(2, AclToken::default());
    assert_eq!(judged(known_revocation_index), Outcome::Written(true), "a new token takes nothing from anybody");
    log.change(AclWrite::DeleteToken([2; 16]));
    assert_eq!(judged(known_revocation_index), Outcome::Outdated);
    let known_revocation_index = log.store.store.view().unwrap().revocation_index().unwrap();
    assert_eq!(judged(known_revocation_index), Outcome::Written(true));
    assert_eq!(<AclChecked<'_, KvWrite<'_>> as Proposal>::convert_outcome(Outcome::Outdated), Ok(None));
}

/// Returns a log in which the token 1 has the policy 1, the role 1 with the policy 2, and a deleted policy. The objects 8 and 9 are those of
/// other clients.
fn log_with_two_clients() -> Log {
    let log = Log::new();
    log.change(AclWrite::Mode(AclMode::On));
    for id in [1, 2, 8, 9] {
        log.policy(id, KEY);
    }
    log.change(role(1, "own", 2));
    log.change(role(9, "other", 9));
    log.change(token(1, vec![[1; 16], [7; 16]], vec![[1; 16]]));
    log.change(token(8, Vec::new(), Vec::new()));
    log.change(token(9, vec![[1; 16]], vec![[9; 16]]));
    log
}

fn policy(id: u8, name: &str) -> AclWrite<'_> {
    AclWrite::Policy(AclPolicy { id: [id; 16], name, ..AclPolicy::default() })
}

fn role(id: u8, name: &str, policy: u8) -> AclWrite<'_> {
    AclWrite::Role(AclRole { id: [id; 16], name, policies: vec![[policy; 16]], ..AclRole::default() })
}

fn token(id: u8, policies: Vec<[u8; 16]>, roles: Vec<[u8; 16]>) -> AclWrite<'static> {
    AclWrite::Token(AclToken { accessor: [id; 16], secret_hash: [id; 32], policies, roles, ..AclToken::default() })
}

/// Checks a proposal of the token 1, applies other changes, and returns whether the proposal is applied after them.
fn is_applied_after(log: &Log, proposal: &impl Proposal, own: Option<&AclWrite<'_>>, others: &[AclWrite<'_>]) -> bool {
    let view = log.store.store.view().unwrap();
    let known_revocation_index = view.revocation_index().unwrap();
    let basis = Some(view.permission_basis(Some([1; 16]), own).unwrap());
    let mut command = Vec::new();
    AclChecked { known_revocation_index, basis, attribution: None, proposal }.encode(&mut command);
    others.iter().cloned().for_each(|change| log.change(change));
    log.apply(&Command::decode(&command).unwrap()) != Outcome::Outdated
}

#[test]
fn a_write_is_outdated_only_by_a_change_of_its_own_token_roles_or_policies_or_of_the_settings() {
    use AclWrite::{DeletePolicy, DeleteRole, DeleteToken};
    let table = [
        (vec![DeleteToken([9; 16]), DeleteRole([9; 16]), DeletePolicy([9; 16])], true),
        (vec![token(9, Vec::new(), Vec::new()), role(9, "other", 1), policy(9, "changed")], true),
        (vec![DeleteToken([1; 16])], false),
        (vec![DeleteToken([1; 16]), token(1, vec![[1; 16], [7; 16]], vec![[1; 16]])], false),
        (vec![token(1, vec![[8; 16]], vec![[1; 16]])], false),
        (vec![DeleteRole([1; 16])], false),
        (vec![role(1, "own", 9)], false),
        (vec![DeletePolicy([1; 16])], false),
        (vec![DeletePolicy([2; 16])], false),
        (vec![policy(1, "changed")], false),
        (vec![policy(2, "changed")], false),
        (vec![DeletePolicy([2; 16]), policy(7, "restored")], false),
        (vec![AclWrite::Mode(AclMode::Watch)], false),
        (vec![AclWrite::LocalAdminOnly(true)], false),
        (vec![AclWrite::RequireListLevel(true)], false),
    ];
    let write = KvWrite::Set { key: b"app/a", value: b"v", flags: 0 };
    for (others, expected) in table {
        assert_eq!(is_applied_after(&log_with_two_clients(), &write, None, &others), expected, "{others:?}");
    }
}

#[test]
fn an_update_does_not_bring_back_an_object_that_was_deleted_after_its_check() {
    let method =
        |display_name| AclWrite::AuthMethod(AclAuthMethod { name: "m", display_name, ..AclAuthMethod::default() });
    let table = [
        (policy(9, "changed"), AclWrite::DeletePolicy([9; 16])),
        (role(9, "changed", 1), AclWrite::DeleteRole([9; 16])),
        (token(9, Vec::new(), Vec::new()), AclWrite::DeleteToken([9; 16])),
        (method("changed"), AclWrite::DeleteAuthMethod("m")),
    ];
    for (update, deletion) in table {
        let log = log_with_two_clients();
        log.change(method(""));
        assert!(is_applied_after(&log, &update, Some(&update), &[AclWrite::DeleteToken([8; 16])]), "{update:?}");
        assert!(!is_applied_after(&log, &update, Some(&update), &[deletion]), "{update:?}");
    }
}

#[test]
fn a_command_authorized_before_access_control_was_enabled_is_not_applied() {
    let log = Log::new();
    let write = KvWrite::Set { key: b"app/a", value: b"v", flags: 0 };
    let known_revocation_index = log.store.store.view().unwrap().revocation_index().unwrap();
    let mut judged = Vec::new();
    AclChecked { known_revocation_index, basis: None, attribution: None, proposal: &write }.encode(&mut judged);
    assert_eq!(log.apply(&Command::decode(&judged).unwrap()), Outcome::Written(true));
    log.change(AclWrite::Mode(AclMode::Watch));
    assert_eq!(log.apply(&Command::decode(&judged).unwrap()), Outcome::Outdated);
}

#[test]
fn enabling_access_control_creates_the_first_token_in_the_same_log_entry() {
    let log = Log::new();
    let token = |id| AclToken {
        accessor: [id; 16],
        secret_hash: [id; 32],
        policies: vec![MANAGEMENT_POLICY_ID],
        ..AclToken::default()
    };
    let begin = |mode, id| {
        let mut command = Vec::new();
        EnableAcl { mode, token: token(id) }.encode(&mut command);
        assert_eq!(divide_group(&command), None, "it is one log entry");
        EnableAcl::convert_outcome(log.apply(&Command::decode(&command).unwrap()))
    };
    assert_eq!(begin(AclMode::Watch, 1), Ok(true));
    assert_eq!(log.store.store.view().unwrap().acl_mode().unwrap(), AclMode::Watch);
    assert_eq!(begin(AclMode::On, 2), Ok(false));
    assert!(log.holder(1).is_some() && log.holder(2).is_none());
}

#[test]
fn bootstrap_happens_once_and_names_and_secrets_are_unique() {
    let log = Log::new();
    let first = AclToken {
        accessor: [1; 16],
        secret_hash: [1; 32],
        policies: vec![MANAGEMENT_POLICY_ID],
        ..AclToken::default()
    };
    assert_eq!(log.apply(&Command::Acl(AclWrite::Bootstrap(first.clone()))), Outcome::Written(true));
    let second = AclToken { accessor: [2; 16], secret_hash: [2; 32], ..first.clone() };
    assert_eq!(log.apply(&Command::Acl(AclWrite::Bootstrap(second))), Outcome::Written(false));
    let thief = AclToken { accessor: [3; 16], ..first };
    assert!(matches!(log.apply(&Command::Acl(AclWrite::Token(thief))), Outcome::Refused(_)));
    log.policy(1, KEY);
    let same = AclPolicy { id: [2; 16], name: "policy-1", ..AclPolicy::default() };
    assert!(matches!(log.apply(&Command::Acl(AclWrite::Policy(same))), Outcome::Refused(_)));
    let wrong = AclPolicy { id: [2; 16], name: "wrong", rules: "srevice \"web\" {}", ..AclPolicy::default() };
    let refused = log.apply(&Command::Acl(AclWrite::Policy(wrong)));
    assert!(matches!(&refused, Outcome::Refused(why) if why.contains("line 1")), "{refused:?}");
    // A renamed policy frees its old name.
    log.change(AclWrite::Policy(AclPolicy { id: [1; 16], name: "renamed", rules: KEY, ..AclPolicy::default() }));
    log.change(AclWrite::Policy(AclPolicy { id: [2; 16], name: "policy-1", ..AclPolicy::default() }));
    let view = log.store.store.view().unwrap();
    assert_eq!(view.acl_policy_id_by_name("renamed").unwrap(), Some([1; 16]));
    assert_eq!(view.acl_mode().unwrap(), AclMode::Off);
}

#[test]
fn deleting_an_auth_method_deletes_its_tokens() {
    let log = Log::new();
    let binding = |id: u8, method| AclBindingRule {
        id: [id; 16],
        method,
        bind_type: AclBindType::Role,
        ..AclBindingRule::default()
    };
    let early = log.apply(&Command::Acl(AclWrite::BindingRule(binding(1, "nomad"))));
    assert!(matches!(early, Outcome::Refused(_)), "{early:?}");
    for name in ["nomad", "other"] {
        log.change(AclWrite::AuthMethod(AclAuthMethod { name, config: "{}", ..AclAuthMethod::default() }));
    }
    log.change(AclWrite::BindingRule(binding(1, "nomad")));
    log.change(AclWrite::BindingRule(binding(2, "other")));
    log.token(1, AclToken { auth_method: "nomad", ..AclToken::default() });
    log.token(2, AclToken { auth_method: "other", ..AclToken::default() });
    log.token(3, AclToken::default());
    let known = log.store.store.view().unwrap().revocation_index().unwrap();
    log.change(AclWrite::DeleteAuthMethod("nomad"));
    let view = log.store.store.view().unwrap();
    assert!(view.revocation_index().unwrap() > known);
    assert_eq!([1, 2, 3].map(|id| log.holder(id).is_some()), [false, true, true]);
    assert_eq!(view.acl_binding_rules().unwrap().iter().map(|row| row.value.id[0]).collect::<Vec<_>>(), [2]);
    let late = log.apply(&Command::Acl(AclWrite::Token(AclToken { auth_method: "nomad", ..AclToken::default() })));
    assert!(matches!(late, Outcome::Refused(_)), "a client that logged in meanwhile: {late:?}");
    let nameless = AclWrite::Policy(AclPolicy { id: [9; 16], ..AclPolicy::default() });
    assert!(matches!(log.apply(&Command::Acl(nameless)), Outcome::Refused(_)));
    for absent in ["nomad", ""] {
        assert_eq!(log.apply(&Command::Acl(AclWrite::DeleteAuthMethod(absent))), Outcome::Written(false));
    }
}

#[test]
fn deleting_expired_tokens_does_not_count_as_a_revocation() {
    let log = Log::new();
    for (id, expires_ms) in [(1, 0), (2, 100), (3, 101)] {
        log.token(id, AclToken { expires_ms, ..AclToken::default() });
    }
    let taken = || log.store.store.view().unwrap().revocation_index().unwrap();
    let known = taken();
    assert_eq!(log.apply(&Command::Acl(AclWrite::DeleteExpiredTokens(100))), Outcome::Written(true));
    assert_eq!([1, 2, 3].map(|id| log.holder(id).is_some()), [true, false, true]);
    assert_eq!(log.apply(&Command::Acl(AclWrite::DeleteExpiredTokens(100))), Outcome::Written(false));
    assert_eq!(taken(), known);
}

#[test]
fn a_session_names_its_creator_since_version_8() {
    for (version, author, expected) in [
        (VERSION_OF_KEY_SWITCH, Author::Token([1; 16]), SessionCreator::Unknown),
        (VERSION_OF_SAFE_DEFAULTS, Author::Token([1; 16]), SessionCreator::Token([1; 16])),
        (VERSION_OF_SAFE_DEFAULTS, Author::UnixUser(0), SessionCreator::Administrator),
        (VERSION_OF_SAFE_DEFAULTS, Author::AnonymousViaNode("n1"), SessionCreator::Unknown),
    ] {
        let log = Log::at_version(version);
        let node = Node { name: "n1", address: "10.0.0.1", ..Node::default() };
        log.apply(&Command::Catalog(CatalogWrite::Register(Registration { node, ..Registration::default() })));
        let proposal = &SessionWrite::Create(Session { id: [5; 16], node: "n1", ..Session::default() });
        let attribution = Some(Attribution { author, ..Attribution::default() });
        let mut command = Vec::new();
        AclChecked { known_revocation_index: Index::ZERO, basis: None, attribution, proposal }.encode(&mut command);
        log.apply(&Command::decode(&command).unwrap());
        let view = log.store.store.view().unwrap();
        assert_eq!(view.session([5; 16]).unwrap().unwrap().value.creator, expected, "{version} {author:?}");
    }
}

#[test]
fn a_deleted_or_expired_token_leaves_its_description_for_30_days_since_version_8() {
    const DAY_MS: u64 = 24 * 3_600_000;
    for (version, is_kept) in [(VERSION_OF_KEY_SWITCH, false), (VERSION_OF_SAFE_DEFAULTS, true)] {
        let log = Log::at_version(version);
        let descriptions = || {
            let view = log.store.store.view().unwrap();
            [1, 2].map(|id| view.acl_token_description(&[id; 16]).unwrap().map(str::to_owned))
        };
        log.token(1, AclToken { description: "ben", ..AclToken::default() });
        log.token(2, AclToken { description: &"é".repeat(100), expires_ms: 5, ..AclToken::default() });
        log.change(AclWrite::DeleteToken([1; 16]));
        log.change(AclWrite::DeleteExpiredTokens(29 * DAY_MS));
        assert_eq!(descriptions(), ["ben".to_owned(), "é".repeat(64)].map(|text| is_kept.then_some(text)));
        assert_eq!(log.store.store.view().unwrap().has_outdated_token_descriptions(31 * DAY_MS).unwrap(), is_kept);
        assert_eq!(log.apply(&Command::Acl(AclWrite::DeleteExpiredTokens(31 * DAY_MS))), Outcome::Written(is_kept));
        assert_eq!(descriptions(), [None, None]);
    }
}

#[test]
fn a_secret_counts_as_revoked_for_30_days_or_until_a_token_has_it_again() {
    let log = Log::at_version(VERSION_OF_SAFE_DEFAULTS);
    let revoked = || log.store.store.view().unwrap().acl_revoked_secrets().unwrap();
    for id in [1, 2] {
        log.token(id, AclToken::default());
        log.change(AclWrite::DeleteToken([id; 16]));
    }
    assert_eq!(revoked(), [[1; 32], [2; 32]]);
    let successor = AclToken { accessor: [3; 16], secret_hash: [2; 32], expires_ms: 5, ..AclToken::default() };
    log.change(AclWrite::Token(successor));
    log.change(AclWrite::DeleteExpiredTokens(6));
    assert_eq!(revoked(), [[1; 32]], "an expired token may be issued again");
    log.change(AclWrite::DeleteExpiredTokens(31 * 24 * 3_600_000));
    assert!(revoked().is_empty());
}
