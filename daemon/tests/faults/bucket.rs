//! Archives in a bucket of moto, a simulated S3 that rejects wrong signatures. Requires a konsulctl with support for object stores, as
//! `scripts/test` builds it.

mod outage;

use crate::discovery::moto::Moto;
use crate::support::archives::export;
use crate::support::ctl::konsulctl;
use crate::support::{Cluster, Node};
use konsul_api::archive::{OfflineRestoreResponse, VerifyResponse};
use rand::{Rng, SeedableRng};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::{Command, Output};

const BUCKET_URL: &str = "s3://backups/konsul/production";

/// The line that the script prints when it is ready.
#[derive(Debug, Deserialize)]
struct S3 {
    endpoint: String,
    access_key_id: String,
    secret_access_key: String,
}

struct Bucket {
    cluster: Cluster,
    moto: Moto<S3>,
}

impl Bucket {
    fn start() -> Bucket {
        let (cluster, moto) = (Cluster::start_static(3), Moto::<S3>::start(include_str!("../support/s3.py")));
        let S3 { access_key_id, secret_access_key, .. } = &moto.startup_info;
        let keys =
            format!("[default]\naws_access_key_id = {access_key_id}\naws_secret_access_key = {secret_access_key}\n");
        std::fs::write(cluster.dir.join("keys"), keys).unwrap();
        Bucket { cluster, moto }
    }

    /// Runs `konsulctl` in the directory of the cluster, with the credentials in a file.
    fn run(&self, node: &Node, line: &str) -> Output {
        let mut command = Command::new(konsulctl());
        command.current_dir(&self.cluster.dir).args(line.split(' ')).arg("--json");
        command
            .env("KONSUL_HTTP_ADDR", crate::support::konsulctl::admin_socket(node))
            .env("AWS_ENDPOINT_URL", &self.moto.startup_info.endpoint);
        command.env("AWS_SHARED_CREDENTIALS_FILE", "keys").env_remove("AWS_ACCESS_KEY_ID").output().unwrap()
    }

