//! Saves and restores archives, and compares what a cluster holds before and after.

use super::ctl::konsulctl;
use super::members::wait_audited;
use super::wait::ensure;
use super::{Cluster, Http, Node, wait_until};
use konsul_api::archive::{ArchiveInfo, OfflineRestoreResponse, RestoreResponse, VerifyResponse};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

pub(crate) fn put(node: &Node, key: &str, value: &str) {
    let reply = node.client().put(key, "", value.as_bytes()).unwrap();
    assert!(reply.is_true(), "{}: {reply}", node.name);
}

pub(crate) fn archive(node: &Node, query: &str) -> (ArchiveInfo, Vec<u8>) {
    let reply = node.client().get(&format!("/v1/cluster/archive{query}")).unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    (serde_json::from_str(reply.header("X-Konsul-Archive").unwrap()).unwrap(), reply.body)
}

/// Verifies an archive with the daemon's binary, as `konsulctl snapshot verify` does.
pub(crate) fn verify(dir: &Path, bytes: &[u8]) -> VerifyResponse {
    examine(dir, bytes, "verify", &[])
}

/// Returns the keys below a prefix in an archive, as the daemon's binary reads them.
pub(crate) fn keys(dir: &Path, bytes: &[u8], prefix: &str) -> Vec<serde_json::Value> {
    examine(dir, bytes, "keys", &[prefix])
}

fn examine<T: serde::de::DeserializeOwned>(dir: &Path, bytes: &[u8], verb: &str, args: &[&str]) -> T {
    let path = dir.join("archive.kbs");
    std::fs::write(&path, bytes).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_konsuld")).args(["archive", verb]).arg(&path).args(args).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

pub(crate) fn restore(node: &Node, query: &str, bytes: &[u8]) -> RestoreResponse {
    let reply = node.client().request("PUT", &format!("/v1/cluster/archive{query}"), bytes).unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    reply.json()
}

/// Returns all keys below a prefix with their values, from the node's own state.
pub(crate) fn export(node: &Node, prefix: &str) -> Vec<(String, String, u64)> {
    let reply = node.get(&format!("/v1/kv/{prefix}?recurse&stale")).unwrap();
    assert_eq!(reply.status, 200, "{reply}");
    let entries: Vec<serde_json::Value> = reply.json();
    let text = |entry: &serde_json::Value, name: &str| entry[name].as_str().unwrap_or_default().to_owned();
    entries.iter().map(|e| (text(e, "Key"), text(e, "Value"), e["Flags"].as_u64().unwrap())).collect()
}

/// Registers a service of this node, a service of a host without a node, and a prepared query.
pub(crate) fn register(node: &Node) {
    let outside = r#"{"Node":"outside","Address":"10.9.9.9","Service":{"Service":"db","Port":5432}}"#;
    let query = r#"{"Name":"near-db","Service":{"Service":"db"}}"#;
    let own = r#"{"Name":"web","Port":80}"#;
    for (method, path, body) in [
        ("PUT", "/v1/agent/service/register", own),
        ("PUT", "/v1/catalog/register", outside),
        ("POST", "/v1/query", query),
    ] {
        let reply = node.client().request(method, path, body.as_bytes()).unwrap();
        assert_eq!(reply.status, 200, "{path}: {reply}");
    }
}

/// Checks that the registrations of `register` exist again and are available.
#[track_caller]
pub(crate) fn assert_registered(node: &Node) {
    for path in ["/v1/health/service/web?passing", "/v1/health/service/db?passing", "/v1/query/near-db/execute"] {
        wait_until(&format!("{path} has an instance"), || {
            let reply = node.client().get(path).map_err(|error| error.to_string())?;
            ensure(reply.status == 200 && reply.text().contains("\"Port\":"), reply.text())
        });
    }
}

/// Runs `konsulctl` in the directory of the cluster, and returns its JSON output.
pub(crate) fn ctl<T: serde::de::DeserializeOwned>(cluster: &Cluster, line: &str) -> T {
    let mut command = Command::new(konsulctl());
    command.env("KONSUL_HTTP_ADDR", super::konsulctl::admin_socket(&cluster.nodes[0])).current_dir(&cluster.dir);
    let output = command.args(line.split(' ')).arg("--json").output().unwrap();
    assert!(output.status.success(), "konsulctl {line}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}
