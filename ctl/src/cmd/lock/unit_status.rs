//! Reports to systemd whether this process holds its lock. The check of the unit reads that status.

use konsul_api::catalog::STANDBY_MARK;
use sd_notify::NotifyState;
use std::env;

/// Returns whether this is the main process of a unit. A script of another service inherits the socket, and must not speak for that service.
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
        anyhow::Context::context(sd_notify::notify(&states[..=usize::from(is_ready)]), "notify systemd")?;
    }
    Ok(())
}
