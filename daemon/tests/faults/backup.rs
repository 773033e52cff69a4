//! Archives of a running cluster. Each archive contains the state at one point in time, and a restore never lets an index go back.

use crate::support::archives::{archive, assert_registered, ctl, export, put, register, restore, verify};
use crate::support::ctl::konsulctl;
use crate::support::members::wait_audited;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, wait_until};
use konsul_api::archive::{OfflineRestoreResponse, VerifyResponse};
use konsul_api::epoch::recovery_count;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

const WATCHERS: usize = 100;

#[test]
fn an_archive_taken_on_a_follower_under_load_is_consistent() {
    let cluster = Cluster::start(3);
    let follower = &cluster.nodes[cluster.followers()[0]];
    let stop = AtomicBool::new(false);
    let archives = thread::scope(|scope| {
        for writer in 0..4 {
            let (address, stop) = (cluster.nodes[writer % 3].http, &stop);
            scope.spawn(move || {
                let mut client = Http::new(address);
                for round in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    // Both keys always have the same value in a consistent state.
                    let ops = ["a", "b"].map(|half| {
                        format!("{{\"op\":\"set\",\"key\":\"pair/{writer}/{half}\",\"value\":\"{round:08}\"}}")
                    });
                    let body = format!("{{\"atomic\":true,\"ops\":[{}]}}", ops.join(","));
                    let reply = client.request("PUT", "/v1/batch", body.as_bytes()).unwrap();
                    assert_eq!(reply.status, 200, "{reply}");
                }
            });
        }
        wait_until("every writer has written", || {
            ensure(
                follower.get("/v1/kv/pair/?keys&stale").is_ok_and(|r| r.text().matches("pair/").count() == 8),
                "not yet",
            )
        });
        let archives: Vec<_> = (0..5).map(|_| archive(follower, "?stale")).collect();
        stop.store(true, Ordering::Relaxed);
        archives
    });
    for (facts, bytes) in &archives {
        let verified = verify(&cluster.dir, bytes);
        assert_eq!((&verified.archive, &verified.digest), (facts, &facts.digest));
        assert_eq!(facts.maker.made_by, follower.name);
        restore(follower, "", bytes);
        cluster.assert_digests_equal();
        for node in &cluster.nodes {
            let pairs = export(node, "pair/");
            assert_eq!(pairs.len(), 8);
            for pair in pairs.chunks(2) {
                assert_eq!(pair[0].1, pair[1].1, "{} holds half of a batch of index {}", node.name, facts.index);
            }
        }
    }
    assert!(archives.is_sorted_by_key(|(facts, _)| facts.index));
}

/// Number of archives that are deliberately damaged, each in another place.
const DAMAGED_ARCHIVES: usize = 200;
const SEED: u64 = 0x6b6f_6e73_756c;

#[test]
fn snapshot_verify_reports_every_damaged_archive_with_exit_code_4() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    (0..100).for_each(|n| put(node, &format!("k/{n:03}"), "value"));
    let (_, bytes) = archive(node, "");
    let verify = |bytes: &[u8]| {
        std::fs::write(cluster.dir.join("a.kbs"), bytes).unwrap();
        let mut command = Command::new(konsulctl());
        command.args(["snapshot", "verify", "a.kbs"]).current_dir(&cluster.dir).output().unwrap()
    };
    let good = verify(&bytes);
    assert!(good.status.success(), "{}", String::from_utf8_lossy(&good.stderr));
    let mut rng = SmallRng::seed_from_u64(SEED);
    for round in 0..DAMAGED_ARCHIVES {
        let mut changed = bytes.clone();
        // The first rounds damage the header, which is only a few hundred bytes long.
        let at = rng.random_range(0..if round < DAMAGED_ARCHIVES / 4 { 200 } else { bytes.len() });
        let what = if round % 2 == 0 {
            changed[at] ^= 1 << rng.random_range(0..8);
            format!("a bit of byte {at}")
        } else {
            changed.truncate(at);
            format!("cut to {at} bytes")
        };
        let output = verify(&changed);
        let text = String::from_utf8_lossy(&output.stderr);
        let named = text.starts_with("Error: ") && text.contains("a.kbs") && !text.contains("panicked");
        assert!(output.status.code() == Some(4) && named, "{what} of {}: {}: {text}", bytes.len(), output.status);
        assert!(output.stdout.is_empty(), "{what}: {}", String::from_utf8_lossy(&output.stdout));
    }
}

fn watch(nodes: &[std::net::SocketAddr], key: &str, stop: &AtomicBool) -> Vec<u64> {
    let mut reported = vec![1];
    let mut clients: Vec<Http> = nodes.iter().map(|node| Http::new(*node)).collect();
    for turn in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let last = reported[reported.len() - 1];
        let client = &mut clients[turn % nodes.len()];
        let reply = client.get(&format!("/v1/kv/{key}?index={last}&wait=500ms")).unwrap();
        assert!(matches!(reply.status, 200 | 404), "{reply}");
        reported.push(reply.header("X-Consul-Index").unwrap().parse().unwrap());
    }
    reported
}

