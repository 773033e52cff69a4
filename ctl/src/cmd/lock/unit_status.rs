//! Reports to systemd whether this process holds its lock. The check of the unit reads that status.
//!
//! This process stands in for the command until the command starts. Afterwards, the command can send its own notifications if the unit
//! has `NotifyAccess=all`.

use crate::{context::Context, host::program};
use anyhow::Context as _;
use konsul_api::catalog::STANDBY_MARK;
use sd_notify::NotifyState;
use std::{cell::Cell, convert::Infallible, env, fs};

/// The unit whose main process this is, if any.
pub(super) struct Unit {
    is_ready_with_lock: bool,
    has_handed_over: Cell<bool>,
}

impl Unit {
    pub(super) fn new(is_standby: bool, context: &Context) -> Unit {
        let command_reports_readiness = is_supervised()
            && !is_standby
            && accepts_notifications_of_command().unwrap_or_else(|error| {
                context.output.warn(&format!("{error:#}; the unit is ready as soon as it holds the lock"));
                false
            });
        Unit { is_ready_with_lock: !command_reports_readiness, has_handed_over: Cell::new(false) }
    }

    /// Serves `WatchdogSec=` until the command starts. From then on, a command that hangs has to be noticed.
    pub(super) async fn serve_watchdog(&self, context: &Context) -> Infallible {
        if let Some(timeout) = sd_notify::watchdog_enabled().filter(|timeout| is_supervised() && !timeout.is_zero()) {
            while !self.has_handed_over.get() {
                if let Err(error) = sd_notify::notify(&[NotifyState::Watchdog]) {
                    context.output.warn(&format!("notify systemd's watchdog: {error}"));
                }
                tokio::time::sleep(timeout / 3).await;
            }
        }
        std::future::pending().await
    }

    /// Reports that the lock is held, just before the command starts.
    pub(super) fn hand_over(&self, key: &str) -> anyhow::Result<()> {
        self.has_handed_over.set(true);
        if is_supervised() && sd_notify::watchdog_enabled().is_some() {
            // The command gets the whole timeout for its start.
            sd_notify::notify(&[NotifyState::Watchdog]).context("notify systemd")?;
        }
        report(&format!("holds the lock on {key}"), self.is_ready_with_lock)
    }
}

/// Returns whether the unit has `NotifyAccess=all`, which the environment does not show.
fn accepts_notifications_of_command() -> anyhow::Result<bool> {
    let groups = fs::read_to_string("/proc/self/cgroup").context("read the name of the unit")?;
    let (manager, unit) = manager_and_unit(&groups).context("the control group of this process names no unit")?;
    let shown = program::run("systemctl", &[manager, "show", "--value", "--property", "NotifyAccess", "--", unit])?;
    Ok(shown.trim() == "all")
}

/// Returns the option of `systemctl` for the manager of this process, and its unit. `groups`: the content of `/proc/self/cgroup`.
fn manager_and_unit(groups: &str) -> Option<(&'static str, &str)> {
    groups.lines().filter(|line| line.starts_with("0::") || line.contains(":name=systemd:")).find_map(|line| {
        let mut services = line.rsplit('/').filter(|name| name.ends_with(".service"));
        let unit = services.next()?;
        let is_of_user = services.next().is_some_and(|manager| manager.starts_with("user@"));
        Some((if is_of_user { "--user" } else { "--system" }, unit))
    })
}

/// Returns whether systemd has started this process itself, with or without a socket for notifications.
pub(super) fn is_main_process() -> bool {
    is_supervised() || env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string())
}

/// Returns whether this is the main process of a unit that accepts notifications. A script of another service inherits the socket, and must not speak for that service.
pub(super) fn is_supervised() -> bool {
    let is_other = |pid: String| pid != std::process::id().to_string();
    env::var_os("NOTIFY_SOCKET").is_some() && !env::var("SYSTEMD_EXEC_PID").is_ok_and(is_other)
}

/// Returns the status of a process that waits. `holder`: the result of `describe_holder`.
pub(super) fn waiting_status(key: &str, holder: &str) -> String {
    format!("{STANDBY_MARK} on {key}{}{holder}", if holder.is_empty() { "" } else { ", held" })
}

/// Sets the status. Both arrive in one message, so a standby is never active without its status.
pub(super) fn report(status: &str, is_ready: bool) -> anyhow::Result<()> {
    if is_supervised() {
        // The holder is a text of another client, and a line break would begin another assignment.
        let status = konsul_api::text::escape_single_line(status.as_bytes());
        let states = [NotifyState::Status(&status), NotifyState::Ready];
        sd_notify::notify(&states[..=usize::from(is_ready)]).context("notify systemd")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_is_the_innermost_service_of_the_control_group() {
        for (groups, expected) in [
            ("0::/system.slice/web.service\n", Some(("--system", "web.service"))),
            ("0::/system.slice/web@1.service/payload", Some(("--system", "web@1.service"))),
            ("0::/user.slice/user-7.slice/user@7.service/app.slice/web.service", Some(("--user", "web.service"))),
            ("2:cpu:/other.service\n1:name=systemd:/system.slice/web.service\n0::/", Some(("--system", "web.service"))),
            ("0::/user.slice/user-7.slice/session-1.scope", None),
        ] {
            assert_eq!(manager_and_unit(groups), expected);
        }
    }
}
