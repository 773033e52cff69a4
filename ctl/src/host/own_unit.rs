//! The systemd unit whose main process this is.

use anyhow::Context as _;
use sd_notify::NotifyState;
use std::env;

/// Returns whether systemd has started this process itself, with or without a socket for notifications.
pub(crate) fn is_main_process() -> bool {
    is_supervised() || env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string())
}

/// Returns whether this is the main process of a unit that accepts notifications. A script of another service inherits the socket, and must not speak for that service.
pub(crate) fn is_supervised() -> bool {
    let is_other = |pid: String| pid != std::process::id().to_string();
    env::var_os("NOTIFY_SOCKET").is_some() && !env::var("SYSTEMD_EXEC_PID").is_ok_and(is_other)
}

/// Sets the status of the unit, if there is one, and with `is_ready` also its readiness. Both are sent in one message, so a standby is
/// never active without its status.
pub(crate) fn report(status: &str, is_ready: bool) -> anyhow::Result<()> {
    if is_supervised() {
        // The status may quote another client, and a line break would begin another assignment.
        let status = konsul_api::text::escape_single_line(status.as_bytes());
        let mut states = vec![NotifyState::Status(&status)];
        if is_ready {
            states.push(NotifyState::Ready);
        }
        sd_notify::notify(&states).context("notify systemd")?;
    }
    Ok(())
}
