//! The applications that agents are granted.

use crate::agents::{Log, token};
use konsul_state::{
    AclToken, AclWrite, CatalogWrite, Command, CreateJoinToken, FormCluster, HOST_APPS_MAX, HostTokenId,
    JOIN_TOKEN_USES_UNLIMITED, JoinRole, KvWrite, Level, Node, Outcome, Proposal as _, Registration, ResolvedToken,
    Resource, Service, VERSION_OF_SAFE_DEFAULTS, View, WriteGrants,
};

/// Returns a cluster whose join token grants these applications, with the agents n4 and n5. Their keys are 4 and 5.
fn cluster(apps: &str) -> Log {
    let log = Log::empty();
    log.apply(&Command::Form(FormCluster { cluster_id: [7; 16], version: VERSION_OF_SAFE_DEFAULTS }));
    let create = CreateJoinToken { apps, ..token(JoinRole::Agent, JOIN_TOKEN_USES_UNLIMITED) };
    assert_eq!(log.apply(&Command::CreateJoinToken(create)).0, Outcome::None);
    log.join("n4", 4).unwrap();
    log.join("n5", 5).unwrap();
    log
}

fn view(log: &Log) -> View {
    log.store.store.view().unwrap()
}

fn change(log: &Log, key: u8, allows: bool, apps: &[&str]) -> Outcome {
    let host = &format!("n{key}");
    let apps = apps.to_vec();
    let write =
        WriteGrants { host, spki_hash: [key; 32], allows, apps, now_ms: 1, requested_by: "a", client_address: "b" };
    log.apply(&Command::Grants(write)).0
}

fn host_token(log: &Log, name: &str, key: u8) -> Option<ResolvedToken> {
    view(log).resolve_acl_token(Some(HostTokenId::of(name, &[key; 32]).secret_hash()), "dc1").unwrap()
}

#[test]
fn a_grant_covers_the_keys_and_locks_of_its_application_and_nothing_else() {
    let log = cluster("web");
    let permissions = host_token(&log, "N4", 4).unwrap().permissions;
    for key in ["web/", "web/a/b", "konsul/locks/web", "konsul/restarts/web", "jobs/web"] {
        assert!(permissions.allows(Resource::Key, key.as_bytes(), Level::Write), "{key}");
    }
    for key in ["web", "web2/a", "db/a", "konsul/locks/web2", "konsul/locks/", "jobs/web/a"] {
        assert!(!permissions.allows(Resource::Key, key.as_bytes(), Level::Read), "{key}");
    }
    assert!(permissions.allows(Resource::Session, b"n4", Level::Write));
    for (resource, name) in [(Resource::Session, "n5"), (Resource::Node, "n4"), (Resource::Service, "web")] {
        assert!(!permissions.allows(resource, name.as_bytes(), Level::Write), "{name}");
    }
}

#[test]
fn a_repeated_grant_or_withdrawal_changes_nothing_and_is_not_audited() {
    let log = cluster("");
    for allows in [true, false] {
        assert_eq!(change(&log, 4, allows, &["worker", "web"]), Outcome::Written(true));
        let before = (log.audit_len(), view(&log).revocation_index().unwrap());
        assert_eq!(change(&log, 4, allows, &["web"]), Outcome::Written(false));
        assert_eq!((log.audit_len(), view(&log).revocation_index().unwrap()), before);
        assert_eq!(view(&log).host_apps("n4").unwrap(), if allows { vec!["web", "worker"] } else { Vec::new() });
    }
    assert_eq!(host_token(&log, "n4", 4), None);
}

#[test]
fn a_host_that_takes_the_name_of_another_inherits_nothing_and_the_service_stays_reserved() {
    let log = cluster("");
    change(&log, 4, true, &["web"]);
    let accessor = host_token(&log, "n4", 4).unwrap().accessor;
    log.join("n4", 9).unwrap();
    assert_eq!((host_token(&log, "n4", 4), host_token(&log, "n4", 9)), (None, None));
    assert!(matches!(change(&log, 4, true, &["web"]), Outcome::Refused(_)), "the grant names the former key");
    assert!(view(&log).lacks_grant_for_service("n4", "WEB").unwrap());
    assert_eq!(view(&log).acl_token_description(&accessor).unwrap(), Some("host n4"));
}

