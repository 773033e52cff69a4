//! Weeks of backups with the default retention. All processes of a test read one simulated wall clock, which advances a day at a time.

use super::drills::files_of_epoch;
use super::{Host, KillOnDrop, files_below};
use crate::faults::damage::flip_log;
use crate::support::archives::put;
use crate::support::node::own_binary;
use crate::support::wait::ensure;
use crate::support::{Cluster, Node, Options, mount, skip, wait_until};
use konsul_api::problems::Problems;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

/// Monday, 2030-01-07 03:40 UTC.
const DAY_ZERO_S: i64 = 1_893_987_600;
const DEFAULT_DIRECTORY: &str = "/var/lib/konsul-backup";
/// The manual promises that this many days can be restored.
const RESTORABLE_DAYS: usize = 22;

const FOLLOW: &str = "snapshot follow --scheduled --every 1s --keep-days 30 --keep-mib 4096 --to TO";
const PRUNE: &str = "snapshot prune --scheduled TO --keep-last 7 --keep-weekly 5 --keep-monthly 12";

struct Calendar {
    dir: PathBuf,
}

impl Calendar {
    /// Starts the nodes on day 0.
    fn start(clusters: &[&Cluster]) -> Calendar {
        let calendar = Calendar { dir: clusters[0].dir.clone() };
        calendar.set_day(0);
        let environment = format!(
            "LD_PRELOAD=$(echo /usr/lib/*/faketime/libfaketimeMT.so.1) FAKETIME_TIMESTAMP_FILE={} FAKETIME_NO_CACHE=1 \
             FAKETIME_DONT_FAKE_MONOTONIC=1",
            calendar.dir.join("offset").display()
        );
        calendar.write_script("konsuld", &format!("{environment} exec {} \"$@\"", own_binary().display()));
        calendar.write_script("run", &format!("{environment} exec \"$@\""));
        for cluster in clusters {
            for node in &cluster.nodes {
                node.install(&calendar.dir.join("konsuld"));
                node.start();
            }
            cluster.wait_healthy();
        }
        calendar
    }

