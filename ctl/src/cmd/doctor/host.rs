//! Checks the host and the daemon's process: the clock, the limits of the kernel, the sandbox.

use super::cluster::Service;
use super::finding::{Finding, SUDO_REMEDY, ok, problem, unknown, warning};
use super::net;
use super::settings::Settings;
use std::fs;
use std::process::Command;

/// Files that a node needs in addition to client connections: its data, the other nodes, blocking queries.
const EXTRA_OPEN_FILES: u64 = 1024;
/// Minimum queue of connections that wait to be accepted while the service restarts.
const BACKLOG_MIN: u64 = 1024;

/// The process of the daemon on this host, as the kernel reports it.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) pid: u32,
    status: String,
    limits: String,
}

impl Process {
    /// Finds the process that listens on a configured address, or else the main process of this host's unit.
    pub(super) fn find(settings: &Settings) -> Option<Process> {
        let of_unit = || Service::query()?.value("MainPID")?.parse().ok().filter(|pid| *pid != 0);
        let holders = settings.listen_addresses().into_iter().find_map(|(_, address)| net::port_owner(address));
        let pid = holders.filter(|(_, name)| name == "konsuld").map(|(pid, _)| pid).or_else(of_unit)?;
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        Some(Process { pid, status: read("status"), limits: read("limits") })
    }

    /// Returns a value of /proc/PID/status.
    fn field(&self, name: &str) -> Option<&str> {
        let line = self.status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        line.split_whitespace().next()
    }

    /// Returns the soft limit, or `None` if it is unlimited.
    fn open_files_max(&self) -> Option<u64> {
        let line = self.limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
        line.split_whitespace().next()?.parse().ok()
    }
}

pub(super) fn check(settings: &Settings, process: Option<&Process>) -> Vec<Finding> {
    let mut findings = vec![clock(), backlog()];
    match process {
        Some(process) => findings.extend([open_files(settings, process), sandbox(process)]),
        None => {
            let remedy = "start it: systemctl start konsul. If it stops again, `journalctl -u konsul` names the reason";
            findings.push(unknown("sandbox", "konsuld does not run on this host", remedy));
        }
    }
    findings
}

/// Checks the clock. The cluster does not depend on wall clocks, but certificates, tokens and the audit do.
fn clock() -> Finding {
    const CHECK: &str = "clock";
    let remedy = "run chrony or systemd-timesyncd";
    let text = Command::new("timedatectl").args(["show", "--property=NTPSynchronized", "--value"]).output();
    match text.map(|text| String::from_utf8_lossy(&text.stdout).trim().to_owned()) {
        Ok(text) if text == "yes" => ok(CHECK, "synchronised"),
        Ok(text) if text == "no" => warning(CHECK, "the clock of this host is not synchronised", remedy),
        Ok(_) | Err(_) => unknown(CHECK, "it is unknown whether the clock is synchronised (timedatectl)", remedy),
    }
}

fn backlog() -> Finding {
    const CHECK: &str = "backlog";
    const FILE: &str = "/proc/sys/net/core/somaxconn";
    let Some(most) = fs::read_to_string(FILE).ok().and_then(|text| text.trim().parse::<u64>().ok()) else {
        return unknown(CHECK, format!("cannot read {FILE}"), "mount /proc");
    };
    let found = format!("{most} connections may wait while the service restarts");
    if most < BACKLOG_MIN {
        return warning(CHECK, found, "run sysctl net.core.somaxconn=4096, and set it in a file in /etc/sysctl.d");
    }
    ok(CHECK, found)
}

fn open_files(settings: &Settings, process: &Process) -> Finding {
    const CHECK: &str = "open files";
    let wanted = settings.connections_max() + EXTRA_OPEN_FILES;
    match process.open_files_max() {
        Some(most) if most < wanted => problem(
            CHECK,
            format!("konsuld may open {most} files, but http.connections_max needs {wanted}"),
            "set LimitNOFILE=1048576 in the unit, which is its default, or lower http.connections_max",
        ),
        Some(most) => ok(CHECK, format!("konsuld may open {most} files")),
        None if process.limits.is_empty() => unknown(CHECK, "cannot read the limits of konsuld", SUDO_REMEDY),
        None => ok(CHECK, "konsuld may open any number of files"),
    }
}

/// Checks the sandbox. The kernel reports the actual restrictions, including those of a drop-in or of another way to start the process.
fn sandbox(process: &Process) -> Finding {
    const CHECK: &str = "sandbox";
    let is = |name: &str, wanted: &str| process.field(name).is_some_and(|found| found == wanted);
    if process.status.is_empty() {
        return unknown(CHECK, "cannot read the restrictions of konsuld", SUDO_REMEDY);
    }
    let holes: Vec<&str> = [
        (is("Uid", "0"), "it runs as root"),
        (!is("CapEff", "0000000000000000"), "it has capabilities"),
        (!is("NoNewPrivs", "1"), "it may gain privileges"),
        (!is("Seccomp", "2"), "it may use every system call"),
    ]
    .into_iter()
    .filter_map(|(hole, text)| hole.then_some(text))
    .collect();
    if holes.is_empty() {
        return ok(CHECK, format!("konsuld (process {}) is confined", process.pid));
    }
    let found = format!("konsuld (process {}) is not confined: {}", process.pid, holes.join(", "));
    warning(
        CHECK,
        found,
        "start it by its systemd unit, and check `systemctl cat konsul` for drop-ins that weaken the sandbox",
    )
}
