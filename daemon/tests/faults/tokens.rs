//! Signed tokens for programs: every node publishes the same keys, only a node that knows its leader signs, and no secret is stored in
//! clear text.

use crate::support::cluster::Formation;
use crate::support::files::{contains_bytes, files};
use crate::support::konsulctl;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, Reply, wait_until};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use konsul_api::acl::Token;
use serde_json::{Value, json};
use std::fs::Permissions;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const ISSUER: &str = "https://id.example.net/t/acme";
const CREDENTIALS: &str = "grant_type=client_credentials";

/// Starts a cluster with its own CA. The spare nodes are not started.
fn cluster(nodes: usize, spare: usize, raft: &'static str) -> Cluster {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes, spare, raft, formation, ..Options::default() });
    for node in &cluster.nodes {
        node.start();
        node.wait_joinable();
    }
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    cluster
}

/// Creates a tenant with a client, and returns the client's secret.
fn create_tenant(node: &Node) -> String {
    konsulctl::run_ok(node, &format!("tenant create acme --issuer {ISSUER}"));
    konsulctl::run_ok(node, "client create web --tenant acme --audience orders --audience stock --scope read")
}

fn request_token(node: &Node, secret: &str, form: &str) -> Reply {
    let headers = format!(
        "Authorization: Basic {}\r\nContent-Type: application/x-www-form-urlencoded\r\n",
        STANDARD.encode(format!("web:{secret}"))
    );
    node.client().request_with("POST", "/t/acme/token", &headers, form.as_bytes()).unwrap()
}

fn token(node: &Node, secret: &str) -> String {
    let reply = request_token(node, secret, CREDENTIALS);
    assert_eq!(reply.status, 200, "{}: {reply}", node.name);
    reply.json::<Value>()["access_token"].as_str().unwrap().to_owned()
}

fn jwt_part(token: &str, at: usize) -> Value {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(at).unwrap()).unwrap()).unwrap()
}

/// Returns the documents that verifiers fetch, with their exact text.
fn documents(node: &Node) -> Result<Vec<String>, String> {
    let paths = [
        "/t/acme/jwks.json",
        "/t/acme/.well-known/openid-configuration",
        "/.well-known/oauth-authorization-server/t/acme",
    ];
    let read = |path| {
        let reply = node.get(path).map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        Ok(format!("{:?} {}", reply.header("ETag"), reply.text()))
    };
    paths.into_iter().map(read).collect()
}

fn key_ids(node: &Node) -> Vec<String> {
    let set: Value = node.get("/t/acme/jwks.json").unwrap().json();
    set["keys"].as_array().unwrap().iter().map(|key| key["kid"].as_str().unwrap().to_owned()).collect()
}

/// Waits until all nodes return the same documents, and returns them.
fn wait_same_documents<'n>(nodes: impl Iterator<Item = &'n Node>) -> Vec<String> {
    let nodes: Vec<&Node> = nodes.collect();
    wait_until("all nodes show the same documents", || {
        let mut shown = nodes.iter().map(|node| documents(node)).collect::<Result<Vec<_>, _>>()?;
        ensure(shown.windows(2).all(|pair| pair[0] == pair[1]), format!("{shown:?}"))?;
        Ok(shown.swap_remove(0))
    })
}

