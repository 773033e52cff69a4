//! A restored copy of a cluster runs beside the original, or saves to its destination.

use super::{Host, SAVE, VERIFY};
use crate::support::archives::put;
use crate::support::{Cluster, Node, Options, konsulctl};
use std::collections::BTreeSet;
use std::fs;

const ARCHIVE_LOG: &str = "snapshot follow --scheduled --once --keep-days 0 --keep-mib 0 --to TO";
const PRUNE: &str = "snapshot prune --scheduled TO --keep-last 2";

/// Runs the jobs of some days.
fn run_jobs(host: &Host<'_>, days: usize) {
    for day in 0..days {
        host.run_ok(SAVE);
        put(host.node, "day", &day.to_string());
        host.run_ok(ARCHIVE_LOG);
        host.run_ok(PRUNE);
    }
}

pub(super) fn files_of_epoch(host: &Host<'_>, epoch: u32, part: &str) -> BTreeSet<String> {
    host.files().into_iter().filter(|file| file.contains(&format!("/e{epoch}/")) && file.contains(part)).collect()
}

#[test]
fn a_cluster_and_its_restored_copy_each_test_and_prune_only_their_own_backups() {
    let [original, copy] = [(); 2].map(|()| Cluster::start_static(1));
    let production = Host::new(&original, &original.nodes[0], "");
    let drill = Host { node: &copy.nodes[0], dir: production.dir.clone() };
    production.store_destination();
    run_jobs(&production, 2);
    drill.node.kill9();
    drill.node.wipe();
    drill.run_ok(&format!("snapshot restore TO --empty-host --config {}", drill.node.config.display()));
    drill.node.start();
    copy.wait_healthy();
    let status = drill.node.status().unwrap();
    let epoch = status.epoch.unwrap();

    let remove = |host: &Host<'_>, epoch: u32| {
        let line =
            format!("snapshot prune TO --of-cluster {} --of-epoch {epoch} --remove-all --yes", status.cluster_id);
        host.run(&line).status.code()
    };
    let of_production = files_of_epoch(&production, 0, "");
    assert_eq!(remove(&drill, 0), Some(3), "its own epoch has no archive yet");
    run_jobs(&drill, 4);
    production.run_ok("snapshot restore TO --yes --no-backup");
    assert_eq!(production.run_ok("kv get day").trim_end(), "1", "the drill has saved last, with the day 3");
    assert_eq!(files_of_epoch(&production, 0, ""), of_production);
    assert_eq!(files_of_epoch(&drill, epoch, ".kbs").len(), 2);

    let of_drill = files_of_epoch(&drill, epoch, "");
    run_jobs(&production, 3);
    assert_eq!(files_of_epoch(&drill, epoch, ""), of_drill);
    let archives = files_of_epoch(&production, 0, ".kbs");
    assert_eq!(archives.len(), 2);
    production.run_ok(VERIFY);

    let damaged = archives.first().unwrap();
    let mut bytes = fs::read(damaged).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(damaged, bytes).unwrap();
    assert_eq!(production.run(VERIFY).status.code(), Some(4));
    drill.run_ok(VERIFY);

    let listed = production.run("snapshot list TO");
    assert!(String::from_utf8_lossy(&listed.stderr).contains(&epoch.to_string()), "{listed:?}");
    let findings = production.run("doctor");
    assert!(String::from_utf8_lossy(&findings.stdout).contains(&format!("epoch {epoch} in")), "{findings:?}");
    assert_eq!([0, 7, epoch].map(|epoch| remove(&production, epoch)), [Some(3), Some(3), Some(0)]);
    assert!(files_of_epoch(&drill, epoch, ".k").is_empty());
    assert_eq!(files_of_epoch(&production, 0, ".kbs"), archives);
}

#[test]
fn a_node_has_the_keys_of_its_restored_exchanged_or_emptied_data_directory() {
    let cluster = Cluster::start_static(1);
    let node = &cluster.nodes[0];
    let archive = cluster.dir.join("backup.kbs").display().to_string();
    put(node, "key", "archived");
    konsulctl::run_ok(node, &format!("snapshot save {archive}"));
    // Each start begins a term, so the state gets ahead of the restored log.
    for _ in 0..3 {
        node.terminate();
        node.start();
        cluster.wait_healthy();
        put(node, "key", "later");
    }
    node.terminate();
    let aside = cluster.dir.join("aside");
    fs::rename(&node.data_dir, &aside).unwrap();
    konsulctl::run_ok(node, &format!("snapshot restore {archive} --empty-host --config {}", node.config.display()));
    node.start();
    cluster.wait_healthy();
    assert_eq!(konsulctl::run_ok(node, "kv get key"), "archived");

    node.terminate();
    fs::remove_dir_all(&node.data_dir).unwrap();
    fs::rename(&aside, &node.data_dir).unwrap();
    node.start();
    cluster.wait_healthy();
    assert_eq!(konsulctl::run_ok(node, "kv get key"), "later");

    node.terminate();
    fs::remove_dir_all(node.data_dir.join("raft")).unwrap();
    node.start();
    node.wait_log(&["has the keys of a node, but not its log"]);
    node.wait_exit();

    fs::remove_dir_all(&node.data_dir).unwrap();
    node.start();
    cluster.wait_healthy();
    assert_eq!(node.get("/v1/kv/key").unwrap().status, 404);
}

#[test]
fn a_restore_on_an_empty_host_stops_no_working_majority() {
    let cluster = Cluster::with(Options { nodes: 3, spare: 1, ..Options::static_peers() });
    let ([n1, _, n3], [spare]) = (cluster.nodes.as_slice(), cluster.spare.as_slice()) else { panic!("four hosts") };
    let archive = cluster.dir.join("backup.kbs").display().to_string();
    konsulctl::run_ok(n1, &format!("snapshot save {archive}"));
    let restore = |node: &Node| {
        konsulctl::run(node, &format!("snapshot restore {archive} --empty-host --config {}", node.config.display()))
    };

    // The copy on another host contacts the members in its newer epoch, but they never contact it.
    assert!(restore(spare).status.success());
    spare.start();
    cluster.nodes.iter().for_each(|node| node.wait_log(&["the cluster was recovered"]));
    put(n1, "after", "the drill");
    cluster.wait_healthy();
    spare.kill9();

    n1.kill9();
    n1.wipe();
    let assert_refused = || {
        let output = restore(n1);
        let why = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(3) && why.contains("would stop n2, n3 for good"), "{output:?}");
        assert!(!n1.data_dir.exists());
    };
    assert_refused();
    fs::remove_file(cluster.dir.join("n1.key")).unwrap();
    assert_refused();

    // One survivor cannot continue, so the restore is a real recovery.
    n3.kill9();
    let output = restore(n1);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_new_cluster_shows_the_members_of_the_earlier_clusters_in_a_destination_and_recommends_none() {
    let clusters = [(); 3].map(|()| Cluster::start(1));
    let new = Host::new(&clusters[2], &clusters[2].nodes[0], "");
    put(&clusters[0].nodes[0], "color", "blue");
    for cluster in &clusters {
        Host { node: &cluster.nodes[0], dir: new.dir.clone() }.run_ok("snapshot backup");
    }
    let refusal = |line: &str| String::from_utf8(new.run(line).stderr).unwrap();
    let advice = refusal("snapshot restore TO --dry-run");
    assert!(advice.contains("--allow-cluster-change --dry-run`") && !advice.contains("--of-cluster"), "{advice}");
    let choices = refusal("snapshot restore TO --allow-cluster-change --dry-run");
    assert!(choices.contains("1 key on n1") && choices.contains("0 keys on n1"), "{choices}");
}
