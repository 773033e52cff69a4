//! Runs konsulctl.

use super::server::Server;
use std::{
    io::Write as _,
    path::Path,
    process::{Command, Output, Stdio},
};

/// Returns a command that runs konsulctl in `dir` against `server`.
pub(crate) fn konsulctl(server: &Server, dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_konsulctl"));
    command.env_remove("CONSUL_HTTP_ADDR").env("KONSUL_HTTP_ADDR", server.url()).current_dir(dir).stdin(Stdio::null());
    command
}

/// Runs konsulctl to its end.
pub(crate) fn run(server: &Server, dir: &Path, args: &[&str]) -> Output {
    konsulctl(server, dir).args(args).output().expect("run konsulctl")
}

/// Runs konsulctl with these bytes on stdin.
pub(crate) fn run_with(server: &Server, dir: &Path, args: &[&str], stdin: &[u8]) -> Output {
    let mut command = konsulctl(server, dir);
    command.args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("run konsulctl");
    // konsulctl may end without reading its input.
    let written = child.stdin.take().expect("stdin").write_all(stdin);
    assert!(written.as_ref().err().is_none_or(|error| error.kind() == std::io::ErrorKind::BrokenPipe), "{written:?}");
    child.wait_with_output().expect("wait")
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Fails with the program's output unless it ended with this code.
#[track_caller]
pub(crate) fn assert_code(output: &Output, code: i32) {
    assert_eq!(output.status.code(), Some(code), "stdout: {}\nstderr: {}", stdout(output), stderr(output));
}