#[test]
fn every_node_publishes_the_same_keys_and_issues_tokens_even_after_downtime_or_a_late_join() {
    let mut cluster = cluster(3, 1, "");
    let secret = create_tenant(&cluster.nodes[cluster.followers()[0]]);
    let first = wait_same_documents(cluster.nodes.iter());
    let signed = jwt_part(&token(&cluster.nodes[0], &secret), 0)["kid"].as_str().unwrap().to_owned();
    let known = key_ids(&cluster.nodes[0]);
    assert_eq!((known.len(), &known[0]), (2, &signed));

    // One node is stopped while the next key takes over.
    let away = cluster.followers()[1];
    cluster.nodes[away].terminate();
    konsulctl::run_ok(
        &cluster.nodes[cluster.leader_among(&cluster.running().collect::<Vec<_>>())],
        "tenant rotate acme",
    );
    let second = wait_same_documents(cluster.running());
    assert_ne!(first, second);
    cluster.nodes[away].start();
    cluster.wait_healthy();
    assert_eq!(wait_same_documents(cluster.nodes.iter()), second);
    for node in &cluster.nodes {
        let now = jwt_part(&token(node, &secret), 0)["kid"].as_str().unwrap().to_owned();
        assert_eq!(now, known[1], "{}: signs with a key that verifiers knew before", node.name);
    }
    let refused = konsulctl::run_failing(&cluster.nodes[0], "tenant rotate acme");
    assert!(refused.contains("may not know the next key yet; rotate in 60 min"), "{refused}");

    // Another node loses its state, and rebuilds it from its snapshot.
    let lost = &cluster.nodes[cluster.followers()[0]];
    konsulctl::run_ok(lost, "cluster snapshot");
    lost.terminate();
    std::fs::remove_dir_all(&lost.state_dir).unwrap();
    lost.start();
    cluster.wait_healthy();
    assert_eq!(documents(lost).unwrap(), second);

    // A learner has the sealing key as well, so it can sign.
    let join = konsulctl::run_ok(&cluster.nodes[0], "cluster generate-token --role learner");
    let learner = cluster.spare.remove(0);
    learner.start();
    learner.wait_joinable();
    konsulctl::run_ok(&learner, &format!("cluster join {join}"));
    cluster.nodes.push(learner);
    assert_eq!(wait_same_documents(cluster.nodes.iter()), second);
    let learner = &cluster.nodes[3];
    let claims = jwt_part(&token(learner, &secret), 1);
    assert_eq!((&claims["iss"], &claims["sub"], &claims["aud"]), (&ISSUER.into(), &"web".into(), &"orders".into()));
    konsulctl::run_ok(learner, "tenant create other --issuer https://id.example.net/t/other");
    konsulctl::run_ok(learner, "tenant rotate acme --compromised");
    let third = wait_same_documents(cluster.nodes.iter());
    assert!(known.iter().all(|old| !third[0].contains(old.as_str())), "no old key is trusted");

    // After the sealing key was replaced, tokens can still be signed.
    konsulctl::run_ok(&cluster.nodes[0], "ca rotate");
    wait_until("the new CA is the only one", || {
        let status: Value = serde_json::from_str(&konsulctl::run_ok(&cluster.nodes[0], "ca status --json")).unwrap();
        ensure(status["rotating"] == false, status.to_string())
    });
    cluster.nodes.iter().for_each(|node| drop(token(node, &secret)));
    assert_eq!(wait_same_documents(cluster.nodes.iter()), third);
    cluster.assert_digests_equal();
}

#[test]
fn a_leader_cut_off_from_the_majority_signs_no_token_after_its_lease_expires() {
    let cluster = cluster(3, 0, "hold = \"1s\"");
    let secret = create_tenant(&cluster.nodes[0]);
    let leader = &cluster.nodes[cluster.leader()];
    let others: Vec<&Node> = cluster.followers().iter().map(|at| &cluster.nodes[*at]).collect();
    drop(token(leader, &secret));
    others.iter().for_each(|node| node.pause());
    wait_until("the leader notices", || {
        let status = leader.status()?;
        ensure(!status.has_quorum, format!("{status:?}"))
    });
    let reply = request_token(leader, &secret, CREDENTIALS);
    assert_eq!((reply.status, &reply.json::<Value>()["error"]), (503, &"temporarily_unavailable".into()), "{reply}");
    // Verifiers can still fetch the keys.
    assert!(documents(leader).is_ok());
    others.iter().for_each(|node| node.resume());
    cluster.wait_healthy();
    drop(token(leader, &secret));
}

