//! A real konsuld process, and the operations of the tests on it.

use super::http::{Http, Reply, RequestError};
use super::wait::{ensure, wait_until};
use konsul_api::cluster::ClusterStatus;
use konsul_api::health::Health;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, OpenOptions};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Timeout of status requests. A healthy node answers them at once.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Script that starts the binary in its arguments. The binary gets the standard input as its socket for HTTP, as systemd would pass it.
const ACTIVATION_SCRIPT: &str = "LISTEN_PID=$$ LISTEN_FDS=1 LISTEN_FDNAMES=http exec \"$@\" 3<&0 </dev/null";

/// Returns the path of the konsuld that was built from this source tree.
pub(crate) fn own_binary() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_konsuld"))
}

pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) http: SocketAddr,
    pub(crate) data_dir: PathBuf,
    pub(crate) state_dir: PathBuf,
    pub(crate) config: PathBuf,
    pub(super) log: PathBuf,
    pub(super) netns: Option<String>,
    /// The credentials directory that systemd would pass. The process gets its path if the directory exists.
    pub(crate) credentials: PathBuf,
    /// The binary to start: the konsuld of this source tree, or another one.
    pub(super) binary: Mutex<PathBuf>,
    /// The socket for HTTP, if the test holds it. Each process gets a copy.
    pub(super) socket: Mutex<Option<TcpListener>>,
    pub(super) child: Mutex<Option<Child>>,
    /// Whether a cluster that this node forms has access control, as by default.
    pub(super) forms_closed: bool,
}

