//! `konsulctl acl` on a follower.

use super::{Ctl, count};
use serde_json::json;
use std::net::SocketAddr;

/// Tests access control, and disables it at the end.
pub(super) fn acl_commands(ctl: &Ctl, node: SocketAddr, as_administrator: &str) {
    assert!(ctl.run_ok(node, "acl status").contains("off: every client may read and write"));
    assert!(ctl.run_failing(node, "acl enable").contains(as_administrator));
    ctl.run_ok(node, &format!("acl enable --watch --anonymous none {as_administrator}"));
    let root = ctl.run_ok(node, &format!("acl token create --management {as_administrator}")).trim().to_owned();
    ctl.run_ok(node, "kv put app/color blue");
    *ctl.token.borrow_mut() = root;
    history(ctl, node);
    assert!(ctl.run_ok(node, "acl refusals").contains("key:write app/color"));
    for rules in ["key_prefix \"app/\" { policy = \"read\" }", "key_prefix \"app/\" { policy = \"write\" }"] {
        assert_eq!(ctl.with_stdin(node, "acl policy write app -", rules), (Some(0), "written: app\n".to_owned()));
        assert_eq!(ctl.run_ok(node, "acl policy show app").trim(), rules);
    }
    let made = ctl.json(node, "acl token create --policy app --for patroni:pg1 --ttl 1h");
    let accessor = made["AccessorID"].as_str().unwrap();
    assert!(ctl.run_ok(node, "acl token list").contains("app, patroni-pg1"));
    assert!(ctl.run_ok(node, "acl policy list").contains("global-management"));
    assert_eq!(ctl.run_ok(node, "acl can key:write app/color"), "yes\n");
    let who = ctl.run_ok(node, "acl who key:write app/color");
    assert!(who.contains(accessor) && !who.contains("00000000-0000-0000-0000-000000000002"), "{who}");
    // Even for an administrator of the host, the response is about the token in the request.
    let root = ctl.token.replace(made["SecretID"].as_str().unwrap().to_owned());
    assert_eq!(ctl.run_ok(node, &format!("acl can key:write app/color {as_administrator}")), "yes\n");
    ctl.run_failing(node, &format!("acl can key:write payroll {as_administrator}"));
    *ctl.token.borrow_mut() = root;
    ctl.run_ok(node, &format!("acl token delete {accessor}"));
    assert!(ctl.run_ok(node, &format!("acl token delete {accessor}")).starts_with("unchanged"));
    logins(ctl, node);
    filtered_lists(ctl, node);
    apply_directory(ctl, node);
    ctl.run_ok(node, "acl policy delete app");
    ctl.run_ok(node, "acl disable");
}

