//! Each damage of a backup destination, in a directory and in a bucket, with and without encryption. No server has the private key.

use super::{Host, SAVE, VERIFY, bucket_settings, new_key, wait_problems};
use crate::discovery::moto::Moto;
use crate::support::archives::put;
use crate::support::{Cluster, mount, skip};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;

const ARCHIVE_LOG: &str = "snapshot follow --scheduled --once --to TO";

#[derive(Debug, Clone, Copy)]
enum Damage {
    Emptied,
    ArchiveTruncated,
    ByteOfArchiveChanged,
    ByteOfSegmentChanged,
    SegmentMissing,
    LastSegmentMissing,
    AccessRevoked,
}

struct Fixture<'c> {
    /// The first one runs the weekly test. At the start, it is the leader.
    hosts: Vec<Host<'c>>,
    /// Without a bucket, all hosts use the directory of the leader.
    bucket: Option<Moto<Value>>,
    destination: String,
    settings: String,
}

impl<'c> Fixture<'c> {
    fn new(cluster: &'c Cluster, is_bucket: bool, is_encrypted: bool) -> Self {
        let order = std::iter::once(cluster.leader()).chain(cluster.followers());
        let hosts: Vec<Host<'c>> = order.map(|n| Host::new(cluster, &cluster.nodes[n], "")).collect();
        let bucket = is_bucket.then(|| Moto::<Value>::start(include_str!("../../support/s3.py")));
        let destination =
            if is_bucket { "s3://backups/konsul".to_owned() } else { hosts[0].destination().display().to_string() };
        let mut settings = format!("KONSUL_BACKUP_TO={destination}\n");
        if let Some(Moto { startup_info, .. }) = &bucket {
            settings += &bucket_settings(startup_info);
        }
        let recipient = new_key(&cluster.dir.join("key"));
        if is_encrypted {
            settings += &format!("KONSUL_BACKUP_OPTIONS=--recipient {recipient}\n");
        }
        let fixture = Fixture { hosts, bucket, destination, settings };
        fixture.hosts.iter().for_each(|host| host.write_settings(&fixture.settings));
        fixture
    }

    fn command_line(&self, job: &str) -> String {
        job.replace("TO", &self.destination)
    }

    fn run_on_first(&self, job: &str) -> String {
        self.hosts[0].run_ok(&self.command_line(job))
    }

    /// Returns the files whose names contain `part`, the oldest first.
    fn files(&mut self, part: &str) -> Vec<String> {
        let mut files = match &mut self.bucket {
            Some(bucket) => serde_json::from_str::<BTreeMap<String, u64>>(&bucket.send_command("list"))
                .unwrap()
                .into_keys()
                .collect(),
            None => self.hosts.iter().flat_map(Host::files).collect::<Vec<_>>(),
        };
        files.retain(|file| file.contains(part));
        files.sort();
        files
    }

    fn change(&mut self, how: &str, file: &str) {
        if let Some(bucket) = &mut self.bucket {
            bucket.send_command(&format!("{how} {file}"));
        } else if how == "delete" {
            fs::remove_file(file).unwrap();
        } else {
            let mut bytes = fs::read(file).unwrap();
            let last = bytes.pop().unwrap();
            bytes.extend((how == "flip").then_some(last ^ 1));
            fs::write(file, bytes).unwrap();
        }
    }

    fn empty(&mut self) {
        self.files("").iter().for_each(|file| self.change("delete", file));
    }

    /// Starts again with a backup that passes the test, and three segments after it.
    fn reset_backups(&mut self) {
        self.empty();
        self.run_on_first("snapshot backup --allow-missing-backups");
        self.run_on_first(VERIFY);
        wait_problems(self.hosts[0].node, &[]);
        for value in ["1", "2", "3"] {
            put(self.hosts[0].node, "count", value);
            self.run_on_first(ARCHIVE_LOG);
        }
        // The node learns with the next request what was stored.
        self.run_on_first(ARCHIVE_LOG);
    }

    fn damage(&mut self, damage: Damage) {
        let archive = self.files(".kbs").pop().unwrap();
        let segments = self.files(".kls");
        match damage {
            Damage::Emptied => self.empty(),
            Damage::ArchiveTruncated => self.change("truncate", &archive),
            Damage::ByteOfArchiveChanged => self.change("flip", &archive),
            Damage::ByteOfSegmentChanged => self.change("flip", &segments[1]),
            Damage::SegmentMissing => self.change("delete", &segments[1]),
            Damage::LastSegmentMissing => segments[2..].iter().for_each(|file| self.change("delete", file)),
            Damage::AccessRevoked if self.bucket.is_some() => {
                self.hosts
                    .iter()
                    .for_each(|host| host.write_settings(&self.settings.replace("KEY_ID=\"", "KEY_ID=\"OLD")));
            }
            Damage::AccessRevoked => self.hosts[0].break_destination(),
        }
    }

