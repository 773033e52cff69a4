//! A fault in each step that replaces the keys. The command, the journal and the audit report what has happened, and no key is left over.

use super::start_behind_relays;
use crate::support::archives::{archive, keys, put, verify};
use crate::support::cluster::{Disk, Formation};
use crate::support::ctl::konsulctl as program;
use crate::support::members::wait_audited;
use crate::support::wait::{ensure, wait_with_extra};
use crate::support::{Cluster, Node, Options, konsulctl, mount, skip, wait_until};
use konsul_api::audit::AuditRow;
use rustix::process::{Pid, Signal, kill_process};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::sync::watch;

const ROUND_TRIP: Duration = Duration::from_millis(400);
/// Each of them is staged in a log entry of its own, and four are deleted in one.
const LARGE_KEYS: u64 = 32;
const VALUE_BYTES: u64 = 256 << 10;
/// The time after which the leader aborts a restore that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const RESTORED: &str = "the state was replaced by that of an archive";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Staging,
    Switch,
    Sweep,
}

const STEPS: [Step; 3] = [Step::Staging, Step::Switch, Step::Sweep];

/// Three voters, and their own archive. n1 leads, and n2 restores.
struct Scene {
    cluster: Cluster,
    round_trip: watch::Sender<Duration>,
    file: String,
    _relays: Runtime,
}

impl Scene {
    fn new(disk: Disk) -> Scene {
        let relays = Runtime::new().unwrap();
        let formation = Formation::Custom("form = \"init\"".to_owned());
        let raft = "propose_timeout = \"4s\"\nhold = \"4s\"\nkeep_entries = 1";
        let cluster = Cluster::prepare(Options { nodes: 3, formation, raft, disk, ..Options::default() });
        let round_trip = start_behind_relays(&cluster, &relays);
        let node = &cluster.nodes[0];
        put(node, "color", "archived");
        let value = "x".repeat(VALUE_BYTES.try_into().unwrap());
        (0..LARGE_KEYS).for_each(|n| put(node, &format!("large/{n}"), &value));
        let file = cluster.dir.join("own.kbs").display().to_string();
        konsulctl::run_ok(node, &format!("snapshot save {file}"));
        Scene { cluster, round_trip, file, _relays: relays }
    }

    /// Waits until n1 leads, and changes a key.
    fn prepare(&self) {
        self.cluster.wait_healthy();
        let leader = &self.cluster.nodes[0];
        wait_until("n1 leads", || match self.cluster.leader() {
            0 => Ok(()),
            _ => Err(format!("{:?}", konsulctl::run(leader, "cluster transfer-leadership n1"))),
        });
        put(leader, "color", "old");
    }

