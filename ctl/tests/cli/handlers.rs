//! `konsulctl watch`: runs a command for each state.

use super::{
    run::{assert_code, konsulctl, run, stderr, stdout},
    server::Server,
};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};
use tempfile::tempdir;

/// Waits until the file has this content.
fn wait_for_content(file: &Path, text: &str) {
    let end = Instant::now() + Duration::from_secs(30);
    loop {
        let found = fs::read_to_string(file).unwrap_or_default();
        if found == text {
            return;
        }
        assert!(Instant::now() < end, "{found:?} is not {text:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn watch_runs_its_handler_at_the_start_and_after_each_change_until_sigterm() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    let seen = dir.path().join("seen");
    let handler = r#"grep -o '"Value":"[^"]*"\|null' >>seen; echo "$KONSUL_INDEX" >>seen"#;
    let mut command = konsulctl(&server, dir.path());
    command.args(["watch", "key", "a", "--settle", "0ms", "--", "sh", "-c", handler]);
    let mut watch = command.spawn().expect("run konsulctl");
    wait_for_content(&seen, "null\n10\n");
    server.put("a", b"1");
    wait_for_content(&seen, "null\n10\n\"Value\":\"MQ==\"\n11\n");
    kill_process(Pid::from_child(&watch), Signal::TERM).expect("kill");
    assert_eq!(watch.wait().expect("wait").code(), Some(0));
}

#[test]
fn with_skip_first_a_watch_runs_its_handler_only_after_a_change() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    server.put("p/a", b"1");
    let mut command = konsulctl(&server, dir.path());
    command.args([
        "watch",
        "prefix",
        "p/",
        "--skip-first",
        "--once",
        "--settle",
        "0ms",
        "--",
        "sh",
        "-c",
        "cat >>seen",
    ]);
    let mut watch = command.spawn().expect("run konsulctl");
    server.wait_until(|s| s.requests.iter().any(|request| request.contains("index=11")));
    // This wakes the watch, but changes nothing under its prefix.
    server.put("other", b"1");
    server.wait_until(|s| s.requests.iter().any(|request| request.contains("index=12")));
    server.put("p/a", b"2");
    assert_eq!(watch.wait().expect("wait").code(), Some(0));
    let seen = fs::read_to_string(dir.path().join("seen")).expect("read");
    assert!(seen.lines().count() == 1 && seen.contains(r#""Value":"Mg==""#), "{seen}");
}

#[test]
fn after_an_outage_a_watch_does_not_wait_for_a_write_that_a_recovery_has_discarded() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    server.put("a", b"discarded");
    let handler = "echo $KONSUL_INDEX >>seen; until test -e outage; do sleep 0.01; done";
    let mut command = konsulctl(&server, dir.path());
    command.args(["watch", "key", "a", "--settle", "0ms", "--", "sh", "-c", handler]);
    let mut watch = command.spawn().expect("run konsulctl");
    wait_for_content(&dir.path().join("seen"), "11\n");
    server.with(|s| s.is_leaderless = true);
    fs::write(dir.path().join("outage"), "").expect("write");
    server.wait_until(|s| s.requests.iter().any(|request| request.contains("index=11")));
    server.with(|s| s.index = 4);
    server.put("a", b"recovered");
    server.with(|s| s.is_leaderless = false);
    wait_for_content(&dir.path().join("seen"), "11\n5\n");
    watch.kill().expect("kill");
    watch.wait().expect("wait");
}

#[test]
fn a_failed_watch_handler_runs_again_with_the_same_input() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    server.put("p/a", b"1");
    let seen = dir.path().join("seen");
    let handler = "echo run >>seen; test \"$(wc -l <seen)\" -ge 2";
    let mut command = konsulctl(&server, dir.path());
    command.args(["watch", "prefix", "p/", "--settle", "0ms", "--", "sh", "-c", handler]);
    let mut watch = command.spawn().expect("run konsulctl");
    wait_for_content(&seen, "run\nrun\n");
    watch.kill().expect("kill");
    watch.wait().expect("wait");
}

#[test]
fn watch_once_exits_with_the_code_of_the_command() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    assert_code(&run(&server, dir.path(), &["watch", "service", "web", "--once", "--", "sh", "-c", "exit 7"]), 7);
    let missing = run(&server, dir.path(), &["watch", "nodes", "--once", "--", "./none"]);
    assert_code(&missing, 1);
    assert!(stderr(&missing).contains("run ./none"), "{}", stderr(&missing));
}

#[test]
fn a_command_line_of_the_unit_with_shell_syntax_runs_whole() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    let line = "echo stop && echo start # why";
    let run_line = |variable: &str| {
        let mut command = konsulctl(&server, dir.path());
        command.env("COMMAND", variable).args(["watch", "key", "a", "--once", "--"]).args(line.split(' '));
        stdout(&command.output().expect("run konsulctl"))
    };
    assert_eq!(run_line(line), "stop\nstart\n");
    assert_eq!(run_line(""), "stop && echo start # why\n", "arguments from elsewhere stay arguments");
}

#[test]
fn a_directory_in_place_stays_a_plain_directory() {
    let (server, dir) = (Server::start(), tempdir().expect("directory"));
    for key in ["a", "b"] {
        server.put(&format!("p/{key}"), b"1");
        let args = ["watch", "prefix", "p/", "--once", "--directory", "files", "--in-place"];
        assert_code(&run(&server, dir.path(), &args), 0);
        assert_eq!(fs::read(dir.path().join("files").join(key)).expect("a file"), b"1");
    }
    assert!(!dir.path().join("files").is_symlink());
}
