//! moto, a simulation of AWS, in a virtual environment in the cache of the tests or below the target directory.

use serde::de::DeserializeOwned;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// Another version gets another directory.
const MOTO: &str = "moto[ec2,iam,s3,server]==5.2.7";

/// A running script that serves at a port of its choice, which it prints. It ends when its standard input is closed, and therefore always
/// with this process.
pub(crate) struct Moto<T> {
    child: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    pub(crate) startup_info: T,
}

impl<T: DeserializeOwned> Moto<T> {
    pub(crate) fn start(script: &str) -> Moto<T> {
        let mut command = Command::new(environment().join("bin/python"));
        let mut child = command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (stdin, mut stdout) = (child.stdin.take(), BufReader::new(child.stdout.take().unwrap()));
        let startup_info = serde_json::from_str(&line(&mut stdout)).unwrap();
        Moto { child, stdin, stdout, startup_info }
    }
}

impl<T> Moto<T> {
    /// Sends a command to the script, and returns its response after the command is done.
    pub(crate) fn send_command(&mut self, what: &str) -> String {
        writeln!(self.stdin.as_mut().unwrap(), "{what}").unwrap();
        line(&mut self.stdout)
    }
}

fn line(stdout: &mut BufReader<ChildStdout>) -> String {
    let mut line = String::new();
    stdout.read_line(&mut line).unwrap();
    assert!(!line.is_empty(), "moto ended");
    line.trim().to_owned()
}

impl<T> Drop for Moto<T> {
    fn drop(&mut self) {
        drop(self.stdin.take());
        self.child.wait().unwrap();
    }
}

/// Creates the virtual environment if it does not exist. This takes a minute and needs PyPI.
fn environment() -> PathBuf {
    let parent = std::env::var("TEST_CACHE").ok().filter(|cache| !cache.is_empty());
    let parent = Path::new(parent.as_deref().unwrap_or(env!("CARGO_TARGET_TMPDIR")));
    let name: String = MOTO.chars().map(|c| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' }).collect();
    let (dir, done) = (parent.join(&name), parent.join(format!("{name}.done")));
    // Another test process may be creating it.
    let lock = File::create(parent.join("moto.lock")).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive).unwrap();
    if !done.exists() {
        run(
            Command::new("python3").args(["-m", "venv", "--clear"]).arg(&dir),
            "is Python installed, with its module venv?",
        );
        run(Command::new(dir.join("bin/pip")).args(["install", "--quiet", "--no-compile", MOTO]), "is PyPI reachable?");
        fs::write(&done, "").unwrap();
    }
    dir
}

fn run(command: &mut Command, hint: &str) {
    let status = command.stdin(Stdio::null()).status();
    assert!(status.as_ref().is_ok_and(|status| status.success()), "{command:?}: {status:?} ({hint})");
}
