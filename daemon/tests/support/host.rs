//! A simulated host for a test, with its own name, network, processes, `/run` and `/var/lib`. Commands run in a shell that stays logged in.

use super::ctl::konsulctl as program;
use super::net::Net;
use super::wait::give_up;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

/// Timeout of one command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// Separates the exit code of a command from its output.
const EXIT_MARKER: &str = "== ended with";

pub(crate) struct Host {
    pub(crate) name: String,
    shell: Child,
    stdin: ChildStdin,
    output: Receiver<String>,
}

impl Host {
    /// Starts the host of the network's node `number`, with its files below `dir`. The host and all of its processes end when this value is
    /// dropped or the test ends.
    pub(crate) fn start(net: &Net, number: usize, dir: &Path) -> Host {
        let name = format!("n{number}");
        let lib = dir.join(&name);
        fs::create_dir_all(&lib).unwrap();
        let login = format!(
            "hostname {name} && mount --bind {} /var/lib && mount -t tmpfs tmpfs /run && cd /var/lib && exec sh 2>&1",
            lib.display()
        );
        let programs = program().parent().unwrap().display().to_string();
        let path = format!("{programs}:{}", std::env::var("PATH").unwrap());
        // The shell is the first process of its PID namespace, so all processes that it started end with it.
        let mut shell = Command::new("ip")
            .args(["netns", "exec", &net.netns(number)])
            .args(["unshare", "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
            .args(["sh", "-c", &login])
            .env("PATH", path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (stdin, output) = (shell.stdin.take().unwrap(), shell.stdout.take().unwrap());
        let (lines, screen) = mpsc::channel();
        // The thread ends with the shell.
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if lines.send(line).is_err() {
                    break;
                }
            }
        });
        let mut host = Host { name, shell, stdin, output: screen };
        assert_eq!(host.run_ok("hostname"), host.name);
        host
    }

    /// Runs a line, and returns its exit code and its complete output.
    pub(crate) fn run(&mut self, line: &str) -> (i32, String) {
        writeln!(self.stdin, "{line}\necho '{EXIT_MARKER}' $?").unwrap();
        let mut shown = Vec::new();
        loop {
            let line = match self.output.recv_timeout(COMMAND_TIMEOUT) {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => {
                    give_up(COMMAND_TIMEOUT, &format!("`{line}` ends on {}", self.name), &format!("{shown:#?}"))
                }
                Err(RecvTimeoutError::Disconnected) => {
                    panic!("the shell of {} ended in `{line}`: {shown:#?}", self.name)
                }
            };
            match line.strip_prefix(EXIT_MARKER) {
                Some(code) => return (code.trim().parse().unwrap(), shown.join("\n")),
                None => shown.push(line),
            }
        }
    }

    /// Runs a line that has to succeed.
    #[track_caller]
    pub(crate) fn run_ok(&mut self, line: &str) -> String {
        let (code, shown) = self.run(line);
        assert_eq!(code, 0, "{}$ {line}\n{shown}", self.name);
        shown
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The shell may have ended already.
        drop(self.shell.kill());
        drop(self.shell.wait());
    }
}