#[test]
fn no_index_goes_back_for_a_hundred_watchers_while_an_archive_is_restored() {
    let cluster = Cluster::start(3);
    let node = &cluster.nodes[cluster.followers()[0]];
    (0..20).for_each(|n| put(node, &format!("watched/{n}"), "old"));
    let (_, bytes) = archive(node, "");
    let (stop, addresses) = (AtomicBool::new(false), cluster.addresses());
    thread::scope(|scope| {
        let watchers: Vec<_> = (0..WATCHERS)
            .map(|n| {
                // Keys that the archive contains, one that is created and deleted, one that never exists, and a list.
                let key = match n % 4 {
                    0 | 1 => format!("watched/{}", n % 20),
                    2 => "watched/later".to_owned(),
                    _ => "watched/never".to_owned(),
                };
                let (addresses, stop) = (&addresses, &stop);
                (key.clone(), scope.spawn(move || watch(addresses, &key, stop)))
            })
            .collect();
        let mut highest = 0;
        for (round, restoring) in cluster.nodes.iter().enumerate() {
            put(node, "watched/0", &format!("new {round}"));
            put(node, "watched/later", "soon gone");
            let restored = restore(restoring, "", &bytes);
            assert!(restored.index > highest && restored.index > restored.archive.index, "{restored:?}");
            highest = restored.index;
        }
        let seen = wait_until("the restored state on every node", || {
            cluster
                .nodes
                .iter()
                .map(|node| {
                    let reply = node.get("/v1/kv/watched/0?stale").map_err(|e| e.to_string())?;
                    let index: u64 = reply.header("X-Consul-Index").unwrap().parse().unwrap();
                    ensure(index >= highest, format!("{} at {index}", node.name))
                })
                .collect::<Result<Vec<()>, String>>()
        });
        assert_eq!(seen.len(), 3);
        stop.store(true, Ordering::Relaxed);
        for (key, watcher) in watchers {
            let reported = watcher.join().unwrap();
            assert!(reported.is_sorted(), "{key} went back: {reported:?}");
        }
    });
    cluster.assert_digests_equal();
}

#[test]
fn a_lost_cluster_is_restored_from_an_encrypted_archive_with_higher_indexes() {
    let cluster = Cluster::start_static(3);
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    for n in 0..200 {
        let reply = all[n % 3].client().put(&format!("kept/{n:03}"), &format!("flags={n}"), b"value").unwrap();
        assert!(reply.is_true(), "{reply}");
    }
    register(all[1]);
    let keygen = Command::new("age-keygen").args(["-o", "key.txt"]).current_dir(&cluster.dir).output().unwrap();
    let reported = String::from_utf8(keygen.stderr).unwrap();
    let recipient = reported.trim().rsplit(' ').next().unwrap();
    let saved: serde_json::Value = ctl(&cluster, &format!("snapshot save b.kbs.age --recipient {recipient}"));
    assert_eq!(saved["encrypted"], true);
    let encrypted = std::fs::read(cluster.dir.join("b.kbs.age")).unwrap();
    assert!(!encrypted.windows(8).any(|bytes| bytes == b"KNSLARCH"), "it is in the clear");
    let verified: VerifyResponse = ctl(&cluster, "snapshot verify b.kbs.age --identity key.txt");
    assert_eq!(verified.digest, saved["digest"]);
    let before = export(all[0], "kept/");
    put(all[0], "later/than", "the archive");
    let seen: u64 = all[0].get("/v1/kv/later/than").unwrap().header("X-Consul-Index").unwrap().parse().unwrap();
    let cluster_id = all[0].status().unwrap().cluster_id;
    cluster.nodes.iter().for_each(Node::kill9);
    cluster.nodes.iter().for_each(Node::wipe);
    let config = all[0].config.to_str().unwrap();
    let line = format!("snapshot restore b.kbs.age --empty-host --identity key.txt --config {config}");
    let restored: OfflineRestoreResponse = ctl(&cluster, &line);
    assert_eq!((&restored.cluster_id, recovery_count(restored.epoch)), (&cluster_id, 1));
    cluster.nodes.iter().for_each(Node::start);
    let status = cluster.wait_healthy();
    assert_eq!(status.cluster_id, cluster_id);
    wait_audited(all[0], "kv.restore", &["offline restore", &restored.name, &restored.archive.id]);
    assert_registered(all[0]);
    cluster.assert_digests_equal();
    for node in all {
        assert_eq!(export(node, "kept/"), before, "{}", node.name);
        let index: u64 = node.get("/v1/kv/kept/000").unwrap().header("X-Consul-Index").unwrap().parse().unwrap();
        assert!(index > seen, "{index} after {seen}");
    }
}
