//! The archives and archived logs that each release wrote. Every log contains a restore.
//!
//! `released_backups.tar.zst` has a directory for the commit of each release. To add one, run its konsuld as a cluster of one, and its konsulctl:
//!
//! ```text
//! kv put app/color archived; kv put app/size xl; snapshot save COMMIT/saved.kbs
//! snapshot save --to COMMIT/backups; snapshot follow --to COMMIT/backups --once
//! kv put app/color replaced; kv put app/added lost; snapshot restore COMMIT/saved.kbs --yes
//! kv put app/after restore; snapshot follow --to COMMIT/backups --once
//! ```
//!
//! Then: `tar --sort=name --owner=0 --group=0 --mtime=@0 -c * | zstd -19`.

use crate::support::{Cluster, Node, konsulctl};
use konsul_api::kv::KvEntry;
use std::fs;
use std::path::Path;

const BACKUPS: &[u8] = include_bytes!("released_backups.tar.zst");
/// The first release, which archived no log.
const WITHOUT_LOG: &str = "30adbb9";

/// Restores a file or a backup destination, and returns all keys with their values.
fn restore(node: &Node, source: &Path) -> Vec<String> {
    konsulctl::run_ok(node, &format!("snapshot restore {} --allow-cluster-change --yes", source.display()));
    let entries: Vec<KvEntry> = node.get("/v1/kv/?recurse").unwrap().json();
    entries.iter().map(|entry| format!("{}={}", entry.key, String::from_utf8_lossy(&entry.value))).collect()
}

#[test]
fn the_archives_and_archived_logs_of_all_releases_are_restored() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let directory = cluster.dir.join("releases");
    tar::Archive::new(zstd::Decoder::new(BACKUPS).unwrap()).unpack(&directory).unwrap();
    let releases: Vec<_> = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    let previous = include_str!("../previous").lines().find(|line| !line.starts_with('#')).unwrap();
    assert!(releases.iter().any(|release| release.ends_with(&previous[..8])), "add the backups of {previous}");
    for release in releases {
        assert_eq!(restore(node, &release.join("saved.kbs")), ["app/color=archived", "app/size=xl"], "{release:?}");
        if !release.ends_with(WITHOUT_LOG) {
            let replayed = restore(node, &release.join("backups"));
            assert_eq!(replayed, ["app/after=restore", "app/color=archived", "app/size=xl"], "{release:?}");
        }
    }
}