/// Tests a directory with a key, a policy and a role, which the follower checks.
fn apply_directory(ctl: &Ctl, node: SocketAddr) {
    for (name, content) in [("kv/new", "1"), ("acl/policies/new.hcl", ""), ("acl/roles/new.json", r#"{"Name":"new"}"#)]
    {
        let path = ctl.dir.path().join("config").join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }
    assert_eq!(ctl.run_failing(node, "diff config"), "", "differences, and no error");
}

/// Tests the history of keys, which names the token of each change.
fn history(ctl: &Ctl, node: SocketAddr) {
    ctl.run_ok(node, "kv put app/color green");
    let newest = &ctl.json(node, "kv history app/color")["changes"][0];
    assert_eq!((&newest["writer"]["kind"], &newest["old"]["value"]), (&"token".into(), &"Ymx1ZQ==".into()));
    ctl.run_ok(node, "kv undo app/color --yes");
    assert_eq!(ctl.run_ok(node, "kv get app/color"), "blue\n");
    ctl.run_ok(node, "kv forget app/color");
    assert!(!ctl.run_ok(node, "kv history app/color").contains("blue"));
}

/// Tests incomplete lists, which omit what a token may not read. Users see them, but no command treats them as complete.
fn filtered_lists(ctl: &Ctl, node: SocketAddr) {
    let root = ctl.token.borrow().clone();
    ctl.run_ok(node, "acl enable");
    ctl.run_ok(node, "kv put other/size xl");
    let rules = "key_prefix \"app/\" { policy = \"read\" }\nservice_prefix \"\" { policy = \"read\" }";
    assert_eq!(ctl.with_stdin(node, "acl policy write part -", rules).0, Some(0));
    let made = ctl.json(node, "acl token create --policy part");
    made["SecretID"].as_str().unwrap().clone_into(&mut ctl.token.borrow_mut());
    assert_eq!(count(&ctl.run_ok(node, "kv export app/")), 1);
    for line in ["kv export", "watch nodes --once -- true"] {
        assert!(ctl.run_failing(node, line).contains("may not read"), "{line}");
    }
    for line in ["kv list other/", "kv watch --prefix other/", "watch prefix other/ --once -- true"] {
        assert!(ctl.run_failing(node, line).contains("lacks permission"), "{line}");
    }
    assert!(ctl.run_failing(node, &format!("services import http://{node}")).contains("may not read"));
    assert_eq!(count(&ctl.run_ok(node, "kv export --partial")), 1);
    assert!(ctl.run_ok(node, "services").contains("consul") && ctl.run_ok(node, "services list").contains("consul"));
    assert_eq!(ctl.run_ok(node, "nodes"), "no nodes\n");
    ctl.token.borrow_mut().clear();
    assert!(ctl.run_failing(node, "kv export").contains("lacks permission"));
    assert_eq!(ctl.run_ok(node, "services"), "no services\n");
    let (code, status) = ctl.with_stdin(node, "status", "");
    assert!(code == Some(1) && status.contains("You lack permission to see services"), "{code:?}: {status}");
    *ctl.token.borrow_mut() = root;
    ctl.run_ok(node, "acl policy delete part --allow-in-use");
    ctl.run_ok(node, "kv delete other/size");
}

/// Tests roles and login methods.
fn logins(ctl: &Ctl, node: SocketAddr) {
    for description in ["one", "two"] {
        let role = json!({ "Name": "app", "Description": description, "Policies": [{ "Name": "app" }] }).to_string();
        assert_eq!(ctl.with_stdin(node, "acl role write -", &role), (Some(0), "written: app\n".to_owned()));
        assert!(ctl.run_ok(node, "acl role list").contains(description));
    }
    assert_eq!(ctl.json(node, "acl role show app")["Policies"][0]["Name"], "app");
    let made = ctl.json(node, "acl token create --role app");
    assert_eq!(made["Roles"][0]["Name"], "app");
    ctl.run_ok(node, &format!("acl token delete {}", made["AccessorID"].as_str().unwrap().to_uppercase()));
    let keys = json!({ "JWTValidationPubKeys": [PUBLIC_KEY], "ClaimMappings": { "sub": "who" } });
    let method = json!({ "Name": "ci", "Type": "jwt", "Config": keys }).to_string();
    assert_eq!(ctl.with_stdin(node, "acl method write -", &method), (Some(0), "written: ci\n".to_owned()));
    // A user changes a method by writing back the output of `show`.
    let shown = ctl.run_ok(node, "acl method show ci");
    assert_eq!(ctl.with_stdin(node, "acl method write -", &shown).0, Some(0));
    assert!(ctl.run_ok(node, "acl method list").contains("ci"));
    let rule = json!({ "AuthMethod": "ci", "BindType": "role", "BindName": "app" }).to_string();
    assert_eq!(ctl.with_stdin(node, "acl rule write -", &rule).0, Some(0));
    let id = ctl.json(node, "acl rule list")[0]["ID"].as_str().unwrap().to_owned();
    assert_eq!(ctl.json(node, &format!("acl rule show {id}"))["BindName"], "app");
    let (code, _) = ctl.with_stdin(node, "acl login ci -", "no signed token");
    assert_eq!(code, Some(1));
    assert!(ctl.run_failing(node, "acl logout").contains("not created by a login"));
    ctl.run_ok(node, &format!("acl rule delete {id}"));
    ctl.run_ok(node, "acl method delete ci");
    ctl.run_ok(node, "acl role delete app");
}

/// The private key no longer exists.
const PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEjaagsDTj7NddzDb3jJHnAEfUvrJr
5ENDNJDsH3rem8ptTEhDX7ZA+01CTw934/8cVBN7nbqQFP1NJaUdOLBNAw==
-----END PUBLIC KEY-----";
