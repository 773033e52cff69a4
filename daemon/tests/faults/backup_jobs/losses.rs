//! Archives that retention removes, and those that are lost in another way.

use super::{ACCEPT_MISSING, Host, LACKS_BACKUP, SAVE, VERIFY, wait_problems};
use crate::support::archives::put;
use crate::support::{Cluster, ctl};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

const ARCHIVE_LOG: &str = "snapshot follow --scheduled --once --to TO";

/// Returns the archives, the oldest first.
fn archives(host: &Host<'_>) -> Vec<String> {
    let mut files = host.files();
    files.retain(|file| file.ends_with(".kbs"));
    files.sort();
    files
}

fn save_with_log(host: &Host<'_>) {
    host.run_ok(SAVE);
    put(host.node, "count", &rand::random::<u64>().to_string());
    host.run_ok(ARCHIVE_LOG);
}

#[test]
fn only_the_last_backup_is_a_problem_if_it_is_gone_or_empty() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let host = Host::new(&cluster, node, "");
    let problems = ["saved", "verified"].map(|job| format!("backup-{job}/{}", node.name));
    (0..3).for_each(|_| save_with_log(&host));
    archives(&host)[..2].iter().for_each(|file| fs::remove_file(file).unwrap());
    save_with_log(&host);
    host.run_ok(VERIFY);
    wait_problems(node, &[]);

    fs::write(archives(&host).pop().unwrap(), "").unwrap();
    for line in ["snapshot backup --dry-run", SAVE, SAVE] {
        let output = host.run(line);
        let why = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(7) && why.contains(LACKS_BACKUP) && why.contains("is damaged"),
            "{output:?}"
        );
    }
    assert!(host.run_ok("snapshot status").contains("unknown while a job fails"));
    assert_eq!(host.run(VERIFY).status.code(), Some(4));
    wait_problems(node, &[&problems[0], &problems[1]]);

    host.run_ok(ACCEPT_MISSING);
    let status = host.status();
    assert_eq!(status["restorable"]["from_index"], status["saved"]["index"], "the tested period is gone");

    // Another tool moves each archive away.
    host.configure("KONSUL_BACKUP_OPTIONS=--allow-missing-backups");
    for line in [&format!("{SAVE} --allow-missing-backups"), "snapshot backup"] {
        archives(&host).iter().for_each(|file| fs::remove_file(file).unwrap());
        host.run_ok(line);
    }
    wait_problems(node, &[&problems[1]]);
}

#[test]
fn the_weekly_test_passes_if_retention_removes_the_archive_that_it_reads() {
    let cluster = Cluster::start(1);
    let host = Host::new(&cluster, &cluster.nodes[0], "");
    save_with_log(&host);
    let first = archives(&host);
    let (konsulctl, konsuld) = (ctl::konsulctl().display(), env!("CARGO_BIN_EXE_konsuld"));
    let script = format!(
        "#!/bin/sh\n[ $1 != archive ] || ! mkdir once 2>/dev/null || {konsulctl} snapshot backup --keep-last 1 >&2\n\
         exec {konsuld} \"$@\"\n"
    );
    fs::write(host.dir.join("konsuld"), script).unwrap();
    fs::set_permissions(host.dir.join("konsuld"), fs::Permissions::from_mode(0o755)).unwrap();
    host.run_ok(&format!("{VERIFY} --konsuld ./konsuld"));
    assert!(!archives(&host).contains(&first[0]));
}
