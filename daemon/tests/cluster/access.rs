//! Access control, as an operator switches it on.

use crate::support::{Cluster, Node, Reply, agents, konsulctl, send_as, send_without_sudo, wait_until};
use serde_json::{Value, json};
use std::io::Write as _;

fn expect_ok(reply: &Reply) -> Value {
    assert_eq!(reply.status, 200, "{reply}");
    if reply.body.is_empty() { Value::Null } else { reply.json() }
}

#[test]
fn three_commands_enable_access_control() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    expect_ok(&send_as(node, "", "PUT /v1/kv/app/color", "blue"));
    let with = |token: &str, line: &str, input: &str| {
        let mut command = std::process::Command::new(crate::support::ctl::konsulctl());
        let server = if line.starts_with("acl enable") {
            konsulctl::admin_socket(node)
        } else {
            format!("http://{}", node.http)
        };
        command.env("KONSUL_HTTP_ADDR", server).env("CONSUL_HTTP_TOKEN", token);
        command.args(line.split(' ')).stdin(std::process::Stdio::piped());
        command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let [out, err] = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap().trim().to_owned());
        (output.status.code().unwrap(), out, err)
    };
    // Another client that asks at the same time gets no token.
    let mut other = node.client();
    let asking = std::thread::spawn(move || {
        loop {
            let reply = other.request("PUT", "/v1/acl/bootstrap", b"").unwrap();
            if reply.status != 401 {
                return reply.status;
            }
        }
    });
    // In watch mode nothing is refused, and the refusals identify a client without a token by its address.
    let (code, printed, err) = with("", "acl enable --watch", "");
    assert_eq!(asking.join().unwrap(), 403);
    assert_eq!((code, printed.as_str()), (0, ""), "{err}");
    let root = konsulctl::run_ok(node, "acl token create --management");
    assert_eq!(with("", "kv get app/color", "").1, "blue");
    assert_eq!(send_as(node, "", "POST /v1/cluster/join-token", "").status, 403, "it would be a right for later");
    let (_, refusals, _) = with(&root, "acl refusals", "");
    assert!(refusals.contains("key:read app/color") && refusals.contains("no token at 127."), "{refusals}");
    assert_eq!(with(&root, "kv put of-others/password x", "").0, 0);
    assert_eq!(send_as(node, "", "GET /v1/cluster/problems", "").status, 200);
    let (_, rules, _) = with(&root, "acl refusals --as-policy", "");
    assert!(rules.contains(r#"key_prefix "app/" { policy = "read" }"#), "{rules}");
    assert!(!rules.contains("of-others") && !rules.contains("operator"), "the status needs neither: {rules}");

    assert_eq!(with(&root, "acl policy write app -", &rules).1, "written: app");
    assert!(with(&root, "acl policy write app -", "\n").2.contains("the file is empty"));
    assert_eq!([(); 2].map(|()| with(&root, "acl policy write none -", "\n").0), [0, 0], "it removes no rule");
    assert_eq!(with(&root, "acl policy delete none", "").0, 0);
    let (_, token, err) = with(&root, "acl token create --policy app", "");
    assert_eq!(with(&root, "acl enable", "").0, 0);
    let (code, _, why) = with("", "kv get app/color", "");
    assert!(code == 1 && why.contains(r#"anonymous token lacks permission 'key:read' on "app/color"; "#), "{why}");
    assert!(why.contains("use sudo on a server, or set KONSUL_HTTP_TOKEN"), "{why}");
    assert_eq!(with(&token, "kv get app/color", "").1, "blue");
    assert_eq!(with(&token, "acl can key:read app/color", ""), (0, "yes".to_owned(), String::new()));
    assert_eq!(with(&token, "acl can key:write app/color", "").0, 1);
    let accessor = err.rsplit(' ').next().unwrap();
    assert!(with(&root, "acl token list", "").1.contains(accessor));
    assert!(with(&root, &format!("acl token delete {token}"), "").2.contains("this id is the secret of a token"));
    assert_eq!(with(&root, &format!("acl token delete {accessor}"), "").0, 0);
    let (code, result, _) = with(&root, &format!("acl token delete {accessor}"), "");
    assert_eq!((code, result), (0, format!("unchanged: no token has the accessor {accessor}")));
    assert!(with(&token, "kv get app/color", "").2.contains("is unknown, or it has expired"));
    assert_eq!(with(&root, "acl disable", "").0, 0);
    assert_eq!(with("", "kv get app/color", "").1, "blue");
}

/// Returns both outputs of a command, which must succeed.
#[track_caller]
fn all_output(node: &Node, line: &str) -> String {
    let output = konsulctl::run(node, line);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{line}: {text}");
    text
}

fn write_file(cluster: &Cluster, name: &str, content: &str) -> String {
    let path = cluster.dir.join(name);
    std::fs::write(&path, content).unwrap();
    path.display().to_string()
}

#[test]
fn commands_for_access_control_can_run_at_once_and_be_repeated() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let rules = write_file(&cluster, "rules", r#"key_prefix "web/" { policy = "read" }"#);
    let role = write_file(&cluster, "role", r#"{"Name": "web", "Policies": [{"Name": "web"}]}"#);
    let secret = write_file(&cluster, "secret", "5f0c6d1e-3b7a-4c59-9d42-8a1f2e3b4c5d");
    let script = [
        "acl enable".to_owned(),
        format!("acl policy write web {rules}"),
        format!("acl role write {role}"),
        format!("acl token create --role web --for prometheus --ttl 1h --secret-file {secret}"),
    ];
    for line in &script {
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| all_output(node, line));
            }
        });
    }
    let acl_index = || {
        let policies = send_as(node, "5f0c6d1e-3b7a-4c59-9d42-8a1f2e3b4c5d", "GET /v1/acl/token/self", "");
        policies.header("x-consul-index").unwrap().to_owned()
    };
    let before = acl_index();
    for line in &script {
        let text = all_output(node, line);
        assert!(text.contains("unchanged: "), "{line}: {text}");
    }
    assert_eq!(acl_index(), before);
    let other = konsulctl::run_failing(node, &format!("acl token create --management --secret-file {secret}"));
    assert!(other.contains("SecretID is already in use by the token "), "{other}");
    let accessor = accessor_of(node, "5f0c6d1e-3b7a-4c59-9d42-8a1f2e3b4c5d");
    konsulctl::run_ok(node, &format!("acl token delete {accessor}"));
    let revoked = konsulctl::run_failing(node, &script[3]);
    assert!(revoked.contains("put a new UUID into the secret file"), "{revoked}");
    let empty = write_file(&cluster, "empty", "\n");
    let refused = konsulctl::run_failing(node, &format!("acl token create --management --secret-file {empty}"));
    assert!(refused.contains("is empty"), "{refused}");
    // Terraform replaces a token in this way.
    let root = konsulctl::run_ok(node, "acl token create --management");
    expect_ok(&send_as(node, &root, "PUT /v1/acl/token", r#"{"SecretID":"5f0c6d1e-3b7a-4c59-9d42-8a1f2e3b4c5d"}"#));
    assert_eq!(konsulctl::run_ok(node, "acl policy delete gone"), "unchanged: there is no policy gone");
    konsulctl::run_ok(node, "acl disable");
    assert_eq!(konsulctl::run_ok(node, "acl disable"), "unchanged: access control is off");
}

#[test]
fn lists_of_tokens_and_roles_apply_their_filters() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let root = konsulctl::enable_acl(node, "");
    let done = |line: &str, body: &str| expect_ok(&send_as(node, &root, line, body));
    let policy = done("PUT /v1/acl/policy", r#"{"Name":"p"}"#)["ID"].as_str().unwrap().to_owned();
    done("PUT /v1/acl/role", r#"{"Name":"a","Description":"wanted","Policies":[{"Name":"p"}]}"#);
    done("PUT /v1/acl/role", r#"{"Name":"b"}"#);
    done("PUT /v1/acl/token", r#"{"Description":"wanted","ServiceIdentities":[{"ServiceName":"web"}]}"#);
    for (list, expected) in [
        (format!("roles?policy={policy}"), &["wanted"][..]),
        ("tokens?servicename=web".to_owned(), &["wanted"]),
        (format!("tokens?servicename=web&policy={policy}"), &[]),
        ("tokens?authmethod=ci".to_owned(), &[]),
    ] {
        let found = done(&format!("GET /v1/acl/{list}"), "");
        let found: Vec<&Value> = found.as_array().unwrap().iter().map(|it| &it["Description"]).collect();
        assert_eq!(found, expected, "{list}");
    }
}

#[test]
fn an_open_cluster_is_administered_only_on_the_admin_socket() {
    let cluster = agents::agents(1, 1);
    for node in [&cluster.nodes[0], &cluster.spare[0]] {
        for line in ["PUT /v1/agent/reload", "PUT /v1/agent/leave", "POST /v1/cluster/join-token", "GET /v1/snapshot"] {
            assert_eq!(send_without_sudo(node, line, "").status, 403, "{} {line}", node.name);
        }
        assert_eq!(node.admin_request("PUT", "/v1/agent/reload", b"").unwrap().status, 200);
        assert!(send_without_sudo(node, "PUT /v1/kv/a", "1").is_true());
    }
}

#[test]
fn the_default_token_of_a_host_applies_only_to_its_own_clients_without_a_token() {
    let cluster = agents::agents(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let root = konsulctl::enable_acl(server, "");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("default.token");
    std::fs::write(&file, format!("{root}\n")).unwrap();
    let statuses = |token: &str| [server, agent].map(|host| send_as(host, token, "PUT /v1/kv/a", "1").status);
    for (host, expected) in [(server, [200, 403]), (agent, [200, 200])] {
        host.replace_in_config("[http]\n", &format!("[http]\ndefault_token_file = {file:?}\n"));
        host.terminate();
        host.start();
        agents::wait_ready(server);
        agents::wait_ready(agent);
        assert_eq!(statuses(""), expected);
    }
    assert_eq!([statuses("anonymous"), statuses("unknown")], [[403; 2]; 2]);
    assert_eq!(konsulctl::run_ok(agent, "kv get a"), "1", "the admin socket of an agent has the default token, too");
    // No token replaces the admin socket.
    assert_eq!(
        [server, agent].map(|host| send_as(host, &root, "GET /v1/internal/migration/state", "").status),
        [403; 2]
    );
    // A reload applies a changed file, and the doctor judges the token that is in use.
    for (content, status, verdict) in [(format!("{root:?}"), 403, "problem"), (root.clone(), 200, "ok")] {
        std::fs::write(&file, content).unwrap();
        for host in [server, agent] {
            assert_eq!(send_as(host, &root, "PUT /v1/agent/reload", "").status, 200);
            let config = cluster.dir.join(format!("{}.toml", host.name));
            let output = konsulctl::run(host, &format!("doctor --json --config {}", config.display()));
            let report: Value = serde_json::from_slice(&output.stdout).unwrap();
            let mut findings = report["findings"].as_array().unwrap().iter();
            assert!(findings.any(|found| found["check"] == "default token" && found["verdict"] == verdict), "{report}");
            let for_root = report["findings"].as_array().unwrap().iter().find(|found| found["check"] == "rights");
            assert!(for_root.is_none_or(|found| !found.to_string().contains("failures")), "{report}");
        }
        assert_eq!(statuses(""), [status; 2]);
    }
}

/// Creates a token with a policy of its own, and returns its secret.
fn token_with_rules(node: &Node, root: &str, name: &str, rules: &str) -> String {
    expect_ok(&send_as(node, root, "PUT /v1/acl/policy", &json!({ "Name": name, "Rules": rules }).to_string()));
    konsulctl::run_ok(node, &format!("acl token create --policy {name}"))
}

#[test]
fn a_session_is_ended_only_by_its_creator_or_a_token_that_may_write_its_keys() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let session = |token: &str, key: Option<&str>| {
        let id = expect_ok(&send_as(node, token, "PUT /v1/session/create", ""))["ID"].as_str().unwrap().to_owned();
        if let Some(key) = key {
            assert_eq!(expect_ok(&send_as(node, token, &format!("PUT /v1/kv/{key}?acquire={id}"), "")), true);
        }
        id
    };
    let end = |token: &str, id: &str| send_as(node, token, &format!("PUT /v1/session/destroy/{id}"), "");
    let without_creator = session("", Some("pg/old"));
    let root = konsulctl::enable_acl(node, "");
    let token = |name: &str, prefix: &str| {
        let rules = format!(r#"key_prefix "{prefix}" {{ policy = "write" }} session_prefix "" {{ policy = "write" }}"#);
        token_with_rules(node, &root, name, &rules)
    };
    let [database, successor, job] =
        [("database", "pg/"), ("successor", "pg/"), ("job", "jobs/")].map(|(name, prefix)| token(name, prefix));
    for id in [without_creator, session(&database, Some("pg/leader")), session(&database, None)] {
        let refused = end(&job, &id);
        assert!(refused.status == 403 && !refused.to_string().contains("pg/"), "{refused}");
        expect_ok(&end(&successor, &id));
    }
    // The creator needs no permission for a key that another client has locked with its session.
    let id = session(&job, None);
    expect_ok(&send_as(node, &root, &format!("PUT /v1/kv/other?acquire={id}"), ""));
    expect_ok(&end(&job, &id));
    assert_eq!(expect_ok(&send_as(node, &root, "GET /v1/session/list", "")), json!([]));
}

#[test]
fn a_list_is_refused_if_the_token_can_read_nothing_under_its_prefix() {
    let cluster = agents::agents(1, 1);
    let (server, agent) = (&cluster.nodes[0], &cluster.spare[0]);
    let root = konsulctl::enable_acl(server, "");
    konsulctl::run_ok(server, "kv put app/color blue");
    konsulctl::run_ok(server, "kv put db/password x");
    let token = token_with_rules(server, &root, "color", r#"key "app/color" { policy = "read" }"#);
    for host in [server, agent] {
        for list in ["kv/P?recurse", "kv/P?keys", "kv/P?recurse&stale", "cluster/keys/P", "cluster/history/P?recurse"] {
            let status =
                |prefix: &str| send_as(host, &token, &format!("GET /v1/{}", list.replace('P', prefix)), "").status;
            assert_eq!(["", "app/", "db/", "missing/"].map(status), [200, 200, 403, 403], "{list}");
        }
        let tree = |prefix: &str| json!([{ "KV": { "Verb": "get-tree", "Key": prefix } }]).to_string();
        assert_eq!(
            ["app/", "db/"].map(|prefix| send_as(host, &token, "PUT /v1/txn", &tree(prefix)).status),
            [200, 409]
        );
    }
}

#[test]
fn protection_is_not_lost_by_deleting_a_policy_in_use_or_by_a_deny_that_cannot_match() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let root = konsulctl::enable_acl(node, "");
    let rules = write_file(&cluster, "rules", r#"key "app/secret/" { policy = "deny" }"#);
    assert!(konsulctl::run_failing(node, &format!("acl policy write p {rules}")).contains("use key_prefix"));
    token_with_rules(node, &root, "p", r#"key_prefix "app/secret/" { policy = "deny" }"#);
    expect_ok(&send_as(node, &root, "PUT /v1/acl/role", r#"{"Name":"r","Policies":[{"Name":"p"}]}"#));
    konsulctl::run_ok(node, "acl token create --role r --description reader");
    let refusal = konsulctl::run_failing(node, "acl policy delete p");
    assert!(refusal.contains("token ") && refusal.contains("role r"), "{refusal}");
    assert!(konsulctl::run_failing(node, "acl role delete r").contains("reader"));
    assert_eq!(konsulctl::run_ok(node, "acl policy delete p --allow-in-use"), "deleted: p");
}

#[test]
fn the_history_and_the_audit_name_the_holder_of_a_deleted_token() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    konsulctl::run_ok(node, "acl enable");
    let secret = konsulctl::run_ok(node, "acl token create --management --description ben");
    expect_ok(&send_as(node, &secret, "PUT /v1/kv/rate", "19"));
    let accessor = accessor_of(node, &secret);
    konsulctl::run_ok(node, &format!("acl token delete {accessor}"));
    assert!(konsulctl::run_ok(node, "kv history rate").contains("ben"));
    wait_until("the audit names the deleted token", || {
        let rows = konsulctl::run_ok(node, "audit --json");
        if rows.contains(&format!("token {accessor} (ben) deleted")) { Ok(()) } else { Err(rows) }
    });
}

fn accessor_of(node: &Node, secret: &str) -> String {
    expect_ok(&send_as(node, secret, "GET /v1/acl/token/self", ""))["AccessorID"].as_str().unwrap().to_owned()
}

#[test]
fn one_command_gives_an_application_its_token_and_a_refusal_names_the_command_for_more() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    konsulctl::run_ok(node, "acl enable");
    let token = konsulctl::run_ok(node, "acl token create --keys web/ --service web");
    let done = |line: &str, body: &str| expect_ok(&send_as(node, &token, line, body));
    done("GET /v1/agent/self", "");
    done("PUT /v1/agent/service/register", r#"{"Name":"web"}"#);
    assert_eq!(done("GET /v1/health/service/web", "").as_array().unwrap().len(), 1);
    let session = done("PUT /v1/session/create", "")["ID"].as_str().unwrap().to_owned();
    for key in ["web/leader", "konsul/locks/web", "konsul/restarts/web"] {
        assert_eq!(done(&format!("PUT /v1/kv/{key}?acquire={session}"), ""), true);
    }

    let refused = send_as(node, &token, "PUT /v1/kv/webshop/a%20b", "");
    assert_eq!(refused.status, 403);
    let message = String::from_utf8_lossy(&refused.body).into_owned();
    let arguments = message.split('`').nth(1).unwrap().strip_prefix("sudo konsulctl ").unwrap();
    let accessor = accessor_of(node, &token);
    for result in ["changed", "unchanged"] {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &format!("\"$0\" {arguments}")]).arg(crate::support::ctl::konsulctl());
        let output = shell.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(node)).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), format!("{result}: {accessor}"), "{output:?}");
    }
    konsulctl::run_ok(node, &format!("acl token update {accessor} --remove keys-web"));
    let statuses = ["webshop/a%20b", "web/a"].map(|key| send_as(node, &token, &format!("PUT /v1/kv/{key}"), "").status);
    assert_eq!(statuses, [200, 403]);
}
