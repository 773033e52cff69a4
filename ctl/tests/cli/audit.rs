//! `audit --follow`.

use super::{run::konsulctl, server::Server};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    io::{BufRead as _, BufReader},
    process::Stdio,
};

#[test]
fn each_new_row_is_printed_once_until_ctrl_c() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("directory"));
    server.with(|s| s.record_audit("token.create", "http client", "ok"));
    let mut command = konsulctl(&server, dir.path());
    command.args(["audit", "--follow", "--json"]).stdout(Stdio::piped());
    let mut child = command.spawn().expect("run");
    let mut lines = BufReader::new(child.stdout.take().expect("stdout")).lines();
    let mut reported = || -> String {
        let line = lines.next().expect("a line").expect("read a line");
        let row: serde_json::Value = serde_json::from_str(&line).expect("json");
        format!("{} {}", row["id"].as_str().expect("id"), row["outcome"].as_str().expect("outcome"))
    };
    assert_eq!(reported(), "1.0 ok");
    server.with(|s| {
        s.record_audit("join", "n4", "refused: bad_proof");
        s.record_audit("join", "n4", "ok");
    });
    assert_eq!([reported(), reported()], ["2.0 refused: bad_proof", "3.0 ok"]);
    server.with(|s| s.record_audit("join", "n5", "ok"));
    assert_eq!(reported(), "4.0 ok");
    kill_process(Pid::from_child(&child), Signal::INT).expect("kill");
    assert_eq!(child.wait().expect("wait").code(), Some(0));
    assert!(lines.next().is_none(), "nothing more was printed");
}