#[test]
fn token_errors_have_oauth_codes_and_secret_guessing_is_throttled() {
    let cluster = cluster(1, 0, "");
    let node = &cluster.nodes[0];
    let secret = create_tenant(node);
    let error = |reply: &Reply| reply.json::<Value>()["error"].as_str().unwrap().to_owned();
    for (form, status, code) in [
        ("grant_type=password", 400, "unsupported_grant_type"),
        ("", 400, "invalid_request"),
        ("grant_type=client_credentials&scope=write", 400, "invalid_scope"),
        ("grant_type=client_credentials&audience=billing", 400, "invalid_target"),
        ("grant_type=client_credentials&client_secret=x", 400, "invalid_request"),
        ("grant_type=client_credentials&client_id=other", 400, "invalid_request"),
    ] {
        let reply = request_token(node, &secret, form);
        assert_eq!((reply.status, error(&reply).as_str()), (status, code), "{form}: {reply}");
    }
    let both = request_token(node, &secret, "grant_type=client_credentials&resource=orders&resource=stock&scope=read");
    let claims = jwt_part(both.json::<Value>()["access_token"].as_str().unwrap(), 1);
    assert_eq!((&claims["aud"], &claims["scp"]), (&json!(["orders", "stock"]), &json!(["read"])));

    // The credentials are in the form, as openid-client sends them.
    let form = format!("{CREDENTIALS}&client_id=web&client_secret={secret}%0D%0A");
    let kind = "Content-Type: application/x-www-form-urlencoded\r\n";
    let post = |path: &str, headers: &str, form: &str| {
        node.client().request_with("POST", path, headers, form.as_bytes()).unwrap()
    };
    assert_eq!(post("/t/acme/token", kind, &form).status, 200);
    let in_address = post(&format!("/t/acme/token?client_id=web&client_secret={secret}"), kind, CREDENTIALS);
    assert_eq!((in_address.status, error(&in_address).as_str()), (400, "invalid_request"), "{in_address}");
    let elsewhere = post("/t/other/token", kind, &form);
    assert_eq!((elsewhere.status, error(&elsewhere).as_str()), (404, "invalid_request"), "{elsewhere}");

    // The host name of a tenant serves only the tenant's routes, at the root.
    konsulctl::run_ok(node, "tenant create shop --issuer https://login.shop.example");
    let host = "Host: login.shop.example\r\n";
    let at = |path: &str| node.client().request_with("GET", path, host, b"").unwrap();
    assert_eq!(at("/.well-known/openid-configuration").json::<Value>()["issuer"], "https://login.shop.example");
    assert_eq!((at("/jwks.json").status, at("/v1/kv/a").status, at("/t/acme/jwks.json").status), (200, 404, 404));

    let guesses: Vec<u16> = (0..11).map(|_| request_token(node, "guess", CREDENTIALS).status).collect();
    assert_eq!((guesses[0], guesses[9], guesses[10]), (401, 401, 429), "{guesses:?}");
    let begun = Instant::now();
    let reply = request_token(node, "guess", CREDENTIALS);
    assert_eq!((reply.status, reply.header("Retry-After")), (429, Some("6")), "{reply}");
    assert!(begun.elapsed() >= Duration::from_secs(1), "the answer comes late");
    let reply = request_token(node, &secret, CREDENTIALS);
    assert_eq!((reply.status, reply.header("Pragma")), (200, Some("no-cache")), "the right secret works: {reply}");
    wait_until("the audit has it", || {
        let audit = konsulctl::run_ok(node, "audit --json");
        ensure(audit.contains("identity.refused") && audit.contains("acme/web"), audit)
    });
    assert!(node.metric("konsul_issuer_requests_total", "result=\"invalid_client\"").unwrap() >= 10.0);
}

#[test]
fn a_signed_token_logs_in_until_its_key_is_compromised_or_its_client_is_disabled() {
    let cluster = cluster(1, 0, "");
    let node = &cluster.nodes[0];
    let secret = create_tenant(node);
    let root = konsulctl::enable_acl(node, "");
    let call = |line: &str, body: &Value| {
        let (method, path) = line.split_once(' ').unwrap();
        let header = format!("X-Consul-Token: {root}\r\n");
        node.client().request_with(method, path, &header, body.to_string().as_bytes()).unwrap()
    };
    let method = json!({ "Name": "acme", "Type": "jwt", "MaxTokenTTL": "1h", "Config": {
        "OIDCDiscoveryURL": ISSUER, "BoundAudiences": ["orders"], "ClaimMappings": { "sub": "client" } } });
    let made = call("PUT /v1/acl/auth-method", &method);
    assert_eq!(made.status, 200, "the address leads nowhere, and is not asked: {made}");
    let rule = json!({ "AuthMethod": "acme", "BindType": "service", "BindName": "${value.client}" });
    assert_eq!(call("PUT /v1/acl/binding-rule", &rule).status, 200);
    // This method fetches the same keys from another address, and caches them.
    let config = json!({ "JWKSURL": format!("http://{}/t/acme/jwks.json", node.http), "BoundAudiences": ["orders"] });
    assert_eq!(
        call("PUT /v1/acl/auth-method", &json!({ "Name": "near", "Type": "jwt", "Config": config })).status,
        200
    );
    let rule = json!({ "AuthMethod": "near", "BindType": "service", "BindName": "web" });
    assert_eq!(call("PUT /v1/acl/binding-rule", &rule).status, 200);
    let stolen = json!({ "AuthMethod": "near", "BearerToken": token(node, &secret) });
    assert_eq!(call("POST /v1/acl/login", &stolen).status, 200);
    konsulctl::run_ok(node, "tenant rotate acme --compromised");
    assert_eq!(call("POST /v1/acl/login", &stolen).status, 403);

    let archive = cluster.dir.join("a.kbs");
    konsulctl::run_ok(node, &format!("snapshot save {}", archive.display()));
    assert_eq!(call("DELETE /v1/acl/auth-method/near", &Value::Null).status, 200);
    let summary = konsulctl::run_ok(node, &format!("snapshot restore {} --dry-run", archive.display()));
    assert!(summary.contains("missing auth methods (1) and binding rules (1)"), "{summary}");

    let signed = token(node, &secret);
    let login = json!({ "AuthMethod": "acme", "BearerToken": signed });
    let entered = node.client().request("POST", "/v1/acl/login", login.to_string().as_bytes()).unwrap();
    assert_eq!(entered.status, 200, "{entered}");
    assert_eq!(entered.json::<Token>().service_identities[0].service_name, "web");
    assert_eq!(call("PUT /v1/identity/client/acme/web", &json!({ "enabled": false })).status, 200);
    assert_eq!(request_token(node, &secret, CREDENTIALS).status, 401);
    let refused = node.client().request("POST", "/v1/acl/login", login.to_string().as_bytes()).unwrap();
    assert_eq!(refused.status, 403);
    assert!(refused.text().contains("is disabled"), "{refused}");
    // The request needs the permission to change access control.
    let stranger = node.client().request("POST", "/v1/identity/tenant/evil", b"{}").unwrap();
    assert_eq!(stranger.status, 403, "{stranger}");
}

