//! The archived log: every point in time since the first archive can be restored, whichever node was the leader.

use crate::support::ctl::konsulctl as program;
use crate::support::wait::ensure;
use crate::support::{Cluster, Http, Node, konsulctl, wait_until};
use konsul_api::archive::ArchiveInfo;
use konsul_api::time::rfc3339;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const WRITES: usize = 400;

/// A running `snapshot follow` for one node.
struct LogArchiver(Child);

impl LogArchiver {
    fn start(node: &Node, to: &Path) -> LogArchiver {
        LogArchiver::with(node, to, &[])
    }

    fn with(node: &Node, to: &Path, options: &[&str]) -> LogArchiver {
        let mut command = Command::new(program());
        command.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(node));
        command.args(["snapshot", "follow", "--scheduled", "--every", "1s", "--to"]).arg(to).args(options);
        LogArchiver(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }

    /// Stops it with SIGTERM, as systemd does.
    fn end(&mut self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).unwrap();
        let status = wait_until("it ends", || self.0.try_wait().unwrap().ok_or_else(|| "it runs".to_owned()));
        assert!(status.success());
    }
}

impl Drop for LogArchiver {
    fn drop(&mut self) {
        // If the process has already ended, this has no effect.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn now_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

/// Returns the files below a directory. They may disappear in the meantime, so none is read.
fn names(dir: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.flatten().map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { names(&path) } else { vec![path.display().to_string()] }).collect()
}

/// Returns the last log entry of each segment beside the backups.
fn archived_indexes(destination: &Path) -> BTreeSet<u64> {
    let last = |name: &String| name.rsplit('/').next()?.split('-').nth(1)?.parse::<u64>().ok();
    names(destination).iter().filter(|name| name.ends_with(".kls")).filter_map(last).collect()
}

/// Waits until the destination contains an archive whose path contains `part`.
fn wait_archive(destination: &Path, part: &str) {
    let is_it = |name: &String| name.contains(part) && name.ends_with(".kbs");
    wait_until("an archive", || ensure(names(destination).iter().any(is_it), String::new()));
}

fn archive(node: &Node) -> ArchiveInfo {
    let reply = node.client().get("/v1/cluster/archive").unwrap();
    serde_json::from_str(reply.header("X-Konsul-Archive").unwrap()).unwrap()
}

fn write_counter(client: &mut Http, number: usize) -> bool {
    client.put("count", "", number.to_string().as_bytes()).is_ok_and(|reply| reply.is_true())
}

/// A time between two writes, and the value at that time.
struct TimedValue {
    ms: u64,
    number: usize,
}

/// Writes the next numbers, and records a time between each two of them.
fn write_counters(node: &Node, numbers: std::ops::Range<usize>, known: &mut Vec<TimedValue>) {
    for number in numbers {
        wait_until("the write is done", || ensure(write_counter(&mut node.client(), number), String::new()));
        sleep(Duration::from_millis(3));
        known.push(TimedValue { ms: now_ms(), number });
        sleep(Duration::from_millis(3));
    }
}

#[test]
fn a_point_in_time_restore_is_correct_or_refused_whatever_happened_to_the_log() {
    const STEP: usize = 15;
    let cluster = Cluster::start(3);
    let places: Vec<tempfile::TempDir> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let follow = |at: usize| LogArchiver::start(&cluster.nodes[at], places[at].path());
    let first = cluster.leader();
    let mut known = Vec::new();
    let mut service = follow(first);
    wait_archive(places[first].path(), "/e0/");
    write_counters(&cluster.nodes[first], 0..STEP, &mut known);
    // The service is stopped for a while, and an operator saves a backup.
    service.end();
    write_counters(&cluster.nodes[first], STEP..2 * STEP, &mut known);
    let destination = places[first].path().display().to_string();
    konsulctl::run_ok(&cluster.nodes[first], &format!("snapshot save --to {destination}"));
    let before = archived_indexes(places[first].path()).last().copied();
    let mut service = follow(first);
    write_counters(&cluster.nodes[first], 2 * STEP..3 * STEP, &mut known);
    wait_until("the log is kept again", || {
        ensure(archived_indexes(places[first].path()).last().copied() > before, String::new())
    });
    service.end();
    // The next leader keeps the log in its own directory.
    cluster.nodes[first].kill9();
    let second = cluster.leader();
    let mut service = follow(second);
    wait_archive(places[second].path(), "/e0/");
    write_counters(&cluster.nodes[second], 3 * STEP..4 * STEP, &mut known);
    service.end();
    // The other nodes are lost for good.
    cluster.nodes.iter().enumerate().filter(|(at, _)| *at != first).for_each(|(_, node)| node.kill9());
    konsulctl::recover(&cluster, &cluster.nodes[second]);
    cluster.nodes[second].start();
    // No service manager holds the admin socket here, so the archiver would be refused.
    wait_until("the node responds", || cluster.nodes[second].status());
    let mut service = follow(second);
    wait_archive(places[second].path(), "/e1");
    write_counters(&cluster.nodes[second], 4 * STEP..5 * STEP, &mut known);
    service.end();

    let node = &cluster.nodes[second];
    let mut random = SmallRng::seed_from_u64(23);
    let mut right = 0;
    for at in [first, second].into_iter().cycle().take(24) {
        let TimedValue { ms, number } = known[random.random_range(0..known.len())];
        let output =
            konsulctl::run(node, &format!("snapshot get {} count --at {}", places[at].path().display(), rfc3339(ms)));
        let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        match output.status.code() {
            Some(0) => assert_eq!(out.trim_end(), number.to_string(), "{}: {err}", rfc3339(ms)),
            Some(3) => assert!(err.contains("is not available") && err.contains("--at-index"), "{err}"),
            _ => panic!("{}: {output:?}", rfc3339(ms)),
        }
        right += usize::from(output.status.success());
    }
    assert!(right >= 8, "only {right} of 24 moments are known");
    // The log of the node fills the gap, and points in time before the recovery can still be restored.
    for TimedValue { ms, number } in &known[STEP..2 * STEP + 1] {
        assert_eq!(
            konsulctl::run_ok(node, &format!("snapshot get {destination} count --at {}", rfc3339(*ms))),
            number.to_string()
        );
    }
    let later = rfc3339(now_ms() + 3_600_000);
    let output = konsulctl::run(node, &format!("snapshot get {destination} count --at {later}"));
    assert!(
        output.status.code() == Some(3) && String::from_utf8_lossy(&output.stderr).contains("future"),
        "{output:?}"
    );
}

#[test]
fn every_point_in_time_can_be_restored_also_after_a_fail_over() {
    let cluster = Cluster::start(3);
    let destination = tempfile::tempdir().unwrap();
    let mut follows: Vec<LogArchiver> =
        cluster.nodes.iter().map(|node| LogArchiver::start(node, destination.path())).collect();
    wait_until("the first archive", || {
        ensure(!crate::support::files::files(destination.path()).is_empty(), String::new())
    });
    // For each write: its number, a time after it, and its log index.
    let (mut moments, mut references) = (Vec::new(), Vec::new());
    let mut requested = cluster.leader();
    for number in 1..=WRITES {
        if number == WRITES / 2 {
            cluster.nodes[requested].kill9();
            requested = (requested + 1) % 3;
        }
        wait_until("the write is done", || {
            ensure(write_counter(&mut cluster.nodes[requested].client(), number), String::new())
        });
        sleep(Duration::from_millis(2));
        let entry: Vec<Value> = cluster.nodes[requested].client().get("/v1/kv/count").unwrap().json();
        moments.push((number, now_ms(), entry[0]["ModifyIndex"].as_u64().unwrap()));
        sleep(Duration::from_millis(2));
        if number % (WRITES / 5) == 0 {
            references.push(archive(&cluster.nodes[requested]));
        }
    }
    let last = archive(&cluster.nodes[requested]).index;
    // Entries that were acknowledged before an orderly stop are in the destination.
    follows.iter_mut().for_each(LogArchiver::end);
    let boundaries = archived_indexes(destination.path());
    assert!(boundaries.last().is_some_and(|kept| *kept >= last), "{boundaries:?}, {last} is wanted");

    let (node, destination) = (&cluster.nodes[requested], destination.path().display().to_string());
    for reference in references {
        let line = format!("snapshot restore {destination} --at-index {} --dry-run --json", reference.index);
        let again: Value = serde_json::from_str(&konsulctl::run_ok(node, &line)).unwrap();
        assert_eq!(again["archive"]["digest"], reference.digest, "index {}", reference.index);
    }
    let mut random = SmallRng::seed_from_u64(19);
    for _ in 0..20 {
        let (number, ms, _) = moments[random.random_range(0..moments.len())];
        let at = rfc3339(ms);
        assert_eq!(
            konsulctl::run_ok(node, &format!("snapshot get {destination} count --at {at}")),
            number.to_string(),
            "{at}"
        );
    }
    for boundary in boundaries.into_iter().filter(|boundary| *boundary >= moments[0].2) {
        let (number, _, _) = moments.iter().rev().find(|(_, _, index)| *index <= boundary).unwrap();
        let line = format!("snapshot get {destination} count --at-index {boundary}");
        assert_eq!(konsulctl::run_ok(node, &line), number.to_string(), "index {boundary}");
    }
    // An operator deletes the wrong key and restores it.
    let (number, ms, _) = moments[WRITES - 1];
    konsulctl::run_ok(node, "kv delete count");
    konsulctl::run_ok(node, &format!("snapshot get {destination} count --at {} --restore", rfc3339(ms)));
    assert_eq!(konsulctl::run_ok(node, "kv get count"), number.to_string());

    // Segments that a kept archive needs are not removed.
    konsulctl::run_ok(node, &format!("snapshot save --to {destination}"));
    konsulctl::run_ok(node, &format!("snapshot prune {destination} --keep-last 2"));
    assert!(!archived_indexes(Path::new(&destination)).is_empty());
    konsulctl::run_ok(node, &format!("snapshot prune {destination} --keep-last 1"));
    assert_eq!(archived_indexes(Path::new(&destination)), BTreeSet::new(), "the newest archive has all of it");
    konsulctl::run_ok(node, &format!("snapshot follow --to {destination} --once"));

    // If the destination cannot be written to, the command fails instead of waiting.
    let log = Path::new(&destination).join(node.status().unwrap().cluster_id).join("e0/log");
    if log.exists() {
        std::fs::remove_dir_all(&log).unwrap();
    }
    std::fs::write(&log, "").unwrap();
    konsulctl::run_ok(node, "kv put one/more 1");
    let output = konsulctl::run(node, &format!("snapshot follow --to {destination} --once"));
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && text.contains("e0/log"), "{output:?}");
}

