//! `konsulctl lock` runs a command under a lock, and `konsulctl sessions` shows the holder.

use crate::support::wait::ensure;
use crate::support::{Cluster, Node, ctl, konsulctl, wait_until};
use konsul_api::session::SessionStatus;
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Output, Stdio};

/// Returns a `konsulctl lock` command with these arguments and a shell script to run.
fn lock(node: &Node, words: &str, script: &str) -> Command {
    let mut command = Command::new(ctl::konsulctl());
    command.env("KONSUL_HTTP_ADDR", format!("http://{}", node.http)).arg("lock").args(words.split(' '));
    command.args(["--", "sh", "-c", script]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn code_and_output(output: &Output) -> (Option<i32>, String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

fn sessions(node: &Node) -> Vec<SessionStatus> {
    serde_json::from_str(&konsulctl::run_ok(node, "sessions list --json")).unwrap()
}

/// Waits until a session holds this lock, and returns the session's id.
#[track_caller]
fn holder(node: &Node, key: &str) -> String {
    wait_until("the lock is taken", || {
        let sessions = sessions(node);
        let holder = sessions.iter().find(|session| session.locks.iter().any(|lock| lock.key == key));
        holder.map(|session| session.id.clone()).ok_or_else(|| format!("{sessions:?}"))
    })
}

fn hold(node: &Node, words: &str) -> Child {
    lock(node, words, "exec sleep 600").spawn().unwrap()
}

#[test]
fn a_command_runs_only_while_it_holds_the_lock() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];

    let done = lock(node, "jobs/a", r#"echo "$KONSUL_LOCK_KEY $KONSUL_LOCK_INDEX"; exit 42"#).output().unwrap();
    assert_eq!(code_and_output(&done), (Some(42), "jobs/a 1".to_owned(), String::new()));
    let killed = lock(node, "jobs/a", "kill -KILL $$").output().unwrap();
    assert_eq!(code_and_output(&killed), (Some(137), String::new(), String::new()));
    assert_eq!(sessions(node), [], "both gave the lock back, and ended their sessions");

    let last_run = r#"{"host":"n7","started":"2026-01-01T00:00:00.000Z","exit_code":3}"#;
    konsulctl::run_ok(node, &format!("kv put jobs/a {last_run}"));
    assert!(lock(node, "jobs/a", "true").status().unwrap().success());
    assert_eq!(konsulctl::run_ok(node, "kv get jobs/a"), last_run, "the record of --once-per stays");

    konsulctl::run_ok(node, "kv put app/config valuable");
    let data = code_and_output(&lock(node, "app/config", "echo ran").output().unwrap());
    assert!(data.0 == Some(1) && data.2.contains("a lock would overwrite"), "{data:?}");
    assert_eq!(konsulctl::run_ok(node, "kv get app/config"), "valuable");

    let first = hold(node, "jobs/a --name backup");
    let id = holder(node, "jobs/a");
    assert!(konsulctl::run_ok(node, "sessions list").contains("backup"));
    let refused = lock(node, "jobs/a --try 0s", "echo ran").output().unwrap();
    let (code, _, why) = code_and_output(&refused);
    let owner = format!("(session {id}); the command was not run");
    assert!(code == Some(3) && why.starts_with("Error: jobs/a is locked by ") && why.ends_with(&owner), "{why}");

    let waiting = lock(node, "jobs/a", "echo $KONSUL_LOCK_INDEX").spawn().unwrap();
    wait_until("the second one waits", || ensure(sessions(node).len() == 2, "not yet"));
    // This has the same effect as a first client that hung for too long.
    konsulctl::run_ok(node, &format!("sessions end {id}"));
    let (code, _, why) = code_and_output(&first.wait_with_output().unwrap());
    assert_eq!(code, Some(7), "{why}");
    assert!(why.contains("the lock on jobs/a was lost, and the command was stopped"), "{why}");
    assert_eq!(code_and_output(&waiting.wait_with_output().unwrap()).1, "5");
}

/// Starts a script under `lock`, without a terminal. Returns the lines that it prints.
fn start_script(node: &Node, words: &str, script: &str) -> (Child, impl Iterator<Item = String> + use<>) {
    let mut command = Command::new("setsid");
    command.arg(ctl::konsulctl()).env("KONSUL_HTTP_ADDR", format!("http://{}", node.http));
    command.arg("lock").args(words.split(' ')).args(["--", "sh", "-c", script]);
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let lines = BufReader::new(process.stdout.take().unwrap()).lines().map(Result::unwrap);
    (process, lines)
}

fn exists(process: &str) -> bool {
    std::path::Path::new("/proc").join(process).exists()
}

#[test]
fn a_deleted_key_is_blocked_until_its_command_has_ended() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    // With this TTL, only the release can lift the block in time.
    let script = "trap 'echo stopping; exec cat' TERM; (echo started; exec sleep 600)";
    let (mut first, mut lines) = start_script(node, "worker/lock --ttl 1h", script);
    assert_eq!(lines.next().unwrap(), "started");
    let input = first.stdin.take();
    // The frozen holder cannot release the key.
    kill_process(Pid::from_child(&first), Signal::STOP).unwrap();
    konsulctl::run_ok(node, "kv delete worker/ --recurse");
    let refused = code_and_output(&lock(node, "worker/lock --try 0s", "echo ran").output().unwrap());
    kill_process(Pid::from_child(&first), Signal::CONT).unwrap();
    assert!(refused.0 == Some(3) && refused.2.contains("former holder"), "{refused:?}");

    assert_eq!(lines.next().unwrap(), "stopping");
    drop(input);
    assert_eq!(first.wait().unwrap().code(), Some(7));
    assert!(lock(node, "worker/lock --try 60s", "true").status().unwrap().success());
}

#[test]
fn all_processes_of_a_command_end_when_its_holder_is_killed() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let script = r#"sleep 600 & echo $$ $!; setsid sh -c 'trap "" TERM; echo $$; exec sleep 600'; exit"#;
    let (mut first, lines) = start_script(node, "jobs/a --ttl 1h", script);
    let processes = lines.take(2).collect::<Vec<_>>().join(" ");
    let id = holder(node, "jobs/a");
    first.kill().unwrap();
    first.wait().unwrap();
    wait_until("its processes end", || ensure(!processes.split(' ').any(exists), &processes));

    // Only an operator knows that now.
    konsulctl::run_ok(node, &format!("sessions end {id}"));
    assert_eq!(lock(node, "jobs/a --try 0s", "true").output().unwrap().status.code(), Some(3));
    assert_eq!(konsulctl::run_ok(node, &format!("sessions unblock {id}")), "unblocked: jobs/a");
    assert!(lock(node, "jobs/a --try 0s", "true").status().unwrap().success());
}

