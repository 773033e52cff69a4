//! `kv watch`.

use super::{run::konsulctl, server::Server};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    io::{BufRead as _, BufReader, Read as _},
    process::{Child, ChildStderr, ChildStdout, Stdio},
};
use tempfile::{TempDir, tempdir};

/// A running watch.
struct Watch {
    child: Child,
    lines: BufReader<ChildStdout>,
    stderr: BufReader<ChildStderr>,
    _dir: TempDir,
}

impl Watch {
    fn start(server: &Server, args: &[&str]) -> Self {
        let dir = tempdir().expect("directory");
        let mut command = konsulctl(server, dir.path());
        command.args(["kv", "watch"]).args(args).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("run");
        let lines = BufReader::new(child.stdout.take().expect("stdout"));
        let stderr = BufReader::new(child.stderr.take().expect("stderr"));
        Self { child, lines, stderr, _dir: dir }
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.lines.read_line(&mut line).expect("read a line");
        line.trim_end().to_owned()
    }

    /// Returns the next line of stderr.
    fn stderr_line(&mut self) -> String {
        let mut line = String::new();
        self.stderr.read_line(&mut line).expect("read a note");
        line.trim_end().to_owned()
    }

    /// Returns the exit code and the remaining lines of stderr.
    fn end(mut self) -> (Option<i32>, String) {
        let mut notes = String::new();
        self.stderr.read_to_string(&mut notes).expect("read the notes");
        (self.child.wait().expect("wait").code(), notes)
    }
}

#[test]
fn every_change_of_a_key_is_printed_until_ctrl_c() {
    let server = Server::start();
    server.put("a", b"1");
    let mut watch = Watch::start(&server, &["a"]);
    assert_eq!(watch.line(), "present a 11 1");
    server.put("a", b"2");
    assert_eq!(watch.line(), "set a 12 2");
    server.with(|s| {
        s.index += 1;
        s.entries.clear();
    });
    assert_eq!(watch.line(), "deleted a");
    server.put("a", b"3");
    assert_eq!(watch.line(), "set a 14 3");
    kill_process(Pid::from_child(&watch.child), Signal::INT).expect("kill");
    assert_eq!(watch.end(), (Some(0), String::new()));
}

#[test]
fn a_prefix_watch_prints_json_and_with_the_once_flag_exits_after_the_first_change() {
    let server = Server::start();
    server.put("p/a", b"1");
    let mut watch = Watch::start(&server, &["--prefix", "p/", "--json", "--once"]);
    assert_eq!(watch.line(), r#"{"event":"present","key":"p/a","value":"MQ==","flags":0,"index":11}"#);
    server.put("p/b", b"2");
    assert_eq!(watch.line(), r#"{"event":"set","key":"p/b","value":"Mg==","flags":0,"index":12}"#);
    assert_eq!(watch.end(), (Some(0), String::new()));
}

#[test]
fn a_watch_survives_an_index_reset_and_a_lost_leader() {
    let server = Server::start();
    server.put("p/a", b"1");
    let mut watch = Watch::start(&server, &["--prefix", "p/"]);
    assert_eq!(watch.line(), "present p/a 11 1");
    // The blocking query must arrive before the leader is lost.
    server.wait_until(|s| s.requests.iter().any(|r| r.contains("index=11")));
    server.with(|s| s.is_leaderless = true);
    server.put("p/b", b"2");
    assert_eq!(watch.line(), "set p/b 12 2");
    let reported = watch.stderr_line();
    assert!(reported.contains("No cluster leader (") && reported.contains("; trying again in 100ms"), "{reported}");
    // A recovery discards the last writes.
    server.with(|s| s.index = 4);
    server.put("p/c", b"3");
    server.with(|s| s.is_leaderless = false);
    assert_eq!(watch.line(), "set p/c 5 3");
    assert_eq!(server.count_requests("index=12"), 1, "the watch has waited for the discarded write again");
    server.put("p/c", b"4");
    assert_eq!(watch.line(), "set p/c 6 4");
    watch.child.kill().expect("kill");
    watch.child.wait().expect("wait");
}

#[test]
fn a_watch_of_a_key_with_a_leading_slash_suggests_the_key_without_the_slash() {
    let server = Server::start();
    let mut watch = Watch::start(&server, &["/app/color"]);
    assert_eq!(watch.stderr_line(), "no key begins with '/app/color'; did you mean 'app/color'?");
    watch.child.kill().expect("kill");
    watch.end();
}

#[test]
fn a_watch_of_a_key_that_looks_like_a_prefix_suggests_the_prefix_option() {
    let server = Server::start();
    let mut watch = Watch::start(&server, &["app/"]);
    assert_eq!(watch.stderr_line(), "Note: this watches only the key app/; for the keys under it, use --prefix app/");
    kill_process(Pid::from_child(&watch.child), Signal::INT).expect("kill");
    assert_eq!(watch.end(), (Some(0), String::new()));
}