/// Returns the size of the archived log.
fn log_bytes(destination: &Path) -> u64 {
    let segments = names(destination).into_iter().filter(|name| name.contains("/log/"));
    segments.filter_map(|name| std::fs::metadata(name).ok()).map(|found| found.len()).sum()
}

#[test]
fn the_size_limit_removes_only_log_that_an_archive_contains() {
    const MIB: u64 = 1 << 20;
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let destination = tempfile::tempdir().unwrap();
    let mut follow = LogArchiver::with(node, destination.path(), &["--every", "200ms", "--keep-mib", "1"]);
    wait_archive(destination.path(), "/e0/");
    let mut value = vec![0_u8; 400_000];
    for _ in 0..6 {
        let before = archived_indexes(destination.path()).last().copied();
        SmallRng::seed_from_u64(before.unwrap_or(0)).fill(value.as_mut_slice());
        assert!(node.client().put("large", "", &value).unwrap().is_true());
        wait_until("the log is kept", || {
            ensure(archived_indexes(destination.path()).last().copied() > before, String::new())
        });
    }
    assert!(log_bytes(destination.path()) > 2 * MIB, "it is the only copy of these writes");
    konsulctl::run_ok(node, &format!("snapshot save --to {}", destination.path().display()));
    assert!(node.client().put("large", "", &value).unwrap().is_true());
    wait_until("the log is short", || {
        ensure(log_bytes(destination.path()) <= MIB, log_bytes(destination.path()).to_string())
    });
    follow.end();
    konsulctl::run_ok(node, &format!("snapshot save --to {}", destination.path().display()));
    // Another bound applies at once, even if there is nothing to write.
    konsulctl::run_ok(node, &format!("snapshot follow --to {} --once --keep-mib 0", destination.path().display()));
    assert_eq!(archived_indexes(destination.path()).len(), 1, "the newest segment stays");
}

