//! The data directories that a release of each cluster version wrote.
//!
//! `released_data/COMMIT.tar.zst` has, up to version 4, a stopped single node with its own CA in `own`, and always three stopped servers in `n1` to
//! `n3`. `own-kv.json` and `three-kv.json` are their responses to `GET /v1/kv/?recurse`. The certificates of the older single nodes have
//! expired. To add a release, run its konsuld in these two ways, stop it with SIGTERM, and pack the directories without `ballast`:
//! `tar --sparse --sort=name --owner=0 --group=0 --mtime=@0 -c * | zstd -19`.

use crate::support::cluster::Formation;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, konsulctl, wait_until};
use konsul_api::upgrade::UpgradeStatus;
use konsul_state::{VERSION_MAX, VERSION_SERVED_MIN};
use serde_json::Value;
use std::fs;
use std::path::Path;

/// Unpacks a file or a directory of a release below `to`.
fn unpack(commit: &str, name: &str, to: &Path) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/faults/released_data/{commit}.tar.zst"));
    let mut archive = tar::Archive::new(zstd::Decoder::new(fs::File::open(path).unwrap()).unwrap());
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        if entry.path().unwrap().starts_with(name) {
            assert!(entry.unpack_in(to).unwrap());
        }
    }
}

fn install_data(commit: &str, name: &str, node: &Node) {
    let home = node.data_dir.parent().unwrap();
    unpack(commit, name, home);
    fs::rename(home.join(name), &node.data_dir).unwrap();
}

fn released_keys(commit: &str, name: &str, cluster: &Cluster) -> Value {
    unpack(commit, name, &cluster.dir);
    serde_json::from_slice(&fs::read(cluster.dir.join(name)).unwrap()).unwrap()
}

/// Waits until the node serves, and checks its cluster version and all keys with their flags and indexes.
fn assert_serves(node: &Node, keys: &Value) {
    let served = wait_until(&format!("{} serves its keys", node.name), || {
        let reply = node.get("/v1/kv/?recurse").map_err(|error| error.to_string())?;
        ensure(reply.status == 200, reply.to_string())?;
        Ok(reply.json::<Value>())
    });
    assert!(served == *keys, "{} has other keys than its release had", node.name);
    assert_eq!(node.get("/v1/cluster/upgrade").unwrap().json::<UpgradeStatus>().cluster_version, VERSION_SERVED_MIN);
}

fn assert_single_node_opens(commit: &str) {
    let formation = Formation::Custom("form = \"init\"".to_owned());
    let cluster = Cluster::prepare(Options { nodes: 1, formation, ..Options::default() });
    let node = &cluster.nodes[0];
    install_data(commit, "own", node);
    node.replace_in_config("name = \"n1\"", "name = \"own1\"");
    let keys = released_keys(commit, "own-kv.json", &cluster);
    node.start();
    assert_serves(node, &keys);
    // The old entries and the raise are applied once more.
    node.terminate();
    fs::remove_dir_all(&node.state_dir).unwrap();
    node.start();
    assert_serves(node, &keys);
    cluster.wait_healthy();
    konsulctl::run_ok(node, "kv put written later");
}

fn assert_three_servers_open(commit: &str) {
    let cluster = Cluster::prepare(Options { nodes: 3, ..Options::static_peers() });
    cluster.nodes.iter().for_each(|node| install_data(commit, &node.name, node));
    let keys = released_keys(commit, "three-kv.json", &cluster);
    let (lost, survivors) = cluster.nodes.split_first().unwrap();
    survivors.iter().for_each(Node::start);
    survivors.iter().for_each(|node| assert_serves(node, &keys));
    lost.start();
    assert_serves(lost, &keys);
    cluster.wait_healthy();
    konsulctl::run_ok(lost, "upgrade finalize");
    konsulctl::run_ok(lost, "kv put written later");
    cluster.assert_digests_equal();
    assert_eq!(lost.get("/v1/cluster/upgrade").unwrap().json::<UpgradeStatus>().cluster_version, VERSION_MAX);
}

fn assert_data_opens(commit: &str) {
    assert_single_node_opens(commit);
    assert_three_servers_open(commit);
}

#[test]
fn an_archive_with_newer_access_control_is_refused_until_the_upgrade_is_finalized() {
    let newer = Cluster::start(1);
    let archive = newer.dir.join("backup.kbs");
    konsulctl::enable_acl(&newer.nodes[0], "");
    konsulctl::run_ok(&newer.nodes[0], &format!("snapshot save {}", archive.display()));
    let cluster = Cluster::prepare(Options { nodes: 3, ..Options::static_peers() });
    cluster.nodes.iter().for_each(|node| install_data("23b1fd5", &node.name, node));
    cluster.nodes.iter().for_each(Node::start);
    cluster.wait_healthy();

    let server = &cluster.nodes[0];
    let restore = format!("snapshot restore {} --allow-cluster-change --no-backup --yes", archive.display());
    let refusal = String::from_utf8(konsulctl::run(server, &restore).stderr).unwrap();
    assert!(refusal.contains("nothing was changed. Run `konsulctl upgrade finalize` first"), "{refusal}");
    konsulctl::run_ok(server, "upgrade finalize");
    konsulctl::run_ok(server, &restore);
}

#[test]
fn data_of_version_2_opens_with_all_keys() {
    assert_data_opens("30adbb9");
}

#[test]
fn data_of_version_3_opens_with_all_keys() {
    assert_data_opens("535d2aa");
}

#[test]
fn data_of_version_4_opens_with_all_keys() {
    assert_data_opens("e124688");
}

#[test]
fn data_of_version_5_opens_with_all_keys() {
    assert_three_servers_open("f48de71");
}

#[test]
fn data_of_version_6_opens_with_all_keys() {
    assert_three_servers_open("cb74c61");
}

#[test]
fn data_of_version_7_opens_with_all_keys() {
    assert_three_servers_open("23b1fd5");
}
