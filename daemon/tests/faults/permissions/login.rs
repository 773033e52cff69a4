//! Logins with signed tokens of an issuer, which is a real web server.

use super::{AclCluster, expect_ok, send_as};
use crate::support::{Cluster, Reply};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use konsul_api::acl::{AuthMethod, BindingRule, Token};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

/// Signs tokens, and publishes all keys that it has had so far.
struct Issuer {
    address: SocketAddr,
    keys: Arc<Mutex<Vec<EcdsaKeyPair>>>,
    request_count: Arc<AtomicUsize>,
}

fn key() -> EcdsaKeyPair {
    let (random, kind) = (SystemRandom::new(), &ECDSA_P256_SHA256_FIXED_SIGNING);
    let document = EcdsaKeyPair::generate_pkcs8(kind, &random).unwrap();
    EcdsaKeyPair::from_pkcs8(kind, document.as_ref(), &random).unwrap()
}

fn text(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn jwk(number: usize, key: &EcdsaKeyPair) -> Value {
    let (x, y) = key.public_key().as_ref()[1..].split_at(32);
    json!({ "kty": "EC", "crv": "P-256", "use": "sig", "kid": format!("k{number}"), "x": text(x), "y": text(y) })
}

impl Issuer {
    fn start() -> Issuer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (keys, requested) = (Arc::new(Mutex::new(vec![key()])), Arc::new(AtomicUsize::new(0)));
        let issuer = Issuer { address, keys: Arc::clone(&keys), request_count: Arc::clone(&requested) };
        // The thread ends with the process of the tests.
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut line = String::new();
                let mut reader = BufReader::new(stream.try_clone().unwrap());
                reader.read_line(&mut line).unwrap();
                let mut rest = String::new();
                while reader.read_line(&mut rest).is_ok_and(|bytes| bytes > 2) {}
                requested.fetch_add(1, Ordering::Relaxed);
                let body = if line.contains("openid-configuration") {
                    json!({ "issuer": format!("http://{address}"), "jwks_uri": format!("http://{address}/keys") })
                } else {
                    let keys = keys.lock().unwrap();
                    json!({ "keys": keys.iter().enumerate().map(|(n, key)| jwk(n, key)).collect::<Vec<_>>() })
                };
                let body = body.to_string();
                write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
            }
        });
        issuer
    }

    /// Signs the claims with the newest key.
    fn sign(&self, claims: &Value) -> String {
        let keys = self.keys.lock().unwrap();
        let header = json!({ "alg": "ES256", "kid": format!("k{}", keys.len() - 1) });
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let mut all = json!({ "iss": format!("http://{}", self.address), "aud": "konsul", "exp": now + 300 });
        all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
        let message = format!("{}.{}", text(header.to_string().as_bytes()), text(all.to_string().as_bytes()));
        let signature = keys.last().unwrap().sign(&SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", text(signature.as_ref()))
    }
}

impl AclCluster {
    fn login(&self, on: usize, token: &str) -> Reply {
        let body = json!({ "AuthMethod": "nomad", "BearerToken": token, "Meta": { "job": "web" } }).to_string();
        send_as(&self.cluster.nodes[on], "", "POST /v1/acl/login", &body)
    }
}