#[test]
fn a_background_job_keeps_the_lock_and_a_daemon_does_not() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let script = "exec 3<&0; cat <&3 & setsid sleep 600 & echo $$ $!; exit 5";
    let (mut first, mut lines) = start_script(node, "jobs/a", script);
    let line = lines.next().unwrap();
    let (shell, daemon) = line.split_once(' ').unwrap();
    wait_until("the script has ended", || ensure(!exists(shell), shell));
    assert_eq!(lock(node, "jobs/a --try 1s", "true").output().unwrap().status.code(), Some(3));
    drop(first.stdin.take());
    assert_eq!(first.wait().unwrap().code(), Some(5));
    kill_process(Pid::from_raw(daemon.parse().unwrap()).unwrap(), Signal::KILL).expect("the daemon still runs");
}

#[test]
fn a_lock_can_have_several_holders() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let mut running: Vec<Child> = (0..2).map(|_| hold(node, "jobs/b -n 2")).collect();
    let [first, _] = ["jobs/b/1", "jobs/b/2"].map(|key| holder(node, key));
    let third = lock(node, "jobs/b -n 2 --try 0s", "echo ran").output().unwrap();
    assert_eq!(code_and_output(&third).0, Some(3));
    assert!(konsulctl::run_ok(node, &format!("sessions info {first}")).contains("jobs/b/1"));
    for command in &mut running {
        // SIGTERM is forwarded to the command, and the lock is released after the command has ended.
        kill_process(Pid::from_child(command), Signal::TERM).unwrap();
        assert_eq!(command.wait().unwrap().code(), Some(143));
    }
    assert_eq!(sessions(node), []);
}

/// Runs a script under `lock`, and stops that when the script has printed "started". Returns its further lines.
fn start_and_stop_unit(node: &Node, script: &str) -> (Child, impl Iterator<Item = String> + use<>) {
    let (unit, mut lines) = start_script(node, "worker", script);
    assert_eq!(lines.next().unwrap(), "started");
    kill_process(Pid::from_child(&unit), Signal::TERM).unwrap();
    (unit, lines)
}

#[test]
fn a_stopping_unit_keeps_its_lock_until_the_application_of_a_start_script_has_ended() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let application = r#"sh -c 'trap "echo saving; cat" TERM; (echo started; exec sleep 600)'"#;
    // `timeout` leaves the process group.
    for wrapper in ["", "timeout 600"] {
        let (mut unit, mut lines) = start_and_stop_unit(node, &format!("{wrapper} {application}; exit"));
        assert_eq!(lines.next().unwrap(), "saving");
        assert_eq!(lock(node, "worker --try 1s", "true").output().unwrap().status.code(), Some(3));
        drop(unit.stdin.take());
        assert_eq!(unit.wait().unwrap().code(), Some(143));
        assert_eq!(sessions(node), []);
    }
}

#[test]
fn a_stopping_unit_releases_its_lock_although_a_helper_of_its_application_ignores_sigterm() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let script = r#"exec 3<&0; trap "exit 0" TERM; (trap "" TERM; echo started; exec cat <&3) & wait"#;
    let (mut unit, _lines) = start_and_stop_unit(node, script);
    let status = wait_until("the unit stops", || unit.try_wait().unwrap().ok_or_else(|| "it runs".to_owned()));
    assert!(status.success());
    assert_eq!(sessions(node), []);
}

#[test]
fn a_lost_lock_kills_a_process_that_has_left_the_group_and_ignores_sigterm() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let (mut job, mut lines) =
        start_script(node, "jobs/a", r#"setsid sh -c 'trap "" TERM; echo $$; exec sleep 600'; exit"#);
    let process = lines.next().unwrap();
    konsulctl::run_ok(node, &format!("sessions end {}", holder(node, "jobs/a")));
    assert_eq!(job.wait().unwrap().code(), Some(7));
    assert!(!exists(&process));
}