impl Node {
    /// Starts the process, without waiting until it serves requests.
    pub(crate) fn start(&self) {
        let mut child = self.child.lock().unwrap();
        assert!(child.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log).unwrap();
        let daemon = self.binary.lock().unwrap().clone();
        let socket = self.socket.lock().unwrap().as_ref().map(|socket| OwnedFd::from(socket.try_clone().unwrap()));
        let mut command = match (&self.netns, &socket) {
            (Some(netns), _) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", netns]).arg(daemon);
                command
            }
            (None, Some(_)) => {
                let mut command = Command::new("bash");
                command.args(["-c", ACTIVATION_SCRIPT, "bash"]).arg(daemon);
                command
            }
            (None, None) => Command::new(daemon),
        };
        command.arg("--config").arg(&self.config);
        command.env("RUNTIME_DIRECTORY", self.runtime_dir());
        // A variable, because earlier releases refuse a file with this key.
        if !self.forms_closed {
            command.env("KONSUL_CLUSTER_OPEN", "true");
        }
        if self.credentials.exists() {
            command.env("CREDENTIALS_DIRECTORY", &self.credentials);
        }
        let input = socket.map_or_else(Stdio::null, Stdio::from);
        command.stdin(input).stdout(Stdio::null()).stderr(log);
        *child = Some(command.spawn().unwrap());
    }

    /// Opens the socket for HTTP, which each process gets from the next start on. Clients can also connect while none runs, as with systemd.
    pub(crate) fn hold_socket(&self) {
        *self.socket.lock().unwrap() = Some(TcpListener::bind(self.http).unwrap());
    }

    /// Sets another binary, which is used from the next start on.
    pub(crate) fn install(&self, binary: &Path) {
        *self.binary.lock().unwrap() = binary.to_owned();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let child = self.child.lock().unwrap();
        let child = child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name));
        kill_process(Pid::from_child(child), signal).unwrap();
    }

    pub(crate) fn is_running(&self) -> bool {
        self.child.lock().unwrap().is_some()
    }

    /// Returns the id of the running process.
    pub(crate) fn process_id(&self) -> u32 {
        let child = self.child.lock().unwrap();
        child.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name)).id()
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill9(&self) {
        // This also runs while a test fails, when another thread may have panicked with the lock.
        if let Some(mut child) = self.child.lock().unwrap_or_else(PoisonError::into_inner).take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Pauses the process. Its connections stay open.
    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
        // The signal takes effect when one thread has received it. Until then, the others still serve requests.
        wait_until(&format!("{} has stopped", self.name), || {
            let threads = self.threads();
            ensure(threads.contains("(stopped)") || threads.contains("(tracing stop)"), threads)
        });
    }

    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGHUP, after which the node reads its configuration again.
    pub(crate) fn sighup(&self) {
        self.signal(Signal::HUP);
    }

    /// Stops the process with SIGTERM, as systemd does, and checks that it ends successfully.
    pub(crate) fn terminate(&self) {
        self.signal(Signal::TERM);
        let status = self.wait_exit();
        assert!(status.success(), "{} was asked to stop and ended with {status}", self.name);
    }

    /// Waits until the process ends by itself.
    pub(crate) fn wait_exit(&self) -> ExitStatus {
        let status = wait_until(&format!("{} ends", self.name), || {
            let mut child = self.child.lock().unwrap();
            let child = child.as_mut().unwrap_or_else(|| panic!("{} does not run", self.name));
            child.try_wait().unwrap().ok_or_else(|| "it runs".to_owned())
        });
        *self.child.lock().unwrap() = None;
        status
    }

    /// Starts the process and waits until it is ready. If it ends before, starts it once more, as a service manager would.
    pub(crate) fn start_with_retry(&self) {
        if !self.try_start() {
            self.start();
        }
    }

    /// Starts the process, and returns whether it becomes ready instead of ending.
    pub(crate) fn try_start(&self) -> bool {
        self.start();
        let has_ended = wait_until(&format!("{} is ready or ends", self.name), || {
            if self.child.lock().unwrap().as_mut().unwrap().try_wait().unwrap().is_some() {
                return Ok(true);
            }
            let (code, reasons) = self.ready()?;
            if code == 200 { Ok(false) } else { Err(format!("{reasons:?}")) }
        });
        if has_ended {
            self.wait_exit();
        }
        !has_ended
    }

    /// Removes everything except the configuration.
    pub(crate) fn wipe(&self) {
        assert!(!self.is_running());
        if self.data_dir.exists() {
            fs::remove_dir_all(&self.data_dir).unwrap();
        }
    }

    /// Provides a credential from the next start on.
    pub(crate) fn give_credential(&self, name: &str, text: &str) {
        fs::create_dir_all(&self.credentials).unwrap();
        fs::write(self.credentials.join(name), text).unwrap();
    }

    pub(crate) fn remove_credential(&self, name: &str) {
        fs::remove_file(self.credentials.join(name)).unwrap();
    }

    /// Replaces a text in this node's configuration.
    pub(crate) fn replace_in_config(&self, from: &str, to: &str) {
        let text = fs::read_to_string(&self.config).unwrap();
        fs::write(&self.config, text.replace(from, to)).unwrap();
    }

    /// Returns the path that stands for `RuntimeDirectory=` of the unit.
    pub(crate) fn runtime_dir(&self) -> PathBuf {
        self.config.with_extension("run")
    }

    /// Returns an HTTP client for this node.
    pub(crate) fn client(&self) -> Http {
        Http::new(self.http)
    }

    pub(crate) fn get(&self, path: &str) -> Result<Reply, RequestError> {
        Http::with_timeout(self.http, STATUS_TIMEOUT).get(path)
    }

    /// Sends a request on the admin socket.
    pub(crate) fn admin_request(&self, method: &str, path: &str, body: &[u8]) -> Result<Reply, RequestError> {
        self.client().request_on_socket(&self.data_dir.join("admin.sock"), method, path, "", body)
    }

    pub(crate) fn status(&self) -> Result<ClusterStatus, String> {
        const PATH: &str = "/v1/cluster/status";
        let reply = if self.forms_closed { self.admin_request("GET", PATH, b"") } else { self.get(PATH) };
        let reply = reply.map_err(|e| format!("{}: {e}", self.name))?;
        if reply.status != 200 {
            return Err(format!("{}: {reply}", self.name));
        }
        Ok(reply.json())
    }

    /// Returns the status code and the reasons of the readiness check.
    pub(crate) fn ready(&self) -> Result<(u16, Vec<String>), String> {
        let reply = self.get("/health/ready").map_err(|e| format!("{}: {e}", self.name))?;
        let health: Health = reply.json();
        Ok((reply.status, health.reasons))
    }

    /// Waits until the node accepts a request to form or join a cluster.
    pub(crate) fn wait_joinable(&self) {
        wait_until(&format!("{} waits", self.name), || {
            let status = self.status()?;
            let waits = status.node.waiting.as_ref().is_some_and(|what| what.contains("waiting for"));
            if waits { Ok(()) } else { Err(format!("{:?}", status.node)) }
        });
    }

    /// Returns the sum of all series of a metric whose labels contain `labels`.
    pub(crate) fn metric(&self, name: &str, labels: &str) -> Result<f64, String> {
        let reply = self.get("/metrics").map_err(|e| format!("{}: {e}", self.name))?;
        let text = reply.text();
        let of_it = |line: &&str| {
            let rest = line.strip_prefix(name);
            rest.is_some_and(|rest| rest.starts_with(['{', ' ']) && rest.contains(labels))
        };
        let series: Vec<&str> = text.lines().filter(of_it).collect();
        if series.is_empty() {
            return Err(format!("{}: no metric {name} with {labels:?}", self.name));
        }
        Ok(series.iter().filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
    }

    /// Returns the state of each of its threads, as the kernel reports it: for a node that does not answer.
    pub(crate) fn threads(&self) -> String {
        let child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(child) = child.as_ref() else { return "it does not run".to_owned() };
        let read = |path: PathBuf| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let Ok(tasks) = fs::read_dir(format!("/proc/{}/task", child.id())) else { return "it has ended".to_owned() };
        let lines = tasks.flatten().map(|task| {
            let task = task.path();
            let status = read(task.join("status"));
            let state = status.lines().find(|line| line.starts_with("State")).unwrap_or_default();
            format!("{} {state} in {}", read(task.join("comm")), read(task.join("wchan")))
        });
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Returns its log since the beginning of the test.
    pub(crate) fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until a line of the log contains all of these texts.
    pub(crate) fn wait_log(&self, parts: &[&str]) {
        wait_until(&format!("{} logs {parts:?}", self.name), || {
            let text = self.log_text();
            let found = text.lines().any(|line| parts.iter().all(|part| line.contains(part)));
            if found { Ok(()) } else { Err(tail(&text, 5)) }
        });
    }
}

/// Returns the last lines of a text.
pub(crate) fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// Sends a request without a token, and does not repeat it on the admin socket if it is refused.
pub(crate) fn send_without_sudo(node: &Node, line: &str, body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    node.client().without_sudo().request(method, path, body.as_bytes()).unwrap()
}

/// Sends a request such as `PUT /v1/kv/a` with this token. An empty token sends none.
pub(crate) fn send_as(node: &Node, token: &str, line: &str, body: &str) -> Reply {
    let (method, path) = line.split_once(' ').unwrap();
    let token = if token.is_empty() { String::new() } else { format!("X-Consul-Token: {token}\r\n") };
    // A node without a leader holds a request for seven seconds, which leaves a slow machine little of the usual time limit.
    let mut client = Http::with_timeout(node.http, Duration::from_secs(30));
    client.request_with(method, path, &token, body.as_bytes()).unwrap()
}