    /// Starts a restore, and returns when it is in the middle of this step.
    fn restore_until(&self, step: Step) -> Child {
        let node = &self.cluster.nodes[1];
        let words = match step {
            Step::Staging => "the restore stages the keys",
            Step::Switch => "\"part\":\"Keys\"",
            Step::Sweep => RESTORED,
        };
        let logged = || node.log_text().matches(words).count();
        let before = logged();
        self.round_trip.send_replace(ROUND_TRIP);
        let mut command = Command::new(program());
        command.env("KONSUL_HTTP_ADDR", konsulctl::admin_socket(node)).args([
            "snapshot",
            "restore",
            &self.file,
            "--yes",
            "--no-backup",
        ]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        wait_until(words, || ensure(logged() > before, "not logged"));
        // The status would ask the other members, and the step could end during that round trip.
        let end_of_log = || self.cluster.nodes[0].metric("konsul_raft_last_log_index", "");
        // The commit has reached the leader, or two other steps have.
        let wanted = end_of_log().unwrap() + if step == Step::Switch { 1.0 } else { 2.0 };
        wait_until("further entries", || ensure(end_of_log()? >= wanted, "fewer"));
        child
    }

    fn is_restored(&self) -> bool {
        self.cluster.nodes[0].get("/v1/kv/color?raw&consistent").unwrap().text() == "archived"
    }

    /// Returns how many restores have succeeded, according to the journal and to the audit.
    fn successes(&self) -> Result<[usize; 2], String> {
        let node = &self.cluster.nodes[1];
        let rows: Vec<AuditRow> = node.get("/v1/cluster/audit").map_err(|error| error.to_string())?.json();
        let successes = rows.iter().filter(|row| row.event == "kv.restore" && row.outcome == "ok");
        Ok([node.log_text().matches(RESTORED).count(), successes.count()])
    }

    /// Waits until a backup has only one set of keys.
    fn wait_nothing_left_over(&self) {
        wait_with_extra(STALL_TIMEOUT, "no key is left over", || {
            std::thread::sleep(Duration::from_secs(1));
            let (facts, _) = archive(&self.cluster.nodes[0], "");
            assert_eq!(facts.keys, LARGE_KEYS + 1);
            ensure(facts.plain_bytes < (LARGE_KEYS + 1) * VALUE_BYTES, format!("{} bytes", facts.plain_bytes))
        });
        self.cluster.assert_digests_equal();
    }

    /// Runs a restore with a fault that its server survives. Returns whether it has succeeded.
    fn restore_with(&self, step: Step, fault: impl FnOnce(&Child)) -> bool {
        let before = self.cluster.nodes[1].log_text().matches(RESTORED).count();
        let restore = self.restore_until(step);
        fault(&restore);
        self.round_trip.send_replace(Duration::ZERO);
        let output = restore.wait_with_output().unwrap();
        self.cluster.wait_healthy();
        let is_restored = self.is_restored();
        let error = String::from_utf8_lossy(&output.stderr);
        println!("{step:?}: {}, {error}", output.status);
        // With 7, a server that the fault has stopped is missing from the comparison.
        assert_eq!(matches!(output.status.code(), Some(0 | 7)), is_restored, "{step:?}: {error}");
        assert!(is_restored || error.contains("nothing was changed"), "{step:?}: {error}");
        let expected = [before + usize::from(is_restored); 2];
        wait_until("the journal and the audit agree", || {
            self.successes().and_then(|seen| ensure(seen == expected, format!("{seen:?}")))
        });
        self.wait_nothing_left_over();
        is_restored
    }
}

#[test]
fn a_restore_reports_its_outcome_after_a_new_leader_in_each_step() {
    let scene = Scene::new(Disk::Plain);
    let leader = &scene.cluster.nodes[0];
    for step in STEPS {
        scene.prepare();
        let is_restored = scene.restore_with(step, |_| {
            leader.kill9();
            scene.round_trip.send_replace(Duration::ZERO);
            scene.cluster.leader_among(&[&scene.cluster.nodes[1], &scene.cluster.nodes[2]]);
            leader.start();
        });
        assert!(is_restored || step == Step::Switch, "{step:?}");
    }
}

#[test]
fn a_step_of_the_staging_that_gets_no_confirmation_is_repeated() {
    let scene = Scene::new(Disk::Plain);
    let [leader, restoring, third] = [0, 1, 2].map(|at| &scene.cluster.nodes[at]);
    scene.prepare();
    assert!(scene.restore_with(Step::Staging, |_| {
        [leader, third].iter().for_each(|node| node.pause());
        restoring.wait_log(&["a step of the restore is not confirmed, and is repeated"]);
        [leader, third].iter().for_each(|node| node.resume());
    }));
}

#[test]
fn a_restore_whose_last_step_outlasts_the_time_limit_of_a_write_waits_for_its_outcome() {
    let scene = Scene::new(Disk::Plain);
    let [leader, restoring, third] = [0, 1, 2].map(|at| &scene.cluster.nodes[at]);
    scene.prepare();
    scene.restore_with(Step::Switch, |_| {
        [leader, third].iter().for_each(|node| node.pause());
        restoring.wait_log(&["the last step of the restore is not confirmed yet"]);
        [leader, third].iter().for_each(|node| node.resume());
    });
}

#[test]
fn a_follower_continues_a_restore_from_a_snapshot_of_each_step() {
    let scene = Scene::new(Disk::Plain);
    let [leader, away] = [0, 2].map(|at| &scene.cluster.nodes[at]);
    for step in STEPS {
        scene.prepare();
        away.terminate();
        let missed = leader.status().unwrap().node.last_log_index + 1;
        let is_restored = scene.restore_with(step, |_| {
            wait_until("the log is purged", || {
                konsulctl::run_ok(leader, "cluster snapshot");
                let reply = leader.get(&format!("/v1/cluster/log?after={missed}&every=1ms")).unwrap();
                ensure(reply.status == 404, "the leader has the entry")
            });
            away.start();
            wait_until("a snapshot is installed", || {
                ensure(away.metric("konsul_raft_snapshots_total", "op=\"install\",result=\"ok\"")? >= 1.0, "none")
            });
        });
        assert!(is_restored, "{step:?}");
    }
}

#[test]
fn a_backup_of_each_step_has_whole_keys_and_its_log_replays_the_restore() {
    let scene = Scene::new(Disk::Plain);
    let leader = &scene.cluster.nodes[0];
    for step in STEPS {
        scene.prepare();
        let place = scene.cluster.dir.join(format!("{step:?}")).display().to_string();
        let mut saved = Vec::new();
        let is_restored = scene.restore_with(step, |_| {
            saved = archive(leader, "?stale").1;
            konsulctl::run_ok(leader, &format!("snapshot save --to {place}"));
            konsulctl::run_ok(leader, &format!("snapshot follow --to {place} --once"));
        });
        assert!(is_restored, "{step:?}");
        verify(&scene.cluster.dir, &saved);
        assert_eq!(keys(&scene.cluster.dir, &saved, "").len(), usize::try_from(LARGE_KEYS + 1).unwrap());
        let index = leader.status().unwrap().node.applied_index;
        assert_eq!(konsulctl::run_ok(leader, &format!("snapshot get {place} color --at-index {index}")), "archived");
        let file = scene.cluster.dir.join("step.kbs");
        std::fs::write(&file, &saved).unwrap();
        konsulctl::run_ok(&scene.cluster.nodes[1], &format!("snapshot restore {} --yes", file.display()));
        assert!(step == Step::Switch || scene.is_restored() == (step == Step::Sweep), "{step:?}");
        scene.wait_nothing_left_over();
    }
}

#[test]
fn after_a_power_cut_in_each_step_the_leader_deletes_what_the_restore_has_left() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    let scene = Scene::new(Disk::Shared(mount::ext4_gibibyte));
    let disk = scene.cluster.dir.join("nodes");
    for step in STEPS {
        scene.prepare();
        let restore = scene.restore_until(step);
        mount::cut_power(&disk);
        scene.cluster.nodes.iter().for_each(Node::kill9);
        let output = restore.wait_with_output().unwrap();
        scene.round_trip.send_replace(Duration::ZERO);
        mount::mount_again(&disk);
        scene.cluster.nodes.iter().for_each(Node::start);
        scene.cluster.wait_healthy();
        scene.wait_nothing_left_over();
        let error = String::from_utf8_lossy(&output.stderr);
        if !error.contains("the outcome of the restore is unknown") {
            // With 7, the power cut has interrupted the comparison.
            assert_eq!(matches!(output.status.code(), Some(0 | 7)), scene.is_restored(), "{step:?}: {error}");
        }
        assert!(step == Step::Switch || scene.is_restored() == (step == Step::Sweep), "{step:?}");
    }
    wait_audited(&scene.cluster.nodes[0], "kv.restore", &["leader", "without progress"]);
}

