//! The API over TLS: accepted certificates and clients. Renewing the certificate fails no request.

use crate::faults::old_tls::tls_1_1_hello;
use crate::support::cluster::Formation;
use crate::support::ctl::konsulctl as program;
use crate::support::konsulctl;
use crate::support::own_address;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, wait_until};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A node that has formed its own cluster, with its HTTPS port.
struct HttpsNode {
    cluster: Cluster,
    https: SocketAddr,
    /// The file with the exported CA.
    ca: PathBuf,
}

fn serve(cluster: &str) -> HttpsNode {
    serve_with(cluster, "")
}

/// Starts a node with these lines in the section `https`.
fn serve_with(cluster: &str, https: &str) -> HttpsNode {
    let address = own_address();
    let lines = format!("form = \"init\"\n{cluster}\n[https]\nlisten = [\"{address}\"]\n{https}\n");
    let cluster = Cluster::prepare(Options { nodes: 1, formation: Formation::Custom(lines), ..Options::default() });
    cluster.nodes[0].start();
    cluster.nodes[0].wait_joinable();
    konsulctl::form_and_join(&cluster.nodes);
    cluster.wait_healthy();
    let ca = cluster.dir.join("exported.pem");
    std::fs::write(&ca, konsulctl::run_ok(&cluster.nodes[0], "ca export")).unwrap();
    HttpsNode { cluster, https: address, ca }
}

/// Starts a node whose HTTPS port is at the address that its certificate and the catalog have.
fn serve_other_hosts() -> HttpsNode {
    let mut served = serve("");
    let node = &served.cluster.nodes[0];
    let address = SocketAddr::new(node.http.ip(), served.https.port());
    let config = std::fs::read_to_string(&node.config).unwrap();
    std::fs::write(&node.config, config.replace(&served.https.to_string(), &address.to_string())).unwrap();
    node.terminate();
    node.start();
    served.cluster.wait_healthy();
    served.https = address;
    served
}

fn run_ctl(server: &str, ca: Option<&Path>, line: &str) -> Output {
    let mut command = Command::new(program());
    command.args(["--server", server]).args(line.split(' ')).stdin(Stdio::null());
    command.env("KONSUL_CACERT", ca.unwrap_or_else(|| Path::new("")));
    command.output().unwrap()
}

#[test]
fn the_exported_ca_verifies_every_host_name_and_old_tls_versions_are_refused() {
    let served = serve("");
    let port = served.https.port();
    for host in ["127.0.0.1", "localhost"] {
        let put = run_ctl(&format!("https://{host}:{port}"), Some(&served.ca), "kv put a b");
        assert!(put.status.success(), "{host}: {}", String::from_utf8_lossy(&put.stderr));
    }
    let stranger = run_ctl(&format!("https://127.0.0.1:{port}"), None, "kv get a");
    let why = String::from_utf8_lossy(&stranger.stderr).into_owned();
    assert!(!stranger.status.success() && why.contains("konsulctl ca export"), "{why}");
    let mut old = TcpStream::connect(served.https).unwrap();
    old.write_all(&tls_1_1_hello()).unwrap();
    let mut response = Vec::new();
    old.read_to_end(&mut response).unwrap();
    assert!(response.first().is_none_or(|kind| *kind == 21), "an alert, or nothing: {response:?}");
    // A client without TLS gets no response.
    let plain = run_ctl(&format!("http://127.0.0.1:{port}"), None, "kv get a");
    assert!(!plain.status.success());
    drop(served.cluster);
}

#[test]
fn a_profile_alone_gives_access_and_its_token_goes_to_no_other_address() {
    let served = serve_other_hosts();
    let node = &served.cluster.nodes[0];
    konsulctl::run_ok(node, "acl enable");
    let profile = konsulctl::run_ok(node, "acl token create --keys billing/ --profile");
    let file = served.cluster.dir.join("konsul/config.toml");
    std::fs::create_dir(file.parent().unwrap()).unwrap();
    std::fs::write(&file, &profile).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let as_person = |line: &str| {
        Command::new(program())
            .env_clear()
            .env("XDG_CONFIG_HOME", &served.cluster.dir)
            .args(line.split(' '))
            .output()
            .unwrap()
    };
    wait_until("the profile works", || {
        let output = as_person("kv put billing/currency EUR");
        ensure(output.status.success(), format!("{output:?} with {profile}"))
    });
    for line in ["kv put other x".to_owned(), format!("--server {} kv get billing/currency", node.http)] {
        let output = as_person(&line);
        assert!(String::from_utf8_lossy(&output.stderr).contains("Permission denied"), "{line}: {output:?}");
    }
    node.kill9();
    let error = String::from_utf8(as_person("kv get billing/currency").stderr).unwrap();
    assert!(error.contains(&format!("update the line `servers` in {}", file.display())), "{error}");
}

#[test]
fn no_token_is_created_for_a_profile_that_could_not_work() {
    let cluster = Cluster::start(1);
    konsulctl::run_ok(&cluster.nodes[0], "acl enable");
    let admin = konsulctl::admin_socket(&cluster.nodes[0]);
    let output = run_ctl(&admin, None, "acl token create --keys billing/ --description ben --profile");
    assert!(output.status.code() == Some(3) && output.stdout.is_empty(), "{output:?}");
    assert!(!konsulctl::run_ok(&cluster.nodes[0], "acl token list").contains("ben"));
}

