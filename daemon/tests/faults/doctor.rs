//! `konsulctl doctor` finds problems: each test causes a real fault, and expects a finding that names it.

use crate::support::ctl::konsulctl;
use crate::support::own_address;
use crate::support::{Cluster, Options, mount, skip, wait_until, wrong_clock};
use serde_json::Value;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use tempfile::TempDir;

/// An address on which nothing listens.
const UNREACHABLE_URL: &str = "http://127.0.0.1:1";

struct Report {
    code: Option<i32>,
    findings: Vec<Value>,
}

impl Report {
    fn of(output: &Output) -> Report {
        let text = String::from_utf8_lossy(&output.stdout);
        let report: Value = serde_json::from_str(&text)
            .unwrap_or_else(|e| panic!("{e}: {text}{}", String::from_utf8_lossy(&output.stderr)));
        Report { code: output.status.code(), findings: report["findings"].as_array().unwrap().clone() }
    }

    /// Returns the finding with this check, verdict and text. Unless the verdict is ok, it must have a remedy.
    #[track_caller]
    fn assert_finding(&self, check: &str, verdict: &str, found: &str) {
        let is = |finding: &&Value| {
            let text = finding["found"].as_str().unwrap();
            finding["check"] == check && finding["verdict"] == verdict && text.contains(found)
        };
        let finding = self.findings.iter().find(is);
        let finding = finding.unwrap_or_else(|| panic!("no {verdict} of {check} with {found:?}: {:#?}", self.findings));
        assert_eq!(finding["remedy"].is_string(), verdict != "ok", "{finding}");
        if verdict == "problem" {
            assert_eq!(self.code, Some(1));
        }
    }
}

fn doctor(server: &str, config: &Path) -> Command {
    let mut command = Command::new(konsulctl());
    command.env("KONSUL_HTTP_ADDR", server).args(["doctor", "--json", "--config"]).arg(config);
    command
}

/// Runs the doctor on a host without a running node, with this configuration.
fn examine(dir: &TempDir, config: &str) -> Report {
    let file = dir.path().join("konsul.toml");
    std::fs::write(&file, config).unwrap();
    Report::of(&doctor(UNREACHABLE_URL, &file).output().unwrap())
}

/// Returns a valid configuration with its data in `dir` and free ports.
fn valid_config(dir: &TempDir) -> String {
    format!(
        "[node]\nname = \"n1\"\n[storage]\ndata_dir = \"{}\"\n[http]\nlisten = [\"{}\"]\n[peer]\nlisten = \"{}\"\n",
        dir.path().join("data").display(),
        own_address(),
        own_address()
    )
}

#[test]
fn the_doctor_finds_a_configuration_that_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let report = examine(&dir, "[http]\nlisten_on = [\"127.0.0.1:8500\"]\n");
    report.assert_finding("configuration", "problem", "unknown key `http.listen_on`");
    report.assert_finding("configuration", "problem", "konsul.toml:2");
}

#[test]
fn the_doctor_passes_on_a_healthy_host_before_the_installation() {
    let dir = tempfile::tempdir().unwrap();
    let report = examine(&dir, &valid_config(&dir));
    for check in ["configuration", "free space", "port", "names"] {
        report.assert_finding(check, "ok", "");
    }
    report.assert_finding("cluster", "unknown", "cannot reach");
}

#[test]
fn the_doctor_waits_only_once_for_an_unresponsive_server() {
    let dir = tempfile::tempdir().unwrap();
    // systemd keeps the socket open while the daemon cannot start.
    let socket = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let server = format!("http://{}", socket.local_addr().unwrap());
    let file = dir.path().join("konsul.toml");
    std::fs::write(&file, valid_config(&dir)).unwrap();
    // A server that the command line does not name is first asked whether it is Consul.
    let report = Report::of(&doctor(&server, &file).args(["--timeout", "1s", "--server", &server]).output().unwrap());
    report.assert_finding("cluster", "unknown", "did not answer");
    socket.set_nonblocking(true).unwrap();
    let connections = std::iter::from_fn(|| socket.accept().ok()).count();
    assert_eq!(connections, 1);
}