#[test]
fn removing_a_host_revokes_only_its_own_grants() {
    let log = cluster("web");
    let revoked_before = view(&log).revocation_index().unwrap();
    log.remove("n4");
    assert_eq!(host_token(&log, "n4", 4), None);
    assert!(view(&log).revocation_index().unwrap() > revoked_before);
    assert_eq!(view(&log).host_apps("n5").unwrap(), ["web"]);
}

#[test]
fn a_withdrawal_removes_the_instance_of_its_host_and_the_last_one_frees_the_name() {
    let log = cluster("web");
    for name in ["n4", "n5"] {
        let service = Some(Service { id: "one", name: "Web", ..Service::default() });
        let registration = Registration { node: Node { name, ..Node::default() }, service, ..Registration::default() };
        log.apply(&Command::Catalog(CatalogWrite::Register(registration)));
    }
    let hosts =
        || view(&log).instances("web").unwrap().iter().map(|it| it.node.value.name.to_owned()).collect::<Vec<_>>();
    change(&log, 4, false, &["web"]);
    assert_eq!(hosts(), ["n5"]);
    assert!(view(&log).lacks_grant_for_service("n4", "web").unwrap());
    change(&log, 5, false, &["web"]);
    assert_eq!(hosts(), ["n5"]);
    assert!(!view(&log).is_reserved_for_app("web").unwrap());
}

#[test]
fn a_host_that_loses_its_grant_loses_its_own_rollout_lock() {
    let key = b"konsul/restarts/web";
    for (holder, is_released) in [("n4", true), ("N4", true), ("n5", false), ("n44", false)] {
        for is_removed in [false, true] {
            let log = cluster("web");
            let value = format!(r#"{{"host":"{holder}","working":1}}"#);
            log.apply(&Command::Kv(KvWrite::Set { key, value: value.as_bytes(), flags: 0 }));
            let outcome = if is_removed { log.remove("n4").0 } else { change(&log, 4, false, &["web"]) };
            assert_eq!(outcome, Outcome::Written(true));
            assert_eq!(view(&log).kv_get(key).unwrap().0.is_none(), is_released, "{holder} {is_removed}");
        }
    }
}

#[test]
fn a_grant_beyond_the_limit_changes_nothing() {
    let log = cluster("web");
    let names: Vec<String> = (0..HOST_APPS_MAX).map(|n| format!("app{n}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    assert!(matches!(change(&log, 4, true, &names), Outcome::Refused(_)));
    assert!(!view(&log).is_reserved_for_app("app0").unwrap());
    assert_eq!(change(&log, 4, true, &names[1..]), Outcome::Written(true));
}

#[test]
fn the_token_of_a_host_is_neither_listed_nor_changed_like_other_tokens() {
    let log = cluster("web");
    assert!(view(&log).acl_tokens().unwrap().is_empty());
    let accessor = host_token(&log, "n4", 4).unwrap().accessor;
    for write in [AclWrite::Token(AclToken { accessor, ..AclToken::default() }), AclWrite::DeleteToken(accessor)] {
        assert!(matches!(log.apply(&Command::Acl(write)).0, Outcome::Refused(_)));
    }
}

#[test]
fn only_a_token_for_agents_grants_applications_and_it_needs_the_new_cluster_version() {
    let create = CreateJoinToken { apps: "web", ..token(JoinRole::Voter, 1) };
    assert_eq!(create.cluster_version_min(), VERSION_OF_SAFE_DEFAULTS);
    assert!(matches!(Log::empty().apply(&Command::CreateJoinToken(create)).0, Outcome::Refused(_)));
}