#[test]
fn the_configuration_for_prometheus_finds_the_servers_and_names_a_closed_port() {
    let served = serve_other_hosts();
    let node = &served.cluster.nodes[0];
    let admin = konsulctl::admin_socket(node);
    for (port, is_closed) in [(served.https.port(), false), (served.https.port() + 1, true)] {
        let output = wait_until("the server is in the catalog", || {
            let output = run_ctl(&admin, None, &format!("prometheus --discover-at {} --port {port}", node.http));
            ensure(output.status.success(), format!("{output:?}")).map(|()| output)
        });
        let config = String::from_utf8_lossy(&output.stdout);
        assert!(config.contains(&format!("http://{}/v1/prometheus/targets", node.http)), "{config}");
        assert_eq!(String::from_utf8_lossy(&output.stderr).contains("nothing answers"), is_closed, "{output:?}");
    }
}

#[test]
fn a_renewed_certificate_fails_no_request() {
    let served = serve("certificate_life = \"10s\"");
    let server = format!("https://{}", served.https);
    let renewals = || served.cluster.nodes[0].metric("konsul_tls_renewals_total", "result=\"ok\"").unwrap_or(0.0);
    let before = renewals();
    let stop = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..2)
        .map(|number| {
            let (server, ca, stop) = (server.clone(), served.ca.clone(), stop.clone());
            std::thread::spawn(move || {
                let mut requested = 0;
                while !stop.load(Ordering::Relaxed) {
                    let put = run_ctl(&server, Some(&ca), &format!("kv put {number} {requested}"));
                    assert!(put.status.success(), "{}", String::from_utf8_lossy(&put.stderr));
                    requested += 1;
                }
                requested
            })
        })
        .collect();
    wait_until("the certificate was renewed", || {
        let renewed = renewals();
        ensure(renewed > before, renewed.to_string())
    });
    stop.store(true, Ordering::Relaxed);
    let requested: u32 = clients.into_iter().map(|client| client.join().unwrap()).sum();
    assert!(requested > 0, "no request");
}

/// Sends a request with Python, which uses another TLS implementation.
fn fetch(url: &str, ca: &Path, form: &str) -> String {
    let script = "import ssl, sys, urllib.error, urllib.request as r\n\
        url, ca, form = sys.argv[1:]\n\
        try: answer = r.urlopen(url, form.encode() or None, context=ssl.create_default_context(cafile=ca))\n\
        except urllib.error.HTTPError as error: answer = error\n\
        print(answer.status, answer.read().decode())";
    let output = Command::new("python3").args(["-c", script, url]).arg(ca).arg(form).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_port_for_signed_tokens_serves_nothing_else() {
    let address = own_address();
    let served = serve_with("", &format!("issuer_listen = [\"{address}\"]"));
    let node = &served.cluster.nodes[0];
    konsulctl::run_ok(node, "tenant create acme --issuer https://id.example.net/t/acme");
    let secret = konsulctl::run_ok(node, "client create web --tenant acme --audience orders");
    let at = |path: &str, form: &str| fetch(&format!("https://{address}{path}"), &served.ca, form);
    assert!(at("/t/acme/jwks.json", "").starts_with("200 {\"keys\""));
    let form = format!("grant_type=client_credentials&client_id=web&client_secret={secret}");
    assert!(at("/t/acme/token", &form).contains("access_token"));
    for path in ["/v1/kv/a", "/v1/status/leader", "/v1/identity/tenants", "/health/live", "/metrics", "/"] {
        assert!(at(path, "").starts_with("404"), "{path}");
    }
    assert!(fetch(&format!("https://{}/v1/status/leader", served.https), &served.ca, "").starts_with("200"));
}

fn rotate(node: &Node) {
    konsulctl::run_ok(node, "ca rotate");
    wait_until("the rotation has ended", || {
        let status = konsulctl::run_ok(node, "ca status --json");
        ensure(serde_json::from_str::<serde_json::Value>(&status).unwrap()["rotating"] == false, status)
    });
}

#[test]
fn a_client_that_trusts_only_a_compromised_ca_cannot_verify_the_server() {
    let served = serve("");
    let node = &served.cluster.nodes[0];
    let url = format!("https://{}/v1/status/leader", served.https);
    konsulctl::run_ok(node, "ca rotate --compromised");
    let new_ca = served.cluster.dir.join("new-ca.pem");
    std::fs::write(&new_ca, konsulctl::run_ok(node, "ca export")).unwrap();
    for _ in 0..2 {
        assert!(fetch(&url, &new_ca, "").starts_with("200 "));
        let refused = run_ctl(&format!("https://{}", served.https), Some(&served.ca), "cluster leader");
        assert!(String::from_utf8_lossy(&refused.stderr).contains("konsulctl ca export"), "{refused:?}");
        rotate(node);
    }
}

#[test]
fn openssl_accepts_the_exported_ca_after_several_rotations() {
    let served = serve("");
    let url = format!("https://{}/v1/status/leader", served.https);
    for _ in 0..3 {
        rotate(&served.cluster.nodes[0]);
        assert!(fetch(&url, &served.ca, "").starts_with("200 "));
    }
    // The first client after a restart gets the node's certificate, and only the cross-certificates.
    served.cluster.nodes[0].terminate();
    served.cluster.nodes[0].start();
    let shown = wait_until("the node accepts a connection", || {
        let args = ["s_client", "-showcerts", "-connect", &served.https.to_string()];
        let output = Command::new("openssl").args(args).stdin(Stdio::null()).output().unwrap();
        let shown = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure(shown.contains("BEGIN CERTIFICATE"), shown.clone()).map(|()| shown)
    });
    assert_eq!(shown.matches("BEGIN CERTIFICATE").count(), 1 + 3);
}