#[test]
fn the_doctor_finds_data_that_would_not_survive_a_power_cut() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    examine(&dir, &valid_config(&dir)).assert_finding("file system", "problem", "tmpfs");
}

#[test]
fn the_doctor_finds_a_disk_with_less_space_than_the_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let config = valid_config(&dir).replace("[storage]\n", "[storage]\nfree_reserve = \"1TiB\"\n");
    examine(&dir, &config).assert_finding("free space", "problem", "refuses writes");
}

#[test]
fn the_doctor_finds_a_port_that_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = taken.local_addr().unwrap();
    let config = format!("[http]\nlisten = [\"{address}\"]\n");
    let own = std::fs::read_to_string("/proc/self/comm").unwrap();
    examine(&dir, &config).assert_finding("port", "problem", &format!("{address} is in use by {}", own.trim()));
}

#[test]
fn the_doctor_finds_a_name_that_does_not_resolve() {
    let dir = tempfile::tempdir().unwrap();
    let config = format!("{}[discovery]\nseeds = [\"nowhere.invalid:8300\"]\n", valid_config(&dir));
    examine(&dir, &config).assert_finding("names", "problem", "nowhere.invalid:8300 (discovery.seeds)");
}

#[test]
fn the_doctor_finds_a_certificate_that_expires_soon() {
    let dir = tempfile::tempdir().unwrap();
    let pki = dir.path().join("pki");
    for line in ["tls ca", "tls node --name n1 --days 2 --san 127.0.0.1"] {
        let mut earlier = wrong_clock::command("-45h", konsulctl());
        let made = earlier.args(line.split(' ')).arg("--dir").arg(&pki).output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    }
    let file = |name: &str| pki.join(name).display().to_string();
    let (cert, key, ca) = (file("n1.pem"), file("n1-key.pem"), file("ca.pem"));
    let config =
        format!("{}[tls]\ncert_file = \"{cert}\"\nkey_file = \"{key}\"\nca_file = \"{ca}\"\n", valid_config(&dir));
    let report = examine(&dir, &config);
    report.assert_finding("certificate", "warning", "n1.pem is valid for ");
    report.assert_finding("certificate", "ok", "ca.pem");
}

/// A control group whose processes may write to this file system only 5 times per second. Removed when dropped.
struct Throttle(PathBuf);

impl Throttle {
    fn on(dir: &Path) -> Throttle {
        let group = Path::new("/sys/fs/cgroup/blkio").join(format!("konsul-doctor-{}", std::process::id()));
        std::fs::create_dir(&group).unwrap();
        let throttle = Throttle(group);
        let device = Command::new("findmnt").args(["--noheadings", "--output", "MAJ:MIN"]).arg(dir).output().unwrap();
        let device = String::from_utf8(device.stdout).unwrap();
        std::fs::write(throttle.0.join("blkio.throttle.write_iops_device"), format!("{} 5", device.trim())).unwrap();
        throttle
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // The processes of the group have ended. If removing it fails, the next run finds the remaining group.
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// A mount that is removed when this value is dropped.
struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg(&self.0).status();
        assert!(unmounted.is_ok_and(|status| status.success()) || std::thread::panicking(), "{}", self.0.display());
    }
}