    fn assert_test_fails(&self, case: &str) {
        let outputs: Vec<_> = self.hosts.iter().map(|host| host.run(&self.command_line(VERIFY))).collect();
        assert!(!outputs[0].status.success(), "{case}: {outputs:?}");
        assert!(outputs[1..].iter().all(|output| output.stdout.starts_with(b"Nothing to do")), "{case}: {outputs:?}");
        let leader = self.hosts[0].node;
        assert_ne!(wait_problems(leader, &[&format!("backup-verified/{}", leader.name)]).headline, "Everything works");
        assert!(self.run_on_first("snapshot status").contains("unknown, because the weekly test has failed"), "{case}");
    }

    /// A later backup does not hide a lost segment. One after the failed test ends the failure, and the period begins after the gap.
    fn lose_older_segment(&mut self) {
        self.reset_backups();
        self.run_on_first(VERIFY);
        let from_index = |fixture: &Self| fixture.hosts[0].status()["restorable"]["from_index"].as_u64().unwrap();
        let before = from_index(self);
        self.damage(Damage::SegmentMissing);
        self.run_on_first(SAVE);
        self.assert_test_fails("a gap before the newest archive");
        for job in [SAVE, VERIFY, VERIFY] {
            self.run_on_first(job);
        }
        assert!(from_index(self) > before);
    }
}

/// Puts the directory of the leader's host on a file system that is no local disk, so that it counts as a share.
fn mount_share(cluster: &Cluster) {
    let dir = cluster.dir.join(format!("{}.host", cluster.nodes[cluster.leader()].name));
    fs::create_dir(&dir).unwrap();
    mount::small_tmpfs(&dir);
}

fn no_damage_passes(is_bucket: bool, is_encrypted: bool) {
    if !is_bucket && let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::start(3);
    if !is_bucket {
        mount_share(&cluster);
    }
    let mut fixture = Fixture::new(&cluster, is_bucket, is_encrypted);
    for damage in [
        Damage::Emptied,
        Damage::ArchiveTruncated,
        Damage::ByteOfArchiveChanged,
        Damage::ByteOfSegmentChanged,
        Damage::SegmentMissing,
        Damage::LastSegmentMissing,
        Damage::AccessRevoked,
    ] {
        fixture.reset_backups();
        fixture.damage(damage);
        fixture.assert_test_fails(&format!("{damage:?}"));
    }
    fixture.hosts.iter().for_each(|host| host.write_settings(&fixture.settings));
    if !is_bucket {
        fixture.hosts[0].repair_destination();
    }
    fixture.lose_older_segment();
}

#[test]
fn the_weekly_backup_test_detects_all_damage_in_a_directory() {
    no_damage_passes(false, false);
}

#[test]
fn the_weekly_backup_test_detects_all_damage_in_an_encrypted_directory() {
    no_damage_passes(false, true);
}

#[test]
fn the_weekly_backup_test_detects_all_damage_in_a_bucket() {
    no_damage_passes(true, false);
}

#[test]
fn the_weekly_backup_test_detects_all_damage_in_an_encrypted_bucket() {
    no_damage_passes(true, true);
}

/// A follower becomes the first host: it saves the newest backup, and so runs the weekly test. The leader archives the log after it.
fn archive_on_another_host(fixture: &mut Fixture<'_>) {
    fixture.run_on_first(SAVE);
    fixture.hosts.swap(0, 1);
    let archiver = &fixture.hosts[1];
    fixture.run_on_first("snapshot backup");
    for value in ["1", "2"] {
        put(archiver.node, "count", value);
        archiver.run_ok(&fixture.command_line(ARCHIVE_LOG));
    }
    assert!(fixture.run_on_first(VERIFY).contains("Read back"));
}

#[test]
fn a_server_that_does_not_archive_notices_the_lost_last_segment_of_a_shared_directory() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let cluster = Cluster::start(3);
    mount_share(&cluster);
    let mut fixture = Fixture::new(&cluster, false, false);
    archive_on_another_host(&mut fixture);
    let last = fixture.files(".kls").pop().unwrap();
    fixture.change("delete", &last);
    fixture.assert_test_fails("the last segment is lost");
    assert!(fixture.run_on_first("snapshot status").contains("are missing in"));
    fixture.run_on_first("snapshot backup");
    fixture.run_on_first(VERIFY);
    wait_problems(fixture.hosts[0].node, &[]);

    let log_end = fixture.files("log-end").pop().unwrap();
    fs::write(&log_end, "").unwrap();
    fixture.assert_test_fails("the record of the end is damaged");
    fixture.change("delete", &log_end);
    fixture.run_on_first(VERIFY);
}

#[test]
fn a_log_archived_locally_on_another_server_is_not_reported_as_missing() {
    let cluster = Cluster::start(3);
    // Each host has its own working directory.
    let mut fixture =
        Fixture { destination: "/proc/self/cwd/backups".to_owned(), ..Fixture::new(&cluster, false, false) };
    fixture.hosts.iter().for_each(|host| host.write_settings(&format!("KONSUL_BACKUP_TO={}\n", fixture.destination)));
    archive_on_another_host(&mut fixture);
    assert!(fixture.hosts[1].files().iter().any(|file| file.ends_with("log-end")));
    fixture.hosts[..2].iter().for_each(|host| drop(host.run_ok(&fixture.command_line(VERIFY))));
    wait_problems(fixture.hosts[0].node, &[]);
}
