//! Backups, the log and the replicated state do not contain secrets in clear text.

use crate::support::files::{contains_bytes, files};
use crate::support::konsulctl;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, wait_until};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

struct KillOnDrop<'n>(&'n Node);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        self.0.kill9();
    }
}

fn pem_body(path: &Path) -> Vec<u8> {
    let text = fs::read_to_string(path).unwrap();
    let body: String = text.lines().filter(|line| !line.starts_with("-----")).collect();
    STANDARD.decode(body).unwrap()
}

#[test]
fn a_backup_holds_no_secret_and_the_replicated_state_no_plaintext_secret() {
    // This cluster only provides a directory: the node below forms its own cluster.
    let place = Cluster::start(1);
    let node = place.extra_node(4, "[cluster]\nform = \"init\"\n");
    node.start();
    let _ended = KillOnDrop(&node);
    wait_until("a cluster is founded", || {
        let reply = node.client().request("POST", "/v1/cluster/init", b"").map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())
    });
    let made = node.client().request("POST", "/v1/cluster/join-token", b"{}").unwrap();
    let made: serde_json::Value = made.json();
    let token = made["token"].as_str().unwrap();
    let secret = token.split('.').nth(2).unwrap();
    assert!(node.client().put("a", "", b"the value of a key").unwrap().is_true());

    // Clients that manage tokens can read the secret of an access token again.
    let rule = |line: &str, token: &str, body: &str| {
        let (method, path) = line.split_once(' ').unwrap();
        let header = if token.is_empty() { String::new() } else { format!("X-Consul-Token: {token}\r\n") };
        let reply = node.client().request_with(method, path, &header, body.as_bytes()).unwrap();
        assert_eq!(reply.status, 200, "{line}: {reply}");
        reply.json::<serde_json::Value>()
    };
    let root = konsulctl::enable_acl(&node, "--watch");
    let access = rule("PUT /v1/acl/token", &root, r#"{"Description":"t"}"#);
    let shown = rule(&format!("GET /v1/acl/token/{}", access["AccessorID"].as_str().unwrap()), &root, "");
    let access = access["SecretID"].as_str().unwrap();
    assert_eq!(shown["SecretID"], access);
    rule(&format!("GET /v1/acl/token/self?token={access}"), "", "");

    let sealing = fs::read_to_string(node.data_dir.join("secrets/sealing.key")).unwrap();
    let sealing = sealing.lines().find_map(|line| line.strip_prefix("konsul-sealing-key-v1 ")).unwrap().trim();
    let raw: Vec<u8> =
        (0..sealing.len()).step_by(2).map(|at| u8::from_str_radix(&sealing[at..at + 2], 16).unwrap()).collect();
    assert_eq!(raw.len(), 32);
    let key = pem_body(&node.data_dir.join("tls/node.key"));
    let secrets = [
        ("sealing key", &raw[..]),
        ("sealing key in hex", sealing.as_bytes()),
        ("node key", &key),
        ("token", secret.as_bytes()),
        ("first access token", root.as_bytes()),
        ("access token", access.as_bytes()),
    ];

    // Every user of the host can see the arguments of all processes, including those of these tests.
    let processes =
        fs::read_dir("/proc").unwrap().filter_map(|entry| fs::read(entry.ok()?.path().join("cmdline")).ok());
    let processes: Vec<Vec<u8>> = processes.collect();
    assert!(processes.iter().any(|line| contains_bytes(line, b"konsuld")), "the search finds what is there");
    for (what, secret) in secrets {
        assert!(
            !processes.iter().any(|line| contains_bytes(line, secret)),
            "the arguments of a process hold the {what}"
        );
    }

    let archive = node.client().get(&format!("/v1/snapshot?token={root}")).unwrap();
    assert_eq!(archive.status, 200);
    let mut backup = Vec::new();
    GzDecoder::new(&archive.body[..]).read_to_end(&mut backup).unwrap();
    assert!(contains_bytes(&backup, b"the value of a key"), "the search finds what is there");
    for (what, secret) in secrets {
        assert!(!contains_bytes(&backup, secret), "the backup holds the {what}");
    }
    // The backup does not even contain the public or encrypted parts of the CA.
    assert!(!contains_bytes(&backup, &pem_body(&node.data_dir.join("tls/ca.pem"))), "the backup holds the CA");

    // The log and the state contain the CA, but its key is encrypted with one that is stored elsewhere.
    node.terminate();
    let ca = pem_body(&node.data_dir.join("tls/ca.pem"));
    let replicated: Vec<_> =
        ["raft", "snap"].into_iter().map(|dir| node.data_dir.join(dir)).filter(|dir| dir.exists()).collect();
    let replicated: Vec<_> = replicated.iter().chain([&node.state_dir]).flat_map(|dir| files(dir)).collect();
    assert!(replicated.iter().any(|(_, bytes)| contains_bytes(bytes, &ca)), "the search finds what is there");
    let logged = node.log_text();
    assert!(logged.contains("acl.change"), "the search finds what is there");
    for (path, bytes) in replicated.into_iter().chain([(PathBuf::from("the log"), logged.into_bytes())]) {
        for (what, secret) in secrets {
            assert!(!contains_bytes(&bytes, secret), "{} holds the {what}", path.display());
        }
    }
}