#[test]
fn the_doctor_finds_a_disk_on_which_a_flush_takes_long() {
    if let Some(why) = mount::skip_reason() {
        return skip(&why);
    }
    if !Path::new("/sys/fs/cgroup/blkio").is_dir() {
        return skip("there is no cgroup v1 controller blkio to slow a disk down with");
    }
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    mount::ext4(&data);
    let _mounted = Mounted(data.clone());
    let throttle = Throttle::on(&data);
    let file = dir.path().join("konsul.toml");
    std::fs::write(&file, valid_config(&dir)).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", "echo $$ >\"$1/cgroup.procs\"; shift; exec \"$@\"", "sh"]).arg(&throttle.0).arg(konsulctl());
    command.env("KONSUL_HTTP_ADDR", UNREACHABLE_URL).args(["doctor", "--json", "--config"]).arg(&file);
    Report::of(&command.output().unwrap()).assert_finding("flush", "problem", "a flush takes");
}

#[test]
fn the_doctor_finds_the_problems_of_a_running_cluster() {
    // A test machine may allow fewer open files than a production node has connections.
    let http = "connections_max = 500";
    let cluster = Cluster::with(Options { nodes: 3, http, ..Options::default() });
    let node = &cluster.nodes[cluster.leader()];
    let config = cluster.dir.join(format!("{}.toml", node.name));
    let server = format!("http://{}", node.http);
    let ask = || Report::of(&doctor(&server, &config).output().unwrap());
    let well = ask();
    assert_eq!(well.code, Some(0), "{:#?}", well.findings);
    for (check, found) in
        [("quorum", "3 voters; the cluster tolerates 1 failure"), ("versions", "n1, n2, n3"), ("clocks", "")]
    {
        well.assert_finding(check, "ok", found);
    }
    // The node has not applied this address yet.
    let changed = cluster.dir.join("changed.toml");
    let https = format!("\n[https]\nlisten = [\"{}\"]\n", own_address());
    std::fs::write(&changed, std::fs::read_to_string(&config).unwrap() + &https).unwrap();
    Report::of(&doctor(&server, &changed).output().unwrap()).assert_finding("port", "warning", "does not listen there");
    // A process that was started by a test has no sandbox.
    well.assert_finding("sandbox", "warning", "it may use every system call");

    let pid =
        Command::new("pgrep").arg("--full").arg(format!("konsuld --config {}", config.display())).output().unwrap();
    let pid = String::from_utf8(pid.stdout).unwrap();
    let limited = Command::new("prlimit").args(["--nofile=1000:1000", "--pid", pid.trim()]).status().unwrap();
    assert!(limited.success());
    ask().assert_finding("open files", "problem", "may open 1000 files");

    // An upgrade installed another program.
    let dir = tempfile::tempdir().unwrap();
    let upgraded = dir.path().join("konsulctl");
    std::fs::copy(konsulctl(), &upgraded).unwrap();
    let daemon = dir.path().join("konsuld");
    let real = env!("CARGO_BIN_EXE_konsuld");
    let script =
        format!("#!/bin/sh\n[ \"$1\" != --version ] || {{ echo konsuld 99.0.0; exit; }}\nexec {real} \"$@\"\n");
    std::fs::write(&daemon, script).unwrap();
    std::fs::set_permissions(&daemon, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = Command::new(&upgraded);
    command.env("KONSUL_HTTP_ADDR", &server).args(["doctor", "--json", "--config"]).arg(&config);
    Report::of(&command.output().unwrap()).assert_finding("versions", "warning", "but 99.0.0 is installed here");

    // This clock is an hour ahead of the nodes.
    let mut command = wrong_clock::command("+1h", konsulctl());
    command.env("KONSUL_HTTP_ADDR", &server).args(["doctor", "--json", "--config"]).arg(&config);
    Report::of(&command.output().unwrap()).assert_finding("clocks", "problem", "differ by 3");

    cluster.nodes[cluster.followers()[0]].kill9();
    wait_until("the doctor finds that no further node may fail", || {
        let report = ask();
        let quorum = report.findings.iter().find(|finding| finding["check"] == "quorum").unwrap().clone();
        if quorum["verdict"] == "problem" { Ok(()) } else { Err(quorum.to_string()) }
    });
    ask().assert_finding("quorum", "problem", "the next failure stops the cluster");
}
