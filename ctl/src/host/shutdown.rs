//! Asks systemd and the distribution whether this host is shutting down, may do so, and needs a reboot.

use super::program;
use anyhow::{Context as _, bail};
use serde::{Deserialize, de::DeserializeOwned};
use std::{fs, io::ErrorKind, process::Command};

/// The files by which Debian and Ubuntu, and by which SUSE, request a reboot.
const REQUEST_FILES: [&str; 2] = ["/run/reboot-required", "/run/reboot-needed"];
/// The programs that create these files on Debian, Ubuntu and SUSE.
const REQUEST_SOURCES: [&str; 3] = [
    "/etc/kernel/postinst.d/unattended-upgrades",
    "/usr/share/update-notifier/notify-reboot-required",
    "/usr/bin/zypper",
];

/// An element of logind's `ListInhibitors`.
#[derive(Debug, Deserialize)]
struct Inhibitor {
    what: String,
    who: String,
    why: String,
    mode: String,
    _uid: u32,
    pid: u32,
}

/// The output of `busctl --json`.
#[derive(Deserialize)]
struct BusReply<T> {
    data: T,
}

/// Returns the default if logind does not run, because it is logind that holds inhibitors and delays shutdowns.
fn ask_logind<T: DeserializeOwned + Default>(verb: &str, member: &str) -> anyhow::Result<T> {
    if program::unit_property("systemd-logind.service", "ActiveState")? != "active" {
        return Ok(T::default());
    }
    let manager = ["org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"];
    let printed = program::run("busctl", &[&["--json=short", verb][..], &manager, &[member]].concat())?;
    Ok(serde_json::from_str::<BusReply<T>>(&printed).with_context(|| format!("read logind's {member}"))?.data)
}

/// Returns whether systemd is stopping the units.
pub(crate) fn is_stopping() -> anyhow::Result<bool> {
    Ok(program::run("systemctl", &["show", "--value", "--property", "SystemState"])?.trim() == "stopping")
}

/// Returns whether a shutdown has been requested. An inhibitor, such as that of unattended-upgrades, can delay its start.
pub(crate) fn has_begun() -> anyhow::Result<bool> {
    Ok(is_stopping()? || ask_logind("get-property", "PreparingForShutdown")?)
}

/// Describes an inhibitor that blocks shutdowns, such as that of apt.
///
/// Before systemd 257, `systemctl reboot` ignores it for root. Its `--check-inhibitors=yes` would also refuse while any user is logged in.
pub(crate) fn blocking_inhibitor() -> anyhow::Result<Option<String>> {
    let (inhibitors,): (Vec<Inhibitor>,) = ask_logind("call", "ListInhibitors")?;
    let blocks = |inhibitor: &Inhibitor| {
        inhibitor.mode.starts_with("block") && inhibitor.what.split(':').any(|what| what == "shutdown")
    };
    Ok(inhibitors.into_iter().find(blocks).map(|Inhibitor { who, why, pid, .. }| {
        format!("{} (process {pid}) blocks shutdowns: {}", who.escape_debug(), why.escape_debug())
    }))
}

/// Returns whether the distribution requires a reboot, or why that is unknown.
pub(crate) fn is_reboot_required() -> anyhow::Result<bool> {
    let exists = |file: &&str| fs::exists(file).is_ok_and(|exists| exists);
    if REQUEST_FILES.iter().any(exists) {
        return Ok(true);
    }
    // RHEL and Fedora have this program. Its exit code for a required reboot is the same as for an error.
    match Command::new("needs-restarting").arg("--reboothint").env("LC_ALL", "C").env_remove("LANGUAGE").output() {
        Ok(hint) if String::from_utf8_lossy(&hint.stdout).contains("Reboot is required") => Ok(true),
        Ok(hint) if hint.status.success() => Ok(false),
        // The program is missing or has failed. That is harmless if this host would request a reboot with a file.
        _ if REQUEST_SOURCES.iter().any(exists) => Ok(false),
        Ok(hint) => bail!("needs-restarting has failed: {}", String::from_utf8_lossy(&hint.stderr).trim()),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!("install unattended-upgrades or needs-restarting, or have your updates create {}", REQUEST_FILES[0])
        }
        Err(error) => Err(error).context("run needs-restarting"),
    }
}
