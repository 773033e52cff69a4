//! Checks the host and the daemon's process: the clock, the limits of the kernel, the sandbox.

use super::cluster::SystemdUnitProperties;
use super::finding::{Finding, SUDO_REMEDY, ok, problem, unknown, warning};
use super::net;
use super::settings::DaemonSettings;
use crate::host::program;
use std::fs;
use std::process::Command;

/// Files that a node needs in addition to client connections: its data, the other nodes, blocking queries.
const EXTRA_OPEN_FILES: u64 = 1024;
/// Minimum queue of connections that wait to be accepted while the service restarts.
const LISTEN_BACKLOG_MIN: u64 = 1024;

/// The process of the daemon on this host, as the kernel reports it.
#[derive(Debug)]
pub(super) struct DaemonProcess {
    pub(super) pid: u32,
    proc_status: String,
    proc_limits: String,
}

impl DaemonProcess {
    /// Finds the process that listens on a configured address, or else the main process of this host's unit.
    pub(super) fn find(settings: &DaemonSettings) -> Option<DaemonProcess> {
        let port_owner = settings.listen_addresses().into_iter().find_map(|(_, address)| net::port_owner(address));
        let pid = match port_owner {
            Some((pid, name)) if name == "konsuld" => pid,
            Some(_) | None => main_process_of_unit()?,
        };
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        Some(DaemonProcess { pid, proc_status: read("status"), proc_limits: read("limits") })
    }

    /// Returns a value of /proc/PID/status.
    fn status_field(&self, name: &str) -> Option<&str> {
        let line = self.proc_status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        line.split_whitespace().next()
    }

    /// Returns the soft limit, or `None` if it is unlimited.
    fn open_files_max(&self) -> Option<u64> {
        let line = self.proc_limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
        line.split_whitespace().next()?.parse().ok()
    }
}

fn main_process_of_unit() -> Option<u32> {
    let pid = SystemdUnitProperties::query()?.value("MainPID")?.parse().ok()?;
    if pid == 0 { None } else { Some(pid) }
}

pub(super) fn check(settings: &DaemonSettings, process: Option<&DaemonProcess>) -> Vec<Finding> {
    let mut findings = vec![check_clock(), check_listen_backlog()];
    findings.extend(check_enabled());
    match process {
        Some(process) => findings.extend([check_open_files_limit(settings, process), check_sandbox(process)]),
        None => {
            let remedy = "start it: systemctl start konsul. If it stops again, `journalctl -u konsul` names the reason";
            findings.push(unknown("sandbox", "konsuld does not run on this host", remedy));
        }
    }
    findings
}

/// Finds a service that would not start at boot. The package enables no unit if a port is taken, which is right only beside Consul.
fn check_enabled() -> Option<Finding> {
    let has_state = |unit, wanted| program::unit_property(unit, "UnitFileState").is_ok_and(|state| state == wanted);
    if !has_state("konsul.service", "disabled") || has_state("consul.service", "enabled") {
        return None;
    }
    let found = "konsul.service is disabled, so it does not start at boot";
    Some(warning("boot", found, "sudo systemctl enable --now konsul konsul-backup.timer konsul-verify.timer"))
}

/// Checks the clock. The cluster does not depend on wall clocks, but certificates, tokens and the audit do.
fn check_clock() -> Finding {
    const CHECK_NAME: &str = "clock";
    let remedy = "run chrony or systemd-timesyncd";
    let text = Command::new("timedatectl").args(["show", "--property=NTPSynchronized", "--value"]).output();
    match text.map(|text| String::from_utf8_lossy(&text.stdout).trim().to_owned()) {
        Ok(text) if text == "yes" => ok(CHECK_NAME, "synchronised"),
        Ok(text) if text == "no" => warning(CHECK_NAME, "the clock of this host is not synchronised", remedy),
        Ok(_) | Err(_) => unknown(CHECK_NAME, "it is unknown whether the clock is synchronised (timedatectl)", remedy),
    }
}

fn check_listen_backlog() -> Finding {
    const CHECK_NAME: &str = "backlog";
    const SOMAXCONN_PATH: &str = "/proc/sys/net/core/somaxconn";
    let Some(most) = fs::read_to_string(SOMAXCONN_PATH).ok().and_then(|text| text.trim().parse::<u64>().ok()) else {
        return unknown(CHECK_NAME, format!("cannot read {SOMAXCONN_PATH}"), "mount /proc");
    };
    let found = format!("{most} connections may wait while the service restarts");
    if most < LISTEN_BACKLOG_MIN {
        return warning(CHECK_NAME, found, "run sysctl net.core.somaxconn=4096, and set it in a file in /etc/sysctl.d");
    }
    ok(CHECK_NAME, found)
}

fn check_open_files_limit(settings: &DaemonSettings, process: &DaemonProcess) -> Finding {
    const CHECK_NAME: &str = "open files";
    let wanted = settings.connections_max() + EXTRA_OPEN_FILES;
    match process.open_files_max() {
        Some(most) if most < wanted => problem(
            CHECK_NAME,
            format!("konsuld may open {most} files, but http.connections_max needs {wanted}"),
            "set LimitNOFILE=1048576 in the unit, which is its default, or lower http.connections_max",
        ),
        Some(most) => ok(CHECK_NAME, format!("konsuld may open {most} files")),
        None if process.proc_limits.is_empty() => unknown(CHECK_NAME, "cannot read the limits of konsuld", SUDO_REMEDY),
        None => ok(CHECK_NAME, "konsuld may open any number of files"),
    }
}

/// Checks the sandbox. The kernel reports the actual restrictions, including those of a drop-in or of another way to start the process.
fn check_sandbox(process: &DaemonProcess) -> Finding {
    const CHECK_NAME: &str = "sandbox";

    if process.proc_status.is_empty() {
        return unknown(CHECK_NAME, "cannot read the restrictions of konsuld", SUDO_REMEDY);
    }
    let mut holes = Vec::new();
    if process.status_field("Uid") == Some("0") {
        holes.push("it runs as root");
    }
    if process.status_field("CapEff") != Some("0000000000000000") {
        holes.push("it has capabilities");
    }
    if process.status_field("NoNewPrivs") != Some("1") {
        holes.push("it may gain privileges");
    }
    if process.status_field("Seccomp") != Some("2") {
        holes.push("it may use every system call");
    }
    if holes.is_empty() {
        return ok(CHECK_NAME, format!("konsuld (process {}) is confined", process.pid));
    }
    let found = format!("konsuld (process {}) is not confined: {}", process.pid, holes.join(", "));
    warning(
        CHECK_NAME,
        found,
        "start it by its systemd unit, and check `systemctl cat konsul` for drop-ins that weaken the sandbox",
    )
}
