//! The data directory of a node that the first release wrote (commit 30adbb9): its log is in LMDB, and it knows neither sessions nor services.
//!
//! To make `first_release.tar.zst`, a konsuld of that commit ran with the directories `data` and `state`, `cluster.form = "init"` and
//! `cluster.certificate_life = "10s"`, so that the certificate has always expired. It received the writes that the test reads back, with a
//! snapshot before the last ones, and was stopped with SIGTERM. Then:
//! `tar --sort=name --owner=0 --group=0 --mtime=@0 -c data state | zstd -19`.

use crate::support::cluster::Formation;
use crate::support::{Cluster, Node, Options};
use konsul_api::audit::AuditRow;
use konsul_api::join_token::JoinTokenInfo;
use konsul_api::kv::KvEntry;
use serde_json::Value;
use std::fs;

const ARCHIVE: &[u8] = include_bytes!("first_release.tar.zst");

/// A key, its value, its flags and the index of its last change.
type Key<'k> = (&'k str, &'k [u8], u64, u64);

const KEYS: [Key<'static>; 4] = [
    ("app/after", b"the snapshot", 0, 11),
    ("app/color", b"blue", 42, 5),
    ("app/size", b"xl", 0, 6),
    ("app/txn", b"1", 0, 13),
];

/// Checks that the node has everything that the first release wrote.
fn check(node: &Node) {
    let keys: Vec<KvEntry> = node.get("/v1/kv/app/?recurse").unwrap().json();
    let keys: Vec<Key<'_>> =
        keys.iter().map(|k| (k.key.as_str(), k.value.as_slice(), k.flags, k.modify_index)).collect();
    assert_eq!(keys, KEYS);
    let tokens: Vec<JoinTokenInfo> = node.get("/v1/cluster/join-token").unwrap().json();
    assert_eq!(tokens.iter().map(|token| token.uses).collect::<Vec<_>>(), [Some(1)]);
    let audit: Vec<AuditRow> = node.get("/v1/cluster/audit").unwrap().json();
    let is_made = |row: &AuditRow| row.event == "token.create" && row.what.contains(&tokens[0].id);
    assert!(audit.iter().any(is_made), "{audit:?}");
    let autopilot: Value = node.get("/v1/operator/autopilot/configuration").unwrap().json();
    assert_eq!(autopilot["MaxTrailingLogs"], 251);
}

/// Prepares a node with this data directory.
fn prepared() -> Cluster {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 1, formation, ..Options::default() });
    let home = cluster.nodes[0].data_dir.parent().unwrap();
    tar::Archive::new(zstd::Decoder::new(ARCHIVE).unwrap()).unpack(home).unwrap();
    fs::rename(home.join("state"), &cluster.nodes[0].state_dir).unwrap();
    cluster
}

#[test]
fn data_of_the_first_release_is_preserved_and_its_log_is_converted() {
    for has_state in [true, false] {
        let cluster = prepared();
        let node = &cluster.nodes[0];
        if !has_state {
            // It is rebuilt from the snapshot and the log.
            fs::remove_dir_all(&node.state_dir).unwrap();
        }
        node.start();
        cluster.wait_healthy();
        check(node);
        assert!(node.data_dir.join("raft/log").exists(), "the log was not converted");
        node.terminate();
        node.start();
        cluster.wait_healthy();
        check(node);
        let made = node.client().request("PUT", "/v1/session/create", br#"{"NodeChecks":[]}"#).unwrap();
        assert_eq!(made.status, 200, "{made}");
    }
}