#[test]
fn applications_log_in_with_the_signed_tokens_of_an_issuer() {
    let guarded = AclCluster::of(Cluster::start(3));
    let issuer = Issuer::start();
    let url = format!("http://{}", issuer.address);
    let config = |url: &str| {
        let claims = json!({ "job": "job", "space": "space" });
        json!({ "OIDCDiscoveryURL": url, "BoundAudiences": ["konsul"], "ClaimMappings": claims })
    };
    let method = |config: Value| json!({ "Name": "nomad", "Type": "jwt", "MaxTokenTTL": "1h", "Config": config });
    // An issuer that does not answer is detected at once.
    let nobody = format!("http://{}", crate::support::own_address());
    let wrong = send_as(guarded.node(), &guarded.root, "PUT /v1/acl/auth-method", &method(config(&nobody)).to_string());
    assert!(wrong.status == 500 && wrong.text().contains("error checking OIDCDiscoveryURL"), "{wrong}");
    let made: AuthMethod =
        serde_json::from_value(guarded.root_request("PUT /v1/acl/auth-method", &method(config(&url)))).unwrap();
    assert_eq!((made.max_token_ttl.as_str(), &made.config), ("1h0m0s", &config(&url)));

    let role = json!({ "Name": "space-app", "Policies": [{ "Name": "app" }] });
    guarded.root_request(
        "PUT /v1/acl/policy",
        &json!({ "Name": "app", "Rules": "key_prefix \"app/\" { policy = \"write\" }" }),
    );
    guarded.root_request("PUT /v1/acl/role", &role);
    let bind = |selector: &str, kind: &str, name: &str| {
        let rule = json!({ "AuthMethod": "nomad", "Selector": selector, "BindType": kind, "BindName": name });
        serde_json::from_value::<BindingRule>(guarded.root_request("PUT /v1/acl/binding-rule", &rule)).unwrap()
    };
    bind("\"space\" in value", "role", "space-${value.space}");
    bind("\"job\" in value", "service", "${value.job}");

    let refused = guarded.login(0, &issuer.sign(&json!({ "aud": "other" })));
    assert!(refused.status == 403 && refused.text().contains("Permission denied"), "{refused}");
    let nothing = guarded.login(0, &issuer.sign(&json!({})));
    assert!(nothing.status == 403 && nothing.text().contains("no binding rule"), "{nothing}");

    let login: Token =
        serde_json::from_value(expect_ok(&guarded.login(1, &issuer.sign(&json!({ "job": "web", "space": "app" })))))
            .unwrap();
    assert_eq!((login.auth_method.as_str(), login.roles[0].name.as_str()), ("nomad", "space-app"));
    assert_eq!(login.service_identities[0].service_name, "web");
    assert!(login.description.contains("\"job\":\"web\"") && login.expiration_time.is_some());
    for node in &guarded.cluster.nodes {
        expect_ok(&send_as(node, &login.secret_id, "PUT /v1/kv/app/a", "1"));
        assert_eq!(send_as(node, &login.secret_id, "PUT /v1/kv/other", "1").status, 403);
    }
    // After a new key appeared, the nodes ask the issuer once, and not for each login.
    let before = issuer.request_count.load(Ordering::Relaxed);
    for _ in 0..5 {
        expect_ok(&guarded.login(1, &issuer.sign(&json!({ "job": "web" }))));
    }
    assert_eq!(issuer.request_count.load(Ordering::Relaxed), before);

    // A client that logs out loses its token. Deleting the method deletes the tokens of all other logins.
    assert_eq!(send_as(guarded.node(), &guarded.root, "POST /v1/acl/logout", "").status, 403);
    expect_ok(&send_as(guarded.node(), &login.secret_id, "POST /v1/acl/logout", ""));
    let gone = send_as(&guarded.cluster.nodes[2], &login.secret_id, "GET /v1/kv/app/a", "");
    assert_eq!((gone.status, gone.text().as_str()), (403, "ACL not found"));
    let other: Token =
        serde_json::from_value(expect_ok(&guarded.login(2, &issuer.sign(&json!({ "job": "db" }))))).unwrap();
    guarded.root_request("DELETE /v1/acl/auth-method/nomad", &Value::Null);
    assert_eq!(send_as(guarded.node(), &other.secret_id, "GET /v1/acl/token/self", "").status, 403);
    assert_eq!(guarded.root_request("GET /v1/acl/binding-rules", &Value::Null), json!([]));
}

#[test]
fn a_login_gets_policies_and_an_imported_login_can_log_out() {
    let guarded = AclCluster::of(Cluster::start(1));
    let status = |line: &str, body: Value| send_as(guarded.node(), &guarded.root, line, &body.to_string()).status;
    let issuer = Issuer::start();
    let config = json!({ "JWKSURL": format!("http://{}/keys", issuer.address), "BoundAudiences": ["konsul"],
        "ClaimMappings": { "job": "job" } });
    guarded.root_request("PUT /v1/acl/auth-method", &json!({ "Name": "nomad", "Type": "jwt", "Config": config }));
    for (name, expected) in [("builtin/global-read-only", 200), ("jobs/web", 200), ("/a", 500), ("a/b/c", 500)] {
        assert_eq!(status("PUT /v1/acl/policy", json!({ "Name": name })), expected, "{name}");
    }
    assert_eq!(status("PUT /v1/acl/role", json!({ "Name": "jobs/web" })), 500);
    let id = "00000000-0000-0000-0000-000000000002";
    assert_eq!(status(&format!("DELETE /v1/acl/policy/{id}"), Value::Null), 500);
    assert_eq!(guarded.root_request("GET /v1/acl/policy/name/builtin/global-read-only", &Value::Null)["ID"], id);

    let rule = |kind, name| json!({ "AuthMethod": "nomad", "BindType": kind, "BindName": name });
    let login = |job| guarded.login(0, &issuer.sign(&json!({ "job": job })));
    assert_eq!(status("PUT /v1/acl/binding-rule", rule("role", "policy:web")), 500);
    let stored = guarded.root_request("PUT /v1/acl/binding-rule", &rule("policy", "${value.job}"));
    assert_eq!([&stored["BindType"], &stored["BindName"]], ["policy", "${value.job}"]);
    assert_eq!([login("web").status, login("jobs/web").status], [403, 500]);
    guarded.root_request("PUT /v1/acl/binding-rule", &rule("policy", "jobs/${value.job}"));
    assert_eq!(expect_ok(&login("web"))["Policies"][0]["Name"], "jobs/web");

    for (query, method, expected) in [("?imported", "nomad", 200), ("?imported", "other", 403), ("", "nomad", 403)] {
        let token = guarded.root_request(&format!("PUT /v1/acl/token{query}"), &json!({ "AuthMethod": method }));
        let logout = send_as(guarded.node(), token["SecretID"].as_str().unwrap(), "POST /v1/acl/logout", "");
        assert_eq!(logout.status, expected, "{query} {method}");
    }
}