/// Starts the node with a clock that is this far ahead.
fn start_with_clock_ahead(node: &Node, by: &str) {
    let (program, daemon) = (node.data_dir.with_file_name("konsuld-ahead"), env!("CARGO_BIN_EXE_konsuld"));
    let library = "$(ls /usr/lib/*/faketime/libfaketimeMT.so.1)";
    let script =
        format!("#!/bin/sh\nLD_PRELOAD={library} FAKETIME=+{by} FAKETIME_DONT_FAKE_MONOTONIC=1 exec {daemon} \"$@\"\n");
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    node.terminate();
    node.install(&program);
    node.start();
}

#[test]
fn the_next_key_signs_after_a_month_and_the_old_one_is_removed_a_day_later() {
    let cluster = cluster(1, 0, "");
    let node = &cluster.nodes[0];
    let secret = create_tenant(node);
    let first = key_ids(node);
    start_with_clock_ahead(node, "29d");
    cluster.wait_healthy();
    assert_eq!(key_ids(node), first);
    start_with_clock_ahead(node, "31d");
    cluster.wait_healthy();
    let second = wait_until("the keys are rotated", || {
        let now = key_ids(node);
        ensure(now.len() == 3, format!("{now:?}"))?;
        Ok(now)
    });
    assert_eq!(second[..2], first);
    assert_eq!(jwt_part(&token(node, &secret), 0)["kid"], *second[1]);
    start_with_clock_ahead(node, "33d");
    cluster.wait_healthy();
    wait_until("the old key is forgotten", || {
        let now = key_ids(node);
        ensure(now == second[1..], format!("{now:?}"))
    });
}

#[test]
fn a_deleted_tenant_returns_only_if_a_restore_names_it() {
    let cluster = cluster(1, 0, "");
    let node = &cluster.nodes[0];
    let secret = create_tenant(node);
    let before = documents(node).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("archive");
    std::fs::write(&file, node.client().get("/v1/cluster/archive").unwrap().body).unwrap();
    let restore = format!("snapshot restore {} --yes", file.display());
    konsulctl::run_ok(node, "tenant delete acme");

    let summary = konsulctl::run_ok(node, &format!("{restore} --no-backup"));
    assert!(summary.contains("--only tenant:acme"), "{summary}");
    konsulctl::run_ok(node, &format!("{restore} --only tenant:acme --dry-run"));
    let refused = konsulctl::run(node, &format!("{restore} --only tenant:acme --only tenant:other"));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("the archive has no tenant:other"), "{refused:?}");
    assert!(konsulctl::run_failing(node, "tenant show acme").contains("does not exist"));

    konsulctl::run_ok(node, "kv put later 1");
    konsulctl::run_ok(node, &format!("{restore} --only tenant:acme"));
    assert_eq!(documents(node).unwrap(), before, "nothing changes for verifiers");
    assert!(key_ids(node).contains(&jwt_part(&token(node, &secret), 0)["kid"].as_str().unwrap().to_owned()));
    assert_eq!(konsulctl::run_ok(node, "kv get later"), "1");
    assert!(konsulctl::run_ok(node, &format!("{restore} --only tenant:acme")).contains("Nothing was changed"));
}