#[test]
fn the_missing_archive_error_on_a_follower_names_the_newest_backup_and_the_leader() {
    let cluster = Cluster::start(3);
    let (leader, other) = (&cluster.nodes[cluster.leader()], &cluster.nodes[cluster.followers()[0]]);
    let places = tempfile::tempdir().unwrap();
    let destination = places.path().join("leader").display().to_string();
    konsulctl::run_ok(leader, &format!("snapshot save --report --to {destination}"));
    let reported: Value = leader.client().get("/v1/cluster/backup").unwrap().json();
    let empty = places.path().join("other");
    let output = konsulctl::run(other, &format!("snapshot get {} count --at-index 1", empty.display()));
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(3) && text.contains("contains no archive"), "{output:?}");
    assert!(text.contains(reported["saved"]["time"].as_str().unwrap()), "{text} {reported}");
    assert!(text.contains(&format!("{} (the leader now)", leader.name)), "{text}");

    // A restored point in time is named by its destination, not by the temporary file that it was built in.
    assert!(write_counter(&mut leader.client(), 1));
    let entry: Vec<Value> = leader.client().get("/v1/kv/count").unwrap().json();
    let index = entry[0]["ModifyIndex"].as_u64().unwrap();
    assert!(write_counter(&mut leader.client(), 2));
    let restored = konsulctl::run_ok(leader, &format!("snapshot restore {destination} --at-index {index} --yes"));
    assert!(restored.starts_with(&format!("restored {destination} as of log entry {index} of index")), "{restored}");
    assert_eq!(konsulctl::run_ok(leader, "kv get count"), "1");
}

