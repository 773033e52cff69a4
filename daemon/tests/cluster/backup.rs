//! A cluster loses all its data, and is restored from an archive.

use crate::support::archives::{archive, assert_registered, export, put, register, restore};
use crate::support::members::wait_audited;
use crate::support::{Cluster, Node, konsulctl};

#[test]
fn a_restore_saves_the_state_that_it_replaces_unless_that_is_empty_and_compares_the_servers() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let ctl = |line: &str| konsulctl::run_ok(node, line);
    let restore = |arguments: &str| -> serde_json::Value {
        serde_json::from_str(&ctl(&format!("snapshot restore {arguments} --yes --json"))).unwrap()
    };
    let red = cluster.dir.join("red.kbs").display().to_string();
    ctl("kv put color red");
    ctl(&format!("snapshot save {red}"));
    ctl("kv delete color");
    assert!(restore(&format!("{red} --backup-to /absent"))["backup"].is_null());

    ctl("kv put color blue");
    let refused = konsulctl::run(node, &format!("snapshot restore {red} --yes --backup-to /absent"));
    assert_eq!((refused.status.code(), ctl("kv get color").as_str()), (Some(3), "blue"), "{refused:?}");
    let restored = restore(&red);
    assert_eq!((&restored["comparison"]["same"], ctl("kv get color").as_str()), (&true.into(), "red"));
    let undone = restore(&format!("{} --no-backup", restored["backup"]["file"].as_str().unwrap()));
    assert_eq!((undone["backup"].is_null(), ctl("kv get color").as_str()), (true, "blue"));
}

#[test]
fn an_archive_restores_all_data_after_a_total_loss() {
    let cluster = Cluster::start(3);
    let all: Vec<&Node> = cluster.nodes.iter().collect();
    for n in 0..200 {
        let reply = all[n % 3].client().put(&format!("kept/{n:03}"), &format!("flags={n}"), b"value").unwrap();
        assert!(reply.is_true(), "{reply}");
    }
    register(all[0]);
    let (facts, bytes) = archive(all[cluster.followers()[0]], "");
    assert_eq!(facts.members.len(), 3);
    let before = export(all[0], "kept/");
    let of_consul = all[0].client().get("/v1/snapshot").unwrap().body;
    // This key is written after the archive was made, so clients have already seen a higher index.
    put(all[0], "later", "than the archive");
    let index = |node: &Node, key: &str| -> u64 {
        node.get(&format!("/v1/kv/{key}")).unwrap().header("X-Consul-Index").unwrap().parse().unwrap()
    };
    let seen = index(all[0], "later");
    cluster.nodes.iter().for_each(Node::kill9);
    cluster.nodes.iter().for_each(Node::wipe);
    cluster.init_and_join();
    let refused = all[0].client().request("PUT", "/v1/cluster/archive", &bytes).unwrap();
    assert_eq!(refused.status, 409, "another cluster's archive: {refused}");
    assert!(refused.text().contains("--allow-cluster-change"), "{refused}");
    let would = restore(all[0], "?allow-cluster-change&dry-run", &bytes);
    assert_eq!((would.dry_run, would.keys_before, would.keys), (true, 0, 200));
    assert_eq!(all[0].get("/v1/kv/kept/?recurse").unwrap().status, 404, "a dry run changes nothing");
    let restored = restore(all[1], "?allow-cluster-change", &bytes);
    wait_audited(all[0], "kv.restore", &["uid ", &all[1].name, &facts.id]);
    assert_eq!((restored.keys, restored.archive, restored.services), (200, facts, 2));
    assert_registered(all[2]);
    // The other nodes gave up their votes for a moment.
    cluster.wait_healthy();
    cluster.assert_digests_equal();
    for node in &all {
        assert_eq!(export(node, "kept/"), before, "{}", node.name);
        assert!(index(node, "kept/000") > seen && index(node, "never") > seen, "{}: an index went back", node.name);
    }
    // Restoring the same archive again needs no jump of the index, and neither does an archive in Consul's format.
    let leaps = || all.iter().map(|node| node.log_text().matches("continues at a higher index").count()).sum::<usize>();
    assert_eq!(leaps(), 1);
    restore(all[2], "?allow-cluster-change", &bytes);
    let reply = all[1].client().request("PUT", "/v1/snapshot", &of_consul).unwrap();
    assert_eq!((reply.status, leaps()), (200, 1), "{reply}");
    cluster.assert_digests_equal();
}