    fn ctl<T: serde::de::DeserializeOwned>(&self, node: &Node, line: &str) -> T {
        let output = self.run(node, line);
        assert!(output.status.success(), "konsulctl {line}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Checks that the command fails with this exit code and message.
    fn fails(&self, line: &str, code: i32, says: &str) {
        let output = self.run(&self.cluster.nodes[0], line);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && text.contains(says),
            "konsulctl {line}: {:?}: {text}",
            output.status
        );
    }

    /// Returns the keys and sizes of all objects.
    fn objects(&mut self) -> BTreeMap<String, u64> {
        serde_json::from_str(&self.moto.send_command("list")).unwrap()
    }
}

#[test]
fn all_hosts_are_lost_and_the_cluster_is_restored_from_an_encrypted_archive_in_a_bucket() {
    let mut bucket = Bucket::start();
    let put = |bucket: &Bucket, key: &str| {
        assert!(bucket.cluster.nodes[0].client().put(key, "", b"value").unwrap().is_true());
    };
    (0..50).for_each(|n| put(&bucket, &format!("kept/{n:03}")));
    let keygen = Command::new("age-keygen").args(["-o", "key.txt"]).current_dir(&bucket.cluster.dir).output().unwrap();
    let reported = String::from_utf8(keygen.stderr).unwrap();
    let recipient = reported.trim().rsplit(' ').next().unwrap();
    let leader = bucket.cluster.leader();

    // A timer runs on every node, and only one of them saves.
    let line = format!("snapshot save --scheduled --report --recipient {recipient} --to {BUCKET_URL}");
    for (n, node) in bucket.cluster.nodes.iter().enumerate() {
        let reported: Value = bucket.ctl(node, &line);
        assert_eq!(reported.get("skipped").is_none(), n == leader, "{reported}");
    }
    let objects = bucket.objects();
    assert_eq!(objects.len(), 1, "{objects:?}");
    let archive = format!("s3://backups/{}", objects.keys().next().unwrap());
    assert!(archive.starts_with(BUCKET_URL) && archive.ends_with(".kbs.age"), "{archive}");

    let listed: Vec<Value> = bucket.ctl(&bucket.cluster.nodes[0], &format!("snapshot list {BUCKET_URL}"));
    assert_eq!((listed.len(), listed[0]["file"].as_str()), (1, Some(archive.as_str())));
    bucket.fails(&format!("snapshot verify {archive}"), 3, "--identity FILE");
    bucket.fails("snapshot verify s3://backups/konsul/none.kbs", 1, "s3://backups/konsul/none.kbs does not exist");
    for command in ["list", "backup --to", "restore"] {
        let words = "s3://nobody/konsul: the store answers NoSuchBucket: The specified bucket does not exist";
        bucket.fails(&format!("snapshot {command} s3://nobody/konsul"), 1, words);
    }
    let rehearsal = format!("snapshot verify --scheduled --report --identity key.txt --newest {BUCKET_URL}");
    for (n, node) in bucket.cluster.nodes.iter().enumerate() {
        let reported: Value = bucket.ctl(node, &rehearsal);
        assert_eq!(reported.get("skipped").is_none(), n == leader, "{reported}");
    }

    // A later key is in the log beside the archive. Then all keys are deleted.
    put(&bucket, "kept/later");
    let entry: Vec<Value> = bucket.cluster.nodes[0].client().get("/v1/kv/kept/later").unwrap().json();
    let before = export(&bucket.cluster.nodes[0], "kept/");
    assert!(bucket.cluster.nodes[0].client().request("DELETE", "/v1/kv/kept/?recurse", b"").unwrap().is_true());
    let follow = format!("snapshot follow --once --recipient {recipient} --to {BUCKET_URL}");
    assert!(bucket.run(&bucket.cluster.nodes[0], &follow).status.success());
    assert!(bucket.objects().keys().any(|name| name.ends_with(".kls.age")));

    let last = &bucket.cluster.nodes[0];
    let cluster_id = last.status().unwrap().cluster_id;
    bucket.cluster.nodes.iter().for_each(Node::kill9);
    bucket.cluster.nodes.iter().for_each(Node::wipe);
    let config = last.config.to_str().unwrap();
    let moment = format!("{BUCKET_URL} --at-index {}", entry[0]["ModifyIndex"]);
    let line = format!("snapshot restore {moment} --empty-host --identity key.txt --config {config}");
    let restored: OfflineRestoreResponse = bucket.ctl(last, &line);
    assert_eq!(restored.cluster_id, cluster_id);
    bucket.cluster.nodes.iter().for_each(Node::start);
    bucket.cluster.wait_healthy();
    bucket.cluster.assert_digests_equal();
    for node in &bucket.cluster.nodes {
        assert_eq!(export(node, "kept/"), before, "{}", node.name);
    }

    // The log continues after a new archive, because the entries after the restored point in time may differ from the lost ones.
    assert!(bucket.run(&bucket.cluster.nodes[0], &follow).status.success());
    for key in ["new/1", "new/2"] {
        put(&bucket, key);
        assert!(bucket.run(&bucket.cluster.nodes[0], &follow).status.success());
        let entry: Vec<Value> = bucket.cluster.nodes[0].client().get(&format!("/v1/kv/{key}")).unwrap().json();
        let moment = format!("--at-index {} --identity key.txt", entry[0]["ModifyIndex"]);
        let found: Value = bucket.ctl(&bucket.cluster.nodes[0], &format!("snapshot get {BUCKET_URL} {key} {moment}"));
        assert!(found[key].is_array(), "{found}");
    }
}

#[test]
fn the_log_archiver_exits_when_the_bucket_rejects_its_credentials() {
    let bucket = Bucket::start();
    let old = "[default]\naws_access_key_id = OLD\naws_secret_access_key = expired\n";
    std::fs::write(bucket.cluster.dir.join("keys"), old).unwrap();
    let leader = &bucket.cluster.nodes[bucket.cluster.leader()];
    let output = bucket.run(leader, &format!("snapshot follow --scheduled --every 1s --to {BUCKET_URL}"));
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

#[test]
fn archives_of_any_size_are_stored_in_a_bucket_and_pruned() {
    let mut bucket = Bucket::start();
    bucket.moto.send_command("hide");
    let node = &bucket.cluster.nodes[0];
    // Random bytes cannot be compressed, so the archive needs more than one request.
    let mut noise = rand::rngs::SmallRng::seed_from_u64(7);
    for n in 0..80 {
        let mut value = vec![0; 500_000];
        noise.fill_bytes(&mut value);
        assert!(node.client().put(&format!("noise/{n}"), "", &value).unwrap().is_true());
    }
    let saved: Value = bucket.ctl(node, &format!("snapshot save --to {BUCKET_URL}"));
    let file = saved["file"].as_str().unwrap();
    assert!(saved["bytes"].as_u64().unwrap() > 32 << 20, "{saved}");
    let verified: VerifyResponse = bucket.ctl(node, &format!("snapshot verify {file}"));
    assert_eq!(saved["digest"].as_str(), Some(verified.digest.as_str()));

    assert!(node.client().put("later", "", b"value").unwrap().is_true());
    let later: Value = bucket.ctl(node, &format!("snapshot save --to {BUCKET_URL}"));
    let fates: Vec<Value> = bucket.ctl(node, &format!("snapshot prune {BUCKET_URL} --keep-last 1 --dry-run"));
    assert_eq!((fates.len(), bucket.objects().len()), (2, 2));
    let node = &bucket.cluster.nodes[0];
    let _fates: Vec<Value> = bucket.ctl(node, &format!("snapshot prune {BUCKET_URL} --keep-last 1"));
    let left = bucket.objects();
    let left: Vec<String> = left.keys().map(|key| format!("s3://backups/{key}")).collect();
    assert_eq!(left, [later["file"].as_str().unwrap()]);
}