#[test]
fn the_newest_state_of_a_lost_cluster_is_restored_in_another_one() {
    const VALUE: [u8; 4] = [0xff, 0xfe, 0, 1];
    let cluster = Cluster::start(1);
    let lost = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let destination = dir.path().display().to_string();
    konsulctl::run_ok(lost, &format!("snapshot save --to {destination}"));
    assert!(lost.client().put("bytes", "", &VALUE).unwrap().is_true());
    konsulctl::run_ok(lost, &format!("snapshot follow --to {destination} --once"));
    let index = archive(lost).index;
    let then = konsulctl::run(lost, &format!("snapshot get {destination} bytes --at-index {index} --raw"));
    assert_eq!(then.stdout, VALUE, "{then:?}");
    drop(cluster);
    let cluster = Cluster::start(1);
    let new = &cluster.nodes[0];
    // The new cluster has its own backups there before anybody restores the old one.
    konsulctl::run_ok(new, &format!("snapshot save --to {destination}"));
    konsulctl::run_ok(new, &format!("snapshot restore {destination} --allow-cluster-change --yes"));
    assert_eq!(new.client().get("/v1/kv/bytes?raw").unwrap().body, VALUE);
}

#[test]
fn a_command_that_is_killed_after_the_replay_leaves_no_copy_of_the_log() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let [backups, scratch] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let destination = backups.path().display().to_string();
    konsulctl::run_ok(node, &format!("snapshot save --to {destination}"));
    assert!(node.client().put("secret", "", b"x").unwrap().is_true());
    konsulctl::run_ok(node, &format!("snapshot follow --to {destination} --once"));
    let mut command = Command::new(program());
    command.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(node)).env("TMPDIR", scratch.path());
    let mut child = command
        .args(["snapshot", "restore", &destination, "--yes", "--no-backup"])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    assert!(BufReader::new(child.stderr.as_mut().unwrap()).lines().any(|line| line.unwrap().contains("segment")));
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(scratch.path().read_dir().unwrap().count(), 0);
}

#[test]
fn the_log_archiver_stops_promptly_while_systemd_holds_the_socket_of_a_crashed_node() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let destination = tempfile::tempdir().unwrap();
    // The test gives up before a request does.
    let mut follow = LogArchiver::with(node, destination.path(), &["--timeout", "10m"]);
    wait_archive(destination.path(), "/e0/");
    node.kill9();
    // Connections are accepted, and nobody answers.
    let path = node.data_dir.join("admin.sock");
    std::fs::remove_file(&path).unwrap();
    let socket = UnixListener::bind(path).unwrap();
    drop(socket.accept().unwrap());
    let requested = socket.accept().unwrap();
    follow.end();
    drop(requested);
}