    fn write_script(&self, name: &str, line: &str) {
        fs::write(self.dir.join(name), format!("#!/bin/sh\n{line}\n")).unwrap();
        fs::set_permissions(self.dir.join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn set_day(&self, day: usize) {
        let now_s = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()).unwrap();
        let offset_s = DAY_ZERO_S + i64::try_from(day).unwrap() * 86_400 - now_s;
        fs::write(self.dir.join("offset.new"), format!("{offset_s:+}")).unwrap();
        fs::rename(self.dir.join("offset.new"), self.dir.join("offset")).unwrap();
    }

    /// If the host has a directory `lib`, that is its `/var/lib`, and `TO` stands for the default destination.
    fn command(&self, host: &Host<'_>, line: &str) -> Command {
        let mut command = Command::new(self.dir.join("run"));
        let plain = if host.dir.join("lib").exists() {
            command.args(["unshare", "--mount", "sh", "-c", "mount --bind lib /var/lib && exec \"$@\"", "sh"]);
            host.command(&line.replace("TO", DEFAULT_DIRECTORY))
        } else {
            host.command(line)
        };
        command.arg(plain.get_program()).args(plain.get_args()).current_dir(&host.dir).stdin(Stdio::null());
        command.envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command
    }

    fn run(&self, host: &Host<'_>, line: &str) -> Output {
        self.command(host, line).output().unwrap()
    }

    /// Runs what the timers start on this day, and checks that no job is a problem.
    fn run_timers(&self, hosts: &[Host<'_>], day: usize) {
        let weekly = (day % 7 == 6).then_some(super::VERIFY);
        for line in [super::SAVE, PRUNE].into_iter().chain(weekly) {
            for host in hosts {
                let output = self.run(host, line);
                assert!(output.status.success(), "day {day}, {}: {line}: {output:?}", host.node.name);
            }
        }
        let found: Problems = hosts[0].node.client().get("/v1/cluster/problems").unwrap().json();
        assert!(found.problems.iter().all(|problem| !problem.id.starts_with("backup")), "day {day}: {found:?}");
    }
}

/// Returns the simulated days on which these archives or segments were written.
fn days_of(files: impl IntoIterator<Item = String>) -> BTreeSet<usize> {
    let day = |file: String| {
        let date = file.rsplit_once('/')?.1.split_once("-2030")?.1;
        let [month, day] = [&date[..2], &date[2..4]].map(|digits| digits.parse::<usize>().unwrap());
        Some([0, 31, 59][month - 1] + day - 7)
    };
    files.into_iter().filter_map(day).collect()
}

#[test]
#[ignore = "simulates a month; scripts/test recoveries runs it"]
fn a_drill_that_saves_to_the_same_destination_for_a_month_costs_no_archive_and_hides_no_damage() {
    let [original, copy] = [(); 2].map(|()| Cluster::prepare(Options { nodes: 1, ..Options::static_peers() }));
    let calendar = Calendar::start(&[&original, &copy]);
    let production = Host::new(&original, &original.nodes[0], "");
    let drill = Host { node: &copy.nodes[0], dir: production.dir.clone() };
    let live_through = |host: &Host<'_>, day: usize| {
        calendar.run_timers(std::slice::from_ref(host), day);
        put(host.node, "day", &day.to_string());
        assert!(calendar.run(host, &format!("{FOLLOW} --once")).status.success());
    };
    live_through(&production, 0);
    drill.node.kill9();
    drill.node.wipe();
    let restore = format!("snapshot restore TO --empty-host --config {}", drill.node.config.display());
    assert!(calendar.run(&drill, &restore).status.success());
    drill.node.start();
    let epoch = copy.wait_healthy().epoch.unwrap();
    for day in 1..=30 {
        calendar.set_day(day);
        live_through(&production, day);
        live_through(&drill, day);
    }
    // The first archive, those of the Sundays, and the last seven.
    for (epoch, first) in [(0, 0), (epoch, 1)] {
        let expected: BTreeSet<usize> = [first, 6, 13, 20].into_iter().chain(24..=30).collect();
        assert_eq!(days_of(files_of_epoch(&production, epoch, ".kbs")), expected, "epoch {epoch}");
    }

    // The weekly test reads the archives of the last 28 days.
    for file in files_of_epoch(&production, 0, ".kbs").into_iter().skip(1) {
        let intact = fs::read(&file).unwrap();
        let mut damaged = intact.clone();
        *damaged.last_mut().unwrap() ^= 1;
        fs::write(&file, damaged).unwrap();
        assert_eq!(calendar.run(&production, super::VERIFY).status.code(), Some(4), "{file}");
        fs::write(&file, intact).unwrap();
    }

    // If the original is lost, the copy is a real recovery. It prunes its own files, and the doctor names the others.
    production.node.kill9();
    for day in 31..=62 {
        calendar.set_day(day);
        live_through(&drill, day);
    }
    let expected: BTreeSet<usize> = [24, 34, 41, 48, 52].into_iter().chain(55..=62).collect();
    assert_eq!(days_of(files_of_epoch(&drill, epoch, ".kbs")), expected);
    let log_days = days_of(files_of_epoch(&drill, epoch, ".kls"));
    assert!(matches!(log_days.first(), Some(32 | 33)), "{log_days:?}");
    drill.store_destination();
    let findings = calendar.run(&drill, "doctor");
    assert!(String::from_utf8_lossy(&findings.stdout).contains("--of-epoch 0 --remove-all"), "{findings:?}");
}

fn local_files(host: &Host<'_>, suffix: &str) -> Vec<String> {
    files_below(&host.dir.join("lib")).into_iter().filter(|file| file.ends_with(suffix)).collect()
}

/// Writes a key, and returns its index when this host has archived it.
fn write_until_archived(host: &Host<'_>, key: &str, value: &str) -> u64 {
    put(host.node, key, value);
    let entries: Value = host.node.client().get(&format!("/v1/kv/{key}")).unwrap().json();
    let index = entries[0]["ModifyIndex"].as_u64().unwrap();
    wait_until("the write is in the archived log", || {
        let last = |file: &String| file.rsplit_once('/')?.1.split('-').nth(1)?.parse::<u64>().ok();
        let end = local_files(host, ".kls").iter().filter_map(last).max();
        ensure(end >= Some(index), format!("the log ends at {end:?}, before {index}"))
    });
    index
}

/// Lets a server start again after `damage`, and waits until it votes under a new id.
fn rejoin_after(cluster: &Cluster, node: &Node, damage: impl FnOnce()) {
    let before = node.status().unwrap().node.id;
    node.terminate();
    damage();
    node.start();
    cluster.wait_healthy();
    assert_ne!(node.status().unwrap().node.id, before);
}

#[test]
#[ignore = "simulates 40 days; scripts/test recoveries runs it"]
fn local_disks_cause_no_failure_and_keep_each_day_restorable_while_servers_and_leaders_change() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    // The log is short, so that a server which joins again cannot continue the one on its disk.
    let raft = "snapshot_entries = 20\nkeep_entries = 20";
    let cluster = Cluster::prepare(Options { nodes: 3, raft, ..Options::static_peers() });
    let calendar = Calendar::start(&[&cluster]);
    let hosts: Vec<Host<'_>> = cluster.nodes.iter().map(|node| Host::new(&cluster, node, "")).collect();
    for host in &hosts {
        host.write_settings("");
        fs::create_dir(host.dir.join("lib")).unwrap();
        mount::ext4_gibibyte(&host.dir.join("lib"));
        fs::create_dir(host.dir.join("lib/konsul-backup")).unwrap();
    }
    let start_archiver = |host| KillOnDrop(calendar.command(host, FOLLOW).stderr(Stdio::null()).spawn().unwrap());
    let _archivers: Vec<KillOnDrop> = hosts.iter().map(start_archiver).collect();
    let mut indexes = Vec::new();
    for day in 0..40 {
        calendar.set_day(day);
        let leaders = [(0, 0), (5, 2), (8, 1), (11, 2), (16, 1), (18, 2), (25, 1), (31, 2)];
        if let Some((_, next)) = leaders.into_iter().find(|(from, _)| *from == day) {
            let node = &cluster.nodes[next];
            wait_until("the next server leads", || {
                drop(hosts[next].run(&format!("cluster transfer-leadership {}", node.name)));
                ensure(cluster.leader() == next, "another one leads")
            });
            // In both cases, the server has saved the last backup.
            let [_, n2, n3] = cluster.nodes.as_slice() else { panic!("three servers") };
            if day == 8 {
                rejoin_after(&cluster, n3, || n3.wipe());
            } else if day == 11 {
                put(n2, "marked", "this value will be damaged");
                rejoin_after(&cluster, n2, || flip_log(n2, b"this value will be damaged"));
            }
            // If the new leader begins its log with an archive, that contains the first write.
            wait_until("the new leader archives the log", || {
                put(node, "leader", &node.name);
                ensure(days_of(local_files(&hosts[next], ".kls")).contains(&day), "it has no segment of this day")
            });
        }
        calendar.run_timers(&hosts, day);
        indexes.push(write_until_archived(&hosts[cluster.leader()], "day", &day.to_string()));
        // After the backup of a Monday, the oldest weekly archive is the youngest.
        if day % 7 == 0 || day == 39 {
            for (past, index) in indexes.iter().enumerate().skip(day.saturating_sub(RESTORABLE_DAYS)) {
                let line = format!("snapshot get TO day --raw --at-index {index} --server unix:///absent");
                let has_it = |host: &Host<'_>| {
                    String::from_utf8_lossy(&calendar.run(host, &line).stdout).trim() == past.to_string()
                };
                let copies = hosts.iter().filter(|host| has_it(host)).count();
                assert!(copies >= 2, "on day {day}, {copies} hosts restore day {past}");
            }
        }
    }
}