#[test]
fn the_audit_shows_the_outcome_of_a_restore_whose_server_was_killed_at_the_switch() {
    let scene = Scene::new(Disk::Plain);
    let restoring = &scene.cluster.nodes[1];
    scene.prepare();
    let restore = scene.restore_until(Step::Switch);
    restoring.kill9();
    scene.round_trip.send_replace(Duration::ZERO);
    let output = restore.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("`konsulctl audit`"), "{output:?}");
    restoring.start();
    scene.cluster.wait_healthy();
    let [_, audited] = scene.successes().unwrap();
    assert_eq!(audited, usize::from(scene.is_restored()));
}

#[test]
fn ctrl_c_aborts_a_restore_only_while_it_stages() {
    let scene = Scene::new(Disk::Plain);
    let interrupt = |restore: &Child| kill_process(Pid::from_child(restore), Signal::INT).unwrap();
    for (step, is_restored) in [(Step::Staging, false), (Step::Switch, true)] {
        scene.prepare();
        let outcome = scene.restore_with(step, |restore| {
            interrupt(restore);
            // The staging must stay slow until the request to abort has arrived.
            scene.cluster.nodes[1].wait_log(&[if is_restored { RESTORED } else { "aborted on request" }]);
        });
        assert_eq!(outcome, is_restored);
    }
    wait_audited(&scene.cluster.nodes[0], "kv.restore", &["aborted on request; nothing was changed"]);
}
