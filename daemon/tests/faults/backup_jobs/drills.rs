//! A restored copy of a cluster saves to the destination of the original.

use super::{Host, SAVE, VERIFY};
use crate::support::Cluster;
use crate::support::archives::put;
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

fn files_of_epoch(host: &Host<'_>, epoch: u32, part: &str) -> BTreeSet<String> {
    host.files().into_iter().filter(|file| file.contains(&format!("/e{epoch}/")) && file.contains(part)).collect()
}

#[test]
fn a_cluster_and_its_restored_copy_each_test_and_prune_only_their_own_backups() {
    let [original, copy] = [(); 2].map(|()| Cluster::start(1));
    let production = Host::new(&original, &original.nodes[0], "");
    let drill = Host { node: &copy.nodes[0], dir: production.dir.clone() };
    run_jobs(&production, 2);
    drill.node.kill9();
    drill.node.wipe();
    drill.run_ok(&format!("snapshot restore TO --empty-host --config {}", drill.node.config.display()));
    drill.node.start();
    copy.wait_healthy();
    let status = drill.node.status().unwrap();
    let epoch = status.epoch.unwrap();

    let of_production = files_of_epoch(&production, 0, "");
    run_jobs(&drill, 4);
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
    let remove = |epoch: u32| {
        let line =
            format!("snapshot prune TO --of-cluster {} --of-epoch {epoch} --remove-all --yes", status.cluster_id);
        production.run(&line).status.code()
    };
    assert_eq!([0, 7, epoch].map(remove), [Some(3), Some(3), Some(0)]);
    assert!(files_of_epoch(&drill, epoch, ".k").is_empty());
    assert_eq!(files_of_epoch(&production, 0, ".kbs"), archives);
}
