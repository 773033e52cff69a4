//! Reports to systemd whether this process holds its lock. The check of the unit reads that status.
//!
//! This process stands in for the command until the command starts. Afterwards, the command can send its own notifications if the unit
//! has `NotifyAccess=all`.

use crate::{
    context::Context,
    host::{
        own_unit::{is_supervised, report},
        program,
    },
};
use anyhow::Context as _;
use konsul_api::unit_report::{STANDBY_TEXT, UnitReport, UnitState};
use sd_notify::NotifyState;
use std::{cell::Cell, convert::Infallible, env, time::Duration};

/// Notifies systemd on behalf of a command, if this process is the main process of a unit.
pub(super) struct CommandNotifier {
    is_ready_with_lock: bool,
    has_handed_over: Cell<bool>,
}

impl CommandNotifier {
    /// Decides whether this process or its command reports the readiness of the unit. Warns about a `PIDFile=`.
    pub(super) fn new(is_standby: bool, context: &Context) -> CommandNotifier {
        if is_supervised() && env::var_os("PIDFILE").is_some() {
            context.output.warn(
                "if the unit has a PIDFile=, clear it, or systemd may take the command for the main process, and let it \
                 run on without the lock",
            );
        }
        let command_reports_readiness = is_supervised() && !is_standby && accepts_notifications_of_command(context);
        CommandNotifier { is_ready_with_lock: !command_reports_readiness, has_handed_over: Cell::new(false) }
    }

    /// Notifies systemd's watchdog until the command starts, and never returns. It then sends nothing more, so that systemd notices a
    /// command that hangs.
    pub(super) async fn serve_watchdog(&self, context: &Context) -> Infallible {
        if let Some(timeout) = watchdog_timeout() {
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

/// Asks systemd, because the environment does not show `NotifyAccess=`.
fn accepts_notifications_of_command(context: &Context) -> bool {
    match program::own_unit_property("NotifyAccess") {
        Ok(access) => access == "all",
        Err(error) => {
            context.output.warn(&format!("{error:#}; the unit is ready as soon as it holds the lock"));
            false
        }
    }
}

/// Returns `WatchdogSec=` of the unit, if it has that.
pub(super) fn watchdog_timeout() -> Option<Duration> {
    sd_notify::watchdog_enabled().filter(|timeout| is_supervised() && !timeout.is_zero())
}

/// Describes a process that waits. `holder`: the result of `describe_holder`.
pub(super) fn waiting_text(key: &str, holder: &str) -> String {
    format!("{STANDBY_TEXT} on {key}{}{holder}", if holder.is_empty() { "" } else { ", held" })
}

/// Returns the status of a process that waits. `failure`: why it is not ready to take over.
pub(super) fn waiting_status(text: &str, failure: Option<&str>) -> String {
    let state = if failure.is_some() { UnitState::Failed } else { UnitState::Standby };
    UnitReport { cause: failure.unwrap_or_default(), ..UnitReport::new(state, text) }.to_string()
}