/// Searches bytes for a factor of a published key's modulus, with which anyone could sign. First checks that the search finds a known
/// factor.
const FACTOR_SEARCH_SCRIPT: &str = "
import base64, json, sys
found, size = sys.stdin.buffer.read(), 128
windows = [int.from_bytes(found[at:at + size], 'big') for at in range(len(found) - size)]
def factors(n): return [w for w in windows if w.bit_length() > 1000 and n % w == 0]
known = max(windows)
assert factors(known * 65537), 'the search finds what is there'
for key in json.loads(sys.argv[1])['keys']:
    n = key['n']
    number = int.from_bytes(base64.urlsafe_b64decode(n + '=' * (-len(n) % 4)), 'big')
    assert number.bit_length() == 2048 and not factors(number), 'a private key is in clear'
";

/// Restores the archive into a new cluster of one node, which may have the old sealing keys.
fn restored(parent: &Cluster, number: usize, sealing_keys: Option<&str>, archive: &[u8]) -> Node {
    let node = parent.extra_node(number, "[cluster]\nform = \"init\"\n");
    if let Some(keys) = sealing_keys {
        std::fs::create_dir_all(node.data_dir.join("secrets")).unwrap();
        std::fs::write(node.data_dir.join("secrets/sealing.key"), keys).unwrap();
    }
    node.start();
    node.wait_joinable();
    konsulctl::form(&node);
    let restored = node.client().request("PUT", "/v1/cluster/archive?allow-cluster-change", archive).unwrap();
    assert_eq!((restored.status, &restored.json::<Value>()["tenants"]), (200, &1.into()), "{restored}");
    node
}

#[test]
fn after_all_hosts_are_lost_an_archive_brings_the_issuer_back_and_holds_no_secret() {
    let cluster = cluster(1, 0, "");
    let node = &cluster.nodes[0];
    let secret = create_tenant(node);
    let (before, old) = (documents(node).unwrap(), token(node, &secret));
    let keys_shown = node.get("/t/acme/jwks.json").unwrap().text();
    let archive = node.client().get("/v1/cluster/archive").unwrap().body;
    let keys = std::fs::read_to_string(node.data_dir.join("secrets/sealing.key")).unwrap();
    node.terminate();

    // Neither the stored files nor the log contain the secret. Other tests cover encrypted secrets.
    let stored = files(&node.data_dir).into_iter().map(|(_, bytes)| bytes);
    let unpacked =
        zstd::decode_all(&archive[archive.windows(4).position(|at| at == [0x28, 0xb5, 0x2f, 0xfd]).unwrap()..]);
    let records = unpacked.unwrap();
    let texts: Vec<Vec<u8>> = stored.chain([records.clone(), node.log_text().into_bytes()]).collect();
    assert!(
        texts.iter().filter(|bytes| contains_bytes(bytes, ISSUER.as_bytes())).count() >= 2,
        "the search finds what is there"
    );
    assert!(!texts.iter().any(|bytes| contains_bytes(bytes, secret.as_bytes())), "the secret of a client is in clear");
    let mut search =
        Command::new("python3").args(["-c", FACTOR_SEARCH_SCRIPT, &keys_shown]).stdin(Stdio::piped()).spawn().unwrap();
    search.stdin.take().unwrap().write_all(&records).unwrap();
    assert!(search.wait().unwrap().success(), "a private key is in the archive");

    let same = restored(&cluster, 4, Some(&keys), &archive);
    assert_eq!(documents(&same).unwrap(), before, "with the old sealing key nothing changes for verifiers");
    assert_eq!(jwt_part(&token(&same, &secret), 0), jwt_part(&old, 0));
    same.kill9();

    let other = restored(&cluster, 5, None, &archive);
    let (known, new) = (key_ids(&other), jwt_part(&token(&other, &secret), 0));
    assert!(known.contains(&jwt_part(&old, 0)["kid"].as_str().unwrap().to_owned()), "old tokens are still accepted");
    assert!(new["kid"] != jwt_part(&old, 0)["kid"] && known.contains(&new["kid"].as_str().unwrap().to_owned()));
    other.kill9();

    // A cluster that does not support tenants, such as static peers before their first join token, still restores the keys and values.
    let with_files = Cluster::start_static(2);
    let plain = cluster.extra_node(6, "[tls]\nmode = \"off\"\n");
    plain.start();
    for node in [&plain, &with_files.nodes[0]] {
        let restored = wait_until("it takes the archive", || {
            let reply = node.client().request("PUT", "/v1/cluster/archive?allow-cluster-change", &archive);
            let reply = reply.map_err(|error| error.to_string())?;
            ensure(reply.status == 200, reply.to_string())?;
            Ok(reply.json::<Value>())
        });
        assert_eq!(restored["tenants"], 0, "{restored}");
        assert!(restored["left_behind"].to_string().contains("the tenants, because"), "{restored}");
    }
    plain.kill9();
}
